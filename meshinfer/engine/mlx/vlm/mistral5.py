"""Changes to Mistral 5's modules. The model runs without them too, but on its own caches, with all experts in memory."""

from __future__ import annotations

import functools
from typing import Any

import mlx.core as mx
from mlx import nn

from meshinfer.engine.mlx.cpu.captured_graph import has_captures

_TILE_QUERIES = 32
"""mlx-vlm gathers the selected keys and values for this many queries at once: 64 MiB for Nano, in 16 bits."""


def prepare(language: Any, *, has_decode_blocks: bool) -> None:
    """Give the modules of mlx-vlm's `language` model the classes of `_replacements`."""
    replacements = _replacements(has_decode_blocks)
    for module in language.modules():
        # Flash stores its experts' down projections in parts, and only `weighted` has the kernel that sums those.
        if type(module) in replacements and getattr(module, "parts", 1) == 1:
            module.__class__ = replacements[type(module)]


@functools.cache
def _replacements(has_decode_blocks: bool) -> dict[type, type]:
    from mlx_vlm.models.mistral5 import attention, language, output  # noqa: PLC0415 - it is optional

    mixer: Any = attention.GatedDeltaProduct
    indexer: Any = attention.Indexer
    sparse: Any = attention.SparseAttention
    experts: Any = language.PackedExperts
    linear: Any = attention.Linear
    head: Any = output.OutputProjection
    if has_captures():
        attention.grouped_update = _fused_update  # pyright: ignore[reportPrivateImportUsage]

    class GatedDeltaProduct(mixer):
        def __call__(self, x: mx.array, cache: Any = None, padding_mask: mx.array | None = None) -> mx.array:
            return super().__call__(x, _States(cache), padding_mask)

    class Indexer(indexer):
        def __call__(self, x: mx.array, keys: mx.array) -> mx.array:
            """Score `keys` [rows, 1, tokens, width] with one product per row. The original copies them for each query."""
            queries = self.wq_b(self.q_input_norm(x)).reshape(len(x), -1, self.dim)
            queries = attention.round_fp8(queries, self.dim) if self.fp8 else queries
            scores = mx.maximum(queries @ mx.contiguous(keys.squeeze(1)).swapaxes(1, 2), 0)
            weights = self.weights_proj(x).astype(mx.float32) * (self.dim * self.heads) ** -0.5
            return (weights[:, :, None] @ scores.reshape(*weights.shape, -1)).squeeze(2)

    class SparseAttention(sparse):
        def _attend(self, x: mx.array, q: mx.array, k: mx.array, v: Any, index_k: Any, mask: Any, valid: Any) -> Any:
            """Compute the tiles in sequence. MLX would otherwise gather for all of them first."""
            count, length = q.shape[1], k.shape[2]
            if count <= _TILE_QUERIES or length <= self.topk:
                return super()._attend(x, q, k, v, index_k, mask, valid)
            if not isinstance(mask, mx.array):
                mask = mx.arange(length) <= mx.arange(length - count, length)[:, None]
            parts: list[mx.array] = []
            for start in range(0, count, _TILE_QUERIES):
                tile = slice(start, start + _TILE_QUERIES)
                inputs = mx.depends(x[:, tile], parts[-1]) if parts else x[:, tile]
                parts.append(super()._attend(inputs, q[:, tile], k, v, index_k, mask[..., tile, :], valid))
            return mx.concatenate(parts, axis=1)

    class PackedExperts(experts):
        def weighted(self, x: mx.array, indices: mx.array, weights: mx.array) -> mx.array:
            """Go through `__call__`, where `engine.mlx.experts.expert_cache` reads experts from disk."""
            return (self(x, indices) * weights[..., None]).sum(axis=-2).astype(x.dtype)

    class Linear(linear):
        def __call__(self, x: mx.array) -> mx.array:
            """Read the matrix once for a batch. The original reads it once per row, for batch-invariant results."""
            return nn.Linear.__call__(self, x) if _has_several_rows(x) else super().__call__(x)

    class OutputProjection(head):
        def __call__(self, x: mx.array) -> mx.array:
            """Read the matrix once for a batch. The original's kernel shares it only among one row's tokens."""
            return nn.Linear.__call__(self, x).astype(mx.float32) if _has_several_rows(x) else super().__call__(x)

    found: dict[type, type] = {mixer: GatedDeltaProduct, sparse: SparseAttention, experts: PackedExperts}
    if has_decode_blocks:
        found |= {linear: Linear, head: OutputProjection}
    else:
        # Use plain layers. In steps of up to 8 tokens, mlx-vlm's own read their matrix once per token, and its LM head
        # converts the matrix to float32.
        found |= dict.fromkeys((linear, head), nn.Linear)
        found[indexer] = Indexer
    return found


def _has_several_rows(x: mx.array) -> bool:
    return x.ndim == 3 and len(x) > 1


def _fused_update(q: Any, k: Any, v: Any, log_decay: Any, beta: Any, state: Any, mask: Any = None) -> Any:
    """The mixer's prefill in the CPU kernels' fused operation. mlx-vlm's matrix form suits a GPU."""
    return mx.fast.gated_delta_update(q * q.shape[-1] ** -0.5, k, v, mx.exp(log_decay), beta, state, mask)


class _States:
    """A view of mlx-lm's recurrent states whose `state` is mlx-vlm's: the arrays alone."""

    def __init__(self, cache: Any) -> None:
        self._cache, self.state = cache, cache.cache

    def __setitem__(self, index: int, array: mx.array) -> None:
        self._cache[index] = array

    def __getattr__(self, name: str) -> Any:
        return getattr(self._cache, name)
