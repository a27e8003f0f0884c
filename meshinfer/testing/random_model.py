"""A Llama with random 4-bit weights that runs, written without MLX. Token 17 is the word `w17`, and none ends a response.

The weights are scaled so that the model is as sensitive as a trained one: its tokens depend on the context and on every
layer, but rounding to 16 bits changes only near ties.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import astuple, dataclass
from math import prod, sqrt
from pathlib import Path

import numpy as np
import numpy.typing as npt

from meshinfer.testing.large_model import GROUP, Tensors, llama_layout, safetensors_header

_GAINS = {"q_proj": 1.2, "k_proj": 1.2, "o_proj": 0.5, "down_proj": 0.5, "lm_head": 3.0}
"""Standard deviation of a matrix's outputs for normalised inputs; 1 for the others. Sharper attention and larger
contributions of a layer amplify rounding errors."""
_NIBBLE_MEAN, _NIBBLE_DEVIATION = 7.5, 4.61
"""Of uniform integers from 0 to 15."""


@dataclass(frozen=True, slots=True)
class LlamaShape:
    """The sizes of a Llama."""

    layers: int
    hidden: int
    inner: int
    heads: int
    kv_heads: int
    vocabulary: int

    @property
    def weight_count(self) -> int:
        _, tensors = llama_layout(*astuple(self))
        return sum(8 * prod(shape) for dtype, shape in tensors.values() if dtype == "U32")


def write_random_model(directory: Path, shape: LlamaShape) -> Path:
    """Write an mlx-lm directory. The same shape gives the same files."""
    config, tensors = llama_layout(*astuple(shape))
    words = {f"w{token}": token for token in range(shape.vocabulary)}
    tokenizer = {
        "version": "1.0",
        "pre_tokenizer": {"type": "WhitespaceSplit"},
        "model": {"type": "WordLevel", "vocab": words, "unk_token": "w0"},
    }
    directory.mkdir()
    for name, content in (("config", config), ("tokenizer", tokenizer), ("tokenizer_config", {})):
        (directory / f"{name}.json").write_text(json.dumps(content))
    with (directory / "model.safetensors").open("wb") as file:
        file.write(safetensors_header(tensors)[0])
        file.writelines(_data(tensors))
    return directory


def token_ids(text: str) -> list[int]:
    """The tokens of a response."""
    return [int(digits) for digits in text.split("w")[1:]]


def _data(tensors: Tensors) -> Iterator[bytes]:
    dice = np.random.default_rng(0)
    scales = np.zeros(0)
    for name, (dtype, shape) in tensors.items():
        matrix, kind = name.split(".")[-2:]
        if dtype == "U32":
            yield dice.bytes(4 * prod(shape))
        elif kind == "scales":
            inputs = 1 if matrix == "embed_tokens" else shape[1] * GROUP
            scales = dice.uniform(0.5, 1.5, shape) * _GAINS.get(matrix, 1.0) / (_NIBBLE_DEVIATION * sqrt(inputs))
            yield _bfloat16(scales)
        elif kind == "biases":
            yield _bfloat16(-_NIBBLE_MEAN * scales)
        else:  # a norm
            yield _bfloat16(dice.uniform(0.8, 1.2, shape))


def _bfloat16(values: npt.NDArray[np.float64]) -> bytes:
    return ((values.astype(np.float32).view(np.uint32) + 0x8000) >> 16).astype("<u2").tobytes()
