"""Eight layers of Qwen4-35B-A3B on two laptops, which together have less memory than its n-gram table of 11.5 GB.

    python -m scripts.bench.ngram_table [--rounds 3]         (needs root, for namespaces, and 35 GB of disk)

The weights are random, and only laptop a has the file. Its page cache is emptied before each response, so the table is cold.
The last response goes on while laptop b is killed. `llama_engine --shapes qwen4 --sides llama` measures one node.
"""

from __future__ import annotations

import argparse
import os
import shutil
import tempfile
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path

import psutil

from meshinfer.base.ids import ModelId
from meshinfer.base.units import GIB, format_bytes
from meshinfer.extras.simulator.guarantees import ObservedAnswer
from meshinfer.models.pull import pull
from meshinfer.models.store import ModelStore
from scripts.bench import assets
from scripts.bench.disk_failover import evict
from scripts.bench.gguf_shapes import SHAPES, shaped_gguf
from scripts.bench.large_model_wifi import PATIENCE_SECONDS, Laptops, cut_text, disk_bytes
from scripts.bench.tables import header, row, spread
from tests.tools.real_agents.agent_group import AgentGroup, AgentGroupError, get
from tests.tools.real_agents.stream_client import Question, ask
from tests.tools.real_agents.wifi import Radio, WifiLaptops

MODEL, TOKENS, MEMORY_BYTES = ModelId("bench/qwen4"), 64, 7 * GIB // 2


def respond(group: Laptops, seed: int, on_chunk: Callable[[int], None] = lambda _: None) -> ObservedAnswer:
    """A sampled response. Its n-grams do not repeat, so each token reads new rows."""
    body = Question(f"Story {seed}", TOKENS, temperature=2.0, seed=seed).body(MODEL) | {
        "logit_bias": {"0": -100, "2": -100}
    }
    answer = ObservedAnswer("story", (), PATIENCE_SECONDS, 0.0)
    ask(group.agents["a"].url, body, answer, on_chunk)
    if not answer.succeeded:
        raise AgentGroupError(answer.said)
    return answer


def cold_decode(group: Laptops, seed: int) -> tuple[float, float]:
    """Tokens per second, and the kilobytes that the runners read from the disk for each token."""
    for file in group.agents["a"].home.glob("models/**/*.gguf"):
        evict(file)
    runners = [
        psutil.Process(each["pid"]) for agent in group.agents.values() for each in get(agent, "/state")["runners"]
    ]
    read: list[int] = []
    times = respond(group, seed, lambda _: read.append(sum(each.io_counters().read_bytes for each in runners))).times
    return (TOKENS - 1) / (times[-1] - times[0]), (read[-1] - read[0]) / (TOKENS - 1) / 1000


def measure(group: Laptops, rounds: int) -> None:
    for name in "ab":
        group.start(name)
    group.wait_settled()
    group.wait_for_probes()
    respond(group, 0)
    row("layers", cut_text(group))
    row("copied to b", format_bytes(disk_bytes(group.agents["b"].home / "models")))
    rates, kilobytes = zip(*(cold_decode(group, 1 + each) for each in range(rounds)), strict=True)
    row("decode, tokens/s", spread(rates))
    row("read from the cold table, kB per token", spread(kilobytes))
    times = respond(group, 100, lambda chunks: group.kill("b") if chunks == 10 else None).times
    row("pause after b is killed, s", f"{max(later - earlier for earlier, later in pairwise(times)):.1f}")
    row("layers after that", cut_text(group))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=3)
    given, store = parser.parse_args(), ModelStore(assets.STORE)
    if why := WifiLaptops.why_not():
        raise SystemExit(why)
    pull(str(shaped_gguf("qwen4")), store, lambda _: None, MODEL)
    with tempfile.TemporaryDirectory(dir=store.root.parent) as homes, WifiLaptops(Path(homes), Radio(300e6)) as wifi:
        shutil.copytree(store.root, wifi.move_in("a") / "models", copy_function=os.link)
        (wifi.move_in("b") / "models").mkdir(parents=True)
        group = AgentGroup(wifi, store.root, MEMORY_BYTES)
        header(SHAPES["qwen4"].title, f"two nodes of {format_bytes(MEMORY_BYTES)}, 300 Mbit/s")
        try:
            measure(group, given.rounds)
        finally:
            group.end()


if __name__ == "__main__":
    main()
