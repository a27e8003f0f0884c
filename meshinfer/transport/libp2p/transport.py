"""`transport.base.Transport` implemented with libp2p.

This module combines the others. Read them in this order:

    identity          the node's key and peer id
    connections       listening, dialling, admitting members, detecting dead connections
    hardening         workarounds for defects of py-libp2p
    gossip            publish and subscribe
    transport.calls   remote procedure calls; does not depend on libp2p

Calls use the newest connection to a peer: after a machine resumes or restarts, its old connection still
looks alive for up to 4 s. Streams are opened in the transport's own tasks, never in a caller's: opening a
stream writes to the connection, and a write that is cancelled halfway breaks the whole connection.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field
from pathlib import Path

import trio
from libp2p.abc import INetConn, INetStream, INetwork, INotifee, ISubscriptionAPI
from libp2p.crypto.keys import KeyPair
from libp2p.crypto.x25519 import create_new_key_pair as create_noise_key_pair
from libp2p.custom_types import TProtocol
from libp2p.host.basic_host import BasicHost
from libp2p.network.config import ConnectionConfig, RetryConfig
from libp2p.network.connection.swarm_connection import SwarmConn
from libp2p.network.swarm import Swarm
from libp2p.peer.id import ID
from libp2p.peer.peerstore import PeerStore
from libp2p.protocol_muxer.exceptions import ProtocolNotSupportedError
from libp2p.protocol_muxer.multiselect_communicator import MultiselectCommunicator
from libp2p.security.noise.transport import PROTOCOL_ID as NOISE
from libp2p.security.noise.transport import Transport as Noise
from libp2p.stream_muxer.yamux.yamux import PROTOCOL_ID as YAMUX
from libp2p.stream_muxer.yamux.yamux import Yamux
from libp2p.tools.anyio_service import background_trio_service
from multiaddr import Multiaddr
from trio import TaskStatus

from meshinfer.base.errors import BadInput, DeadlineExceeded, PeerLost, Refused
from meshinfer.base.ids import NodeId
from meshinfer.base.timeouts import Timeouts
from meshinfer.system.files import write_atomically
from meshinfer.transport.addresses import dialable_hosts, format_address, parse_address
from meshinfer.transport.base import (
    CHECK_PEER,
    MAX_GOSSIP_BYTES,
    Handler,
    KeyCopied,
    PeerConnected,
    PeerDisconnected,
    TransportEvent,
    TransportStatistics,
    no_reply,
    unknown_method,
)
from meshinfer.transport.calls import CallLine, CallServer, check_request
from meshinfer.transport.home_lock import LAST_PORT, last_port
from meshinfer.transport.keyring import Keyring
from meshinfer.transport.libp2p.connections import (
    Admission,
    Connections,
    MemberConnection,
    listening_on,
    open_listeners,
)
from meshinfer.transport.libp2p.gossip import check_messages, make_gossip, received, topic_of
from meshinfer.transport.libp2p.hardening import (
    acknowledge_seldom,
    check_names,
    harden_host,
    harden_pubsub,
    remove_auto_connector,
    remove_identify,
    reset,
)
from meshinfer.transport.libp2p.identity import is_signed_by, load_or_make_identity, node_id_of, peer_id_of, sign_with
from meshinfer.transport.mesh_key import MeshKey
from meshinfer.transport.shared_port import SharedPort

log = logging.getLogger(__name__)

CALLS = TProtocol("/meshinfer/calls/1")
GOSSIP_EVENTS = 256
"""Maximum buffered gossip events. Further gossip is dropped and counted; it would be stale by the time it is read."""
PEER_EVENTS = 1024
"""Event buffer capacity reserved for connects and disconnects. When it is full, new connections wait."""
CLEANUP_SECONDS = 1.0
"""How long to wait for libp2p to report a closed connection, before the transport reports it itself.

libp2p usually takes 0.1 s. Raising the limit delays reconnection on a busy machine.
"""
OPEN_STREAM_SECONDS = 5
"""Time limit for opening a stream, which takes two round trips. A slower connection counts as dead."""


@dataclass(frozen=True)
class Libp2pSettings:
    home: Path
    mesh_key: MeshKey
    listen_host: str = "0.0.0.0"  # noqa: S104 - every interface; non-members get only the handshake
    listen_port: int = 0
    """The port to listen on.

    0 reuses the previous run's port, which peers remember, or picks a free port if it is taken.
    """
    include_loopback: bool = False
    """Announce loopback addresses too, for several agents on one machine."""
    silence_seconds: float = 1.5
    """A connection on which nothing arrived for this long is pinged. The failure detector contacts each neighbour at
    least once a second, so a lower value would add needless pings (3 ms of CPU each).
    """
    ping_timeout_seconds: float = 2.0
    """How long the peer may take to send anything after a ping. Raising it detects stopped processes later; lowering it
    disconnects busy ones."""
    is_asleep: Callable[[], bool] = lambda: False
    """A callback that reports whether the machine is asleep (`system.hardware.dark_wake`).

    New connections are refused while it returns True.

    Existing connections need no handling, because peers have already closed them during the sleep.
    """


@dataclass(eq=False, slots=True)
class _Opening:
    """The state of the call stream to one peer: being opened, open (`line`) or failed (`error`)."""

    link: MemberConnection
    done: trio.Event = field(default_factory=trio.Event)
    line: CallLine | None = None
    error: Refused | PeerLost | None = None


class Libp2pTransport:
    """One node's access to the network, over libp2p."""

    def __init__(
        self, settings: Libp2pSettings, shared_port: SharedPort | None = None, keyring: Keyring | None = None
    ) -> None:
        """Load or create the node's identity. No socket is opened until `run` is called.

        TLS connections that arrive at the node's port are handed to `shared_port`. If the mesh key can change, pass
        `keyring`, which overrides the key in `settings`.

        Raises:
            BadInput: the identity's file is damaged or can be read by others.
        """
        self._settings = settings
        self._keys = load_or_make_identity(settings.home)
        self._own_id = ID.from_pubkey(self._keys.public_key)
        self._node_id = node_id_of(self._own_id)
        self._send_event, self._events = trio.open_memory_channel[TransportEvent](GOSSIP_EVENTS + PEER_EVENTS)
        self._handlers: dict[str, Handler] = {}
        self._server = CallServer(self._handlers)
        self._calls_sent = self._calls_failed = 0
        self._gossip_sent = self._gossip_received = self._gossip_dropped = self._gossip_bytes_sent = 0
        self._lines: dict[NodeId, _Opening] = {}
        self._connected: dict[NodeId, set[INetConn]] = {}
        """The open connections of each peer.

        A peer is listed from its `PeerConnected` event until its `PeerDisconnected`.
        """
        self._listening: tuple[tuple[str, ...], int] | None = None
        self._nursery: trio.Nursery | None = None
        """The trio nursery for the transport's background tasks. None unless `run` is active."""

        self._keyring = keyring or Keyring(settings.mesh_key)
        self._subscribed = trio.CancelScope()
        self._keyring.on_change.append(lambda: self._subscribed.cancel())  # noqa: PLW0108 - the scope is replaced later
        admission = Admission(
            own_id=self._own_id,
            key=settings.mesh_key,
            # Only Noise: the library's default also accepts plaintext, over which anyone can claim any peer id.
            security={NOISE: Noise(self._keys, noise_privkey=create_noise_key_pair().private_key)},
            muxers={TProtocol(YAMUX): Yamux},
            listening_port=lambda: self._listening[1] if self._listening else 0,
            on_key_copied=self._key_copied,
            keyring=self._keyring,
        )
        self._swarm = _make_swarm(self._keys, self._own_id, admission)
        self._host = BasicHost(self._swarm, disable_identify_address_discovery=True)
        self._connections = Connections(
            self._swarm,
            admission,
            silence_seconds=settings.silence_seconds,
            ping_timeout_seconds=settings.ping_timeout_seconds,
            shared_port=shared_port,
            is_asleep=settings.is_asleep,
            has_calls=lambda conn: any(stream.get_protocol() == CALLS for stream in conn.get_streams()),
        )
        self._topic = topic_of(settings.mesh_key.mesh_id)
        self._pubsub, self._router = make_gossip(self._host, self._topic)
        check_names(self._host, self._pubsub, self._router)
        remove_identify(self._host, self._swarm)
        remove_auto_connector(self._swarm)
        harden_host(self._host, self._swarm, may_speak=self._connections.is_member)
        harden_pubsub(self._pubsub, self._router)
        self._host.set_stream_handler(CALLS, self._serve_calls)
        self._swarm.register_notifee(_Notifee(self))

    # --- state ----------------------------------------------------------------------------------

    @property
    def node_id(self) -> NodeId:
        return self._node_id

    @property
    def events(self) -> trio.MemoryReceiveChannel[TransportEvent]:
        return self._events

    def addresses(self) -> tuple[str, ...]:
        if self._listening is None:
            return ()
        hosts, port = self._listening
        dialable = dialable_hosts(hosts, include_loopback=self._settings.include_loopback)
        return tuple(format_address(host, port) for host in dialable)

    def peers(self) -> frozenset[NodeId]:
        return frozenset(self._connected)

    def peer_host(self, peer: NodeId) -> str | None:
        link = self._newest_link(peer)
        return link.tcp.host if link and not link.tcp.relay else None

    def relay_of(self, peer: NodeId) -> NodeId | None:
        """The member that relays the connection to `peer`, if any."""
        link = self._newest_link(peer)
        return link.tcp.relay if link else None

    def statistics(self) -> TransportStatistics:
        return TransportStatistics(
            peers=len(self._connected),
            calls_sent=self._calls_sent,
            calls_served=self._server.served,
            calls_failed=self._calls_failed,
            gossip_sent=self._gossip_sent,
            gossip_received=self._gossip_received,
            gossip_dropped=self._gossip_dropped,
            gossip_bytes_sent=self._gossip_bytes_sent,
            strangers_refused=self._connections.strangers_refused,
        )

    # --- running --------------------------------------------------------------------------------

    async def run(self, *, task_status: TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Listen and serve until cancelled.

        Raises:
            BadInput: the port is in use.
        """
        _quieten_library()
        listeners = await self._listen()
        try:
            await self._serve(listeners, task_status)
        except* Exception:
            # While `run` is being cancelled, failures of the library's services are expected. Otherwise they are errors.
            if trio.current_effective_deadline() > -float("inf"):
                raise
            log.debug("while stopping", exc_info=True)
        finally:
            self._nursery = None
            self._listening = None
            self._connected.clear()  # Emit no disconnect events, because their reader is stopping too.
            self._lines.clear()
            self._pubsub.seen_messages.stop()  # stops the message cache's thread
            for listener in listeners:
                await trio.aclose_forcefully(listener)

    async def _listen(self) -> Sequence[trio.SocketListener]:
        settings = self._settings
        if settings.listen_port:
            return await open_listeners(settings.listen_host, settings.listen_port)
        note = settings.home / LAST_PORT
        last = last_port(settings.home)
        listeners: Sequence[trio.SocketListener] = ()
        if last:
            try:
                listeners = await open_listeners(settings.listen_host, last)
            except BadInput:
                log.debug("port %d of the last start is in use", last)
        listeners = listeners or await open_listeners(settings.listen_host, 0)
        port = listening_on(listeners)[1]
        if port != last:
            try:
                write_atomically(note, f"{port}\n".encode())
            except OSError as error:
                log.debug("cannot write %s: %s", note, error)
        return listeners

    async def _serve(self, listeners: Sequence[trio.SocketListener], task_status: TaskStatus[None]) -> None:
        async with AsyncExitStack() as stack:
            # The host gets no listen addresses, because the module `connections` does the listening.
            await stack.enter_async_context(self._host.run([]))
            await stack.enter_async_context(background_trio_service(self._pubsub))
            await stack.enter_async_context(background_trio_service(self._router))
            await self._pubsub.wait_until_ready()
            subscription = await self._pubsub.subscribe(self._topic)
            try:
                async with trio.open_nursery() as nursery:
                    self._nursery = nursery
                    self._listening = listening_on(listeners)
                    nursery.start_soon(self._follow_topic, subscription)
                    task_status.started()
                    await trio.serve_listeners(self._connections.accept, list(listeners))
            finally:
                # Close the connections before libp2p's services stop, because the services clean up after them.
                with trio.move_on_after(2, shield=True):
                    await self._connections.close_all()

    # --- connections ----------------------------------------------------------------------------

    async def dial(self, address: str, expected: NodeId | None, timeout_seconds: float) -> NodeId:
        """Connect to `host:port`. Does nothing if `expected` is already connected without a relay.

        Raises:
            BadInput: `address` is malformed.
            PeerLost: nothing answers, or the node there is not `expected`, not a member, or this node itself.
            DeadlineExceeded: `timeout_seconds` passed, not counting the handshake's round trips.
        """
        host, port = parse_address(address)
        expected_id = peer_id_of(expected) if expected is not None else None
        if expected is not None and expected in self._connected and not self.relay_of(expected):
            return expected
        nursery = self._running_nursery()
        with trio.move_on_after(timeout_seconds) as limit:
            link = await self._connections.dial(host, port, expected_id, limit)
            nursery.start_soon(self._connections.watch, link)
            return node_id_of(link.peer)
        raise DeadlineExceeded(
            f"{address} did not answer in {timeout_seconds:g} s",
            do="check that an agent runs there and no firewall is between",
        )

    async def connect_over(self, stream: trio.SocketStream, peer: NodeId, relay: NodeId | None) -> None:
        """Connect to `peer` over a socket that leads to its port, through `relay` if any. Raises PeerLost if that fails."""
        link = await self._connections.open_over(
            stream, f"relay {relay}" if relay else f"node {peer}", peer_id_of(peer), relay
        )
        self._running_nursery().start_soon(self._connections.watch, link)

    def use_timeouts(self, timeouts: Timeouts) -> None:
        self._connections.timeouts = timeouts

    async def disconnect(self, peer: NodeId) -> None:
        for link in self._connections.of(peer_id_of(peer)):
            await self._connections.close(link)

    def accept(self, stream: trio.SocketStream) -> None:
        """Handle `stream` as if it had arrived at this node's port."""
        self._running_nursery().start_soon(self._connections.accept, stream)

    def _running_nursery(self) -> trio.Nursery:
        if self._nursery is None:
            raise PeerLost("this node's network is not up", do="wait until it is")
        return self._nursery

    def _newest_link(self, peer: NodeId) -> MemberConnection | None:
        if peer not in self._connected:
            return None
        links = self._connections.of(peer_id_of(peer))
        return links[-1] if links else None

    async def connection_opened(self, conn: INetConn) -> None:
        """Record a new connection for the swarm's callback. Blocks only while the event buffer is full."""
        peer = node_id_of(conn.muxed_conn.peer_id)
        if conn.is_closed:
            return
        connections = self._connected.setdefault(peer, set())
        connections.add(conn)
        if self._nursery is not None and isinstance(conn, SwarmConn):
            self._nursery.start_soon(self._ensure_close_is_reported, peer, conn)
        if len(connections) == 1:
            await self._emit(PeerConnected(peer))

    async def _ensure_close_is_reported(self, peer: NodeId, conn: SwarmConn) -> None:
        """Report that `conn` has closed if libp2p fails to do so.

        libp2p reports a close at the end of its cleanup, but on an overloaded CPU a timeout can cancel that cleanup.
        The peer would then count as connected forever, and never be dialled again.
        """
        await conn.event_closed.wait()
        await trio.sleep(CLEANUP_SECONDS)
        if conn in self._connected.get(peer, ()):
            self._swarm.remove_conn(conn)
            await self._swarm.notify_disconnected(conn)

    async def connection_closed(self, conn: INetConn) -> None:
        peer = node_id_of(conn.muxed_conn.peer_id)
        connections = self._connected.get(peer)
        if connections is None or conn not in connections:
            return
        connections.discard(conn)
        if not connections:
            del self._connected[peer]
            self._lines.pop(peer, None)
            await self._emit(PeerDisconnected(peer))

    def _key_copied(self, host: str, port: int) -> None:
        with suppress(trio.WouldBlock):  # If the buffer is full, the next handshake sends the event again.
            self._send_event.send_nowait(KeyCopied(format_address(host, port)))

    async def _emit(self, event: PeerConnected | PeerDisconnected) -> None:
        try:
            self._send_event.send_nowait(event)
        except trio.WouldBlock:
            await self._send_event.send(event)

    # --- calls ----------------------------------------------------------------------------------

    async def call(self, peer: NodeId, method: str, payload: bytes, timeout_seconds: float) -> bytes:
        """Call `peer`'s handler of `method` and return its reply.

        Raises:
            BadInput: the request is too large.
            PeerLost: the peer is not connected, or the connection broke during the call.
            DeadlineExceeded: `timeout_seconds` passed.
            MeshinferError: the error that the handler raised.
        """
        check_request(method, payload)
        self._calls_sent += 1
        answered = False
        try:
            with trio.move_on_after(timeout_seconds):
                line = await self._line_to(peer)
                answer = await line.call(method, payload)
                answered = True
                return answer
        finally:
            self._calls_failed += not answered
        raise no_reply(peer, timeout_seconds)

    def serve(self, method: str, handler: Handler) -> None:
        async def admitted(peer: NodeId, payload: bytes) -> bytes:
            await self._keyring.admit_call(peer, method)
            return await handler(peer, payload)

        self._handlers[method] = admitted

    async def _line_to(self, peer: NodeId) -> CallLine:
        link = self._newest_link(peer)
        if link is None:
            await trio.lowlevel.checkpoint()
            raise PeerLost(f"not connected to {peer}", do=CHECK_PEER)
        opening = self._lines.get(peer)
        if (
            opening is None
            or opening.error
            or (opening.line and opening.line.ended)
            or opening.link.tcp is not link.tcp
        ):
            if opening is not None and opening.line is not None:
                opening.line.retire()
            opening = self._lines[peer] = _Opening(link)
            self._running_nursery().start_soon(self._carry_calls, peer, opening)
        await opening.done.wait()
        if (
            self._lines.get(peer, opening).link.tcp is not opening.link.tcp
        ):  # a newer connection to the peer appeared while this call waited
            return await self._line_to(peer)
        if opening.line is None:
            raise opening.error or PeerLost(f"the connection to {peer} is gone", do=CHECK_PEER)
        return opening.line

    async def _carry_calls(self, peer: NodeId, opening: _Opening) -> None:
        """Open the call stream to `peer` and run it until it ends."""
        stream: INetStream | None = None
        try:
            seconds = round(self._connections.timeouts.of_handshake(OPEN_STREAM_SECONDS))
            with trio.move_on_after(seconds):
                stream = await opening.link.swarm_conn.new_stream()
                await self._host.multiselect_client.select_one_of([CALLS], MultiselectCommunicator(stream), seconds)
                stream.set_protocol(CALLS)
                acknowledge_seldom(stream)
                opening.line = CallLine(peer, stream)
            if opening.line is None:
                # The timeout cancelled a write, so the peer cannot decrypt anything that follows on this connection.
                opening.error = PeerLost(f"{peer} did not respond in {seconds} s", do=CHECK_PEER)
                await self._connections.close(opening.link)
            else:
                opening.done.set()
                # If a newer RPC stream has replaced this one, close it once idle. It would keep its connection open.
                if self._lines.get(peer) is not opening:
                    opening.line.retire()
                await opening.line.run()
        except ProtocolNotSupportedError:
            opening.error = unknown_method()
        except Exception as error:  # noqa: BLE001 - any error ends this stream, and the next call opens a new one
            log.debug("no calls to %s: %r", peer, error)
            opening.error = PeerLost(f"the connection to {peer} is gone", do=CHECK_PEER)
        finally:
            opening.done.set()
            if stream is not None:
                await reset(stream)

    async def _serve_calls(self, stream: INetStream) -> None:
        """Serve calls on `stream`. The stream handler of `harden_host` catches errors and resets the stream."""
        peer = node_id_of(stream.muxed_conn.peer_id)
        await self._server.serve_stream(peer, stream, self._running_nursery())

    # --- gossip ---------------------------------------------------------------------------------

    async def publish(self, payload: bytes) -> None:
        """Send `payload` to all nodes, best effort. Raises BadInput if it is too large."""
        if len(payload) > MAX_GOSSIP_BYTES:
            raise BadInput(f"gossip of {len(payload)} bytes", expected=f"at most {MAX_GOSSIP_BYTES}")
        await trio.lowlevel.checkpoint()
        if self._nursery is not None:
            self._gossip_sent += 1
            self._gossip_bytes_sent += len(payload)
            await self._pubsub.publish(self._topic, payload)

    async def _follow_topic(self, subscription: ISubscriptionAPI) -> None:
        """Receive gossip, and switch to the new key's topic whenever the mesh key changes.

        A node that joins later knows only the new key, and so only its topic.
        """
        while True:
            topic = topic_of(self._keyring.current.mesh_id)
            if topic == self._topic:
                with trio.CancelScope() as self._subscribed:
                    await self._receive_gossip(subscription)
            else:
                check_messages(self._pubsub, topic)
                subscription = await self._pubsub.subscribe(topic)
                old_topic, self._topic = self._topic, topic
                await self._pubsub.unsubscribe(old_topic)

    async def _receive_gossip(self, subscription: ISubscriptionAPI) -> None:
        async for event in received(subscription, self._node_id):
            if self._events.statistics().current_buffer_used >= GOSSIP_EVENTS:
                self._gossip_dropped += 1
                continue
            self._gossip_received += 1
            self._send_event.send_nowait(event)

    # --- signatures -----------------------------------------------------------------------------

    def sign(self, payload: bytes) -> bytes:
        return sign_with(self._keys, payload)

    def verify(self, author: NodeId, payload: bytes, signature: bytes) -> bool:
        return is_signed_by(author, payload, signature)


class _Notifee(INotifee):
    """Forwards libp2p's connection events. The interface requires all six methods; four of them do nothing."""

    def __init__(self, transport: Libp2pTransport) -> None:
        self._transport = transport

    async def connected(self, network: INetwork, conn: INetConn) -> None:  # noqa: ARG002
        await self._transport.connection_opened(conn)

    async def disconnected(self, network: INetwork, conn: INetConn) -> None:  # noqa: ARG002
        await self._transport.connection_closed(conn)

    async def opened_stream(self, network: INetwork, stream: INetStream) -> None: ...

    async def closed_stream(self, network: INetwork, stream: INetStream) -> None: ...

    async def listen(self, network: INetwork, multiaddr: Multiaddr) -> None: ...

    async def listen_close(self, network: INetwork, multiaddr: Multiaddr) -> None: ...


def _make_swarm(keys: KeyPair, own_id: ID, admission: Admission) -> Swarm:
    peerstore = PeerStore()
    peerstore.add_key_pair(own_id, keys)
    return Swarm(
        own_id,
        peerstore,
        admission,
        transports=[],  # `connections` dials and listens instead
        retry_config=RetryConfig(max_retries=0),
        connection_config=ConnectionConfig(
            # Disable libp2p's limit on connections per peer, which would close the newest ones. The module
            # `connections` enforces a limit of 3 by closing the oldest.
            max_connections_per_peer=1_000_000,
        ),
    )


def _quieten_library() -> None:
    """Turn off libp2p's logs: it logs every disconnect as an error, some with tracebacks. This package logs what matters."""
    if "LIBP2P_DEBUG" not in os.environ:  # libp2p's own variable for enabling its logs
        # Silence each logger: some libp2p modules set their own level, which their parent's does not override.
        for name in [name for name in logging.root.manager.loggerDict if name.partition(".")[0] == "libp2p"]:
            logging.getLogger(name).setLevel(logging.CRITICAL)
