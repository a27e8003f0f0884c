"""Builds an agent: creates its parts and connects them. `main` runs them.

home and mesh key ─► transport (libp2p) ─► mesh (membership) ─► services (seats, placement, sessions) ─► HTTP API
"""

from __future__ import annotations

import logging
import random
from collections.abc import Callable, Collection
from dataclasses import dataclass, replace
from functools import partial

import trio

from meshinfer.agent.backend import AgentBackend
from meshinfer.agent.card import announce_models, first_card
from meshinfer.agent.services import Services
from meshinfer.agent.stored_models.deletions import ModelDeletions
from meshinfer.agent.stored_models.following import FollowedModels
from meshinfer.agent.stored_models.namesakes import Namesakes
from meshinfer.api.admin.recent_warnings import RecentWarnings
from meshinfer.api.backend import MemberEntry
from meshinfer.base.errors import FileInUse
from meshinfer.base.ids import ModelId, NodeId
from meshinfer.config import Settings
from meshinfer.failover.spare_layers import SpareLayers
from meshinfer.machine.facts import MachineFacts, measure_with, settings_on
from meshinfer.machine.gpu_nodes import FurtherNode, GpuShare, take_device, warn_of_unused
from meshinfer.machine.hardware import HardwarePorts, NodeHardware
from meshinfer.machine.installed_engines import INSTALLED
from meshinfer.machine.other_programs import with_first_load
from meshinfer.mesh.address_book import FILE_NAME as ADDRESS_BOOK
from meshinfer.mesh.address_book import AddressBook
from meshinfer.mesh.links.wifi_check import WifiCheck
from meshinfer.mesh.mesh import Mesh, MeshSettings
from meshinfer.mesh.own_card import OwnCard
from meshinfer.mesh.roster_keeper import RosterKeeper
from meshinfer.models.companions import missing_companion
from meshinfer.models.deletion import TEXT_DIRECTORY
from meshinfer.models.forms import stored_in
from meshinfer.models.parts import PartStore
from meshinfer.models.progress import Progress, ProgressObserver
from meshinfer.models.store import ModelStore
from meshinfer.models.transfer.exchange import PieceExchange
from meshinfer.models.transfer.process import PieceProcess
from meshinfer.models.transfer.throttling import RightOfWay
from meshinfer.models.transfer.whole_files import TextCache
from meshinfer.node.model_files.cards import ModelCards
from meshinfer.node.model_files.files import ModelFiles
from meshinfer.node.model_files.hub_models import HubModels
from meshinfer.node.model_files.pulls import Pulls, RemotePulls, Transfers
from meshinfer.node.model_files.single_download import SingleDownload
from meshinfer.node.model_files.spreading import Spreading
from meshinfer.node.this_node import ThisNode
from meshinfer.prefix_cache.store import BlockStore, cache_directory
from meshinfer.seats.runner_process import RunnerProcess
from meshinfer.sessions.peer_tokenizers import MeshTextLibrary
from meshinfer.system.hardware.dark_wake import DarkWakes
from meshinfer.system.hardware.power import battery
from meshinfer.system.host import host_name
from meshinfer.text.text_process import TextProcesses, vocabulary_difference
from meshinfer.topology.engines import DEFAULT_ENGINE
from meshinfer.topology.placement import ChannelKind
from meshinfer.transport.certificates import make_certificate
from meshinfer.transport.keyring import Keyring
from meshinfer.transport.libp2p.identity import replace_identity
from meshinfer.transport.libp2p.transport import Libp2pSettings, Libp2pTransport
from meshinfer.transport.mesh_key import OwnMesh, load_or_make, store_removal, stored_removal
from meshinfer.transport.origin_channel import open_origin_channel
from meshinfer.transport.probe_channel import ProbeListener
from meshinfer.transport.router import Router
from meshinfer.transport.shared_port import SharedPort
from meshinfer.wire.messages import HubModel, ModelInfo
from meshinfer.wire.roster import Roster, RosterEntry

log = logging.getLogger(__name__)

DIAL_SECONDS = 4.5
"""Time limit for opening a channel to a runner: the search for a route and the TLS handshake on the slowest usable link."""


@dataclass(frozen=True, slots=True)
class AgentSetup:
    """What an agent has to read and measure before it can be built."""

    name: str
    settings: Settings
    """The settings, including the defaults for the device that `machine` describes."""
    on_any_device: Settings
    """The settings without device-specific defaults, for switching to another device if the chosen one fails."""
    machine: MachineFacts
    engine_channels: tuple[ChannelKind, ...]
    membership: OwnMesh
    other_gpus: tuple[GpuShare, ...]
    further: FurtherNode | None

    @classmethod
    async def measure(
        cls, settings: Settings, on_step: Callable[[str], None], further: FurtherNode | None
    ) -> AgentSetup:
        """Read the mesh key and choose the device. The caller holds the lock on the home."""
        membership = await trio.to_thread.run_sync(_membership, settings)
        on_step("measuring this machine")
        on_any_device, machine, other_gpus = await take_device(settings, measure_with, warn_of_unused, further)
        channels = INSTALLED[DEFAULT_ENGINE].channels
        return cls(
            name=settings.name or host_name(),
            settings=settings_on(machine, on_any_device),
            on_any_device=on_any_device,
            machine=machine,
            engine_channels=await trio.to_thread.run_sync(channels) if settings.trust_lan else (),
            membership=membership,
            other_gpus=tuple(other_gpus),
            further=further,
        )

    async def with_new_identity(self) -> AgentSetup:
        """Return a setup with a new node identity, after the mesh has removed the old identity."""
        membership = await trio.to_thread.run_sync(partial(_membership, self.settings, is_identity_spent=True))
        return replace(self, membership=membership)

    @property
    def join_code(self) -> str | None:
        """The mesh's join code, or None if the mesh is open."""
        return self.membership.code.reveal() if self.membership.code else None


def _membership(settings: Settings, *, is_identity_spent: bool = False) -> OwnMesh:
    """Load or create this node's mesh membership. Blocks on disk I/O.

    If this laptop was removed from a mesh and has since been given another join code, its identity is replaced.
    """
    own = load_or_make(settings.home, key_file=settings.mesh_key_file, open_mesh=settings.open_mesh)
    removal = stored_removal(settings.home) if own.code else None
    if is_identity_spent or (removal and not removal.is_from((own.key, *own.earlier_keys))):
        log.info("This laptop was removed before, so it joins with a new identity. Its models and settings stay.")
        replace_identity(settings.home)
        store_removal(settings.home, None)
    return own


class AgentNetwork:
    """The agent's networking components. They all accept connections on one shared port."""

    def __init__(self, setup: AgentSetup, store: ModelStore, parts: PartStore) -> None:
        settings, key = setup.settings, setup.membership.key
        self.shared_port, self.keyring = SharedPort(), Keyring(key)
        self.dark_wakes = DarkWakes()
        self.transport = Libp2pTransport(
            Libp2pSettings(
                home=settings.home,
                mesh_key=key,
                listen_host=settings.listen_host,
                listen_port=settings.listen_port,
                include_loopback=settings.loopback,
                is_asleep=self.dark_wakes.is_asleep,
            ),
            self.shared_port,
            self.keyring,
        )
        self.roster = None
        """Maintains the mesh's join codes and members. None if the mesh is open."""
        if setup.join_code:
            roster = setup.membership.roster
            if roster is None:  # earlier releases stored no member list, so build it from the known peers' addresses
                known = AddressBook(settings.home / ADDRESS_BOOK).entries()
                roster = Roster(setup.join_code).with_members(map(RosterEntry, known))
            self.roster = RosterKeeper(self.transport, self.keyring, settings.home, roster)
        card = with_first_load(first_card(self.transport.node_id, setup.name, settings, setup.machine, store, parts))
        main_node_id = setup.further.main_node_id if setup.further else ""
        self.own_card = OwnCard(
            replace(card, main_node_id=main_node_id, engine_channels=setup.engine_channels), settings.home
        )
        probes, self.pieces = ProbeListener(settings.channel_host), PieceProcess(settings.channel_host)
        for listener in (probes, self.pieces):
            self.shared_port.open(listener.certificate_der, partial(trio.to_thread.run_sync, listener.take))
        mesh_settings = MeshSettings(
            settings.home,
            key.mesh_id,
            settings.peers,
            settings.discovery,
            settings.probe_bytes_per_hour,
            checks_lan=not settings.listen_host.startswith("127."),
            is_asleep=self.dark_wakes.is_asleep,
        )
        router = Router(self.transport, self.shared_port, self.keyring)
        self.mesh = Mesh(self.transport, self.own_card, mesh_settings, random.Random(), probes, router, self.roster)  # noqa: S311 - spreads retries
        self.right_of_way = RightOfWay()
        self.wifi_check = WifiCheck(self.transport, self.mesh.topology)

    def members(self) -> tuple[MemberEntry, ...]:
        now = trio.current_time()
        return tuple(
            MemberEntry(one.node_id, one.name, one.state, one.cause, now - one.since_seconds, stalls=one.stalls)
            for one in self.mesh.members()
        )

    def piece_exchange(self, store: ModelStore, parts: PartStore) -> PieceExchange:
        """Create the service that exchanges pieces of model files between these stores and other nodes."""
        mesh, own_card = self.mesh, self.own_card

        def in_use() -> set[str]:
            return {placement.model_digest for placement in own_card.card.placements}

        def gives_way(model_id: ModelId, senders: Collection[NodeId]) -> bool:
            nodes = mesh.topology().by_id
            known = [nodes[node] for node in senders if node in nodes]
            return self.right_of_way.gives_way(model_id, own_card.card, known, trio.current_time())

        def called(node_id: NodeId) -> str:
            return mesh.topology().called(node_id)

        return PieceExchange(
            store,
            parts,
            self.pieces,
            self.transport,
            mesh.call,
            mesh.best_host,
            in_use,
            gives_way,
            called,
            mesh.with_route,
            lambda model_id: self.right_of_way.spare_share(model_id, mesh.topology().nodes, trio.current_time()),
        )


class AgentParts:
    """Creates and connects all components of one agent, without starting their tasks."""

    def __init__(
        self, setup: AgentSetup, warnings: RecentWarnings, save_setting: Callable[[str, object], None]
    ) -> None:
        self.setup = setup
        self.asked_to_leave = trio.Event()
        self.is_identity_spent = False
        """Whether the agent is leaving in order to restart with a new identity."""
        settings, further = setup.settings, setup.further

        models_home = further.main_home if further else settings.home
        self.store = store = ModelStore(settings.models_path, models_home)
        self.parts = parts = PartStore(settings.models_path, models_home, gpu=further.gpu.uuid if further else "")
        self.network = network = AgentNetwork(setup, store, parts)
        transport, mesh = network.transport, network.mesh
        network.keyring.on_spent_identity = self._leave_for_new_identity

        cards = ModelCards(
            transport, mesh.call, mesh.topology, store.info, settings.call_timeout_seconds, self._part_info
        )
        exchange, text_cache = network.piece_exchange(store, parts), TextCache(settings.home / TEXT_DIRECTORY)
        self.transfers = Transfers()
        self.files = files = ModelFiles(
            store, text_cache, cards, transport, mesh.call, exchange, self.transfers, self._announce_models
        )

        certificate = make_certificate()
        this_node = ThisNode(
            settings=settings,
            transport=transport,
            mesh=mesh,
            update_card=network.own_card.update,
            model_cards=cards,
            model_path=files.path,
            hub_models=HubModels(transport, mesh.call, mesh.topology, store.root, _describe_on_hub),
            describe_found=files.describe_found,
            layers_path=files.layers_path,
            start_runner=RunnerProcess.start,
            open_channel=lambda offer: open_origin_channel(
                offer, certificate, timeout_seconds=DIAL_SECONDS, timeouts=mesh.timeouts
            ),
            origin_certificate_der=certificate.der,
            shared_port=network.shared_port,
            block_store=BlockStore(cache_directory(models_home)),
            transfer_process=network.pieces,
            mesh_id=setup.membership.key.mesh_id,
            with_route=mesh.with_route,
            was_away=mesh.was_away,
            save_setting=save_setting,
            read_battery=battery,
            is_removed=mesh.is_removed,
            earlier_mesh_ids=tuple(key.mesh_id for key in setup.membership.earlier_keys),
            has_same_vocabulary=self._has_same_vocabulary,
        )
        self.services = services = Services.of(this_node)

        preview = partial(services.planner.previews.preview, pulls=True)
        self.spreading = Spreading(this_node, preview, files, exchange, store, self._get_model)
        get, spread = (
            SingleDownload(transport.node_id, mesh.topology, each).get
            for each in (self._get_model, self.spreading.spread)
        )
        self.pulls = Pulls(get, self.transfers, spread, self._missing_companion)
        self.deletions = ModelDeletions(services, store, self.transfers, self._announce_models)
        self.followed = FollowedModels(services, store, self.deletions, self.transfers, self._announce_models)
        self.namesakes = Namesakes(
            services, store, self.deletions, self._announce_models, self.network.own_card.changing_models
        )
        self.spares = SpareLayers(this_node, services.planner.node_waits.absences, files.free_layers)
        self.backend = AgentBackend(
            services,
            text_directory=files.text_directory,
            members=network.members,
            join_code=setup.join_code,
            pulls=self.pulls,
            remove_model=self._remove_model,
            remote_pulls=RemotePulls(transport, mesh.call, self.pulls),
            warnings=warnings.all,
            files=files,
            deletions=self.deletions,
            followed=self.followed,
            roster=network.roster,
            check_wifi=network.wifi_check.check,
        )

        self.texts = TextProcesses()
        self.library = MeshTextLibrary(self.texts.load, this_node, files, services.planner.node_waits.absences)
        ports = HardwarePorts(
            this_node, services.seats, store, parts, self._clear_cache, self.asked_to_leave.set, services.layer_checks
        )
        self.hardware = NodeHardware(setup.on_any_device, setup.machine, ports, further)

    def is_working(self) -> bool:
        """Whether this node serves a request, loads a model, or sends or receives model files."""
        return self.services.is_working() or self.network.pieces.is_running or bool(self.transfers.reports())

    def _leave_for_new_identity(self) -> None:
        self.is_identity_spent |= not self.asked_to_leave.is_set()
        self.asked_to_leave.set()

    def _part_info(self, model_id: ModelId) -> ModelInfo | None:
        part = self.parts.find(model_id)
        return part.info if part else None

    async def _has_same_vocabulary(self, one: ModelId, other: ModelId) -> bool:
        directories = await self.files.text_directory(one), await self.files.text_directory(other)
        return not await trio.to_thread.run_sync(vocabulary_difference, *directories, abandon_on_cancel=True)

    def _missing_companion(self, model_id: ModelId) -> ModelId | None:
        return missing_companion(model_id, self.setup.settings, stored_in(self.network.mesh.topology()))

    async def _get_model(self, model_id: ModelId, progress: Callable[[Progress], None]) -> None:
        try:
            await self.files.get(model_id, progress)
        except FileInUse:  # a runner has the old version open
            if not await self.services.placer.client.free_if_idle(model_id):
                raise
            await self.files.get(model_id, progress)
        await self._announce_models()

    async def _remove_model(self, model_id: ModelId) -> None:
        await trio.to_thread.run_sync(self.store.remove, model_id)
        await self._announce_models()

    async def _announce_models(self) -> None:
        await announce_models(self.network.own_card, self.store, self.parts)

    async def _clear_cache(self, model_id: ModelId) -> None:
        await self.services.cache.clear(model_id, None)


def _describe_on_hub(model_id: ModelId, watch: ProgressObserver, known: HubModel | None) -> HubModel:
    from meshinfer.models.sources.hub_headers import describe_on_hub  # noqa: PLC0415 - takes 0.6 s and 30 MB

    return describe_on_hub(model_id, watch, known)
