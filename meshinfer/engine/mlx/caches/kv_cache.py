"""A stage's table of KV caches, and the batch operations (the cache log) that the first stage issues for them.

The first stage lays out the padded batches (`pipeline.scheduling.batching`). Operations on them travel with the next
step (`wire.steps.CacheOperation`). Every stage, including the first, applies the same operations in the same order to
its own caches, so all stages agree on rows and lengths.

MLX does not check indices: a row that does not exist would be read out of bounds. So each operation is checked here
against the table before MLX runs it.

Rejected draft tokens are rolled back by a `trim`, which must directly follow their step unless all layers have full
attention. Keys and values are truncated. This also works for a sliding window, because it keeps its earlier tokens
during a multi-token step. Recurrent states are replayed (`engine.mlx.drafting.recurrences`).

A session's cache that was extracted from its batch (`engine.mlx.caches.cache_entry`) can be added again under a new
number and join a batch.
"""

from __future__ import annotations

import copy
from collections.abc import Collection, Generator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from itertools import zip_longest

import mlx.core as mx

from meshinfer.base.errors import ProtocolError
from meshinfer.engine.mlx.caches.cache_entry import Entry, as_entry, cut_entry, take_sessions
from meshinfer.engine.mlx.caches.cache_parts import (
    drop_keys,
    filter_rows,
    is_truncatable,
    move_padding_left,
    unwrap_windows,
)
from meshinfer.engine.mlx.drafting.recurrences import RecordedStep
from meshinfer.engine.mlx.machine.platform import uses_gpu_path
from meshinfer.engine.mlx.stage import Cache, Stage
from meshinfer.wire.steps import CacheOperation


class CacheTable:
    """A stage's live KV caches, by the numbers that the first stage assigned to them."""

    def __init__(self, stage: Stage, max_rows: int) -> None:
        self._stage = stage
        self._merges = stage.structure.batches
        self._max_rows = max_rows if self._merges else 1
        # Allow several caches per row: each waiting session has its own, running sessions share a batch's, and a batch
        # exists twice while it is being split.
        self._max_entries = 4 * max_rows + 8
        self._entries: dict[int, Entry] = {}
        self._defers_trims = uses_gpu_path()
        """Whether trims are evaluated lazily with the next step, which avoids waiting for the device once for each layer."""
        self._verified: dict[int, RecordedStep] = {}
        """The speculative step that can still be rolled back, by cache number.

        At most one is kept, because it holds recurrent states.
        """

    @property
    def count(self) -> int:
        return len(self._entries)

    @property
    def rows(self) -> int:
        """Number of sequences in batches."""
        return sum(entry.rows for entry in self._entries.values() if entry.batched)

    @property
    def size_bytes(self) -> int:
        """Size of the KV caches of this stage's own layers, excluding the stand-ins for other stages' layers."""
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
        """Map each session to the number that identifies its cache."""
        return {session: number for number, entry in self._entries.items() for session in entry.sessions}

    def of_session(self, session: int) -> Entry:
        return self._entry(self.caches_by_session().get(session, 0))

    def clear(self) -> None:
        self._entries.clear()
        self._verified.clear()

    def cache_for(self, number: int, sessions: Sequence[int]) -> Cache:
        """The cache for a step of `sessions`.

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
        """Wrap a step on a batch, so that its `draft_tokens` can be rolled back afterwards."""
        self._verified.pop(number, None)
        entry, recurrences = self._entry(number), self._stage.recurrences
        if not draft_tokens or recurrences is None or is_truncatable(entry.distinct):
            yield
            return
        self._verified.clear()
        entry.rewind()
        unwrap_windows(entry.distinct)
        with recurrences.record(entry.distinct, 1 + draft_tokens) as step:
            yield
        self._verified[number] = step

    @contextmanager
    def padded(self, number: int, counts: Sequence[int], length: int) -> Generator[None]:
        """Wrap a step whose rows have `counts` tokens and are padded to `length`, so that the caches skip the padding."""
        if min(counts) == length:
            yield
            return
        entry = self.batch(number)
        if entry.rows != len(counts):
            raise ProtocolError(f"a step of {len(counts)} rows on cache {number}", expected=f"{entry.rows}")
        padding = [length - count for count in counts]
        for own in entry.distinct:
            own.prepare(lengths=list(counts), right_padding=padding)
        yield
        for own in entry.distinct:
            move_padding_left(own, padding)
            mx.eval(self._stage.state_arrays([own]))

    def ran(self, number: int, sessions: Sequence[int]) -> None:
        """Record that a step of `sessions` ran on a batch."""
        self._entry(number).sessions = list(sessions)

    # --- resumed sessions -----------------------------------------------------------------------

    def fresh(self) -> Entry:
        """Create an empty cache for one sequence, without adding it to the table."""
        return as_entry(self._stage.make_cache())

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

    def take_apart(self, positions: Mapping[int, int]) -> dict[int, Entry]:
        """Split the table into one cache per session, and empty it.

        Args:
            positions: for each session, the number of tokens that its caches must contain.

        Returns:
            The caches by session. Sessions are missing if their caches contain another number of tokens or cannot be
            extracted from a batch. Unverified draft tokens are rolled back if that would be impossible
            later, so a cache may be shorter than its entry in `positions`.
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
            take_sessions(entry, positions, found)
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
            # Undo any step that was run ahead, except for a filter: its remaining rows can still use that step.
            if operation.kind != "filter":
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
        # Evaluate the changed caches immediately, because a lazy `filter` keeps the dropped rows in memory. Do one
        # layer at a time across all caches, so that splitting a batch frees each layer before the next is copied.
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
                self._add(number, as_entry(self._stage.make_cache()))
            case "merge":
                sources = [self._entry(source) for source in operation.sources]
                if not sources or any(source.batched for source in sources):
                    raise ProtocolError(f"cache {number} cannot be merged from {operation.sources}")
                if self._merges:
                    merged = [same[0].merge(list(same)) for same in zip(*(s.distinct for s in sources), strict=True)]
                elif len(sources) == 1:  # The model cannot batch, so a batch of one uses the single-sequence cache.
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
                if source is entry or not source.batched:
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
                if self._merges and not take_sessions(entry, ended, kept, operation.rows):
                    for own in entry.distinct:
                        filter_rows(own, operation.rows)
                if entry.ahead:
                    entry.ahead.rows = [entry.ahead.rows[row] for row in operation.rows]
                    for own in entry.ahead.before if self._merges else ():
                        own.filter(list(operation.rows))
                entry.rows = len(operation.rows)
                entry.sessions = [entry.sessions[row] for row in operation.rows]
            case "cut":
                if len(operation.rows) != 1:
                    raise ProtocolError(f"cache {number} is cut to {operation.rows}", expected="one length")
                self.cut(number, operation.rows[0])
            case "trim":
                self._trim(number, operation.rows, held)
            case "free":
                take_sessions(self._entry(number), ended, kept)
                del self._entries[number]

    def _trim(self, number: int, counts: Sequence[int], held: Mapping[int, int]) -> None:
        entry, step = self.batch(number), self._verified.get(number)
        lengths = [held.get(session, 0) for session in entry.sessions]
        fits = len(counts) == entry.rows and all(count <= most for count, most in zip(counts, lengths, strict=True))
        can_drop = max(counts, default=0) < step.tokens if step else is_truncatable(entry.distinct)
        if not fits or not can_drop:
            raise ProtocolError(
                f"rows of {lengths} tokens drop the last {list(counts)}", expected="tokens that they hold"
            )
        if step:
            step.replay(step.tokens - counts[0])
        for own in entry.distinct:
            if len(set(counts)) == 1:
                drop_keys(own, counts[0])
            else:  # the rows drop different counts, so turn the rejected tokens into left padding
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
