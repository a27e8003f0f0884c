"""Tiny checkpoints as transformers' `save_pretrained` writes them, and transformers' greedy tokens for them.

`record.py` writes `checkpoints.json`. It has each config, and the name, type and shape of each tensor. The weights follow from
their names. This module imports neither MLX nor torch, so both sides can use it.
"""

from __future__ import annotations

import json
import zlib
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np

FILE = Path(__file__).with_name("checkpoints.json")
VOCABULARY = 96
TOKENS = 8
CLEAR_TOKENS, CLEAR_MARGIN = 4, 0.4
"""The first tokens after each prompt win by this margin, so that no device may excuse them as near ties."""


@cache
def recorded() -> dict[str, Any]:
    """By family: `config`, `tensors`, a `prompt`, the greedy `tokens` after it, and the `margins` by which their logits won."""
    return json.loads(FILE.read_bytes())


def write_checkpoint(directory: Path, config: dict[str, Any], tensors: dict[str, str]) -> Path:
    """Write `tensors`, each given as its type and its shape: `BF16 4 64 128`."""
    header: dict[str, Any] = {"__metadata__": {"format": "pt"}}
    content = bytearray()
    for name, description in tensors.items():
        dtype, *sizes = description.split()
        shape = [int(size) for size in sizes]
        values = _random_tensor(name, shape)
        stored = {"F32": values, "BF16": (values.view("<u4") >> 16).astype("<u2")}[dtype].tobytes()
        header[name] = {"dtype": dtype, "shape": shape, "data_offsets": [len(content), len(content) + len(stored)]}
        content += stored
    encoded = json.dumps(header).encode()
    directory.mkdir(parents=True, exist_ok=True)
    (directory / "model.safetensors").write_bytes(len(encoded).to_bytes(8, "little") + encoded + content)
    (directory / "config.json").write_text(json.dumps(config), encoding="utf-8")
    return directory


def _random_tensor(name: str, shape: list[int]) -> Any:
    """The same in every version of NumPy. Vectors are near 1 if they scale, and near 0 if they shift."""
    values = np.random.RandomState(zlib.crc32(name.encode())).standard_normal(shape)
    if len(shape) == 1:
        return np.asarray(values / 50 if name.endswith("bias") else values / 5 + 1, "<f4")
    of_positions = name.endswith("wpe.weight")  # if GPT-2's were small, it would repeat one token
    scaled = 8 * values if of_positions else values * 1.5 / shape[-1] ** 0.5
    return np.asarray(scaled, "<f4")
