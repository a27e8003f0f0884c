"""float32 activations over weights as they are stored.

An operation's result has the widest type of its inputs. So it is enough that the embedding, which comes first, gives
float32: matrices and scales keep their type and their size in memory. Vectors become float32, because some models compute
with them alone: 1 + weight in Gemma's norms would be rounded to half precision.
"""

from __future__ import annotations

import mlx.core as mx
from mlx import nn


def compute_in_float32(model: nn.Module) -> None:
    """Let the model's embeddings give float32, and convert its vectors."""
    model.apply(lambda array: array.astype(mx.float32) if _is_vector(array) else array)
    for module in model.modules():
        if type(module) is nn.Embedding:
            module.__class__ = _Embedding
        elif type(module) is nn.QuantizedEmbedding:
            module.__class__ = _QuantizedEmbedding


def _is_vector(array: mx.array) -> bool:
    return array.ndim <= 1 and mx.issubdtype(array.dtype, mx.floating)


class _Embedding(nn.Embedding):
    def __call__(self, x: mx.array) -> mx.array:
        return super().__call__(x).astype(mx.float32)


class _QuantizedEmbedding(nn.QuantizedEmbedding):
    def __call__(self, x: mx.array) -> mx.array:
        if self.mode != "affine":
            return super().__call__(x).astype(mx.float32)
        # Dequantised with half-precision scales, the row would be rounded to half precision.
        scales, biases = (self[name][x].astype(mx.float32) for name in ("scales", "biases"))
        return mx.dequantize(self["weight"][x], scales, biases, group_size=self.group_size, bits=self.bits)
