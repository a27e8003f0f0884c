"""Keeps MLX's attention on CUDA on cuDNN's decode path, whose graph is cached by the KV cache's capacity.

MLX 0.32.5 takes that path only for one query token, and only if the capacity is a multiple of 256. For several query
tokens, it builds a new cuDNN graph at every context length. MLX 0.33.0 removes both limits.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial, partialmethod
from typing import Any

import mlx.core as mx
from mlx_lm.models import cache as caches

_CAPACITY_STEP = 256
_MOST_VERIFIED_TOKENS = 8
"""Steps up to this length verify drafts. A longer one would read the KV cache too often if it were split."""
_WIDEST_CUDNN_HEAD = 128


def keep_attention_on_cudnn() -> None:
    """Patch MLX's attention and mlx-lm's KV caches, on CUDA only. Repeated calls are safe."""
    if mx.cuda.is_available() and not isinstance(own := mx.fast.scaled_dot_product_attention, partial):
        mx.fast.scaled_dot_product_attention = partial(attend_token_by_token, own)
        for kind in (caches.KVCache, caches.BatchKVCache):
            patched: Any = kind
            patched.update_and_fetch = partialmethod(append_aligned, patched.update_and_fetch)


def attend_token_by_token(
    own: Callable[..., mx.array], q: mx.array, k: mx.array, v: mx.array, **options: Any
) -> mx.array:
    """Compute a short causal step as one decode step for each of its tokens. Other steps go to `own` unchanged."""
    tokens, mask = q.shape[2], options.get("mask")
    is_short = 1 < tokens <= _MOST_VERIFIED_TOKENS and k.shape[2] >= _CAPACITY_STEP
    if not (is_short and isinstance(mask, str) and q.shape[-1] <= _WIDEST_CUDNN_HEAD):
        return own(q, k, v, **options)
    ends = range(k.shape[2] - tokens + 1, k.shape[2] + 1)
    options["mask"] = None
    steps = [own(q[:, :, at : at + 1], k[:, :, :end], v[:, :, :end], **options) for at, end in enumerate(ends)]
    return mx.concatenate(steps, axis=2)


def append_aligned(cache: Any, own: Callable[..., Any], keys: mx.array, values: mx.array) -> Any:
    """Append to a KV cache whose capacity is first rounded up. A merged or restored cache has its exact length."""
    if cache.keys is not None:
        used, capacity = cache.size(), cache.keys.shape[2]
        needed = used + keys.shape[2]
        if capacity % _CAPACITY_STEP or needed > capacity:
            padding = [(0, 0), (0, 0), (0, needed + -needed % _CAPACITY_STEP - used), (0, 0)]
            cache.keys, cache.values = (mx.pad(each[:, :, :used], padding) for each in (cache.keys, cache.values))
    return own(cache, keys, values)
