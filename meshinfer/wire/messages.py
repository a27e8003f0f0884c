"""Control messages between agents: each RPC method with its request and its reply."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import Annotated

from meshinfer.base.bounds import at_least, between, finite, sized
from meshinfer.base.wire_ids import OptionalModelId, WireInstanceId, WireModelId, WireNodeId, WirePlacementId
from meshinfer.planning.files.downloads import HubDownload
from meshinfer.planning.model_card import ModelCard
from meshinfer.planning.plan import Refusal
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.topology.cache_rules import CacheRules
from meshinfer.topology.card import Count, Epoch, Lineage, NodeCard
from meshinfer.topology.link import Link
from meshinfer.topology.placement import Placement, Reservation
from meshinfer.topology.seat_channels import ChannelRole
from meshinfer.wire.routes import RouteTicket

Seconds = Annotated[float, between(0, 86400)]

# --- gossip -------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Suspicion:
    """A gossiped report that the sender cannot reach `node`. A card of `node` with a higher incarnation refutes it."""

    node: WireNodeId
    incarnation: Count


@dataclass(frozen=True, slots=True)
class Announcement:
    """A node's card, its outgoing links and the nodes that it suspects. Gossip carries nothing else."""

    card: NodeCard
    links: Annotated[tuple[Link, ...], sized(0, 256)] = ()
    suspects: Annotated[tuple[Suspicion, ...], sized(0, 64)] = ()
    more_models: Annotated[bytes, sized(0, 64 * 1024)] = b""
    """The node's stored models and versions that do not fit on its card, in encoded form (`mesh.model_overflow`)."""


@dataclass(frozen=True, slots=True)
class SignedAnnouncement:
    """An encoded `Announcement` with its author's signature. Other nodes can forward it but not change it."""

    author: WireNodeId
    payload: Annotated[bytes, sized(1, 64 * 1024)]
    signature: Annotated[bytes, sized(1, 256)]


VIEW_DIGESTS = "view-digests"


@dataclass(frozen=True, slots=True)
class ViewDigests:
    """Reply to an empty request: a digest of each hash bucket of the announcements known (`mesh.view.SLICES`)."""

    digests: Annotated[tuple[Annotated[bytes, sized(8, 8)], ...], sized(1, 256)]


PULL_VIEW = "view"


@dataclass(frozen=True, slots=True)
class PullView:
    """Request: send the node announcements that the caller lacks, or that are newer than those listed in `known`."""

    known: Annotated[tuple[tuple[WireNodeId, Count, Count], ...], sized(0, 2048)]
    """The (node, incarnation, version) of each announcement that the caller already has."""
    slices: Annotated[tuple[Annotated[int, between(0, 255)], ...], sized(0, 256)] = ()
    """Restricts the reply to these hash buckets of node ids (`mesh.view.SLICES`). Empty selects all nodes."""


@dataclass(frozen=True, slots=True)
class ViewPulled:
    announcements: Annotated[tuple[SignedAnnouncement, ...], sized(0, 2048)]
    more: bool = False
    """The reply reached the size limit. The caller should ask again for the rest."""


PING = "ping"
"""The RPC method that echoes its payload. It measures the round-trip time, and shows that the peer is alive."""

PING_FOR_ME = "ping-req"


@dataclass(frozen=True, slots=True)
class PingForMe:
    """Request: ping `target`, which does not answer the caller (SWIM's indirect probe)."""

    target: WireNodeId


@dataclass(frozen=True, slots=True)
class PingedForYou:
    """Reply: whether `target` answered before a short deadline. Either answer shows that the caller's own link works."""

    reached: bool


# --- placing ------------------------------------------------------------------------------------

PLACE = "place"


@dataclass(frozen=True, slots=True)
class Place:
    """Origin → elected planner: create an instance of this model unless one exists."""

    model_id: WireModelId
    workload: Workload
    constraints: Constraints
    placement: Placement | None = None
    """Use exactly this placement instead of planning one."""
    out_of_reach: Annotated[tuple[WireNodeId, ...], sized(0, 256)] = ()
    """Nodes that the planner must avoid, because the origin cannot reach them, although other nodes can."""
    replaces: bool = False
    """If the model runs with another placement, change that instance instead of adding one."""
    deleted_epoch: Epoch = 0
    """The epoch at which the model's first instance was last deleted. The new instance must have a higher epoch.

    The origin supplies it, because a restarted planner has no record of recent deletions.
    """
    least_pool_tokens: Count = 0
    """If not 0, any instance with at least this KV cache pool satisfies the request.

    When two origins grow a pool at once, this keeps the second request from shrinking it.
    """
    is_fixed: bool = False
    """Whether a user chose the placement, so that it is not moved for speed. See `Placement.is_fixed`."""
    copy_depth: Annotated[int, between(0, 2**53)] = 0
    """Positive if this adds a further instance of the model to serve requests in parallel (`Placement.copy_depth`)."""
    keeps_order: bool = False
    """Whether to keep the replaced pipeline's node order, and move stage boundaries only as far as memory requires."""
    wanted: Reservation | None = None
    """The context and concurrency originally requested, which this attempt may reduce. None keeps the instance's."""

    @property
    def as_load(self) -> Place:
        """A copy of the request with `wanted` filled in. A context and concurrency already in `wanted` are kept."""
        if self.placement:
            return replace(self, wanted=replace(self.placement, wanted=None).asked)
        sizes, kv_cache = self.wanted or self.workload, self.constraints.kv_cache
        wanted = sizes.context_tokens, sizes.concurrency, "" if kv_cache == "auto" else kv_cache, self.workload.draft
        return replace(self, wanted=Reservation(*wanted))


@dataclass(frozen=True, slots=True)
class Placed:
    """The planner's reply to `Place`: the model's instance, which already existed or is now being loaded."""

    instance_id: WireInstanceId
    epoch: Epoch
    placement: Placement
    refusals: Annotated[tuple[Refusal, ...], sized(0, 64)] = ()


CHOICE = "choice"


@dataclass(frozen=True, slots=True)
class ChosenPlacement:
    """The placement that a user last chose for a model, as far as the sender knows. Nodes exchange it in calls."""

    model_id: WireModelId
    at_ms: Annotated[int, between(0, 2**62)]
    """When the user made the choice, in Unix time. The later choice wins."""
    placement: Placement | None = None
    """The chosen placement, or None to let the planner decide."""
    constraints: Constraints | None = None
    """The constraints from which the placement was planned, or None if the user specified it directly."""
    is_remembered: bool = False
    """Whether the choice also applies to the model's later instances, such as after an eviction or a restart."""


LEASE = "lease"


@dataclass(frozen=True, slots=True)
class Lease:
    """Planner → node: reserve `need_bytes` of memory for this seat until the lease expires."""

    instance_id: WireInstanceId
    epoch: Epoch
    placement: Placement
    seat_index: Annotated[int, between(0, 255)]
    need_bytes: Annotated[int, at_least(0)]
    begun_epoch: Epoch = 0
    """The epoch at which this placement attempt began. Retries raise `epoch`, but leave this field unchanged.

    The attempt is stopped if the instance is deleted at this epoch or a later one.
    """


@dataclass(frozen=True, slots=True)
class LeaseAnswer:
    """Node → planner: whether the lease is granted, and why not."""

    granted: bool
    lapses_in_seconds: Seconds = 0.0
    """The lease expires after this time unless it is committed."""
    newest_epoch: Epoch = 0
    """The instance's newest epoch known to the node, if the lease was refused as stale or because of a deletion."""
    is_deleted: bool = False
    """The instance was deleted after this placement attempt began. The planner must stop."""
    why: Annotated[str, sized(0, 2048)] = ""
    is_automatic: bool = False
    """If `is_deleted` is set, whether the instance was deleted for being idle rather than by a user."""


COMMIT = "commit"
RELEASE = "release"


@dataclass(frozen=True, slots=True)
class SeatRef:
    """Identifies the called node's seats in one epoch of an instance.

    COMMIT loads these seats, and RELEASE frees them.
    """

    instance_id: WireInstanceId
    epoch: Epoch
    placement_id: WirePlacementId
    reason: Annotated[str, sized(0, 256)] = ""
    keeps_layers: bool = False
    """For RELEASE: keep the seat's loaded or loading layers for a while, so that the next repair attempt can reuse them."""


DELETE = "delete"


@dataclass(frozen=True, slots=True)
class Deletion:
    """Notifies every node that an instance was deleted at `epoch`. Any attempt to replace the instance must stop."""

    instance_id: WireInstanceId
    epoch: Epoch
    is_automatic: bool = False
    """Whether the instance was deleted for being idle, not by a user. A racing request then reloads the model."""


IDLE_TIME = "idle-time"
EVICT = "evict"


@dataclass(frozen=True, slots=True)
class InstanceRef:
    """The request of IDLE_TIME and EVICT, sent to the node of an instance's first stage.

    IDLE_TIME queries how long the instance has been idle. EVICT deletes it if it is idle.
    """

    instance_id: WireInstanceId


@dataclass(frozen=True, slots=True)
class IdleTime:
    """Reply: whether the instance is idle, and for how long it has been."""

    is_idle: bool
    seconds: Annotated[float, finite(0)] = 0.0
    unused_seconds: Annotated[float, finite(0)] | None = None
    """The real idle time. For an extra instance, `seconds` is inflated so that it is evicted first. None if equal."""


@dataclass(frozen=True, slots=True)
class Done:
    """The reply to a call that has no other result. `freed_bytes` is the memory that the call freed, if any."""

    freed_bytes: Annotated[int, at_least(0)] = 0


# --- channels -----------------------------------------------------------------------------------

OPEN_CHANNEL = "channel"


@dataclass(frozen=True, slots=True)
class OpenChannel:
    """Requests that another agent accept a channel from the caller's runner, or from the caller itself as an origin."""

    instance_id: WireInstanceId
    epoch: Epoch
    from_seat: Annotated[int, between(-1, 255)]
    """The index of the dialling seat, or −1 if the dialler is an origin."""
    to_seat: Annotated[int, between(0, 255)]
    role: ChannelRole
    certificate_der: Annotated[bytes, sized(1, 4096)]
    """The dialler's ephemeral certificate, which the acceptor pins."""


@dataclass(frozen=True, slots=True)
class ChannelOffer:
    """What a caller needs to open a TLS channel: addresses, the certificate to pin, and an expiring one-time token."""

    hosts: Annotated[tuple[Annotated[str, sized(1, 64)], ...], sized(1, 32)]
    port: Annotated[int, between(1, 65535)]
    certificate_der: Annotated[bytes, sized(1, 4096)]
    token: Annotated[bytes, sized(16, 64)]
    loads: bool = False
    """Whether the accepting runner is still loading its layers, and so may be slow to answer the connection."""
    shared_port: Annotated[int, between(0, 65535)] = 0
    """The agent's port that forwards connections to the accepting process (`transport.shared_port`). 0 if none."""
    ticket: RouteTicket | None = None
    """Lets the dialler ask its own agent for another route if a firewall blocks `port` (`transport.router`)."""
    is_movable: bool = False
    """Whether the open channel can migrate to another network path without losing data (`transport.moving`)."""


# --- links --------------------------------------------------------------------------------------

LINK_PROBE = "link-probe"


@dataclass(frozen=True, slots=True)
class LinkProbe:
    """Asks a node to accept a direct connection, over which the caller measures latency and bandwidth."""

    certificate_der: Annotated[bytes, sized(1, 4096)]
    bulk_bytes: Annotated[int, between(0, 2**40)]
    """The total bytes that the probe may send to measure bandwidth. With 0, it measures only round trips."""
    decides_path: bool = False
    """Whether the probe chooses between two network paths. If so, even a busy node allows the bandwidth test."""


@dataclass(frozen=True, slots=True)
class LinkProbeOffer:
    """Reply to `LinkProbe`: the channel to dial, and how many bytes the bandwidth test may send.

    A node allows 0 bytes while it is busy, or when its budget for such tests is used up.
    """

    offer: ChannelOffer
    bulk_bytes: Annotated[int, between(0, 2**40)]


LINK_REPORT = "link-report"


@dataclass(frozen=True, slots=True)
class LinkReport:
    """The caller's measurement of the link from callee to caller, for the callee to publish. 0 means not measured."""

    bandwidth_bytes_per_second: Annotated[float, finite(0)] = 0.0
    """Rate at which the callee's bytes arrived at the caller."""
    rtt_seconds: Seconds = 0.0
    message_seconds: Seconds = 0.0
    callee_host: Annotated[str, sized(0, 64)] = ""
    """The callee's address on the path that the caller chose and measured. Both ends use this path from now on."""
    caller_host: Annotated[str, sized(0, 64)] = ""


LINKS_WANTED = "links-wanted"


@dataclass(frozen=True, slots=True)
class LinksWanted:
    """Planner → candidate node: measure the links to these nodes, unless that is already done."""

    targets: Annotated[tuple[WireNodeId, ...], sized(1, 16)]


# --- models -------------------------------------------------------------------------------------

TOKENIZE = "tokenize"
TOKENIZE_CHUNK_BYTES = 128 * 1024


@dataclass(frozen=True, slots=True)
class TokenizeChunk:
    """One chunk of a remote tokenizer's request or reply (`text.peer_text`).

    Replies carry no data until the whole request has arrived.
    """

    data: Annotated[bytes, sized(0, TOKENIZE_CHUNK_BYTES)]
    is_last: bool


@dataclass(frozen=True, slots=True)
class TokenizeRequest:
    """Carries one chunk of a request to a model's tokenizer on another node.

    After the last chunk, the caller sends empty chunks to fetch the rest of the reply.
    """

    model_id: WireModelId
    files_digest: Annotated[str, sized(1, 128)]
    call_id: Annotated[bytes, sized(8, 8)]
    chunk: TokenizeChunk


MODEL_INFO = "model"
MODEL_CHUNK = "model-chunk"


@dataclass(frozen=True, slots=True)
class ModelInfoRequest:
    model_id: WireModelId


@dataclass(frozen=True, slots=True)
class ModelFile:
    """A file of a stored model."""

    name: Annotated[str, sized(1, 200)]
    size_bytes: Annotated[int, between(0, 2**53)]
    sha256: Annotated[str, sized(64, 64)]


@dataclass(frozen=True, slots=True)
class ModelInfo:
    """Reply to `ModelInfoRequest`: a stored model's layer sizes and costs (its model card), and its list of files."""

    card: ModelCard
    files: Annotated[tuple[ModelFile, ...], sized(1, 1024)]
    pulled_at_ms: Annotated[int, between(0, 2**53)] = field(default=0, compare=False)
    """When a pull last confirmed these files at their source, in Unix time. The version with the later time wins."""
    repository: Annotated[str, sized(0, 200)] = field(default="", compare=False)
    """The Hugging Face repository of the model, so that a node that copied it from a peer can check for updates."""
    lineage: Lineage = field(default="", compare=False)


KEEP_LOADED = "keep-loaded"


@dataclass(frozen=True, slots=True)
class KeepLoaded:
    """Requests that an instance be unloaded after `seconds` of idle time.

    It is sent to the node of the instance's first stage. The reply is empty.
    """

    instance_id: WireInstanceId
    seconds: Annotated[float, finite(0)]


STAYS_LOADED = "stays-loaded"
"""Queries the node of an instance's first stage for how long the instance will stay loaded.

Request and reply are both a `KeepLoaded`. The reply has the remaining time, capped at the request's.
"""

TAKE_SHARE = "take-share"


@dataclass(frozen=True, slots=True)
class ShareRequest:
    """Requests that a node fetch and store a model's data for the layers `[start, end)`, as far as it is available."""

    number: Annotated[int, between(0, 2**63 - 1)]
    """A random request id. The caller repeats the same request until the reply has `is_complete`."""
    info: ModelInfo
    start: Annotated[int, between(0, 1023)]
    end: Annotated[int, between(1, 1024)]
    is_staged: bool
    """Whether the caller holds only some weight files, temporarily, and no other node has the model to fetch from."""
    rank: Annotated[int, between(0, 63)] = 0
    ranks: Annotated[int, between(1, 64)] = 1
    keeps_unused: bool = False
    """Whether to also store the tensors that no stage uses, so that the nodes together have the model's whole files."""


@dataclass(frozen=True, slots=True)
class ShareTaken:
    """Reply to `ShareRequest`. It is sent within a time limit, even if the fetch has not finished."""

    is_complete: bool
    """Whether the node has everything that can be fetched now. If not, the caller must repeat the request."""
    missing: Annotated[tuple[Annotated[str, sized(1, 200)], ...], sized(0, 1024)]
    """The files from which the node still needs data."""


CANCEL_PULL = "cancel-pull"


@dataclass(frozen=True, slots=True)
class PullCancelled:
    """Reply to `CANCEL_PULL`, whose request is a `ModelInfoRequest`: the node has stopped pulling the model."""

    was_running: bool


HUB_MODEL = "hub-model"


MAX_SMALLER_MODELS = 32


@dataclass(frozen=True, slots=True)
class SmallerModel:
    """A smaller quantisation of a model, from the same Hugging Face repository."""

    model_id: WireModelId
    size_share: Annotated[float, between(0, 1)]
    """The size of this quantisation's weights, as a fraction of the requested model's."""


@dataclass(frozen=True, slots=True)
class HubModel:
    """A Hugging Face model that no node stores. A node that reaches the hub sends it in reply to `ModelInfoRequest`."""

    card: ModelCard
    """The model's layer sizes and costs, exactly as they would be computed after downloading it."""
    download: HubDownload
    smaller: Annotated[tuple[SmallerModel, ...], sized(0, MAX_SMALLER_MODELS)] = ()
    """The quantisations to offer if the model does not fit, largest first."""


@dataclass(frozen=True, slots=True)
class ModelChunkRequest:
    """Request: a byte range of one file of a model."""

    model_id: WireModelId
    digest: Annotated[str, sized(1, 128)]
    name: Annotated[str, sized(1, 200)]
    offset: Annotated[int, between(0, 2**53)]
    length: Annotated[int, between(1, 192 * 1024)]
    is_grouped: bool = False
    """Whether the range refers to the file as reordered by tensor rank (`models.divided_tensors`)."""


@dataclass(frozen=True, slots=True)
class ModelChunk:
    data: Annotated[bytes, sized(0, 192 * 1024)]


MODEL_PIECES = "model-pieces"


@dataclass(frozen=True, slots=True)
class PiecesRequest:
    """Request: offer a direct channel over which the caller can fetch pieces of this model (`models.pieces`)."""

    model_id: WireModelId
    digest: Annotated[str, sized(1, 128)]
    certificate_der: Annotated[bytes, sized(1, 4096)]
    is_spare: bool = False
    """Whether the pieces are only a spare copy for a failover, so that they may be sent at a low priority."""


@dataclass(frozen=True, slots=True)
class PiecesOffer:
    """Reply to `PiecesRequest`: the channel to dial, and which pieces of the model's files the node has."""

    offer: ChannelOffer | None
    """The channel to dial, or None if the node has the model's files but has not indexed them yet."""
    index_bytes: Annotated[int, between(0, 2**26)] = 0
    """Size of the encoded list of the model's pieces. The caller fetches that list like a model file named `pieces`."""
    index_checksum: Annotated[bytes, sized(0, 16)] = b""
    held: Annotated[bytes, sized(0, 128 * 1024)] = b""
    """A bitmap of the pieces that the node has, indexed by piece number."""
    hub_source: Annotated[str, sized(0, 4096)] = ""
    """The files' source as `ADDRESS owner/name@revision`, if the node pulled them from a hub.

    The caller may download pieces from there too, but only if it is configured to use the same hub.
    """


# --- the prefix cache on disk -------------------------------------------------------------------

CACHE = "cache"


@dataclass(frozen=True, slots=True)
class CacheRequest:
    """Asks a node to apply the caller's on/off switch and clear times for the prefix cache.

    Unlike gossip, it is acknowledged, with a `prefix_cache.privacy.CacheReport`.
    """

    rules: CacheRules
    clears: OptionalModelId | None = None
    """A model (or `ALL_MODELS`) whose prefix cache the called node should also clear, without affecting other nodes."""


# --- errors -------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class CallError:
    """An error that an RPC handler raised, serialised for the caller."""

    code: Annotated[str, sized(1, 32)]
    what: Annotated[str, sized(0, 4096)]
    expected: Annotated[str, sized(0, 1024)] = ""
    do: Annotated[str, sized(0, 1024)] = ""
    reason: Annotated[str, sized(0, 32)] = ""
    node: Annotated[str, sized(0, 256)] = ""
    summary: Annotated[str, sized(0, 512)] = ""
    command: Annotated[str, sized(0, 512)] = ""
