"""Time to plan, by number of nodes and layers.

    python -m scripts.bench.planner [--repeats 5] [--nodes 32 1000] [--layers 160]

Planning computes in one thread, so the CPU time of this process is measured, which other programs hardly change. Machines and links
are invented (`meshinfer.extras.simulator.phantoms`), with another seed for each repeat. The topology is made again each time, so nothing
is cached. The time includes everything in a preview: pipelines, tensor groups and combinations of both, the nodes that are left
out, refusals, reasons, and the topology's digest. Up to 40 nodes share one network; more are spread over forty sites.
"""

from __future__ import annotations

import argparse
import time
from random import Random

from meshinfer.extras.simulator.phantoms import (
    FAST,
    MIDDLING,
    SLOW,
    WIFI,
    WIRE,
    Phantom,
    PhantomNode,
    dense_model,
    forty_sites,
)
from meshinfer.planning.planner import plan
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.topology.graph import Topology
from scripts.bench.tables import header, row, spread

GIB = 1024**3
CHAT = Workload(context_tokens=4096, concurrency=1)
HOUSE = Workload(context_tokens=8192, concurrency=4, prompt_tokens=4096, objective="throughput")


def one_room(rng: Random, count: int) -> Phantom:
    """Unlike machines on one network, all links measured."""
    nodes = [
        PhantomNode(
            f"node{index:03}", rng.choice((FAST, MIDDLING, SLOW)), rng.choice((8, 16, 24)) * GIB, "room",
            rng.choice((WIRE, WIFI)),
        )
        for index in range(count)
    ]  # fmt: skip
    return Phantom(f"{count} in a room", tuple(nodes))


def planning_ms(nodes: int, layers: int, workload: Workload, seed: int) -> float:
    card = dense_model(layers=layers).card
    topology = (one_room if nodes <= 40 else forty_sites)(Random(seed), nodes).topology
    fresh = Topology.of(topology.nodes, topology.links)
    before = time.process_time()
    plan(fresh, card, workload, Constraints())
    return 1000 * (time.process_time() - before)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--repeats", type=int, default=5)
    parser.add_argument("--nodes", type=int, nargs="+", default=[2, 4, 8, 16, 32, 40, 250, 500, 1000])
    parser.add_argument("--layers", type=int, default=80, help="80 are a model of 70B")
    options = parser.parse_args()
    title = "Llama 70B's shape" if options.layers == 80 else f"{options.layers} layers of Llama 70B's shape"
    header(f"{title}, 4 bits", "one chat, ms", "four sessions with long prompts, for throughput, ms")
    seeds = range(options.repeats)
    for nodes in options.nodes:
        times = ([planning_ms(nodes, options.layers, each, seed) for seed in seeds] for each in (CHAT, HOUSE))
        row(f"{nodes:,} nodes", *(spread(each, 0) for each in times))


if __name__ == "__main__":
    main()
