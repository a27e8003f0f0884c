"""What the formats of the KV cache cost and gain: the loss of a real model on a fixed text, its memory and its speed.

    python -m scripts.bench.kv_formats [--tokens 4096] [--rounds 3] [--model DIRECTORY]

The text is a chapter of Python's language reference. Prefill is that of the whole text, and decode follows it. The default
model, SmolLM2-360M-Instruct, is downloaded from the hub (720 MB).
"""

# ruff: noqa: PLC0415 - the CPU kernels are loaded before MLX

from __future__ import annotations

import argparse
import time
from dataclasses import dataclass
from pathlib import Path
from pydoc_data.topics import topics
from typing import TYPE_CHECKING, Any, get_args

from meshinfer.engine.mlx.machine.platform import prepare_process
from meshinfer.planning.capacity.memory import PREFILL_CHUNK_TOKENS
from meshinfer.topology.kv_format import KvFormat
from scripts.bench.tables import header, row, spread

if TYPE_CHECKING:
    from meshinfer.engine.mlx.stage import Stage

REPOSITORY, REVISION = "HuggingFaceTB/SmolLM2-360M-Instruct", "a10cc1512eabd3dde888204e902eca88bddb4951"
DECODED_TOKENS = 32


@dataclass(frozen=True, slots=True)
class Speed:
    token_bytes: float
    prefill_tokens_per_second: float
    decode_tokens_per_second: float


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", type=Path, help="the directory of another model")
    parser.add_argument("--tokens", type=int, default=4096)
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    stage, tokens = stage_and_text(options.model or downloaded(), options.tokens)
    losses = {kv_format: loss(stage, tokens, kv_format) for kv_format in get_args(KvFormat)}
    speeds: dict[KvFormat, list[Speed]] = {kv_format: [] for kv_format in losses}
    for _ in range(options.rounds):
        for kv_format, found in speeds.items():
            found.append(speed(stage, tokens, kv_format))
    header("KV cache", "KiB per token", "loss", "change", "prefill, tokens/s", "decode, tokens/s")
    for kv_format, found in speeds.items():
        row(
            kv_format,
            f"{found[0].token_bytes / 1024:.1f}" if found else "–",
            f"{losses[kv_format]:.5f}",
            f"{losses[kv_format] / losses['f32'] - 1:+.3%}",
            spread(each.prefill_tokens_per_second for each in found),
            spread(each.decode_tokens_per_second for each in found),
        )


def downloaded() -> Path:
    from huggingface_hub import snapshot_download

    return Path(snapshot_download(REPOSITORY, revision=REVISION, allow_patterns=["*.json", "model.safetensors"]))


def stage_and_text(directory: Path, count: int) -> tuple[Stage, list[int]]:
    """The whole model as a runner loads it, and the first `count` tokens of the text."""
    platform = prepare_process(build=True)
    from tokenizers import Tokenizer

    from meshinfer.engine.mlx.loading.loader import load_seat

    seat = load_seat(directory, 0, None, computes_float32=platform.is_cpu, keeps_weights=platform.keeps_weights)
    text = " ".join(topics["specialnames"].split())
    return seat.stage, Tokenizer.from_file(str(directory / "tokenizer.json")).encode(text).ids[:count]


def loss(stage: Stage, tokens: list[int], kv_format: KvFormat) -> float:
    """The mean negative log-probability of each token after the first."""
    import mlx.core as mx
    from mlx import nn

    stage.kv_format = kv_format
    cache = stage.make_cache()
    total: Any = 0.0
    for start in range(0, len(tokens) - 1, PREFILL_CHUNK_TOKENS):
        chunk = mx.array([tokens[start : start + PREFILL_CHUNK_TOKENS + 1]])
        logits: Any = stage(chunk[:, :-1], (), cache)
        total += nn.losses.cross_entropy(logits.astype(mx.float32), chunk[:, 1:]).sum().item()
    return total / (len(tokens) - 1)


def speed(stage: Stage, tokens: list[int], kv_format: KvFormat) -> Speed:
    """Of a prefill of `tokens`, and of the median decode step after it."""
    import mlx.core as mx

    stage.kv_format = kv_format
    cache = stage.make_cache()
    began = time.perf_counter()
    for start in range(0, len(tokens), PREFILL_CHUNK_TOKENS):
        stage(mx.array([tokens[start : start + PREFILL_CHUNK_TOKENS]]), (), cache)
        mx.eval(stage.state_arrays(cache))
    prefill_seconds = time.perf_counter() - began
    token_bytes = sum(own.nbytes for own in cache) / len(tokens)
    steps: list[float] = []
    for token in tokens[:DECODED_TOKENS]:
        began = time.perf_counter()
        mx.eval(stage(mx.array([[token]]), (), cache), stage.state_arrays(cache))
        steps.append(time.perf_counter() - began)
    return Speed(token_bytes, len(tokens) / prefill_seconds, 1 / sorted(steps)[len(steps) // 2])


if __name__ == "__main__":
    main()
