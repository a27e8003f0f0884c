"""The KV cache of one sequence or one padded batch, for all layers of a stage.

`engine.mlx.caches.kv_cache` keeps a stage's table of these entries.

When a session ends or the pipeline breaks, its cache can be taken out of its batch at the position that it had reached.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import mlx.core as mx
from mlx_lm.models import cache as caches

from meshinfer.engine.mlx.caches.cache_parts import (
    PLAIN,
    can_extract_rows,
    copy_of_cache,
    filter_rows,
    has_room,
    is_plain,
    parts_of,
    with_keys_of,
)
from meshinfer.engine.mlx.loading.structure import arrays_in
from meshinfer.engine.mlx.stage import Cache, state_of


@dataclass(slots=True)
class StepAhead:
    """A decode step that was run early, before the scheduler issued it (`engine.mlx.steps.gpu_steps`).

    The step can be undone without a copy of keys and values. It has written them either beyond the cache's length, or
    over the oldest token of a sliding window, which no later step attends to. Offsets and recurrent states are restored
    from `before`.
    """

    before: list[Any]
    """The caches before the step, without keys and values (see `Entry.checkpoint`)."""
    tokens: mx.array
    logits: mx.array
    rows: list[int]
    """For each row that is still in the batch, its index in `tokens` and `logits`."""


@dataclass(slots=True)
class Entry:
    """The KV caches of one sequence or batch, for all of a stage's layers.

    They include the *shadows*, which stand in for other stages' layers (see `engine.mlx.stage`).
    """

    distinct: list[Any]
    pattern: list[int]
    """For each entry of the model's cache list, its index in `distinct`."""
    rows: int = 1
    batched: bool = False
    """True: a batch of sequences. False: one sequence, for which mlx-lm has separate classes."""
    sessions: list[int] = field(default_factory=lambda: [0])
    """The session of each row; 0 until the first step."""
    length: int = 0
    """Number of cached tokens. Valid only for a single-sequence cache."""
    ahead: StepAhead | None = None
    is_merged: bool = False
    """Whether the caches use mlx-lm's batch classes.

    A model that cannot batch runs a batch of one on the single-sequence classes.
    """

    def full(self) -> Cache:
        return [self.distinct[place] for place in self.pattern]

    @property
    def lowest(self) -> int:
        """The shortest length to which this cache can be truncated. Resetting it to 0 is always possible."""
        return 0 if all(is_plain(own) and own.is_trimmable() for own in self.distinct) else self.length

    @property
    def size_bytes(self) -> int:
        return sum(own.nbytes for own in self.distinct if not own.empty())

    def copy(self) -> Entry:
        """A copy of the cache of one sequence, for another session. The arrays are shared until one of them changes."""
        return Entry([copy_of_cache(own) for own in self.distinct], self.pattern, length=self.length)

    @property
    def can_run_ahead(self) -> bool:
        """Whether the next decode step could be undone: all caches are of known kinds, and none needs resizing."""
        return all(has_room(part) for own in self.distinct for part in parts_of(own))

    @property
    def state_bytes(self) -> int:
        """Size of the recurrent states, which a checkpoint keeps in memory."""
        return sum(part.nbytes for own in self.distinct for part in parts_of(own) if type(part) is caches.ArraysCache)

    def checkpoint(self) -> list[Any]:
        """Return a copy of the caches without their keys and values.

        A second reference to those arrays would make MLX copy them instead of updating them in place.
        """
        return [with_keys_of(None, own) for own in self.distinct]

    def rewind(self) -> None:
        """Undo the decode step that was run ahead, if there is one."""
        if self.ahead:
            self.distinct, self.ahead = list(map(with_keys_of, self.distinct, self.ahead.before, strict=False)), None

    def take_ahead(self, tokens: mx.array) -> mx.array | None:
        """Return the logits of the step that was run ahead, if its input was `tokens` [rows, length].

        Otherwise undo that step and return None.
        """
        if (ahead := self.ahead) is None:
            return None
        given: Any = ahead.tokens.tolist()
        if tokens.tolist() != [[given[row]] for row in ahead.rows]:
            self.rewind()
            return None
        self.ahead = None
        return ahead.logits if ahead.rows == list(range(len(given))) else ahead.logits[mx.array(ahead.rows)]

    def shorten(self, length: int) -> None:
        """Truncate the cache of one sequence to `length` tokens, and free the rest of its memory.

        Recurrent states and sliding windows that cannot be truncated must already have been restored to `length` from a
        snapshot.
        """
        for part in (part for own in self.distinct for part in parts_of(own)):
            if type(part) in PLAIN and part.is_trimmable() and not part.empty():
                part.trim(self.length - length)
                part.keys = mx.contiguous(part.keys[..., :length, :])
                part.values = mx.contiguous(part.values[..., :length, :])
                mx.eval(part.keys, part.values)  # evaluate per layer, so that at most one layer is in memory twice
        self.length = length


def as_entry(full: Cache) -> Entry:
    """Wrap a model's cache list in an `Entry`. In that list, other stages' layers alias existing caches."""
    places: dict[int, int] = {}
    distinct: list[Any] = []
    for cache in full:
        if id(cache) not in places:
            places[id(cache)] = len(distinct)
            distinct.append(cache)
    return Entry(distinct, [places[id(cache)] for cache in full])


def cut_entry(entry: Entry, length: int, fresh: Callable[[], Entry]) -> None:
    """Truncate a single-sequence cache. The caller must check that this is possible, unless `length` is 0."""
    if length == entry.length:
        return
    if length == 0:
        entry.distinct = fresh().distinct
    for own in entry.distinct:
        if length:
            own.trim(entry.length - length)
    entry.length = length


def take_sessions(
    entry: Entry, positions: Mapping[int, int], found: dict[int, Entry], left: Sequence[int] = ()
) -> bool:
    """Extract sessions from `entry`, each into a single-sequence KV cache of its own.

    Args:
        entry: the entry; it cannot be used afterwards if no rows are `left`.
        positions: the sessions, each with the number of tokens that its caches must contain.
        found: receives each session's own cache. Sessions are missing if their caches have a different number of
            tokens or cannot be extracted from a batch.
        left: rows that stay in the entry.

    Returns:
        True if the entry was reduced to the rows in `left`, and False if it is unchanged.
    """
    rows = [
        row
        for row, number in enumerate(entry.sessions)
        if row not in left and number in positions and number not in found
    ]
    is_empty = all(own.empty() for own in entry.distinct)
    if not rows or is_empty or (entry.is_merged and not all(can_extract_rows(own) for own in entry.distinct)):
        return False
    if not entry.batched:
        singles = [entry]
    else:
        singles = _extract_rows(entry, rows, left) if entry.is_merged else [replace(entry, batched=False)]
        for single in singles:
            position = positions[single.sessions[0]]
            parts = [part for cache in single.distinct for part in parts_of(cache)]
            single.length = position if all(getattr(part, "offset", position) == position for part in parts) else -1
    found.update({one.sessions[0]: one for one in singles if one.length == positions[one.sessions[0]]})
    return True


def _extract_rows(entry: Entry, rows: Sequence[int], left: Sequence[int]) -> list[Entry]:
    """Extract `rows` of a batch as single-sequence caches. Only the rows in `left` remain in the batch."""
    singles = [Entry([], entry.pattern, sessions=[entry.sessions[row]]) for row in rows]
    for place, own in enumerate(entry.distinct):
        source = with_keys_of(own, entry.ahead.before[place]) if entry.ahead else own
        taken = [source.extract(row) for row in rows]
        del source
        for part in (part for single in taken for part in parts_of(single) if isinstance(part, caches.ArraysCache)):
            # Copy the row's recurrent state, because a view would keep all rows' states in memory.
            part.cache = [None if array is None else mx.contiguous(array) for array in part.cache]
        mx.eval([array for single in taken for array in arrays_in(state_of(single))])
        # Free the extracted rows layer by layer, so that at most one layer is in memory twice.
        if left:
            filter_rows(own, left)
            mx.eval(list(arrays_in(state_of(own))))
        else:
            entry.distinct[place] = None
        for single, cache in zip(singles, taken, strict=True):
            single.distinct.append(cache)
    return singles
