"""Opens TCP connections with small packets to the hosts whose path loses large ones (`mesh.stalls` finds them).

Only the agent knows the limits, so it also opens such connections for its child processes (`transport.router`).
"""

from __future__ import annotations

import socket
from contextlib import ExitStack

import trio

from meshinfer.system.network.sockets import limit_packets

_MAX_HOSTS = 256


class PacketLimits:
    """Packet size limits by remote IP address, for paths that silently drop large packets. 0 means no limit."""

    def __init__(self) -> None:
        self._bytes: dict[str, int] = {}

    def __bool__(self) -> bool:
        return bool(self._bytes)

    def of(self, host: str) -> int:
        return self._bytes.get(host.partition("%")[0], 0)

    def set(self, host: str, packet_bytes: int) -> None:
        """Set the maximum packet size for new connections to `host`. 0 removes the limit."""
        host = host.partition("%")[0]
        self._bytes.pop(host, None)
        if packet_bytes:
            self._bytes[host] = packet_bytes
        if len(self._bytes) > _MAX_HOSTS:
            del self._bytes[next(iter(self._bytes))]

    async def connect(self, host: str, port: int) -> trio.SocketStream:
        """Open a TCP connection as `trio.open_tcp_stream` does, with the packet size limit for `host`."""
        if not self.of(host):
            return await trio.open_tcp_stream(host, port)
        with ExitStack() as on_error:
            connection = on_error.enter_context(trio.socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET))
            self.apply(connection, host)
            await connection.connect((host, port))
            self.apply(connection, host)
            stream = trio.SocketStream(connection)
            on_error.pop_all()
        return stream

    def apply(self, connection: trio.socket.SocketType, host: str) -> None:
        """Limit a socket's packets to `host`. Accepted sockets need this too: macOS diallers limit only their own."""
        if packet_bytes := self.of(host):
            limit_packets(connection.setsockopt, connection.family, packet_bytes)
