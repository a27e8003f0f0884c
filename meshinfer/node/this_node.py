"""The interface through which the services use this node's mesh, card, models and runners.

With it, no service imports the `mesh` package.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Protocol, Unpack

import trio

from meshinfer.base.errors import (
    BadInput,
    CorruptModel,
    DeadlineExceeded,
    MeshinferError,
    NoRoom,
    PeerLost,
    UnknownModel,
)
from meshinfer.base.ids import InstanceId, ModelId, NodeId
from meshinfer.base.ticks import Dormancy
from meshinfer.base.timeouts import Timeouts
from meshinfer.config import Settings
from meshinfer.models.forms import pinned_in
from meshinfer.models.found_descriptions import FoundDescription
from meshinfer.models.ollama_names import is_of_ollama
from meshinfer.models.transfer.process import PieceProcess
from meshinfer.node.blocked_paths import BlockedPaths
from meshinfer.node.election import elect
from meshinfer.node.instances import Instance, UnseenNodes
from meshinfer.node.model_files.cards import ModelCards
from meshinfer.node.model_files.hub_models import FoundOnHub, HubModels
from meshinfer.node.runner import Runner
from meshinfer.planning.model_card import ModelCard, with_draft
from meshinfer.prefix_cache.store import BlockStore
from meshinfer.system.hardware.power import Battery
from meshinfer.topology.card import NodeCard
from meshinfer.topology.card_changes import CardChanges, CardUpdate
from meshinfer.topology.graph import Topology
from meshinfer.topology.placement import Placement
from meshinfer.transport.base import Transport
from meshinfer.transport.shared_port import SharedPort
from meshinfer.wire.dropouts import Dropout
from meshinfer.wire.messages import ChannelOffer
from meshinfer.wire.records import OriginRecord, RunnerRecord

log = logging.getLogger(__name__)


class Watch(Protocol):
    """A subscription to mesh changes. Changes that occur while the subscriber is not waiting are not missed."""

    async def changed(self) -> None:
        """Returns once something has changed since the last return, or since the watch was made."""
        ...


class OriginChannel(Protocol):
    """An open channel from an origin to one runner (implemented in `transport.origin_channel`)."""

    async def send(self, record: OriginRecord) -> None: ...

    async def receive(self) -> RunnerRecord:
        """Wait for the runner's next message on this channel. Raises PeerLost when the channel is gone."""
        ...

    async def aclose(self) -> None: ...


class _Member(Protocol):
    """Another node's membership state: the subset of `mesh.reports.MemberReport` that the agent's services read."""

    @property
    def node_id(self) -> NodeId: ...
    @property
    def state(self) -> str: ...
    @property
    def stalls(self) -> bool: ...


class Mesh(Protocol):
    """The methods of `mesh.mesh.Mesh` that the agent's services may call. That class documents each one."""

    async def call(self, peer: NodeId, method: str, payload: bytes, timeout_seconds: float) -> bytes: ...
    def topology(self) -> Topology: ...
    def changes(self) -> Watch: ...
    def doubtful(self) -> frozenset[NodeId]: ...
    def out_of_reach(self) -> frozenset[NodeId]: ...
    def hung_up(self) -> frozenset[NodeId]: ...
    def mesh_ids(self) -> tuple[str, ...]: ...
    def warn(self, topic: str, text: str) -> None: ...
    def members(self) -> Iterable[_Member]: ...
    def dropouts(self) -> Sequence[Dropout]: ...
    async def seek(self, node: NodeId) -> None: ...
    def is_resuming(self) -> bool: ...
    @property
    def timeouts(self) -> Timeouts: ...
    def blame(self, node: NodeId) -> None: ...
    def best_host(self, peer: NodeId) -> str | None: ...
    def frame_arrived(self, peer: NodeId, byte_count: int, seconds: float) -> None: ...
    def want_links(self, pairs: Iterable[tuple[NodeId, NodeId]]) -> None: ...


@dataclass(frozen=True)
class ThisNode:
    """The shared context of the agent's services: this node's settings, mesh, card, model files and runners."""

    settings: Settings
    transport: Transport
    mesh: Mesh
    update_card: CardUpdate
    """Sets fields of this node's card. Raises NoRoom if the card would be too large to announce."""
    model_cards: ModelCards
    model_path: Callable[[ModelId, Callable[[int, int], None]], Awaitable[Path]]
    """Returns a model's directory after checking the sizes of its files.

    Missing files are fetched from a peer first, with progress as (bytes done, bytes in total). Raises UnknownModel,
    CorruptModel, PeerLost, NoRoom (disk full).
    """
    start_runner: Callable[[], Awaitable[Runner]]
    """Starts a runner process (in simulations, a fake one)."""
    open_channel: Callable[[ChannelOffer], Awaitable[OriginChannel]]
    """Dials the channel that a runner offers, with this node as the origin. Raises PeerLost."""
    origin_certificate_der: bytes
    """The certificate with which this node dials runners as an origin."""

    hub_models: HubModels | None = None
    """Describes hub models that no node has, so that they can be planned. None if this node never queries the hub."""
    layers_path: (
        Callable[[Placement, int, int, Callable[[int, int], None], Callable[[Path], None], int, int], Awaitable[Path]]
        | None
    ) = None
    """Fetches only the files that one seat needs, and returns their directory. If None, all files are fetched.

    Arguments: placement, first layer, end, progress, a function that gets the directory as soon as the engine can begin
    to load, tensor rank, number of ranks.
    """

    in_thread: Callable[[Callable[[], Any]], Awaitable[Any]] = trio.to_thread.run_sync
    """Runs a long computation, such as a plan for many nodes, without blocking the event loop."""

    unseen_nodes: UnseenNodes = field(default_factory=UnseenNodes)
    blocked_paths: BlockedPaths = field(default_factory=BlockedPaths)
    shared_port: SharedPort = field(default_factory=SharedPort)
    """Passes connections that arrive on the agent's port to the runners for which they are meant."""
    block_store: BlockStore = field(default_factory=BlockStore.switched_off)
    """The prefix cache on disk. Its methods block, so call them `in_thread`."""
    transfer_process: PieceProcess | None = None
    """The process that transfers KV cache blocks over direct channels. If None, they travel in control messages."""
    mesh_id: str = ""
    with_route: Callable[[NodeId, ChannelOffer], ChannelOffer] = lambda _peer, offer: offer
    """Adds routing to a peer's channel offer, so that the dialler can get past firewalls (`Mesh.with_route`)."""
    was_away: Callable[[NodeId], bool] = lambda _node: False
    """Returns whether the given node or this node was absent a moment ago, which could explain a failed dial."""
    describe_found: Callable[[ModelId], Awaitable[FoundDescription | None]] | None = None
    """Reads the card and text files of a model in another program's store, without importing it."""
    save_setting: Callable[[str, object], None] = lambda _field, _value: None
    """Stores a setting for later starts. It blocks, and may raise a MeshinferError."""
    read_battery: Callable[[], Battery | None] = lambda: None
    """Reads the battery's state, or returns None if there is no battery. It blocks."""
    is_removed: Callable[[NodeId], bool] = lambda _node: False
    """Returns whether a user has removed the given node from the mesh."""
    earlier_mesh_ids: tuple[str, ...] = ()
    """The mesh's earlier ids. Each removal of a node changes the mesh key, from which the id is derived."""
    has_same_vocabulary: Callable[[ModelId, ModelId], Awaitable[bool]] | None = None
    """Fetches and compares the tokenizers of two models. Raises as `model_path` does."""
    dormancy: Dormancy = field(default_factory=Dormancy)
    """Slows the polls of tasks that were started under `base.ticks.begin_ticks(dormancy)` while the mesh is idle."""

    async def seat_path(
        self,
        placement: Placement,
        seat_index: int,
        progress: Callable[[int, int], None],
        can_load: Callable[[Path], None] = lambda _: None,
    ) -> Path:
        """The directory from which a runner loads this seat. Missing files are fetched first, as `model_path` does.

        `can_load` may be called with the directory before all files have arrived: the engine can then begin, and waits
        for the rest.
        """
        if self.layers_path is None:
            return await self.model_path(placement.model_id, progress)
        seat = placement.seats[seat_index]
        return await self.layers_path(placement.as_run, seat.start, seat.end, progress, can_load, seat.rank, seat.ranks)

    def announce(self, **changes: Unpack[CardChanges]) -> None:
        """Update this node's card, but only log the error if it is too large: peers then keep the old card."""
        try:
            self.update_card(**changes)
        except NoRoom as error:
            log.error("%s", error)  # noqa: TRY400 - the user needs the message, not a traceback

    def start_draining(self) -> None:
        """Announce that this node is about to leave and accepts nothing new."""
        self.update_card(draining=True, paused=False)

    def blocked_ends(self, placement: Placement) -> frozenset[NodeId]:
        """Return the nodes of the first and last stage to which this node cannot open channels.

        Middle stages do not matter, because an origin never dials them.
        """
        leads = placement.leads
        return self.blocked_paths.blocked(trio.current_time()) & {leads[0].node_id, leads[-1].node_id}

    async def card_for_plan(self, model_id: ModelId, *, estimates: bool = True) -> tuple[ModelCard, FoundOnHub | None]:
        """Find a model's card in the mesh, another program's store or the hub. Also returns the hub lookup, if any.

        With `estimates`, the catalogue's card stands in if the hub cannot be reached. It suits only previews.

        Raises:
            UnknownModel: no source has the model. BadInput, CorruptModel: it can be pulled, but cannot run.
            PeerLost: the nodes that hold it, or the hub, do not answer.
        """
        try:
            return (await self.model_cards.get(model_id)).card, None
        except UnknownModel as unknown:
            try:
                if self.describe_found and (described := await self.describe_found(model_id)):
                    return described.card, None
            except BadInput, CorruptModel:
                if self.hub_models and not is_of_ollama(model_id):
                    with suppress(MeshinferError):  # the hub may have the files that an interrupted download lacks
                        found = await self.hub_models.get(model_id)
                        return found.model.card, found
                raise
            if self.hub_models is None or "/" not in model_id:
                raise
            try:
                found = await (self.hub_models.get_or_estimate if estimates else self.hub_models.get)(model_id)
            except (PeerLost, DeadlineExceeded) as lost:
                do = "connect a laptop to the internet, or start one that has the model"
                raise PeerLost(f"{unknown.what}, and {lost.what}", do=do) from lost
            return found.model.card, found

    async def with_draft(self, card: ModelCard, draft: str) -> ModelCard:
        """Return `card` combined with the draft model `draft`, or unchanged if `draft` is empty.

        Raises:
            UnknownModel: no live node has the draft model. PeerLost: the nodes that hold it do not answer.
            BadInput: it cannot be this model's draft model.
        """
        return with_draft(card, (await self.model_cards.get(ModelId(draft))).card) if draft else card

    def speculates(self, placement: Placement) -> bool:
        """Whether the placement may gain by speculative decoding, and none of its nodes has switched that off."""
        if placement.shuns_drafts:
            return False
        cards = map(self.mesh.topology().by_id.get, placement.node_ids)
        return self.settings.speculative_decoding and not any(card and not card.speculates for card in cards)

    @property
    def node_id(self) -> NodeId:
        return self.transport.node_id

    def mesh_ids(self) -> tuple[str, ...]:
        """The mesh's current id and its earlier ones. A laptop that joins learns the earlier ones from a member."""
        return tuple(dict.fromkeys((*self.mesh.mesh_ids(), self.mesh_id, *self.earlier_mesh_ids)))

    def called(self, node: NodeId) -> str:
        """The node's display name; see `Topology.called`."""
        return self.mesh.topology().called(node)

    def own_card(self) -> NodeCard:
        return self.mesh.topology().by_id[self.node_id]

    @property
    def is_draining(self) -> bool:
        """Whether this node accepts no new seats, as its own card says."""
        return self.own_card().draining

    @property
    def is_leaving(self) -> bool:
        """Whether this node is draining because its agent is about to exit. It then accepts no new requests either."""
        return self.is_draining and not self.own_card().paused

    def staying(self) -> frozenset[NodeId]:
        """Live members that are not about to leave; planners are elected among them."""
        return frozenset(card.node_id for card in self.mesh.topology().nodes if not card.takes_nothing)

    def plans_for(self, model_id: ModelId) -> bool:
        """Whether this node is the model's elected planner."""
        return elect(model_id, self.staying())[:1] == (self.node_id,)

    def pinned(self) -> frozenset[ModelId]:
        """The models that any live node has pinned, so that they stay loaded."""
        return pinned_in(self.mesh.topology())

    def instances(self) -> tuple[Instance, ...]:
        return self.unseen_nodes.instances_in(self.mesh.topology(), trio.current_time())

    async def until_placed(self) -> None:
        """Wait until any live node has a seat. Polling loops call this to sleep while no model is placed."""
        watch = self.mesh.changes()
        while not any(card.seats for card in self.mesh.topology().nodes):
            await watch.changed()

    def instance(self, instance_id: InstanceId, epoch: int | None = None) -> Instance | None:
        """The instance in its newest epoch. None if no live node announces it, or if a given `epoch` differs."""
        found = next((each for each in self.instances() if each.instance_id == instance_id), None)
        return found if found and epoch in {None, found.epoch} else None

    def instances_of(self, model_id: ModelId) -> list[Instance]:
        return [instance for instance in self.instances() if instance.placement.model_id == model_id]

    def is_outdated(self, instance: Instance) -> bool:
        """Whether a pull has replaced the instance's weights.

        An outdated instance only finishes its running responses.
        """
        return self.model_cards.is_replaced(instance.placement)

    def is_usable(self, instance: Instance, avoid: Iterable[NodeId] = ()) -> bool:
        """Whether the instance is not broken and all its nodes respond. An unusable one is repaired, not waited for."""
        return instance.state != "broken" and self.is_reached(instance.placement, avoid)

    def is_reached(self, placement: Placement, avoid: Iterable[NodeId] = ()) -> bool:
        """Whether no node of the placement is unresponsive or in `avoid`.

        A node that only other nodes reach counts as responsive.
        """
        return self.mesh.doubtful().union(avoid).isdisjoint(placement.node_ids)
