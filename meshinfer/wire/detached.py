"""Messages that replicate the journal (log) of a background request, so that another node can continue it (`jobs`)."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Annotated, Literal

from meshinfer.base.bounds import between, finite, sized
from meshinfer.base.ids import SessionId, handle_of
from meshinfer.base.wire_ids import OptionalModelId, WireNodeId, WireSessionId
from meshinfer.topology.cache_rules import Stamp
from meshinfer.wire.requests import Waiting

COPY = "detached/copy"
FIND = "detached/find"
SUMMARIES = "detached/summaries"
UNSEAL = "detached/unseal"


def method_for(method: str, topic: str) -> str:
    """The RPC method name for the store of background requests named `topic`. The store of responses has no name."""
    return f"{topic}/{method}" if topic else method


PART_BYTES = 64 * 1024
"""Size limit of the parts into which a journal splits large inputs and results. Three fit into a control message."""
MAX_BATCH = 256
"""Maximum number of requests, tombstones or wanted parts in one message."""
MAX_FOLLOWERS = 8
"""Maximum number of nodes that replicate one background request. The origin must keep sending updates to each."""

FILE, BATCH = "/v1/files", "/v1/batches"
"""The values of `RequestHeader.kind` for an uploaded file and for a batch."""
RESULT_FILES = ("output", "errors")
"""The names of a batch's two result files, in the order in which the batch's journal stores them."""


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
"""The client key whose access rights apply to a query. Empty for the laptop's owner, None for unrestricted access."""
_LaptopId = Annotated[str, sized(0, 128)]
_Lock = Annotated[bytes, sized(0, 96)]
_PartDigest = Annotated[bytes, sized(16, 16)]


@dataclass(frozen=True, slots=True)
class RequestHeader:
    """The immutable metadata of a detached request: one that outlives its client's connection and its origin."""

    request_id: Annotated[SessionId, sized(0, 64)]
    """Empty in a sealed header."""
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
    """The laptop that received the request (`transport.owner_identity`). Releases up to 0.10.0 may have left it empty."""
    cleared_at: Stamp | None = None
    """When `cache clear` last ran before the request. Only releases up to 0.9.0 set it (`CacheRules.erased_at`)."""
    needs_sender: bool = False
    """Whether the request is a batch for a model that exists only on the laptop `laptop_id`. No other may run it."""
    is_durable: bool = True
    """Whether a disk may hold the request."""
    laptop_lock: _Lock = b""
    """The id, encrypted with the secret of the laptop that received the request."""
    key_lock: _Lock = b""
    """The id, encrypted with the client's key that sent the request."""
    sealed_handle: Annotated[str, sized(0, 64)] = ""

    @property
    def handle(self) -> str:
        return self.sealed_handle or handle_of(self.request_id)

    def sealed(self) -> RequestHeader:
        """This header as a disk holds it."""
        return replace(self, request_id=SessionId(""), sealed_handle=self.handle)

    def expires_at(self, touched_at: float, *, is_ended: bool) -> float:
        return touched_at + self.life_seconds + (0 if is_ended else self.unread_seconds)


@dataclass(frozen=True, slots=True, order=True)
class JournalVersion:
    """Identifies one origin's version of a request's journal. Copies of one version differ only in length."""

    epoch: Annotated[int, between(1, 2**31 - 1)]
    """A counter that rises each time that a new origin takes over the request."""
    origin: WireNodeId
    incarnation: _Count = 0


@dataclass(frozen=True, slots=True)
class JournalUpdate:
    """Origin → replicating node: the next bytes of a request's journal, and any large data that it requested."""

    header: RequestHeader
    version: JournalVersion
    holders: Annotated[tuple[WireNodeId, ...], sized(0, MAX_FOLLOWERS)]
    """All nodes that replicate this journal, so that they can find each other if the origin is lost."""
    age_seconds: _Seconds
    """Time since the request last made progress. It is relative, because the nodes' clocks differ."""
    length: _Count
    offset: _Count
    data: bytes
    parts: Annotated[tuple[Annotated[bytes, sized(0, PART_BYTES)], ...], sized(0, MAX_BATCH)] = ()
    is_ended: bool = False
    has_resigned: bool = False
    """Whether the origin is leaving and has given up the request, so that a replicating node should take it over."""
    waiting: Waiting | None = None
    size_bytes: _Count = 0
    """The journal's total size with its large data. A node without room can thus refuse it before evicting anything."""
    must_save: bool = False
    """Whether only a copy on disk may be acknowledged, because the origin is being removed and will delete its own."""


@dataclass(frozen=True, slots=True)
class JournalAck:
    """Replicating node → origin: how much of a journal the node has, and if its clients have read or cancelled it."""

    status: Literal["held", "full", "off", "refused", "outdated"]
    """`held` if the replicating node keeps a copy of this version of the journal. Otherwise, the reason why not.

    `full`: the node has no room. `off`: its cache is switched off. `outdated`: it has a later version. `refused`: a
    reason that needs no remedy, such as the request's deletion or the node's departure.
    """
    received: _Count = 0
    usable: _Count = 0
    """The journal offset up to which the node has all data, and from which it could continue the request."""
    wanted: Annotated[tuple[_PartDigest, ...], sized(0, MAX_BATCH)] = ()
    is_read: bool = False
    """Whether a client has read the request since the previous acknowledgement."""
    passes_fork: bool = False
    """Asks the origin to commit to its version of the journal, as a client reads past where versions may differ."""
    is_cancelled: bool = False
    unlisted: Annotated[tuple[WireNodeId, ...], sized(0, MAX_FOLLOWERS)] = ()
    """Nodes that hold a copy of the journal from before a takeover, but are missing from the update's `holders`."""
    header: RequestHeader | None = None
    """This node's header, if it differs from the update's. That of an earlier release may lack its laptop and locks."""


@dataclass(frozen=True, slots=True)
class Tombstone:
    handle: Annotated[str, sized(1, 64)]
    """The hash of the deleted request's secret id. An id from `result_file_ids` deletes only that batch file."""
    seconds: _Seconds
    """How long to keep the tombstone: until every copy of the request has expired."""
    client_key_id: _AskingKey
    """If not None, delete the request only if this client key sent it. The deleting node had no copy to check that."""


@dataclass(frozen=True, slots=True)
class CopyRequest:
    updates: Annotated[tuple[JournalUpdate, ...], sized(0, MAX_BATCH)] = ()
    deleted: Annotated[tuple[Tombstone, ...], sized(0, MAX_BATCH)] = ()


@dataclass(frozen=True, slots=True)
class CopyReply:
    acks: Annotated[tuple[JournalAck, ...], sized(0, MAX_BATCH)] = ()
    """One acknowledgement for each update in the `CopyRequest`, in the same order."""


@dataclass(frozen=True, slots=True)
class FindRequest:
    """Asks which of these background requests a node has a journal of.

    If the node is a request's origin, it starts replicating to the caller. Otherwise it checks that the origin lives.
    """

    request_ids: Annotated[tuple[WireSessionId, ...], sized(1, MAX_BATCH)]
    client_key_id: _AskingKey = None
    laptop_id: _LaptopId = ""
    """The laptop at which that caller asks."""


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
    """Asks a node to list the stored requests, files or batches that a client key may read, sorted by id."""

    client_key_id: _AskingKey
    request_id: Annotated[str, sized(0, 64)] = ""
    """The only request to list, or empty to list all."""
    cancels: bool = False
    """Whether to cancel the request with `request_id` as well."""
    after: Annotated[str, sized(0, 64)] = ""
    is_brief: bool = False
    """Whether to omit each journal's first and last event, which for a response can exceed the message size limit."""
    laptop_id: _LaptopId = ""
    """The laptop at which the caller asks."""


@dataclass(frozen=True, slots=True)
class RequestSummary:
    """A listing entry for a stored request, file or batch. Its journal's first and last event describe its state."""

    header: RequestHeader
    version: JournalVersion
    events: _Count
    first: bytes
    last: bytes
    is_cancelled: bool = False
    waits_for: Annotated[str, sized(0, 1024)] = ""
    error: Annotated[str, sized(0, 1024)] = ""
    """The error with which the request was aborted, or empty."""
    has_result: bool = False
    """Whether the request has ended without a failure."""
    size_bytes: _Count = 0
    """In a brief summary: the request's size, with its share of the data that it has in common with its sender's others."""
    seconds_left: _Seconds = 0.0
    """Time until it expires. It is relative, because the nodes' clocks differ."""


@dataclass(frozen=True, slots=True)
class SummariesReply:
    summaries: Annotated[tuple[RequestSummary, ...], sized(0, MAX_BATCH)] = ()
    continues_after: Annotated[str, sized(0, 64)] = ""


@dataclass(frozen=True, slots=True)
class UnsealRequest:
    """Gives a node the ids of some of its sealed copies, or asks for a page of their headers, sorted by handle."""

    request_ids: Annotated[tuple[WireSessionId, ...], sized(0, MAX_BATCH)] = ()
    after: Annotated[str, sized(0, 64)] | None = ""
    """None asks for no headers."""


@dataclass(frozen=True, slots=True)
class SealedReply:
    headers: Annotated[tuple[RequestHeader, ...], sized(0, MAX_BATCH)] = ()
