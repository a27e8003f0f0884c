"""The fields of a node's card that change while its agent runs, grouped by the module that writes them.

All other fields are set once, in `agent.card`. `mesh.own_card` counts `incarnation` and `version`.
"""

from __future__ import annotations

from typing import Protocol, TypedDict, Unpack

from meshinfer.base.ids import ModelId, NodeId
from meshinfer.base.wire_ids import EngineName
from meshinfer.topology.cache_rules import CacheRules
from meshinfer.topology.card import (
    BackupReport,
    DiskUse,
    GroupDelay,
    HeldModel,
    HeldPart,
    MemoryClaim,
    ModelVersion,
    Pace,
    ReplicaReport,
    RequestSizes,
    SeatReport,
    TransferReport,
)
from meshinfer.topology.devices import Device, MemoryPool
from meshinfer.topology.link import Coordinate
from meshinfer.topology.placement import Placement


class CardChanges(TypedDict, total=False):
    """The keyword arguments of an update of this node's `NodeCard`, which describes each field."""

    # Written by `agent.main`
    api_url: str
    # Written by `agent.card`
    name: str
    load: float
    models: tuple[HeldModel, ...]
    parts: tuple[HeldPart, ...]
    rank_parts: tuple[HeldPart, ...]
    versions: tuple[ModelVersion, ...]
    transfers: tuple[TransferReport, ...]
    extras: tuple[str, ...]
    disk_free_bytes: int | None  # also adjusted by `mesh.own_card` when `placements` change
    # Written by `mesh.mesh`
    addresses: tuple[str, ...]
    leaving: bool
    pace: Pace
    # Written by `mesh.own_card`
    warning: str
    warning_topic: str
    # Written by `mesh.links.coordinates`
    coordinate: Coordinate | None
    # Written by `seats.service`
    seats: tuple[SeatReport, ...]
    placements: tuple[Placement, ...]
    memory_promised_bytes: int
    blocked: tuple[NodeId, ...]
    # Written by `seats.standbys`
    backups: tuple[BackupReport, ...]
    on_battery: bool
    # Written by `seats.helping`
    helps: tuple[BackupReport, ...] | None
    # Written by `machine.hardware`, which also resets `memory_usable_bytes` and the main device when the hardware changes
    memory_total_bytes: int
    runner_overhead_bytes: int
    gpu_interruptions: int
    # Written by `machine.usable_memory`
    memory_usable_bytes: int
    memory_ceiling_bytes: int
    # Written by `machine.devices`
    engines: tuple[EngineName, ...]
    pools: tuple[MemoryPool, ...]
    device_faults: tuple[str, ...]
    # Written by `machine.devices`; `machine.node_probes` adds their speeds, and `machine.layer_checks` their faults
    devices: tuple[Device, ...]
    # Written by `machine.layer_checks`
    unchecked_gpus: tuple[str, ...]
    # Written by `placement.moves.group_delays`
    group_delays: tuple[GroupDelay, ...]
    # Written by `machine.disk_probe`
    disk_bytes_per_second: float
    disk_read_bytes_per_second: float
    # Written by `failover.spare_layers`
    disk_use: DiskUse | None
    # Written by `node.records.registry`
    model_records: str
    # Written by `node.cache_control`
    stores_cache: bool
    cache_rules: CacheRules
    # Written by `failover.replicas.sync`
    replicas: tuple[ReplicaReport, ...]
    # Written by `placement.demand`
    keep_alive_seconds: float
    pinned: tuple[ModelId, ...]
    takes_copies: bool
    # Written by `placement.claims`
    claims: tuple[MemoryClaim, ...]
    # Written by `placement.request_routing`
    request_sizes: tuple[RequestSizes, ...]
    # Written by `agent.pausing`, and `ThisNode.start_draining` when the node leaves
    draining: bool
    paused: bool
    paused_until: int
    # Written by `node.dormancy`
    is_idle: bool
    is_dormant: bool


class CardUpdate(Protocol):
    """A function that sets fields of this node's card."""

    def __call__(self, **changes: Unpack[CardChanges]) -> object: ...
