"""Finds the account of the program at the other end of a TCP connection within this machine, without root.

| system  | the socket's account                            | a container is recognised by  |
|---------|-------------------------------------------------|-------------------------------|
| Linux   | sock_diag(7), which looks one connection up     | the socket's control group    |
| macOS   | the table of connections that `netstat` reads   | the program that forwards it  |
| Windows | that table, and the token of the socket's maker | the same                      |

psutil has no socket's account, needs root on macOS, and reads every process's descriptors on Linux.

From macOS 27 on, the table has only the caller's own sockets. psutil then searches this account's processes, which
needs no root. Other accounts stay unknown.
"""

from __future__ import annotations

import ctypes
import ipaddress
import os
import re
import socket
import struct
import sys
from collections import deque
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path

import psutil

_FORWARDER = re.compile(r"com\.docker\.|vpnkit|gvproxy|orbstack|limactl|qemu-system|vbox|virtualbox|wsl", re.IGNORECASE)
"""Matches the programs that open connections for containers and virtual machines. They run under the user's account."""
_CONTAINER_GROUP = re.compile(
    r".*/(docker(-desktop)?(\.service)?|(containerd|podman)\.service|kubepods[^/]*|lxc(\.payload[^/]*)?|machine\.slice"
    r"|(docker|libpod|nerdctl|rootless-netns)-[^/]+)(?=/|$)"
)
"""Matches a control group's path up to the container, or up to the service that runs its proxies, such as docker-proxy."""

_NETLINK_SOCK_DIAG, _SOCK_DIAG_BY_FAMILY, _INET_DIAG_CGROUP_ID = 4, 20, 21
_DIAG_REQUEST = struct.Struct("=IHH8xBB6x4s16s16s4xq")
"""`nlmsghdr` and `inet_diag_req_v2`: length, type, flags; family, protocol, ports, addresses, and -1 for no cookie."""
_DIAG_REPLY = struct.Struct("=4xH10xxB62xII")
"""`nlmsghdr` and `inet_diag_msg`: type; state, uid and inode. Attributes follow."""
_CONNECTED = (1, 4, 5, 8)
"""ESTABLISHED and the half-closed states. If a connection has ended, Linux reports a listener on its port instead."""
_UNMAPPED_UID = 65534

_MACOS_CONNECTION = struct.Struct("=II8x4s24xB3x16s16s")
"""xnu's `xinpcb_n`: length, kind, ports, IP version and addresses. The foreign port and address come first."""
_MACOS_SOCKET = struct.Struct("=4xI18xH36xIi")
"""xnu's `xsocket_n`, which follows it: kind, state, uid and the last process that used the socket."""
_PORTS_OFFSET, _XSO_SOCKET, _XSO_INPCB, _INP_IPV4, _SS_NOFDREF = 16, 0x1, 0x10, 0x1, 0x1

_recent_clients = deque[int](maxlen=16)
"""The processes in which the last searches found their sockets. They are searched first."""


@dataclass(frozen=True, slots=True)
class PeerAccount:
    """Who has opened a connection."""

    name: str = ""
    """The uid, or the SID on Windows. Empty if it is unknown."""
    is_own: bool = False
    """Whether this process has the same one."""
    is_container: bool = False
    """Whether the connection comes from a container or a virtual machine in which this process does not run."""


UNKNOWN_ACCOUNT = PeerAccount()


@dataclass(frozen=True, slots=True)
class _End:
    """One end of a connection, in network byte order. An IPv4-mapped address has 4 bytes."""

    address: bytes
    port: bytes

    @classmethod
    def of(cls, host: str, port: int) -> _End:
        address = ipaddress.ip_address(host)
        return cls((getattr(address, "ipv4_mapped", None) or address).packed, port.to_bytes(2))

    def matches(self, host: str, port: int) -> bool:
        """Whether psutil's address is this end. For an IPv6 socket of macOS, it gives `::127.0.0.1` for IPv4."""
        return _End.of(host, port) in {self, _End(self.address.rjust(16, b"\0"), self.port)}


def peer_account(peer: tuple[str, int], own: tuple[str, int]) -> PeerAccount:
    """The account that has connected from `peer` to `own`. It is unknown once the socket is closed. Blocks."""
    theirs, ours = _End.of(*peer), _End.of(*own)
    with suppress(OSError, psutil.Error):
        if sys.platform == "linux":
            return _on_linux(theirs, ours)
        if sys.platform == "win32":
            from meshinfer.system.windows import connections, host  # noqa: PLC0415 - imports only on Windows

            pid = connections.process_at(theirs.address, theirs.port, ours.address, ours.port)
            (name, program), own_name = host.user_and_program(pid), host.user_sid()
        else:
            try:
                uid, pid = _socket_in(_macos_table(), theirs, ours)
            except OSError:
                uid, pid = os.geteuid(), _own_process_at(theirs, ours)
            name, own_name = str(uid), str(os.geteuid())
            program = psutil.Process(pid).name() if name == own_name else ""  # macOS may hide other accounts' programs
        return PeerAccount(name, name == own_name, bool(_FORWARDER.match(Path(program).name)))
    return UNKNOWN_ACCOUNT


def _on_linux(theirs: _End, ours: _End) -> PeerAccount:
    # Our end is looked up second: as long as it exists, no other connection can have had these ports.
    (uid, group), (own_uid, own_group) = _diagnose(theirs, ours), _diagnose(ours, theirs)
    # In a user namespace, all accounts outside it have one uid.
    if uid == _UNMAPPED_UID and Path("/proc/self/uid_map").read_bytes().split() != [b"0", b"0", b"4294967295"]:
        return UNKNOWN_ACCOUNT
    is_container = group != own_group and _container_of(group) not in {"", _container_of(own_group)}
    return PeerAccount(str(uid), uid == own_uid, is_container)


def _diagnose(local: _End, foreign: _End) -> tuple[int, int]:
    """The uid of the socket at `local`, and the id of its control group, which is 0 before Linux 5.8."""
    assert sys.platform == "linux"
    family = socket.AF_INET if len(local.address) == 4 else socket.AF_INET6
    wanted = (family, socket.IPPROTO_TCP, local.port + foreign.port, local.address, foreign.address, -1)
    with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, _NETLINK_SOCK_DIAG) as kernel:
        kernel.send(_DIAG_REQUEST.pack(_DIAG_REQUEST.size, _SOCK_DIAG_BY_FAMILY, 1, *wanted))
        reply = kernel.recv(8192, socket.MSG_DONTWAIT)
    kind, state, uid, inode = _DIAG_REPLY.unpack_from(reply.ljust(_DIAG_REPLY.size))
    if kind != _SOCK_DIAG_BY_FAMILY or state not in _CONNECTED or not inode:  # a closed socket is reported as root's
        raise ConnectionError("no open socket")
    at = _DIAG_REPLY.size
    while at < len(reply):
        length, attribute = struct.unpack_from("=HH", reply, at)
        if attribute == _INET_DIAG_CGROUP_ID:
            return uid, struct.unpack_from("=Q", reply, at + 4)[0]
        at += length + -length % 4
    return uid, 0


@lru_cache(maxsize=1024)
def _container_of(group_id: int) -> str | None:
    """The container of a control group, or "" for none. None if the group is outside this process's own container.

    A group's id is its directory's inode, and is never reused.
    """
    root = next((each.mountpoint for each in psutil.disk_partitions(all=True) if each.fstype == "cgroup2"), None)
    if root is None:
        return ""
    for directory, _, _ in os.walk(root):
        with suppress(FileNotFoundError):
            if Path(directory).stat().st_ino == group_id:
                return found[0] if (found := _CONTAINER_GROUP.match(directory)) else ""
    return None


def _own_process_at(local: _End, foreign: _End) -> int:
    """The process of this account that has the socket at `local`. Raises ConnectionError if none has it.

    Most connections come from a recent client or from a new process, so the search seldom visits more than a few.
    """
    assert sys.platform != "win32"
    recent, port = _recent_clients.copy(), int.from_bytes(local.port)
    for pid in dict.fromkeys((*recent, *sorted(psutil.pids(), reverse=True))):
        with suppress(OSError, psutil.Error, RuntimeError):  # it has ended, or libproc refuses it
            process = psutil.Process(pid)
            for each in process.net_connections("tcp") if process.uids().effective == os.geteuid() else ():
                if (
                    each.raddr
                    and each.laddr[1:] == (port,)
                    and local.matches(*each.laddr)
                    and foreign.matches(*each.raddr)
                ):
                    if pid not in recent:
                        _recent_clients.appendleft(pid)
                    return pid
    raise ConnectionError("no open socket")


def _macos_table() -> bytes:
    sysctl, size = ctypes.CDLL(None, use_errno=True).sysctlbyname, ctypes.c_size_t()
    name, nothing = b"net.inet.tcp.pcblist_n", (None, ctypes.c_size_t(0))
    sysctl(name, None, ctypes.byref(size), *nothing)
    size.value *= 2  # room for the connections that are opened meanwhile
    table = ctypes.create_string_buffer(size.value)
    if sysctl(name, table, ctypes.byref(size), *nothing):
        raise OSError(ctypes.get_errno(), "no table of connections")
    return ctypes.string_at(table, size.value)


def _socket_in(table: bytes, local: _End, foreign: _End) -> tuple[int, int]:
    """The uid and the process of the socket at `local`, in macOS's table.

    This searches for the ports, because decoding the six records of each of thousands of sockets would hold the GIL.
    """
    found = _PORTS_OFFSET
    while (found := table.find(foreign.port + local.port, found + 1)) >= 0:
        with suppress(struct.error):
            length, kind, _, version, *addresses = _MACOS_CONNECTION.unpack_from(table, found - _PORTS_OFFSET)
            addresses = [each[-4:] if version & _INP_IPV4 else each for each in addresses]
            if kind == _XSO_INPCB and addresses == [foreign.address, local.address]:
                kind, state, uid, pid = _MACOS_SOCKET.unpack_from(table, found - _PORTS_OFFSET + length + -length % 8)
                if kind == _XSO_SOCKET and pid and not state & _SS_NOFDREF:
                    return uid, pid
    raise ConnectionError("no open socket")
