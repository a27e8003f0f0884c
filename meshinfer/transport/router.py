"""Opens a TCP connection to a member's port by any route that works. The routes race, and the first connection wins.

    direct        a ──────▶ b
    dialled back  a ◀────── b         a asks over the agents' connection; b treats its end as inbound
    relayed       a ── r ── b         each leg is direct or dialled back; r's process `transport.relay` copies the bytes

The result is always a plain socket that leads to b's `SharedPort`. So TLS and Noise run end to end, with the same roles
on every route, and channels are independent of the route. If a process cannot reach another process's port, it requests
a connection from its agent over a local socket (`transport.dialling.connect_by_agent`). The agent hands over the
socket, so no data passes through its event loop.

The previous winner is tried without delay, as is the direct route, which can then win again once a firewall is gone.

The dialler of each open channel long-polls the router. When the link switches to another path (`mesh.paths`), the
router replies with a connection over the new path, and the channel migrates (`transport.moving`). The same happens when
the path's packet size changes (`transport.packet_limits`).

Only members can call `DIAL_BACK` and `RELAY`. A request cannot specify an arbitrary address to dial, and its token
works once.
"""

from __future__ import annotations

import hmac
import logging
import math
import secrets
import socket
import tempfile
from collections.abc import Awaitable, Callable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Literal, Protocol

import trio
from trio import TaskStatus

from meshinfer.base.errors import MeshinferError, PeerLost, Refused
from meshinfer.base.ids import NodeId
from meshinfer.base.ticks import move_on_at_tick
from meshinfer.system.async_processes import kill_child, receive_message, send_message, start_child
from meshinfer.system.network.sockets import LIMITS_ONLY_SENT_PACKETS, listen_locally, own_host_towards
from meshinfer.system.processes import DEVNULL, SOCKET_ARGUMENT, module_command
from meshinfer.transport.addresses import format_address, parse_address, with_scopes
from meshinfer.transport.base import Transport
from meshinfer.transport.dialling import CONNECT_SECONDS, ROUTE_SECONDS
from meshinfer.transport.keyring import Keyring
from meshinfer.transport.shared_port import TOKEN_BYTES, SharedPort, duplicate, echoes, greet
from meshinfer.transport.tls import HANDSHAKE_SECONDS, keep_alive
from meshinfer.wire.codec import decode, encode
from meshinfer.wire.routes import (
    DIAL_BACK,
    MAX_ROUTE_BYTES,
    RELAY,
    DialBack,
    RelayTo,
    RouteReply,
    RouteRequest,
    RouteTicket,
)

log = logging.getLogger(__name__)

STAGGER_SECONDS = 0.25
"""Head start of a route or address over the next one, as in Happy Eyeballs (RFC 8305)."""
RELAY_AFTER_SECONDS = 1.5
"""Delay before a relay is tried. It lets a direct dial survive one lost SYN, as a relayed channel is slower."""
SKIP_SECONDS = 600.0
"""After a dial to a remote process's own port times out, connections to its node use the agent's port for this long."""
RELAYS_TRIED = 3
MOVE_POLL_SECONDS = 1.0
"""How often open connections check whether traffic to their peer should switch to another network path.

`Router.reconsider` skips the wait.
"""
MOVE_RETRY_SECONDS = 10.0
"""The longest pause between attempts to move a channel to another path.

Raising it keeps traffic on a relay for longer after a firewall is gone.
"""
_BROKEN = (OSError, trio.BrokenResourceError, trio.ClosedResourceError)


@dataclass(frozen=True, slots=True)
class Route:
    kind: Literal["direct", "dialled back", "relayed"]
    relay: NodeId | None = None


DIRECT, DIALLED_BACK = Route("direct"), Route("dialled back")


class Directory(Protocol):
    """Looks up a node's addresses, possible relays and display name (`mesh.routes`)."""

    def addresses(self, peer: NodeId, near: str = "") -> Sequence[str]: ...
    def relays(self, peer: NodeId) -> Sequence[NodeId]: ...
    def called(self, peer: NodeId) -> str: ...


class SocketTransport(Transport, Protocol):
    """A transport that can also run over sockets that others have opened. `Libp2pTransport` describes each method."""

    def accept(self, stream: trio.SocketStream) -> None: ...
    async def connect_over(self, stream: trio.SocketStream, peer: NodeId, relay: NodeId | None) -> None: ...
    def relay_of(self, peer: NodeId) -> NodeId | None: ...


@dataclass(frozen=True, slots=True)
class _Attempt:
    after_seconds: float
    route: Route
    connect: Callable[[], Awaitable[trio.SocketStream]]


class Router:
    """Connects this node to other members despite firewalls, and helps them by dialling back and relaying."""

    def __init__(self, transport: SocketTransport, shared_port: SharedPort, keyring: Keyring) -> None:
        self._transport, self._shared_port, self._keyring = transport, shared_port, keyring
        self.packet_limits = shared_port.packet_limits
        self._secret = secrets.token_bytes(TOKEN_BYTES)
        self._address = ""
        """The local address at which this node's processes request connections; empty unless `run` is active."""
        self._routes: dict[NodeId, Route] = {}
        """The most recently successful route to each peer."""
        self._skips_until: dict[NodeId, float] = {}
        self.host_in_use: Callable[[NodeId], str | None] = lambda _peer: None
        """Returns the address of a peer to which open channels should move, or None to leave them where they are."""
        self._open_channels = trio.lowlevel.ParkingLot()
        self._directory: Directory
        self._nursery: trio.Nursery
        self._relay: _RelayProcess
        self._set_own_token()
        keyring.on_change.append(self._set_own_token)

    async def run(self, directory: Directory, *, task_status: TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve this node's processes and other members until cancelled."""
        with listen_locally() as (listener, address):
            async with trio.open_nursery() as nursery:
                self._directory, self._nursery, self._relay = directory, nursery, _RelayProcess(nursery)
                self._transport.serve(DIAL_BACK, self._on_dial_back)
                self._transport.serve(RELAY, self._on_relay)
                self._address = address
                task_status.started()
                try:
                    listeners = [trio.SocketListener(trio.socket.from_stdlib_socket(listener))]
                    await trio.serve_listeners(self._serve_process, listeners)
                finally:
                    self._address = ""

    def ticket(self, peer: NodeId, *, is_exact: bool = False) -> RouteTicket | None:
        """A ticket with which a local process can request connections to `peer`; None if the router is not running."""
        skips = self._route(peer) != DIRECT or trio.current_time() < self._skips_until.get(peer, -math.inf)
        if self._address and self.packet_limits:  # only the agent can dial with a reduced packet size
            skips |= any(self.packet_limits.of(parse_address(each)[0]) for each in self._directory.addresses(peer))
        return RouteTicket(self._address, self._secret, peer, skips, is_exact) if self._address else None

    def control_relay(self, peer: NodeId) -> NodeId | None:
        """The member that relays this agent's control connection to `peer`, if any."""
        return self._transport.relay_of(peer)

    def channel_relay(self, peer: NodeId) -> NodeId | None:
        """The member that relays new channels to `peer`, if any.

        This can differ from `control_relay`, because the agents' own connection may predate a firewall.
        """
        return self._route(peer).relay

    async def connect_through(self, relay: NodeId, peer: NodeId) -> None:
        """Open a control connection to the agent of `peer` through `relay`. Raises MeshinferError on failure."""
        stream = await self._through(relay, peer)
        await greet(stream, self._token_of(peer), relay)
        await self._transport.connect_over(stream, peer, relay)

    def reconsider(self) -> None:
        """Make open channels check at once whether to switch paths. Call this when `host_in_use` may have changed."""
        self._open_channels.unpark_all()

    async def move(self, peer: NodeId, host: str) -> None:
        """Switch the control connection with `peer` to its address `host`. Raises MeshinferError on failure."""
        await self._transport.connect_over(await self._connect_at(peer, host), peer, None)

    async def reconnect(self, peer: NodeId, host: str, port: int) -> None:
        """Replace the control connection and the channels to `peer`, after the packet size for `host` has changed.

        Raises MeshinferError on failure.
        """
        self.reconsider()
        await self._transport.connect_over(await self._dial(host, port, self._token_of(peer)), peer, None)

    async def passes(self, peer: NodeId, host: str, port: int, packet_bytes: int) -> bool | None:
        """Test whether packets of one size reach `peer` and return. The result is that of `shared_port.echoes`."""
        with suppress(OSError, trio.TooSlowError):
            with trio.fail_after(CONNECT_SECONDS):
                stream = await trio.open_tcp_stream(host, port)
            with stream.socket:
                return await echoes(stream, self._token_of(peer), packet_bytes)
        return None

    async def leave(self, peer: NodeId, host: str, is_needed: Callable[[], bool]) -> None:
        """Switch the control connection with `peer` to another address if `host` has stopped responding.

        The connection stays if `host` responds first, or if `is_needed` returns False. Raises MeshinferError on
        failure.
        """
        host, addresses = host.partition("%")[0], self._directory.addresses(peer)
        present = [each for each in addresses if parse_address(each)[0].partition("%")[0] == host]
        others = self._dials([each for each in addresses if each not in present], self._token_of(peer))
        if not others:
            return
        # Dial all other addresses at once, because the failure detector waits for only a second.
        others = [replace(each, after_seconds=STAGGER_SECONDS / 2) for each in others]
        _, stream = await _race([*self._dials(present, self._token_of(peer)), *others])
        with suppress(OSError), ExitStack() as unless_used:
            unless_used.enter_context(stream.socket)
            if stream.socket.getpeername()[0] != host:
                # Wait briefly before switching: a peer that was only busy will also reply at its old address.
                await trio.sleep(STAGGER_SECONDS / 2)
                if is_needed():
                    unless_used.pop_all()
                    await self._transport.connect_over(stream, peer, None)

    # --- connecting -----------------------------------------------------------------------------

    def _route(self, peer: NodeId) -> Route:
        relay = self.control_relay(peer)
        return Route("relayed", relay) if relay else self._routes.get(peer, DIRECT)

    def _token_of(self, node: NodeId) -> bytes:
        return self._keyring.current.mac(b"port", node.encode())

    def _set_own_token(self) -> None:
        self._shared_port.own_token = self._token_of(self._transport.node_id)

    def _dials(self, addresses: Sequence[str], token: bytes) -> list[_Attempt]:
        def delay_seconds(index: int, host: str) -> float:
            # Where this OS limits only sent packets, let the peer dial back first, so that both directions are limited.
            is_second_choice = LIMITS_ONLY_SENT_PACKETS and self.packet_limits.of(host)
            return CONNECT_SECONDS + STAGGER_SECONDS if is_second_choice else min(index, 4) * STAGGER_SECONDS

        return [
            _Attempt(delay_seconds(index, host), DIRECT, partial(self._dial, scoped, port, token))
            for index, (host, port) in enumerate(map(parse_address, addresses))
            for scoped in with_scopes(host)
        ]

    async def _dial(self, host: str, port: int, token: bytes) -> trio.SocketStream:
        """Connect and exchange tokens. That detects a different machine at this address, such as a NAT's host."""
        try:
            with trio.fail_after(CONNECT_SECONDS):
                stream = await self.packet_limits.connect(host, port)
            await greet(stream, token)
        except (OSError, trio.TooSlowError, PeerLost) as error:
            outcome = "does not answer" if isinstance(error, trio.TooSlowError) else "refuses"
            raise PeerLost(f"{format_address(host, port)} {outcome}") from error
        return stream

    async def _connect(self, peer: NodeId, host: str = "", *, may_relay: bool = False) -> trio.SocketStream:
        """A connection to the port of `peer`, preferably at `host`. Raises PeerLost if no route works."""
        known = self._route(peer)
        attempts = self._dials(self._directory.addresses(peer, host), self._token_of(peer))
        # Request a dial-back before trying the second address, which may belong to a slower network.
        after = STAGGER_SECONDS / 2 if known == DIRECT else 0.0
        attempts.append(_Attempt(after, DIALLED_BACK, partial(self._dialled_back, peer, host)))
        relays = sorted(self._directory.relays(peer) if may_relay else (), key=lambda relay: relay != known.relay)
        for index, relay in enumerate(relays[:RELAYS_TRIED]):
            after = 0.0 if relay == known.relay else RELAY_AFTER_SECONDS + index * STAGGER_SECONDS
            attempts.append(_Attempt(after, Route("relayed", relay), partial(self._through, relay, peer)))
        route, stream = await _race(attempts)
        if self.control_relay(peer):  # Cache no route: it is valid only while the agents' own link is relayed.
            self._routes.pop(peer, None)
        elif route != self._route(peer):
            self._routes[peer] = route
            log.info("new channels to %s are %s", self._directory.called(peer), route.kind)
        return stream

    async def _connect_at(self, peer: NodeId, host: str) -> trio.SocketStream:
        """Connect to `peer` only at its address `host`, either directly or by having it dial back."""
        addresses = [each for each in self._directory.addresses(peer) if parse_address(each)[0] == host]
        back = _Attempt(CONNECT_SECONDS, DIALLED_BACK, partial(self._dialled_back, peer, host))
        _, stream = await _race([*self._dials(addresses, self._token_of(peer)), back])
        with suppress(OSError):
            if stream.socket.getpeername()[0] == host:
                return stream
        stream.socket.close()
        raise PeerLost(f"it does not answer at {host}")

    async def _dialled_back(self, peer: NodeId, host: str) -> trio.SocketStream:
        token = secrets.token_bytes(TOKEN_BYTES)
        with self._shared_port.expecting(token) as arrival:
            try:
                await self._transport.call(peer, DIAL_BACK, encode(DialBack(token, host)), ROUTE_SECONDS)
            except MeshinferError as error:
                raise PeerLost(f"it cannot dial back ({error.what})") from error
            stream = await arrival.receive()
        with suppress(OSError):
            self.packet_limits.apply(stream.socket, stream.socket.getpeername()[0])
        return stream

    async def _through(self, relay: NodeId, peer: NodeId) -> trio.SocketStream:
        token = secrets.token_bytes(TOKEN_BYTES)
        try:
            await self._transport.call(relay, RELAY, encode(RelayTo(token, peer)), ROUTE_SECONDS)
            stream = await self._connect(relay)
            await greet(stream, token)
        except MeshinferError as error:
            raise PeerLost(f"{self._directory.called(relay)} cannot relay ({error.what})") from error
        return stream

    # --- for this node's processes --------------------------------------------------------------

    async def _serve_process(self, process: trio.SocketStream) -> None:
        with trio.move_on_after(ROUTE_SECONDS + HANDSHAKE_SECONDS) as limit, suppress(MeshinferError, *_BROKEN):
            request = decode(RouteRequest, await receive_message(process, MAX_ROUTE_BYTES) or b"")
            if not hmac.compare_digest(request.ticket.secret, self._secret):
                return
            if not request.moves:
                await self._hand_over(process, request)
                return
            limit.deadline = math.inf
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._hand_over_other_path, process, request)
                with suppress(*_BROKEN):
                    # Wait until the process has its copy of the socket, or its channel has closed.
                    await process.receive_some(1)
                nursery.cancel_scope.cancel()

    async def _hand_over_other_path(self, process: trio.SocketStream, request: RouteRequest) -> None:
        peer = request.ticket.peer
        stream = await self._await_other_path(peer, request.host.partition("%")[0])
        if self._routes.get(peer, DIRECT).relay:
            del self._routes[peer]
        with suppress(*_BROKEN), stream.socket, duplicate(stream.socket) as connection:
            await send_message(process, encode(RouteReply()), connection, request.pid)
            await trio.sleep_forever()

    async def _await_other_path(self, peer: NodeId, present: str) -> trio.SocketStream:
        """Wait until the link to `peer` changes an address or its packet size, then connect over the new path.

        `present` is the remote address that the channel currently uses.
        """
        own, packet_bytes, failures = own_host_towards(present), self.packet_limits.of(present), 0
        while True:
            with move_on_at_tick(MOVE_POLL_SECONDS):
                await self._open_channels.park()
            host = (self.host_in_use(peer) or "").partition("%")[0]
            is_resized = self.packet_limits.of(present) != packet_bytes
            if host and (host != present or is_resized or own_host_towards(host) not in {own, ""}):
                with suppress(PeerLost):
                    return await self._connect_at(peer, host)
                await trio.sleep(min(failures, MOVE_RETRY_SECONDS))
                failures += 1

    async def _hand_over(self, process: trio.SocketStream, request: RouteRequest) -> None:
        peer, is_exact = request.ticket.peer, request.ticket.is_exact
        connect = self._connect_at if is_exact else partial(self._connect, may_relay=True)
        try:
            stream = await connect(peer, request.host)
        except PeerLost as error:
            failure = f"no route to {self._directory.called(peer)}: {error.what}"[:400]
            await send_message(process, encode(RouteReply(failure, peer in self._transport.peers())))
            return
        if request.timed_out and not is_exact:
            self._skips_until[peer] = trio.current_time() + SKIP_SECONDS
        with stream.socket, duplicate(stream.socket) as connection:
            await send_message(process, encode(RouteReply()), connection, request.pid)
            await process.receive_some(1)  # wait until the process has its copy of the socket

    # --- for other members ----------------------------------------------------------------------

    async def _on_dial_back(self, caller: NodeId, payload: bytes) -> bytes:
        request = decode(DialBack, payload, MAX_ROUTE_BYTES)
        _, stream = await _race(self._dials(self._directory.addresses(caller, request.host), request.token))
        self._transport.accept(stream)
        return b""

    async def _on_relay(self, _caller: NodeId, payload: bytes) -> bytes:
        request = decode(RelayTo, payload, MAX_ROUTE_BYTES)
        if not self._address or request.target not in self._transport.peers():
            raise Refused(f"it is not connected to {self._directory.called(request.target)}")
        await self._nursery.start(self._relay_once, request)
        return b""

    async def _relay_once(self, request: RelayTo, *, task_status: TaskStatus[None]) -> None:
        onward = await self._connect(request.target)
        with onward.socket, self._shared_port.expecting(request.token) as arrival:
            task_status.started()
            with trio.move_on_after(HANDSHAKE_SECONDS):
                async with await arrival.receive() as inbound:
                    await self._relay.splice(inbound, onward)


class _RelayProcess:
    """The agent's end of `transport.relay`, which it starts when needed."""

    def __init__(self, nursery: trio.Nursery) -> None:
        self._nursery = nursery
        self._lock = trio.Lock()
        self._child: tuple[int, trio.SocketStream] | None = None

    async def splice(self, one: trio.SocketStream, other: trio.SocketStream) -> None:
        """Hand duplicates of both sockets to the relay process.

        On failure, the remote peers see their connections close.
        """
        with suppress(OSError), duplicate(one.socket) as first, duplicate(other.socket) as second:
            keep_alive(first.setsockopt)
            keep_alive(second.setsockopt)
            async with self._lock:
                # Retry once, because the relay process may have exited while idle.
                if not await self._pass(first, second):
                    await self._pass(first, second)

    async def _pass(self, *connections: socket.socket) -> bool:
        child = self._child or await self._nursery.start(self._run)
        assert child is not None
        (pid, control), self._child = child, None
        # Shield from cancellation: after receiving half a pair, the relay would splice the wrong connections.
        with trio.move_on_after(HANDSHAKE_SECONDS, shield=True), suppress(*_BROKEN):
            for connection in connections:
                await send_message(control, b"", connection, pid)
            if await receive_message(control, 0) is not None:
                self._child = child
                return True
        control.socket.close()
        return False

    async def _run(self, *, task_status: TaskStatus[tuple[int, trio.SocketStream]]) -> None:
        command = module_command("meshinfer.transport.relay", SOCKET_ARGUMENT)
        process, (control,) = await start_child(command, sockets=1, stdout=DEVNULL, cwd=tempfile.gettempdir())
        try:
            task_status.started((process.pid, control))
            await process.wait()
        finally:
            control.socket.close()
            await kill_child(process)


async def _race(attempts: Sequence[_Attempt]) -> tuple[Route, trio.SocketStream]:
    """Return the first connection that opens.

    Each attempt starts after its delay, or once all earlier attempts fail.

    Raises:
        PeerLost: none has opened within `ROUTE_SECONDS`.
    """
    opened: list[tuple[Route, trio.SocketStream]] = []
    failures: dict[Route, str] = {}
    began = trio.current_time()

    async def run(attempt: _Attempt, failed: trio.Event) -> None:
        try:
            opened.append((attempt.route, await attempt.connect()))
            nursery.cancel_scope.cancel()
        except PeerLost as error:
            failures.setdefault(attempt.route, error.what)
            failed.set()

    try:
        async with trio.open_nursery() as nursery:
            nursery.cancel_scope.deadline = began + ROUTE_SECONDS
            earlier: list[trio.Event] = []
            for attempt in sorted(attempts, key=lambda attempt: attempt.after_seconds):
                with trio.move_on_at(began + attempt.after_seconds):
                    for failed in earlier:
                        await failed.wait()
                earlier.append(trio.Event())
                nursery.start_soon(run, attempt, earlier[-1])
        if not opened:
            raise PeerLost(", and ".join(failures.values()) or "no address answers")
        return opened.pop(0)
    finally:
        for _, surplus in opened:
            surplus.socket.close()
