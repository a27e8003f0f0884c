"""What models answer greedily, and how sure they are.

Also a program for a process with other settings: `greedy_kit.py FILE DIRECTORY…` writes the logits of the model in each
directory to a safetensors file.
"""

from __future__ import annotations

import sys
from pathlib import Path

from meshinfer.engine.mlx.machine.platform import prepare_process

PLATFORM = prepare_process()

import mlx.core as mx  # noqa: E402 - the kernels come first

from meshinfer.engine.mlx.loading.loader import load_seat  # noqa: E402

PROMPT_TOKENS = 20
"""More than 16 rows take another path through the kernels than fewer, and a prompt is longer than the models' windows."""
ANSWER_TOKENS = 6


def greedy_logits(directory: Path) -> mx.array:
    """The logits from which each token of the answer was chosen."""
    seat = load_seat(
        directory, 0, None, computes_float32=PLATFORM.computes_float32, keeps_weights=PLATFORM.keeps_weights
    )
    stage, rows = seat.stage, []
    cache = stage.make_cache()
    tokens = (mx.arange(PROMPT_TOKENS) * 31 % 97)[None]
    for _ in range(ANSWER_TOKENS):
        rows.append(stage(tokens, None, cache)[0, -1])
        tokens = mx.argmax(rows[-1])[None, None]
        mx.eval(rows[-1], tokens, stage.state_arrays(cache))
    return mx.stack(rows)


if __name__ == "__main__":
    target, *directories = map(Path, sys.argv[1:])
    mx.save_safetensors(str(target), {directory.name: greedy_logits(directory) for directory in directories})
