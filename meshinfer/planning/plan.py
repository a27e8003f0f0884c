"""The planner's result: plans, best first, and refusals with their reasons and numbers."""

from __future__ import annotations

from dataclasses import asdict, dataclass, field
from typing import TYPE_CHECKING, Annotated, Any, Literal

from meshinfer.base.bounds import at_least, finite, sized
from meshinfer.base.ids import ModelId, NodeId
from meshinfer.base.units import format_bytes
from meshinfer.base.wire_ids import WireModelId, WireNodeId
from meshinfer.planning.files.downloads import Fetch, HubDownload
from meshinfer.planning.prediction import Prediction
from meshinfer.planning.workload import Workload
from meshinfer.topology.card import Count
from meshinfer.topology.devices import MAIN_POOL, PoolId
from meshinfer.topology.kv_format import KvFormat
from meshinfer.topology.placement import ChannelKind, Placement, Strategy

if TYPE_CHECKING:
    from meshinfer.planning.query import PlanQuery

MAX_PLANS = 8
"""Number of plans that are returned as alternatives if nodes refuse a lease. If all of them fail, the topology is
outdated and the caller should plan again."""


@dataclass(frozen=True, slots=True)
class PoolMemory:
    """Memory that one seat needs in one pool of its node (`topology.devices`), and what is free there."""

    pool: PoolId
    name: Annotated[str, sized(0, 128)]
    """The memory pool's display name: `RAM`, or the name of a GPU."""
    need_bytes: Annotated[int, at_least(0)]
    free_bytes: Annotated[int, at_least(0)]


@dataclass(frozen=True, slots=True)
class SeatMemory:
    """Memory that one seat needs and that its node has free, summed over all pools that the seat uses."""

    node_id: WireNodeId
    weight_bytes: Annotated[int, at_least(0)]
    cache_bytes: Annotated[int, at_least(0)]
    """Memory for the sessions' state: KV caches, recurrent states and snapshots."""
    activation_bytes: Annotated[int, at_least(0)]
    """Peak activation memory of one prefill chunk."""
    overhead_bytes: Annotated[int, at_least(0)]
    """Memory of the runner process before it loads any layer."""
    free_bytes: Annotated[int, at_least(0)]
    """Free memory of the node without this seat."""
    state_bytes: Annotated[int, at_least(0)] = 0
    """The part of `cache_bytes` for recurrent states."""
    snapshot_bytes: Annotated[int, at_least(0)] = 0
    """The part of `cache_bytes` for the prefix cache's snapshots of recurrent states and sliding windows."""
    kv_format: KvFormat = "f32"
    """The KV format in use: the placement's, unless the model does not support KV formats."""
    pools: Annotated[tuple[PoolMemory, ...], sized(0, 32)] = ()
    """A llama.cpp seat's memory by pool, main pool first. Empty if everything is in the main pool."""
    disk_bytes: Annotated[int, at_least(0)] = 0
    """Size of the experts that stay on the disk. They are not in `weight_bytes`."""

    @property
    def needs(self) -> dict[str, int]:
        """Bytes that the seat needs, by memory pool."""
        return {each.pool: each.need_bytes for each in self.pools} or {MAIN_POOL: self.need_bytes}

    @property
    def need_bytes(self) -> int:
        return self.weight_bytes + self.cache_bytes + self.activation_bytes + self.overhead_bytes

    @property
    def shortfall_bytes(self) -> int:
        return sum(max(0, each.need_bytes - each.free_bytes) for each in self.pools or (self,))


@dataclass(frozen=True, slots=True)
class Plan:
    """A placement that fits, with its predicted times and the reason for its rank."""

    placement: Placement
    memory: Annotated[tuple[SeatMemory, ...], sized(1, 256)]
    """Each seat's needed and free memory, in the order of `placement.seats`."""
    topology_digest: Annotated[str, sized(0, 64)]
    predicted_hop_seconds: Annotated[float, finite(0)]
    """Link time per token: the hops from each stage to the next and back to the first."""
    binds: Annotated[str, sized(0, 512)]
    """What limits the placement: its slowest stage or link, and its fullest memory."""
    reason: Annotated[str, sized(0, 512)]
    """Why this plan was chosen, or why it was not."""
    prediction: Prediction | None = None
    """The plan's predicted times, in total and for each stage and link."""
    fetches: Annotated[tuple[Fetch, ...], sized(0, 256)] = ()
    """Files that the plan's nodes must first fetch from other nodes. Set only in previews."""
    on_disk: Annotated[str, sized(0, 512)] = ""
    """Text for users that says which experts stay on disk and what that costs. Empty if none do."""

    @property
    def objective_seconds(self) -> float:
        """The predicted time by which plans are compared. Every plan that the planner makes has one."""
        assert self.prediction is not None
        return self.prediction.objective_seconds

    @property
    def drafted_seconds(self) -> float:
        """The same with the MTP head's drafts. Plans that may differ in their head are compared by this."""
        assert self.prediction is not None
        return self.prediction.objective_seconds - self.prediction.drafted_saving_seconds


@dataclass(frozen=True, slots=True)
class Refusal:
    """A candidate placement that is impossible, with the constraint that it violates."""

    strategy: Strategy
    channel: ChannelKind
    nodes: Annotated[tuple[WireNodeId, ...], sized(0, 256)]
    constraint: Annotated[str, sized(0, 64)]
    """The violated constraint: `memory`, `disk`, `gpu`, `cut`, `model`, `context`, `nodes`, `layers`, `tensor`, `engine`
    or `build`."""
    explanation: Annotated[str, sized(0, 2048)]
    memory: Annotated[tuple[SeatMemory, ...], sized(0, 256)] = ()
    """Memory that each seat needs and that its node has free. Empty if a refusal does not depend on it."""
    placement: Placement | None = None
    """The refused placement. Set only if it fits, but the installed meshinfer lacks a feature to run it."""
    prediction: Prediction | None = None
    """The refused placement's predicted times. Set only if `constraint` is `build`."""
    fitting_context_tokens: Annotated[int, at_least(0)] = 0
    """The longest context with which the model could be placed instead. 0: none, or the context is not the obstacle."""
    summary: Annotated[str, sized(0, 512)] = ""
    """The cause in one short sentence. Empty if `explanation` is already that short."""
    remedy: Annotated[str, sized(0, 1024)] = ""
    """The sentences of `explanation` that say what to do. Set together with `summary`."""
    fits_from_disk: bool = False
    """Whether the model could be placed with experts on the disk, after installing llama.cpp if necessary."""
    missing_extra: Annotated[str, sized(0, 64)] = ""
    """The optional package, such as `llama`, that a node must install for this placement. Empty if none."""

    @property
    def reason(self) -> str:
        """The machine-readable reason for a `MeshinferError`: `disk`, `faulty_gpu`, `memory` or `no_plan`."""
        if self.constraint == "gpu":
            return "faulty_gpu"
        if self.constraint == "disk":
            return "disk"
        return "memory" if self.constraint == "memory" or (self.constraint == "cut" and self.memory) else "no_plan"


@dataclass(frozen=True, slots=True)
class Declined:
    """A node that could take part, but would slow down the chosen plan."""

    node_id: WireNodeId
    with_it: Annotated[float, finite(0)]
    without_it: Annotated[float, finite(0)]
    """The chosen plan's predicted request time without the node. `with_it` is the time if the node takes part."""
    explanation: Annotated[str, sized(0, 512)]


@dataclass(frozen=True, slots=True)
class LostInstance:
    """A running or planned instance that could not be placed again if a particular node were lost."""

    instance_id: Annotated[str, sized(0, 64)]
    """The instance's id. Empty for a plan that has not been placed."""
    model_id: WireModelId
    need_bytes: Annotated[int, at_least(0)]
    """Memory that the instance needs on the other nodes. 0 if the obstacle is the loss of its files or its engine."""
    free_bytes: Annotated[int, at_least(0)]
    """Free memory of the other nodes, counting the memory of this instance and of evictable instances as free."""
    explanation: Annotated[str, sized(0, 512)]
    not_from_disk: Annotated[str, sized(0, 512)] = ""
    """Why the instance could not continue with experts on disk, as a clause. Set only if memory is the obstacle."""


@dataclass(frozen=True, slots=True)
class ModelLayers:
    """A set of layer ranges of one model."""

    model_id: WireModelId
    ranges: Annotated[tuple[tuple[Count, Count], ...], sized(1, 4096)]
    """Half-open layer ranges `[start, end)`."""


@dataclass(frozen=True, slots=True)
class NodeLoss:
    """The model files and instances that the mesh would lose if this node failed."""

    node_id: WireNodeId
    only_copies: Annotated[tuple[ModelLayers, ...], sized(0, 64)]
    """Layers whose files no other node has."""
    instances: Annotated[tuple[LostInstance, ...], sized(0, 64)]

    @property
    def models(self) -> tuple[ModelId, ...]:
        return tuple(each.model_id for each in self.only_copies)


@dataclass(frozen=True, slots=True)
class SeatBackup:
    """The readiness of the node that would take over a seat: its files, KV cache replica and preloaded layers."""

    seat_index: int
    layers: tuple[int, int]
    backup_node_id: NodeId | None = None
    has_files: bool = False
    has_replica: bool = False
    """Whether the backup node holds a replica of the seat's KV cache, and could restore from it."""
    behind_tokens: int = 0
    """Number of tokens by which the backup's replica of the KV cache lags behind the seat."""
    standby: Literal["none", "loading", "ready"] = "none"


@dataclass(frozen=True, slots=True)
class PauseTerms:
    """The predicted duration of each phase of a failover, in chronological order."""

    detect_seconds: float = 0.0
    fetch_seconds: float = 0.0
    load_seconds: float = 0.0
    restore_seconds: float = 0.0
    compute_seconds: float = 0.0


@dataclass(frozen=True, slots=True)
class DiskFailover:
    """The limits of a failover after which the model reads experts from disk (`planning.failover.disk_repair`)."""

    longest_tokens: int
    """The longest conversation that could continue after the failover."""
    wait_seconds: float = 0.0
    """How long responses wait for an unresponsive node before the failover. Equal to `Failover.wait_seconds`."""


@dataclass(frozen=True, slots=True)
class Failover:
    """The predicted effect on an instance's responses if one of its nodes were lost at this moment."""

    instance_id: str
    model_id: ModelId
    node_id: NodeId
    seats: tuple[SeatBackup, ...]
    tokens: int
    """The conversation length, in tokens, for which the pause is predicted."""
    pause_seconds: float | None = None
    """Predicted pause of responses: the sum of `terms`. None if the model could not be placed again."""
    terms: PauseTerms = PauseTerms()
    recomputed_tokens: int = 0
    taken_by: tuple[NodeId, ...] = ()
    """The nodes that would take over the lost node's layers."""
    evicts: tuple[ModelId, ...] = ()
    """Models that the repair would evict to free memory. The repair waits until they are idle."""
    shrinks_cache: bool = False
    """Whether the model would fit only with a shorter context than at present, or with an 8-bit KV cache."""
    keeps_seats: bool = False
    """Whether the surviving nodes would keep their layers."""
    tokens_per_second: float = 0.0
    """The decode rate after the failover. 0 while the nodes have not measured their speeds."""
    speeds: Literal["measured", "borrowed", "assumed"] = "measured"
    """What the time to recompute tokens rests on. `borrowed`: the speeds of the present placement."""
    from_disk: DiskFailover | None = None
    wait_seconds: float = 0.0
    """How long responses wait for an unresponsive node before the failover starts. Not part of `pause_seconds`."""


@dataclass(frozen=True, slots=True)
class MeshLosses:
    """The predicted effects of losing each critical node, and the layers whose files are already lost."""

    of_nodes: tuple[NodeLoss, ...]
    lost_layers: tuple[ModelLayers, ...]
    """Layers that no live node has. Only models that some node stores in part are listed."""
    failovers: tuple[Failover, ...] = ()


@dataclass(frozen=True, slots=True)
class Preview:
    """The planner's result for one model: feasible plans, the chosen one first, and reasons for the refused ones."""

    plans: Annotated[tuple[Plan, ...], sized(0, 64)]
    refusals: Annotated[tuple[Refusal, ...], sized(0, 64)]
    declined: Annotated[tuple[Declined, ...], sized(0, 64)] = ()
    download: HubDownload | None = None
    """The download that is needed if no node has the model. The plans assume that it has finished."""
    losses: Annotated[tuple[NodeLoss, ...], sized(0, 256)] = ()
    """Nodes of the chosen plan without which the model could not be placed again."""
    evicts: tuple[WireModelId, ...] = ()
    """Models that have to be unloaded for these plans."""
    recent_workload: Workload | None = None
    """The workload derived from recent requests, if the plans were made for it."""
    disk_failovers: tuple[Failover, ...] = ()
    """The chosen plan's predicted failovers after which experts would have to be read from disk."""
    query: PlanQuery | None = field(default=None, compare=False, repr=False)
    """The planner's input, in which replaced and evicted models' memory counts as free. Set in previews for users."""


def memory_to_json(memory: tuple[SeatMemory, ...]) -> list[dict[str, Any]]:
    """For the HTTP API: memory needed, free and missing per seat, in bytes and as text."""
    return [
        {
            "node_id": seat.node_id,
            "weight_bytes": seat.weight_bytes,
            "kv_bytes": seat.cache_bytes,
            "kv_cache": seat.kv_format,
            "state_bytes": seat.state_bytes,
            "snapshot_bytes": seat.snapshot_bytes,
            "activation_bytes": seat.activation_bytes,
            "overhead_bytes": seat.overhead_bytes,
            "need_bytes": seat.need_bytes,
            "free_bytes": seat.free_bytes,
            "shortfall_bytes": seat.shortfall_bytes,
            "summary": f"needs {format_bytes(seat.need_bytes)}, has {format_bytes(seat.free_bytes)} free",
            **({"pools": [asdict(each) for each in seat.pools]} if seat.pools else {}),
            **({"disk_bytes": seat.disk_bytes} if seat.pools or seat.disk_bytes else {}),
        }
        for seat in memory
    ]
