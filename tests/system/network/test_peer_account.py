"""`system.network.peer_account`: whose program has connected. tests/api/security/test_accounts.py has other accounts."""

from __future__ import annotations

import ctypes
import os
import runpy
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from ctypes import c_int32, c_uint8, c_uint16, c_uint32, c_uint64
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest

from meshinfer.system import windows
from meshinfer.system.network import peer_account as module
from meshinfer.system.network.peer_account import (
    _CONTAINER_GROUP,
    UNKNOWN_ACCOUNT,
    PeerAccount,
    _End,
    _socket_in,
    peer_account,
)
from meshinfer.system.network.sockets import listen


@contextmanager
def connection(listening: str, dialled: str) -> Iterator[tuple[socket.socket, socket.socket]]:
    if ":" in listening + dialled and not socket.has_dualstack_ipv6():
        pytest.skip("no IPv6 here")
    with (
        listen(listening, 0) as listener,
        socket.socket(socket.AF_INET6 if ":" in dialled else socket.AF_INET) as client,
    ):
        if ":" in dialled:
            client.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        client.connect((dialled, listener.getsockname()[1]))
        with listener.accept()[0] as accepted:
            yield client, accepted


with_all_families = pytest.mark.parametrize(
    ("listening", "dialled"),
    [("127.0.0.1", "127.0.0.1"), ("::", "127.0.0.1"), ("::", "::1"), ("127.0.0.1", "::ffff:127.0.0.1")],
)
needs_processes = pytest.mark.not_wine("its table of connections names no process")


@needs_processes
@with_all_families
def test_an_account_is_known_until_its_socket_is_closed(listening: str, dialled: str) -> None:
    with connection(listening, dialled) as (client, accepted):
        ends = accepted.getpeername()[:2], accepted.getsockname()[:2]
        found = peer_account(*ends)
        assert (bool(found.name), found.is_own, found.is_container) == (True, True, False)
        client.shutdown(socket.SHUT_WR)
        assert peer_account(*ends) == found
        client.close()
        assert peer_account(*ends) == UNKNOWN_ACCOUNT


CLIENT = """import socket, sys
client = socket.socket(socket.AF_INET6 if ":" in sys.argv[1] else socket.AF_INET)
client.connect((sys.argv[1], int(sys.argv[2])))
sys.stdin.read()"""


@pytest.mark.ci
@pytest.mark.posix("Windows has a table of all connections")
@with_all_families
def test_macos_27_finds_a_client_among_the_accounts_processes(
    listening: str, dialled: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    if ":" in listening + dialled and not socket.has_dualstack_ipv6():
        pytest.skip("no IPv6 here")
    monkeypatch.setattr(module, "sys", SimpleNamespace(platform="darwin"))
    monkeypatch.setattr(module, "_macos_table", lambda: bytes(24))
    uid, searched, connections = os.geteuid(), list[int](), psutil.Process.net_connections
    monkeypatch.setattr(
        psutil.Process, "net_connections", lambda it, kind: searched.append(it.pid) or connections(it, kind)
    )
    with listen(listening, 0) as listener:
        listener.settimeout(30)
        command = [sys.executable, "-I", "-S", "-c", CLIENT, dialled, str(listener.getsockname()[1])]
        with subprocess.Popen(command, stdin=subprocess.PIPE) as client, listener.accept()[0] as accepted:
            ends = accepted.getpeername()[:2], accepted.getsockname()[:2]
            assert peer_account(*ends) == PeerAccount(str(uid), is_own=True)
            searched.clear()
            with monkeypatch.context() as patch:
                patch.setattr(psutil.Process, "name", lambda _: "com.docker.backend")
                assert peer_account(*ends) == PeerAccount(str(uid), is_own=True, is_container=True)
            assert searched == [client.pid], "a recent client is searched first"
            assert peer_account(ends[0], (ends[1][0], ends[0][1])) == UNKNOWN_ACCOUNT
            with monkeypatch.context() as patch:
                patch.setattr(psutil.Process, "uids", lambda _: SimpleNamespace(effective=uid + 1))
                assert peer_account(*ends) == UNKNOWN_ACCOUNT
            client.communicate()
            assert peer_account(*ends) == UNKNOWN_ACCOUNT


def test_an_ipv4_address_matches_as_an_ipv6_socket_of_macos_reports_it() -> None:
    hosts = ("127.0.0.1", "::ffff:127.0.0.1", "::127.0.0.1", "::1", "127.0.0.2")
    assert [_End.of("127.0.0.1", 80).matches(host, 80) for host in hosts] == [True, True, True, False, False]


@pytest.mark.windows
@with_all_families
def test_the_table_of_windows_has_the_connection(listening: str, dialled: str) -> None:
    # Wine's sessions replace the imported module.
    process_at = runpy.run_path(str(Path(windows.__file__).with_name("connections.py")))["process_at"]
    with connection(listening, dialled) as (_, accepted):
        ends = accepted.getpeername()[:2], accepted.getsockname()[:2]
        peer, own = (_End.of(*each) for each in ends)
        assert process_at(peer.address, peer.port, own.address, own.port) in {os.getpid(), 0}
        with pytest.raises(ConnectionError):
            process_at(peer.address, peer.port, own.address, peer.port)
        assert peer_account(*ends).is_own


@needs_processes
def test_a_listener_on_the_peers_port_is_not_the_peer() -> None:
    with listen("127.0.0.1", 0) as one, listen("127.0.0.1", 0) as other:
        assert peer_account(one.getsockname(), other.getsockname()) == UNKNOWN_ACCOUNT


@pytest.mark.parametrize(
    ("container", "below"),
    [
        ("/system.slice/docker.service", ""),
        ("/system.slice/docker-0a1b.scope", "/init.scope"),
        ("/docker", "/0a1b"),
        ("/user.slice/user-1000.slice/user@1000.service/user.slice/libpod-0a1b.scope", "/container"),
        ("/lxc.payload.web", "/system.slice/nginx.service"),
        ("", "/user.slice/user-1000.slice/session-2.scope"),
        ("", "/user.slice/user-1000.slice/user@1000.service/app.slice/app-flatpak-org.mozilla.firefox-12.scope"),
        ("", "/user.slice/user-1000.slice/user@1000.service/app.slice/meshinfer.service"),
    ],
)
def test_a_container_is_recognised_by_its_control_group(container: str, below: str) -> None:
    found = _CONTAINER_GROUP.match(container + below)
    assert (found[0] if found else "") == container


def _record(kind: int, size: int, *fields: tuple[type, object]) -> bytes:
    """A struct of xnu's headers, which are packed to 4 bytes, padded as in the table."""
    typed = ((c_uint32, size), (c_uint32, kind), *fields)
    members = [(f"field{index}", each) for index, (each, _) in enumerate(typed)]
    layout = type("Record", (ctypes.Structure,), {"_layout_": "ms", "_pack_": 4, "_fields_": members})
    return bytes(layout(*(value for _, value in typed))).ljust(size + -size % 8, b"\0")


def _macos_socket(local: _End, foreign: _End, uid: int, state: int = 2) -> bytes:
    ports = [(c_uint8 * 2, tuple(each.port)) for each in (foreign, local)]
    addresses = [
        (c_uint32 * 4, tuple(memoryview(each.address.rjust(16, b"\0")).cast("I"))) for each in (foreign, local)
    ]
    version = (c_uint8, 1 if len(local.address) == 4 else 2)
    byte, short, word, long = ((each, 7) for each in (c_uint8, c_uint16, c_uint32, c_uint64))
    connection = _record(0x10, 104, long, *ports, long, long, word, word, version, byte, byte, *addresses)
    before_uid = (long, short, word, short, (c_uint16, state), long, word, word, *[short] * 5, word, word)
    return connection + _record(0x1, 104, *before_uid, (c_uint32, uid), (c_int32, 4242)) + _record(0x2, 32)


@pytest.mark.parametrize(("host", "other_host"), [("127.0.0.1", "127.0.0.2"), ("::1", "::2")])
def test_the_table_of_macos_names_the_user(host: str, other_host: str) -> None:
    client, server, closed = (_End.of(host, port) for port in (50000, 52415, 50001))
    others = _macos_socket(server, client, 501) + _macos_socket(_End.of(other_host, 50000), server, 501)
    table = bytes(24) + others + _macos_socket(closed, server, 501, state=1) + _macos_socket(client, server, 502)
    assert _socket_in(table, client, server) == (502, 4242)
    for rest, end in ((table, closed), (table[:-100], client)):
        with pytest.raises(ConnectionError):
            _socket_in(rest, end, server)
