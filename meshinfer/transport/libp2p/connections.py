"""Opens, admits, monitors and closes connections, so that libp2p's swarm only sees connections to members.

This package listens and dials itself and hands finished connections to the swarm:

    TCP → multistream → Noise → membership proof → Yamux → swarm

**Why not the swarm?** Its own listening and dialling have these defects (0.8.1, measured):

- It leaks a slot per inbound connection and refuses all new ones after 250.
- It dials only one address of a peer, needs the peer's id in advance, and sleeps 250 ms after success.
- It silently shares its port with a second agent.
- 260 slow clients lock all other peers out.

**Limits before admission.** All steps together have a deadline of 5 s, and a peer may send 16 KiB before its proof is
accepted. At most 32 connections from one host and 256 in all may be pending; a further one replaces the oldest. A
member's handshake takes 10 ms, so it gets through however many slow clients there are. The proof cannot be bypassed:
`Admission` overrides `upgrade_security` of libp2p's upgrader, and the swarm has no transport of its own.

**Dead peers.** A stopped process or a laptop that left the network does not close its sockets. So a connection on which
nothing arrived for a while is pinged, and closed if nothing arrives within 2 s. Any received data counts, so peers that
gossip need no ping. The library's own monitor is not used, because it pings every connection in turn, so one dead
connection delays the check of the next. Closing starts with the socket, because libp2p's own close waits for a lock
that a blocked writer may hold.
"""

from __future__ import annotations

import logging
import secrets
import struct
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Literal

import trio
from libp2p.abc import IMuxedConn, IRawConnection, ISecureConn
from libp2p.io.exceptions import ConnectionClosedError, IOException
from libp2p.io.trio import TrioTCPStream
from libp2p.network.connection.raw_connection import RawConnection
from libp2p.network.connection.swarm_connection import SwarmConn
from libp2p.network.health.ping_probe import ping_connection
from libp2p.network.swarm import Swarm
from libp2p.peer.id import ID
from libp2p.transport.exceptions import SecurityUpgradeFailure
from libp2p.transport.upgrader import TransportUpgrader

from meshinfer.base.errors import BadInput, PeerLost
from meshinfer.base.ids import NodeId
from meshinfer.base.ticks import move_on_at_tick, own_dormancy
from meshinfer.base.timeouts import Timeouts
from meshinfer.system.network.async_sockets import open_tcp_listeners
from meshinfer.transport.addresses import WILDCARDS, with_scopes
from meshinfer.transport.calls import read_exactly
from meshinfer.transport.host_names import HostNames
from meshinfer.transport.keyring import Keyring
from meshinfer.transport.libp2p.identity import node_id_of
from meshinfer.transport.membership_proof import NotProved, OtherProtocol, WasRemoved, prove_membership
from meshinfer.transport.mesh_key import MeshKey
from meshinfer.transport.packet_limits import PacketLimits
from meshinfer.transport.shared_port import SharedPort

log = logging.getLogger(__name__)

_HEAD_START_SECONDS = 0.25
"""The delay before the next IP address of a host is dialled in parallel (Happy Eyeballs, RFC 8305).

Raising it slows down dials whose first address is dead.
"""
UPGRADE_SECONDS = 5.0
"""Time limit for a new connection's handshakes and membership proof, which take 6 round trips (10 ms on loopback).
Raising it lets slow clients block other new connections for longer.
"""
UPGRADE_ROUND_TRIPS = 10
"""Round trips allowed for the handshake: the six that it needs, plus a margin for retransmissions."""
STRANGER_BYTES = 16 * 1024
"""Bytes that a peer may send before it has proved its membership. All handshakes together take less than 600."""
PENDING_PER_HOST, PENDING = 32, 256
"""Maximum numbers of inbound connections that have not proved their membership yet: per remote host, and in total."""
CONNECTIONS_PER_PEER = 3
"""Maximum connections to one peer: two from simultaneous dials, plus a replacement for one that is dying."""
SPARE_PING_FACTOR = 10
"""Factor by which older connections to a peer are pinged less often than the newest, which carries the calls. Two nodes
that dialled each other at once keep both connections."""
LARGEST_READ = 64 * 1024
_LOGGED_STRANGERS = 256
_OWN_HELLO = struct.Struct(">16sH")


class CountedTcp(TrioTCPStream):
    """A TCP connection that counts received bytes, and limits them until its peer is admitted.

    Once the peer is admitted, reads are buffered: Noise reads the length of each message separately, which was half of
    all reads between idle nodes. Before that, no more is read than was asked for.
    """

    def __init__(self, stream: trio.SocketStream) -> None:
        super().__init__(stream)
        self.host, self.port = remote_address(stream.socket.getpeername())
        self.own_host = stream.socket.getsockname()[0]
        self.relay: NodeId | None = None
        """The member that relays this connection, if any. In that case `host` is the relay's address."""
        self.packet_bytes = 0
        """The maximum packet size towards `host` when the connection opened, or 0 (`transport.packet_limits`)."""
        self.bytes_read = 0
        self._trusted = False
        self._read_ahead = bytearray()
        """Received bytes that were not asked for yet; less than `LARGEST_READ`."""

    def trust(self) -> None:
        """Remove the byte limit, because the peer has proved its membership."""
        self._trusted = True

    async def read(self, n: int | None = None) -> bytes:
        # Cap the read size. libp2p passes on lengths of up to 2 GiB that the peer claims, and `receive_some` would
        # allocate them.
        wanted = min(LARGEST_READ if n is None else n, LARGEST_READ)
        if not self._read_ahead:
            received = await super().read(LARGEST_READ if self._trusted and wanted else wanted)
            self.bytes_read += len(received)
            if self.bytes_read > STRANGER_BYTES and not self._trusted:
                raise ConnectionClosedError(f"more than {STRANGER_BYTES} bytes before the membership proof")
            if len(received) <= wanted:
                return received
            self._read_ahead += received
        taken = bytes(self._read_ahead[:wanted])
        del self._read_ahead[:wanted]
        return taken

    def get_remote_address(self) -> tuple[str, int]:
        return self.host, self.port

    async def abort(self) -> None:
        """Close the socket at once. Readers see the end of the stream, and libp2p then cleans up by itself."""
        await trio.aclose_forcefully(self.stream)


@dataclass(slots=True)
class MemberConnection:
    """A libp2p connection whose peer has proved that it belongs to the mesh."""

    peer: ID
    tcp: CountedTcp
    swarm_conn: SwarmConn


class Admission(TransportUpgrader):
    """libp2p's connection upgrader, with the membership proof directly after Noise."""

    def __init__(
        self,
        *,
        own_id: ID,
        key: MeshKey,
        security: dict,  # pyright: ignore[reportMissingTypeArgument]
        muxers: dict,  # pyright: ignore[reportMissingTypeArgument]
        listening_port: Callable[[], int],
        on_key_copied: Callable[[str, int], None],
        keyring: Keyring | None = None,
    ) -> None:
        """`on_key_copied` is called with host and port of another process that holds this node's identity key.

        If the mesh key can change, pass `keyring`, which overrides `key`.
        """
        super().__init__(security, muxers)
        self._own_id, self._keyring = own_id, keyring or Keyring(key)
        self._listening_port, self._on_key_copied = listening_port, on_key_copied
        self._start = secrets.token_bytes(16)
        self._logged: set[ID] = set()

    async def upgrade_security(
        self, raw_conn: IRawConnection, is_initiator: bool, peer_id: ID | None = None
    ) -> ISecureConn:
        """Run Noise, then the membership proof. A dialler may pass `peer_id` None to accept any member.

        Raises:
            SecurityUpgradeFailure: the peer is not a member, or not `peer_id`; the text says which.
        """
        if is_initiator:
            secure = await self.security_multistream.secure_outbound(raw_conn, peer_id)  # pyright: ignore[reportArgumentType]
        else:
            secure = await self.security_multistream.secure_inbound(raw_conn)
        remote = secure.get_remote_peer()
        if remote == self._own_id:
            raise SecurityUpgradeFailure(await self._identify_key_holder(secure, raw_conn))
        if peer_id is not None and remote != peer_id:
            raise SecurityUpgradeFailure(f"it is node {remote}")
        role: Literal["dialler", "acceptor"] = "dialler" if is_initiator else "acceptor"
        node, ids = node_id_of(remote), (self._own_id.to_bytes(), remote.to_bytes())
        (key, *earlier), is_removed = self._keyring.keys_for(node), node in self._keyring.removed
        try:
            proved = await prove_membership(secure, key, role, *ids, earlier, is_removed=is_removed)
        except NotProved as refusal:
            if isinstance(refusal, OtherProtocol):
                self._keyring.on_other_protocol(node, refusal.version)
            if isinstance(refusal, WasRemoved):
                self._keyring.rejected(node, has_current_key=refusal.has_current_key)
            elif not (is_removed or (isinstance(refusal, OtherProtocol) and node in self._keyring.members)):
                self._log_once(remote, raw_conn, refusal)
            raise SecurityUpgradeFailure(str(refusal)) from refusal
        except IOException as error:
            raise SecurityUpgradeFailure("it hung up before it had proved its membership") from error
        if not self._keyring.admits(node, proved):
            raise SecurityUpgradeFailure("the mesh key has changed during the handshake")
        self._keyring.on_proof(node, proved)
        return secure

    async def _identify_key_holder(self, secure: ISecureConn, raw_conn: IRawConnection) -> str:
        """Determine whether a peer with this node's identity is this very process, or another with a copied key.

        Both ends send their listening port and a random number drawn at process start. Returns the reason for refusing
        the connection.
        """
        itself = "it is this node itself"
        try:
            await secure.write(_OWN_HELLO.pack(self._start, self._listening_port()))
            start, port = _OWN_HELLO.unpack(await read_exactly(secure, _OWN_HELLO.size))
        except IOException, EOFError:
            return itself  # The other end disconnected before sending its random number.
        if start == self._start:
            return itself
        address = raw_conn.get_remote_address()
        self._on_key_copied(address[0] if address else "", port)
        return "another agent runs there with this node's key"

    def _log_once(self, stranger: ID, raw_conn: IRawConnection, refusal: NotProved) -> None:
        # Log only a limited number of non-members: anyone can create new identities and so flood the log.
        if stranger not in self._logged and len(self._logged) < _LOGGED_STRANGERS:
            self._logged.add(stranger)
            address = raw_conn.get_remote_address()
            log.warning(
                "refused node %s at %s: %s (mesh %s)",
                stranger,
                address[0] if address else "an unknown address",
                refusal,
                self._keyring.current.mesh_id,
            )


class Connections:
    """Upgrades sockets to authenticated libp2p connections, and monitors them until they end."""

    def __init__(
        self,
        swarm: Swarm,
        admission: Admission,
        *,
        silence_seconds: float,
        ping_timeout_seconds: float,
        shared_port: SharedPort | None = None,
        is_asleep: Callable[[], bool] = lambda: False,
        has_calls: Callable[[SwarmConn], bool] = lambda _conn: True,
    ) -> None:
        self._has_calls = has_calls
        self._swarm, self._admission, self._is_asleep = swarm, admission, is_asleep
        self._shared_port = shared_port or SharedPort()
        self._silence_seconds, self._ping_timeout_seconds = silence_seconds, ping_timeout_seconds
        self._links: dict[IMuxedConn, CountedTcp] = {}
        """The open connections whose peer has proved its membership."""
        self._pending: dict[trio.CancelScope, str] = {}
        """Inbound connections that have not proved their membership yet, oldest first, with their remote host."""
        self._names = HostNames()
        self.strangers_refused = 0
        self.timeouts = Timeouts()

    def is_member(self, muxed_conn: object) -> bool:
        return muxed_conn in self._links

    def of(self, peer: ID) -> list[MemberConnection]:
        """Open connections to `peer`, oldest first."""
        return [
            MemberConnection(peer, self._links[conn.muxed_conn], conn)
            for conn in self._swarm.get_connections(peer)
            if isinstance(conn, SwarmConn) and not conn.is_closed and conn.muxed_conn in self._links
        ]

    async def accept(self, stream: trio.SocketStream) -> None:
        """Handle an inbound connection until it ends. Never raises, so that no client can stop the listener."""
        if self._is_asleep():
            await trio.aclose_forcefully(stream)
            return
        try:
            tcp = CountedTcp(stream)
        except OSError:
            return  # the client has already disconnected
        muxed_conn: IMuxedConn | None = None
        with self._pending_slot(tcp.host):
            try:
                with trio.fail_after(self.timeouts.of_handshake(UPGRADE_SECONDS)):
                    is_done, tcp.relay = await self._shared_port.answer_greetings(stream)
                    if not is_done:
                        self._shared_port.packet_limits.apply(stream.socket, tcp.host)
                    if is_done or await self._shared_port.pass_on(stream.socket):
                        await tcp.abort()  # the socket was handed on or is finished; close only our copy
                        return
                muxed_conn = await self._upgrade(tcp, is_initiator=False, expected=None)
            except Exception as error:  # noqa: BLE001 - unauthenticated input is parsed by five layers, which may raise anything
                log.debug("inbound from %s refused: %r", tcp.host, error)
        if muxed_conn is None:
            self.strangers_refused += 1
            await tcp.abort()
            return
        link = await self._register(muxed_conn, tcp, "inbound")
        if link is not None:
            await self.watch(link)

    async def dial(
        self, host: str, port: int, expected: ID | None, limit: trio.CancelScope | None = None
    ) -> MemberConnection:
        """Open a connection to `host`:`port`. The caller sets the deadline and must run `watch` on the result.

        `limit` is the caller's cancel scope. Its deadline is extended for the handshake, in proportion to the time that
        the TCP connection took to open.

        Raises:
            PeerLost: nothing answers there, or the node is not a member or not `expected`.
        """
        try:
            addresses = await self._names.addresses(host)
            begun = trio.current_time()
            stream = await _open_tcp(addresses, port, self._shared_port.packet_limits)
            if limit is not None:
                seconds = min(UPGRADE_SECONDS, UPGRADE_ROUND_TRIPS * (trio.current_time() - begun))
                limit.deadline += self.timeouts.of_handshake(seconds)
        except OSError as error:
            raise PeerLost(
                f"nobody answers at {host}:{port}: {error}",
                do="check that an agent runs there and no firewall is between",
            ) from error
        return await self.open_over(stream, f"{host}:{port}", expected)

    async def open_over(
        self, stream: trio.SocketStream, place: str, expected: ID | None, relay: NodeId | None = None
    ) -> MemberConnection:
        """Like `dial`, but over a connected socket. `place` describes the remote end in error messages."""
        if self._is_asleep():
            await trio.aclose_forcefully(stream)
            raise PeerLost("this laptop is asleep", do="open its lid")
        try:
            tcp = CountedTcp(stream)
        except OSError as error:
            await trio.aclose_forcefully(stream)
            raise PeerLost(f"nobody answers at {place}: it closed the connection at once", do="try again") from error
        tcp.relay = relay
        try:
            muxed_conn = await self._upgrade(tcp, is_initiator=True, expected=expected)
        except BaseException as error:
            await tcp.abort()
            if isinstance(error, Exception):
                raise PeerLost(
                    f"no member of this mesh at {place}: {error or type(error).__name__}",
                    expected=f"node {expected}" if expected else "a node that knows this mesh's key",
                ) from error
            raise
        link = await self._register(muxed_conn, tcp, "outbound")
        if link is None:
            raise PeerLost(f"{place} closed the connection as soon as it was open", do="try again")
        return link

    async def watch(self, link: MemberConnection) -> None:
        """Monitor `link` until it ends or its peer does not answer a ping, then close it."""
        conn = link.swarm_conn
        try:
            while not conn.is_closed:
                bytes_before = link.tcp.bytes_read
                is_newest = self.of(link.peer)[-1:] == [link]
                if is_newest and own_dormancy().is_dormant:  # in an idle mesh, peers send only every few seconds
                    with move_on_at_tick(self._silence_seconds):
                        await conn.event_closed.wait()
                for _ in range(1 if is_newest else SPARE_PING_FACTOR):
                    with trio.move_on_after(self._silence_seconds):
                        await conn.event_closed.wait()
                    if self._is_on_former_path(link):
                        break
                if self._is_on_former_path(link) and not self._has_calls(conn):
                    break  # Close the obsolete connection, because gossip switches to the new one only after that.
                if link.tcp.relay and not is_newest and any(not each.tcp.relay for each in self.of(link.peer)[-1:]):
                    break  # A direct connection has replaced this relayed one, whose calls have had time to finish.
                if link.tcp.bytes_read > bytes_before or conn.is_closed:
                    continue
                await ping_connection(conn, ping_timeout=self.timeouts.extended(self._ping_timeout_seconds))
                if link.tcp.bytes_read == bytes_before and not conn.is_closed:
                    log.info("node %s does not answer: connection closed", link.peer)
                    break
        finally:
            await self.close(link)

    def _is_on_former_path(self, link: MemberConnection) -> bool:
        """Whether `link` is obsolete, because calls to its peer have moved to a connection with other IP addresses.

        A changed packet size limit counts as a change of address. Always False for relayed connections and within one
        machine.
        """
        old, newest = link.tcp, (self.of(link.peer) or [link])[-1]
        if old.relay or newest.tcp.relay or old.host == old.own_host:
            return False
        paths = {(tcp.host, tcp.own_host, tcp.packet_bytes) for tcp in (old, newest.tcp)}
        return len(paths) > 1 and self._has_calls(newest.swarm_conn)

    async def close(self, link: MemberConnection) -> None:
        """Close a connection at once, even while it is in use."""
        with trio.move_on_after(1, shield=True):
            await link.tcp.abort()
            await link.swarm_conn.close()
        self._links.pop(link.swarm_conn.muxed_conn, None)

    async def close_all(self) -> None:
        async with trio.open_nursery() as nursery:
            for peer in list(self._swarm.connections):
                for link in self.of(peer):
                    nursery.start_soon(self.close, link)

    async def _upgrade(self, tcp: CountedTcp, *, is_initiator: bool, expected: ID | None) -> IMuxedConn:
        tcp.packet_bytes = self._shared_port.packet_limits.of(tcp.host)
        with trio.fail_after(self.timeouts.of_handshake(UPGRADE_SECONDS)):
            raw_conn = RawConnection(tcp, is_initiator)
            secure = await self._admission.upgrade_security(raw_conn, is_initiator, expected)
            tcp.trust()
            return await self._admission.upgrade_connection(secure, secure.get_remote_peer())

    async def _register(
        self, muxed_conn: IMuxedConn, tcp: CountedTcp, direction: Literal["inbound", "outbound"]
    ) -> MemberConnection | None:
        """Add the connection to the swarm, which notifies its listeners. None if it broke in the meantime."""
        self._links[muxed_conn] = tcp
        conn: SwarmConn | None = None
        # Shielded from the caller's deadline, because the swarm would keep a partly added connection.
        with trio.move_on_after(UPGRADE_SECONDS, shield=True):
            try:
                conn = await self._swarm.add_conn(muxed_conn, direction)
            except Exception as error:  # noqa: BLE001 - the peer disconnected while it was being added
                log.debug("%s connection to %s lost at once: %r", direction, muxed_conn.peer_id, error)
        if conn is None:
            self._links.pop(muxed_conn, None)
            await tcp.abort()
            return None
        link = MemberConnection(muxed_conn.peer_id, tcp, conn)
        for surplus in self.of(link.peer)[:-CONNECTIONS_PER_PEER]:
            await self.close(surplus)
        return link

    @contextmanager
    def _pending_slot(self, host: str) -> Generator[None]:
        """Count a connection from `host` as pending. If there are too many, cancel the oldest one."""
        pending = [(scope, other) for scope, other in self._pending.items() if not scope.cancel_called]
        same_host = [scope for scope, other in pending if other == host]
        if len(same_host) >= PENDING_PER_HOST:
            same_host[0].cancel()
        elif len(pending) >= PENDING:
            pending[0][0].cancel()
        with trio.CancelScope() as scope:
            self._pending[scope] = host
            try:
                yield
            finally:
                del self._pending[scope]


def remote_address(name: tuple[str, int] | tuple[str, int, int, int]) -> tuple[str, int]:
    """The host and port of a socket address. An IPv6 link-local host includes its scope, which is needed to dial it."""
    scope = name[3] if len(name) == 4 else 0
    return (f"{name[0]}%{scope}" if scope and "%" not in name[0] else name[0]), name[1]


async def _open_tcp(addresses: Sequence[str], port: int, limits: PacketLimits) -> trio.SocketStream:
    """Connect to whichever of a host's IP addresses responds first. A link-local address is tried on each interface.

    Raises:
        OSError: nothing answers.
    """
    if len(only := [scoped for address in addresses for scoped in with_scopes(address)]) == 1:
        return await limits.connect(only[0], port)
    opened: list[trio.SocketStream] = []
    errors: list[OSError] = []

    async def attempt(scoped: str, failed: trio.Event) -> None:
        try:
            opened.append(await limits.connect(scoped, port))
            nursery.cancel_scope.cancel()
        except OSError as error:
            errors.append(error)
            failed.set()

    async with trio.open_nursery() as nursery:
        for address in addresses:
            failed = trio.Event()
            for scoped in with_scopes(address):
                nursery.start_soon(attempt, scoped, failed)
            with trio.move_on_after(_HEAD_START_SECONDS):
                await failed.wait()
    for surplus in opened[1:]:
        await trio.aclose_forcefully(surplus)
    if not opened:
        await trio.lowlevel.checkpoint_if_cancelled()
        raise errors[0]
    return opened[0]


async def open_listeners(host: str, port: int) -> Sequence[trio.SocketListener]:
    """Listen on `host`. For 0.0.0.0 and :: this means every interface, over IPv4 and IPv6, with the same port.

    Raises:
        BadInput: the port is in use, or `host` is not an address of this machine.
    """
    is_wildcard = host in WILDCARDS
    try:
        listeners = await open_tcp_listeners("0.0.0.0" if is_wildcard else host, port)  # noqa: S104 - as the caller asked
    except OSError as error:
        raise BadInput(
            f"cannot listen on {host} port {port}: {error.strerror or error}",
            expected="an address of this machine with a free port",
            do="stop what uses that port, or choose another; port 0 takes any free one",
        ) from error
    if is_wildcard:
        bound_port = listeners[0].socket.getsockname()[1]
        try:
            listeners += await open_tcp_listeners("::", bound_port)
        except OSError as error:
            log.debug("not listening over IPv6: %s", error)
    return listeners


def listening_on(listeners: Sequence[trio.SocketListener]) -> tuple[tuple[str, ...], int]:
    """The hosts and the common port of `listeners`."""
    names = [listener.socket.getsockname() for listener in listeners]
    return tuple(name[0] for name in names), int(names[0][1])
