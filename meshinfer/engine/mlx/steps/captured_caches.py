"""mlx-lm's batch caches as a model sees them in a captured step (`captured_steps`).

All arrays of a captured step keep their shapes and addresses. So each cache has a stand-in while the graph is built:

| cache | in each run |
|---|---|
| keys and values, also of a sliding window | The token is written in place. Its slot, the offsets and the mask are inputs. |
| recurrent states | The new state replaces the old one in its memory. |

The real caches are advanced after each run, so that an uncaptured step can follow at any time.
"""

from __future__ import annotations

import copy
import math
import sys
from collections.abc import Iterator
from typing import Any

import mlx.core as mx
import numpy as np
from mlx_lm.models.cache import ArraysCache, BatchKVCache, BatchRotatingKVCache, CacheList

from meshinfer.engine.mlx.caches.cache_parts import parts_of
from meshinfer.engine.mlx.caches.kv_format import read_in_format, stored_in_format
from meshinfer.engine.mlx.cpu.captured_graph import CannotCapture, write_back
from meshinfer.engine.mlx.loading.structure import KNOWN_CACHES
from meshinfer.engine.mlx.stage import Cache

_LEAST_STATE_BYTES = 256 * 1024
"""A state is large if one row has more. The CPU kernels move such rows within their buffer (`cpu/large_arrays.cpp`)."""


class CapturedCaches:
    """Prepares one batch's caches for graph capture, after a step has filled them.

    Raises:
        CannotCapture: a cache is of an unknown kind.
    """

    def __init__(self, cache: Cache) -> None:
        self._cache = cache
        parts = {id(part): part for own in cache for part in parts_of(own)}.values()
        self._states = [part for part in parts if type(part) is ArraysCache]
        alike: dict[Any, list[Any]] = {}
        for part in parts:
            if type(part) is not ArraysCache:
                alike.setdefault(_position_of(part), []).append(part)
        self._cursors = [_Cursor(caches) for caches in alike.values()]
        self._stand_ins: dict[int, Any] = {}

    @property
    def is_full(self) -> bool:
        """Whether the next token needs larger arrays."""
        return any(cursor.is_full for cursor in self._cursors)

    def count_references(self) -> int:
        """Sum the reference counts of the arrays that a step overwrites, to detect when other code holds one."""
        return sum(map(sys.getrefcount, self._arrays()))

    def _arrays(self) -> Iterator[mx.array]:
        for cursor in self._cursors:
            for own in cursor.caches:
                yield from (own.keys, own.values)
        for own in self._states:
            yield from (array for array in _states_of(own) if array is not None)

    def unshare(self) -> None:
        """Copy any cache arrays whose memory is shared, because a captured step overwrites them in place.

        Caches are copied one at a time, so that at most one is in memory twice.
        """
        for cursor in self._cursors:
            cursor.unshare()
        for own in self._states:
            _set_states(own, [None if array is None else _own_copy(array) for array in _states_of(own)])

    def stand_ins(self) -> Cache:
        """Build the stand-in caches to pass to the model. Call this and `finish` while the graph is built."""
        made = self._stand_ins
        made.update({id(own): _KeysStandIn(own, cursor) for cursor in self._cursors for own in cursor.caches})
        made.update({id(own): _states_stand_in(own) for own in self._states})
        lists = [own for own in self._cache if isinstance(own, CacheList)]
        made.update({id(own): CacheList(*(made[id(part)] for part in own.caches)) for own in lists})
        return [made[id(own)] for own in self._cache]

    def finish(self) -> list[mx.array]:
        """Make the graph write back the new recurrent states.

        Returns the keys and values, which the graph must compute.
        """
        made, self._stand_ins = self._stand_ins, {}
        for own in self._states:
            for old, new in zip(_states_of(own), _states_of(made[id(own)]), strict=True):
                if old is not None and new is not None:
                    write_back(old, new)
                elif old is not new:
                    raise CannotCapture("it adds or removes a state")
        written = [made[id(own)].written for cursor in self._cursors for own in cursor.caches]
        if not all(written):
            raise CannotCapture("it does not write each cache")
        return [array for pair in written for array in pair]

    def advance(self) -> None:
        """Advance the write positions past the token just written, and set the graph's inputs for the next run."""
        for cursor in self._cursors:
            cursor.advance()

    def rewind(self, tokens: int) -> None:
        """Drop the last `tokens` tokens. This is valid only without sliding windows and recurrent states."""
        for cursor in self._cursors:
            cursor.move(-tokens)


class _Cursor:
    """The shared write position of KV caches that advance together.

    A sliding window becomes a ring buffer once it is full. Its `left_padding` then counts from the oldest token, and
    decreases by one with each step.
    """

    def __init__(self, caches: list[Any]) -> None:
        self.caches = caches
        first = caches[0]
        self._is_window = type(first) is BatchRotatingKVCache
        _, self._capacity, self._window, self._length, self._end, self._has_wrapped = _position_of(first)
        self._padding = np.array(first.left_padding)
        self.offset, self.index = mx.array(np.array(first.offset)), mx.array([0, 0])
        """Graph inputs: `offset` is each row's position, `index` is [last slot that attention reads, new token's slot]."""
        self._offset, self._index = np.asarray(self.offset), np.asarray(self.index)
        self._masks: dict[int | None, tuple[mx.array, Any]] = {}
        """The attention mask for each window size, as a graph input and as a NumPy view of that input."""
        self._set_inputs()

    @property
    def is_full(self) -> bool:
        return self._capacity > self._window or self._end >= self._capacity != self._window

    @property
    def _wraps(self) -> bool:
        return self._has_wrapped or self._end == self._window

    @property
    def _slot(self) -> int:
        return 0 if self._end == self._window else self._end

    @property
    def _last(self) -> int:
        return min(self._length, self._capacity - 1)

    def unshare(self) -> None:
        for own in self.caches:
            own.keys, own.values = mx.contiguous(own.keys), mx.contiguous(own.values)
            # A dummy write makes MLX copy the array if it is shared. The next token overwrites this slot anyway.
            own.keys[:, :, self._slot] = own.values[:, :, self._slot] = 0
            mx.eval(own.keys, own.values)

    def mask(self, window_size: int | None) -> mx.array:
        if window_size not in self._masks:
            mask = mx.array(np.zeros((len(self._padding), 1, 1, self._capacity), bool))  # pyright: ignore[reportArgumentType]
            self._masks[window_size] = mask, np.asarray(mask)
            self._set_inputs()
        return self._masks[window_size][0]

    def advance(self) -> None:
        self._has_wrapped = self._wraps
        self._end = self._slot
        self._padding -= self._has_wrapped
        self.move(1)

    def move(self, tokens: int) -> None:
        self._end, self._length = self._end + tokens, self._length + tokens
        self._offset += tokens
        offset, padding = mx.array(self._offset), mx.array(self._padding)
        # Set the private fields directly: mlx-lm has no method that advances a cache without writing to it.
        for own in self.caches:
            vars(own).update(offset=offset, _idx=self._end)
            if self._is_window:  # a sliding window updates its padding in place, so each needs a copy
                vars(own).update(_offset=self._length, rotated=self._has_wrapped, left_padding=copy.copy(padding))
        self._set_inputs()

    def _set_inputs(self) -> None:
        self._index[:] = self._last, self._slot
        for window_size, (_, mask) in self._masks.items():
            order = np.arange(self._capacity, dtype=np.int32)  # each slot's rank by age, oldest token first
            if self._wraps:
                order = (order - self._slot - 1) % self._capacity
            oldest = np.maximum(self._padding - self._wraps, self._last + 1 - (window_size or self._capacity))
            np.greater_equal(order, oldest[:, None, None, None], out=mask)


def _position_of(cache: Any) -> tuple[type, int, float, int, int, bool]:
    """Return a KV cache's position, which is equal for caches that can share a `_Cursor`.

    The tuple is (class, capacity, window size, tokens so far, index after the latest token, whether the window has
    wrapped).
    """
    if type(cache) not in (BatchKVCache, BatchRotatingKVCache) or cache.empty():
        raise CannotCapture(f"it has an empty or unknown cache, {type(cache).__name__}")
    fields: dict[str, Any] = vars(cache)
    window, end = fields.get("max_size", math.inf), fields["_idx"]
    return cache.__class__, cache.keys.shape[2], window, fields.get("_offset", end), end, fields.get("rotated", False)


class _KeysStandIn(KNOWN_CACHES):
    """Replaces a KV cache during graph capture.

    It returns keys and values at their full allocated length, so that shapes stay fixed. `CapturedGraph` limits
    attention to the slots that are filled.
    """

    def __init__(self, cache: Any, cursor: _Cursor) -> None:
        self._cache, self._cursor = cache, cursor
        # Multiply by 1 to make the offset lazy, so that the capture detects a model that branches on its value.
        self.offset = cursor.offset * 1
        self.written: tuple[mx.array, mx.array] | None = None

    def make_mask(self, _length: int, return_array: bool = False, window_size: int | None = None) -> mx.array:  # noqa: ARG002
        if self.written:
            raise CannotCapture("it makes a mask after it has written the cache")
        return self._cursor.mask(window_size)

    @stored_in_format
    def update_and_fetch(self, keys: mx.array, values: mx.array) -> tuple[mx.array, mx.array]:
        if self.written:
            raise CannotCapture("it writes a cache twice")
        self.written = (
            mx.slice_update(self._cache.keys, keys, self._cursor.index, axes=(2,)),
            mx.slice_update(self._cache.values, values, self._cursor.index, axes=(2,)),
        )
        self.offset = self.offset + 1
        return self.written

    @read_in_format
    def keys_and_values(self) -> tuple[mx.array, mx.array]:
        if not self.written:
            raise CannotCapture("it reads a cache before it writes it")
        return self.written

    def size(self) -> Any:
        raise CannotCapture("it needs the length of a cache")


def _states_of(cache: Any) -> list[mx.array | None]:
    return [*cache.cache, cache.left_padding, cache.lengths]


def _set_states(cache: Any, arrays: list[mx.array | None]) -> None:
    *cache.cache, cache.left_padding, cache.lengths = arrays


def _own_copy(array: mx.array) -> mx.array:
    if array.dtype == mx.bfloat16:
        raise CannotCapture("it has a state in bfloat16")
    # The large states of several rows are never shared, because snapshots and sessions that leave copy their row. Those
    # of 16 rows can have a gigabyte.
    if array.ndim == 4 and array.shape[0] > 1 and array.nbytes > array.shape[0] * _LEAST_STATE_BYTES:
        mx.eval(array)
        return array
    return mx.array(np.asarray(array))


def _states_stand_in(cache: Any) -> ArraysCache:
    """Make the stand-in for a cache of recurrent states during capture.

    Float states are passed directly, because the kernels update a state in place only if it is a direct input of the
    graph. Integer arrays are made lazy, so that the capture detects a model that branches on them.
    """

    def given(array: mx.array) -> mx.array:
        return copy.copy(array) if mx.issubdtype(array.dtype, mx.floating) else array * 1

    stand_in = ArraysCache(len(cache.cache))
    _set_states(stand_in, [None if array is None else given(array) for array in _states_of(cache)])
    return stand_in
