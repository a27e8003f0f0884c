"""Prefill, decode and failover at a GPU's speed, with random text: meshinfer from a fresh home, beside `llama-server`, both over HTTP.

    python -m scripts.bench.gpu [--model hybrid-moe] [--parts one cable wifi failover drafts] [--rounds 3] [--llama DIRECTORY]

It uses the GPU that llama.cpp finds, and otherwise an emulated one (`paced_gpu.c`), which only takes an RTX 5090's time.
On a real GPU, `--llama` names a build of `llama-server` and `ggml-rpc-server` that can use it. All nodes share the one GPU.
The part `wifi` needs root. In the part `drafts`, the model has a random MTP head, whose drafts are useless.
`scripts.bench.gpu_task` measures useful drafts, in a coding agent's task.

The sides take turns. The rival runs once for each set of `--flags`, and its best median counts in each row. meshinfer has no
flags but the engine and the split, and is loaded anew for each long prompt, so that the growth of its KV pool counts.
The GPU's limit is the rate of llama.cpp's steps if they are queued back to back, without sampling.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import statistics
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Generator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any

from meshinfer.base.ids import ModelId
from meshinfer.base.units import GIB
from meshinfer.system.native.gpu_backends import BACKEND_VARIABLE
from scripts.bench import assets
from scripts.bench.gguf_shapes import WHOLE_DEPTH, whole_depth_gguf
from scripts.bench.rivals_wifi import HTTP, llama_server
from scripts.bench.second_laptop import WORDS
from scripts.bench.tables import header, note, processor, row, spread
from tests.engine.llama.faulty_gpu import build_backend
from tests.tools.real_agents.agent_group import AgentGroup, agent_group, get, instances, wait_for
from tests.tools.real_agents.machines import OneMachine
from tests.tools.real_agents.wifi import Radio, WifiLaptops

OURS, EMULATED = "meshinfer", "An emulated RTX 5090"
FLAGS = ("-ub 2048", "-ub 2048 -bs -cram 0")
SAMPLING = {"temperature": 1.0, "top_k": 20, "top_p": 0.95, "min_p": 0.0}
SHORT_TOKENS, ANSWER_TOKENS, TURN_TOKENS = 32, 256, 500
CLIENTS, CLIENT_PROMPT_TOKENS, CLIENT_ANSWER_TOKENS = 8, 256, 128
REAL_EXPERTS = {"hybrid-moe": 256, "moe": 128}
WIFI = Radio(bits_per_second=300e6)

Figures = dict[str, float]
"""Tokens per second, by the title of their row."""


@dataclass(frozen=True)
class Side:
    url: str
    model: str = ""
    reload: Callable[[], object] = lambda: None

    def stream(self, prompt: str, tokens: int, on_token: Callable[[int], object] = lambda _: None) -> list[float]:
        """The seconds from the request to each event with text."""
        body = {"model": self.model, "prompt": prompt, "max_tokens": tokens, "ignore_eos": True, "stream": True}
        began, times = time.monotonic(), list[float]()
        with HTTP.stream("POST", f"{self.url}/v1/completions", json=body | SAMPLING) as response:
            for line in response.raise_for_status().iter_lines():
                if line.startswith("data: {") and json.loads(line[6:])["choices"][0]["text"]:
                    times.append(time.monotonic() - began)
                    on_token(len(times))
        return times

    def rates(self, prompt: str, new_tokens: int) -> tuple[float, float]:
        """Of prefill and of decode."""
        first, *_, last = self.stream(prompt, ANSWER_TOKENS)
        return new_tokens / first, (ANSWER_TOKENS - 1) / (last - first)


def text(tokens: int) -> str:
    return " ".join(random.choices(WORDS, k=tokens))


def short(side: Side) -> Figures:
    return {"decode": side.rates(text(SHORT_TOKENS), SHORT_TOKENS)[1]}


def long(tokens: int, side: Side) -> Figures:
    side.reload()
    side.stream(text(SHORT_TOKENS), 2)
    prefill, decode = side.rates(prompt := text(tokens), tokens)
    turn = TURN_TOKENS / side.stream(f"{prompt} {text(TURN_TOKENS)}", 2)[0]
    return {f"prefill of {tokens:,}": prefill, f"decode at {tokens:,}": decode, f"next turn at {tokens:,}": turn}


def crowd(side: Side) -> Figures:
    clients, tokens = CLIENTS, CLIENT_ANSWER_TOKENS
    prompts, began = [text(CLIENT_PROMPT_TOKENS) for _ in range(clients)], time.monotonic()
    with ThreadPoolExecutor(clients) as threads:
        list(threads.map(partial(side.stream, tokens=tokens), prompts))
    return {f"{clients} clients": clients * tokens / (time.monotonic() - began)}


def race(
    title: str, sides: Mapping[str, Side], jobs: Sequence[Callable[[Side], Figures]], rounds: int, limits: Figures
) -> None:
    for side in sides.values():
        side.stream(text(CLIENT_PROMPT_TOKENS), SHORT_TOKENS)
    for job in jobs:
        found: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
        for turn in range(rounds):
            for name in list(sides)[:: -1 if turn % 2 else 1]:
                figures = job(sides[name])
                note(f"  {name}: {', '.join(f'{what} {rate:.0f}' for what, rate in figures.items())}")
                for what, rate in figures.items():
                    found[what][name].append(rate)
        for what, by_side in found.items():
            ours, best = by_side.pop(OURS), max(by_side.values(), key=statistics.median, default=[])
            ratios = (own / other for own, other in zip(ours, best, strict=False))
            share = f"{statistics.median(ours) / limits[what]:.2f} of {limits[what]:.0f}" if what in limits else ""
            row(f"{title}: {what}", spread(ours, 0), spread(best, 0), spread(ratios, 2), share)


@dataclass(frozen=True)
class Bench:
    given: argparse.Namespace
    file: Path
    model: ModelId
    device: str

    @contextmanager
    def mesh[M: OneMachine](self, machines: Callable[[Path], M], nodes: int) -> Generator[AgentGroup[M]]:
        with agent_group(machines, assets.STORE, 0, self.given.memory * GIB) as group:
            group.reserve, group.options, group.keeps_logs = (), (), self.given.keep_logs
            for index in range(nodes):
                group.start(f"n{index}")
            group.wait_settled()
            yield group

    def ours(self, group: AgentGroup[Any]) -> Side:
        """Load the model on the first node, or on the first two."""
        url, nodes, layers = group.agents["n0"].url, group.node_ids()[:2], WHOLE_DEPTH[self.given.model].layers
        body = {"model_id": self.model, "engine": self.given.engine}
        body |= {"nodes": nodes, "layers": [f"{nodes[1]}={layers // 2}"]} if nodes[1:] else {}

        def load() -> None:
            group.free()
            last = HTTP.post(f"{url}/loads", json=body).raise_for_status().text.splitlines()[-1]
            assert json.loads(last).get("phase") == "ready", last

        load()
        seats = instances(group.agents["n0"])[0]["placement"]["seats"]
        gpus = [each["device_id"] for seat in seats for each in seat.get("offload", {}).get("gpus", ())]
        assert self.given.engine == "mlx" or gpus == [self.device] * len(nodes), f"not on the GPU: {seats}"
        return Side(url, self.model, load)

    @contextmanager
    def rival(self, group: AgentGroup[Any], nodes: int, flags: str) -> Generator[Side]:
        """Start `llama-server` on the first node, with half of the layers on the second if there are two."""
        programs = self.given.llama or assets.llama_cpp("llama-server", "ggml-rpc-server")
        flags += f" -fit off --device {self.device}" if nodes == 1 else f" -fit off --device RPC0,{self.device} -ts 1,1"
        with llama_server(programs, self.file, flags, group.machines, f"--device {self.device}" * (nodes > 1)) as url:
            yield Side(url)

    def compare(
        self, title: str, machines: Callable[[Path], OneMachine], nodes: int, *jobs: Callable[[Side], Figures]
    ) -> None:
        limits = self.limits() if title == "one GPU" and self.given.flags else {}
        with self.mesh(machines, nodes) as group, ExitStack() as running:
            sides = {OURS: self.ours(group)}
            for flags in self.given.flags:
                words = f"-c {max(self.given.tokens) + 4096} -np {CLIENTS} -kvu {flags}"
                sides[flags] = running.enter_context(self.rival(group, nodes, words))
            race(title, sides, jobs, self.given.rounds, limits)

    def drafts(self) -> None:
        file = whole_depth_gguf(self.given.model, experts=self.given.experts, mtp=True)
        with_head = replace(self, file=file, model=assets.imported(file)[0])
        with self.mesh(OneMachine, 1) as plain, with_head.mesh(OneMachine, 1) as drafting:
            sides = {OURS: with_head.ours(drafting), "no head": self.ours(plain)}
            race("useless drafts, beside meshinfer without a head", sides, [short], 3 * self.given.rounds, {})

    def limits(self) -> Figures:
        command = sys.executable, "-m", "scripts.bench.gpu_limit", self.model, *map(str, self.given.tokens)
        return json.loads(subprocess.run(command, check=True, stdout=subprocess.PIPE).stdout)

    def failover(self, *, is_first_turn: bool) -> tuple[float, float]:
        """The pause when a stage is killed beside a spare node, and the mesh's prediction of it.

        In a conversation's first turn, the replica may still be behind. Before a later turn, it has caught up.
        """
        with self.mesh(OneMachine, 3) as group:
            side, prompt, predicted = self.ours(group), text(min(self.given.tokens)), list[float]()

            def loss() -> dict[str, Any]:
                failovers = get(group.agents["n0"], "/topology/losses")["failovers"]
                return next(each for each in failovers if each["node_id"] == group.agents["n1"].node_id)

            def kill(tokens: int) -> None:
                if tokens == ANSWER_TOKENS:
                    predicted.append(loss()["pause_seconds"])
                    group.kill("n1")

            wait_for("the spare node has its standby", 120, lambda: loss()["seats"][0]["standby"] == "ready")
            if not is_first_turn:
                side.stream(prompt, ANSWER_TOKENS)
                wait_for("it has a replica", 300, lambda: loss()["recomputed_tokens"] < TURN_TOKENS < loss()["tokens"])
                prompt += f" {text(TURN_TOKENS)}"
            times = side.stream(prompt, 4 * ANSWER_TOKENS, kill)
        return max(later - earlier for earlier, later in pairwise(times)), predicted[0]


def emulate_gpu(experts: int) -> None:
    """Give child processes the emulated GPU and no other. It charges for a model with so many `experts`."""
    source, options = Path(__file__).with_name("paced_gpu.c"), ("-O3", "-ffast-math", "-march=native")
    library = build_backend(source, assets.ASSETS, *options, "-Wl,--no-as-needed", "-lm")
    os.environ |= {BACKEND_VARIABLE: str(library), "MESHINFER_CHECK_GPUS": "false", "CUDA_VISIBLE_DEVICES": ""}
    os.environ["PACED_GPU_EXPERTS"] = str(experts)


def find_gpu() -> dict[str, str]:
    """The id and the name of llama.cpp's first GPU. Empty if there is none."""
    command = sys.executable, "-m", "scripts.bench.gpu_limit"
    return json.loads(subprocess.run(command, check=True, stdout=subprocess.PIPE).stdout)


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--llama", metavar="DIRECTORY", type=Path)
    parser.add_argument("--memory", type=int, default=16, help="GiB that each node offers")
    parser.add_argument("--keep-logs", action="store_true")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", default="hybrid-moe", choices=WHOLE_DEPTH)
    parser.add_argument("--experts", type=int, default=0, help="stored experts in each layer")
    parser.add_argument("--engine", default="llama", choices=("llama", "mlx"))
    parser.add_argument("--parts", nargs="+", default=["one", "cable", "wifi", "failover", "drafts"])
    parser.add_argument("--tokens", nargs="+", type=int, default=[32_768, 100_000], help="of the long prompts")
    parser.add_argument("--flags", nargs="*", default=FLAGS, help="of the rival; none: measure only meshinfer")
    add_options(parser)
    given = parser.parse_args()
    if not (gpu := find_gpu()):
        emulate_gpu(REAL_EXPERTS.get(given.model, 0))
        gpu = find_gpu() | {"name": EMULATED}
    file = whole_depth_gguf(given.model, experts=given.experts)
    bench = Bench(given, file, assets.imported(file)[0], gpu["id"])
    print(f"{gpu['name']}; {processor()}.\n")
    header(f"{WHOLE_DEPTH[given.model].title}, tokens/s", OURS, "llama-server", "ratio", "share of the GPU's limit")
    if "one" in given.parts:
        bench.compare("one GPU", OneMachine, 1, short, crowd, *(partial(long, each) for each in given.tokens))
    if "cable" in given.parts:
        bench.compare("two on a fast link", OneMachine, 2, short, partial(long, min(given.tokens) // 2))
    if "wifi" in given.parts:
        bench.compare("two on Wi-Fi", partial(WifiLaptops, radio=WIFI), 2, short, partial(long, min(given.tokens) // 2))
    if "drafts" in given.parts and WHOLE_DEPTH[given.model].value_heads:
        bench.drafts()
    for turn in ("a later", "the first") if "failover" in given.parts else ():
        found = [bench.failover(is_first_turn=turn == "the first") for _ in range(given.rounds)]
        pauses, predictions = map(spread, zip(*found, strict=True))
        print(f"\nA failover in {turn} turn, at {min(given.tokens):,} tokens: {pauses} s; predicted: {predictions} s.")


if __name__ == "__main__":
    main()
