"""Accepts TLS channels on the agent's own port, because many firewalls allow only that port.

Runners, probes and file transfers listen on ports of their own, where no busy agent delays a connection. A dialler that
cannot reach such a port dials the agent's port, and identifies the target process by its TLS server name (SNI). The
agent peeks at that name without consuming a byte, and passes the whole socket on:

    dialler ── TLS hello for 3f2a….meshinfer ──▶ agent ── the socket ──▶ runner

So the agent still handles no activation, and the two ends do the same handshake as on the process's own port. libp2p
connections are distinguished by their first byte.

A connection of `transport.router` begins with a *greeting*: the first half of a token, which the acceptor answers with
the second. If the token is the node's own, the connection is then handled like a new one. If it is a one-time token,
the connection is handed to the task that awaits it. A greeting can also ask for an echo, which shows whether packets of
some size get through (`echoes`).
"""

from __future__ import annotations

import contextlib
import hmac
import secrets
import socket
import struct
from collections.abc import Awaitable, Callable, Generator

import trio

from meshinfer.base.errors import PeerLost, Refused
from meshinfer.base.ids import NodeId
from meshinfer.system.network.sockets import segment_bytes
from meshinfer.transport.certificates import server_name
from meshinfer.transport.dialling import ANSWER_SECONDS, RELAYED_ANSWER_SECONDS
from meshinfer.transport.packet_limits import PacketLimits

Take = Callable[[socket.socket], Awaitable[None]]
"""A callback that takes ownership of an accepted socket."""

TOKEN_BYTES = 32
_HALF = TOKEN_BYTES // 2
_GREETS = b"\x00"
_GREETING = struct.Struct(f">c{_HALF}s64s")
"""Layout of a routed connection's first message: the byte `_GREETS`, half a token, and the relay's node id, if any."""
_ECHO = b"*"
"""Marks a greeting as a packet size test. It replaces the relay's id, and is followed by the bytes per echoed packet.

The acceptor confirms the test by sending its half of the token reversed.
"""
_ECHO_BYTES = 9000
"""Total bytes that a packet size test echoes, whatever the packet size. They fill one jumbo frame."""
_ECHO_SECONDS = 4.5
"""The acceptor's time limit for a packet size test. It must end before the 5 s within which a dialler must authenticate."""
_TCP_OPTIONS_BYTES = 12
_TLS_HANDSHAKE, _CLIENT_HELLO, _SERVER_NAME = 0x16, 1, 0
_LONGEST_HELLO = 8 * 1024
"""Size limit for a TLS ClientHello. Python's take 0.3 KB, or 1.8 KB with post-quantum keys."""
_POLL_SECONDS = 0.01
"""Poll interval while a TLS ClientHello has arrived only in part."""


class SharedPort:
    """Passes connections that arrive at the agent's port to local processes, by TLS server name."""

    def __init__(self) -> None:
        self._takers: dict[str, Take] = {}
        self._expected: dict[bytes, tuple[bytes, trio.MemorySendChannel[trio.SocketStream]]] = {}
        """Maps the first half of a one-time token to its second half and the channel that awaits the connection."""
        self.own_token = b""
        self.packet_limits = PacketLimits()
        """The packet size limits for all connections that the agent opens or accepts."""

    def open(self, certificate_der: bytes, take: Take) -> None:
        """From now on, `take` gets the connections for the process with this certificate."""
        self._takers[server_name(certificate_der)] = take

    def close(self, certificate_der: bytes) -> None:
        self._takers.pop(server_name(certificate_der), None)

    @contextlib.contextmanager
    def expecting(self, token: bytes) -> Generator[trio.MemoryReceiveChannel[trio.SocketStream]]:
        """Yield a trio channel that receives the first inbound connection that presents the one-time `token`."""
        send, arrival = trio.open_memory_channel[trio.SocketStream](1)
        self._expected[token[:_HALF]] = token[_HALF:], send
        try:
            yield arrival
        finally:
            self._expected.pop(token[:_HALF], None)
            with arrival, contextlib.suppress(trio.WouldBlock):
                arrival.receive_nowait().socket.close()

    async def answer_greetings(self, stream: trio.SocketStream) -> tuple[bool, NodeId | None]:
        """Answer the token exchanges (greetings) with which a routed connection begins. The caller sets the deadline.

        Returns:
            (done, relaying node or None). If done is True, the caller only has to close its socket.

        Raises:
            Refused: the token is unknown.
        """
        relay, is_greeted = None, False
        while (first := await stream.socket.recv(1, socket.MSG_PEEK)) == _GREETS:
            _, token_prefix, named = _GREETING.unpack(await _receive(stream, _GREETING.size))
            if token_prefix in self._expected:
                answer, waiting = self._expected.pop(token_prefix)
                await stream.send_all(answer)
                if waiting.statistics().open_receive_channels:
                    waiting.send_nowait(trio.SocketStream(stream.socket.dup()))
                return True, None
            if not hmac.compare_digest(token_prefix, self.own_token[:_HALF]):
                raise Refused("unknown token")
            named = named.rstrip(b"\0")
            if named.startswith(_ECHO) and named[1:].isdigit() and 0 < int(named[1:]) <= _ECHO_BYTES:
                await stream.send_all(self.own_token[_HALF:][::-1])
                await _echo(stream, int(named[1:]))
                return True, None
            await stream.send_all(self.own_token[_HALF:])
            relay, is_greeted = NodeId(named.decode()) if named.isalnum() else None, True
        # A dialler closes the connection straight after its greeting if another route was faster.
        return is_greeted and not first, relay

    async def pass_on(self, connection: trio.socket.SocketType) -> bool:
        """Hand a connection that begins with a TLS ClientHello to the local process that its server name identifies.

        Returns:
            False if it begins with something else. Nothing was read from it then.

        Raises:
            Refused: there is no such process here.
        """
        name = await _name_asked_for(connection)
        if name is None:
            return False
        if name not in self._takers:
            raise Refused(f"no process {name!r} here")
        # Pass a duplicate, so that the caller can close its own socket without ending the connection.
        with contextlib.suppress(OSError, trio.BrokenResourceError, trio.ClosedResourceError):
            await self._takers[name](duplicate(connection))
        return True


def duplicate(connection: trio.socket.SocketType) -> socket.socket:
    """A copy of the socket that can be passed to a thread or a process."""
    return socket.fromfd(connection.fileno(), connection.family, connection.type)


async def greet(stream: trio.SocketStream, token: bytes, relay: str = "") -> None:
    """Exchange the halves of `token` with an agent's port. On failure, close `stream` and raise PeerLost."""
    is_answered, seconds = False, RELAYED_ANSWER_SECONDS if relay else ANSWER_SECONDS
    try:
        with trio.move_on_after(seconds), contextlib.suppress(trio.BrokenResourceError, PeerLost):
            await stream.send_all(_GREETING.pack(_GREETS, token[:_HALF], relay.encode()))
            is_answered = hmac.compare_digest(await _receive(stream, _HALF), token[_HALF:])
    finally:
        if not is_answered:
            stream.socket.close()
    if not is_answered:
        raise PeerLost("the greeting was not answered")


async def echoes(stream: trio.SocketStream, token: bytes, packet_bytes: int) -> bool | None:
    """Whether packets of this size pass in both directions; 0 means full size. `stream` leads to an agent's port.

    Each write waits for the echo of the previous one, so it travels as one packet without any socket option.

    Returns:
        False if the agent has answered the greeting, and then the connection has stalled. None if nothing was learnt.
    """
    size = segment_bytes(packet_bytes, stream.socket.family) - _TCP_OPTIONS_BYTES if packet_bytes else _ECHO_BYTES
    with contextlib.suppress(trio.BrokenResourceError, trio.TooSlowError, PeerLost):
        with trio.fail_after(ANSWER_SECONDS):
            await stream.send_all(_GREETING.pack(_GREETS, token[:_HALF], _ECHO + b"%d" % size))
            if not hmac.compare_digest(await _receive(stream, _HALF), token[_HALF:][::-1]):
                return None
        for _ in range(0, _ECHO_BYTES, size):
            with trio.move_on_after(ANSWER_SECONDS) as limit:
                await stream.send_all(secrets.token_bytes(size))  # random, because a VPN may compress
                await _receive(stream, size)
            if limit.cancelled_caught:
                return False
        return True
    return None


async def _echo(stream: trio.SocketStream, size: int) -> None:
    with trio.move_on_after(_ECHO_SECONDS), contextlib.suppress(trio.BrokenResourceError, PeerLost):
        for _ in range(0, _ECHO_BYTES, size):
            await stream.send_all(await _receive(stream, size))


async def _receive(stream: trio.SocketStream, count: int) -> bytes:
    data = b""
    while len(data) < count:
        if not (more := await stream.receive_some(count - len(data))):
            raise PeerLost("the connection was closed during a greeting")
        data += more
    return data


async def _name_asked_for(connection: trio.socket.SocketType) -> str | None:
    """The server name in a TLS hello, "" if it has none; None if the connection begins with something else."""
    wanted = 1
    while True:
        data = await connection.recv(max(wanted, 5), socket.MSG_PEEK)
        if not data or data[0] != _TLS_HANDSHAKE:
            return None
        if len(data) >= 5:
            wanted = 5 + int.from_bytes(data[3:5], "big")
            if wanted > _LONGEST_HELLO:
                return ""
            data = await connection.recv(wanted, socket.MSG_PEEK)
            if len(data) == wanted:
                return name_in(data)
        await trio.sleep(_POLL_SECONDS)


def name_in(hello: bytes) -> str:
    """The server name in a TLS record with a client's hello; "" if there is none or the record is malformed."""
    try:
        if hello[5] != _CLIENT_HELLO:
            return ""
        position = 5 + 4 + 2 + 32  # record header, handshake header, version, random
        position += 1 + hello[position]  # session id
        position += 2 + int.from_bytes(hello[position : position + 2], "big")  # cipher suites
        position += 1 + hello[position]  # compression methods
        position += 2
        while position < len(hello):
            kind, length = struct.unpack_from(">HH", hello, position)
            position += 4
            # The SNI extension holds the list's length (2 bytes), the name's type (1), its length (2), then the name.
            if kind == _SERVER_NAME:
                (size,) = struct.unpack_from(">H", hello, position + 3)
                return hello[position + 5 : position + 5 + size].decode("ascii")
            position += length
    except IndexError, struct.error, UnicodeDecodeError:
        pass
    return ""
