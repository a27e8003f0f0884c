"""Embeddings per second of all-MiniLM-L6-v2 through HTTP, beside sentence-transformers, and what a second node gains.

    python -m scripts.bench.embeddings [--reference PYTHON] [--texts 128] [--rounds 3] [--stream 32]

`--reference`, or the variable MESHINFER_REFERENCE_PYTHON, names a Python with sentence-transformers; without one, its rows are left
out. It runs in one process, with its default batches of 32, and the same texts of 20 to 180 tokens. meshinfer gets them in one
request, and in consecutive requests of `--stream` texts. Its times include HTTP, JSON and tokenising.

All setups run during the whole benchmark, and take turns in each round. Each agent and its runners are bound to their cores, so the
origin shares a core with a runner. The second node gets its instance by itself. An idle Linux machine with two cores is assumed.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import statistics
import subprocess
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import psutil

from meshinfer.base.ids import ModelId
from meshinfer.base.units import GIB
from meshinfer.models.pull import pull
from meshinfer.models.store import ModelStore
from meshinfer.system.agent_process import RunningAgent
from scripts.bench.assets import ASSETS
from scripts.bench.tables import header, note, row, spread
from scripts.bench.wires import compile_kernels
from tests.tools.real_agents.agent_group import HTTP, agent_group, get, instances, wait_for
from tests.tools.real_agents.machines import OneMachine

MODEL = ModelId("sentence-transformers/all-MiniLM-L6-v2")
SENTENCE = "the river town had a small market where people from many villages came to sell bread fruit wool and tools"
"""Each of its words is one token."""
PATIENCE_SECONDS = 120.0
REFERENCE = """
import json, sys, torch
from sentence_transformers import SentenceTransformer
torch.set_num_threads(int(sys.argv[2]))
model = SentenceTransformer(sys.argv[1], device="cpu")
for line in sys.stdin:
    print(len(model.encode(json.loads(line))), flush=True)
"""

Embed = Callable[[Sequence[str]], None]


class Cores(OneMachine):
    """Binds each agent to the next of `cores`."""

    def __init__(self, cores: Sequence[Sequence[int]], directory: Path) -> None:
        super().__init__(directory)
        self._cores = cores

    def prefix(self, name: str) -> tuple[str, ...]:
        return on_cores(self._cores[self.names.index(name)])


def on_cores(cores: Sequence[int]) -> tuple[str, ...]:
    return "env", f"MESHINFER_THREADS={len(cores)}", "taskset", "-c", ",".join(map(str, cores))


def make_texts(count: int) -> list[str]:
    chance, words = random.Random(0), SENTENCE.split()
    return [" ".join(chance.choices(words, k=chance.randint(18, 178))) for _ in range(count)]


def ask(origin: RunningAgent, per_request: int, texts: Sequence[str]) -> None:
    for start in range(0, len(texts), per_request):
        body = {"model": MODEL, "input": texts[start : start + per_request], "encoding_format": "base64"}
        response = HTTP.post(f"{origin.url}/v1/embeddings", json=body, timeout=PATIENCE_SECONDS)
        assert len(response.raise_for_status().json()["data"]) == len(body["input"])


def start_mesh(stack: ExitStack, store: Path, cores: Sequence[Sequence[int]], texts: Sequence[str]) -> RunningAgent:
    """The origin of a mesh in which each node has an instance."""
    origin = stack.enter_context(agent_group(partial(Cores, cores), store, len(cores), GIB)).agents["n0"]
    load_everywhere(origin, texts)
    return origin


def load_everywhere(origin: RunningAgent, texts: Sequence[str]) -> None:
    """Keep the mesh busy until each node has an instance. The second one goes after an idle minute."""
    wanted = ["ready"] * len(get(origin, "/topology")["nodes"])

    def is_spread() -> bool:
        ask(origin, 8, texts[:8])
        return [each["state"] for each in instances(origin)] == wanted

    wait_for("each node has an instance", PATIENCE_SECONDS, is_spread)


def start_reference(stack: ExitStack, python: str, cores: Sequence[int]) -> Embed:
    command = *on_cores(cores), python, "-c", REFERENCE, MODEL, str(len(cores))
    process = stack.enter_context(
        subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, encoding="utf-8")
    )

    def embed(texts: Sequence[str]) -> None:
        assert process.stdin
        assert process.stdout
        print(json.dumps(texts), file=process.stdin, flush=True)
        assert int(process.stdout.readline()) == len(texts)

    return embed


def cpu_seconds(origin: RunningAgent | None) -> float:
    """Of the agent alone, without its tokenizer's process and its runners."""
    return sum(psutil.Process(origin.process.pid).cpu_times()[:2]) if origin else 0.0


def measure(python: str, texts: Sequence[str], rounds: int, stream: int) -> None:
    store, (first, second) = ASSETS / "embeddings", sorted(os.sched_getaffinity(0))[:2]
    pull(MODEL, ModelStore(store), lambda _: None)
    meshes = {
        "one node, one core": [[first]],
        "one node, two cores": [[first, second]],
        "two nodes, a core each": [[first], [second]],
    }
    with ExitStack() as stack:
        setups: dict[tuple[str, str], tuple[Embed, RunningAgent | None]] = {}
        for name, cores in {"one core": [first], "two cores": [first, second]}.items() if python else ():
            setups[f"sentence-transformers, {name}", "one call"] = start_reference(stack, python, cores), None
        for name, cores in meshes.items():
            note(f"starting {name}")
            origin = start_mesh(stack, store, cores, texts)
            setups[name, "one request"] = partial(ask, origin, len(texts)), origin
            setups[name, f"{stream} per request"] = partial(ask, origin, stream), origin
        for embed, _ in setups.values():
            embed(texts[:16])
        rates = {key: list[float]() for key in setups}
        costs = {key: list[float]() for key in setups}
        for number in range(rounds):
            note(f"round {number + 1}")
            for key, (embed, origin) in setups.items():
                if origin:
                    load_everywhere(origin, texts)
                used, began = cpu_seconds(origin), time.perf_counter()
                embed(texts)
                rates[key].append(len(texts) / (time.perf_counter() - began))
                costs[key] += [1000 * (cpu_seconds(origin) - used) / len(texts)] if origin else []
    report(rates, costs)


def report(rates: dict[tuple[str, str], list[float]], costs: dict[tuple[str, str], list[float]]) -> None:
    header(
        "setup",
        "texts",
        "embeddings/s",
        "against one core",
        "against sentence-transformers",
        "origin's CPU, ms per text",
    )
    for (name, how), found in rates.items():
        one_core = next(each for key, each in rates.items() if key[1] == how and key[0].endswith("one core"))
        cores = "one core" if name.endswith("one core") else "two cores"
        reference = rates.get((f"sentence-transformers, {cores}", "one call"))
        gains = (statistics.median(found) / statistics.median(base) if base else None for base in (one_core, reference))
        row(name, how, spread(found), *(f"{gain:.2f}" if gain else "–" for gain in gains), spread(costs[name, how], 2))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--reference", default=os.environ.get("MESHINFER_REFERENCE_PYTHON", ""), metavar="PYTHON")
    parser.add_argument("--texts", type=int, default=128)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--stream", type=int, default=32, metavar="TEXTS")
    options = parser.parse_args()
    compile_kernels()
    measure(options.reference, make_texts(options.texts), options.rounds, options.stream)


if __name__ == "__main__":
    main()
