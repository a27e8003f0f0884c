"""The agent, one process per node. This module creates its parts, connects them and runs them.

    home and mesh key ─► transport (libp2p) ─► mesh (membership) ─► serving (seats, placement, sessions) ─► HTTP API

The agent never loads MLX and never handles activations; that happens in its runner processes.

`python -m meshinfer.agent` runs the agent of a further GPU (`serving.machine.gpu_nodes`).
"""

from __future__ import annotations

import gc
import logging
import random
import socket
import sys
from collections.abc import Callable, Collection
from dataclasses import dataclass, replace
from functools import partial
from typing import Literal

import trio

from meshinfer.api.admin.recent_warnings import RecentWarnings
from meshinfer.api.app import ApiAddress, listen, make_app, serve
from meshinfer.api.auth import is_loopback
from meshinfer.api.backend import MemberEntry
from meshinfer.api.serving_backend import ServingBackend
from meshinfer.base.errors import FileInUse, MeshinferError, only_error_in
from meshinfer.base.garbage import collect_when_calm
from meshinfer.base.ids import ModelId, NodeId
from meshinfer.base.ticks import begin_ticks, sleep_to_tick
from meshinfer.caches.store import BlockStore, cache_directory
from meshinfer.config import Settings
from meshinfer.mesh.mesh import Mesh, MeshSettings
from meshinfer.mesh.own_card import OwnCard, build_version
from meshinfer.models.deletion import TEXT_DIRECTORY
from meshinfer.models.formats.extras import installed_extras
from meshinfer.models.parts import PartStore
from meshinfer.models.progress import Progress, ProgressObserver, running_pulls
from meshinfer.models.renewal import keep_renewed
from meshinfer.models.store import ModelStore
from meshinfer.models.transfer.exchange import PieceExchange
from meshinfer.models.transfer.process import PieceProcess
from meshinfer.models.transfer.throttling import RightOfWay
from meshinfer.models.transfer.whole_files import TextCache
from meshinfer.models.versions import announced_versions, observe_versions
from meshinfer.serving.machine.facts import MachineFacts, measure_with, mlx_channels, settings_on
from meshinfer.serving.machine.gpu_nodes import (
    FurtherNode,
    further_settings,
    keep_running,
    receive_settings,
    take_device,
    wait_for_nodes,
    warn_of_unused,
)
from meshinfer.serving.machine.hardware import HardwarePorts, NodeHardware
from meshinfer.serving.machine.other_programs import LOOK_SECONDS, OthersLoad, is_news
from meshinfer.serving.model_files.cards import ModelCards
from meshinfer.serving.model_files.deletions import ModelDeletions
from meshinfer.serving.model_files.files import ModelFiles, keep_spare_copies
from meshinfer.serving.model_files.following import FollowedModels
from meshinfer.serving.model_files.hub_models import HubModels
from meshinfer.serving.model_files.pulls import Pulls, RemotePulls, Transfers
from meshinfer.serving.model_files.spreading import Spreading
from meshinfer.serving.peer_tokenizers import MeshTextLibrary
from meshinfer.serving.seats.runner_process import RunnerProcess
from meshinfer.serving.service import Serving
from meshinfer.serving.this_node import OriginChannel, ThisNode
from meshinfer.serving.tokenizer_preload import load_tokenizers_ahead
from meshinfer.system.files import raise_open_files_limit
from meshinfer.system.memory import map_large_blocks
from meshinfer.system.power import battery, leaving_percent, stay_awake, until_low
from meshinfer.system.priority import prefer_low_latency
from meshinfer.system.processes import MessageSocket, parent_socket
from meshinfer.system.signals import on_terminate
from meshinfer.text.text_process import TextProcesses
from meshinfer.topology.card import HeldModel, HeldPart, NodeCard
from meshinfer.topology.graph import Topology, quantise
from meshinfer.transport.addresses import dialable_hosts, port_of
from meshinfer.transport.certificates import make_certificate
from meshinfer.transport.home_lock import note_api, one_agent
from meshinfer.transport.invitation import stored_addresses
from meshinfer.transport.libp2p.transport import Libp2pSettings, Libp2pTransport
from meshinfer.transport.mesh_key import OwnMesh, load_or_make, remember
from meshinfer.transport.origin_channel import open_origin_channel
from meshinfer.transport.probe_channel import ProbeListener
from meshinfer.transport.router import Router
from meshinfer.transport.shared_port import SharedPort
from meshinfer.wire.codec import MAX_MESSAGE_BYTES
from meshinfer.wire.messages import ChannelOffer, HubModel, ModelInfo

SWITCH_SECONDS = 0.0005
"""How long another thread may keep the GIL while the event loop waits for it. The loop needs the lock again
after each system call. With Python's 5 ms, a thread that parses a long request delays every step of the loop by 20 to 40 ms.
"""
DIAL_SECONDS = 4.5
"""Time limit for opening a channel to a runner: the search for a route and the TLS handshake on the slowest usable link."""
log = logging.getLogger("meshinfer.agent")  # also as `__main__`

MODELS_ON_CARD = 64
"""The limit of `NodeCard.models`. Other nodes would refuse a card with more."""
TRANSFERS_ON_CARD = 16
GIVE_WAY_SECONDS = 0.25
"""Runners report their sessions at this interval."""
LOOK_AROUND_SECONDS = 2.0
"""Interval for checking this node's model store, transfers and load. A model that the command line pulls is announced after
this.
"""
LEAVE_SECONDS = 45.0
"""Time limit for loading this node's seats elsewhere and finishing its own responses. A second Ctrl-C skips the wait."""
GOODBYE_SECONDS = 3.0
"""Time limit for announcing the departure: one message to each neighbour, without waiting for replies. This is only
reached on a machine that swaps."""


@dataclass(frozen=True, slots=True)
class Started:
    """What to show the user when the agent has started."""

    node_id: NodeId
    name: str
    api_url: str
    addresses: tuple[str, ...]
    """`host:port`, for `--peer` on other machines."""
    mesh_id: str
    join_code: str | None
    """None: the mesh is open."""
    key_source: Literal["made", "home", "file", "environment", "open"]
    """Where the join code came from. made: this start created it, so the user does not know it yet."""
    memory_usable_bytes: int
    accelerator: str
    models: tuple[str, ...]
    further_gpus: tuple[str, ...] = ()
    """This machine's other GPUs, each of which has a node of its own."""


async def run_agent(
    settings: Settings,
    on_step: Callable[[str], None],
    on_started: Callable[[Started], None],
    on_change: Callable[[Topology, frozenset[NodeId]], None] | None = None,
    *,
    further: FurtherNode | None = None,
    patience: trio.CancelScope | None = None,
    save_setting: Callable[[str, object], None] | None = None,
) -> None:
    """Run this node until cancelled, then leave the mesh and end every runner, which takes up to a minute.

    Cancelling again does not shorten the departure; cancelling `patience` does.

    Args:
        settings: of this agent.
        on_step: called with a description of each step of the start, which takes seconds.
        on_started: called when the agent serves.
        on_change: called then, after each change, and every few seconds, with the topology and the nodes that have left
            on purpose.
        further: set if another agent has started this one for a further GPU.
        patience: limits the departure's wait for hand-overs and responses.
        save_setting: stores a setting that a user has changed through the API, for later starts. Called in a thread.

    Raises:
        BadInput: the home or a port is in use, or a key or identity file is damaged.
        MeshinferError: the engine does not work on this machine.
    """
    name = settings.name or socket.gethostname().partition(".")[0]
    begin_ticks()
    map_large_blocks()
    raise_open_files_limit()
    sys.setswitchinterval(SWITCH_SECONDS)
    prefer_low_latency()
    warnings = RecentWarnings()
    with warnings.listening(), one_agent(settings.home, settings.models_path), listen(settings) as listener:
        membership = await trio.to_thread.run_sync(
            partial(load_or_make, settings.home, key_file=settings.mesh_key_file, open_mesh=settings.open_mesh)
        )
        on_step("measuring this machine")
        on_any_device, machine, other_gpus = await take_device(settings, measure_with, warn_of_unused, further)
        settings = settings_on(machine, on_any_device)
        models_home = further.main_home if further else settings.home
        store = ModelStore(settings.models_path, models_home)
        parts = PartStore(settings.models_path, models_home, gpu=further.gpu.uuid if further else "")
        blocks = BlockStore(cache_directory(models_home))
        transfers = Transfers()
        shared_port = SharedPort()
        transport = Libp2pTransport(
            Libp2pSettings(
                home=settings.home,
                mesh_key=membership.key,
                listen_host=settings.listen_host,
                listen_port=settings.listen_port,
                include_loopback=settings.loopback,
            ),
            shared_port,
        )
        card = _first_card(transport.node_id, name, settings, machine, store, parts)
        card = replace(card, main_node_id=further.main_node_id if further else "")
        if settings.trust_lan:
            card = replace(card, mlx_channels=await trio.to_thread.run_sync(mlx_channels))
        own_card = OwnCard(card, settings.home)
        mesh_settings = MeshSettings(
            settings.home,
            membership.key.mesh_id,
            settings.peers,
            settings.discovery,
            settings.probe_bytes_per_hour,
            checks_lan=not settings.listen_host.startswith("127."),
        )
        probes = ProbeListener(settings.channel_host)
        shared_port.open(probes.certificate_der, partial(trio.to_thread.run_sync, probes.take))
        pieces, right_of_way = PieceProcess(settings.channel_host), RightOfWay()
        shared_port.open(pieces.certificate_der, partial(trio.to_thread.run_sync, pieces.take))
        router = Router(transport, shared_port, membership.key)
        mesh = Mesh(transport, own_card, mesh_settings, random.Random(), probes, router)  # noqa: S311 - spreads retries
        join_code = membership.code.reveal() if membership.code else None
        serving, backend, files, spreading, deletions, followed = _make_serving(
            settings,
            transport,
            shared_port,
            pieces,
            right_of_way,
            mesh,
            own_card,
            store,
            parts,
            join_code,
            transfers,
            warnings,
            blocks,
            membership.key.mesh_id,
        )
        if save_setting and serving.cache:
            serving.cache.save_switch = partial(save_setting, "disk_cache")
        texts = TextProcesses()
        library = MeshTextLibrary(texts.load, serving.this_node, files, serving.planner.node_waits.absences)
        asked = trio.Event()
        ports = HardwarePorts(serving.this_node, serving.seats, store, parts, partial(_clear_cache, serving), asked.set)
        hardware = NodeHardware(on_any_device, machine, ports, further)
        serving.seats.backups.read_battery = battery

        def show(api: ApiAddress) -> None:
            on_started(
                Started(
                    node_id=transport.node_id,
                    name=name,
                    api_url=api.url,
                    addresses=transport.addresses(),
                    mesh_id=membership.key.mesh_id,
                    join_code=join_code,
                    key_source=membership.source,
                    memory_usable_bytes=machine.memory_usable_bytes,
                    accelerator=machine.accelerator,
                    models=tuple(model.model_id for model in store.held()),
                    further_gpus=tuple(str(share.gpu) for share in other_gpus),
                )
            )

        async with trio.open_nursery() as outer:
            outer.start_soon(_set_when_cancelled, asked, name="asked to leave")
            async with trio.open_nursery() as nursery:
                on_step("opening the network")
                nursery.start_soon(hardware.run, name="hardware")
                await nursery.start(transport.run, name="transport")
                await nursery.start(mesh.run, name="mesh")
                nursery.start_soon(_follow_invitations, mesh, settings, membership, name="invitations")
                nursery.start_soon(serving.run, name="serving")
                nursery.start_soon(backend.pulls.run, name="pulls")
                nursery.start_soon(spreading.run, name="shares")
                nursery.start_soon(deletions.run, name="deleted models")
                nursery.start_soon(followed.run, name="followed models")
                nursery.start_soon(_refresh_card, own_card, store, parts, transfers, mesh.topology, name="refresh card")
                nursery.start_soon(_give_way, pieces, right_of_way, serving, name="give way")
                nursery.start_soon(keep_renewed, store, parts, name="older models")
                nursery.start_soon(keep_spare_copies, serving.this_node, files.copy_layers, name="spare copies")
                nursery.start_soon(
                    _ask_to_leave_on_low_battery, settings.leave_at_battery_percent, asked, name="battery"
                )
                if settings.stay_awake:
                    nursery.start_soon(stay_awake, partial(_is_working, serving, pieces, transfers), name="stay awake")
                for number, share in enumerate(other_gpus, 1):
                    nursery.start_soon(
                        keep_running,
                        further_settings(settings, name, port_of(transport.addresses()), share, number),
                        FurtherNode(share.gpu, transport.node_id, settings.home),
                        join_code,
                        asked,
                        name=str(share.gpu),
                    )
                if other_gpus:
                    on_step("starting the other GPUs")
                    await wait_for_nodes(len(other_gpus), transport.node_id, mesh.topology)
                await hardware.devices.wait_until_listed()
                async with trio.open_nursery() as http:
                    close = trio.Event()
                    app = make_app(backend, settings, library)
                    serve_http = partial(serve, app, listener, stop=close)
                    api = await http.start(serve_http, name="http")
                    # Clients cannot dial a wildcard address, so announce the address of an interface.
                    for host in dialable_hosts((api.host,), include_loopback=False)[:1]:
                        api = replace(api, host=host)
                    own_card.update(api_url="" if is_loopback(api.host) else api.url)
                    note_api(settings.home, api.url)
                    await trio.to_thread.run_sync(remember, settings.home, membership)
                    # What exists now stays: each full garbage collection would stop the event loop for 40 ms longer.
                    gc.freeze()
                    nursery.start_soon(collect_when_calm, name="garbage")
                    show(api)
                    await trio.to_thread.run_sync(texts.prepare)
                    nursery.start_soon(
                        load_tokenizers_ahead,
                        serving.this_node,
                        files.text_directory,
                        library.load_ahead,
                        name="tokenizers",
                    )
                    if on_change is not None:
                        nursery.start_soon(_report_changes, mesh, on_change, name="changes")
                    # Until here, cancelling ends the agent at once. From here on it only starts the departure: the
                    # services keep running while seats are handed over, responses end and the departure is announced.
                    nursery.cancel_scope.shield = True
                    await asked.wait()
                    await _leave(serving, mesh, name, patience)
                    close.set()  # the HTTP server first sends the rest of the last responses
                nursery.cancel_scope.cancel()
            outer.cancel_scope.cancel()


async def _clear_cache(serving: Serving, model_id: ModelId) -> None:
    if serving.cache:
        await serving.cache.clear(model_id, None)


async def _follow_invitations(mesh: Mesh, settings: Settings, membership: OwnMesh) -> None:
    """Pass on the addresses that came with the join code, and those that `meshinfer join` stores at any time."""
    known = None
    while True:
        stored = await trio.to_thread.run_sync(stored_addresses, settings.home, membership.key.mesh_id)
        if stored != known:
            addresses, _ = known = stored
            mesh.invite(dict.fromkeys((*membership.addresses, *addresses)))
        await sleep_to_tick(LOOK_AROUND_SECONDS)


async def _report_changes(mesh: Mesh, on_change: Callable[[Topology, frozenset[NodeId]], None]) -> None:
    watch = mesh.changes()
    while True:
        on_change(mesh.topology(), frozenset(each.node_id for each in mesh.members() if each.state == "left"))
        with trio.move_on_after(LOOK_AROUND_SECONDS):
            await watch.changed()


async def _leave(serving: Serving, mesh: Mesh, name: str, patience: trio.CancelScope | None) -> None:
    try:
        with trio.move_on_after(LEAVE_SECONDS):
            await serving.leave(f"node {name} left", patience)
    finally:  # otherwise the other nodes wait for this one until they declare it dead
        with trio.move_on_after(GOODBYE_SECONDS):
            await mesh.leave()


async def _ask_to_leave_on_low_battery(percent: float, asked: trio.Event) -> None:
    if percent > 0:
        left = await until_low(leaving_percent(percent))
        log.warning("the battery is at %.0f %% and not charged: leaving the mesh", left.percent)
        asked.set()


def _is_working(serving: Serving, pieces: PieceProcess, transfers: Transfers) -> bool:
    """Whether this node serves a request, loads a model, or sends or receives its files."""
    return serving.is_working() or pieces.is_running or bool(transfers.reports())


async def _set_when_cancelled(asked: trio.Event) -> None:
    """Set `asked` when this task is cancelled, which is how the agent is asked to leave."""
    try:
        await trio.sleep_forever()
    finally:
        asked.set()


def _make_serving(
    settings: Settings,
    transport: Libp2pTransport,
    shared_port: SharedPort,
    pieces: PieceProcess,
    right_of_way: RightOfWay,
    mesh: Mesh,
    own_card: OwnCard,
    store: ModelStore,
    parts: PartStore,
    join_code: str | None,
    transfers: Transfers,
    warnings: RecentWarnings,
    blocks: BlockStore,
    mesh_id: str,
) -> tuple[Serving, ServingBackend, ModelFiles, Spreading, ModelDeletions, FollowedModels]:
    def part_info(model_id: ModelId) -> ModelInfo | None:
        part = parts.find(model_id)
        return part.info if part else None

    def in_use() -> set[str]:
        return {placement.model_digest for placement in own_card.card.placements}

    def gives_way(model_id: ModelId, senders: Collection[NodeId]) -> bool:
        nodes = mesh.topology().by_id
        known = [nodes[node] for node in senders if node in nodes]
        return right_of_way.gives_way(model_id, own_card.card, known, trio.current_time())

    def called(node_id: NodeId) -> str:
        return mesh.topology().called(node_id)

    cards = ModelCards(transport, mesh.call, mesh.topology, store.info, settings.call_timeout_seconds, part_info)
    exchange = PieceExchange(
        store, parts, pieces, transport, mesh.call, mesh.best_host, in_use, gives_way, called, mesh.with_route
    )
    texts = TextCache(settings.home / TEXT_DIRECTORY)
    files = ModelFiles(store, texts, cards, transport, mesh.call, exchange, transfers)
    certificate = make_certificate()

    async def open_channel(offer: ChannelOffer) -> OriginChannel:
        return await open_origin_channel(offer, certificate, timeout_seconds=DIAL_SECONDS)

    this_node = ThisNode(
        settings=settings,
        transport=transport,
        mesh=mesh,
        update_card=own_card.update,
        model_cards=cards,
        model_path=files.path,
        hub_models=HubModels(transport, mesh.call, mesh.topology, store.root, _describe_on_hub),
        describe_found=files.describe_found,
        layers_path=files.layers_path,
        start_runner=RunnerProcess.start,
        open_channel=open_channel,
        origin_certificate_der=certificate.der,
        shared_port=shared_port,
        block_store=blocks,
        transfer_process=pieces,
        mesh_id=mesh_id,
        with_route=mesh.with_route,
        was_away=mesh.was_away,
    )
    serving = Serving.of(this_node)

    def members() -> tuple[MemberEntry, ...]:
        now = trio.current_time()
        return tuple(
            MemberEntry(one.node_id, one.name, one.state, one.cause, now - one.since_seconds) for one in mesh.members()
        )

    async def get_model(model_id: ModelId, progress: Callable[[Progress], None]) -> None:
        try:
            await files.get(model_id, progress)
        except FileInUse:  # a runner has the old version open
            if not await serving.planner_client.free_if_idle(model_id):
                raise
            await files.get(model_id, progress)
        await _announce_models(own_card, store, parts)

    async def remove_model(model_id: ModelId) -> None:
        await trio.to_thread.run_sync(store.remove, model_id)
        await _announce_models(own_card, store, parts)

    spreading = Spreading(this_node, partial(serving.planner.preview, pulls=True), files, exchange, store, get_model)
    pulls = Pulls(get_model, transfers, spreading.spread)
    remote = RemotePulls(transport, mesh.call, pulls)
    announce = partial(_announce_models, own_card, store, parts)
    deletions = ModelDeletions(serving, store, transfers, announce)
    followed = FollowedModels(serving, store, deletions, transfers, announce)
    backend = ServingBackend(
        serving,
        files.text_directory,
        members,
        join_code,
        pulls,
        remove_model,
        remote,
        warnings.all,
        files,
        deletions,
        followed,
    )
    return serving, backend, files, spreading, deletions, followed


def _describe_on_hub(model_id: ModelId, watch: ProgressObserver, known: HubModel | None) -> HubModel:
    from meshinfer.models.sources.hub_headers import describe_on_hub  # noqa: PLC0415 - takes 0.6 s and 30 MB

    return describe_on_hub(model_id, watch, known)


def _first_card(
    node_id: NodeId, name: str, settings: Settings, machine: MachineFacts, store: ModelStore, parts: PartStore
) -> NodeCard:
    return NodeCard(
        node_id=node_id,
        incarnation=0,
        version=0,
        name=name[:128].encode(errors="replace").decode(),  # a name from the shell can have invalid bytes
        agent_version=build_version(),
        addresses=(),
        api_url="",
        platform=machine.platform,
        accelerator=machine.accelerator,
        cpu_cores=machine.cpu_cores,
        memory_total_bytes=machine.memory_total_bytes,
        memory_usable_bytes=machine.memory_usable_bytes,
        memory_promised_bytes=0,
        runner_overhead_bytes=settings.runner_overhead_bytes,
        computes_float32=machine.computes_float32,
        keeps_weights=machine.keeps_weights,
        tensor_groups=True,
        rolls_back=True,
        encodes_activations=True,
        kv_formats=True,
        extras=installed_extras(),
        engines=settings.offered_engines(installed_extras()),
        reads_gguf=True,
        uses_mtp=settings.mtp,
        reads_images=True,
        runs_embedders=True,
        load=0.0,
        models=_shown(store.held()),
        versions=announced_versions(store, parts),
        parts=_parts_beside(store.held(), parts.announced_parts()),
        rank_parts=_parts_beside(store.held(), parts.announced_rank_parts()),
    )


def _shown(held: tuple[HeldModel, ...]) -> tuple[HeldModel, ...]:
    """The stored models that fit on the card."""
    if len(held) > MODELS_ON_CARD:
        left_out = ", ".join(model.model_id for model in held[MODELS_ON_CARD:])
        log.warning("a card names %d models; the mesh does not see %s here", MODELS_ON_CARD, left_out)
    return held[:MODELS_ON_CARD]


async def _announce_models(own_card: OwnCard, store: ModelStore, parts: PartStore) -> None:
    """Announce a change of the stored models now, so that nodes that wait for it can use it."""
    versions = await trio.to_thread.run_sync(announced_versions, store, parts)
    held = await trio.to_thread.run_sync(store.held)
    here = _parts_beside(held, await trio.to_thread.run_sync(parts.announced_parts))
    of_ranks = _parts_beside(held, await trio.to_thread.run_sync(parts.announced_rank_parts))
    own_card.update(models=_shown(held), parts=here, rank_parts=of_ranks, versions=versions)


def _parts_beside(held: tuple[HeldModel, ...], parts: tuple[HeldPart, ...]) -> tuple[HeldPart, ...]:
    """The stored parts of models that are not here as a whole, as many as fit on the card."""
    whole = {(model.model_id, model.digest) for model in held}
    return tuple(part for part in parts if (part.model_id, part.digest) not in whole)[:MODELS_ON_CARD]


async def _give_way(pieces: PieceProcess, right_of_way: RightOfWay, serving: Serving) -> None:
    """Lower the priority of transfers while this node generates. Polls the seats, because the card lags by up to 2 s."""
    node_id = serving.this_node.node_id
    while True:
        await sleep_to_tick(GIVE_WAY_SECONDS if pieces.is_running else LOOK_AROUND_SECONDS)
        now = trio.current_time()
        if serving.seats.has_sessions:
            right_of_way.note_session(node_id, now)
        pieces.give_way(is_answering := right_of_way.is_answering(node_id, now))
        if is_answering and pieces.has_urgent_work:
            await trio.to_thread.run_sync(pieces.poll_urgency, abandon_on_cancel=True)


async def _refresh_card(
    own_card: OwnCard, store: ModelStore, parts: PartStore, transfers: Transfers, topology: Callable[[], Topology]
) -> None:
    """Keep the card up to date with changes outside this process: models on disk, extras, and the machine's load."""
    known = own_card.card.models
    others, polled_at = OthersLoad(), trio.current_time()
    while True:
        await sleep_to_tick(LOOK_AROUND_SECONDS)
        held = await trio.to_thread.run_sync(store.held)
        here = _parts_beside(held, await trio.to_thread.run_sync(parts.announced_parts))
        of_ranks = _parts_beside(held, await trio.to_thread.run_sync(parts.announced_rank_parts))
        versions = await trio.to_thread.run_sync(announced_versions, store, parts)
        await trio.to_thread.run_sync(observe_versions, store, topology().nodes)
        noted = await trio.to_thread.run_sync(running_pulls, store.root)
        reports = {report.model_id: report for report in (*noted, *transfers.reports())}
        # In one change, because a complete model may have become a part.
        models = {"models": _shown(held)} if held != known or held[:MODELS_ON_CARD] != own_card.card.models else {}
        known = held
        shown = tuple(reports.values())[:TRANSFERS_ON_CARD]
        own_card.update(parts=here, rank_parts=of_ranks, transfers=shown, versions=versions, **models)
        in_use = {placement.model_digest for placement in own_card.card.placements}
        disk_free_bytes = quantise(await trio.to_thread.run_sync(parts.free_bytes, in_use))
        own_card.update(disk_free_bytes=int(disk_free_bytes), extras=await trio.to_thread.run_sync(installed_extras))
        if trio.current_time() >= polled_at + LOOK_SECONDS:
            polled_at = trio.current_time()
            load = await trio.to_thread.run_sync(others.look)
            if is_news(own_card.card, load):
                own_card.update(load=load)


def main() -> None:
    """Run the agent of a further GPU until the main node closes its socket."""
    main_node = parent_socket(sys.argv[1])
    settings, further, level = receive_settings(MessageSocket(main_node, MAX_MESSAGE_BYTES))
    logging.basicConfig(level=logging.ERROR, format="%(levelname)s %(message)s")
    logging.getLogger("meshinfer").setLevel(level)

    async def leave_with_main_node(scope: trio.CancelScope) -> None:
        await trio.lowlevel.wait_readable(main_node)  # it sends nothing more
        scope.cancel()

    async def run() -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(leave_with_main_node, nursery.cancel_scope)
            token = trio.lowlevel.current_trio_token()
            # A service manager sends this to all processes of the service.
            on_terminate(lambda: token.run_sync_soon(nursery.cancel_scope.cancel))
            await run_agent(settings, lambda _step: None, lambda _started: None, further=further)
            nursery.cancel_scope.cancel()

    try:
        trio.run(run)
    except BaseExceptionGroup as group:
        if isinstance(error := only_error_in(group), MeshinferError):
            sys.exit(str(error))
        raise


if __name__ == "__main__":
    main()
