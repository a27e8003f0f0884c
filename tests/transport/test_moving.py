"""Open channels and the agents' connections move between paths and lose no byte. Each path is an address of loopback."""

from __future__ import annotations

import os
import socket
import sys
from collections.abc import AsyncIterator
from contextlib import closing
from dataclasses import replace
from functools import partial
from pathlib import Path

import psutil
import pytest
import trio

from meshinfer.base.errors import PeerLost, Refused
from meshinfer.base.units import MIB
from meshinfer.system.network.sockets import has_lost_address
from meshinfer.transport import secure_socket
from meshinfer.transport.addresses import port_of
from meshinfer.transport.base import GossipReceived
from meshinfer.transport.moving import SentBytes, move_token
from meshinfer.transport.piece_channel import PieceServer
from meshinfer.transport.secure_socket import SecureSocket, receive_exactly
from meshinfer.transport.tls import dial
from meshinfer.wire.messages import ChannelOffer
from meshinfer.wire.runner_control import ExpectChannel
from tests.transport.real_transports import echo, until
from tests.transport.routers import PATIENCE_SECONDS, RoutedNode, routed_nodes

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="it needs several addresses on loopback")

WIFI, CABLE = "127.0.0.2", "127.0.0.3"


@pytest.fixture
async def three(tmp_path: Path) -> AsyncIterator[list[RoutedNode]]:
    async with routed_nodes(tmp_path, "anna", "ben", "carl", hosts=(WIFI, CABLE)) as nodes:
        yield nodes


def choose(node: RoutedNode, host: str) -> None:
    node.router.host_in_use = lambda _peer: host
    node.router.reconsider()


def dialled_hosts(port: int) -> set[str]:
    """The addresses at which this port has connections."""
    connections = psutil.Process().net_connections("tcp")
    return {each.laddr.ip for each in connections if each.laddr.port == port and each.status == "ESTABLISHED"}


async def receive(end: SecureSocket, count: int) -> bytes:
    return await trio.to_thread.run_sync(
        receive_exactly, partial(end.recv_into, timeout_seconds=PATIENCE_SECONDS), count
    )


def test_the_ring_keeps_only_the_end_of_the_stream() -> None:
    sent = SentBytes(8)
    for data in (b"abcde", b"fghijklmnopqrs"):
        sent.add(memoryview(data))
    assert [sent.since(position) for position in (11, 17, 19)] == [b"lmnopqrs", b"rs", b""]
    for position in (10, 20):
        with pytest.raises(PeerLost):
            sent.since(position)


async def test_a_channel_moves_while_both_directions_are_full(three: list[RoutedNode]) -> None:
    anna, ben, _ = three
    ends, parts = await anna.open_channel(ben), [os.urandom(5 * MIB) for _ in range(4)]
    with closing(ends[0]), closing(ends[1]):
        async with trio.open_nursery() as nursery:
            for end in ends:
                nursery.start_soon(trio.to_thread.run_sync, end.send_all, b"".join(parts))
            for part, host in zip(parts, (CABLE, WIFI) * 2, strict=True):
                choose(anna, host)
                await until(lambda host=host: ends[0].hosts[1] == host)
                assert all([await receive(end, len(part)) == part for end in ends])
        ends[0].shut_down()
        assert await trio.to_thread.run_sync(ends[1].recv_into, memoryview(bytearray(1)), PATIENCE_SECONDS) == 0


@pytest.mark.parametrize("aborted", [0, 1], ids=["dialler", "acceptor"])
async def test_a_channel_that_the_system_aborts_with_its_address_moves(
    three: list[RoutedNode], monkeypatch: pytest.MonkeyPatch, aborted: int
) -> None:
    anna, ben, _ = three
    ends = await anna.open_channel(ben)
    with closing(ends[0]), closing(ends[1]):
        choose(anna, CABLE)
        await until(lambda: ends[0].hosts[1] == CABLE and ends[1].hosts[0] == CABLE)
        monkeypatch.setattr(secure_socket, "has_lost_address", lambda _host: True)
        monkeypatch.setattr(secure_socket, "_STRANDED_SECONDS", PATIENCE_SECONDS)
        with socket.fromfd(ends[aborted].fileno(), socket.AF_INET, socket.SOCK_STREAM) as connection:
            connection.shutdown(socket.SHUT_RD)  # unlike closing it, this tells the peer nothing
        assert ends[aborted].receive_now(memoryview(bytearray(1))) is None
        ends[1 - aborted].send_all(b"step")
        choose(anna, WIFI)
        assert await receive(ends[aborted], 4) == b"step"
        monkeypatch.undo()
        ends[1 - aborted].shut_down()
        assert await trio.to_thread.run_sync(ends[aborted].recv_into, memoryview(bytearray(1)), PATIENCE_SECONDS) == 0


def test_only_an_address_that_is_gone_counts_as_lost() -> None:
    assert [has_lost_address(host) for host in ("127.0.0.1", "192.0.2.77", "not an address")] == [False, True, False]


async def test_a_channel_leaves_its_relay_with_the_data_in_flight(three: list[RoutedNode]) -> None:
    anna, ben, carl = three
    for node in (anna, ben):
        await node.meet(carl)
    await anna.meet(ben)
    anna.has_firewall = ben.has_firewall = True
    ends, data = await anna.open_channel(ben), os.urandom(MIB)
    with closing(ends[0]), closing(ends[1]):
        assert anna.router.channel_relay(ben.node_id) == carl.node_id
        sent = ends[0].send_now(memoryview(data))
        ben.has_firewall = False
        choose(anna, CABLE)
        await until(lambda: ends[0].hosts[1] == CABLE)
        assert await receive(ends[1], sent) == data[:sent]
        assert anna.router.channel_relay(ben.node_id) is None


async def test_only_its_dialler_can_move_a_channel(three: list[RoutedNode]) -> None:
    anna, ben, carl = three
    ends = await anna.open_channel(ben)
    with closing(ends[0]), closing(ends[1]):
        ben.listener.expect(ExpectChannel("origin", -1, carl.certificate.der, os.urandom(32), PATIENCE_SECONDS))
        offer = ChannelOffer((CABLE,), ben.listener.port, ben.certificate.der, move_token(bytes(32)))
        with pytest.raises((Refused, PeerLost)):
            await trio.to_thread.run_sync(dial, offer, carl.certificate, 0.5)


async def test_a_transfer_moves_within_a_piece(three: list[RoutedNode]) -> None:
    anna, ben, _ = three
    piece = os.urandom(16 * MIB)
    with closing(PieceServer(WIFI)) as sender, closing(PieceServer(WIFI)) as fetcher:
        ben.port.open(sender.certificate_der, partial(trio.to_thread.run_sync, sender.take))
        offer = sender.offer(fetcher.certificate_der, (WIFI,), lambda: lambda _number: memoryview(piece))
        offer = replace(offer, ticket=anna.router.ticket(ben.node_id))
        with closing(await trio.to_thread.run_sync(fetcher.dial, offer)) as channel:
            channel.request([0])
            blocks = map(bytes, channel.receive(len(piece)))
            first = await trio.to_thread.run_sync(next, blocks)
            choose(anna, CABLE)
            await until(lambda: not dialled_hosts(offer.port))
            assert first + await trio.to_thread.run_sync(b"".join, blocks) == piece


@pytest.mark.ci
async def test_calls_and_gossip_outlast_a_move_of_the_agents_connection(three: list[RoutedNode]) -> None:
    anna, ben, _ = three
    asked, moved = trio.Event(), trio.Event()

    async def slow(_peer: str, payload: bytes) -> bytes:
        asked.set()
        await moved.wait()
        return payload

    ben.transport.serve("slow", slow)
    ben.transport.serve("echo", echo)
    await anna.meet(ben)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(anna.transport.call, ben.node_id, "slow", b"", PATIENCE_SECONDS)
        await asked.wait()
        await anna.router.move(ben.node_id, CABLE)
        await anna.transport.call(ben.node_id, "echo", b"", PATIENCE_SECONDS)
        moved.set()
    await until(lambda: dialled_hosts(port_of(ben.transport.addresses())) == {CABLE})
    for source, target in ((anna, ben), (ben, anna)):
        event = None
        with trio.fail_after(PATIENCE_SECONDS):
            while not isinstance(event, GossipReceived):
                await source.transport.publish(b"news")
                with trio.move_on_after(0.2):
                    event = await target.transport.events.receive()


async def test_the_agents_connection_leaves_only_a_path_that_stays_silent(three: list[RoutedNode]) -> None:
    anna, ben, _ = three
    await anna.meet(ben)
    anna.addresses = lambda _peer: (f"{CABLE}:{port_of(ben.transport.addresses())}",)
    for is_silent, host in ((False, WIFI), (True, CABLE)):
        await anna.router.leave(ben.node_id, WIFI, partial(bool, is_silent))
        assert anna.transport.peer_host(ben.node_id) == host
