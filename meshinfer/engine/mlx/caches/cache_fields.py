"""Reads each class of MLX cache for export as blocks, and fills it on import (`engine.mlx.caches.kv_export`).

A *field* is a group of a cache's arrays that are stored in the same way:

    kind       stored in             content                         examples
    appended   every block           the block's positions           keys and values, indexer keys, compressed keys
    window     blocks with a state   tokens that later steps read    sliding window, chunked attention
    state      blocks with a state   the whole arrays                recurrent state, tokens awaiting compression
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import mlx.core as mx
from mlx_lm.models import cache as caches

from meshinfer.engine.mlx.vlm.caches import WrappedCache
from meshinfer.prefix_cache.blocks import BLOCK_TOKENS

_KEYS = ("keys", "values")


class Field:
    """A group of `cache`'s arrays, given by attribute `names`. This base class exports them whole, as for a state."""

    is_appended = False
    axis = 2
    """The arrays' token axis."""

    def __init__(self, cache: Any, names: Sequence[str] = _KEYS) -> None:
        self.cache, self._names = cache, names

    @property
    def arrays(self) -> list[mx.array | None]:
        """The field's arrays. An entry is None if the layer has not written it, or reads another layer's keys."""
        return [getattr(self.cache, name, None) for name in self._names]

    def entries(self, start: int, end: int) -> int | None:
        """Return the size of `axis` for the positions `[start, end)`, or None if the shapes are fixed."""
        del start, end
        return None

    def read(self, array: mx.array, start: int, end: int, length: int) -> mx.array:
        """Lazily slice the part of `array` that the block `[start, end)` stores. The sequence has `length` tokens."""
        del start, end, length
        return array

    def fill(self, arrays: Sequence[mx.array | None], length: int) -> None:
        """Put imported `arrays` into an empty cache. Subclasses also set the cache's position to `length`."""
        del length
        for name, array in zip(self._names, arrays, strict=True):
            setattr(self.cache, name, array)


class _States(Field):
    @property
    def arrays(self) -> list[mx.array | None]:
        return list(self.cache.cache)

    def fill(self, arrays: Sequence[mx.array | None], length: int) -> None:
        del length
        self.cache.cache = list(arrays)


class _Appended(Field):
    """A field that grows with the sequence, by one entry for every `ratio` tokens."""

    is_appended = True

    def __init__(self, cache: Any, names: Sequence[str] = _KEYS, axis: int = 2, ratio: int = 1) -> None:
        super().__init__(cache, names)
        self.axis, self._ratio = axis, ratio

    def entries(self, start: int, end: int) -> int:
        return end // self._ratio - start // self._ratio

    def read(self, array: mx.array, start: int, end: int, length: int) -> mx.array:
        padding = self.cache.size() - length if type(self.cache) is caches.BatchKVCache else 0
        return array[(*[slice(None)] * self.axis, slice(padding + start // self._ratio, padding + end // self._ratio))]

    def fill(self, arrays: Sequence[mx.array | None], length: int) -> None:
        super().fill(arrays, length)
        if self._names == _KEYS and arrays[0] is not None:
            _set_existing(self.cache, offset=length, _end=length, _written=length)
        _set_existing(self.cache, remainder=length % self._ratio)


class _Ring(Field):
    """The keys and values of a sliding window: `keep` fixed slots, followed by a ring buffer.

    The oldest token of a full window is not exported. No later step reads it, and a decode step that was run ahead may
    have overwritten it.
    """

    def entries(self, start: int, end: int) -> int:
        del start
        return min(end, self.cache.max_size - 1)

    def read(self, array: mx.array, start: int, end: int, length: int) -> mx.array:
        del length
        count, stop, slots = self.entries(start, end), vars(self.cache)["_idx"], array.shape[2]
        keep, wrapped = min(getattr(self.cache, "keep", 0), count), max(0, count - stop)
        spans = (0, keep), (slots - wrapped, slots), (stop - (count - keep - wrapped), stop)
        return mx.concatenate([array[:, :, first:last] for first, last in spans], axis=2)

    def fill(self, arrays: Sequence[Any], length: int) -> None:
        if arrays[0] is None:
            return
        # The oldest token was not stored and is never read, so fill its slot with a duplicate.
        if length >= self.cache.max_size:
            keep = self.cache.keep
            arrays = [mx.concatenate([array[:, :, : keep + 1], array[:, :, keep:]], axis=2) for array in arrays]
        super().fill(arrays, length)
        _set_existing(self.cache, offset=length, _idx=arrays[0].shape[2])


class _Latest(Field):
    """A window stored in temporal order: the latest `size` tokens, ending at index `stop` of the token axis."""

    def __init__(self, cache: Any, size: int, stop: int) -> None:
        super().__init__(cache)
        self._size, self._stop = size, stop

    def entries(self, start: int, end: int) -> int:
        del start
        return min(end, self._size)

    def read(self, array: mx.array, start: int, end: int, length: int) -> mx.array:
        del length
        return array[:, :, self._stop - self.entries(start, end) : self._stop]

    def fill(self, arrays: Sequence[mx.array | None], length: int) -> None:
        super().fill(arrays, length)
        count = self.entries(0, length)
        _set_existing(self.cache, offset=length, start_position=length - count, _end=count, _written=count)


class _Position(Field):
    """A field without arrays, which only restores the `offset` of an mlx-vlm layer's cache."""

    def fill(self, arrays: Sequence[mx.array | None], length: int) -> None:
        del arrays
        self.cache.offset = length


def fields_of(cache: Any) -> list[Field]:
    """Split a layer's cache into its exportable fields.

    Cache classes must match exactly, because a subclass may have additional state.

    Raises:
        LookupError: the cache has a part of an unknown class.
    """
    kind = type(cache)
    if kind is caches.CacheList:
        return [field for part in cache.caches for field in fields_of(part)]
    if kind is WrappedCache:
        return [_Position(cache, ()), *(field for part in cache.parts for field in _fields_of_vlm(part))]
    if kind in (caches.KVCache, caches.BatchKVCache):
        return [_Appended(cache)]
    if kind in (caches.RotatingKVCache, caches.BatchRotatingKVCache):
        return [_Ring(cache)]
    if kind is caches.ChunkedKVCache:
        return [_Latest(cache, cache.chunk_size, cache.offset - cache.start_position)]
    if kind is caches.ArraysCache:
        return [_States(cache)]
    raise LookupError(kind.__name__)


def _fields_of_vlm(cache: Any) -> list[Field]:
    match type(cache).__name__:  # match by name: mlx-vlm is optional, so its classes cannot be imported here
        case "ArraysCache":
            return [_States(cache)]
        case "KVCache":
            return [_Appended(cache)]
        case "RotatingKVCache":
            return [_Ring(cache)]
        case "AttentionSinkKVCache":
            return [_Latest(cache, cache.max_size, vars(cache)["_end"]) if cache.max_size else _Appended(cache)]
        case "QSAKVCache":  # This cache's block summaries are not exported: the next step recomputes them.
            return [_Appended(cache), _Appended(cache, ("index_keys", "index_position_ids"), axis=1)]
        case "PoolingCache" if BLOCK_TOKENS % cache.ratio == 0:
            pooled = _Appended(cache, ("pooled",), axis=1, ratio=cache.ratio)
            return [pooled, Field(cache, ("buf_kv", "buf_gate", "previous_group"))]
        case name:
            raise LookupError(name)


def _set_existing(cache: Any, **counters: int) -> None:
    """Set each of `counters` that the cache already has. mlx-lm and mlx-vlm have no public API for this."""
    vars(cache).update({name: value for name, value in counters.items() if name in vars(cache)})
