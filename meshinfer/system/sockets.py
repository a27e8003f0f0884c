"""Waiting for sockets without an event loop, and the TCP options that differ between systems."""

from __future__ import annotations

import select
import socket
import struct
import sys
from collections.abc import Callable

READABLE, WRITABLE = select.POLLIN, select.POLLOUT
Poller = select.poll
"""Waits for sockets: `register(descriptor, READABLE | WRITABLE)`, then `poll(milliseconds)`. Not a wrapper, because every
all-reduce and every frame waits with it."""

SetOption = Callable[[int, int, int], None]
"""The `setsockopt` of a socket or of a trio stream."""

_CONNECTION_DROP_TIME = 0x80  # macOS's name for it, from <netinet/tcp.h>; Python has none
_MIN_RTT_OFFSET = 148
"""Offset of `tcpi_min_rtt`, in microseconds, in Linux's `struct tcp_info`."""


def set_keep_alive(set_option: SetOption, idle_seconds: int, interval_seconds: int, probes: int) -> None:
    """Enable TCP keep-alive."""
    set_option(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    idle = socket.TCP_KEEPALIVE if sys.platform == "darwin" else socket.TCP_KEEPIDLE
    set_option(socket.IPPROTO_TCP, idle, idle_seconds)
    set_option(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, interval_seconds)
    set_option(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, probes)


def set_send_timeout(set_option: SetOption, seconds: float) -> None:
    """Have the kernel close the connection when sent data stays unacknowledged for `seconds`."""
    if sys.platform == "linux":
        set_option(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, max(1, round(seconds * 1000)))
    elif sys.platform == "darwin":
        set_option(socket.IPPROTO_TCP, _CONNECTION_DROP_TIME, max(1, round(seconds)))


def limit_receive_window(connection: socket.socket, bytes_per_second: float, extra_bytes: int) -> None:
    """Limit the data in flight to the bandwidth-delay product at this rate plus `extra_bytes`. Only Linux can do this."""
    if sys.platform == "linux":
        info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _MIN_RTT_OFFSET + 4)
        (rtt_microseconds,) = struct.unpack_from("=I", info, _MIN_RTT_OFFSET)
        window = int(1e-6 * rtt_microseconds * bytes_per_second) + extra_bytes
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_WINDOW_CLAMP, window)
