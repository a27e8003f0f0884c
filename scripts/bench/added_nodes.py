"""Checks in simulated meshes that an added laptop never slows a workload down, and that placements stay calm.

    python -m scripts.bench.added_nodes [--nodes 1 2 4 16] [--cases dense,300,agent ...]

Each row adds unequal laptops to the same first ones. Times are virtual and repeatable (`tests.tools.timed_mesh`).
"""

from __future__ import annotations

import argparse
import itertools
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from typing import NamedTuple

import trio

from meshinfer.base.units import GIB
from meshinfer.extras.simulator.witness import run_repeatably
from meshinfer.planning.model_card import ModelCard
from scripts.bench.tables import header, row
from tests.tools.timed_mesh import CABLE, DENSE, HOME_WIFI, HYBRID, SLOW_WIFI, SimLan, SimLaptop, TimedMesh

TOLERANCE = 1.05
_SPEEDS = (1.0, 0.7, 0.1, 1.0, 0.3, 1.5, 0.05, 0.5)
_GIB = (12, 12, 12, 4, 12, 12, 2, 8)
UNEQUAL = [SimLaptop(speed, size * GIB) for speed, size in zip(_SPEEDS, _GIB, strict=True)] * 2
MODELS = {
    "dense": (DENSE, UNEQUAL),
    "hybrid": (HYBRID, UNEQUAL),
    "split": (DENSE, [replace(each, memory_bytes=min(each.memory_bytes, 7 * GIB)) for each in UNEQUAL]),
}
LANS = {"20": SLOW_WIFI, "300": HOME_WIFI, "cable": CABLE}


async def chat(mesh: TimedMesh) -> None:
    text: list[int] = []
    for _ in range(3):
        text += mesh.text(60)
        text += [each.token_id for each in (await mesh.respond(text, 60)).tokens]


async def documents(mesh: TimedMesh) -> None:
    for _ in range(2):
        await mesh.respond(mesh.text(4000), 30)


async def agent(mesh: TimedMesh) -> None:
    """A system prompt, three sub-agents, and a long tool result."""
    system = mesh.text(2000)
    await mesh.respond(system, 30)
    await mesh.respond_at_once([system + mesh.text(800) for _ in range(3)], 40)
    await mesh.respond(system + mesh.text(2000), 30)


WORKLOADS = {each.__name__: each for each in (chat, documents, agent)}
CASES = [
    (model, lan, [*WORKLOADS][(line + column + 1) % len(WORKLOADS)])
    for line, model in enumerate(MODELS)
    for column, lan in enumerate(LANS)
]
"""Each pair of model, network and workload occurs once."""
COUNTS = (1, 2, 4, 16)


class WorkloadRun(NamedTuple):
    seconds: float
    returns: int
    """How often an instance went back to an earlier placement."""


def play(
    laptops: Sequence[SimLaptop], lan: SimLan, model: ModelCard, work: Callable[[TimedMesh], Awaitable[None]]
) -> WorkloadRun:
    async def main() -> WorkloadRun:
        placed: dict[tuple[str, int], str] = {}

        async def watch(mesh: TimedMesh) -> None:
            changes = mesh.nodes[0].mesh.changes()
            while True:
                placed.update(
                    {(each.instance_id, each.epoch): each.placement.placement_id for each in mesh.nodes[0].instances()}
                )
                await changes.changed()

        async with TimedMesh(laptops, lan, model).serving() as mesh, trio.open_nursery() as nursery:
            nursery.start_soon(watch, mesh)
            began = trio.current_time()
            await work(mesh)
            seconds = trio.current_time() - began
            nursery.cancel_scope.cancel()
        return WorkloadRun(seconds, len(placed) - len({*placed.values()}))

    return run_repeatably(main, 1)


def compare(model: str, lan: str, workload: str, counts: Sequence[int]) -> tuple[dict[int, WorkloadRun], list[str]]:
    """The run of each size of mesh, and what is wrong with them."""
    card, laptops = MODELS[model]
    runs = {
        each: play(laptops[:each], LANS[lan], card, WORKLOADS[workload]) for each in counts if each > (model == "split")
    }
    faults = [f"{count} nodes oscillate" for count, run in runs.items() if run.returns]
    pairs = itertools.combinations(runs, 2)
    return runs, faults + [
        f"{b} are slower than {a}" for a, b in pairs if runs[b].seconds > TOLERANCE * runs[a].seconds
    ]


def first_tokens(count: int, tokens: int) -> list[float]:
    """Equal laptops on a cable: the time to the first token of a prompt for which helpers have to load, and of the next."""

    async def main() -> list[float]:
        async with TimedMesh([SimLaptop()] * count, CABLE).serving() as mesh:
            return [(await mesh.respond(mesh.text(tokens), 1)).first_seconds for _ in range(2)]

    return run_repeatably(main, 1)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nodes", type=int, nargs="+", default=COUNTS)
    parser.add_argument("--cases", nargs="*", type=lambda text: text.split(","), default=CASES)
    parser.add_argument("--long-prompt", type=int, default=16_000, help="tokens for the last table; 0 skips it")
    given, has_faults = parser.parse_args(), False
    header("8B model", "Mbit/s", "workload", *(f"{count} nodes, s" for count in given.nodes), "faults")
    for case in given.cases:
        runs, faults = compare(*case, sorted(given.nodes))
        row(*case, *(f"{runs[count].seconds:.1f}" if count in runs else "" for count in given.nodes), "; ".join(faults))
        has_faults |= bool(faults)
    if tokens := given.long_prompt:
        print()
        header(f"first token at {tokens:,} tokens, cable", "1 node, s", "4 nodes, s", "speed-up")
        for title, one, four in zip(
            ("first prompt", "next prompt"), first_tokens(1, tokens), first_tokens(4, tokens), strict=True
        ):
            row(title, f"{one:.1f}", f"{four:.1f}", f"{one / four:.2f}")
    raise SystemExit(has_faults)


if __name__ == "__main__":
    main()
