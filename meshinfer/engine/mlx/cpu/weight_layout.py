"""Rearranges GGUF weights in place into the CPU kernels' interleaved layout (`panels.h`).

The kernels also accept the file's layout, but must then interleave the rows again in every product.
"""

from __future__ import annotations

import ctypes
from collections.abc import Iterable
from functools import cache
from typing import Any

import mlx.core as mx
import numpy as np
from mlx import nn
from numpy.typing import NDArray

from meshinfer.engine.mlx.gguf.layers import BlockEmbedding, BlockLayer


def interleave_weights(model: nn.Module, loaded: Iterable[mx.array]) -> None:
    """Interleave the model's matrices among the `loaded` arrays, except embeddings, whose rows are looked up."""
    own, users = {id(array) for array in loaded}, dict[int, list[BlockLayer]]()
    for layer in model.modules():
        if isinstance(layer, BlockLayer) and id(layer.weight) in own and not layer.is_interleaved:
            # Group the layers by weight address, so that tied weights are interleaved only once.
            users.setdefault(np.asarray(layer.weight).ctypes.data, []).append(layer)
    for layers in users.values():
        blocks = np.asarray(layers[0].weight)
        if blocks.flags.c_contiguous and not any(isinstance(layer, BlockEmbedding) for layer in layers):
            _interleave(layers[0].mode, blocks)
            for layer in layers:
                layer.is_interleaved = True


def _interleave(kind: str, blocks: NDArray[np.uint8]) -> None:
    """Interleave a matrix or a stack of matrices in place."""
    rows, pitch = blocks.shape[-2:]
    _function()(kind.encode(), blocks.ctypes.data, blocks.size // (rows * pitch), rows, pitch)


@cache
def _function() -> Any:
    function = ctypes.CDLL(None).meshinfer_interleave
    function.argtypes = [ctypes.c_char_p, ctypes.c_void_p, *[ctypes.c_int] * 3]
    function.restype = None
    return function
