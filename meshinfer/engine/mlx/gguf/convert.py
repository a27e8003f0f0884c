"""Converts a GGUF file to a directory in mlx-lm's form.

Quantised weights stay the same bytes (`layers.py`), or become MLX's own quantisation, so that mlx-lm can load the
directory, too (`blocks.py`). When the 4-bit weights of a small model were quantised again in groups of 64, only half
of the next tokens agreed with the original.

GGUF uses other tensor names. In llama models it interleaves the rows of the query and key projections, too, which suits
the `traditional` form of the rotary embedding: mlx-lm has both.

The header is read and every number in it is checked before the tensors are read.
"""

from __future__ import annotations

import json
import math
from pathlib import Path
from typing import Any, cast

import mlx.core as mx

from meshinfer.base.errors import BadInput
from meshinfer.engine.mlx.gguf.tensors import GgufTensors
from meshinfer.models.formats.gguf import gguf_parts, joined_headers, read_header
from meshinfer.models.formats.gguf_mlx import ARCHITECTURES, BLOCKS, ROPE_FACTORS, architecture_of, mlx_config
from meshinfer.system.files import sync
from meshinfer.text.gguf.files import write_text_files

SUPPORTED_ARCHITECTURES = tuple(ARCHITECTURES)
"""By GGUF's names."""

_LLAMA_3_ROPE = {"low_freq_factor": 1.0, "high_freq_factor": 4.0, "original_max_position_embeddings": 8192}
"""The same for all models since Llama 3.1. GGUF files contain the factors that follow from it, one per frequency."""


def convert_gguf(
    source: Path, target: Path, *, only_headers: bool = False, keep_blocks: bool = False, take_source: bool = False
) -> None:
    """Convert the model in `source` to an mlx-lm directory in `target`, an empty directory.

    If `source` is one part of a split model, all parts are converted.

    Args:
        source: the GGUF file.
        target: the directory.
        only_headers: the data of the tensors may be missing, and the new weight file has a hole in its place: enough to
            describe the model.
        keep_blocks: quantised tensors keep their bytes. Only meshinfer can load the result.
        take_source: the file is not needed any more, and may become the new weight file.

    All files are on disk (fsync) when this returns. If it raises, the caller removes `target`.

    Raises:
        BadInput: architecture, quantisation or tokenizer is not supported. The error names it.
        CorruptModel: not a GGUF file, or a truncated one, or a part is missing.
    """
    parts = gguf_parts(source)
    headers = [read_header(part) for part in parts]
    header = joined_headers(headers, source.name)
    config = mlx_config(header)
    architecture = architecture_of(header.metadata)
    assert architecture is not None
    write_text_files(header, target, for_mlx_lm=True)
    tensors = GgufTensors(parts, headers, architecture, keep_blocks)
    del config[BLOCKS]
    config |= tensors.settings()
    file = target / "model.safetensors"
    if not only_headers and (factors := tensors.rope_factors()) is not None:
        config["rope_scaling"] = _rope_scaling(factors, config["rope_theta"], config["head_dim"])
    if only_headers:
        tensors.write(file, only_header=True)
    index = {
        "metadata": {"total_size": sum(array.nbytes for array in tensors.converted.values())},
        "weight_map": dict.fromkeys(sorted(tensors.converted), file.name),
    }
    _write(target / "model.safetensors.index.json", json.dumps(index, indent=1))
    if not only_headers:  # after all that can fail, because it may take the source
        tensors.write(file, only_header=False, take_source=take_source)
    # The config comes last, because a directory without it does not count as a model.
    _write(target / "config.json", json.dumps(config, indent=2))
    sync(target)


# --- the config -----------------------------------------------------------------------------------


def _rope_scaling(factors: mx.array, theta: float, head_dim: int) -> dict[str, Any]:
    """The settings from which the rotary embedding's factors follow.

    Raises:
        BadInput: they follow from other settings than those of Llama 3.1.
    """
    found = cast("list[float]", factors.astype(mx.float32).reshape(-1).tolist())
    factor = round(max(found, default=1.0), 3)
    settings = {"rope_type": "llama3", "factor": factor, **_LLAMA_3_ROPE}
    low, high, context = _LLAMA_3_ROPE.values()
    expected: list[float] = []
    for index in range(0, head_dim, 2):
        # How often a wave fits into the original context: below `low` it is stretched, above `high` it is not.
        waves = context * theta ** (-index / head_dim) / (2 * math.pi)
        smooth = min(1.0, max(0.0, (waves - low) / (high - low)))
        expected.append(1 / ((1 - smooth) / factor + smooth))
    if len(found) != len(expected) or any(abs(a - b) > 0.01 * b for a, b in zip(found, expected, strict=True)):
        raise BadInput(
            f"{ROPE_FACTORS} holds unknown factors of the rotary embedding",
            expected="those of Llama 3.1 and later",
            do="take the model as an mlx-lm or Hugging Face directory instead",
        )
    return settings


# --- writing --------------------------------------------------------------------------------------


def _write(path: Path, text: str) -> None:
    path.write_text(text, encoding="utf-8")
    sync(path)
