"""Node cards: what each node publishes about itself.

Only the node itself writes its card. `incarnation` rises at each start, and when the node refutes a false
rumour about it; `version` rises with each change in between. The pair (incarnation, version) orders the cards
of one node; cards of different nodes have no order. Every field has a maximum size, because a card must fit
in one gossip message of at most 64 KiB.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, field, replace
from functools import cached_property, reduce
from typing import Annotated, Literal, Self

from meshinfer.base.bounds import between, finite, sized
from meshinfer.base.wire_ids import (
    EngineName,
    OptionalModelId,
    WireInstanceId,
    WireModelId,
    WireNodeId,
    WirePlacementId,
)
from meshinfer.topology.cache_rules import CacheRules
from meshinfer.topology.devices import (
    MAIN_POOL,
    MAX_DEVICES,
    Device,
    DeviceUse,
    EngineDevice,
    MemoryPool,
    PoolBytes,
    listed,
)
from meshinfer.topology.engines import DEFAULT_ENGINE
from meshinfer.topology.link import Coordinate
from meshinfer.topology.placement import PREFILL_CHUNK_TOKENS, ChannelKind, Placement, Seat
from meshinfer.topology.speculation import SpeculationReport

Count = Annotated[int, between(0, 2**63 - 1)]
LAST_EPOCH = 2**32 - 1
Epoch = Annotated[int, between(0, LAST_EPOCH)]
"""The epoch of an instance. All message types share this bound, so a received epoch can always be forwarded."""
ShortText = Annotated[str, sized(0, 128)]

SLOWDOWN_STEP = 0.25
"""`NodeCard.slowdown` is rounded to multiples of this, so that brief changes in CPU load do not change placements."""

SeatState = Literal["leased", "loading", "linking", "ready", "cut", "failed"]
"""
leased   memory is promised
loading  a runner reads the layers
linking  the layers are loaded, the channels to other seats are being opened
ready    the seat can run steps
cut      the instance broke or a new epoch replaces this one; the seat keeps its layers, or goes on loading them,
         for a while, so that the next epoch can use them
failed   the seat cannot continue, `error` says why; it will soon be removed
"""


@dataclass(frozen=True, slots=True)
class SeatReport:
    """Current state of one seat that the node holds."""

    instance_id: WireInstanceId
    epoch: Epoch
    placement_id: WirePlacementId
    seat_index: Count
    state: SeatState
    progress: Annotated[float, between(0, 1)] = 0.0
    """Fraction of the seat's loading that is done, including fetching and verifying files."""
    promised_bytes: Count = 0
    resident_bytes: Count = 0
    """Memory that the runner's weights and KV caches use now, as counted by its engine."""
    sessions: Count = 0
    step_seconds: Annotated[float, finite(0)] = 0.0
    """Smoothed time of one decode step in this stage. 0 before the first step."""
    error: Annotated[str, sized(0, 512)] = ""
    error_code: Annotated[str, sized(0, 32)] = ""
    """The `MeshinferError.code` of the seat's failure. Some codes, such as `corrupt_model`, rule out a retry."""
    peak_engine_bytes: Count = 0
    """Highest `resident_bytes` since the runner started, loading included."""
    peak_process_bytes: Count = 0
    """Highest resident set size of the runner process, as counted by the kernel."""
    micro_batches: Count = 0
    """Number of micro-batches over which the running sessions are spread. Only the first stage reports it."""
    pool_bytes: PoolBytes = ()
    """Memory reserved for the seat in each additional memory pool. `promised_bytes` covers the main pool."""
    cached_tokens: Count = 0
    """Total tokens in the KV caches of the seat's running sessions."""
    seconds_left: Count = 0
    """Estimated time until the seat's layers are loaded. 0 if they are loaded or the time is unknown."""
    speculation: SpeculationReport | None = None
    """Speculative decoding statistics. Only the first stage reports them."""

    @property
    def loads(self) -> bool:
        """Whether a runner is still reading the layers."""
        return self.state == "loading" or (self.state == "cut" and self.progress < 1)

    @property
    def substance(self) -> SeatReport:
        """The report without counters, and with progress rounded to 10 %. A change in this value is gossiped at once.

        A changed counter is gossiped only with the next periodic announcement, up to 4 s later. The seats of a replaced
        placement use each other's `sessions` counter to decide when to stop (`node.instances`), so they may disagree
        for that long.
        """
        return replace(
            self,
            resident_bytes=0,
            peak_engine_bytes=0,
            peak_process_bytes=0,
            sessions=0,
            micro_batches=0,
            cached_tokens=0,
            seconds_left=0,
            speculation=None,
            step_seconds=0.0,
            progress=round(self.progress, 1),
        )


@dataclass(frozen=True, slots=True)
class HeldModel:
    """A model whose files are complete and verified in the node's store."""

    model_id: WireModelId
    digest: ShortText
    file_bytes: Count


@dataclass(frozen=True, slots=True)
class HeldPart:
    """A partial model in the node's store: the verified files of some layers, or one tensor rank's shard of them."""

    model_id: WireModelId
    digest: ShortText
    layers: Annotated[tuple[tuple[Count, Count], ...], sized(1, 64)]
    """The stored layers, as half-open ranges.

    The node can serve any of these layers at this tensor rank without fetching more files.
    """
    file_bytes: Count
    model_bytes: Count
    """Size of the whole model's files."""
    rank: Annotated[int, between(0, 63)] = 0
    ranks: Annotated[int, between(1, 64)] = 1
    is_share: bool = False
    """Whether these layers are this node's share of a model that a user pulled with `--spread`."""

    def has_rank(self, rank: int, ranks: int) -> bool:
        """Whether this part includes the weights that rank `rank` of a tensor group of `ranks` needs."""
        return self.rank * ranks <= rank * self.ranks and (rank + 1) * self.ranks <= (self.rank + 1) * ranks

    def has(self, start: int, end: int, rank: int = 0, ranks: int = 1) -> bool:
        """Whether this part has everything that a seat with layers `[start, end)` and this rank needs."""
        return self.has_rank(rank, ranks) and any(first <= start and end <= last for first, last in self.layers)


Lineage = Annotated[str, sized(0, 6)]
"""Identifies where a model came from, to tell equally named models apart (`models.lineage`). Empty if unknown."""


@dataclass(frozen=True, slots=True)
class ModelVersion:
    """The newest version of a model that the node stores, in whole or in part."""

    model_id: WireModelId
    digest: ShortText
    """The first 16 digits of the model's digest."""
    files: ShortText
    """A digest of all the model's files. Unlike the model's digest, it covers the tokenizer and the templates."""
    pulled_at_ms: Annotated[int, between(0, 2**53)]
    is_followed: bool = False
    """Whether the node's copy is kept in sync with another program's model store, such as Ollama's."""
    lineage: Lineage = ""
    keeps_name: bool = False
    """Whether the model was renamed because another model had the same id. On this node, the old id still means it."""


@dataclass(frozen=True, slots=True)
class TransferReport:
    """The progress of a transfer of model files to the node."""

    model_id: WireModelId
    step: ShortText
    """The transfer's current activity as shown to users, such as `downloading owner/name, 3 of 9 files`."""
    done_bytes: Count
    total_bytes: Count
    """Total size of the transfer, or 0 if unknown."""
    bytes_per_second: Count
    phase: Annotated[str, sized(0, 32)] = "downloading"
    """The transfer's current `models.progress.PullPhase`."""


@dataclass(frozen=True, slots=True)
class BackupReport:
    """Describes another node's seat that this node would take over on failover.

    This node keeps a replica of the seat's layer files and KV cache (`planning.failover.replicas`).
    """

    instance_id: WireInstanceId
    model_id: WireModelId
    seat: Seat
    standby: Seat | None = None
    """The seat of the runner that preloads these layers here for a failover, if any. Its memory is not reserved."""
    is_loaded: bool = False
    """Whether the standby runner has loaded its layers and is ready to take over."""
    uses_blocks: bool = False
    """Whether the backup can reuse the seat's KV cache blocks.

    Both nodes must store blocks, and the backup must be able to use them with the seat's engine.
    """
    placement: Placement | None = None
    """A copy of the seat's placement, set only if the placement has a single node.

    Without the copy, the placement would be lost with that node's card.
    """
    is_futile: bool = False
    """Whether failover is impossible, because the remaining nodes could not run the model. If so, nothing is copied."""
    chunk_tokens: Annotated[int, between(0, 65536)] = 0
    shrinks_chunks: bool = False
    """Whether the standby runner needs smaller prefill chunks as the context grows (`Placement.shrinks_chunks`).

    Together with `chunk_tokens`, this limits the chunks when the standby helps with a shared prefill.
    """


@dataclass(frozen=True, slots=True)
class ReplicaReport:
    """How much of the KV cache of another node's seat this node has on its disk."""

    placement_id: WirePlacementId
    seat_index: Count
    tokens: Count = 0
    """Length of the latest conversation that the seat's node has stored."""
    behind_tokens: Count = 0
    """Recent tokens that the seat's node has stored but this replica lacks, which a failover would recompute."""


@dataclass(frozen=True, slots=True)
class DiskUse:
    """What a node stores, by purpose."""

    model_bytes: Count = 0
    """Disk space taken by complete models."""
    layer_bytes: Count = 0
    """Disk space taken by partial models: the layers that this node runs, and the layers of unloaded models."""
    spare_bytes: Count = 0
    """Disk space taken by copies of layers that other nodes run, which are kept for a failover."""
    cache_bytes: Count = 0
    """Disk space taken by the node's own prefix cache, excluding `replica_bytes`."""
    replica_bytes: Count = 0
    """Disk space taken by replicas of other nodes' KV cache blocks."""


MAX_REQUEST_SIZES = 8


@dataclass(frozen=True, slots=True)
class RequestSizes:
    """The mean sizes of recent requests for one model, as seen by this node as origin (`planning.recent_requests`)."""

    model_id: WireModelId
    requests: Annotated[int, between(1, 1024)]
    prompt_tokens: Annotated[int, between(1, 2**31 - 1)]
    """Mean prompt length, excluding tokens served from the prefix cache."""
    output_tokens: Annotated[int, between(1, 2**31 - 1)]
    cached_tokens: Annotated[int, between(0, 2**31 - 1)] = 0


MAX_CLAIMS = 8
"""Maximum number of memory claims on a card, and of `holders` in each claim. Together they take at most 14 KiB."""


@dataclass(frozen=True, slots=True)
class MemoryClaim:
    """Announces that requests at this node need memory that other models hold (`placement.claims`)."""

    model_id: OptionalModelId
    holders: Annotated[tuple[WireModelId, ...], sized(0, MAX_CLAIMS)] = ()
    """The busy models that occupy the needed memory. Empty if evicting idle models was enough."""
    urgency: Annotated[int, between(-8, 8)] = 0
    """The priority class of the waiting requests (`wire.records.priority_class`). A lower number is more urgent."""
    rank: Annotated[int, between(-8, 8)] = 0
    """The claim's priority after aging: `urgency`, lowered after a long wait. The lowest rank gets the memory."""
    is_guest: bool = False
    respects_turns: bool = True
    """Whether the claim waits for the end of the other model's time slice. False for an explicit load command."""


MAX_GROUP_DELAYS = 4


@dataclass(frozen=True, slots=True)
class GroupDelay:
    """How much longer than predicted each all-reduce of a tensor group took (`placement.moves.group_delays`)."""

    nodes: Annotated[tuple[WireNodeId, ...], sized(2, 64)]
    seconds: Annotated[float, finite(0)]


Pace = Literal["prompt", "stalled", "overloaded"]
"""A node's responsiveness, judged by how late its timers fire (`mesh.standstills`). `stalled`: it was just frozen."""


@dataclass(frozen=True, kw_only=True)
class CardIdentity:
    """Who a node is, and where it can be reached."""

    node_id: WireNodeId
    incarnation: Count
    version: Count
    name: ShortText
    agent_version: ShortText
    main_node_id: ShortText = ""
    """If this node serves a machine's extra GPU, the id of the main node there. Both share a disk and fail together."""
    addresses: Annotated[tuple[ShortText, ...], sized(0, 32)]
    """`host:port` of the node's libp2p listener on each usable interface. Its runners listen on the same hosts."""
    api_url: ShortText
    """URL of the node's HTTP API. Empty if other machines cannot reach it. It follows a change of address."""
    coordinate: Coordinate | None = None
    """Network coordinate, to estimate links that are not measured. None in a mesh small enough to measure all."""
    blocked: Annotated[tuple[WireNodeId, ...], sized(0, 16)] = ()
    """The nodes whose agents this node can reach, but whose runners' ports recently did not answer. Sorted by id."""

    @property
    def machine_id(self) -> str:
        """An id that all nodes of one machine share: the id of its main node."""
        return self.main_node_id or self.node_id

    @property
    def order(self) -> tuple[int, int]:
        """Sort key of one node's cards: newer cards compare greater."""
        return (self.incarnation, self.version)


@dataclass(frozen=True, kw_only=True)
class CardDevices:
    """What a node computes with."""

    platform: ShortText
    cpu_cores: Count
    load: Annotated[float, finite(0)]
    """The share of all cores' time that programs other than meshinfer use, smoothed over half a minute.

    The system's load average would not do: it includes the runners, and counts briefly waiting processes as computing.
    """
    on_battery: bool = False
    """Whether the machine is on battery power. If so, the node gets no optional work that only adds speed."""
    engines: Annotated[tuple[EngineName, ...], sized(0, 8)] = (DEFAULT_ENGINE,)
    """The engines that the node's runners can use."""
    extras: Annotated[tuple[ShortText, ...], sized(0, 8)] = ()
    """The optional extras of meshinfer that are installed on the node. Some models need one (`ModelCard.extra`)."""
    engine_channels: Annotated[tuple[ChannelKind, ...], sized(0, 4)] = ()
    """MLX's own transports that tensor parallelism may use here. They are unencrypted, so they need `--trust-lan`."""
    devices: Annotated[tuple[Device, ...], sized(1, MAX_DEVICES + 1)]
    """The CPU and the GPUs on which some engine computes. Read them with `main_device` and `devices_of`."""
    device_faults: Annotated[tuple[Annotated[str, sized(0, 640)], ...], sized(0, MAX_DEVICES)] = ()
    """For each device that is not used because it has failed: what happened, and what to do."""
    unchecked_gpus: Annotated[tuple[Annotated[str, sized(0, 640)], ...], sized(0, MAX_DEVICES)] = ()
    """A notice for each GPU that runs a model although its layer check gave no verdict."""
    gpu_interruptions: Count = 0
    """How often macOS recently interrupted the node's GPU.

    Each interruption halves the prefill chunk size of the instances that use this node.
    """
    idle_gpu_bytes: Count | None = None
    """The VRAM of a GPU that is unused because llama.cpp is not installed.

    0: the GPU shares the RAM. None: there is no such GPU.
    """

    def __post_init__(self) -> None:
        if sum(use.engine == DEFAULT_ENGINE for each in self.devices for use in each.uses) != 1:
            raise ValueError("a card needs exactly one main device")

    @cached_property
    def engine_devices(self) -> tuple[EngineDevice, ...]:
        """Each device, as each engine that computes on it sees it."""
        return tuple(each.as_seen(use) for each in self.devices for use in each.uses)

    @cached_property
    def main_device(self) -> EngineDevice:
        """The device of the default engine, whose memory is the main pool."""
        return self.devices_of(DEFAULT_ENGINE)[0]

    def devices_of(self, engine: str) -> tuple[EngineDevice, ...]:
        """The devices that an engine may use, the CPU first. Empty until an offloading engine has listed them."""
        return tuple(each for each in self.engine_devices if each.engine == engine)

    def device(self, engine: str, device_id: str) -> EngineDevice | None:
        return next((each for each in self.devices_of(engine) if each.device_id == device_id), None)

    def with_devices(self, engine: str, devices: Iterable[EngineDevice]) -> Self:
        """A copy of the card in which `engine` has these devices."""
        others = (each for each in self.engine_devices if each.engine != engine)
        return replace(self, devices=listed((*others, *devices)))

    def with_each_device(self, change: Callable[[EngineDevice], EngineDevice]) -> Self:
        return replace(self, devices=listed(map(change, self.engine_devices)))

    @property
    def trusting(self) -> Self:
        """A copy of the card as if its GPUs computed every model correctly."""
        return self.with_each_device(lambda each: replace(each, faults=()))

    def gpus_of(self, placement: Placement, seat: Seat) -> list[EngineDevice]:
        """The listed GPUs on which one of this node's seats computes."""
        if not placement.profile_of(seat).offloads:
            return [] if self.main_device.is_cpu else [self.main_device]
        return [gpu for each in seat.offload.gpus if (gpu := self.device(placement.engine_of(seat), each.device_id))]

    def avoids_seat(self, model_digest: str, placement: Placement, seat: Seat) -> bool:
        """Whether a GPU of `seat` computes a model wrongly. `model_digest` may be that of the draft model."""
        return any(each.avoids(model_digest) for each in self.gpus_of(placement, seat))

    @property
    def slowdown(self) -> float:
        """The slowdown of the main device."""
        return self.slowdown_of(self.main_device)

    def slowdown_of(self, device: DeviceUse) -> float:
        """Factor by which other programs slow down a device, in steps of SLOWDOWN_STEP. Always 1 on GPUs.

        The CPU kernels use every core that other programs leave free. MLX's own operations run in one thread, which has a
        core to itself as long as one is free. Once other programs use all n cores, the engine competes with at least n
        threads and gets at most 1/(n + 1) of the machine, or n/(n + 1) of a core; its exact share is not known.
        """
        if not device.is_cpu or not self.cpu_cores:
            return 1.0
        load = min(self.load, 1.0)
        if device.arithmetic.has_kernels:
            overload = 1 / max(1 - load, 1 / (self.cpu_cores + 1)) - 1
        else:
            overload = load + 1 / self.cpu_cores - 1
        return 1 + SLOWDOWN_STEP * max(0, round(overload / SLOWDOWN_STEP))


@dataclass(frozen=True, kw_only=True)
class CardMemory:
    """A node's memory, and the seats to which it is promised."""

    memory_total_bytes: Count
    memory_usable_bytes: Count
    """Memory that all runners together may use: what the machine has available, or the operator's lower limit."""
    memory_ceiling_bytes: Count = 0
    """What `memory_usable_bytes` would be if no other program used memory. 0 if that is not larger, or unknown."""
    memory_promised_bytes: Count
    """Memory reserved for this node's seats, loaded or not. The rest of `memory_usable_bytes` is free."""
    runner_overhead_bytes: Count
    """Memory that a runner uses before it loads a layer (interpreter, libraries)."""
    pools: Annotated[tuple[MemoryPool, ...], sized(0, MAX_DEVICES)] = ()
    """The node's memory outside its main device, such as other GPUs (`topology.devices`). `seats` lists its use."""
    idle_ram_bytes: Count = 0
    """On a node with a discrete GPU: the RAM that was available to llama.cpp when the agent started."""
    seats: Annotated[tuple[SeatReport, ...], sized(0, 64)] = ()
    placements: Annotated[tuple[Placement, ...], sized(0, 64)] = ()
    """The full placement of each entry in `seats`, so that the card can be interpreted without other nodes' cards."""

    @property
    def memory_free_bytes(self) -> int:
        return max(0, self.memory_usable_bytes - self.memory_promised_bytes)

    def usable_bytes(self, pool: str) -> int:
        """Memory that all runners together may use in a pool. 0 if the node has no such pool."""
        if pool == MAIN_POOL:
            return self.memory_usable_bytes
        return next((each.usable_bytes for each in self.pools if each.pool == pool), 0)

    def free_bytes(self, pool: str) -> int:
        """The memory in a pool (the RAM or one GPU) that no seat has reserved."""
        if pool == MAIN_POOL:
            return self.memory_free_bytes
        promised = sum(size for seat in self.seats for each, size in seat.pool_bytes if each == pool)
        return max(0, self.usable_bytes(pool) - promised)


@dataclass(frozen=True, kw_only=True)
class CardFiles:
    """The models that a node stores, and its disk."""

    models: Annotated[tuple[HeldModel, ...], sized(0, 64)] = ()
    """The complete models in the node's store.

    Gossip carries at most 64 in this field, and the rest in `Announcement.more_models`.
    """
    parts: Annotated[tuple[HeldPart, ...], sized(0, 64)] = ()
    """The models of which the node stores only some layers. They are not listed in `models`."""
    rank_parts: Annotated[tuple[HeldPart, ...], sized(0, 64)] = ()
    """The partial models of which the node stores only the shards for some ranks of a tensor group."""
    versions: Annotated[tuple[ModelVersion, ...], sized(0, 64)] = ()
    """The version of each stored model, to find the newest copy in the mesh. Omits models without a pull time."""
    transfers: Annotated[tuple[TransferReport, ...], sized(0, 16)] = ()
    model_records: ShortText = ""
    """A digest of the node's replicated records (`wire.model_records`), to detect differences. Empty if none."""
    disk_total_bytes: Count = 0
    """Size of the disk that holds the model store, or 0 if unknown."""
    disk_free_bytes: Count | None = None
    """Disk space available for layers, counting unused stored layers as free. None if unknown."""
    disk_use: DiskUse | None = None
    """The node's disk usage by purpose. None until it is counted."""
    disk_bytes_per_second: Annotated[float, finite(0)] = 0.0
    """Rate at which memory-mapped weights are read from the disk of the model store. 0: not measured."""
    disk_read_bytes_per_second: Annotated[float, finite(0)] = 0.0
    """The model store's disk rate with parallel reads, which MLX's expert cache uses. 0 if not measured."""

    def part_bytes(self, digests: Collection[str]) -> int:
        """The disk space taken by the layers that this node stores of the models in `digests`."""
        # Count each model once: each of its entries reports the size of its whole directory.
        return sum(
            {it.digest: it.file_bytes for it in (*self.rank_parts, *self.parts) if it.digest in digests}.values()
        )


@dataclass(frozen=True, kw_only=True)
class CardSettings:
    """A node's settings that planners must know."""

    prefill_chunk_tokens: Annotated[int, between(1, 65536)] = PREFILL_CHUNK_TOKENS
    """The node's configured prefill chunk size."""
    speculates: bool = True
    """Whether the node's setting `speculative_decoding` is on."""
    uses_mtp: bool = False
    """Whether the node may use multi-token prediction heads, by its settings."""
    expert_cache_bytes: Count = 0
    """The GPU memory in which llama.cpp may cache experts that are held in RAM (setting `expert_cache_size`)."""
    fails_over_to_disk: bool = True
    """Whether a failover may make this node read experts from disk if memory is short (setting `failover_to_disk`)."""
    takes_copies: bool = False
    """Whether the node can start and unload extra instances of a language model, which serve parallel requests.

    False if `instances_per_model` is 1.
    """
    keep_alive_seconds: Annotated[float, finite(0)] = 0.0
    """Models that this node helps to serve are unloaded after this time without requests. 0: never."""


@dataclass(frozen=True, kw_only=True)
class CardDemand:
    """What a node's users want, and what their requests have shown."""

    pinned: Annotated[tuple[WireModelId, ...], sized(0, 64)] = ()
    """The pinned models, which no node may evict or unload when idle."""
    claims: Annotated[tuple[MemoryClaim, ...], sized(0, MAX_CLAIMS)] = ()
    request_sizes: Annotated[tuple[RequestSizes, ...], sized(0, MAX_REQUEST_SIZES)] = ()
    group_delays: Annotated[tuple[GroupDelay, ...], sized(0, MAX_GROUP_DELAYS)] = ()


@dataclass(frozen=True, kw_only=True)
class CardBackups:
    """What a node keeps ready for other nodes' seats."""

    backups: Annotated[tuple[BackupReport, ...], sized(0, 64)] = ()
    """The seats of other nodes that this node would take over."""
    helps: Annotated[tuple[BackupReport, ...], sized(0, 8)] | None = None
    """The runners that this node keeps loaded only to compute layers of other nodes' prompts (shared prefill).

    Each runner's seat is in `BackupReport.standby`. None if the setting `shared_prefill` is off.
    """
    replicas: Annotated[tuple[ReplicaReport, ...], sized(0, 64)] = ()
    """The KV cache replicas that the node keeps up to date. Like other counters, these reports are up to 4 s old."""
    stores_cache: bool = False
    """Whether the on-disk prefix cache is enabled for both this node and the mesh."""
    cache_rules: CacheRules = field(default=CacheRules())
    """The prefix cache's mesh-wide on/off switch and clear times, as far as this node has applied them.

    Blocks pass only between nodes with equal rules, so that cleared blocks cannot come back.
    """

    def replica_of(self, placement_id: str, seat_index: int) -> ReplicaReport | None:
        wanted = placement_id, seat_index
        return next((each for each in self.replicas if (each.placement_id, each.seat_index) == wanted), None)


@dataclass(frozen=True, kw_only=True)
class CardLiveness:
    """Whether a node takes part, and how well."""

    leaving: bool = False
    """Set in the last card that a node sends: other nodes treat it as gone."""
    draining: bool = False
    """The node is about to leave: it serves its seats until other nodes take them over, and accepts no new ones."""
    paused: bool = False
    """Whether a user has paused the node. It hands over its layers, but stays in the mesh and serves its API."""
    paused_until: Annotated[int, between(0, 2**53)] = 0
    """The Unix time at which the pause ends by itself, or 0."""
    is_idle: bool = False
    """Whether the node has had no work for a while. If all nodes are idle, they gossip rarely (`node.dormancy`)."""
    is_dormant: bool = False
    """Whether the node gossips its card only rarely, so that its memory figures may be stale."""
    pace: Pace = "prompt"
    warning: Annotated[str, sized(0, 256)] = ""
    """A problem on this node that a user has to solve, as text. Empty if there is none."""
    warning_topic: Annotated[str, sized(0, 64)] = ""
    """The category of `warning`, such as `firewall`, for code that reacts to it (`wire.warning_topics`)."""

    @property
    def takes_nothing(self) -> bool:
        """Whether the node is excluded from new placements and from the election of planners."""
        return self.leaving or self.draining


@dataclass(frozen=True, kw_only=True)
class NodeCard(CardIdentity, CardDevices, CardMemory, CardFiles, CardSettings, CardDemand, CardBackups, CardLiveness):
    """Everything that a node publishes about itself, except its links. Each base class is one group of fields."""

    @property
    def substance(self) -> NodeCard:
        """The card without its frequently changing fields. A change in this value is gossiped at once.

        It omits counters, load, coordinate, transfers, replicas, request sizes and disk space.
        """
        seats = tuple(seat.substance for seat in self.seats)
        counters = {"incarnation": 0, "version": 0, "load": 0.0, "coordinate": None, "disk_free_bytes": None}
        return replace(self, **counters, seats=seats, transfers=(), replicas=(), request_sizes=(), disk_use=None)

    @property
    def gpus_in_use(self) -> set[str]:
        """The GPUs on which this node has offloaded layers.

        Layers that are loaded only in case of a failover count too, although no memory is reserved for them.
        """
        own = (seat for each in self.placements for seat in each.seats if seat.node_id == self.node_id)
        standbys = (each.standby for each in (*self.backups, *(self.helps or ())) if each.standby)
        return {gpu.device_id for seat in (*own, *standbys) for gpu in seat.offload.gpus}

    def disk_free_with(self, placements: Iterable[Placement]) -> int | None:
        """Estimate `disk_free_bytes` if the node served only `placements`.

        Stored layers of other models count as free.
        """
        if self.disk_free_bytes is None:
            return None
        now, then = (self.part_bytes({it.model_digest for it in each}) for each in (self.placements, placements))
        return max(0, self.disk_free_bytes + now - then)

    @property
    def emptied(self) -> NodeCard:
        """A copy of the card as if all of the node's models were unloaded, so that their memory counts as free."""
        return reduce(NodeCard.with_freed, {seat.instance_id for seat in self.seats}, self)

    def with_freed(self, instance_id: str) -> NodeCard:
        """A copy of the card as if one instance were unloaded, with its memory and its layers' disk space free."""
        own = [seat for seat in self.seats if seat.instance_id == instance_id]
        freed = sum(seat.promised_bytes for seat in own)
        card = replace(self, memory_promised_bytes=max(0, self.memory_promised_bytes - freed)) if freed else self
        if own and (self.parts or self.rank_parts):
            ended = {seat.placement_id for seat in own}
            others = (each for each in self.placements if each.placement_id not in ended)
            card = replace(card, disk_free_bytes=self.disk_free_with(others))
        if not any(seat.pool_bytes for seat in own):
            return card
        return replace(card, seats=tuple(replace(seat, pool_bytes=()) if seat in own else seat for seat in self.seats))
