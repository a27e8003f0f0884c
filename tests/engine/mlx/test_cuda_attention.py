"""The patches for attention on CUDA change no result. They run on the CPU here."""

from __future__ import annotations

from typing import Any

import mlx.core as mx
import pytest
from mlx_lm.models import cache as caches

from meshinfer.engine.mlx.steps.cuda_attention import append_aligned, attend_token_by_token


@pytest.mark.parametrize(("tokens", "mask", "lengths"), [(3, "causal", [1] * 3), (9, "causal", [9]), (3, None, [3])])
def test_only_short_causal_steps_are_split(tokens: int, mask: str | None, lengths: list[int]) -> None:
    q, k, v = (mx.random.normal((2, heads, length, 64)) for heads, length in ((4, tokens), (2, 300), (2, 300)))
    seen: list[int] = []

    def attend(q: mx.array, *rest: mx.array, **options: Any) -> mx.array:
        seen.append(q.shape[2])
        return mx.fast.scaled_dot_product_attention(q, *rest, **options)

    split = attend_token_by_token(attend, q, k, v, scale=0.125, mask=mask)
    assert seen == lengths
    assert mx.allclose(split, attend(q, k, v, scale=0.125, mask=mask), atol=1e-5)


@pytest.mark.parametrize("is_merged", [False, True])
def test_a_reused_cache_gets_a_capacity_that_cudnn_accepts(is_merged: bool) -> None:
    keys, cache = mx.random.normal((1, 2, 1100, 8)), caches.KVCache()
    cache.keys, cache.values, cache.offset = keys[:, :, :700], -keys[:, :, :700], 700
    cache = caches.BatchKVCache.merge([cache]) if is_merged else cache
    for start, end, capacity in ((700, 701, 768), (701, 760, 768), (760, 1100, 1280)):
        new = keys[:, :, start:end]
        held_keys, held_values = append_aligned(cache, type(cache).update_and_fetch, new, -new)
        assert cache.keys.shape[2] == capacity
        assert mx.array_equal(held_keys, keys[:, :, :end])
        assert mx.array_equal(held_values, -keys[:, :, :end])
