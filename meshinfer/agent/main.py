"""The agent, one process per node. This module starts the parts that `parts` builds, and stops them in order.

The agent never loads an engine: its runner processes compute. It handles activations only to relay a shared prefill.
"""

from __future__ import annotations

import gc
import logging
import os
import socket
import sys
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import Literal

import trio

from meshinfer.agent.card import LOOK_AROUND_SECONDS, keep_name_distinct, refresh_card
from meshinfer.agent.parts import AgentParts, AgentSetup
from meshinfer.agent.services import Services
from meshinfer.api.admin.recent_warnings import RecentWarnings
from meshinfer.api.app import ApiAddress, listen, make_app, serve
from meshinfer.api.http.tls import ApiCertificate
from meshinfer.api.security.auth import is_loopback
from meshinfer.base.errors import MeshinferError, only_error_in
from meshinfer.base.garbage import collect_when_calm
from meshinfer.base.ids import NodeId
from meshinfer.base.ticks import begin_ticks, limit_dormant_threads, move_on_at_tick, sleep_to_tick
from meshinfer.config import Settings
from meshinfer.machine.gpu_nodes import (
    FurtherNode,
    further_settings,
    keep_running,
    receive_settings,
    wait_for_nodes,
)
from meshinfer.mesh.links.filler import keep_wifi_awake
from meshinfer.mesh.mesh import Mesh
from meshinfer.mesh.name_keeper import keep_answering
from meshinfer.migrations.model_cards import keep_renewed
from meshinfer.models.transfer.process import PieceProcess
from meshinfer.models.transfer.throttling import RightOfWay
from meshinfer.node.dormancy import wake_for_request
from meshinfer.node.logs.lifetime import logging_lifetime, show_signs_of_life
from meshinfer.node.model_files.files import keep_spare_copies
from meshinfer.node.records.laptops import keep_described
from meshinfer.sessions.tokenizer_preload import load_tokenizers_ahead, served_directories
from meshinfer.system.confinement.readable import hide
from meshinfer.system.files import raise_open_files_limit, without_leftovers
from meshinfer.system.hardware.cpu import PREFILL_VARIABLE
from meshinfer.system.hardware.memory import map_large_blocks, release_freed_memory
from meshinfer.system.hardware.power import leaving_percent, stay_awake, until_low
from meshinfer.system.native import llama_kernels
from meshinfer.system.priority import prefer_low_latency
from meshinfer.system.processes import MessageSocket, parent_socket
from meshinfer.system.signals import on_terminate
from meshinfer.topology.graph import Topology
from meshinfer.transport.addresses import WILDCARDS, client_hosts, port_of
from meshinfer.transport.home_lock import note_api, one_agent
from meshinfer.transport.invitation import stored_addresses
from meshinfer.transport.keyring import Keyring
from meshinfer.transport.mesh_key import OwnMesh, remember
from meshinfer.wire.codec import MAX_MESSAGE_BYTES

log = logging.getLogger(__name__)

SWITCH_SECONDS = 0.0005
"""How long another thread may hold the GIL while the event loop waits for it.

The loop must reacquire the GIL after each system call. With Python's default of 5 ms, a thread that parses a long
request delays each loop iteration by 20 to 40 ms.
"""
_DORMANT_SWITCH_SECONDS = 0.005
"""The GIL switch interval of a dormant (long idle) node, which is Python's default.

A thread that waits for the GIL wakes once per interval, so the short `SWITCH_SECONDS` would cause needless wake-ups.
"""
GIVE_WAY_SECONDS = 0.25
"""Interval for polling whether transfers must yield to generation. Runners report their sessions this often."""
LEAVE_SECONDS = 45.0
"""Time limit for a graceful shutdown, in which other nodes load this node's seats and its responses finish.

A second Ctrl-C skips the wait.
"""
GOODBYE_SECONDS = 3.0
"""Time limit for announcing that this node leaves the mesh.

The node sends one message to each neighbour and awaits no reply, so only a swapping machine reaches this limit.
"""


@dataclass(frozen=True, slots=True)
class Started:
    """What to show the user when the agent has started."""

    node_id: NodeId
    name: str
    api_url: str
    addresses: tuple[str, ...]
    """This node's addresses as `host:port`, for use with `--peer` on other machines."""
    mesh_id: str
    join_code: str | None
    """The mesh's join code, or None if the mesh is open."""
    key_source: Literal["made", "home", "file", "environment", "open"]
    """Where the join code came from. "made" means that it was just generated, so the user has not seen it yet."""
    memory_usable_bytes: int
    accelerator: str
    models: tuple[str, ...]
    further_gpus: tuple[str, ...] = ()
    """This machine's other GPUs, each of which has a node of its own."""
    https_url: str = ""
    """The API's URL for other machines, if there is a TLS certificate. `api_url` then serves only this machine."""
    open_url: str = ""
    """The URL at which other machines reach the API with a key, if `api_open` is set and there is a network."""


async def run_agent(
    settings: Settings,
    on_step: Callable[[str], None],
    on_started: Callable[[Started], None],
    on_change: Callable[[Topology, frozenset[NodeId]], None] | None = None,
    *,
    further: FurtherNode | None = None,
    departure_wait: trio.CancelScope | None = None,
    save_setting: Callable[[str, object], None] | None = None,
) -> None:
    """Run this node until cancelled, then leave the mesh and stop every runner, which takes up to a minute.

    Cancelling again does not shorten the departure; cancelling `departure_wait` does.

    Args:
        settings: this agent's configuration.
        on_step: called with a description of each step of the start, which takes seconds.
        on_started: called when the agent serves, and again if it has had to take a new identity.
        on_change: called at start-up, after each change, and every few seconds, with the topology and the nodes that
            have left on purpose.
        further: set if another agent has started this one for an additional GPU.
        departure_wait: limits the departure's wait for hand-overs and responses.
        save_setting: stores a setting that a user has changed through the API, for later starts. Called in a thread.

    Raises:
        BadInput: the home or a port is in use, or a key or identity file is damaged.
        MeshinferError: the engine does not work on this machine.
    """
    map_large_blocks()
    raise_open_files_limit()
    sys.setswitchinterval(SWITCH_SECONDS)
    prefer_low_latency()
    os.environ[PREFILL_VARIABLE] = settings.prefill_activations
    llama_kernels.switch(is_on=settings.llama_kernels)
    hide(settings.home, settings.models_path)
    warnings = RecentWarnings()
    with (
        warnings.listening(),
        one_agent(settings.home, settings.models_path),
        without_leftovers(settings.home),
        logging_lifetime(settings) as trace,
        listen(settings) as listener,
    ):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(show_signs_of_life, trace, name="signs of life")
            certificate = await trio.to_thread.run_sync(ApiCertificate.of, settings)
            setup = await AgentSetup.measure(settings, on_step, further)
            while True:
                agent = AgentParts(setup, warnings, save_setting or (lambda _field, _value: None))
                # The API port stays open during a restart with a new identity, so clients wait and are not refused.
                with listener.dup() as own_listener:
                    await _run_until_left(
                        agent, own_listener, certificate, on_step, on_started, on_change, departure_wait
                    )
                if not agent.is_identity_spent:
                    break
                setup = await setup.with_new_identity()
            nursery.cancel_scope.cancel()


async def _run_until_left(
    agent: AgentParts,
    listener: socket.socket,
    certificate: ApiCertificate | None,
    on_step: Callable[[str], None],
    on_started: Callable[[Started], None],
    on_change: Callable[[Topology, frozenset[NodeId]], None] | None,
    departure_wait: trio.CancelScope | None,
) -> None:
    setup, settings, mesh = agent.setup, agent.setup.settings, agent.network.mesh
    begin_ticks(agent.services.this_node.dormancy)
    async with trio.open_nursery() as outer:
        outer.start_soon(_set_when_cancelled, agent.asked_to_leave, name="asked to leave")
        async with trio.open_nursery() as nursery:
            on_step("opening the network")
            await _start_services(agent, nursery)
            if setup.other_gpus:
                on_step("starting the other GPUs")
                await _start_further_nodes(agent, nursery)
            await agent.hardware.devices.wait_until_listed()
            async with trio.open_nursery() as http:
                close = trio.Event()
                urls = await _start_api(agent, http, listener, close, certificate)
                await trio.to_thread.run_sync(remember, settings.home, setup.membership)
                # Exempt the start-up objects from garbage collection: they would add 40 ms to each full collection,
                # which blocks the event loop.
                gc.freeze()
                nursery.start_soon(collect_when_calm, name="garbage")
                on_started(_started(agent, *urls))
                _start_tokenizers(agent, nursery)
                if on_change is not None:
                    nursery.start_soon(_report_changes, mesh, on_change, name="changes")
                # Until here, cancelling ends the agent at once. From here on it only starts the departure: the
                # services keep running while seats are handed over, responses end and the departure is announced.
                nursery.cancel_scope.shield = True
                await agent.asked_to_leave.wait()
                # `departure_wait` is a cancel scope, which can be entered only once. If the agent is about to restart with a
                # new identity, save that scope for the final shutdown.
                await _leave(agent.services, mesh, setup.name, None if agent.is_identity_spent else departure_wait)
                close.set()  # the HTTP server flushes its remaining responses before it closes
            nursery.cancel_scope.cancel()
        outer.cancel_scope.cancel()


async def _start_services(agent: AgentParts, nursery: trio.Nursery) -> None:
    settings, network, mesh, start = agent.setup.settings, agent.network, agent.network.mesh, nursery.start_soon
    start(limit_dormant_threads, trio.to_thread.current_default_thread_limiter(), name="dormant threads")
    start(agent.hardware.run, name="hardware")
    start(network.dark_wakes.run, name="dark wakes")
    await nursery.start(network.transport.run, name="transport")
    await nursery.start(mesh.run, name="mesh")
    start(_follow_invitations, mesh, settings, agent.setup.membership, network.keyring, name="invitations")
    start(agent.services.run, name="services")
    start(keep_described, agent.services.this_node, agent.services.registry, name="laptop's record")
    start(agent.pulls.run, name="pulls")
    start(agent.spreading.run, name="shares")
    start(agent.deletions.run, name="deleted models")
    start(agent.followed.run, name="followed models")
    start(agent.namesakes.run, name="namesakes")
    start(refresh_card, network.own_card, agent.store, agent.parts, agent.transfers, mesh, name="refresh card")
    start(keep_name_distinct, network.own_card, mesh, network.roster, name="distinct name")
    start(_give_way, network.pieces, network.right_of_way, agent.services, name="give way")
    start(keep_renewed, agent.store, agent.parts, name="older models")
    spare_copies = agent.files.copy_layers, agent.spares.missing, agent.deletions.is_being_deleted
    start(keep_spare_copies, agent.services.this_node, *spare_copies, name="spare copies")
    start(agent.spares.run, name="spare layers")
    start(_ask_to_leave_on_low_battery, settings.leave_at_battery_percent, agent.asked_to_leave, name="battery")
    if settings.stay_awake:
        start(stay_awake, agent.is_working, name="stay awake")
    start(network.wifi_check.run, name="Wi-Fi check")
    if settings.wifi_filler:
        start(keep_wifi_awake, agent.services.partners, mesh.next_hop, name="Wi-Fi filler")


async def _start_further_nodes(agent: AgentParts, nursery: trio.Nursery) -> None:
    """Start an agent for each other GPU, and wait until they have joined."""
    setup, transport = agent.setup, agent.network.transport
    for number, share in enumerate(setup.other_gpus, 1):
        settings = further_settings(setup.settings, setup.name, port_of(transport.addresses()), share, number)
        further = FurtherNode(share.gpu, transport.node_id, setup.settings.home)
        nursery.start_soon(keep_running, settings, further, setup.join_code, agent.asked_to_leave, name=str(share.gpu))
    await wait_for_nodes(len(setup.other_gpus), transport.node_id, agent.network.mesh.topology)


async def _start_api(
    agent: AgentParts,
    nursery: trio.Nursery,
    listener: socket.socket,
    close: trio.Event,
    certificate: ApiCertificate | None,
) -> tuple[str, str, str]:
    """Serve HTTP until `close` is set. Record the URL in the home directory, and keep it on the card.

    Returns `Started`'s `api_url`, `https_url` and `open_url`.
    """
    settings, own_card = agent.setup.settings, agent.network.own_card
    app = make_app(agent.backend, settings, agent.library, partial(wake_for_request, agent.services.this_node))
    api: ApiAddress = await nursery.start(
        partial(serve, app, listener, stop=close, certificate=certificate, with_loopback=settings.api_open), name="http"
    )

    def dialable() -> ApiAddress:
        hosts = (*client_hosts(api.host), "127.0.0.1" if api.host in WILDCARDS else api.host)
        return replace(api, host=hosts[0])

    def secured(plain: ApiAddress) -> str:
        if certificate is None:
            return plain.url
        return replace(plain, host=certificate.host or plain.host).url.replace("http", "https", 1)

    def announce() -> None:
        url = secured(address := dialable())
        own_card.update(api_url="" if is_loopback(address.host) or len(url) > 128 else url)

    announce()
    if not is_loopback(api.host):
        nursery.start_soon(_stay_reachable, agent, api.host, announce, name="API address")
    # With `api_open`, local programs need no API key, but only if they connect to a loopback address.
    own_url = (settings.api_open and api.local_url) or dialable().url
    note_api(settings.home, own_url, api.local_url)
    return own_url, secured(dialable()) if certificate else "", own_card.card.api_url if settings.api_open else ""


async def _stay_reachable(agent: AgentParts, api_host: str, announce: Callable[[], None]) -> None:
    """Announce the API's address and answer mDNS queries for the mesh's name, until this node begins to leave."""
    network, registry = agent.network, agent.backend.registry

    async def follow_address() -> None:
        while True:
            await sleep_to_tick(LOOK_AROUND_SECONDS)
            announce()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(follow_address)
        nursery.start_soon(keep_answering, network.mesh, network.own_card, api_host, lambda: registry.mesh_name)
        await agent.asked_to_leave.wait()
        nursery.cancel_scope.cancel()


def _start_tokenizers(agent: AgentParts, nursery: trio.Nursery) -> None:
    this_node, directory = agent.services.this_node, agent.files.text_directory
    nursery.start_soon(load_tokenizers_ahead, this_node, directory, agent.library.load_ahead, name="tokenizers")
    nursery.start_soon(_follow_dormancy, agent, name="dormant process")


async def _follow_dormancy(agent: AgentParts) -> None:
    """Keep the GIL's switch interval long while this node is dormant (long idle).

    Whenever it becomes dormant, also end the tokenizer processes of unloaded models and return freed memory.
    """
    this_node = agent.services.this_node
    watch, was_dormant = this_node.mesh.changes(), False
    while True:
        await watch.changed()
        is_dormant = this_node.dormancy.is_dormant
        sys.setswitchinterval(_DORMANT_SWITCH_SECONDS if is_dormant else SWITCH_SECONDS)
        if is_dormant and not was_dormant:
            agent.library.keep_only(await served_directories(this_node, agent.files.text_directory))
            gc.collect()
            release_freed_memory()
        was_dormant = is_dormant


def _started(agent: AgentParts, api_url: str, https_url: str, open_url: str) -> Started:
    setup, transport = agent.setup, agent.network.transport
    return Started(
        node_id=transport.node_id,
        name=setup.name,
        api_url=api_url,
        addresses=transport.addresses(),
        mesh_id=setup.membership.key.mesh_id,
        join_code=setup.join_code,
        key_source=setup.membership.source,
        memory_usable_bytes=setup.machine.memory_usable_bytes,
        accelerator=setup.machine.accelerator,
        models=tuple(model.model_id for model in agent.store.held()),
        further_gpus=tuple(str(share.gpu) for share in setup.other_gpus),
        https_url=https_url,
        open_url=open_url,
    )


async def _follow_invitations(mesh: Mesh, settings: Settings, membership: OwnMesh, keyring: Keyring) -> None:
    """Pass the invitation's peer addresses to the mesh, and poll for new ones that `meshinfer join` stores."""
    known = None
    while True:
        stored = await trio.to_thread.run_sync(stored_addresses, settings.home, keyring.current.mesh_id)
        if stored != known:
            addresses, _ = known = stored
            mesh.invite(dict.fromkeys((*membership.addresses, *addresses)))
        await sleep_to_tick(LOOK_AROUND_SECONDS)


async def _report_changes(mesh: Mesh, on_change: Callable[[Topology, frozenset[NodeId]], None]) -> None:
    watch = mesh.changes()
    while True:
        on_change(mesh.topology(), frozenset(each.node_id for each in mesh.members() if each.state == "left"))
        with move_on_at_tick(LOOK_AROUND_SECONDS):
            await watch.changed()


async def _leave(services: Services, mesh: Mesh, name: str, departure_wait: trio.CancelScope | None) -> None:
    try:
        with trio.move_on_after(LEAVE_SECONDS):
            await services.leave(f"node {name} left", departure_wait)
    finally:  # always announce the departure, or peers would wait until they declare this node dead
        with trio.move_on_after(GOODBYE_SECONDS):
            await mesh.leave()


async def _ask_to_leave_on_low_battery(percent: float, asked: trio.Event) -> None:
    if percent > 0:
        left = await until_low(leaving_percent(percent))
        log.warning("the battery is at %.0f %% and not charged: leaving the mesh", left.percent)
        asked.set()


async def _set_when_cancelled(asked: trio.Event) -> None:
    """Set `asked` when this task is cancelled, which is how the agent is asked to leave."""
    try:
        await trio.sleep_forever()
    finally:
        asked.set()


async def _give_way(pieces: PieceProcess, right_of_way: RightOfWay, services: Services) -> None:
    """Lower the priority of file transfers while this node generates tokens.

    The seats are polled directly, because the node's card lags by up to 2 s.
    """
    node_id = services.this_node.node_id
    while True:
        await sleep_to_tick(GIVE_WAY_SECONDS if pieces.is_running else LOOK_AROUND_SECONDS)
        now = trio.current_time()
        if services.seats.has_sessions:
            right_of_way.note_session(node_id, now)
        pieces.give_way(is_answering := right_of_way.is_answering(node_id, now))
        if is_answering and pieces.has_urgent_work:
            await trio.to_thread.run_sync(pieces.poll_urgency, abandon_on_cancel=True)


def main() -> None:
    """Run the agent for an additional GPU until the main node closes its socket."""
    main_node = parent_socket(sys.argv[1])
    settings, further, level = receive_settings(MessageSocket(main_node, MAX_MESSAGE_BYTES))
    logging.basicConfig(level=logging.ERROR, format="%(levelname)s %(message)s")
    logging.getLogger("meshinfer").setLevel(level)

    async def leave_with_main_node(scope: trio.CancelScope) -> None:
        await trio.lowlevel.wait_readable(main_node)  # the main node sends nothing more, so readable means closed
        scope.cancel()

    async def run() -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(leave_with_main_node, nursery.cancel_scope)
            token = trio.lowlevel.current_trio_token()
            # Leave gracefully on SIGTERM, which a service manager sends to this process as well as to the main node.
            on_terminate(lambda: token.run_sync_soon(nursery.cancel_scope.cancel))
            await run_agent(settings, lambda _step: None, lambda _started: None, further=further)
            nursery.cancel_scope.cancel()

    try:
        trio.run(run)
    except BaseExceptionGroup as group:
        if isinstance(error := only_error_in(group), MeshinferError):
            sys.exit(str(error))
        raise
