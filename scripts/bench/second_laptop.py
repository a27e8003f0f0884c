"""What a second laptop gains for a model that fits one: a long prompt, decode, and sub-agents, over HTTP and without flags.

    python -m scripts.bench.second_laptop [--models small dense hybrid] [--rounds 3]         (needs root, for namespaces)

Two agents have a core each, on an emulated Wi-Fi. The first is measured alone, and then the second joins.
"""

from __future__ import annotations

import argparse
import os
import random
import statistics
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from meshinfer.base.ids import ModelId
from meshinfer.base.units import GIB
from meshinfer.models.pull import pull
from meshinfer.models.store import ModelStore
from scripts.bench import assets
from scripts.bench.gguf_shapes import SHAPES, shaped_gguf
from scripts.bench.tables import header, note, row, spread
from tests.tools.real_agents.agent_group import HTTP, MODEL, agent_group
from tests.tools.real_agents.wifi import Radio, WifiLaptops
from tests.tools.small_model import small_model_store

WORDS = [
    "river",
    "stone",
    "market",
    "window",
    "garden",
    "yellow",
    "travel",
    "winter",
    "paper",
    "music",
    "forest",
    "engine",
    "bottle",
    "silver",
    "doctor",
]
"""Each is one token."""
AGENTS, SYSTEM_TOKENS, TASK_TOKENS, OUTPUT_TOKENS = 4, 128, 256, 48
SETTLE_SECONDS = 10.0
"""For the second laptop to measure its link and to load its standby."""


class PinnedLaptops(WifiLaptops):
    def prefix(self, name: str) -> tuple[str, ...]:
        core = sorted(os.sched_getaffinity(0))[int(name.removeprefix("n"))]
        return (*super().prefix(name), "taskset", "-c", str(core))


class Client:
    """Sends prompts that share only their system prompt."""

    def __init__(self, url: str, model: ModelId) -> None:
        self._url, self._model, self._rng = url, model, random.Random(1)
        self._system = {"role": "system", "content": self._text(SYSTEM_TOKENS)}

    def seconds(self, prompt_tokens: int, output_tokens: int, at_once: int = 1) -> float:
        """Until all of `at_once` responses are complete."""
        texts, began = [self._text(prompt_tokens) for _ in range(at_once)], time.monotonic()
        with ThreadPoolExecutor(at_once) as threads:
            list(threads.map(partial(self._ask, tokens=output_tokens), texts))
        return time.monotonic() - began

    def decode_seconds(self) -> float:
        """Without speculative decoding: random weights repeat themselves by chance, which can halve the time of a chat."""
        body = {"model": self._model, "prompt_tokens": 2, "output_tokens": OUTPUT_TOKENS, "mesh": True}
        began = time.monotonic()
        HTTP.post(f"{self._url}/bench/completions", json=body, timeout=None).raise_for_status()
        return time.monotonic() - began

    def _ask(self, text: str, tokens: int) -> None:
        messages = [self._system, {"role": "user", "content": text}]
        body = {
            "model": self._model,
            "messages": messages,
            "max_tokens": tokens,
            "min_tokens": tokens,
            "temperature": 1,
        }
        HTTP.post(f"{self._url}/v1/chat/completions", json=body, timeout=None).raise_for_status()

    def _text(self, tokens: int) -> str:
        return " ".join(self._rng.choices(WORDS, k=tokens))


def compare(name: str, tokens: int, rounds: int, radio: Radio) -> None:
    model, store, title = MODEL, small_model_store(), "SmolLM2-135M"
    if name in SHAPES:
        model, store, title = ModelId(f"bench/{name}"), assets.STORE, SHAPES[name].title
        pull(str(shaped_gguf(name)), ModelStore(store), lambda _: None, model)
    cases: dict[str, tuple[Callable[[Client], float], int]] = {
        f"first token at {tokens:,} tokens": (lambda client: client.seconds(tokens, 1), rounds),
        f"decode of {OUTPUT_TOKENS} tokens": (Client.decode_seconds, 3 * rounds),  # short, and so noisier
        f"{AGENTS} sub-agents": (lambda client: client.seconds(TASK_TOKENS, OUTPUT_TOKENS, AGENTS), rounds),
    }
    measured: dict[str, list[list[float]]] = {case: [] for case in cases}
    with agent_group(partial(PinnedLaptops, radio=radio), store, 0, 6 * GIB) as group:
        group.options = ("--context", "4096", "--concurrency", str(AGENTS))
        client = Client(group.start("n0").url, model)
        for is_joined in (False, True):
            if is_joined:
                group.start("n1")
            group.wait_for_probes()
            time.sleep(SETTLE_SECONDS * is_joined)
            client.seconds(1, 2)
            for case, (run, count) in cases.items():
                measured[case].append([run(client) for _ in range(count)])
        note("\n".join(line for _, line in group.story(0) if "shared prefill" in line))
    for case, (one, two) in measured.items():
        row(title, case, spread(one), spread(two), f"{statistics.median(one) / statistics.median(two):.2f}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--models", nargs="+", default=["small", "dense", "hybrid"], choices=["small", *SHAPES])
    parser.add_argument("--tokens", type=int, default=4096)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--mbit", type=float, default=300.0)
    given = parser.parse_args()
    header("model", "", "one laptop, s", "two laptops, s", "speed-up")
    for name in given.models:
        compare(name, given.tokens, given.rounds, Radio(bits_per_second=given.mbit * 1e6))


if __name__ == "__main__":
    main()
