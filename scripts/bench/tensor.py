"""What a tensor group gains: a model of 1.1 billion random 4-bit weights on two machines with a core each, and on one.

    python -m scripts.bench.tensor [--rtt-ms 0 5] [--rounds 2]        (needs root, for network namespaces)

With each link, the planner first says which placement it would choose and how fast each would be; then they run in turn: one
node, and a tensor group over direct channels and over MLX's ring. Before that, requests without any choice show where the
default begins and ends. The agents, their runners and the links between them are
real. The agents' homes stay in `--directory`, with the speeds that they have measured. A quiet machine with two cores is assumed:
each agent is bound to one of them. With one delay and one round, a call takes less than five minutes.
Each all-reduce waits for the slower core, and an idle virtual core takes some tenths of a millisecond to wake up.
"""

from __future__ import annotations

import argparse
import itertools
import os
import statistics
import sys
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from meshinfer.system import agent_process
from meshinfer.transport.mesh_key import JOIN_CODE_VARIABLE, new_join_code
from scripts.bench import assets
from scripts.bench.prediction import SETTLE_SECONDS, Client, wait_until
from scripts.bench.tables import spread
from scripts.bench.wires import Cable, Pair, compile_kernels, machines

MODEL = assets.LARGE
DIRECTORY = assets.ASSETS / "tensor"
NAMES = ("alpha", "beta")
PROMPT_TOKENS, ANSWER_TOKENS = 64, 32
CONTEXT = 512
KINDS = {"Pipeline Libp2p": "one node", "Tensor Libp2p": "two, direct channels", "Tensor MlxRing": "two, MLX's ring"}
"""What is measured, by the preview's `sharding` and `instance_meta`."""
PATIENCE = 120.0
DEFAULT_SECONDS = 90.0
SETTLING_SECONDS = 35.0
"""Links are first measured while the agents start, which makes them look slower, and again after 5, 10 and 20 s. The load of a
machine is that of the last half minute."""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rtt-ms", type=float, nargs="+", default=[0.0, 5.0], help="added to the link's own 0.1 ms")
    parser.add_argument("--rounds", type=int, default=2, help="0: only ask the planner")
    parser.add_argument(
        "--settle", type=float, default=SETTLING_SECONDS, metavar="SECONDS", help="before the plan is made"
    )
    parser.add_argument("--directory", type=Path, default=DIRECTORY)
    parser.add_argument("--prepare", action="store_true", help="only make the model")
    options = parser.parse_args()
    options.directory.mkdir(parents=True, exist_ok=True)
    compile_kernels()
    assets.large()
    if options.prepare:
        return
    print(
        "| link, round trip | | tokens/s | predicted | first token | predicted | whole request | planner |\n"
        + "|---" * 8
        + "|"
    )
    for rtt in options.rtt_ms:
        measure(options.directory, rtt / 1000, options.rounds, options.settle)


def measure(directory: Path, rtt_seconds: float, rounds: int, settling_seconds: float) -> None:
    cables: dict[Pair, Cable] = {NAMES: Cable(delay_seconds=rtt_seconds / 2)}
    environment = {**os.environ, JOIN_CODE_VARIABLE: new_join_code().reveal(), "MESHINFER_THREADS": "1"}
    with ExitStack() as stack:
        clients: list[Client] = []
        for core, (name, space) in enumerate(stack.enter_context(machines(NAMES, cables)).items()):
            home = directory / name
            home.mkdir(exist_ok=True)
            (home / "speed.json").unlink(missing_ok=True)  # a shared machine has another speed in each run
            if not (home / "models").exists():
                (home / "models").symlink_to(assets.STORE)
            prefix = ("ip", "netns", "exec", space, "taskset", "-c", str(core))
            more = ("--name", name, "--memory", "3GiB", "--context", str(CONTEXT), "--concurrency", "1", "--trust-lan")
            running = agent_process.start(home, *more, prefix=prefix, environment=environment)
            stack.enter_context(agent_process.ending(running.process))
            clients.append(Client(running.url, space))
            # One after the other: a start disturbs the other agent's speed probe, since they share memory and caches.
            wait_until(lambda: is_measured(clients[-1], len(clients)), PATIENCE, f"{name} is measured")
        client = clients[0]
        time.sleep(settling_seconds)
        wish = {"model_id": MODEL, "prompt_tokens": PROMPT_TOKENS, "output_tokens": ANSWER_TOKENS}
        plans = [each for each in client.ask("GET", "/instance/previews", **wish)["previews"] if not each["error"]]
        by_kind = {kind_of(each): each for each in reversed(plans)}
        follow_default(client)
        measured: dict[str, list[Any]] = {kind: [] for kind in KINDS}
        for _, (kind, figures) in itertools.product(range(rounds), measured.items()):
            figures.append(run(client, by_kind[kind]))
            print(f"{KINDS[kind]}: {figures[-1][0]:.2f} tokens/s", file=sys.stderr, flush=True)
        link = statistics.median(
            each["channel_rtt_us"] / 1000
            for node in client.ask("GET", "/topology")["nodes"].values()
            for each in node["links"].values()
        )
        for kind, figures in measured.items():
            prediction = by_kind[kind]["prediction"]
            rates, firsts = zip(*figures, strict=True) if figures else ((), ())
            whole = tuple(first + (ANSWER_TOKENS - 1) / rate for rate, first in figures)  # what the planner minimises
            print(
                f"| {link:.2f} ms | {KINDS[kind]} | {spread(rates)} "
                f"| {prediction['tokens_per_second_alone']:.1f} | {spread(firsts)} s | {prediction['ttft_seconds']:.1f} s "
                f"| {spread(whole)} s | {'chosen' if kind_of(plans[0]) == kind else ''} |",
                flush=True,
            )


def follow_default(client: Client) -> None:
    """Send requests for `DEFAULT_SECONDS`, and print each placement that served them, with its rate."""
    body = {"model": MODEL, "prompt_tokens": PROMPT_TOKENS, "output_tokens": 4 * ANSWER_TOKENS, "mesh": True}
    served, ends_at = list[tuple[int, float]](), time.monotonic() + DEFAULT_SECONDS
    while time.monotonic() < ends_at:
        answer = client.ask("POST", "/bench/completions", body)
        gaps = (b - a for a, b in itertools.pairwise(answer["token_seconds"]))
        served.append((len(answer["node_ids"]), 1 / statistics.median(gaps)))
    for nodes, run_of in itertools.groupby(served, key=lambda each: each[0]):
        rates = [rate for _, rate in run_of]
        print(f"default: {len(rates)} requests on {nodes} nodes, {spread(rates)} tokens/s", file=sys.stderr, flush=True)
    for instance in client.ask("GET", "/instance")["instances"]:
        client.ask("DELETE", f"/instance/{instance['instance_id']}")


def kind_of(preview: Any) -> str:
    return f"{preview['sharding']} {preview['instance_meta']}"


def is_measured(client: Client, count: int) -> bool:
    nodes = client.ask("GET", "/topology")["nodes"].values()
    return len(nodes) == count and all(
        node["speeds"]
        and len(node["links"]) == count - 1
        and all(each["channel_rtt_us"] for each in node["links"].values())
        for node in nodes
    )


def run(client: Client, preview: Any) -> tuple[float, float]:
    """(tokens per second, seconds to the first token) of one answer."""
    instance = client.ask("POST", "/instance", {"placement": preview["placement"]})
    path = f"/instance/{instance['instance_id']}"
    wait_until(lambda: client.ask("GET", path)["state"] == "ready", PATIENCE, "the instance is ready")
    time.sleep(SETTLE_SECONDS)
    for tokens in (4, ANSWER_TOKENS):  # the first one warms up
        lengths = {"prompt_tokens": PROMPT_TOKENS, "output_tokens": tokens}
        body = {"model": MODEL, **lengths}
        times = client.ask("POST", "/bench/completions", body)["token_seconds"]
    client.ask("DELETE", path)
    return 1 / statistics.median(b - a for a, b in itertools.pairwise(times)), times[0]


if __name__ == "__main__":
    main()
