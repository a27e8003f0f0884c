"""The prefix cache in memory: it keeps sessions' KV caches for a chat's next turn, or to resume after a failover.

    started ──▶ running ──ended, or the pipeline broke──▶ kept ──memory is needed──▶ dropped
                   ▲                                       │
                   └──a session starts with these tokens───┘

A running session has a *trace*: the tokens whose keys and values are in its caches, and the stage's outputs for them (a
*replay log*), which a replaced later stage may need. When the session stops, its KV cache becomes an *entry*, which is
looked up by tokens and cache salt. The log is retained only if the pipeline broke, or if the session ended while it was
being resumed. So a reopened session, the next turn of its chat and another prompt with the same beginning are all
served in one way: the caches are valid up to the first token that differs. Caches that cannot be truncated are valid up
to their latest snapshot before that token (`pipeline.caching.snapshots`). Snapshots never change, so sessions and
entries share them.

**Memory** stays within what was reserved for the placement. Running sessions have priority. Each is counted at the
length of the longest session in its micro-batch, because of padding. The prefix cache and replay logs use the rest.
When that is full, data is evicted in this order:

1. For models with snapshots: the beginnings of logs, which may be larger than their KV caches, and low-value snapshots.
2. Caches of ended sessions, the least recently used first. A cache loses only its end, if it can be truncated or has a snapshot.
3. Logs, the longest first. A log loses its beginning, which a KV replica on disk makes redundant. Without a replica, this stage
   computes the session again if the next stage is lost.
4. The remaining snapshots, the least valuable first.
5. Caches of interrupted sessions, which their origins are about to reopen: only if running sessions need their slots or
   their tokens.

A log is *promised* once it has been reported to the first stage as replayable. It then stays until its session has
joined the batch. The log fitted within the memory limit when it was promised, but other logs can grow meanwhile, by at
most one step's outputs per turn. The limit can therefore be exceeded, though never by more than the size of the
promised logs. The next step after the session has joined restores the limit. Promised snapshots are also protected from
eviction.

An engine may allocate its whole KV pool at once. Entries in that pool count as 0 bytes, and are limited only by the
pool's free tokens. Logs, snapshots and entries that the engine has moved out of the pool need other memory. They share
the budget `bytes_beside_pool`, and are evicted in the order above.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from meshinfer.base.errors import ProtocolError
from meshinfer.base.ids import SessionId
from meshinfer.base.sequences import shared_length
from meshinfer.engine.interface.caches import SequenceCache, Snapshot
from meshinfer.pipeline.caching.block_reader import DiskLookup
from meshinfer.pipeline.caching.replay_log import ReplayLog
from meshinfer.pipeline.caching.snapshots import LEAST_SHARED_TOKENS, MAIN_SNAPSHOTS, MOST_SNAPSHOTS
from meshinfer.prefix_cache.blocks import without_chat
from meshinfer.wire.images import PromptImage
from meshinfer.wire.steps import SessionStart

HOLD_SECONDS = 3.0
"""How long after a failover the slots of interrupted sessions stay reserved.

Their origins wait up to a second before they retry, and then have to connect. If such a session's client has
disconnected, a new request may wait this long for the slot.
"""

_LEAST_EVICTED_PART = 4
"""Eviction truncates a cache entry by at least 1/4, because each truncation copies the remainder."""

_LAST_SNAPSHOTS = 2
"""Eviction leaves a cache entry this many snapshots (after the prompt and the system prompt), and then truncates it."""

_LOG_ENDS_PART = 8
"""For models with state snapshots, 1/8 of the prefix cache's memory is kept for the newest logged activations.

Without these activations to replay, a failover must recompute from the latest snapshot.
"""


@dataclass(slots=True)
class Trace:
    """The state of one running session on this stage."""

    session_id: SessionId
    computed_before: bool = False
    """Whether the session resumes after generating tokens, so that all its initial tokens were computed before."""
    tokens: list[int] = field(default_factory=list[int])
    """The tokens whose keys and values are in the session's KV cache."""
    log: ReplayLog | None = None
    """This stage's output activations for `tokens` or a suffix of them. None on the last stage, or after eviction."""
    promised: bool = False
    """Whether this stage has told the first stage that it can resend the session's logged activations (`log`).

    The log is then protected from eviction until the session joins the batch.
    """
    batch: int = 0
    """Id of the batched KV cache that holds this session, or 0 if it has not joined a batch yet.

    All sessions in one batch are padded to the longest.
    """
    wanted_snapshots: Sequence[int] = ()
    """The token positions at which the session takes state snapshots, the most likely to be reused first."""
    snapshots: dict[int, Snapshot] = field(default_factory=dict[int, Snapshot])
    """The session's state snapshots by token position, the most likely to be reused first."""
    promises_snapshots: bool = False
    """Whether this stage has told the first stage that it can resume the session from its state snapshots.

    The snapshots are then protected from eviction until the session's first compute step.
    """
    stores_cache: bool = False
    """Whether the session's KV cache may be written to disk."""
    written: int = 0
    """Number of leading `tokens` that are unchanged since `pipeline.caching.block_writer` last handled them."""
    is_cleared: bool = False
    """Whether a user cleared the prefix cache while this session was running."""
    lowest: int = 0
    """The shortest length to which the session's KV cache could be truncated at its cache lookup."""
    lookup: DiskLookup | None = None
    """The session's progress in restoring its KV cache from disk.

    None after its first compute step, or if it may not use the disk cache.
    """
    images: Sequence[PromptImage] = ()
    salt: str = ""

    def add_snapshots(self, snapshots: Mapping[int, Snapshot]) -> None:
        """Add the snapshots whose positions are in `wanted_snapshots`."""
        held = {**snapshots, **self.snapshots}
        self.snapshots = {position: held[position] for position in self.wanted_snapshots if position in held}

    def cut(self, length: int) -> None:
        del self.tokens[length:]
        self.written = min(self.written, length)
        self.snapshots = _up_to(self.snapshots, length)
        if self.log is not None:
            self.log.cut(length)


@dataclass(slots=True, eq=False)
class KeptCaches[Cache: SequenceCache]:
    """A prefix cache entry: the KV cache of a session that has stopped running."""

    tokens: list[int]
    caches: Cache
    log: ReplayLog | None
    is_interrupted: bool = False
    """Whether the session was interrupted before its end, so that its origin may be about to reopen it."""
    snapshots: dict[int, Snapshot] = field(default_factory=dict[int, Snapshot])
    """The cache entry's state snapshots by token position, the most likely to be reused first."""
    salt: str = ""

    @property
    def size_bytes(self) -> int:
        """Size of the KV cache and the replay log. Snapshots are excluded, because entries may share them."""
        return self.caches.size_bytes + (self.log.size_bytes if self.log else 0)

    def usable_length(self, tokens: list[int]) -> int:
        """The number of leading `tokens` for which this entry gives a cache hit."""
        return self.reachable(shared_length(self.tokens, tokens))

    def reachable(self, length: int) -> int:
        """The greatest length up to `length` to which the KV cache can be rolled back, by truncation or a snapshot."""
        if length == len(self.tokens) or self.caches.lowest <= length:
            return length
        return max(_up_to(self.snapshots, length), default=0)

    def shorten(self, length: int) -> None:
        """Shorten this cache entry to `length` tokens and free the rest. `length` must be a result of `reachable`."""
        if length in self.snapshots:
            self.snapshots[length].restore(self.caches)
        self.caches.shorten(length)
        del self.tokens[length:]
        # Also drop a snapshot at exactly `length`, because the KV cache has taken over its arrays.
        self.snapshots = _up_to(self.snapshots, length - 1)
        if self.log is not None:
            self.log.cut(length)

    def absorb(self, other: KeptCaches[Cache]) -> None:
        """Take over the state snapshots of `other`, a cache entry for a prefix of this one, up to MOST_SNAPSHOTS."""
        for position, snapshot in other.snapshots.items():
            if len(self.snapshots) < MOST_SNAPSHOTS:
                self.snapshots.setdefault(position, snapshot)

    def copy(self) -> KeptCaches[Cache]:
        """A copy-on-write copy of this entry."""
        log = self.log.copy() if self.log else None
        return KeptCaches(list(self.tokens), self.caches.copy(), log, snapshots=dict(self.snapshots), salt=self.salt)


def _up_to(snapshots: Mapping[int, Snapshot], length: int) -> dict[int, Snapshot]:
    return {position: snapshot for position, snapshot in snapshots.items() if position <= length}


def _snapshot_bytes[Cache: SequenceCache](owners: Iterable[Trace | KeptCaches[Cache]]) -> int:
    return sum({id(each): each.size_bytes for owner in owners for each in owner.snapshots.values()}.values())


def _shorten_logs(logs: Sequence[ReplayLog], size_bytes: int, spared: int = 0) -> int:
    """Free `size_bytes` from the start of replay logs, keeping the last `spared` bytes of each. Returns bytes freed."""
    freed = 0
    for log in logs:
        if freed < size_bytes:
            before = log.size_bytes
            # Drop at least a quarter, because the remainder is copied each time.
            dropped = max(size_bytes - freed, before // _LEAST_EVICTED_PART)
            log.keep_end(max(before - dropped, spared))
            freed += before - log.size_bytes
    return freed


class SessionTable[Cache: SequenceCache]:
    """Tracks one stage's running sessions and its in-memory prefix cache.

    Args:
        max_sessions: maximum number of running sessions: the placement's concurrency.
        context_tokens: KV pool tokens per session. The pool is shared, so one session may use all of it.
    """

    def __init__(self, max_sessions: int, context_tokens: int) -> None:
        self.max_sessions = max_sessions
        self.pool_tokens = max_sessions * context_tokens
        self.token_bytes = 0
        """Size of one token's keys and values in this stage; 0 until a step has run."""
        self.fixed_bytes = 0
        """Size of the caches of one session that do not grow with its length: sliding windows, recurrent states."""
        self.snapshot_bytes = 0
        """Memory reserved for state snapshots. Snapshots may also use any KV cache memory that is free."""
        self.bytes_beside_pool: int | None = None
        """Memory budget for replay logs, and for cache entries moved out of the engine's preallocated KV pool.

        It is in addition to `snapshot_bytes`. None if the engine preallocates no pool.
        """
        self.has_large_logs = False
        """Whether eviction shortens replay logs (logged activations) before it evicts prefix cache entries.

        True for models with recurrent states or sliding windows, whose KV caches grow so slowly that logs may be
        larger.
        """
        self._running: dict[int, Trace] = {}
        """The running sessions, by session number."""
        self._kept: list[KeptCaches[Cache]] = []
        """The entries of the prefix cache, least recently used first."""
        self._held_until = math.inf
        """The time at which the slots reserved for interrupted sessions are released. Infinite during a failover."""

    @property
    def kept(self) -> int:
        return len(self._kept)

    @property
    def entries(self) -> Sequence[KeptCaches[Cache]]:
        return tuple(self._kept)

    def entries_with(self, salt: str) -> list[KeptCaches[Cache]]:
        """The prefix cache entries that a session with this cache salt may reuse: those of its other chats too."""
        return [kept for kept in self._kept if without_chat(kept.salt) == without_chat(salt)]

    @property
    def size_bytes(self) -> int:
        """Size of the prefix cache, all snapshots and all replay logs."""
        logs = sum(trace.log.size_bytes for trace in self._running.values() if trace.log)
        snapshots = _snapshot_bytes([*self._kept, *self._running.values()])
        return logs + snapshots + sum(kept.size_bytes for kept in self._kept)

    def cache_bytes(self, tokens: int) -> int:
        """Size of the caches of a session of this length."""
        return self.fixed_bytes + tokens * self.token_bytes

    def resize(self, max_sessions: int, context_tokens: int) -> None:
        """Apply the session limit and pool size of a new epoch."""
        self.max_sessions, self.pool_tokens = max_sessions, max_sessions * context_tokens

    def clear(self) -> None:
        """Forget all sessions and the prefix cache."""
        self._running.clear()
        self._kept.clear()

    def places_held(self, now: float) -> int:
        """Number of slots that are reserved for interrupted sessions."""
        return sum(kept.is_interrupted for kept in self._kept) if now < self._held_until else 0

    def tokens_held(self, now: float) -> int:
        """Tokens of the pool that are reserved for interrupted sessions."""
        return sum(len(kept.tokens) for kept in self._kept if kept.is_interrupted) if now < self._held_until else 0

    def running(self, number: int) -> Trace | None:
        return self._running.get(number)

    def positions(self) -> dict[int, int]:
        """For each running session, the number of tokens in its caches."""
        return {number: len(trace.tokens) for number, trace in self._running.items()}

    def begin(self, started: Sequence[SessionStart]) -> None:
        """Start sessions.

        Raises:
            ProtocolError: a session runs already, or too many would run.
        """
        for start in started:
            if start.number in self._running or len(self._running) >= self.max_sessions:
                raise ProtocolError(f"{len(self._running)} sessions and {start.number}", expected="a new one that fits")
            computed_before = start.resumed and start.emitted > 0
            self._running[start.number] = Trace(
                start.session_id,
                computed_before,
                wanted_snapshots=start.snapshots,
                stores_cache=start.stores_cache,
                images=start.images,
                salt=start.cache_salt,
            )

    def end(self, numbers: Sequence[int]) -> dict[int, Trace]:
        """Remove these sessions from the table. Returns the trace of each one that was running."""
        return {number: self._running.pop(number) for number in numbers if number in self._running}

    # --- prefix cache ---------------------------------------------------------------------------

    def keep_one(self, trace: Trace, caches: Cache, *, is_interrupted: bool = False) -> None:
        """Add a stopped session's KV cache to the prefix cache. Its trace must not be used afterwards."""
        if trace.is_cleared and not is_interrupted:
            return
        # Retain the replay log of an interrupted or resuming session, because later stages may be behind and need its
        # outputs.
        log = trace.log if is_interrupted or trace.promised else None
        kept = KeptCaches(trace.tokens, caches, log, is_interrupted, trace.snapshots, trace.salt)
        for other in () if is_interrupted else self.entries_with(trace.salt):
            # An existing entry already covers all tokens of the new one.
            if other.usable_length(kept.tokens) == len(kept.tokens):
                other.absorb(kept)
                self._kept.remove(other)
                self._kept.append(other)
                return
        for other in self.entries_with(trace.salt):
            if not other.is_interrupted and kept.usable_length(other.tokens) == len(other.tokens):
                kept.absorb(other)
                self._kept.remove(other)
        self._kept.append(kept)

    def keep(self, caches: Mapping[int, Cache]) -> None:
        """After a pipeline failure, cache the running sessions whose KV caches are usable, and drop the others.

        Args:
            caches: usable caches, by session number.
        """
        self._held_until = math.inf
        for number, trace in self._running.items():
            if number in caches:
                self.keep_one(trace, caches[number], is_interrupted=True)
        self._running.clear()

    def count_down(self, now: float) -> None:
        """Keep the slots of interrupted sessions reserved for HOLD_SECONDS more. Called once all stages connect."""
        self._held_until = now + HOLD_SECONDS

    def lapse(self, now: float) -> None:
        """Treat interrupted sessions as ended once the reservation of their slots has expired."""
        if now >= self._held_until:
            for kept in self._kept:
                kept.is_interrupted = False

    def usable_length(self, tokens: Sequence[int], salt: str = "") -> int:
        """The number of leading `tokens` for which a session would get a cache hit."""
        ids = list(tokens)
        return max((kept.usable_length(ids) for kept in self.entries_with(salt)), default=0)

    def shared_length(self, tokens: Sequence[int], salt: str) -> int:
        """The longest prefix of `tokens` in any entry, even if that entry cannot be rolled back to this length."""
        ids = list(tokens)
        return max((shared_length(kept.tokens, ids) for kept in self.entries_with(salt)), default=0)

    def snapshot_positions(self, tokens: Sequence[int], salt: str) -> tuple[int, ...]:
        """The positions of the cached state snapshots that a session with these tokens could reuse, the best first."""
        ids = list(tokens)
        kept = self.find(ids, salt)
        return tuple(_up_to(kept.snapshots, kept.usable_length(ids))) if kept else ()

    def find(self, tokens: list[int], salt: str = "") -> KeptCaches[Cache] | None:
        """The entry with the longest cache hit for `tokens`, or None on a miss.

        The entry may be longer than the hit.
        """
        best = max(self.entries_with(salt), key=lambda kept: kept.usable_length(tokens), default=None)
        return best if best and best.usable_length(tokens) else None

    def recall(self, tokens: list[int], salt: str) -> KeptCaches[Cache] | None:
        """Take the entry with the longest cache hit for a session. An entry that is longer than the hit is copied."""
        if (best := self.find(tokens, salt)) is None:
            return None
        best.is_interrupted = False
        if best.usable_length(tokens) < len(best.tokens):
            # Copy the longer entry, so that another session can still continue it. Do not mark it as recently used,
            # because this session's own entry will hold the shared prefix.
            return best.copy()
        self._kept.remove(best)
        return best

    def make_room(self, size_bytes: int) -> bool:
        """Evict until `size_bytes` of KV cache memory are free. Returns False if running sessions leave too little."""
        free_slots, free_tokens = self._free()
        needed = size_bytes + sum(kept.size_bytes for kept in self._kept if kept.is_interrupted)
        if needed > free_tokens * self.token_bytes + free_slots * self.fixed_bytes:
            return False
        self.evict_to_fit(further_bytes=size_bytes)
        return True

    def make_room_beside_pool(self, size_bytes: int) -> bool:
        """Evict ended sessions' entries until `size_bytes` are free outside the preallocated KV pool.

        Returns False, without evicting, if that much cannot be freed.
        """
        ended = [kept for kept in self._kept if not kept.is_interrupted]
        excess = self.size_bytes + size_bytes - (self.bytes_beside_pool or 0) - self.snapshot_bytes
        if excess > sum(kept.size_bytes for kept in ended):
            return False
        for kept in ended:
            if excess > 0 and kept.size_bytes:
                excess -= kept.size_bytes
                self._kept.remove(kept)
        return True

    def forget(self, caches: Cache) -> None:
        """Remove the prefix cache entry that holds `caches`, because the engine no longer has its data."""
        self._kept[:] = [kept for kept in self._kept if kept.caches is not caches]

    def forget_all(self) -> None:
        """Empty the prefix cache. Running sessions continue, but their KV caches are not cached when they end."""
        self._kept.clear()
        for trace in self._running.values():
            trace.is_cleared = True

    def _free(self, growing: int = 0, step_tokens: int = 0) -> tuple[int, int]:
        """The (session slots, KV pool tokens) that will be free after the next step.

        That step adds `step_tokens` tokens to each session in the batch `growing`.
        """
        lengths: dict[int, list[int]] = defaultdict(list)
        for number, trace in self._running.items():
            lengths[trace.batch or -number].append(len(trace.tokens))
        used_tokens = sum(len(each) * max(each) for each in lengths.values()) + len(lengths[growing]) * step_tokens
        # A session without tokens occupies no slot yet, because it may be about to take over a cached entry and its
        # memory.
        taken = sum(bool(trace.tokens or (step_tokens and trace.batch == growing)) for trace in self._running.values())
        return self.max_sessions - taken, max(0, self.pool_tokens - used_tokens)

    def evict_to_fit(self, growing: int = 0, step_tokens: int = 0, further_bytes: int = 0) -> None:
        """Evict prefix cache entries and replay logs until the running sessions have enough memory.

        A replay log is not evicted while the first stage relies on it to resume a session (`Trace.promised`).

        Args:
            growing: id of the batched KV cache on which the next step runs.
            step_tokens: number of tokens that the step adds to each session in that batch.
            further_bytes: memory that has to stay unused.
        """
        running = self._running.values()
        free_slots, free_tokens = self._free(growing, step_tokens)
        self._evict_interrupted(free_slots, free_tokens)
        limit = free_tokens * self.token_bytes + free_slots * self.fixed_bytes + self.snapshot_bytes - further_bytes
        if self.bytes_beside_pool is not None:
            self._evict_from_pool(free_tokens)
            limit = self.bytes_beside_pool + self.snapshot_bytes
        if (excess := self.size_bytes - limit) <= 0:
            return
        ended = [kept for kept in self._kept if not kept.is_interrupted]
        logs = [one.log for one in (*self._kept, *(one for one in running if not one.promised)) if one.log]
        logs.sort(key=lambda log: log.size_bytes, reverse=True)
        if self.has_large_logs:
            excess -= _shorten_logs(logs, excess, max(0, limit) // (_LOG_ENDS_PART * max(1, len(logs))))
        excess -= self._evict_snapshots(excess, MAIN_SNAPSHOTS)
        for kept in ended:
            while excess > 0 and kept in self._kept:
                if len(kept.snapshots) > (0 if self._is_in_pool(kept) else _LAST_SNAPSHOTS):
                    kept.snapshots.popitem()
                elif self._is_in_pool(kept):
                    break
                else:
                    self._evict(kept, self._tokens_to_free(kept, excess))
                excess = self.size_bytes - limit
        if excess > 0:
            _shorten_logs([log for log in logs if any(log is one.log for one in (*self._kept, *running))], excess)
            self._evict_snapshots(self.size_bytes - limit)

    def _is_in_pool(self, kept: KeptCaches[Cache]) -> bool:
        return self.bytes_beside_pool is not None and not kept.caches.size_bytes

    def _evict_from_pool(self, free_tokens: int) -> None:
        pooled = [kept for kept in self._kept if self._is_in_pool(kept)]
        for kept in pooled:
            excess = sum(len(each.tokens) for each in pooled if each in self._kept) - free_tokens
            if excess <= 0:
                return
            if not kept.is_interrupted:
                self._evict(kept, excess)

    def _evict_interrupted(self, free_slots: int, free_tokens: int) -> None:
        interrupted = [kept for kept in self._kept if kept.is_interrupted]
        while len(interrupted) > free_slots:
            self._kept.remove(interrupted.pop(0))
        excess = sum(len(kept.tokens) for kept in interrupted) - free_tokens
        for kept in interrupted:
            if excess > 0:
                length = len(kept.tokens)
                self._evict(kept, excess)
                excess -= length

    def _evict_snapshots(self, size_bytes: int, spared: int = 0) -> int:
        """Drop state snapshots to free `size_bytes`, keeping each session's `spared` best. Returns the freed bytes."""
        if size_bytes <= 0:
            return 0
        owners = [*self._kept, *self._running.values()]
        before, freed = _snapshot_bytes(owners), 0
        for most in reversed(range(spared, max((len(owner.snapshots) for owner in owners), default=0))):
            for owner in owners:
                is_promised = isinstance(owner, Trace) and owner.promises_snapshots
                if freed < size_bytes and len(owner.snapshots) > most and not is_promised:
                    owner.snapshots.popitem()
                    freed = before - _snapshot_bytes(owners)
        return freed

    def _tokens_to_free(self, kept: KeptCaches[Cache], size_bytes: int) -> int:
        """How many tokens to remove from the end of an entry in order to free `size_bytes`.

        The count takes into account that rolling back to a snapshot also frees all later snapshots.
        """
        length, held_bytes = len(kept.tokens), kept.caches.size_bytes
        for position in sorted(_up_to(kept.snapshots, length - 1), reverse=True) if kept.caches.lowest else ():
            if held_bytes - position * self.token_bytes >= size_bytes:
                return length - position
            held_bytes += kept.snapshots[position].size_bytes
        return -(-size_bytes // max(1, self.token_bytes))

    def _evict(self, kept: KeptCaches[Cache], tokens: int) -> None:
        """Remove at least `tokens` tokens from the end of an entry, or the whole entry if no useful prefix remains."""
        length = len(kept.tokens)
        least = 0 if kept.caches.lowest else length // _LEAST_EVICTED_PART
        length = kept.reachable(length - max(tokens, least))
        if length < LEAST_SHARED_TOKENS:
            self._kept.remove(kept)
        else:
            kept.shorten(length)
