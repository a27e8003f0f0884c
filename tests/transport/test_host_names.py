"""Peers are dialled by name, and no name or name server ends the transport."""

from __future__ import annotations

import socket
import threading
from typing import Any

import pytest
import trio

from meshinfer.base.errors import DeadlineExceeded, PeerLost
from meshinfer.transport.addresses import port_of
from meshinfer.transport.host_names import HostNames
from tests.transport.real_transports import PATIENCE_SECONDS, Nodes

NAME = "ada.test"


class NameServer:
    """Stands for the system's lookup of `NAME`, which blocks until `replies` is set."""

    def __init__(self) -> None:
        self.addresses = ["127.0.0.1"]
        self.replies = threading.Event()
        self.lookups = 0
        self._system = socket.getaddrinfo

    def getaddrinfo(self, host: str, *arguments: Any, **named: Any) -> list[Any]:
        if host != NAME:
            return self._system(host, *arguments, **named)
        self.lookups += 1
        self.replies.wait(PATIENCE_SECONDS)
        if not self.addresses:
            raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
        return [entry for address in self.addresses for entry in self._system(address, *arguments, **named)]


@pytest.fixture
def name_server(monkeypatch: pytest.MonkeyPatch) -> NameServer:
    server = NameServer()
    monkeypatch.setattr(socket, "getaddrinfo", server.getaddrinfo)
    return server


async def test_dials_share_one_slow_lookup_and_use_its_reply(nodes: Nodes, name_server: NameServer) -> None:
    ada, ben = await nodes.start("ada"), await nodes.start("ben")
    address = f"{NAME}:{port_of(ada.addresses())}"
    for _ in range(int(trio.to_thread.current_default_thread_limiter().total_tokens)):
        with pytest.raises(DeadlineExceeded):
            await ben.dial(address, None, 0.001)
    await trio.to_thread.run_sync(name_server.replies.set)  # the shared pool has a free thread

    assert await ben.dial(address, None, PATIENCE_SECONDS) == ada.node_id
    assert name_server.lookups == 1


async def test_neither_a_failure_nor_an_address_is_cached(name_server: NameServer) -> None:
    names, name_server.addresses = HostNames(), []
    name_server.replies.set()
    with pytest.raises(OSError, match="cannot be resolved"):
        await names.addresses(NAME)
    for address in ("192.0.2.1", "192.0.2.2"):
        name_server.addresses = [address]
        assert await names.addresses(NAME) == (address,)


async def test_each_address_of_a_name_is_tried(nodes: Nodes, name_server: NameServer) -> None:
    ada, ben = await nodes.start("ada"), await nodes.start("ben")
    name_server.addresses = ["::1", "127.0.0.1"]
    name_server.replies.set()

    assert await ben.dial(f"{NAME}:{port_of(ada.addresses())}", None, PATIENCE_SECONDS) == ada.node_id


@pytest.mark.parametrize("host", ["ada..test", "a" * 64, "caf\udce9"], ids=["empty label", "long label", "not UTF-8"])
async def test_an_invalid_name_is_a_lost_peer(nodes: Nodes, host: str) -> None:
    ben = await nodes.start("ben")
    with pytest.raises(PeerLost, match="cannot be resolved"):
        await ben.dial(f"{host}:1", None, PATIENCE_SECONDS)
