"""Both engines over HTTP, compared with `llama-bench`: on one node, and on three against three RPC servers.

    python -m scripts.bench.llama_engine [--threads 2] [--rounds 3] [--shapes dense moe hybrid]

All take the same GGUF file, with random Q4_K_M weights, and have the same number of threads in each process. They alternate
in each round. `llama-bench` neither samples nor makes text; our time to the first token includes both. An idle machine is assumed.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import subprocess
from collections.abc import Sequence
from pathlib import Path

from meshinfer.base.ids import ModelId
from meshinfer.base.units import GIB
from meshinfer.models.pull import pull
from meshinfer.models.store import ModelStore
from meshinfer_testing.real_agents import agent_group as agents
from meshinfer_testing.real_agents.agent_group import HTTP, AgentGroup, agent_group
from meshinfer_testing.real_agents.machines import OneMachine
from scripts.bench import assets
from scripts.bench.gguf_shapes import SHAPES, shaped_gguf
from scripts.bench.rivals import rpc_servers
from scripts.bench.tables import header, row, spread

PROMPT_TOKENS, ANSWER_TOKENS, STAGES = 128, 48, 3
PATIENCE_SECONDS = 300.0
PAIRS = (
    ("meshinfer, llama.cpp engine", "llama", 1, "`llama-bench`", "1"),
    ("meshinfer, MLX engine", "mlx", 1, "`llama-bench --repack 0`", "0"),
    ("meshinfer, llama.cpp engine, three nodes", "llama", STAGES, "three RPC servers", "1"),
)
"""Our row, its engine and its nodes; then the row that alternates with it, and its value of `--repack`."""
MLX_SHAPES = ("dense", "moe")
"""Those whose GGUF files the MLX engine reads."""
Rates = tuple[float, float]
"""Tokens per second of prefill and decode."""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--shapes", nargs="+", default=list(SHAPES), choices=SHAPES)
    parser.add_argument("--threads", default="2")
    parser.add_argument("--rounds", type=int, default=3)
    given = parser.parse_args()
    os.environ["MESHINFER_THREADS"] = given.threads
    programs = assets.llama_cpp("llama-bench", "ggml-rpc-server")
    files = {shape: shaped_gguf(shape) for shape in given.shapes}
    for shape, file in files.items():
        pull(str(file), ModelStore(assets.STORE), lambda _: None, f"bench/{shape}")
    agents.CONCURRENCY = 1
    header(
        f"random weights, {given.threads} threads",
        "",
        f"prefill of {PROMPT_TOKENS} tokens, tokens/s",
        "decode, tokens/s",
    )
    with agent_group(OneMachine, assets.STORE, STAGES, 5 * GIB) as group:
        for shape, file in files.items():
            bench = [str(programs / "llama-bench"), "-m", str(file), "-t", given.threads]
            measured = compare(group, shape, bench, programs, given.threads, given.rounds)
            for index, (name, runs) in enumerate(measured.items()):
                row("" if index else SHAPES[shape].title, name, *map(spread, zip(*runs, strict=True)))


def compare(
    group: AgentGroup[OneMachine], shape: str, bench: Sequence[str], programs: Path, threads: str, rounds: int
) -> dict[str, list[Rates]]:
    """One model has one instance, so each placement alternates with `llama-bench`, and the pairs follow each other."""
    model, measured = ModelId(f"bench/{shape}"), dict[str, list[Rates]]()
    for ours, engine, count, theirs, repack in PAIRS:
        takes_part = engine != "mlx" or shape in MLX_SHAPES
        if takes_part:
            group.engines = (engine,)
            group.place(group.node_ids()[:count], model)
            answer(group, model, 8, 4)
        with rpc_servers(programs, count, threads) if count > 1 else contextlib.nullcontext([]) as options:
            for _ in range(rounds):
                measured.setdefault(theirs, []).append(llama_bench([*bench, "--repack", repack, *options]))
                if takes_part:
                    measured.setdefault(ours, []).append(answer(group, model, PROMPT_TOKENS, ANSWER_TOKENS))
    return measured


def llama_bench(command: Sequence[str]) -> Rates:
    """Decode runs behind a prompt of the same length as ours."""

    def rate(prompt_tokens: int, output_tokens: int, depth: int) -> float:
        sizes = ["-p", str(prompt_tokens), "-n", str(output_tokens), "-d", str(depth), "-r", "1", "-o", "json"]
        return json.loads(subprocess.run([*command, *sizes], capture_output=True, check=True).stdout)[0]["avg_ts"]

    return rate(PROMPT_TOKENS, 0, 0), rate(0, ANSWER_TOKENS - 1, PROMPT_TOKENS)


def answer(group: AgentGroup[OneMachine], model: ModelId, prompt_tokens: int, output_tokens: int) -> Rates:
    """A streamed response to a random prompt, at the first node."""
    body = {"model": model, "prompt_tokens": prompt_tokens, "output_tokens": output_tokens, "stream": True}
    url = f"{next(iter(group.live().values())).url}/bench/completions"
    text = HTTP.post(url, json=body, timeout=PATIENCE_SECONDS).text
    results = [line.removeprefix("data: ") for line in text.splitlines() if "token_seconds" in line]
    if not results:
        raise SystemExit(text[-800:])
    times = json.loads(results[0])["token_seconds"]
    return prompt_tokens / times[0], (len(times) - 1) / (times[-1] - times[0])


if __name__ == "__main__":
    main()
