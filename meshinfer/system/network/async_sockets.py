"""Listening sockets for trio. They are not in `sockets`, because runners import that, and never trio."""

from __future__ import annotations

import sys
from contextlib import suppress

import trio

from meshinfer.system.network.sockets import REFUSALS_ARE_SLOW, listen


async def open_tcp_listeners(host: str, port: int) -> list[trio.SocketListener]:
    """As trio's function, but on Windows with the exclusive port of `sockets.listen`."""
    if sys.platform == "win32":
        return [trio.SocketListener(trio.socket.from_stdlib_socket(await trio.to_thread.run_sync(listen, host, port)))]
    return await trio.open_tcp_listeners(port, host=host)


def with_ipv6_localhost(listener: trio.SocketListener) -> list[trio.SocketListener]:
    """`listener`, and where refusals are slow also one on ::1, which clients of `localhost` try before 127.0.0.1."""
    host, port = listener.socket.getsockname()[:2]
    if REFUSALS_ARE_SLOW and host in {"127.0.0.1", "0.0.0.0"}:  # noqa: S104 - only recognised here
        with suppress(OSError):  # IPv6 is switched off, or the port is in use there
            return [listener, trio.SocketListener(trio.socket.from_stdlib_socket(listen("::1", port)))]
    return [listener]
