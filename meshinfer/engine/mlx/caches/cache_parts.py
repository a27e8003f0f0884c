"""Operations on one layer's cache of mlx-lm: what kind it is, and how it is copied, truncated and filtered."""

from __future__ import annotations

import copy
import math
from collections.abc import Sequence
from typing import Any

import mlx.core as mx
from mlx_lm.models import cache as caches

from meshinfer.engine.mlx.loading.structure import KNOWN_CACHES
from meshinfer.engine.mlx.stage import Cache

PLAIN = (caches.KVCache, caches.RotatingKVCache, caches.BatchKVCache, caches.BatchRotatingKVCache)
"""Caches of keys and values by position. A recurrent state (`ArraysCache`) belongs to the position that its session has
reached and cannot be truncated."""


_TRIMMABLE = (caches.KVCache, caches.BatchKVCache)
"""Those that can drop the last tokens at any length."""


def is_truncatable(cache: Cache) -> bool:
    """Whether all caches can drop any number of their last tokens at any time."""
    return all(type(own) in _TRIMMABLE for own in cache)


def unwrap_windows(cache: Cache) -> None:
    """Put the sliding windows of a batch in temporal order, before a step of several tokens.

    For a wrapped one, mlx-lm's mask has one token of padding too many. It would hide the first token of a short session that has
    shared its batch with a longer one.
    """
    for part in (part for own in cache for part in parts_of(own)):
        if type(part) is caches.BatchRotatingKVCache:
            window: Any = part
            window._temporal_order()  # noqa: SLF001 - mlx-lm has no public way


def drop_keys(cache: Any, count: int) -> None:
    """Drop the keys and values of the last `count` tokens. A sliding window must have got them in a step of several."""
    for part in parts_of(cache):
        if type(part) not in PLAIN or part.empty():
            continue
        part.trim(count)
        if hasattr(part, "max_size"):  # a window takes the length of its arrays for its content
            end = part.keys.shape[2] - count
            part.keys, part.values = part.keys[..., :end, :], part.values[..., :end, :]


def parts_of(cache: Any) -> Sequence[Any]:
    """The caches in a `CacheList`, or the cache itself."""
    return cache.caches if isinstance(cache, caches.CacheList) else (cache,)


def is_plain(cache: Any) -> bool:
    return all(type(part) in PLAIN for part in parts_of(cache))


def has_room(part: Any) -> bool:
    """Whether one more token leaves the shapes of a cache as they are. False for unknown kinds."""
    if type(part) not in PLAIN:
        return type(part) is caches.ArraysCache
    if part.empty():  # its layer reads the keys of another
        return True
    capacity, window = part.keys.shape[2], getattr(part, "max_size", math.inf)
    return capacity == window or part.size() < capacity < window


def with_keys_of(other: Any, cache: Any) -> Any:
    """A copy of `cache` with the keys and values of `other`; None: without any."""
    if isinstance(cache, caches.CacheList):
        others = [None] * len(cache.caches) if other is None else other.caches
        return caches.CacheList(*map(with_keys_of, others, cache.caches))
    copied = object.__new__(type(cache))
    for name, content in vars(cache).items():
        setattr(copied, name, getattr(other, name, None) if name in ("keys", "values") else _copied(content))
    return copied


def filter_rows(cache: Any, rows: Sequence[int]) -> None:
    """Keep only `rows`. mlx-lm drops their common padding with a view, which would keep its memory."""
    cache.filter(list(rows))
    for part in parts_of(cache):
        if type(part) is caches.BatchKVCache and not part.empty():
            batch: Any = part
            batch.keys, batch.values = mx.contiguous(batch.keys), mx.contiguous(batch.values)


def can_extract_rows(cache: Any) -> bool:
    """Whether rows can be extracted: only from known classes, and only if all their arrays are filled."""
    return all(
        (type(part) in PLAIN and not part.empty())
        or (type(part) is caches.ArraysCache and all(array is not None for array in part.cache))
        for part in parts_of(cache)
    )


def copy_of_cache(cache: Any) -> Any:
    """An independent cache, also of a model's own class. The arrays share their memory until one of the two changes them."""
    return _copied(cache) if isinstance(cache, KNOWN_CACHES) else copy.deepcopy(cache)


def _copied(value: Any) -> Any:
    """A copy of a cache or a part of it. Caches assign to parts of their arrays, which changes only the object they hold."""
    if isinstance(value, mx.array):
        return copy.copy(value)
    if isinstance(value, list | tuple):
        parts: Any = value
        return type(parts)(_copied(part) for part in parts)
    if isinstance(value, KNOWN_CACHES):
        other = copy.copy(value)
        vars(other).update({name: _copied(content) for name, content in vars(other).items()})
        return other
    return value
