"""The interface between the HTTP API and the agent. `agent/parts.py` builds the real backend, tests provide a fake."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Protocol

from meshinfer.api.admin.recent_warnings import Warned
from meshinfer.api.batch_needs import BatchNeeds
from meshinfer.base.errors import NoRoom
from meshinfer.base.ids import InstanceId, ModelId, NodeId, SessionId
from meshinfer.jobs.requests import DetachedRequests
from meshinfer.node.cache_control import CacheReports
from meshinfer.node.instances import Instance
from meshinfer.node.model_files.pulls import Pulls
from meshinfer.node.records.registry import ModelRegistry
from meshinfer.node.records.usage import UsageCounts
from meshinfer.planning.changes import Change, FurtherLaptop
from meshinfer.planning.model_card import ModelCard
from meshinfer.planning.plan import MeshLosses, Preview
from meshinfer.planning.workload import Workload
from meshinfer.sessions.events import EventStream
from meshinfer.sessions.idle_prefill import IdlePrefill
from meshinfer.sessions.loading import Load
from meshinfer.topology.graph import Topology
from meshinfer.wire.dropouts import Dropout
from meshinfer.wire.embeddings import EmbedRequest
from meshinfer.wire.images import ImageLayout
from meshinfer.wire.interruptions import Interruption
from meshinfer.wire.layer_check import CheckReply
from meshinfer.wire.logs import LogPage, LogQuery
from meshinfer.wire.messages import HubModel, Place
from meshinfer.wire.model_copies import DeletionReports
from meshinfer.wire.requests import GenerateRequest
from meshinfer.wire.roster import Roster
from meshinfer.wire.trial import DropReply, SoftwareVersions
from meshinfer.wire.wifi import WifiReport


@dataclass(frozen=True, slots=True)
class ModelEntry:
    """A model of the mesh."""

    model_id: ModelId
    digest: str
    file_bytes: int
    node_ids: tuple[NodeId, ...]
    """The live nodes that store the model's files."""
    instance_state: str
    """State of the model's instance, such as `ready` or `loading`. Empty if there is no instance."""
    part_bytes: dict[NodeId, int] = field(default_factory=dict[NodeId, int], hash=False)
    """Bytes stored by each live node that has only some of the model's layers."""


@dataclass(frozen=True, slots=True)
class RunnerEntry:
    """A runner process of this node, and its seat."""

    pid: int
    instance_id: InstanceId
    epoch: int
    placement_id: str
    """The id of the seat's placement. Empty until the node's card lists the seat."""
    seat_index: int
    resident_bytes: int
    """Memory as counted by the operating system."""
    active_bytes: int
    """Memory as counted by the engine: weights, caches and temporary arrays."""
    cache_bytes: int
    """Size of the KV cache of the runner's sessions."""
    kept_bytes: int
    """Memory of the prefix cache."""
    sessions: int
    steps: int
    tokens: int
    recomputed_tokens: int
    """Tokens that were recomputed for resumed sessions."""
    peak_engine_bytes: int = 0
    """The highest `active_bytes` since the runner started, loading included."""
    peak_process_bytes: int = 0
    """The highest `resident_bytes` since the runner started."""


@dataclass(frozen=True, slots=True)
class Deleted:
    """Result of deleting an instance."""

    instance_id: InstanceId
    freed_bytes: dict[NodeId, int]
    unconfirmed: tuple[NodeId, ...]
    """Nodes that did not respond in time. They free their seats when they learn of the deletion."""


@dataclass(frozen=True, slots=True)
class MemberEntry:
    """Another node, with the reason for its state."""

    node_id: NodeId
    name: str
    """The node's name. Empty if its card is not known."""
    state: str
    """The node's state in `mesh.membership`: `alive`, `suspect`, `distant`, `dead` or `left`.

    A paused node has the state `paused` while a model waits for it.
    """
    cause: str
    since: float
    """When the member entered its state, on this node's monotonic clock."""
    awaited_by: tuple[ModelId, ...] = ()
    """The models that are waiting for the member to return."""
    model_ids: tuple[ModelId, ...] = ()
    """The models that the member stores. Set only while it is away."""
    stalls: bool = False
    """Whether the member runs, but the connections to it stall."""


class MeshCaches(Protocol):
    """The prefix caches of the mesh. `node.cache_control.CacheControl` describes the methods."""

    async def reports(self, nodes: Collection[NodeId]) -> CacheReports: ...
    async def clear(self, model_id: str, node: NodeId | None) -> CacheReports: ...
    async def clear_chat(self, key_id: str, cache_id: str) -> None: ...
    async def switch_mesh(self, *, on: bool) -> CacheReports: ...
    async def switch_node(self, *, on: bool) -> CacheReports: ...


class MeshRoster(Protocol):
    """The members of the mesh. `mesh.roster_keeper.RosterKeeper` documents the methods."""

    @property
    def roster(self) -> Roster: ...
    @property
    def is_outcast(self) -> bool: ...
    def check_may_remove(self) -> None: ...
    async def remove(self, nodes: Collection[NodeId]) -> frozenset[NodeId]: ...


class NodePause(Protocol):
    """Pauses and resumes this node. `agent.pausing.Pausing` documents the methods."""

    @property
    def until(self) -> float: ...
    @property
    def is_paused(self) -> bool: ...
    async def pause(self, seconds: float) -> None: ...
    async def resume(self) -> None: ...
    async def ask_to_hand_over(self, node: NodeId) -> int | None: ...
    async def models_needing(self, machine: NodeId, *, takes_files: bool = False) -> list[ModelId]: ...


class Backend(Protocol):
    """What the HTTP API needs from the agent. Errors are `MeshinferError`s."""

    @property
    def node_id(self) -> NodeId: ...

    def topology(self) -> Topology: ...

    def instances(self) -> tuple[Instance, ...]: ...

    def models(self) -> tuple[ModelEntry, ...]: ...

    def runners(self) -> tuple[RunnerEntry, ...]:
        """The runners of this node."""
        ...

    def members(self) -> tuple[MemberEntry, ...]:
        """All other known nodes. Nodes that died or left stay listed for a few minutes."""
        ...

    def away(self) -> Mapping[NodeId, str]:
        """The names of the laptops that belong to the mesh, but are not in the topology now."""
        ...

    def dropouts(self) -> Sequence[Dropout]:
        """The recent losses of this node's neighbours, oldest first."""
        ...

    def interruptions(self) -> Sequence[Interruption]:
        """The models that are waiting for an absent node, or running from disk until it returns."""
        ...

    def warnings(self) -> tuple[Warned, ...]:
        """This agent's warnings since its start, oldest first."""
        ...

    async def read_log(self, node_id: NodeId, query: LogQuery) -> LogPage:
        """The shared part of a live node's log."""
        ...

    def join_code(self) -> str | None:
        """The secret with which other nodes join; None if the mesh is open."""
        ...

    async def model_card(self, model_id: ModelId) -> ModelCard:
        """The model's card, from this node or another one. Raises UnknownModel."""
        ...

    async def card_for_plan(self, model_id: ModelId) -> ModelCard:
        """The model's card. If no node has the model, this is the card that it will have after a pull."""
        ...

    async def hub_model(self, model_id: ModelId) -> HubModel:
        """Describe a model on the hub from its file headers. Raises the same errors as a pull."""
        ...

    async def usable_context(self, model_id: ModelId) -> int:
        """The longest conversation in tokens: the model's limit, or less if the mesh's memory holds no more.

        Raises UnknownModel.
        """
        ...

    async def context_with_absent(self, model_id: ModelId) -> tuple[int, list[str]]:
        """The longest conversation if the absent laptops returned, and their names. 0 if none is absent."""
        ...

    async def context_obstacle(self, model_id: ModelId, tokens: int) -> NoRoom | None:
        """Return the temporary reason why a context of `tokens` tokens does not fit, or None if it can never fit."""
        ...

    async def text_directory(self, model_id: ModelId) -> Path:
        """A directory with tokenizer, chat template and generation config, downloaded from a peer if needed."""
        ...

    async def fetch(self, model_id: ModelId, progress: Callable[[int, int], None]) -> None:
        """Copy the model's files from other nodes to this one, with progress as (bytes done, bytes in total)."""
        ...

    async def take(self, model_id: ModelId) -> None:
        """Import a model from another program's store, such as Ollama's.

        Concurrent callers share one import, which continues if they are cancelled.
        """
        ...

    @property
    def pulls(self) -> Pulls:
        """Pulls models to this node, from other nodes or the hub."""
        ...

    @property
    def detached(self) -> DetachedRequests:
        """Background and stored responses."""
        ...

    @property
    def batches(self) -> DetachedRequests:
        """Files and batches."""
        ...

    @property
    def batch_needs(self) -> BatchNeeds: ...

    @property
    def cache(self) -> MeshCaches: ...

    @property
    def registry(self) -> ModelRegistry:
        """The names, settings and deletions of the mesh's models, and the keys of its clients."""
        ...

    @property
    def usage(self) -> UsageCounts: ...

    @property
    def roster(self) -> MeshRoster | None:
        """The mesh's roster of members, or None if the mesh is open."""
        ...

    @property
    def pausing(self) -> NodePause: ...

    async def cancel_pull(self, model_id: ModelId, node_id: NodeId) -> bool:
        """Cancel the pull of a model on the given node. Returns False if that node is not pulling it."""
        ...

    async def remove_model(self, model_id: ModelId) -> None:
        """Delete a model's files from this node, including those of an unfinished pull.

        The model must not be loaded on this node. Raises UnknownModel.
        """
        ...

    async def delete_copies(self, model_id: ModelId) -> DeletionReports:
        """Delete a model from this node, and its automatic copies from all other nodes.

        Raises UnknownModel if nothing is deleted.
        """
        ...

    async def claim(self, model_id: ModelId) -> None:
        """Mark this node's copy of a model as requested by a user, rather than as an automatic copy."""
        ...

    async def wait_until_current(self, model_id: ModelId) -> bool:
        """Wait until an imported model reflects any update or deletion in its source store, such as Ollama's.

        Returns False if the model does not track such a store.
        """
        ...

    async def previews(self, place: Place, assumed: Sequence[Change] = ()) -> Preview:
        """Plan all placements for a request, on the mesh with the `assumed` changes."""
        ...

    async def with_losses(self, preview: Preview, assumed: Sequence[Change]) -> Preview:
        """Add what the loss of each node would mean for the best plan."""
        ...

    def absent_laptops(self) -> list[FurtherLaptop]:
        """The nodes that are away or paused, as they were last seen, the latest first."""
        ...

    async def losses(self) -> MeshLosses:
        """What the mesh would lose with each indispensable node, and the layers that it has already lost."""
        ...

    async def place(self, place: Place) -> Instance:
        """Place a model, and evict idle ones if it needs their memory.

        Returns when every seat is leased and committed.

        Raises NoRoom, with the memory figures, if the model does not fit.
        """
        ...

    async def load(self, load: Load) -> None:
        """Carry out `load` until its model is ready. It outlasts whatever a request outlasts."""
        ...

    async def remember(self, place: Place) -> None:
        """Place this model in the same way after a restart, until it is unloaded."""
        ...

    async def forget(self, model_id: ModelId) -> bool:
        """Stop reloading this model after restarts, and unload it if only absent nodes run it.

        Returns False if no load of it was remembered, and no absent node ran it.
        """
        ...

    async def delete(self, instance_id: InstanceId) -> Deleted:
        """Delete an instance. Raises UnknownInstance."""
        ...

    async def keep_loaded(self, model_id: ModelId, seconds: float) -> None:
        """Free a model's memory when it has been idle for this long."""
        ...

    async def seconds_until_unload(self, instance: Instance) -> float:
        """Time until an instance is unloaded if no further request arrives. Infinite if it has no idle timeout."""
        ...

    def generate(self, request: GenerateRequest) -> AbstractAsyncContextManager[EventStream]:
        """Run `request`. The last event is `Finished`. If the request fails, `receive` raises a MeshinferError.

        Entering the context raises NoRoom if this node's queue is full, and NodeLeaving if the node is leaving. Exiting
        it cancels the session on all stages.
        """
        ...

    def prefill_when_idle(self, prefill: IdlePrefill) -> None:
        """Prefill the start of a conversation's next turn in the background, while the model's nodes are idle."""
        ...

    def drop_idle_prefills(self, model_id: ModelId) -> None:
        """Cancel this node's background prefills for a model."""
        ...

    async def image_layouts(
        self, model_id: ModelId, workload: Workload, sizes: Sequence[tuple[int, int]], priority: int, key_id: str
    ) -> Sequence[ImageLayout]:
        """Return the token layout of images with these (width, height) sizes.

        Only the vision encoder can compute a layout, so this may load the model. Raises BadInput if the model does not
        accept images, or images of such a size.
        """
        ...

    async def check_wifi(self) -> list[WifiReport]:
        """Check whether this node's Wi-Fi links doze or pause periodically."""
        ...

    async def check_layers(self, instance_id: InstanceId, node_id: NodeId) -> CheckReply:
        """Have a node compare its devices with its CPU, on the layers of an instance."""
        ...

    async def versions(self, node_id: NodeId) -> SoftwareVersions:
        """Ask a node for the versions of its system, drivers and engines."""
        ...

    async def drop_stage(self, instance_id: InstanceId, node_id: NodeId) -> DropReply:
        """Have a node kill its runners of an instance, and wait for the failover."""
        ...

    async def embed(self, request: EmbedRequest) -> bytes:
        """Run an embedding request on one or more nodes, and return the `Embedder.embed` results of all inputs."""
        ...

    async def cancel(self, session_id: SessionId) -> bool:
        """Cancel a session that has this node as its origin. False if there is none."""
        ...

    async def ready(self) -> tuple[bool, str]:
        """Return whether this node can generate, and the reason if it cannot.

        This checks that the serving tasks respond, not only that the event loop runs.
        """
        ...


def nameable_models(backend: Backend) -> list[ModelId]:
    """The models to which a request's model name can resolve.

    Models of absent nodes are included, so that a name keeps its meaning while the only node with that model is away.
    """
    away = (model_id for member in backend.members() for model_id in member.model_ids)
    return list(dict.fromkeys((*(entry.model_id for entry in backend.models()), *away)))
