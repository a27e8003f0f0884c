"""The llama.cpp engine over HTTP, compared with `llama-bench`: on one node, and on three against three RPC servers.

    python -m scripts.bench.llama_engine [--threads 2] [--rounds 3] [--tokens 256] [--shapes dense moe hybrid] [--sides llama split]

All take the same GGUF file, with random Q4_K_M weights, and have the same number of threads in each process. They alternate
in each round. `llama-bench` neither samples nor makes text; our time to the first token includes both. An idle machine is assumed.

`llama-bench` gets its best flags, separately for prefill and decode.
For the MLX engine, see `cpu_rival`.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import time
from typing import NamedTuple

from meshinfer.base.ids import ModelId, NodeId
from meshinfer.base.units import GIB
from meshinfer.machine.speed_book import DISTURBED_AGAIN_SECONDS, IDLE_LOAD
from meshinfer.models.pull import pull
from meshinfer.models.store import ModelStore
from scripts.bench import assets
from scripts.bench.gguf_shapes import SHAPES, shaped_gguf
from scripts.bench.llama_bench import LlamaBench, Rates, shown
from scripts.bench.rivals import rpc_servers
from scripts.bench.tables import header, row, spread
from tests.tools.real_agents import agent_group as agents
from tests.tools.real_agents.agent_group import HTTP, AgentGroup, agent_group, get, wait_for
from tests.tools.real_agents.machines import OneMachine

ANSWER_TOKENS, STAGES = 48, 3
PATIENCE_SECONDS = 600.0


class Side(NamedTuple):
    """One of our rows, and the row of llama.cpp that alternates with it."""

    title: str
    nodes: int
    rival: str
    """What follows `llama-bench` in its row."""


SIDES = {
    "llama": Side("meshinfer, llama.cpp engine", 1, ""),
    "split": Side("meshinfer, llama.cpp engine, three nodes", STAGES, ", three RPC servers"),
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "--shapes", nargs="+", default=[each for each in SHAPES if not SHAPES[each].table_rows], choices=SHAPES
    )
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
    with agent_group(OneMachine, assets.STORE, 0, 6 * GIB) as group:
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
    programs, file = assets.llama_cpp(), shaped_gguf(shape)
    with rpc_servers(programs, len(nodes), given.threads) if len(nodes) > 1 else contextlib.nullcontext([]) as servers:
        rival = LlamaBench.at(programs / "llama-bench", ("-t", given.threads, *servers), ANSWER_TOKENS)
        flags = rival.best_flags(file, given.tokens)
        for _ in range(given.rounds):
            theirs.append(rival.rates(file, given.tokens, flags))
            ours.append(answer(group, model, given.tokens, ANSWER_TOKENS))
    prefill, decode = map(spread, zip(*ours, strict=True))
    of_rival = shown(flags) + side.rival, *map(spread, zip(*theirs, strict=True)), ""
    return [of_rival, (side.title, prefill, decode, expected)]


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


def answer(
    group: AgentGroup[OneMachine], model: ModelId, prompt_tokens: int, output_tokens: int, temperature: float = 0.0
) -> Rates:
    """A streamed response to a random prompt, at the first node."""
    body = {"model": model, "prompt_tokens": prompt_tokens, "output_tokens": output_tokens, "stream": True}
    url = f"{next(iter(group.live().values())).url}/bench/completions"
    text = HTTP.post(url, json=body | {"temperature": temperature}, timeout=PATIENCE_SECONDS).text
    results = [line.removeprefix("data: ") for line in text.splitlines() if "token_seconds" in line]
    if not results:
        raise SystemExit(text[-800:])
    times = json.loads(results[0])["token_seconds"]
    return prompt_tokens / times[0], (len(times) - 1) / (times[-1] - times[0])


if __name__ == "__main__":
    main()
