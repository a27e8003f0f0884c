"""The llama.cpp engine over HTTP, compared with `llama-bench`: on one node, and on three against three RPC servers.

    python -m scripts.bench.llama_engine [--threads 2] [--rounds 3] [--tokens 256] [--shapes dense moe hybrid] [--sides llama split]

All take the same GGUF file, with random Q4_K_M weights, and have the same number of threads in each process. They alternate
in each round. `llama-bench` neither samples nor makes text; our time to the first token includes both. An idle machine is assumed.

`llama-bench` gets its best setting of flash attention and repacking, separately for prefill and decode.
For the MLX engine, see `cpu_rival`.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import subprocess
import time
from collections.abc import Sequence
from typing import Any, NamedTuple

from meshinfer.base.ids import ModelId, NodeId
from meshinfer.base.units import GIB
from meshinfer.models.pull import pull
from meshinfer.models.store import ModelStore
from meshinfer.serving.machine.speed_book import DISTURBED_AGAIN_SECONDS, IDLE_LOAD
from meshinfer_testing.real_agents import agent_group as agents
from meshinfer_testing.real_agents.agent_group import HTTP, AgentGroup, agent_group, get, wait_for
from meshinfer_testing.real_agents.machines import OneMachine
from scripts.bench import assets
from scripts.bench.gguf_shapes import SHAPES, narrow_gguf, shaped_gguf
from scripts.bench.rivals import rpc_servers
from scripts.bench.tables import header, row, spread

ANSWER_TOKENS, STAGES = 48, 3
PATIENCE_SECONDS = 600.0
TRIAL_TOKENS = 128
"""The prefill chunk by which `llama-bench`'s settings are compared."""
Rates = tuple[float, float]
"""Tokens per second of prefill and decode."""


class Side(NamedTuple):
    """One of our rows, and the row of llama.cpp that alternates with it."""

    title: str
    nodes: int
    rival: str


SIDES = {
    "llama": Side("meshinfer, llama.cpp engine", 1, "`llama-bench`"),
    "split": Side("meshinfer, llama.cpp engine, three nodes", STAGES, "three RPC servers"),
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--shapes", nargs="+", default=list(SHAPES), choices=SHAPES)
    parser.add_argument("--sides", nargs="+", default=list(SIDES), choices=SIDES)
    parser.add_argument("--tokens", type=int, default=256)
    parser.add_argument("--threads", default="2")
    parser.add_argument("--rounds", type=int, default=3)
    given = parser.parse_args()
    os.environ["MESHINFER_THREADS"] = given.threads
    assets.llama_cpp("llama-bench", "ggml-rpc-server")
    for shape in given.shapes:
        pull(str(shaped_gguf(shape)), ModelStore(assets.STORE), lambda _: None, f"bench/{shape}")
    agents.CONCURRENCY, agents.CONTEXT_TOKENS = 1, given.tokens + 256
    prefill = f"prefill of {given.tokens:,} tokens, tokens/s"
    header(f"random weights, {given.threads} threads", "", prefill, "decode, tokens/s", "predicted")
    with agent_group(OneMachine, assets.STORE, 0, 5 * GIB) as group:
        group.options = ("--set", "standby=false")
        for index in range(max(SIDES[each].nodes for each in given.sides)):
            group.start(f"n{index}")
            group.wait_for_probes()
        group.wait_settled()
        time.sleep(DISTURBED_AGAIN_SECONDS[0])
        group.wait_for_probes()
        for shape in given.shapes:
            rows = [each for side in given.sides for each in compare(group, shape, SIDES[side], given)]
            for index, cells in enumerate(rows):
                row("" if index else SHAPES[shape].title, *cells)


def compare(group: AgentGroup[OneMachine], shape: str, side: Side, given: argparse.Namespace) -> list[tuple[str, ...]]:
    """One model has one instance, so each placement alternates with its rival, and the sides follow each other."""
    model, nodes, ours, theirs = ModelId(f"bench/{shape}"), group.node_ids()[: side.nodes], list[Rates](), list[Rates]()
    group.free()
    expected = predicted(group, model, "llama", nodes[0], given.tokens) if len(nodes) == 1 else ""
    group.engines = ("llama",)
    group.add(nodes, model)
    answer(group, model, 8, 4)
    programs, settings = assets.llama_cpp(), ""
    with rpc_servers(programs, len(nodes), given.threads) if len(nodes) > 1 else contextlib.nullcontext([]) as servers:
        for _ in range(given.rounds):
            command = [str(programs / "llama-bench"), "-t", given.threads, *servers]
            rates, settings = llama_bench(command, shape, given.tokens)
            theirs.append(rates)
            ours.append(answer(group, model, given.tokens, ANSWER_TOKENS))
    prefill, decode = map(spread, zip(*ours, strict=True))
    rival = f"{side.rival}, {settings}", *map(spread, zip(*theirs, strict=True)), ""
    return [rival, (side.title, prefill, decode, expected)]


def predicted(group: AgentGroup[OneMachine], model: ModelId, engine: str, node_id: NodeId, tokens: int) -> str:
    """Prefill and decode, as `meshinfer plan` would show them before the model is loaded."""

    def is_idle() -> bool:  # the rival and the other agents count as other programs
        return get(group.agents["n0"], "/topology")["nodes"][node_id]["load"] <= IDLE_LOAD

    wait_for("the node is idle", PATIENCE_SECONDS, is_idle)
    sizes = {
        "context": agents.CONTEXT_TOKENS,
        "concurrency": 1,
        "prompt_tokens": tokens,
        "output_tokens": ANSWER_TOKENS,
    }
    plans = get(group.agents["n0"], "/instance/previews", model_id=model, engine=engine, nodes=node_id, **sizes)
    times = plans["previews"][0]["prediction"]
    return f"{tokens / times['ttft_seconds']:.0f} / {times['tokens_per_second_alone']:.0f}"


def llama_bench(command: Sequence[str], shape: str, tokens: int) -> tuple[Rates, str]:
    """The best rates, and their settings. Decode runs behind a prompt of the same length as ours.

    Only the best setting prefills the whole prompt. For the trials, a narrow model computes the KV cache, which `llama-bench`
    restores for the next model of the same command.
    """
    file = str(shaped_gguf(shape))

    def run(models: str, options: str) -> list[dict[str, Any]]:
        arguments = [*command, "-m", models, "-r", "1", "-o", "json", *options.split()]
        tests = json.loads(subprocess.run(arguments, capture_output=True, check=True).stdout)
        return [test for test in tests if test["model_filename"] == file]

    trials = f"--repack 0,1 -p {TRIAL_TOKENS} -n {ANSWER_TOKENS - 1} -d 0,{tokens}"
    chunk_seconds, decodes = dict[str, float](), dict[str, float]()
    for flash in (0, 1):
        for test in run(f"{narrow_gguf(shape)},{file}", f"-fa {flash} {trials}"):
            setting = f"-fa {flash} --repack {test['repack']:d}"
            if test["n_prompt"]:  # the time grows linearly with the depth, so the two ends stand for the whole prompt
                chunk_seconds[setting] = chunk_seconds.get(setting, 0) + TRIAL_TOKENS / test["avg_ts"]
            elif test["n_depth"]:
                decodes[setting] = test["avg_ts"]
    for_prefill, for_decode = min(chunk_seconds, key=chunk_seconds.__getitem__), max(decodes, key=decodes.__getitem__)
    warm_up = "--no-warmup" if tokens > 1024 else ""  # it would run the whole prompt twice
    (whole,) = run(file, f"{for_prefill} -p {tokens} -n 0 {warm_up}")
    return (whole["avg_ts"], decodes[for_decode]), f"`{for_prefill}` / `{for_decode}`"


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
