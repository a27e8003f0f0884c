"""What the setting `prefill_activations` gains and costs in the CPU kernels: speed, loss, and the text after a failover.

    python -m scripts.bench.prefill_activations [--tokens 1024] [--rounds 3] [--prompts 12]

The model is SmolLM2-360M-Instruct with weights of 4 bits, and the text is that of `kv_formats`. A failover without a replica
prefills the prompt and the tokens so far. It counts as the same if greedy decoding then gives the same tokens as without it.
"""

# ruff: noqa: PLC0415 - the CPU kernels are loaded before MLX

from __future__ import annotations

import argparse
import ctypes
from pathlib import Path
from typing import TYPE_CHECKING, Any

from meshinfer.engine.mlx.platform import prepare_process
from scripts.bench import assets
from scripts.bench.kv_formats import Speed, downloaded, loss, speed, stage_and_text
from scripts.bench.tables import header, row, spread

if TYPE_CHECKING:
    from meshinfer.engine.mlx.stage import Stage

BITS = (16, 8)
HALF_TOKENS = 40
"""Generated before the failover, and after it."""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tokens", type=int, default=1024)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--prompts", type=int, default=12)
    given = parser.parse_args()
    use_bits = ctypes.CDLL(str(prepare_process(build=True).kernels.path)).meshinfer_use_prefill_bits
    stage, tokens = stage_and_text(quantized(), given.tokens)
    size = len(tokens) // given.prompts
    prompts = [tokens[index * size :][:size] for index in range(given.prompts)]
    losses, same, speeds = dict[int, float](), dict[int, int](), {bits: list[Speed]() for bits in BITS}
    for bits in BITS:
        use_bits(bits)
        losses[bits], same[bits] = loss(stage, tokens, "f16"), sum(survives_failover(stage, each) for each in prompts)
    for bits in BITS * given.rounds:
        use_bits(bits)
        speeds[bits].append(speed(stage, tokens, "f16"))
    header("activations", "loss", "change", "same text after a failover", "prefill, tokens/s", "decode, tokens/s")
    for bits, found in speeds.items():
        row(
            f"int{bits}",
            f"{losses[bits]:.5f}",
            f"{losses[bits] / losses[16] - 1:+.3%}",
            f"{same[bits]} of {len(prompts)}",
            spread(each.prefill_tokens_per_second for each in found),
            spread(each.decode_tokens_per_second for each in found),
        )


def quantized() -> Path:
    from mlx_lm import convert

    if not (directory := assets.ASSETS / "smollm2-360m-4bit").exists():
        convert(str(downloaded()), str(directory), quantize=True)
    return directory


def survives_failover(stage: Stage, prompt: list[int]) -> bool:
    whole = greedy(stage, prompt, 2 * HALF_TOKENS)
    return greedy(stage, prompt + whole[:HALF_TOKENS], HALF_TOKENS) == whole[HALF_TOKENS:]


def greedy(stage: Stage, prompt: list[int], count: int) -> list[int]:
    import mlx.core as mx

    cache, found = stage.make_cache(), list[int]()
    for _ in range(count):
        logits: Any = stage(mx.array([found[-1:] or prompt]), (), cache)
        found.append(logits[0, -1].argmax().item())
    return found


if __name__ == "__main__":
    main()
