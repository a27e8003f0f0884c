"""Helpers that classify, copy, truncate and filter mlx-lm's cache of one layer."""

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
"""The cache classes that store keys and values by position.

`ArraysCache` is excluded: it holds a recurrent state, which is valid only at the current position and cannot be
truncated.
"""


_TRIMMABLE = (caches.KVCache, caches.BatchKVCache)
"""Cache classes that can drop their last tokens at any length."""


def is_truncatable(cache: Cache) -> bool:
    """Whether all caches can drop any number of their last tokens at any time."""
    return all(type(own) in _TRIMMABLE for own in cache)


def unwrap_windows(cache: Cache) -> None:
    """Put the sliding windows of a batch in temporal order, before a step of several tokens.

    For a window that has wrapped around, mlx-lm's mask has one token of padding too many. It would hide the first token
    of a short session that has shared its batch with a longer one.
    """
    for part in (part for own in cache for part in parts_of(own)):
        if type(part) is caches.BatchRotatingKVCache:
            window: Any = part
            window._temporal_order()  # noqa: SLF001 - mlx-lm has no public way


def drop_keys(cache: Any, count: int) -> None:
    """Drop the last `count` keys and values. A sliding window must have received them in a multi-token step."""
    for part in parts_of(cache):
        if type(part) not in PLAIN or part.empty():
            continue
        part.trim(count)
        # A sliding window infers its token count from the length of its arrays, so shorten them too.
        if hasattr(part, "max_size"):
            end = part.keys.shape[2] - count
            part.keys, part.values = part.keys[..., :end, :], part.values[..., :end, :]


def parts_of(cache: Any) -> Sequence[Any]:
    """The caches in a `CacheList`, or the cache itself."""
    return cache.caches if isinstance(cache, caches.CacheList) else (cache,)


def is_plain(cache: Any) -> bool:
    return all(type(part) in PLAIN for part in parts_of(cache))


def has_room(part: Any) -> bool:
    """Whether a cache can take one more token without resizing its arrays. False for unknown classes."""
    if type(part) not in PLAIN:
        return type(part) is caches.ArraysCache
    if part.empty():  # an empty cache never grows: its layer reads another layer's keys
        return True
    capacity, window = part.keys.shape[2], getattr(part, "max_size", math.inf)
    return capacity == window or part.size() < capacity < window


def with_keys_of(other: Any, cache: Any) -> Any:
    """Return a copy of `cache` with the keys and values of `other`, or with none if `other` is None."""
    if isinstance(cache, caches.CacheList):
        others = [None] * len(cache.caches) if other is None else other.caches
        return caches.CacheList(*map(with_keys_of, others, cache.caches, strict=False))
    copied = object.__new__(type(cache))
    attributes = copied.__dict__ = vars(cache).copy()
    for name, content in attributes.items():
        if name in ("keys", "values"):
            attributes[name] = getattr(other, name, None)
        elif content is not None and type(content) is not int:  # each step ahead does this for every layer
            attributes[name] = _copied(content)
    return copied


def filter_rows(cache: Any, rows: Sequence[int]) -> None:
    """Keep only `rows` of a batch, and copy them: mlx-lm drops common padding with a view, which frees nothing."""
    cache.filter(list(rows))
    for part in parts_of(cache):
        if type(part) is caches.BatchKVCache and not part.empty():
            batch: Any = part
            batch.keys, batch.values = mx.contiguous(batch.keys), mx.contiguous(batch.values)


def move_padding_left(cache: Any, padding: Sequence[int]) -> None:
    """Finalize a batch after a step whose rows had this `padding` on the right.

    mlx-lm would gather each key separately, which takes seconds on a CPU after a long cache hit. Here rows move whole.
    """
    for part in parts_of(cache):
        if type(part) is caches.BatchKVCache and not part.empty():
            batch: Any = part
            batch.keys, batch.values = (
                mx.concatenate([mx.roll(array[row : row + 1], count, 2) for row, count in enumerate(padding)])
                for array in (batch.keys, batch.values)
            )
            moved = mx.array(list(padding))
            vars(batch).update(
                offset=batch.offset - moved, left_padding=batch.left_padding + moved, _right_padding=None
            )
        else:
            part.finalize()


def can_extract_rows(cache: Any) -> bool:
    """Whether rows can be extracted: only from known classes, and only if all their arrays are filled."""
    return all(
        (type(part) in PLAIN and not part.empty())
        or (type(part) is caches.ArraysCache and all(array is not None for array in part.cache))
        for part in parts_of(cache)
    )


def copy_of_cache(cache: Any) -> Any:
    """Return an independent copy of a cache of any class. The arrays share memory until either cache writes."""
    return _copied(cache) if isinstance(cache, KNOWN_CACHES) else copy.deepcopy(cache)


def _copied(value: Any) -> Any:
    """Copy a cache, or a part of it, without copying array data.

    This is safe because assigning to a slice of an MLX array changes only that array object.
    """
    if isinstance(value, mx.array):
        return value.__copy__()
    if isinstance(value, list | tuple):
        parts: Any = value
        return type(parts)(_copied(part) for part in parts)
    if isinstance(value, KNOWN_CACHES):
        other = copy.copy(value)
        vars(other).update({name: _copied(content) for name, content in vars(other).items()})
        return other
    return value
