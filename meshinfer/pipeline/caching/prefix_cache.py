"""The prefix cache: tracks a stage's sessions, and keeps their KV caches for the next turn of a chat, or after a repair.

    started ──▶ running ──ended, or the pipeline broke──▶ kept ──memory is needed──▶ dropped
                   ▲                                       │
                   └──a session starts with these tokens───┘

A running session has a *trace*: the tokens whose keys and values are in its caches, and the stage's outputs for them
(a *replay log*), which a replaced later stage may need. Afterwards its caches are kept, and are found by tokens and salt. The log
is kept only if the pipeline broke, or if the session ended while it was resumed.
So a reopened session, the next turn of its chat and another prompt with the same beginning are all served in one way: the
caches are valid up to the first token that differs. Caches that cannot be truncated are valid up to their latest snapshot
before that token (`pipeline.caching.snapshots`). Snapshots never change, so sessions and entries share them.

**Memory** stays within what was reserved for the placement. Running sessions go first; those of a micro-batch are padded to
its longest. The prefix cache and replay logs use the rest. When that is full, these are dropped in this order:

1. For models with snapshots: the beginnings of logs, which may be larger than their KV caches, and minor snapshots.
2. Caches of ended sessions, the least recently used first. A cache loses only its end, if it can be truncated or has a snapshot.
3. Logs, the longest first. A log loses its beginning: a replica on disk makes that part needless. Without one, this stage
   computes the session again if the next stage is lost.
4. The remaining snapshots, the least valuable first.
5. Caches of interrupted sessions, which their origins are about to reopen: only if running sessions need their slots or
   their tokens.

A log that was promised to the first stage stays until its session has joined the batch. It fitted when it was promised.
Meanwhile other logs grow by at most one step per turn, so the limit can be exceeded by that much, and never by more than
the size of the promised logs. The next step after the session has joined restores the limit. Promised snapshots stay likewise.

An engine may allocate its whole KV pool at once. Entries in that pool then have no size, and only need its free tokens. Logs,
snapshots and the entries that it moves out of the pool cannot use it. They share `bytes_beside_pool`, in the order above.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Generic, TypeVar

from meshinfer.base.errors import ProtocolError
from meshinfer.base.ids import SessionId
from meshinfer.caches.blocks import shared_length
from meshinfer.engine.interface import SequenceCache, Snapshot
from meshinfer.pipeline.caching.block_reader import DiskLookup
from meshinfer.pipeline.caching.replay_log import ReplayLog
from meshinfer.pipeline.caching.snapshots import LEAST_SHARED_TOKENS, MAIN_SNAPSHOTS, MOST_SNAPSHOTS
from meshinfer.wire.images import PromptImage
from meshinfer.wire.steps import SessionStart

HOLD_SECONDS = 3.0
"""Slots are reserved for interrupted sessions this long after the repair: origins wait up to a second before they retry,
and then have to connect. If a client has disconnected, a new request may wait this long for its slot."""

_LEAST_EVICTED_PART = 4
"""An entry that is truncated loses at least a quarter, because the rest has to be copied each time."""

_LAST_SNAPSHOTS = 2
"""An entry is truncated only when it has no more snapshots than those of its prompt's end and its system prompt."""

_LOG_ENDS_PART = 8
"""For models with snapshots, the ends of logs may take an eighth of the memory from the prefix cache. Without them, a failover
computes again from the latest snapshot."""


_Cache = TypeVar("_Cache", bound=SequenceCache)


@dataclass(slots=True)
class Trace:
    """The state of one running session on this stage."""

    session_id: SessionId
    computed_before: bool = False
    """All tokens with which it starts were computed before: it had already produced tokens."""
    tokens: list[int] = field(default_factory=list[int])
    """The tokens in its caches."""
    log: ReplayLog | None = None
    """Outputs for `tokens`, or for the last of them. None on the last stage, or if the log was dropped."""
    promised: bool = False
    """The first stage was told that the log can be replayed, and the session has not joined the batch since."""
    batch: int = 0
    """The number of its cache, in which all sessions are as long as the longest. 0: it has none yet."""
    wanted_snapshots: Sequence[int] = ()
    """The positions at which it takes snapshots, the most valuable first."""
    snapshots: dict[int, Snapshot] = field(default_factory=dict[int, Snapshot])
    """By position, in the same order."""
    promises_snapshots: bool = False
    """The first stage was told that the session can go back to them, and it has not computed since."""
    stores_cache: bool = False
    """Its KV cache may be written to disk."""
    written: int = 0
    """So many of `tokens` have not changed since `pipeline.caching.block_writer` handled them."""
    is_cleared: bool = False
    """A user has cleared the prefix cache while it ran."""
    lowest: int = 0
    """The fewest tokens to which its cache could be truncated when it was recalled."""
    lookup: DiskLookup | None = None
    """From its recall until it computes, if it may be restored from disk."""
    images: Sequence[PromptImage] = ()
    salt: str = ""

    def add_snapshots(self, snapshots: Mapping[int, Snapshot]) -> None:
        """Add those that it wants."""
        held = {**snapshots, **self.snapshots}
        self.snapshots = {position: held[position] for position in self.wanted_snapshots if position in held}

    def cut(self, length: int) -> None:
        del self.tokens[length:]
        self.written = min(self.written, length)
        self.snapshots = _up_to(self.snapshots, length)
        if self.log is not None:
            self.log.cut(length)


@dataclass(slots=True, eq=False)
class KeptCaches(Generic[_Cache]):
    """The caches of a session that does not run any more."""

    tokens: list[int]
    caches: _Cache
    log: ReplayLog | None
    is_interrupted: bool = False
    """The session had not ended, and its origin may be about to reopen it."""
    snapshots: dict[int, Snapshot] = field(default_factory=dict[int, Snapshot])
    """By position, the most valuable first."""
    salt: str = ""

    @property
    def size_bytes(self) -> int:
        """Without the snapshots, which others may share."""
        return self.caches.size_bytes + (self.log.size_bytes if self.log else 0)

    def usable_length(self, tokens: list[int]) -> int:
        """For how many of these tokens a session can use the caches."""
        return self.reachable(shared_length(self.tokens, tokens))

    def reachable(self, length: int) -> int:
        """The most tokens, up to `length`, to which the caches can go back."""
        if length == len(self.tokens) or self.caches.lowest <= length:
            return length
        return max(_up_to(self.snapshots, length), default=0)

    def shorten(self, length: int) -> None:
        """Go back to a `reachable` length, and free the rest."""
        if length in self.snapshots:
            self.snapshots[length].restore(self.caches)
        self.caches.shorten(length)
        del self.tokens[length:]
        self.snapshots = _up_to(self.snapshots, length - 1)  # the caches now have that one's arrays
        if self.log is not None:
            self.log.cut(length)

    def absorb(self, other: KeptCaches[_Cache]) -> None:
        """Take over the snapshots of an entry for a prefix of these tokens, as far as there is room."""
        for position, snapshot in other.snapshots.items():
            if len(self.snapshots) < MOST_SNAPSHOTS:
                self.snapshots.setdefault(position, snapshot)

    def copy(self) -> KeptCaches[_Cache]:
        """A copy that can be changed. Both share the arrays until one of them changes."""
        log = self.log.copy() if self.log else None
        return KeptCaches(list(self.tokens), self.caches.copy(), log, snapshots=dict(self.snapshots), salt=self.salt)


def _up_to(snapshots: Mapping[int, Snapshot], length: int) -> dict[int, Snapshot]:
    return {position: snapshot for position, snapshot in snapshots.items() if position <= length}


def _snapshot_bytes(owners: Iterable[Trace | KeptCaches[_Cache]]) -> int:
    return sum({id(each): each.size_bytes for owner in owners for each in owner.snapshots.values()}.values())


def _shorten_logs(logs: Sequence[ReplayLog], size_bytes: int, spared: int = 0) -> int:
    """Drop the beginnings of logs to free `size_bytes`, but not the last `spared` bytes of each. Returns the freed bytes."""
    freed = 0
    for log in logs:
        if freed < size_bytes:
            before = log.size_bytes
            dropped = max(size_bytes - freed, before // _LEAST_EVICTED_PART)  # at least a part: the rest is copied
            log.keep_end(max(before - dropped, spared))
            freed += before - log.size_bytes
    return freed


class SessionTable(Generic[_Cache]):
    """The sessions of one stage.

    Args:
        max_sessions: maximum number of running sessions: the placement's concurrency.
        context_tokens: the KV pool has this many tokens for each of them. One session may take all of it.
    """

    def __init__(self, max_sessions: int, context_tokens: int) -> None:
        self.max_sessions = max_sessions
        self.pool_tokens = max_sessions * context_tokens
        self.token_bytes = 0
        """Size of one token's keys and values in this stage; 0 until a step has run."""
        self.fixed_bytes = 0
        """Size of the caches of one session that do not grow with its length: sliding windows, recurrent states."""
        self.snapshot_bytes = 0
        """Memory that is reserved for snapshots. They also use what the running sessions leave."""
        self.bytes_beside_pool: int | None = None
        """Memory in addition to `snapshot_bytes`, if the KV pool is allocated at once."""
        self.has_large_logs = False
        """Logs are shortened before caches are evicted. Set for models with snapshots, whose caches grow little."""
        self._running: dict[int, Trace] = {}
        """Sessions that a step has started and none has ended, by number."""
        self._kept: list[KeptCaches[_Cache]] = []
        """In the order of their last use."""
        self._held_until = math.inf
        """When slots are no longer reserved for interrupted sessions; infinite while the pipeline is broken."""

    @property
    def kept(self) -> int:
        return len(self._kept)

    @property
    def entries(self) -> Sequence[KeptCaches[_Cache]]:
        """The entries of the prefix cache."""
        return tuple(self._kept)

    def entries_with(self, salt: str) -> list[KeptCaches[_Cache]]:
        """The entries that a session with this salt may use."""
        return [kept for kept in self._kept if kept.salt == salt]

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
        """Take the limits of another epoch."""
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
        """End sessions. Returns those that were running."""
        return {number: self._running.pop(number) for number in numbers if number in self._running}

    # --- prefix cache ---------------------------------------------------------------------------

    def keep_one(self, trace: Trace, caches: _Cache, *, is_interrupted: bool = False) -> None:
        """Keep the caches of a session that does not run any more. Its trace must not be used afterwards."""
        if trace.is_cleared and not is_interrupted:
            return
        log = trace.log if is_interrupted or trace.promised else None  # later stages may be behind
        kept = KeptCaches(trace.tokens, caches, log, is_interrupted, trace.snapshots, trace.salt)
        for other in () if is_interrupted else self.entries_with(trace.salt):
            if other.usable_length(kept.tokens) == len(kept.tokens):  # the new ones would add nothing
                other.absorb(kept)
                self._kept.remove(other)
                self._kept.append(other)
                return
        for other in self.entries_with(trace.salt):
            if not other.is_interrupted and kept.usable_length(other.tokens) == len(other.tokens):
                kept.absorb(other)
                self._kept.remove(other)
        self._kept.append(kept)

    def keep(self, caches: Mapping[int, _Cache]) -> None:
        """The pipeline is broken: keep the sessions whose caches are usable, and forget the others.

        Args:
            caches: usable caches, by session number.
        """
        self._held_until = math.inf
        for number, trace in self._running.items():
            if number in caches:
                self.keep_one(trace, caches[number], is_interrupted=True)
        self._running.clear()

    def count_down(self, now: float) -> None:
        """The pipeline is complete: reserve slots for interrupted sessions from now on, for a while."""
        self._held_until = now + HOLD_SECONDS

    def lapse(self, now: float) -> None:
        """Treat interrupted sessions as ended ones if that time is over."""
        if now >= self._held_until:
            for kept in self._kept:
                kept.is_interrupted = False

    def usable_length(self, tokens: Sequence[int], salt: str = "") -> int:
        """For how many of `tokens` a session would get a cache hit."""
        ids = list(tokens)
        return max((kept.usable_length(ids) for kept in self.entries_with(salt)), default=0)

    def shared_length(self, tokens: Sequence[int], salt: str = "") -> int:
        """The longest prefix of `tokens` in any entry, even if its caches cannot go back there."""
        ids = list(tokens)
        return max((shared_length(kept.tokens, ids) for kept in self.entries_with(salt)), default=0)

    def snapshot_positions(self, tokens: Sequence[int], salt: str = "") -> tuple[int, ...]:
        """The snapshots that a session with these tokens could inherit, the most valuable first."""
        ids = list(tokens)
        kept = self.find(ids, salt)
        return tuple(_up_to(kept.snapshots, kept.usable_length(ids))) if kept else ()

    def find(self, tokens: list[int], salt: str = "") -> KeptCaches[_Cache] | None:
        """The entry that is usable for most of `tokens`, which it may exceed; None on a cache miss."""
        best = max(self.entries_with(salt), key=lambda kept: kept.usable_length(tokens), default=None)
        return best if best and best.usable_length(tokens) else None

    def recall(self, tokens: list[int], salt: str = "") -> KeptCaches[_Cache] | None:
        """As `find`, for a session that may change the entry."""
        if (best := self.find(tokens, salt)) is None:
            return None
        best.is_interrupted = False
        if best.usable_length(tokens) < len(best.tokens):
            # Another session may continue the entry. This is no use of it: the shared prefix will be in this session's entry.
            return best.copy()
        self._kept.remove(best)
        return best

    def make_room(self, size_bytes: int) -> bool:
        """Evict so that this much of the reserved memory is unused. False if the running sessions leave less."""
        free_slots, free_tokens = self._free()
        needed = size_bytes + sum(kept.size_bytes for kept in self._kept if kept.is_interrupted)
        if needed > free_tokens * self.token_bytes + free_slots * self.fixed_bytes:
            return False
        self.evict_to_fit(further_bytes=size_bytes)
        return True

    def make_room_beside_pool(self, size_bytes: int) -> bool:
        """Drop entries of ended sessions, so that an entry of this size can leave the pool. False if that is not enough."""
        ended = [kept for kept in self._kept if not kept.is_interrupted]
        excess = self.size_bytes + size_bytes - (self.bytes_beside_pool or 0) - self.snapshot_bytes
        if excess > sum(kept.size_bytes for kept in ended):
            return False
        for kept in ended:
            if excess > 0 and kept.size_bytes:
                excess -= kept.size_bytes
                self._kept.remove(kept)
        return True

    def forget(self, caches: _Cache) -> None:
        """Remove the entry whose caches the engine has lost."""
        self._kept[:] = [kept for kept in self._kept if kept.caches is not caches]

    def forget_all(self) -> None:
        """Empty the prefix cache. The sessions that run now add nothing to it."""
        self._kept.clear()
        for trace in self._running.values():
            trace.is_cleared = True

    def _free(self, growing: int = 0, step_tokens: int = 0) -> tuple[int, int]:
        """The slots and tokens that the running sessions leave, after a step as in `evict_to_fit`."""
        lengths: dict[int, list[int]] = defaultdict(list)
        for number, trace in self._running.items():
            lengths[trace.batch or -number].append(len(trace.tokens))
        used_tokens = sum(len(each) * max(each) for each in lengths.values()) + len(lengths[growing]) * step_tokens
        # A session that has only started may be about to take over an entry.
        taken = sum(bool(trace.tokens or (step_tokens and trace.batch == growing)) for trace in self._running.values())
        return self.max_sessions - taken, max(0, self.pool_tokens - used_tokens)

    def evict_to_fit(self, growing: int = 0, step_tokens: int = 0, further_bytes: int = 0) -> None:
        """Evict entries and logs until they leave enough memory for the running sessions. Promised logs stay.

        Args:
            growing: the cache on which the next step runs.
            step_tokens: number of tokens that it adds to each session there.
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

    def _is_in_pool(self, kept: KeptCaches[_Cache]) -> bool:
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
        """Drop snapshots to free `size_bytes`, but not the first `spared` of each session. Returns the freed bytes."""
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

    def _tokens_to_free(self, kept: KeptCaches[_Cache], size_bytes: int) -> int:
        """How many of an entry's last tokens take `size_bytes`. Going back to a snapshot also frees the later states."""
        length, held_bytes = len(kept.tokens), kept.caches.size_bytes
        for position in sorted(_up_to(kept.snapshots, length - 1), reverse=True) if kept.caches.lowest else ():
            if held_bytes - position * self.token_bytes >= size_bytes:
                return length - position
            held_bytes += kept.snapshots[position].size_bytes
        return -(-size_bytes // max(1, self.token_bytes))

    def _evict(self, kept: KeptCaches[_Cache], tokens: int) -> None:
        """Drop at least the last `tokens` tokens of an entry; all if it cannot go back that far."""
        length = len(kept.tokens)
        least = 0 if kept.caches.lowest else length // _LEAST_EVICTED_PART
        length = kept.reachable(length - max(tokens, least))
        if length < LEAST_SHARED_TOKENS:
            self._kept.remove(kept)
        else:
            kept.shorten(length)
