"""The replicated log of a background request: everything that another node needs to serve and continue it. Pure.

A journal is an append-only sequence of frames, so a follower catches up by appending bytes.

    values      large inputs and results, by name. The frame has only the digests of their `ValuePart`s
    step        a token, from which a new origin rebuilds the parsers and reopens the session
    event       an event of the client's stream, as it is sent
    fork        opens a fork: from this position on, another version of the journal may have different events
    close fork  closes all open forks, because a client is about to read this version beyond them
    end         the last event, with the outcome
    abort       this version has failed for every reader, whatever it has read

**Forks.** After a failover or in a split brain, two origins may each continue a response, and a near tie between tokens
can make their *versions* diverge. A client resumes with only a position, which does not say which version it has read.
So a fork is closed before any event beyond it is served. A client that resumes beyond a fork that is still open must
have read another version, and is refused. `reconcile` decides which of two versions is kept.
"""

from __future__ import annotations

import hashlib
import struct
from array import array
from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from enum import IntEnum
from typing import Literal, NamedTuple

import msgspec

from meshinfer.base.errors import MeshinferError, ProtocolError
from meshinfer.wire.detached import PART_BYTES

RequestOutcome = Literal["complete", "failed", "cancelled"]
_IsSameEvent = Callable[[bytes, bytes], bool]


class Diverged(MeshinferError):
    """A client may have read events that the continued response lacks."""

    code = "response_diverged"


class ValuePart(NamedTuple):
    """A content-addressed chunk of a large value, such as a prompt or a file."""

    digest: bytes
    data: bytes
    """The chunk's bytes. Empty if they are stored on disk instead of in memory."""
    size_bytes: int

    @classmethod
    def of(cls, data: bytes) -> ValuePart:
        return cls(hashlib.blake2b(data, digest_size=16).digest(), data, len(data))


Value = tuple[ValuePart, ...]


def value_of(data: bytes | bytearray) -> Value:
    """Cut `data` into content-addressed chunks. Hashing takes 2 ms per megabyte, so use a thread for large data."""
    view = memoryview(data)
    return tuple(ValuePart.of(bytes(view[at : at + PART_BYTES])) for at in range(0, len(data), PART_BYTES))


class PartPool:
    """Reference-counted data chunks of a node's request logs, so that a conversation's history is stored once."""

    def __init__(self) -> None:
        self.parts: dict[bytes, ValuePart] = {}
        self.size_bytes = 0
        """The total size of the pool's data chunks and of the request logs that use the pool."""
        self._users = Counter[bytes]()

    def hold(self, part: ValuePart) -> ValuePart:
        if part.digest not in self.parts:
            self.parts[part.digest] = part
            self.size_bytes += part.size_bytes
        self._users[part.digest] += 1
        return self.parts[part.digest]

    def share_of(self, digests: Iterable[bytes]) -> int:
        """The size of these parts, each divided among its users."""
        return round(sum(self.parts[each].size_bytes / self._users[each] for each in digests))

    def release(self, digest: bytes) -> None:
        self._users[digest] -= 1
        if not self._users[digest]:
            del self._users[digest]
            self.size_bytes -= self.parts.pop(digest).size_bytes


class _Kind(IntEnum):
    VALUES = 1
    STEP = 2
    EVENT = 3
    FORK = 4
    CLOSE_FORK = 5
    COMPLETE = 6
    FAILED = 7
    CANCELLED = 8
    ABORT = 9


class _Values(NamedTuple):
    name: str
    is_kept: bool
    digests: list[list[bytes]]


class Fork(NamedTuple):
    position: int
    """The number of stream events that are the same in all versions of the response. Later ones may diverge."""
    is_takeover: bool
    """Why versions may diverge here: True if a new origin took over, False if a follower dropped out of sync."""


_HEAD = struct.Struct(">BI")
_FORK = struct.Struct(">Q?")
_OUTCOMES: dict[int, RequestOutcome] = {
    _Kind.COMPLETE: "complete",
    _Kind.FAILED: "failed",
    _Kind.CANCELLED: "cancelled",
}
_END_KINDS = {outcome: kind for kind, outcome in _OUTCOMES.items()}


class Journal:
    """One node's copy of a request's replicated log. The origin appends entries, and a follower receives their bytes.

    `pool` stores the parts of all journals. `account` is a second pool that only measures one client key's usage.
    """

    def __init__(self, pool: PartPool, account: PartPool | None = None) -> None:
        self.data = bytearray()
        self.usable = 0
        """The applied offset: the end of the last log entry that has arrived with all its data chunks."""
        self.values: dict[str, tuple[Value, ...]] = {}
        self.parts: dict[bytes, ValuePart] = {}
        self.part_bytes = 0
        self.fork: Fork | None = None
        """The earliest point from which another node's version may differ. No client has read this version past it."""
        self.fork_closed_at = 0
        """The log offset that must be committed before clients may read past a point where versions could diverge."""
        self.outcome: RequestOutcome | None = None
        self.abort: MeshinferError | None = None
        self.is_lost = False
        """Whether the response has failed on all nodes, because clients have read two versions of it that diverge."""
        self.missing: dict[bytes, None] = {}
        """The digests of the data chunks that must arrive before the next log entry can be applied."""
        self.erased = frozenset[int]()
        """Which of a batch's result files were deleted, as indices into `RESULT_FILES`."""
        self.is_closed = False
        self.pool, self._account, self._reserved_bytes = pool, account or PartPool(), 0
        self._kept: set[str] = set()
        self._events, self._event_ends, self._steps = array("Q"), array("Q"), array("Q")

    # --- reading --------------------------------------------------------------------------------

    @property
    def has_result(self) -> bool:
        """Whether the request has ended without a failure. After a split brain, such a version beats a running one."""
        return self.is_ended and self.outcome != "failed" and self.abort is None

    @property
    def is_ended(self) -> bool:
        return self.outcome is not None or self.abort is not None

    @property
    def events(self) -> int:
        return len(self._events)

    @property
    def own_bytes(self) -> int:
        """The size of the log, and its share of the parts. So the sum over a key's journals counts each part once."""
        return len(self.data) + self._account.share_of(self.parts)

    def events_within(self, length: int) -> int:
        """The number of stream events in the log's first `length` bytes."""
        return bisect_right(self._event_ends, length)

    def event(self, index: int) -> bytes:
        return self._payload(self._events[index])

    def steps(self) -> Iterator[bytes]:
        return map(self._payload, self._steps[:])

    def kept_values(self) -> Iterator[tuple[Value, ...]]:
        return (self.values[name] for name in self._kept)

    def _payload(self, start: int) -> bytes:
        _, size = _HEAD.unpack_from(self.data, start)
        return bytes(self.data[start + _HEAD.size : start + _HEAD.size + size])

    # --- the origin -----------------------------------------------------------------------------

    def put(self, name: str, values: Sequence[Value], *, is_kept: bool = False) -> None:
        """Log large inputs or results under `name`. Unless `is_kept` is set, they are freed when the request ends."""
        self.reserve(-self._reserved_bytes)
        for part in (part for value in values for part in value):
            self._hold(part)
        digests = [[part.digest for part in value] for value in values]
        self._append(_Kind.VALUES, msgspec.msgpack.encode((name, is_kept, digests)))

    def reserve(self, size_bytes: int) -> None:
        """Reserve `size_bytes` of the storage quota for a value that the next `put` will add."""
        self._reserved_bytes += size_bytes
        self._grow(size_bytes)

    def add_step(self, step: bytes) -> None:
        self._append(_Kind.STEP, step)

    def add_event(self, event: bytes) -> None:
        self._append(_Kind.EVENT, event)

    def add_fork(self, fork: Fork) -> None:
        self._append(_Kind.FORK, _FORK.pack(*fork))

    def close_fork(self) -> None:
        if self.fork:
            self._append(_Kind.CLOSE_FORK, b"")

    def end(self, outcome: RequestOutcome, event: bytes = b"") -> None:
        self._append(_END_KINDS[outcome], event)

    def fail(self, error: MeshinferError, *, is_lost: bool = False) -> None:
        self._append(_Kind.ABORT, msgspec.msgpack.encode((is_lost, isinstance(error, Diverged), error.what, error.do)))

    def drop_unusable(self) -> None:
        """Truncate the log to its applied entries, so that this node can take over and append its own."""
        self._grow(self.usable - len(self.data))
        del self.data[self.usable :]
        self.missing = {}

    def _append(self, kind: int, payload: bytes) -> None:
        self.receive(len(self.data), _HEAD.pack(kind, len(payload)) + payload)

    # --- a follower -------------------------------------------------------------------------------

    def receive(self, offset: int, data: bytes, parts: Iterable[bytes] = (), *, is_ended: bool = False) -> None:
        """Append the new bytes of `data`, which begins at `offset`. If that leaves a gap, it is ignored.

        `is_ended` says that the origin has freed the request's temporary values, so their parts will never arrive.

        Raises:
            ProtocolError: a frame is invalid.
        """
        if offset <= len(self.data):
            new = data[len(self.data) - offset :]
            self.data += new
            self._grow(len(new))
        for part in map(ValuePart.of, parts):
            if part.digest in self.missing:
                del self.missing[part.digest]
                self._hold(part)
        if is_ended or not self.missing:
            try:
                while self._apply_next(is_ended=is_ended):
                    pass
            except (msgspec.MsgspecError, struct.error) as error:
                raise ProtocolError(f"not a valid journal: {error}") from error

    def restore(self, data: bytes, erased: frozenset[int], is_ended: bool) -> bool:
        """Load a saved log, up to its first entry whose parts are missing. If it is unusable, close it and return False."""
        self.erased = erased
        try:
            self.receive(0, data, is_ended=is_ended)
            is_usable = self.is_ended == is_ended and self.usable > 0
        except MeshinferError:
            is_usable = False
        self.drop_unusable()
        if not is_usable:
            self.close()
        return is_usable

    def erase(self, position: int) -> None:
        """Free a batch's deleted result file, `RESULT_FILES[position]`, also in log entries that arrive later."""
        self.erased |= {position}
        for name in self._kept:
            self.values[name] = tuple(() if at == position else each for at, each in enumerate(self.values[name]))
        self.missing = {}
        self._release_unused()

    def close(self) -> None:
        """Release the log's data chunks, and stop counting its size towards the storage limits."""
        if not self.is_closed:
            self.is_closed = True
            self._release(keep=set())
            self._grow(-len(self.data) - self._reserved_bytes)

    def _grow(self, size_bytes: int) -> None:
        self.pool.size_bytes += size_bytes
        self._account.size_bytes += size_bytes

    def _apply_next(self, *, is_ended: bool) -> bool:
        start = self.usable
        if len(self.data) < start + _HEAD.size:
            return False
        kind, size = _HEAD.unpack_from(self.data, start)
        end = start + _HEAD.size + size
        if len(self.data) < end:
            return False
        if kind == _Kind.STEP:
            self._steps.append(start)
        elif kind == _Kind.EVENT or (kind in _OUTCOMES and size):
            self._events.append(start)
            self._event_ends.append(end)
        elif kind == _Kind.VALUES:
            if not self._set(msgspec.msgpack.decode(self._payload(start), type=_Values), is_ended=is_ended):
                return False
        elif kind == _Kind.FORK:
            new = Fork(*_FORK.unpack(self._payload(start)))
            old = self.fork or new
            self.fork = Fork(min(old.position, new.position), old.is_takeover or new.is_takeover)
        elif kind == _Kind.CLOSE_FORK:
            self.fork, self.fork_closed_at = None, end
        elif kind == _Kind.ABORT:
            fields = msgspec.msgpack.decode(self._payload(start), type=tuple[bool, bool, str, str])
            self.is_lost, has_diverged, what, do = fields
            self.abort = (Diverged if has_diverged else MeshinferError)(what, do=do)
        if kind in _OUTCOMES or kind == _Kind.ABORT:
            self.outcome = _OUTCOMES.get(kind) or self.outcome
            self.values = {name: values for name, values in self.values.items() if name in self._kept}
            self._release_unused()
            self.reserve(-self._reserved_bytes)
        self.usable = end
        return True

    def _set(self, frame: _Values, *, is_ended: bool) -> bool:
        self.missing = {}
        if is_ended and not frame.is_kept:
            return True
        lists = [[] if frame.is_kept and at in self.erased else each for at, each in enumerate(frame.digests)]
        for digest in (digest for value in lists for digest in value):
            if part := self.pool.parts.get(digest):
                self._hold(part)
            else:
                self.missing[digest] = None
        if self.missing:
            return False
        self.values[frame.name] = tuple(tuple(self.parts[digest] for digest in value) for value in lists)
        if frame.is_kept:
            self._kept.add(frame.name)
        return True

    def _hold(self, part: ValuePart) -> None:
        if part.digest not in self.parts:
            self.parts[part.digest] = self.pool.hold(part)
            self._account.hold(self.parts[part.digest])
            self.part_bytes += part.size_bytes

    def _release_unused(self) -> None:
        self._release(keep={part.digest for values in self.values.values() for each in values for part in each})

    def _release(self, keep: set[bytes]) -> None:
        for digest in self.parts.keys() - keep:
            self.part_bytes -= self.parts.pop(digest).size_bytes
            self.pool.release(digest)
            self._account.release(digest)


def reconcile(
    own: Journal, served: int, later: Journal, is_same: _IsSameEvent
) -> Literal["adopt", "keep", "keep read", "diverged"]:
    """Resolve a split brain: choose between this node's copy and a version with a later epoch.

    `served` is the number of events that this node's readers have received. The first row that applies decides:

        the versions                                                     result
        ───────────────────────────────────────────────────────────────  ─────────────────────────────
        one was aborted for every version (`is_lost`)                    that one wins
        differ in served events, and the later one has readers too       diverged
        differ in served events, or the later one lacks some of them     keep read
        differ, and the later one has readers                            adopt
        otherwise                                                        the one that has come further

    To keep its copy, the node takes over with a still later epoch. `keep read` also closes the copy's fork.
    """
    if later.is_lost or own.is_lost:
        return "adopt" if later.is_lost else "keep"
    shared = min(own.events, later.events)
    if not later.data.startswith(memoryview(own.data)[: own.usable]):
        pairs = ((index, own.event(index), later.event(index)) for index in range(shared))
        shared = next((index for index, one, other in pairs if one != other and not is_same(one, other)), shared)
    differs, has_readers = shared < min(own.events, later.events), later.fork is None
    if served > shared:
        return "diverged" if differs and has_readers else "keep read"
    return "keep" if _progress(own) > _progress(later) and not (differs and has_readers) else "adopt"


def _progress(journal: Journal) -> tuple[bool, bool, int]:
    return journal.outcome != "failed" and journal.abort is None, journal.is_ended, journal.events
