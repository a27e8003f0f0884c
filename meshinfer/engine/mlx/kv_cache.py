"""The numbered caches of a stage's layers, and the cache log that is applied to them.

The first stage lays out the padded batches (`pipeline.batching`). Operations on them travel with the next
step (`wire.steps.CacheOperation`). Every stage, including the first, applies the same operations in the same order to
its own caches, so all stages agree on rows and lengths.

MLX checks no index: a row that does not exist would be read out of bounds. So each operation is checked here against
the table before MLX runs it.

Rejected draft tokens are rolled back by a `trim`, which must directly follow their step unless all caches are plain. Keys and
values are truncated; a sliding window still has all that it had before a step of several tokens. Recurrent states are
replayed (`engine.mlx.recurrences`).

When a session ends or the pipeline breaks, its cache can be taken out at the position that the session had reached. Such a
cache can be added again under a new number and join a batch.
"""

from __future__ import annotations

import copy
import math
from collections.abc import Callable, Collection, Generator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from itertools import zip_longest
from typing import Any

import mlx.core as mx
from mlx_lm.models import cache as caches

from meshinfer.base.errors import ProtocolError
from meshinfer.engine.mlx.platform import uses_gpu_path
from meshinfer.engine.mlx.recurrences import RecordedStep
from meshinfer.engine.mlx.stage import Cache, Stage, state_of
from meshinfer.engine.mlx.structure import KNOWN_CACHES, arrays_in
from meshinfer.wire.steps import CacheOperation


@dataclass(slots=True)
class StepAhead:
    """A decode step that has changed a batch's caches before the first stage issued it (`engine.mlx.gpu_steps`).

    It can be taken back without a copy of keys and values. It has written them either beyond the cache's length, or over the
    oldest token of a sliding window, which no later step attends to. Everything else is restored from `before`.
    """

    before: list[Any]
    """From `Entry.checkpoint`."""
    tokens: mx.array
    logits: mx.array
    rows: list[int]
    """For each row that is still in the batch, its index in `tokens` and `logits`."""


@dataclass(slots=True)
class Entry:
    """One numbered cache: the caches of all layers, including the shadows (see `engine.mlx.stage`)."""

    distinct: list[Any]
    pattern: list[int]
    """For each entry of the model's cache list, its index in `distinct`."""
    rows: int = 1
    batched: bool = False
    """True: a batch of sequences. False: one sequence, for which mlx-lm has separate classes."""
    prepared: list[int] = field(default_factory=list[int])
    """Between `prepare` and `finalize`: the number of announced tokens per row, including padding."""
    prepared_run: int = 0
    """How many of these have run."""
    sessions: list[int] = field(default_factory=lambda: [0])
    """The session of each row; 0 until the first step."""
    length: int = 0
    """Number of tokens, if it is a cache of one sequence."""
    ahead: StepAhead | None = None
    is_merged: bool = False
    """It has mlx-lm's classes for batches. A model that cannot batch runs a batch of one on the classes for one sequence."""

    def full(self) -> Cache:
        return [self.distinct[place] for place in self.pattern]

    @property
    def lowest(self) -> int:
        """The smallest number of tokens to which it can be truncated, other than by starting again from 0."""
        return 0 if all(_is_plain(own) and own.is_trimmable() for own in self.distinct) else self.length

    @property
    def size_bytes(self) -> int:
        return sum(own.nbytes for own in self.distinct if not own.empty())

    def copy(self) -> Entry:
        """A copy of the cache of one sequence, for another session. The arrays are shared until one of them changes."""
        return Entry([copy_of_cache(own) for own in self.distinct], self.pattern, length=self.length)

    @property
    def can_run_ahead(self) -> bool:
        """Whether the next decode step could be taken back: all caches are of known kinds, and it resizes none."""
        return not self.prepared and all(_has_room(part) for own in self.distinct for part in parts_of(own))

    @property
    def state_bytes(self) -> int:
        """Size of the recurrent states, which a checkpoint keeps in memory."""
        return sum(part.nbytes for own in self.distinct for part in parts_of(own) if type(part) is caches.ArraysCache)

    def checkpoint(self) -> list[Any]:
        """The caches without keys and values: while another object has those, MLX copies them instead of writing into them."""
        return [_with_keys_of(None, own) for own in self.distinct]

    def rewind(self) -> None:
        """Take back the step that is ahead, if there is one."""
        if self.ahead:
            self.distinct, self.ahead = list(map(_with_keys_of, self.distinct, self.ahead.before)), None

    def take_ahead(self, tokens: mx.array) -> mx.array | None:
        """The logits of the step that is ahead, if its input was `tokens` [rows, length]. Else it is taken back."""
        if (ahead := self.ahead) is None:
            return None
        given: Any = ahead.tokens.tolist()
        if tokens.tolist() != [[given[row]] for row in ahead.rows]:
            self.rewind()
            return None
        self.ahead = None
        return ahead.logits if ahead.rows == list(range(len(given))) else ahead.logits[mx.array(ahead.rows)]

    def shorten(self, length: int) -> None:
        """Truncate the cache of one sequence and free the rest of its memory. `lowest` must allow it.

        Parts that cannot be truncated have that length already, from a snapshot.
        """
        for part in (part for own in self.distinct for part in parts_of(own)):
            if type(part) in _PLAIN and part.is_trimmable() and not part.empty():
                part.trim(self.length - length)
                part.keys = mx.contiguous(part.keys[..., :length, :])
                part.values = mx.contiguous(part.values[..., :length, :])
                mx.eval(part.keys, part.values)  # layer by layer, so that at most one is in memory twice
        self.length = length


class CacheTable:
    """All caches that the first stage has not freed."""

    def __init__(self, stage: Stage, max_rows: int) -> None:
        self._stage = stage
        self._merges = stage.structure.batches
        self._max_rows = max_rows if self._merges else 1
        # A waiting session has a cache of its own, a running one is in a batch, and a batch exists twice while it
        # splits.
        self._max_entries = 4 * max_rows + 8
        self._entries: dict[int, Entry] = {}
        self._defers_trims = uses_gpu_path()
        """Rejected draft tokens are dropped with the next step, instead of waiting for the device once for each layer."""
        self._verified: dict[int, RecordedStep] = {}
        """The latest speculative step, by its cache, while it can be rolled back. At most one: it holds recurrent states."""

    @property
    def count(self) -> int:
        return len(self._entries)

    @property
    def rows(self) -> int:
        """Number of sequences in batches."""
        return sum(entry.rows for entry in self._entries.values() if entry.batched)

    @property
    def size_bytes(self) -> int:
        """Size of the caches of this stage's layers, without shadows."""
        return sum(
            cache.nbytes
            for entry in self._entries.values()
            for cache in self._stage.own_caches(entry.full())
            if not cache.empty()
        )

    @property
    def state_bytes(self) -> int:
        """Size of all recurrent states."""
        return sum(entry.state_bytes for entry in self._entries.values())

    def caches_by_session(self) -> dict[int, int]:
        """The number of each session's cache."""
        return {session: number for number, entry in self._entries.items() for session in entry.sessions}

    def of_session(self, session: int) -> Entry:
        return self._entry(self.caches_by_session().get(session, 0))

    def clear(self) -> None:
        self._entries.clear()
        self._verified.clear()

    def cache_for(self, number: int, sessions: Sequence[int], length: int) -> Cache:
        """The cache for a step of `length` tokens for each of `sessions`.

        Raises:
            ProtocolError: the cache does not exist or does not match the step.
        """
        entry = self._entry(number)
        if not entry.batched or entry.rows != len(sessions):
            raise ProtocolError(
                f"a step of {len(sessions)} rows on cache {number}", expected=f"{entry.rows} of a batch"
            )
        if any(own not in (0, given) for own, given in zip(entry.sessions, sessions, strict=True)):
            raise ProtocolError(f"a step of sessions {sessions} on cache {number}", expected=f"{entry.sessions}")
        if any(length > prepared for prepared in entry.prepared):
            raise ProtocolError(f"{length} tokens on cache {number}", expected=f"those prepared: {entry.prepared}")
        return entry.full()

    def batch(self, number: int) -> Entry:
        """The batch with this number.

        Raises:
            ProtocolError: there is none.
        """
        entry = self._entry(number)
        if not entry.batched:
            raise ProtocolError(f"cache {number} is of one sequence", expected="a batch")
        return entry

    @contextmanager
    def stepping(self, number: int, draft_tokens: int) -> Generator[None]:
        """A context for a step on a batch, after which its `draft_tokens` can be rolled back."""
        self._verified.pop(number, None)
        entry, recurrences = self._entry(number), self._stage.recurrences
        if not draft_tokens or recurrences is None or is_truncatable(entry.distinct):
            yield
            return
        self._verified.clear()
        entry.rewind()
        _unwrap_windows(entry.distinct)
        with recurrences.record(entry.distinct, 1 + draft_tokens) as step:
            yield
        self._verified[number] = step

    def ran(self, number: int, sessions: Sequence[int], length: int) -> None:
        """Record that a step of `length` tokens ran on a batch."""
        entry = self._entry(number)
        entry.sessions = list(sessions)
        entry.prepared_run += length if entry.prepared else 0

    # --- resumed sessions -----------------------------------------------------------------------

    def fresh(self) -> Entry:
        """Create an empty cache for one sequence, without adding it to the table."""
        return _as_entry(self._stage.make_cache())

    def adopt(self, number: int, entry: Entry, session: int) -> None:
        """Add a cache of one sequence to the table.

        Raises:
            ProtocolError: the number is in use, or the table is full.
        """
        entry.sessions = [session]
        self._add(number, entry)

    def single(self, number: int, session: int) -> Entry:
        """The cache of one sequence, which must belong to `session`.

        Raises:
            ProtocolError: it does not exist, is a batch, or belongs to another session.
        """
        entry = self._entry(number)
        if entry.batched or entry.sessions != [session]:
            raise ProtocolError(f"session {session} on cache {number}", expected="a cache that it was recalled into")
        return entry

    def cut(self, number: int, length: int) -> None:
        """Truncate a cache of one sequence to `length` tokens.

        Raises:
            ProtocolError: it contains fewer tokens, or cannot be truncated that far.
        """
        entry = self._entry(number)
        if entry.batched or not (length in (0, entry.length) or entry.lowest <= length < entry.length):
            raise ProtocolError(
                f"cache {number} is cut to {length} tokens",
                expected=f"{entry.lowest} to {entry.length}, of one sequence",
            )
        cut_entry(entry, length, self.fresh)

    def copy_of(self, session: int, length: int) -> Entry | None:
        """A copy of a session's cache; None if it has another length or cannot be extracted from its batch."""
        found: dict[int, Entry] = {}
        for entry in self._entries.values():
            if session in entry.sessions and not entry.prepared:
                entry.rewind()
                _take_sessions(replace(entry, distinct=list(entry.distinct)), {session: length}, found)
        return found[session].copy() if found else None

    def take_apart(self, positions: Mapping[int, int]) -> dict[int, Entry]:
        """Split the table into one cache per session, and empty it.

        Args:
            positions: for each session, the number of tokens that its caches must contain.

        Returns:
            The caches by session. Sessions are missing if their caches contain another number of tokens or cannot be
            extracted from a batch. Draft tokens that could not be dropped later are dropped now, so a cache may be shorter.
        """
        positions = dict(positions)
        for number, step in list(self._verified.items()):
            (session,), unconfirmed = self._entries[number].sessions, step.tokens - 1
            if session in positions:
                self._trim(number, (unconfirmed,), positions)
                positions[session] -= unconfirmed
        self._verified.clear()
        entries, self._entries = list(self._entries.values()), {}
        found: dict[int, Entry] = {}
        for entry in entries:
            entry.rewind()
            _take_sessions(entry, positions, found)
        return found

    # --- the log --------------------------------------------------------------------------------

    def apply(
        self, operations: Sequence[CacheOperation], lengths: dict[int, int], ended: Collection[int] = ()
    ) -> dict[int, Entry]:
        """Apply the operations that the first stage logged.

        Args:
            operations: applied in this order.
            lengths: for each session, the number of tokens in its caches. Updated if they are truncated.
            ended: sessions whose caches are to be kept when the operations drop them.

        Returns:
            The caches that were kept, by session.

        Raises:
            ProtocolError: an operation is invalid; those before it were applied.
        """
        touched: set[int] = set()
        kept: dict[int, Entry] = {}
        for operation in operations:
            if operation.kind != "filter":  # the rows that stay keep their step
                for number in self._entries.keys() & {operation.cache, *operation.sources}:
                    self._entries[number].rewind()
            self._apply(operation, lengths, {session: lengths[session] for session in ended}, kept)
            for number in (operation.cache, *operation.sources):
                self._verified.pop(number, None)
            if not (operation.kind == "trim" and self._defers_trims):
                touched.add(operation.cache)
            if operation.kind in ("cut", "trim"):
                for session, count in zip(self._entries[operation.cache].sessions, operation.rows, strict=True):
                    if session in lengths:
                        lengths[session] = count if operation.kind == "cut" else lengths[session] - count
        # Evaluated now, because a lazy `filter` keeps the dropped rows in memory. Layer by layer for all caches together, so
        # that a batch that is divided frees each layer before the next one is copied.
        changed = [self._entries[number].distinct for number in touched if number in self._entries]
        for same_layer in zip_longest(*changed):
            mx.eval([self._stage.state_arrays([own]) for own in same_layer if own is not None])
        return kept

    def _apply(
        self,
        operation: CacheOperation,
        held: Mapping[int, int],
        ended: Mapping[int, int],
        kept: dict[int, Entry],
    ) -> None:
        number = operation.cache
        match operation.kind:
            case "new":
                self._add(number, _as_entry(self._stage.make_cache()))
            case "merge":
                sources = [self._entry(source) for source in operation.sources]
                if not sources or any(source.batched for source in sources):
                    raise ProtocolError(f"cache {number} cannot be merged from {operation.sources}")
                if self._merges:
                    merged = [same[0].merge(list(same)) for same in zip(*(s.distinct for s in sources), strict=True)]
                elif len(sources) == 1:  # a batch of one, on the cache of one sequence
                    merged = sources[0].distinct
                else:
                    raise ProtocolError(f"a batch of {len(sources)} rows", expected="one: this model cannot batch")
                sessions = [session for source in sources for session in source.sessions]
                entry = Entry(merged, sources[0].pattern, len(sources), batched=True, sessions=sessions)
                self._add(number, replace(entry, is_merged=self._merges))
            case "copy":
                self._add(number, copy.deepcopy(self._source(operation)))
            case "extend":
                entry, source = self.batch(number), self._source(operation)
                if source is entry or not source.batched or entry.prepared or source.prepared:
                    raise ProtocolError(f"cache {number} cannot be extended by {operation.sources}")
                self._check_rows(entry.rows + source.rows)
                for own, other in zip(entry.distinct, source.distinct, strict=True):
                    own.extend(other)
                entry.rows += source.rows
                entry.sessions += source.sessions
            case "filter":
                entry = self.batch(number)
                if not operation.rows or len(operation.rows) > entry.rows or max(operation.rows) >= entry.rows:
                    raise ProtocolError(f"cache {number} keeps {operation.rows}", expected=f"of its {entry.rows} rows")
                if self._merges and not _take_sessions(entry, ended, kept, operation.rows):
                    for own in entry.distinct:
                        _filter(own, operation.rows)
                if entry.ahead:
                    entry.ahead.rows = [entry.ahead.rows[row] for row in operation.rows]
                    for own in entry.ahead.before if self._merges else ():
                        own.filter(list(operation.rows))
                entry.rows = len(operation.rows)
                entry.sessions = [entry.sessions[row] for row in operation.rows]
            case "prepare":
                entry = self.batch(number)
                lengths, padding = list(operation.rows), list(operation.padding)
                if not len(lengths) == len(padding) == entry.rows:
                    raise ProtocolError(f"cache {number} prepares {len(lengths)} rows", expected=f"{entry.rows}")
                for own in entry.distinct:
                    own.prepare(lengths=lengths, right_padding=padding)
                entry.prepared = [length + more for length, more in zip(lengths, padding, strict=True)]
                entry.prepared_run = 0
            case "finalize":
                entry = self.batch(number)
                if not entry.prepared:
                    raise ProtocolError(f"cache {number} is finalized", expected="to be prepared before")
                for own in entry.distinct:
                    own.finalize()
                entry.prepared = []
            case "cut":
                if len(operation.rows) != 1:
                    raise ProtocolError(f"cache {number} is cut to {operation.rows}", expected="one length")
                self.cut(number, operation.rows[0])
            case "trim":
                self._trim(number, operation.rows, held)
            case "free":
                _take_sessions(self._entry(number), ended, kept)
                del self._entries[number]

    def _trim(self, number: int, counts: Sequence[int], held: Mapping[int, int]) -> None:
        entry, step = self.batch(number), self._verified.get(number)
        lengths = [held.get(session, 0) for session in entry.sessions]
        fits = len(counts) == entry.rows and all(count <= most for count, most in zip(counts, lengths, strict=True))
        can_drop = max(counts, default=0) < step.tokens if step else is_truncatable(entry.distinct)
        if not fits or entry.prepared or not can_drop:
            raise ProtocolError(
                f"rows of {lengths} tokens drop the last {list(counts)}", expected="tokens that they hold"
            )
        if step:
            step.replay(step.tokens - counts[0])
        for own in entry.distinct:
            if len(set(counts)) == 1:
                _drop_keys(own, counts[0])
            else:  # rejected tokens become padding on the left
                own.prepare(right_padding=list(counts))
                own.finalize()

    def _add(self, number: int, entry: Entry) -> None:
        if number in self._entries or number == 0 or len(self._entries) >= self._max_entries:
            raise ProtocolError(
                f"a new cache {number} in addition to {len(self._entries)}",
                expected=f"an unused number, and at most {self._max_entries} caches",
            )
        self._check_rows(entry.rows)
        self._entries[number] = entry

    def _check_rows(self, rows: int) -> None:
        if rows > self._max_rows:
            raise ProtocolError(f"a batch of {rows} rows", expected=f"at most the {self._max_rows} of the placement")

    def _entry(self, number: int) -> Entry:
        if number not in self._entries:
            raise ProtocolError(f"cache {number} does not exist", expected="an existing cache")
        return self._entries[number]

    def _source(self, operation: CacheOperation) -> Entry:
        if len(operation.sources) != 1:
            raise ProtocolError(f"{operation.kind} from {len(operation.sources)} caches", expected="one")
        return self._entry(operation.sources[0])


def _as_entry(full: Cache) -> Entry:
    """A model's own list of caches, in which foreign layers' places alias others."""
    places: dict[int, int] = {}
    distinct: list[Any] = []
    for cache in full:
        if id(cache) not in places:
            places[id(cache)] = len(distinct)
            distinct.append(cache)
    return Entry(distinct, [places[id(cache)] for cache in full])


def cut_entry(entry: Entry, length: int, fresh: Callable[[], Entry]) -> None:
    """Truncate a cache of one sequence. The caller has checked that this is possible; to 0 it always is."""
    if length == entry.length:
        return
    if length == 0:
        entry.distinct = fresh().distinct
    for own in entry.distinct:
        if length:
            own.trim(entry.length - length)
    entry.length = length


_PLAIN = (caches.KVCache, caches.RotatingKVCache, caches.BatchKVCache, caches.BatchRotatingKVCache)
"""Caches of keys and values by position. A recurrent state (`ArraysCache`) belongs to the position that its session has
reached and cannot be truncated."""


_TRIMMABLE = (caches.KVCache, caches.BatchKVCache)
"""Those that can drop the last tokens at any length."""


def is_truncatable(cache: Cache) -> bool:
    """Whether all caches can drop any number of their last tokens at any time."""
    return all(type(own) in _TRIMMABLE for own in cache)


def _unwrap_windows(cache: Cache) -> None:
    """Put the sliding windows of a batch in temporal order, before a step of several tokens.

    For a wrapped one, mlx-lm's mask has one token of padding too many. It would hide the first token of a short session that has
    shared its batch with a longer one.
    """
    for part in (part for own in cache for part in parts_of(own)):
        if type(part) is caches.BatchRotatingKVCache:
            window: Any = part
            window._temporal_order()  # noqa: SLF001 - mlx-lm has no public way


def _drop_keys(cache: Any, count: int) -> None:
    """Drop the keys and values of the last `count` tokens. A sliding window must have got them in a step of several."""
    for part in parts_of(cache):
        if type(part) not in _PLAIN or part.empty():
            continue
        part.trim(count)
        if hasattr(part, "max_size"):  # a window takes the length of its arrays for its content
            end = part.keys.shape[2] - count
            part.keys, part.values = part.keys[..., :end, :], part.values[..., :end, :]


def parts_of(cache: Any) -> Sequence[Any]:
    """The caches in a `CacheList`, or the cache itself."""
    return cache.caches if isinstance(cache, caches.CacheList) else (cache,)


def _is_plain(cache: Any) -> bool:
    return all(type(part) in _PLAIN for part in parts_of(cache))


def _has_room(part: Any) -> bool:
    """Whether one more token leaves the shapes of a cache as they are. False for unknown kinds."""
    if type(part) not in _PLAIN:
        return type(part) is caches.ArraysCache
    if part.empty():  # its layer reads the keys of another
        return True
    capacity, window = part.keys.shape[2], getattr(part, "max_size", math.inf)
    return capacity == window or part.size() < capacity < window


def _with_keys_of(other: Any, cache: Any) -> Any:
    """A copy of `cache` with the keys and values of `other`; None: without any."""
    if isinstance(cache, caches.CacheList):
        others = [None] * len(cache.caches) if other is None else other.caches
        return caches.CacheList(*map(_with_keys_of, others, cache.caches))
    copied = object.__new__(type(cache))
    for name, content in vars(cache).items():
        setattr(copied, name, getattr(other, name, None) if name in ("keys", "values") else _copied(content))
    return copied


def _filter(cache: Any, rows: Sequence[int]) -> None:
    """Keep only `rows`. mlx-lm drops their common padding with a view, which would keep its memory."""
    cache.filter(list(rows))
    for part in parts_of(cache):
        if type(part) is caches.BatchKVCache and not part.empty():
            batch: Any = part
            batch.keys, batch.values = mx.contiguous(batch.keys), mx.contiguous(batch.values)


def _can_extract_rows(cache: Any) -> bool:
    """Whether rows can be extracted: only from known classes, and only if all their arrays are filled."""
    return all(
        (type(part) in _PLAIN and not part.empty())
        or (type(part) is caches.ArraysCache and all(array is not None for array in part.cache))
        for part in parts_of(cache)
    )


def _take_sessions(
    entry: Entry, positions: Mapping[int, int], found: dict[int, Entry], left: Sequence[int] = ()
) -> bool:
    """Take the caches of sessions out of an entry.

    Args:
        entry: the entry; it cannot be used afterwards if no rows are `left`.
        positions: the sessions, each with the number of tokens that its caches must contain.
        found: gets the caches of one sequence, by session. Sessions are missing if their caches contain another number of
            tokens or cannot be extracted from a batch.
        left: rows that stay in the entry.

    Returns:
        Whether the entry's caches have only the rows `left` now; otherwise it is unchanged.
    """
    rows = [
        row
        for row, number in enumerate(entry.sessions)
        if row not in left and number in positions and number not in found
    ]
    is_empty = all(own.empty() for own in entry.distinct)
    if not rows or is_empty or (entry.is_merged and not all(_can_extract_rows(own) for own in entry.distinct)):
        return False
    if not entry.batched:
        singles = [entry]
    else:
        plain = all(_is_plain(own) for own in entry.distinct)
        if entry.prepared and (left or set(entry.prepared) != {entry.prepared_run} or not plain):
            return False  # the announced tokens have run in part, and only mlx-lm knows where each row's padding is
        singles = _extract_rows(entry, rows, left) if entry.is_merged else [replace(entry, batched=False)]
        for single in singles:
            position = positions[single.sessions[0]]
            parts = [part for cache in single.distinct for part in parts_of(cache)]
            single.length = position if all(getattr(part, "offset", position) == position for part in parts) else -1
    found.update({one.sessions[0]: one for one in singles if one.length == positions[one.sessions[0]]})
    return True


def _extract_rows(entry: Entry, rows: Sequence[int], left: Sequence[int]) -> list[Entry]:
    """Extract `rows` of a batch as caches of one sequence. Of its other rows, only those `left` stay."""
    singles = [Entry([], entry.pattern, sessions=[entry.sessions[row]]) for row in rows]
    for place, own in enumerate(entry.distinct):
        if entry.prepared:
            own.finalize()
        source = _with_keys_of(own, entry.ahead.before[place]) if entry.ahead else own
        taken = [source.extract(row) for row in rows]
        del source
        for part in (part for single in taken for part in parts_of(single) if isinstance(part, caches.ArraysCache)):
            # A view would hold the states of all rows.
            part.cache = [None if array is None else mx.contiguous(array) for array in part.cache]
        mx.eval([array for single in taken for array in arrays_in(state_of(single))])
        # Layer by layer, so that at most one layer is in memory twice.
        if left:
            _filter(own, left)
            mx.eval(list(arrays_in(state_of(own))))
        else:
            entry.distinct[place] = None
        for single, cache in zip(singles, taken, strict=True):
            single.distinct.append(cache)
    return singles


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
