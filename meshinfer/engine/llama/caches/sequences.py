"""The KV caches of a stage's sessions and prefix cache, as sequences of one llama.cpp context.

A context allocates all its KV cells up front. It has few sequence ids, because each id needs memory for a recurrent
state or a sliding window. A cache moves between these states:

    empty ──a step──▶ in the context ──its id or cells are needed──▶ parked in RAM ──no room there──▶ lost
                            ▲                                             │
                            └───────────────a session uses it─────────────┘

Caches without a session (detached caches) are evicted, the least recently used first. So the prefix cache never keeps a
session from running. A copied cache shares its full-attention cells with the original.

On Vulkan, each step builds and uploads a mask over idle caches too. Once that has cost as much as moving them out and
back, they are parked, if the RAM is free.
"""

from __future__ import annotations

import itertools
import weakref
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, replace

from meshinfer.base.errors import ProtocolError
from meshinfer.engine.interface.arrays import Array
from meshinfer.engine.llama.caches.state_format import State
from meshinfer.engine.llama.context import Context
from meshinfer.engine.llama.library import failure
from meshinfer.engine.llama.micro_batches import ImageBatch
from meshinfer.engine.llama.range_context import Logits
from meshinfer.planning.model_card import MTP_SESSIONS, RECORDED_TOKENS
from meshinfer.system.hardware.memory import available_bytes

_MASK_BYTES = 2


@dataclass(frozen=True, slots=True, weakref_slot=True, eq=False)
class StateSnapshot:
    """The recurrent states and sliding windows of a sequence. Implements `engine.interface.caches.Snapshot`."""

    length: int
    state: State

    @property
    def size_bytes(self) -> int:
        return len(self.state)

    def restore(self, cache: KvSequence) -> None:
        cache.table.go_back(cache, self.length, self)


@dataclass(frozen=True, slots=True, eq=False)
class _Parked:
    state: State
    cells: int
    """Length of the sequence saved in `state`. The cache may have been truncated since it was saved."""
    snapshot: StateSnapshot | None = None
    """Snapshot to restore when the sequence is loaded back into the context."""
    is_charged: bool = True
    """False if it left the pool only for speed. It then still counts as in the pool, whose size limits such caches."""


@dataclass(slots=True, weakref_slot=True, eq=False)
class KvSequence:
    """The KV cache of one sequence. Implements `engine.interface.caches.SequenceCache`."""

    table: SequenceTable
    length: int = 0
    seq_id: int | None = None
    parked: _Parked | None = None
    is_attached: bool = False
    used_at: int = 0
    current: weakref.ref[StateSnapshot] | None = None
    """A snapshot since which the cache has not changed."""

    @property
    def lowest(self) -> int:
        return 0 if self.table.context.traits.is_truncatable_at(self.length) else self.length

    @property
    def size_bytes(self) -> int:
        return len(self.parked.state) if self.parked and self.parked.is_charged else 0

    def copy(self) -> KvSequence:
        return self.table.copy(self)

    def shorten(self, length: int) -> None:
        if length and not self.lowest <= length <= self.length:
            raise ProtocolError(
                f"a KV cache is cut to {length} tokens", expected=f"0, or {self.lowest} to {self.length}"
            )
        self.table.go_back(self, length)


class SequenceTable:
    """Allocates the sequence ids and cells of a context to KV caches.

    Args:
        context: a llama.cpp context whose sequence ids are all unused.
        make_room: tries to free the given bytes of RAM for an evicted cache, and returns whether it succeeded.
        on_lost: called with a detached cache whose contents were dropped for lack of memory.
    """

    def __init__(
        self,
        context: Context,
        make_room: Callable[[int], bool] = lambda _: False,
        on_lost: Callable[[KvSequence], None] = lambda _: None,
    ) -> None:
        self.context = context
        self._make_room, self._on_lost = make_room, on_lost
        self._holders: dict[int, weakref.ref[KvSequence]] = {}
        """The cache that holds each sequence id.

        Ids of garbage-collected caches are freed before the next allocation.
        """
        self._clock = itertools.count(1)
        self._pinned: KvSequence | None = None
        self._pinned_length = 0
        self._masked_bytes, self._next_parking_bytes = 0, 0
        """The masks over idle caches since a cache last entered the context, and when to consider parking again."""
        self.verified: dict[KvSequence, range] = {}
        """The caches whose latest step can still be truncated, oldest first, with its places in the record (`verify`)."""
        self.spilled: StateSnapshot | None = None
        """The state that `pin_window` preserved, if it was moved to RAM to free the spare sequence id.

        Block export and import need that id.
        """

    def run(
        self,
        caches: Sequence[KvSequence],
        tokens: Array,
        hidden: Array | None,
        logits: Logits,
        images: ImageBatch | None = None,
        counts: Sequence[int] = (),
    ) -> Array:
        """Run the layers on one row for each cache, as `RangeContext.run` does."""
        self.prepare(caches, sum(counts) or tokens.size)
        seq_ids = [cache.seq_id for cache in caches if cache.seq_id is not None]
        results = self.context.run(
            seq_ids, [cache.length for cache in caches], tokens, hidden, logits=logits, images=images, counts=counts
        )
        for row, cache in enumerate(caches):
            cache.length += counts[row] if counts else tokens.shape[1]
        return results

    def prepare_decode(
        self, caches: Sequence[KvSequence], images: ImageBatch | None
    ) -> Callable[[list[int]], Array] | None:
        """Prepare the next decode step of caches that have just run, as `RangeContext.prepare_decode` does.

        None if the pool is full. The scheduler then preempts a session, so this step never comes.
        """
        if any(cache.seq_id is None for cache in caches) or not self._free_cells(len(caches), caches):
            return None
        self.prepare(caches, len(caches))
        seq_ids = [cache.seq_id for cache in caches if cache.seq_id is not None]
        if (submit := self.context.prepare_decode(seq_ids, [cache.length for cache in caches], images)) is None:
            return None

        def run(tokens: list[int]) -> Array:
            results = submit(tokens)
            for cache in caches:
                cache.length += 1
            return results

        return run

    def verify(
        self, caches: Sequence[KvSequence], tokens: Array, hidden: Array | None, images: ImageBatch | None
    ) -> Array:
        """Run a speculative step that `go_back` can truncate once. Any other use of a cache confirms its draft tokens.

        So does a lack of room in the record. The scheduler keeps only as many draft tokens in flight as fit.
        """
        self.prepare(caches, tokens.size)
        while (first := self._free_place(tokens.size)) is None:
            self.confirm([next(iter(self.verified))])
        seq_ids, count = [cache.seq_id for cache in caches if cache.seq_id is not None], tokens.shape[1]
        results = self.context.run(seq_ids, [each.length for each in caches], tokens, hidden, "all", images, (), first)
        for rank, cache in enumerate(sorted(caches, key=lambda cache: cache.seq_id or 0)):
            cache.length += count
            self.verified[cache] = range(first + rank * count, first + (rank + 1) * count)
        return results

    def _free_place(self, tokens: int) -> int | None:
        for first in range(0, RECORDED_TOKENS - tokens + 1, RECORDED_TOKENS // MTP_SESSIONS):
            if all(each.stop <= first or first + tokens <= each.start for each in self.verified.values()):
                return first
        return None

    def confirm(self, caches: Iterable[KvSequence]) -> None:
        """Make the tokens that `verify` has run final."""
        for cache in [each for each in caches if each in self.verified]:
            self._commit(cache, cache.length)

    def _commit(self, cache: KvSequence, length: int) -> None:
        recorded = self.verified.pop(cache)
        assert cache.seq_id is not None
        self.context.commit(cache.seq_id, recorded[: len(recorded) - (cache.length - length)], length)
        cache.length = length

    def prepare(self, caches: Collection[KvSequence], tokens: int) -> None:
        """Load `caches` into the context, and free enough cells for `tokens` more tokens."""
        now = next(self._clock)
        self.confirm(caches)
        if self.context.layers.masks_pool and self._pinned is None:
            self._park_masked(caches, tokens)
        for cache in caches:
            cache.used_at, cache.current = now, None
            if cache.seq_id is None:
                self._load(cache, caches)
        self._require_cells(tokens, caches)

    def _park_masked(self, running: Collection[KvSequence], tokens: int) -> None:
        """Park the idle caches if it pays. The running ones are moved too, because the mask ends at the last used cell."""
        idle = [each for each in self._in_context() if not (each.is_attached or each in running)]
        self._masked_bytes += _MASK_BYTES * tokens * sum(each.length for each in idle)
        if self._masked_bytes <= self._next_parking_bytes:
            return
        moved = {each: each.seq_id for each in (*idle, *running) if each.length and each.seq_id is not None}
        size_bytes = sum(map(self.context.saved_bytes, moved.values()))
        self._next_parking_bytes = max(size_bytes, 2 * self._masked_bytes)
        if self._masked_bytes >= size_bytes and 2 * size_bytes <= available_bytes():
            for cache, seq_id in moved.items():
                cache.parked = _Parked(self.context.save(seq_id), cache.length, is_charged=False)
                self._release(cache)

    def go_back(self, cache: KvSequence, length: int, snapshot: StateSnapshot | None = None) -> None:
        """Truncate a cache to `length`. Recurrent states and sliding windows are restored from `snapshot`, if given."""
        cache.current = None
        if length and cache in self.verified:
            self._commit(cache, cache.length if snapshot else length)
        if not length:
            self._release(cache)
            cache.parked = None
        elif cache.parked:
            cache.parked = replace(cache.parked, snapshot=snapshot or cache.parked.snapshot)
        elif cache.seq_id is not None and length < cache.length:
            self._cut(cache.seq_id, length, snapshot)
        cache.length = length

    def copy(self, source: KvSequence) -> KvSequence:
        copy = KvSequence(self, source.length, parked=source.parked, used_at=next(self._clock))
        if source.seq_id is None:
            return copy
        self.confirm([source])
        # Give the copy its own sliding-window cells, because llama.cpp does not recycle shared cells once they fall out
        # of the window.
        own_cells = min(source.length, self.context.traits.window_tokens)
        seq_id = self._free_id([source]) if not own_cells or self._free_cells(own_cells, [source]) else None
        # No id is free, so evict the original and give the copy its id and cells.
        if seq_id is None and not source.is_attached:
            seq_id = source.seq_id
            self._park(source, keeps_cells=True)
        elif seq_id is None:
            copy.parked = _Parked(self.context.save(source.seq_id), source.length)
            return copy
        else:
            self.context.share(source.seq_id, seq_id)
            if not self.context.traits.is_truncatable:
                self._restore(seq_id, self.context.save(source.seq_id, only_state=True))
        self._hold(copy, seq_id)
        return copy

    def snapshot(self, cache: KvSequence) -> StateSnapshot:
        self.prepare([cache], 0)
        assert cache.seq_id is not None
        snapshot = StateSnapshot(cache.length, self.context.save(cache.seq_id, only_state=True))
        cache.current = weakref.ref(snapshot)
        return snapshot

    def saved_range(self, cache: KvSequence, start: int, end: int) -> State:
        """Serialise at least the positions `[start, end)` of a cache, without moving any cache or marking it used."""
        if cache.parked:
            return cache.parked.state
        assert cache.seq_id is not None
        self._free_scratch_id()
        return self.context.save_range(cache.seq_id, start, end)

    def saved_state(self, cache: KvSequence) -> tuple[State, bool]:
        """Serialise a cache's recurrent states and sliding windows.

        The flag is True if the result holds only those, and False if it holds the whole sequence.
        """
        if parked := cache.parked:
            return (parked.snapshot.state, True) if parked.snapshot else (parked.state, False)
        if snapshot := cache.current and cache.current():  # a second copy would stop a GPU for 20 ms
            return snapshot.state, True
        assert cache.seq_id is not None
        self.confirm([cache])
        return self.context.save(cache.seq_id, only_state=True), True

    def append(self, cache: KvSequence, state: State, length: int) -> None:
        """Extend a cache to `length` tokens by the cells in `state`. Raises ProtocolError if the pool is too small."""
        if length > self.context.size.cells:
            raise ProtocolError(f"a KV cache of {length} tokens", expected=f"at most {self.context.size.cells}")
        self.prepare([cache], length - cache.length)
        assert cache.seq_id is not None
        self._free_scratch_id()
        if not self.context.append(cache.seq_id, state):
            raise failure("llama.cpp cannot load a block", ProtocolError)
        cache.length = length

    def pin_window(self, cache: KvSequence | None) -> None:
        """Preserve the cache's current sliding windows and recurrent states until the next call, for a rollback.

        They are shared with a spare sequence id rather than copied. llama.cpp would otherwise recycle cells that fall
        out of the window, and overwrite the recurrent state.
        """
        spare_id, traits = self.context.size.sequences, self.context.traits
        if self._pinned is not None:
            self.context.remove(spare_id)
        self._pinned, self.spilled = cache, None
        if cache is None or cache.seq_id is None:
            return
        self._pinned_length = cache.length
        if traits.window_tokens:
            self.context.share(cache.seq_id, spare_id, max(0, cache.length - traits.window_tokens))
        if traits.has_state:
            self.context.share_state(cache.seq_id, spare_id)

    def restore_pinned(self) -> None:
        """Roll the pinned cache back to the position at which it was pinned. Requires recurrent states."""
        cache = self._pinned
        assert cache is not None
        assert cache.seq_id is not None
        if self.spilled is None:
            self.context.share_state(self.context.size.sequences, cache.seq_id)
        self.go_back(cache, self._pinned_length, self.spilled)
        self.pin_window(None)

    def _free_scratch_id(self) -> None:
        """Free the spare sequence id by moving a pinned recurrent state to RAM.

        Block export and import use the same id as scratch space. Such conflicts are rare, and a second spare id would
        cost the device memory of another recurrent state.
        """
        if self._pinned is not None and self.spilled is None and self.context.traits.has_state:
            spare_id = self.context.size.sequences
            self.spilled = StateSnapshot(self._pinned_length, self.context.save(spare_id, only_state=True))
            self.context.remove(spare_id)

    def replace_context(self, make: Callable[[], Context], free_bytes: int) -> None:
        """Replace the context and move over the caches that fit, using at most `free_bytes` of RAM meanwhile."""
        self.pin_window(None)
        self.confirm(self.verified)
        moving: list[KvSequence] = []
        for cache in sorted(self._in_context(), key=lambda cache: -cache.used_at):
            assert cache.seq_id is not None
            if (size_bytes := self.context.saved_bytes(cache.seq_id)) <= free_bytes:
                free_bytes -= size_bytes
                cache.parked, cache.seq_id = _Parked(self.context.save(cache.seq_id), cache.length), None
                moving.append(cache)
            else:
                self._lose(cache)
        self._holders.clear()
        self.context.close()
        self.context = make()
        cells = self.context.size.cells
        for cache in moving[: self.context.size.sequences]:
            if cache.length <= cells:
                cells -= cache.length
                self._load(cache, moving)

    def fits(self, cache: KvSequence) -> bool:
        """Whether the cache fits this context's pool. A cache saved from a larger context may not."""
        return cache.parked is None or cache.parked.cells <= self.context.size.cells

    def _load(self, cache: KvSequence, spared: Collection[KvSequence]) -> None:
        parked = cache.parked
        if parked:
            self._require_cells(parked.cells, spared)
        seq_id = self._free_id(spared, of_sessions=True)
        if seq_id is None:
            raise ProtocolError(f"a step of more than {self.context.size.sequences} sessions")
        if parked:
            if not self.context.load(seq_id, parked.state):
                raise failure("llama.cpp cannot load a KV cache that it has saved")
            if cache.length < parked.cells:
                self._cut(seq_id, cache.length, parked.snapshot)
        cache.parked = None
        self._hold(cache, seq_id)

    def _cut(self, seq_id: int, length: int, snapshot: StateSnapshot | None) -> None:
        if snapshot:
            self._restore(seq_id, snapshot.state)
        if not self.context.remove(seq_id, length):
            raise failure(f"llama.cpp cannot truncate a KV cache to {length} tokens")

    def _restore(self, seq_id: int, state: State) -> None:
        if not self.context.load(seq_id, state, only_state=True):
            raise failure("llama.cpp cannot restore a snapshot")

    def _require_cells(self, cells: int, spared: Collection[KvSequence]) -> None:
        if not self._free_cells(cells, spared, of_sessions=True):
            raise ProtocolError(f"a step beyond the KV pool of {self.context.size.cells} tokens")

    def _free_cells(self, cells: int, spared: Collection[KvSequence], *, of_sessions: bool = False) -> bool:
        """Evict caches until `cells` cells are free. Returns False if that is impossible.

        Shared cells count once for each cache, as they do in the prefix cache.
        """
        while sum(cache.length for cache in self._in_context()) + cells > self.context.size.cells:
            if (cache := self._eviction_victim(spared, of_sessions=of_sessions)) is None:
                return False
            self._park(cache)
        return True

    def _free_id(self, spared: Collection[KvSequence], *, of_sessions: bool = False) -> int | None:
        if len(self._in_context()) >= self.context.size.sequences:
            if (cache := self._eviction_victim(spared, of_sessions=of_sessions)) is None:
                return None
            self._park(cache)
        return next(seq_id for seq_id in itertools.count() if seq_id not in self._holders)

    def _eviction_victim(self, spared: Collection[KvSequence], *, of_sessions: bool) -> KvSequence | None:
        """Choose the cache to evict: the least recently used, preferring caches without a session.

        `of_sessions` allows evicting a session's cache. That is needed only briefly, when this stage's prefix cache hit
        is longer than the scheduler accounted for.
        """
        others = (cache for cache in self._in_context() if cache not in (*spared, self._pinned, *self.verified))
        movable = (cache for cache in others if of_sessions or not cache.is_attached)
        return min(movable, key=lambda cache: (cache.is_attached, cache.used_at), default=None)

    def _in_context(self) -> list[KvSequence]:
        caches: list[KvSequence] = []
        for seq_id, holder in list(self._holders.items()):
            if (cache := holder()) is None:
                self.context.remove(seq_id)
                del self._holders[seq_id]
            else:
                caches.append(cache)
        return caches

    def _park(self, cache: KvSequence, *, keeps_cells: bool = False) -> None:
        seq_id = cache.seq_id
        assert seq_id is not None
        if cache.length and (cache.is_attached or self._make_room(self.context.saved_bytes(seq_id))):
            cache.parked = _Parked(self.context.save(seq_id), cache.length)
        if keeps_cells:
            cache.seq_id = None
        self._release(cache)
        if cache.length and not cache.parked:
            self._lose(cache)

    def _lose(self, cache: KvSequence) -> None:
        self.go_back(cache, 0)
        self._on_lost(cache)

    def _hold(self, cache: KvSequence, seq_id: int) -> None:
        cache.seq_id, self._holders[seq_id] = seq_id, weakref.ref(cache)
        if cache.length:
            self._masked_bytes = self._next_parking_bytes = 0

    def _release(self, cache: KvSequence) -> None:
        self.verified.pop(cache, None)
        if cache.seq_id is not None:
            self.context.remove(cache.seq_id)
            del self._holders[cache.seq_id]
            cache.seq_id = None
