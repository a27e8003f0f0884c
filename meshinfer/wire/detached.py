"""The messages that replicate a detached request's journal from its origin to its followers (`jobs`)."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Literal

from meshinfer.base.bounds import between, finite, sized
from meshinfer.base.ids import handle_of
from meshinfer.base.wire_ids import OptionalModelId, WireNodeId, WireSessionId
from meshinfer.topology.cache_rules import Stamp
from meshinfer.wire.requests import Waiting

COPY = "detached/copy"
FIND = "detached/find"
SUMMARIES = "detached/summaries"


def method_for(method: str, topic: str) -> str:
    """The name of `COPY`, `FIND` or `SUMMARIES` for the store `topic`, which is empty for the store of responses."""
    return f"{topic}/{method}" if topic else method


PART_BYTES = 64 * 1024
"""Size limit of a part, the chunk in which large values travel. Three of them fit into one control message."""
MAX_BATCH = 256
"""Maximum number of requests, tombstones or wanted parts in one message."""
MAX_FOLLOWERS = 8
"""Maximum number of nodes that get the updates of one request. Each of them costs its origin a stream of calls."""

FILE, BATCH = "/v1/files", "/v1/batches"
"""The `kind` in the header of an uploaded file, and of a batch."""
RESULT_FILES = ("output", "errors")
"""The two files of a batch, in the order in which its journal has their values."""


def result_file_ids(request_id: str) -> list[str]:
    """The ids of a batch's two result files."""
    return [f"file-{request_id}-{name}" for name in RESULT_FILES]


def request_of_result_file(file_id: str) -> str:
    """The request id of the batch that has the result file `file_id`; empty if `file_id` is not a result file's id."""
    request_id = file_id.removeprefix("file-").rpartition("-")[0]
    return request_id if file_id in result_file_ids(request_id) else ""


_Count = Annotated[int, between(0, 2**53)]
_Seconds = Annotated[float, finite(0)]
_KeyId = Annotated[str, sized(0, 64)]
_AskingKey = _KeyId | None
"""The client key on whose behalf a node asks: empty for its laptop's owner, and None for unrestricted access."""
_LaptopId = Annotated[str, sized(0, 128)]
_PartDigest = Annotated[bytes, sized(16, 16)]


@dataclass(frozen=True, slots=True)
class RequestHeader:
    """The immutable metadata of a detached request."""

    request_id: WireSessionId
    kind: Annotated[str, sized(1, 64)]
    """The route that received the request, which determines the format of its events."""
    client_key_id: _KeyId
    """The client key that sent the request; empty if a laptop's owner did."""
    model_id: OptionalModelId
    life_seconds: _Seconds
    """How long the request is kept after its end."""
    unread_seconds: _Seconds = 0.0
    """How long the request may run without a reader before it is cancelled."""
    laptop_id: _LaptopId = ""
    """The node at which a laptop's owner sent the request. Empty for a client's key, and if it is unknown."""
    cleared_at: Stamp | None = None
    """Set only by release 0.9.0 and earlier: the last `cache clear` before the request (`CacheRules.erased_at`)."""
    needs_sender: bool = False
    """Whether a batch names a private model. Only `laptop_id` can run it, so any other origin waits for that node."""

    @property
    def handle(self) -> str:
        return handle_of(self.request_id)


@dataclass(frozen=True, slots=True, order=True)
class JournalVersion:
    """An epoch of a journal, and its only writer. All copies of one version are prefixes of each other."""

    epoch: Annotated[int, between(1, 2**31 - 1)]
    """Rises with each takeover."""
    origin: WireNodeId
    incarnation: _Count = 0


@dataclass(frozen=True, slots=True)
class JournalUpdate:
    """Origin → follower: the next bytes of a journal, and the parts that the follower has asked for."""

    header: RequestHeader
    version: JournalVersion
    holders: Annotated[tuple[WireNodeId, ...], sized(0, MAX_FOLLOWERS)]
    """All followers, so that they can find each other when the origin is lost."""
    age_seconds: _Seconds
    """Time since the request last made progress. It is relative, because the nodes' clocks differ."""
    length: _Count
    offset: _Count
    data: bytes
    parts: Annotated[tuple[Annotated[bytes, sized(0, PART_BYTES)], ...], sized(0, MAX_BATCH)] = ()
    is_ended: bool = False
    has_resigned: bool = False
    """The origin has stepped down because it is leaving, and a follower should take over."""
    waiting: Waiting | None = None
    size_bytes: _Count = 0
    """The journal's size with its parts, so that a follower can refuse it before it evicts anything."""


@dataclass(frozen=True, slots=True)
class JournalAck:
    """Follower → origin: how much of a journal it has, and what its clients have asked for."""

    status: Literal["held", "full", "off", "refused", "outdated"]
    """Unless `held`, why the follower keeps no copy of this version.

    `full`: it has no room. `off`: its cache is switched off. `outdated`: it has a later version. `refused`: a reason
    that needs no remedy, such as a deletion or the follower's departure.
    """
    received: _Count = 0
    usable: _Count = 0
    """The follower's applied offset (`Journal.usable`), from which it could continue the request."""
    wanted: Annotated[tuple[_PartDigest, ...], sized(0, MAX_BATCH)] = ()
    is_read: bool = False
    """Whether a client has read the request since the previous acknowledgement."""
    passes_fork: bool = False
    """Asks the origin to close the journal's open fork, because a client reads beyond it."""
    is_cancelled: bool = False
    unlisted: Annotated[tuple[WireNodeId, ...], sized(0, MAX_FOLLOWERS)] = ()
    """Nodes that have a copy from an earlier epoch, and that the update's `holders` omits."""
    laptop_id: _LaptopId = ""
    """The follower's `RequestHeader.laptop_id`, for an origin whose stored header lacks it."""


@dataclass(frozen=True, slots=True)
class Tombstone:
    handle: Annotated[str, sized(1, 64)]
    """The request's handle. One of `result_file_ids(handle)` deletes only that file of a batch."""
    seconds: _Seconds
    """How long to keep the tombstone: until every copy of the request has expired."""
    client_key_id: _AskingKey
    """Unless None, only a request of this key is deleted. The deleting node had no copy with which to check that."""


@dataclass(frozen=True, slots=True)
class CopyRequest:
    updates: Annotated[tuple[JournalUpdate, ...], sized(0, MAX_BATCH)] = ()
    deleted: Annotated[tuple[Tombstone, ...], sized(0, MAX_BATCH)] = ()


@dataclass(frozen=True, slots=True)
class CopyReply:
    acks: Annotated[tuple[JournalAck, ...], sized(0, MAX_BATCH)] = ()
    """One for each update, in order."""


@dataclass(frozen=True, slots=True)
class FindRequest:
    """Asks which of these requests a node has. An origin adds the caller as a follower; a follower checks its origin."""

    request_ids: Annotated[tuple[WireSessionId, ...], sized(1, MAX_BATCH)]
    client_key_id: _AskingKey = None


@dataclass(frozen=True, slots=True)
class HeldCopy:
    request_id: WireSessionId
    version: JournalVersion
    usable: _Count
    is_origin: bool
    can_take_over: bool


@dataclass(frozen=True, slots=True)
class FindReply:
    copies: Annotated[tuple[HeldCopy, ...], sized(0, MAX_BATCH)] = ()


@dataclass(frozen=True, slots=True)
class SummariesRequest:
    """Asks for the summaries of the requests that a key may read, in the order of their ids."""

    client_key_id: _AskingKey
    request_id: Annotated[str, sized(0, 64)] = ""
    """Empty for all."""
    cancels: bool = False
    """Whether to cancel the request with `request_id` as well."""
    after: Annotated[str, sized(0, 64)] = ""
    is_brief: bool = False
    """Whether to leave out the events. Those of a response can exceed a message."""


@dataclass(frozen=True, slots=True)
class RequestSummary:
    """The first and the last event of a journal, which describe a file or a batch."""

    header: RequestHeader
    version: JournalVersion
    events: _Count
    first: bytes
    last: bytes
    is_cancelled: bool = False
    waits_for: Annotated[str, sized(0, 1024)] = ""
    error: Annotated[str, sized(0, 1024)] = ""
    """Why the journal was aborted."""
    has_result: bool = False
    """Whether the request has ended without a failure."""


@dataclass(frozen=True, slots=True)
class SummariesReply:
    summaries: Annotated[tuple[RequestSummary, ...], sized(0, MAX_BATCH)] = ()
    continues_after: Annotated[str, sized(0, 64)] = ""
