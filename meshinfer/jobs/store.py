"""One node's copies of background requests and uploaded files, and the limit for running ones. Pure."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field, replace

from meshinfer.base.errors import NoRoom
from meshinfer.base.ids import NodeId
from meshinfer.base.units import MIB, format_bytes
from meshinfer.jobs.journal import Fork, Journal, PartPool, ValuePart
from meshinfer.jobs.shares import RUNNING_SHARE, StoreUsage
from meshinfer.wire.detached import JournalUpdate, JournalVersion, RequestHeader
from meshinfer.wire.requests import Waiting

RUNNING_BYTES = 192 * MIB
"""Size limit for the running responses. Ended ones are charged to their senders instead (`budgets`).

A coding agent's conversation takes 0.1 to 1 MB, a photo about 4 MB, and a streamed token about 250 bytes.
"""


@dataclass(eq=False, slots=True)
class FollowerState:
    """A follower's replication progress, as its origin knows it. The offsets count the journal's bytes."""

    received: int = 0
    usable: int = 0
    sent: int = 0
    wanted: tuple[bytes, ...] = ()
    is_in_sync: bool = False
    """Whether the follower keeps up. An event is committed only once an in-sync follower has it."""
    behind_since: float = math.inf
    """Since when the follower has lagged without progress."""
    is_refusing: bool = False
    refusal: str = ""
    """Why the follower last refused an update, as a `JournalAck.status` such as "full"."""


@dataclass(eq=False, slots=True)
class RequestCopy:
    """One node's copy of a request that outlives its connection, or of an uploaded file."""

    header: RequestHeader
    version: JournalVersion
    journal: Journal
    touched_at: float
    """When the request last made progress. It is wall-clock time, because that also passes while a laptop sleeps."""
    is_origin: bool
    is_copied: bool = True
    """Whether other nodes may hold the request."""
    followers: dict[NodeId, FollowerState] = field(default_factory=dict[NodeId, FollowerState])
    """The other nodes that may have a copy of the request. Only the origin knows their replication progress."""
    unlisted: set[NodeId] = field(default_factory=set[NodeId])
    """Nodes with a copy from an earlier epoch, which the present origin does not know of yet."""
    released: int = 0
    """The commit offset: readers may see the journal up to this byte."""
    served: int = 0
    """The number of events that this node's readers have received."""
    waiting: Waiting | None = None
    heard_at: float = -math.inf
    """When the origin last sent an update."""
    read_at: float = -math.inf
    is_read: bool = False
    """Whether a client has read this copy since the last acknowledgement to the origin."""
    wants_fork_closed: bool = False
    """Whether a client waits to read past a point where versions may diverge, which the origin must first permit."""
    is_cancelled: bool = False
    has_resigned: bool = False
    is_dropped: bool = False
    is_evicted: bool = False
    """Whether the copy was dropped without a deletion, so that other nodes may still have the request."""
    successor: NodeId | None = None
    """The node that took over the request, if this node has stepped down but has no room for that node's log."""

    @property
    def origin(self) -> NodeId:
        """The node that runs the request, as far as this one knows."""
        return self.successor or self.version.origin

    @property
    def request_id(self) -> str:
        return self.header.request_id

    @property
    def events(self) -> int:
        """The number of events that readers may see."""
        return self.journal.events_within(self.released)

    @property
    def is_ended(self) -> bool:
        """Whether readers may see the request's end."""
        return self.journal.is_ended and self.events == self.journal.events

    @property
    def expires_at(self) -> float:
        return self.header.expires_at(self.touched_at, is_ended=self.journal.is_ended)

    @property
    def size_bytes(self) -> int:
        """The size of the request's log and data chunks, including chunks that it shares with other requests."""
        return len(self.journal.data) + self.journal.part_bytes

    def learn(self, other: RequestHeader) -> bool:
        """Take the laptop and the locks that a header from an earlier release lacks. Returns whether there were any."""
        own = self.header
        best = max(own, other, key=lambda each: (bool(each.laptop_lock), bool(each.laptop_id)))
        if best is not own or (other.key_lock and not own.key_lock):
            laptop_id, key_lock = best.laptop_id or own.laptop_id, own.key_lock or other.key_lock
            self.header = replace(own, laptop_id=laptop_id, laptop_lock=best.laptop_lock, key_lock=key_lock)
        return self.header is not own

    def mark_out_of_sync(self, follower: FollowerState) -> None:
        """Remove a follower from the in-sync set, so that commits no longer wait for it.

        The follower could later take over without the next events, and generate others. So this opens a fork.
        """
        if follower.is_in_sync and (follower.usable < self.journal.usable or not self.journal.is_ended):
            sent = self.journal.events_within(max(each.sent for each in self.followers.values()))
            self.journal.add_fork(Fork(max(sent, self.served), is_takeover=False))
        follower.is_in_sync, follower.behind_since = False, math.inf


class CopyTable:
    """This node's stored requests and files by id, in the order of their arrival. Threads may call `get`."""

    def __init__(self, limit_bytes: int = RUNNING_BYTES) -> None:
        self.limit_bytes = limit_bytes
        self.pool = PartPool()
        self._by_id: dict[str, RequestCopy] = {}
        self._by_handle: dict[str, RequestCopy] = {}
        self._accounts = defaultdict[str, PartPool](PartPool)
        """The storage that each client's key uses, including uploads and requests that are still arriving."""

    def __iter__(self) -> Iterator[RequestCopy]:
        return iter(tuple(self._by_id.values()))

    def __len__(self) -> int:
        return len(self._by_id)

    def get(self, request_id: str) -> RequestCopy | None:
        return self._by_id.get(request_id)

    def with_handle(self, handle: str) -> RequestCopy | None:
        return self._by_handle.get(handle)

    def new_journal(self, header: RequestHeader) -> Journal:
        """A journal that counts towards its key's share until it is closed."""
        return Journal(self.pool, self._accounts[header.client_key_id])

    def add(self, copy: RequestCopy) -> None:
        self._by_id[copy.request_id] = self._by_handle[copy.header.handle] = copy

    def remove(self, copy: RequestCopy) -> None:
        del self._by_id[copy.request_id], self._by_handle[copy.header.handle]
        copy.journal.close()
        copy.is_dropped = True

    def usage(self, size_bytes: int, client_key_id: str) -> StoreUsage:
        """The store's usage if this key added `size_bytes`."""
        total, own = self.pool.size_bytes + size_bytes, self._accounts[client_key_id].size_bytes + size_bytes
        of_keys = total - (self._accounts[""].size_bytes if client_key_id else own)
        return StoreUsage(self.limit_bytes, total, own, of_keys, is_owner=not client_key_id)

    def size_of(self, parts: Iterable[ValuePart]) -> int:
        """The bytes that admission control charges for a new request's data chunks. Identical chunks count once."""
        return sum({part.digest: part.size_bytes for part in parts}.values())

    def no_room(self, client_key_id: str = "") -> NoRoom:
        del client_key_id
        return NoRoom(
            f"the running requests would exceed their {format_bytes(self.limit_bytes)} on this node",
            do="wait for some to end, or send a smaller one",
            reason="busy",
        )

    def running(self) -> list[RequestCopy]:
        return [each for each in self._by_id.values() if not each.journal.is_ended]

    def admits(self, size_bytes: int, client_key_id: str) -> bool:
        """Whether another running request fits.

        A client key that already has a running request may use half of the room that others leave. Its first request
        may take all the room, so the owner is allowed half of the limit regardless of what the keys use.
        """
        running, limit = self.running(), RUNNING_SHARE * self.limit_bytes
        total = sum(each.size_bytes for each in running)
        if not client_key_id:
            total = min(total, limit / 2 + sum(each.size_bytes for each in running if not each.header.client_key_id))
        own = sum(each.size_bytes for each in running if client_key_id and each.header.client_key_id == client_key_id)
        return total + size_bytes <= limit and (not own or 2 * (own + size_bytes) <= limit - (total - own))

    def refusal(
        self, header: RequestHeader, size_bytes: int, log_bytes: int = 0, *, is_copied: bool = True
    ) -> NoRoom | None:
        """Why a new response with so much data and log could not be kept after its end. Threads may call this."""
        del header, size_bytes, log_bytes, is_copied
        return None

    def takes(self, update: JournalUpdate, *, is_new: bool, is_awaited: bool = False) -> bool:
        """Whether there is room for an origin's update. If a client waits for it, only the running ones are limited."""
        if not is_new:
            return True
        header, size_bytes = update.header, update.size_bytes
        return (update.is_ended or self.admits(size_bytes, header.client_key_id)) and (
            is_awaited or not self.refusal(header, size_bytes - update.length, update.length)
        )

    def takes_more(self, size_bytes: int, client_key_id: str) -> bool:
        """Whether a request that this node already stores may grow by `size_bytes`."""
        del size_bytes, client_key_id
        return True

    def charge(self, copy: RequestCopy) -> Iterator[RequestCopy]:
        """Account for a change of `copy`. The result yields the ended requests to remove for it, one by one."""
        del copy
        return iter(())

    def discharge(self, copy: RequestCopy) -> None:
        """Undo `charge`, because the copy's journal is replaced."""
        del copy

    def has_outgrown(self, copy: RequestCopy) -> bool:
        """Whether a running request must end, because it has grown too large."""
        del copy
        return False
