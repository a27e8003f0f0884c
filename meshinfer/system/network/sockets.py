"""Socket pairs, listening, waiting without an event loop, and the TCP options that differ between systems."""

from __future__ import annotations

import errno
import ipaddress
import re
import secrets
import select
import socket
import struct
import sys
import time
from collections.abc import Callable, Generator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from meshinfer.system.files import temporary_directory

if sys.platform == "win32":
    from meshinfer.system.windows import sockets as windows

    READABLE, WRITABLE = windows.READABLE, windows.WRITABLE
    Poller = windows.SelectPoller
else:
    READABLE, WRITABLE = select.POLLIN, select.POLLOUT
    Poller = select.poll
    """Waits for sockets: `register(descriptor, READABLE | WRITABLE)`, then `poll(milliseconds)`.

    This is `select.poll` without a wrapper, because it is on the hot path of every all-reduce and every frame.
    """

SHUTDOWN_POLL_SECONDS = 0.25 if sys.platform == "win32" else None
"""Polling interval for a thread that waits on a socket which another thread may shut down.

Only Windows needs it, because a shutdown does not wake the waiting thread there.
"""
EXIT_DISCARDS_SENT_DATA = sys.platform == "win32"
"""Whether data that a process has sent can be lost when it exits.

Windows resets its connections, and a reset discards what the peer has not read.
"""
REFUSALS_ARE_SLOW = sys.platform == "win32"
"""Whether a refused connection is slow to fail.

Windows retries for 2 s before it reports the refusal, even on loopback.
"""
LIMITS_ONLY_SENT_PACKETS = sys.platform == "darwin"
"""Whether `limit_packets` leaves the other end's packets as large as they are.

macOS takes the option only after the TCP handshake, in which the ends tell each other their segment size.
"""
BINDS_BESIDE_LISTENERS = sys.platform != "linux"
"""Whether a port can be bound at a specific address while another socket listens on the wildcard, or vice versa.

macOS allows that with SO_REUSEADDR, and Windows unless the first socket is exclusive. The socket with the specific
address gets the connections.
"""
_ACCEPT_SECONDS = 0.05
"""How long a listener on this machine may take to complete a connection. On Windows, each free port costs this time."""

SetOption = Callable[[int, int, int], None]
"""The `setsockopt` of a socket or of a trio stream."""

_CONNECTION_DROP_TIME = 0x80  # macOS's TCP send timeout option, from <netinet/tcp.h>; Python does not define it
_TCP_MAXRT = 5  # from <ws2ipdef.h>
_USER_MTU = 76  # IP_USER_MTU and IPV6_USER_MTU, from <ws2ipdef.h>; since Windows 10, version 2004
_MIN_RTT_OFFSET = 148
"""Offset of `tcpi_min_rtt`, in microseconds, in Linux's `struct tcp_info`."""


def socket_pair() -> tuple[socket.socket, socket.socket]:
    """Two connected sockets. On Windows they use TCP on loopback, and Python checks that no other process has connected."""
    ends = socket.socketpair()
    if sys.platform == "win32":
        for end in ends:
            end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return ends


def with_known_localhost(host: str) -> str:
    """Return `host`, but replace `localhost` by 127.0.0.1 if /etc/hosts lacks it, to avoid waiting for DNS."""
    if host.lower() != "localhost" or sys.platform == "win32":  # Windows always resolves localhost itself
        return host
    with suppress(OSError):
        if re.search(rb"^[^#\n]*[ \t]localhost(?!\S)", Path("/etc/hosts").read_bytes(), re.MULTILINE):
            return host
    return "127.0.0.1"


def unmapped(host: str) -> str:
    """Return `host`, but as an IPv4 address if it is IPv4-mapped, which is how a dual-stack socket reports IPv4 peers."""
    if ":" in host:
        with suppress(ValueError):
            return str(ipaddress.IPv6Address(host).ipv4_mapped or host)
    return host


def is_own_address(host: str) -> bool:
    """Whether this machine has the IP address `host` now."""
    with suppress(OSError), socket.socket(_family_of(host)) as probe:
        probe.bind((host, 0))
        return True
    return False


def own_host_towards(host: str) -> str:
    """The local address from which this machine would dial `host`; empty if there is no route. Sends nothing."""
    with suppress(OSError), socket.socket(_family_of(host), socket.SOCK_DGRAM) as unsent:
        unsent.connect((host, 9))  # connecting a datagram socket only consults the routing table
        return unsent.getsockname()[0]
    return ""


def has_lost_address(host: str) -> bool:
    """Whether this machine no longer has its address `host`, as after a cable was pulled. An IPv6 one may have a zone."""
    try:
        family, _, _, _, address = socket.getaddrinfo(host, 0, flags=socket.AI_NUMERICHOST)[0]
        with socket.socket(family, socket.SOCK_DGRAM) as unused:
            unused.bind(address)
    except OSError as error:
        return error.errno in (errno.EADDRNOTAVAIL, errno.ENODEV)
    return False


def is_loopback_down() -> bool:
    """Whether Linux's `lo` is down, as in a new network namespace. Programs can then listen there, but not connect."""
    if sys.platform == "linux":
        import psutil  # noqa: PLC0415 - only after a failed connection

        with suppress(OSError, ValueError, KeyError):
            return not psutil.net_if_stats()["lo"].isup
    return False


def listen(host: str, port: int, backlog: int | None = None, *, dual_stack: bool = True) -> socket.socket:
    """A TCP socket that listens on the first address of `host`.

    With `dual_stack`, "::" means both IP families, or IPv4 alone on a machine without IPv6.

    Raises:
        OSError: with `errno.EADDRINUSE` if the port is not available.
    """
    family, _, _, _, address = socket.getaddrinfo(with_known_localhost(host), port, type=socket.SOCK_STREAM)[0]
    dual_stack = dual_stack and address[0] == "::"
    if dual_stack and not socket.has_dualstack_ipv6():
        family, address, dual_stack = socket.AF_INET, ("0.0.0.0", port), False  # noqa: S104 - as the caller asked
    # Keep the original port, because `getaddrinfo` would silently wrap one above 65535.
    address = (address[0], port, *address[2:])
    require_unserved(str(address[0]), port, dual_stack=dual_stack)
    if sys.platform == "win32":
        return windows.listen(family, address, dual_stack)
    return socket.create_server(address, family=family, backlog=backlog, dualstack_ipv6=dual_stack)


def require_unserved(host: str, port: int, *, dual_stack: bool = False) -> None:
    """Check that no other socket listens on `port` at any address that a listener on `host` would serve.

    The check connects to each address. It is skipped on systems where `bind` itself detects the conflict.

    Raises:
        OSError: with `errno.EADDRINUSE` if a connection is accepted.
    """
    if not (BINDS_BESIDE_LISTENERS and 0 < port < 2**16):
        return
    with ExitStack() as stack:
        probes: list[socket.socket] = []
        for served in _served_hosts(host, dual_stack):
            with suppress(OSError):  # the machine lacks this IP family
                probes.append(probe := stack.enter_context(socket.socket(_family_of(served))))
                probe.setblocking(False)
                probe.connect_ex((served, port))
        deadline = time.monotonic() + _ACCEPT_SECONDS
        for probe in probes:
            poller = Poller()
            poller.register(probe, WRITABLE)
            if poller.poll(1000 * max(0.0, deadline - time.monotonic())) and _has_peer(probe):
                raise OSError(errno.EADDRINUSE, "the port is in use")


def _served_hosts(host: str, dual_stack: bool) -> list[str]:
    if not (ip := ipaddress.ip_address(host)).is_unspecified:
        return [host]
    from meshinfer.system.network.adapters import network_adapters  # noqa: PLC0415 - runners never need it

    own = [ipaddress.ip_address("127.0.0.1"), ipaddress.ip_address("::1")]
    own += [each.ip for adapter in network_adapters() for each in adapter.addresses]
    return [str(each) for each in dict.fromkeys(own) if dual_stack or each.version == ip.version]


def _family_of(host: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in host else socket.AF_INET


def _has_peer(probe: socket.socket) -> bool:
    """Whether `probe` is connected to another socket. It connects to itself if the system happens to give it that port."""
    with suppress(OSError):
        return not probe.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) and probe.getpeername() != probe.getsockname()
    return False


@contextmanager
def listen_locally() -> Generator[tuple[socket.socket, str]]:
    """Yield a local listener and its address. Its connections can pass sockets between processes.

    Other users on the machine may be able to connect too.
    """
    with ExitStack() as stack:
        if sys.platform == "win32":
            listener = stack.enter_context(listen("127.0.0.1", 0))
            address = str(listener.getsockname()[1])
        else:
            if sys.platform == "linux":
                address = f"\0meshinfer-{secrets.token_hex(8)}"  # an abstract socket needs no disk and leaves no file
            else:  # use /tmp rather than TMPDIR, because a socket's path is limited to 103 bytes
                address = f"{stack.enter_context(temporary_directory(parent=Path('/tmp')))}/socket"  # noqa: S108
            listener = stack.enter_context(socket.socket(socket.AF_UNIX))
            listener.bind(address)
            listener.listen()
        yield listener, address


def connect_locally(address: str, timeout_seconds: float) -> socket.socket:
    """Connect to an address of `listen_locally`. The timeout also applies to later calls."""
    if sys.platform == "win32":
        return socket.create_connection(("127.0.0.1", int(address)), timeout_seconds)
    with ExitStack() as on_error:
        connection = on_error.enter_context(socket.socket(socket.AF_UNIX))
        connection.settimeout(timeout_seconds)
        connection.connect(address)
        on_error.pop_all()
    return connection


def reset_on_close(set_option: Callable[[int, int, bytes], None]) -> None:
    """Have `close` reset the connection, so that the kernel discards unsent data."""
    set_option(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("HH" if sys.platform == "win32" else "ii", 1, 0))


def set_keep_alive(set_option: SetOption, idle_seconds: int, interval_seconds: int, probes: int) -> None:
    """Enable TCP keep-alive."""
    set_option(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    # Windows has these TCP options since version 1709. On older versions, Python does not define them.
    with suppress(*((OSError, AttributeError) if sys.platform == "win32" else ())):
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
    elif sys.platform == "win32":
        set_option(socket.IPPROTO_TCP, _TCP_MAXRT, max(1, round(seconds)))


def segment_bytes(packet_bytes: int, family: int) -> int:
    """The maximum segment size for IP packets of this size. It includes TCP's options."""
    return packet_bytes - (60 if family == socket.AF_INET6 else 40)


def limit_packets(set_option: SetOption, family: int, packet_bytes: int) -> None:
    """Keep a TCP connection's IP packets within `packet_bytes`, as far as the system allows.

    Call it before and after connecting: Linux obeys only the first call, and macOS only the second.
    """
    with suppress(OSError):
        if sys.platform == "win32":
            set_option(socket.IPPROTO_IPV6 if family == socket.AF_INET6 else socket.IPPROTO_IP, _USER_MTU, packet_bytes)
        else:
            # macOS does not subtract TCP's timestamps from a size that is set late.
            options_bytes = 12 if sys.platform == "darwin" else 0
            set_option(socket.IPPROTO_TCP, socket.TCP_MAXSEG, segment_bytes(packet_bytes, family) - options_bytes)


def limit_receive_window(connection: socket.socket, bytes_per_second: float, extra_bytes: int) -> None:
    """Limit the data in flight to the bandwidth-delay product at this rate plus `extra_bytes`. Only Linux can do this."""
    if sys.platform == "linux":
        info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _MIN_RTT_OFFSET + 4)
        (rtt_microseconds,) = struct.unpack_from("=I", info, _MIN_RTT_OFFSET)
        window = int(1e-6 * rtt_microseconds * bytes_per_second) + extra_bytes
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_WINDOW_CLAMP, window)
