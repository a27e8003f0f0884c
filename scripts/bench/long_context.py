"""Our own time per token and per cached turn, in a short and a long conversation on two real agents.

    python -m scripts.bench.long_context [--tokens 128000] [--rounds 5]

The model has SmolLM2's tokenizer and three tiny random layers. Only the last one attends to the whole context, with one head of
32 numbers. So nearly all the time is ours. A message has about 250 tokens.
"""

from __future__ import annotations

import argparse
import json
import random
import shutil
import tempfile
import time
from pathlib import Path
from typing import Any

import mlx.core as mx
from mlx.utils import tree_flatten
from mlx_lm.models import llama

from meshinfer.base.units import GIB
from meshinfer.models.pull import pull
from meshinfer.models.store import ModelStore
from scripts.bench import assets
from scripts.bench.tables import header, row, spread
from tests.tools.real_agents.agent_group import HTTP, MODEL, agent_group
from tests.tools.real_agents.machines import OneMachine

CONFIG = {
    "model_type": "llama",
    "hidden_size": 32,
    "intermediate_size": 64,
    "num_hidden_layers": 3,
    "num_attention_heads": 1,
    "layer_types": ["sliding_attention", "sliding_attention", "full_attention"],
    "sliding_window": 128,
    "vocab_size": 49_152,
    "rms_norm_eps": 1e-5,
    "max_position_embeddings": 262_144,
    "tie_word_embeddings": False,
}
WORDS = ("the", "of", "file", "test", "return", "value", "name", "line", "code", "error", "list", "and", "call", "data")
MESSAGE_TOKENS, OUTPUT_TOKENS = 250, 200
SAMPLINGS = ({}, {"repetition_penalty": 1.1, "presence_penalty": 0.5})


def stored_model(directory: Path) -> Path:
    (source := directory / "source").mkdir()
    for name in ("tokenizer.json", "tokenizer_config.json"):
        shutil.copy(assets.pulled() / name, source)
    (source / "config.json").write_text(json.dumps(CONFIG), encoding="utf-8")
    mx.random.seed(0)
    weights = tree_flatten(llama.Model(llama.ModelArgs.from_dict(CONFIG)).parameters())
    mx.save_safetensors(str(source / "model.safetensors"), dict(weights))
    pull(str(source), ModelStore(directory / "store"), lambda _: None, MODEL)
    return directory / "store"


def turn(url: str, messages: list[dict[str, str]], sampling: dict[str, Any]) -> tuple[float, float]:
    """The seconds until the first token, and the milliseconds of each further one."""
    body = {"model": MODEL, "messages": messages, "stream": True, "temperature": 1, **sampling}
    body |= {"max_tokens": OUTPUT_TOKENS, "min_tokens": OUTPUT_TOKENS}
    began = time.monotonic()
    with HTTP.stream("POST", f"{url}/v1/chat/completions", json=body, timeout=600) as response:
        lines = response.raise_for_status().iter_lines()
        times = [time.monotonic() for line in lines if '"content"' in line and '"content":""' not in line]
    return times[0] - began, 1000 * (times[-1] - times[0]) / (OUTPUT_TOKENS - 1)


def measure(url: str, tokens: int, rounds: int) -> None:
    rng = random.Random(tokens)

    def message(index: int, words: int) -> dict[str, str]:
        return {"role": ("user", "assistant")[index % 2], "content": " ".join(rng.choices(WORDS, k=words))}

    messages = [message(index, MESSAGE_TOKENS - 5) for index in range(tokens // MESSAGE_TOKENS | 1)]
    turn(url, messages, {})
    runs: list[tuple[float, float]] = []
    for sampling in SAMPLINGS * rounds:
        messages += message(1, 5), message(0, 5)
        runs.append(turn(url, messages, sampling))
    per_token = (spread(each for _, each in runs[index :: len(SAMPLINGS)]) for index in range(len(SAMPLINGS)))
    row(f"{tokens:,}", spread(1000 * first for first, _ in runs), *per_token)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tokens", type=int, default=128_000)
    parser.add_argument("--rounds", type=int, default=5)
    given = parser.parse_args()
    with (
        tempfile.TemporaryDirectory() as scratch,
        agent_group(OneMachine, stored_model(Path(scratch)), 2, GIB) as group,
    ):
        group.wait_for_probes()
        group.place(group.node_ids())
        header("context, tokens", "first token of a cached turn, ms", "a token, ms", "with penalties, ms")
        for tokens in (256, given.tokens):
            measure(group.agents["n0"].url, tokens, given.rounds)


if __name__ == "__main__":
    main()
