"""Filler goes to one partner over Wi-Fi, while there is work. Its datagrams arrive at a socket of the test."""

from __future__ import annotations

import socket
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from functools import partial

import pytest
import trio
from trio.testing import MockClock

from meshinfer.base.ids import NodeId
from meshinfer.base.ticks import Dormancy, begin_ticks
from meshinfer.mesh.links.filler import keep_wifi_awake

BEN, CARL, WIRED, LOST = map(NodeId, ("ben", "carl", "wired", "lost"))
HOST, CABLE = "127.0.0.1", "by cable"


@dataclass
class Laptop:
    receiver: socket.socket
    work: list[list[NodeId]] = field(default_factory=list)
    hops: dict[NodeId, str] = field(default_factory=lambda: {BEN: HOST, CARL: HOST, WIRED: CABLE})
    wireless: set[str] = field(default_factory=lambda: {HOST})
    polls: int = 0

    def partners(self) -> list[list[NodeId]]:
        self.polls += 1
        return self.work

    async def datagrams_in(self, seconds: float) -> int:
        await trio.sleep(seconds)
        count = 0
        with suppress(BlockingIOError):
            while True:
                assert self.receiver.recv(16) == b""
                count += 1
        return count


@asynccontextmanager
async def running(*work: list[NodeId]) -> AsyncGenerator[Laptop]:
    with socket.socket(type=socket.SOCK_DGRAM) as receiver:
        receiver.bind((HOST, 0))
        receiver.setblocking(False)
        made = Laptop(receiver, list(work))
        async with trio.open_nursery() as nursery:
            options = {"is_wifi": made.wireless.__contains__, "port": receiver.getsockname()[1]}
            nursery.start_soon(partial(keep_wifi_awake, made.partners, made.hops.get, **options))
            yield made
            nursery.cancel_scope.cancel()


@pytest.mark.ci
async def test_filler_begins_and_ends_with_the_work(autojump_clock: MockClock) -> None:
    async with running() as laptop:
        assert await laptop.datagrams_in(5) == 0
        laptop.work.append([BEN])
        await laptop.datagrams_in(0.26)
        assert {await laptop.datagrams_in(0.1) for _ in range(100)} <= {2, 3}
        laptop.work.clear()
        await laptop.datagrams_in(0.25)
        assert await laptop.datagrams_in(5) == 0


async def test_one_stream_serves_all_work_over_the_same_hop(autojump_clock: MockClock) -> None:
    async with running([BEN, CARL], [CARL]) as laptop:
        assert await laptop.datagrams_in(0.99) == 25


@pytest.mark.parametrize(("partners", "count"), [([WIRED], 0), ([LOST], 0), ([], 0), ([WIRED, LOST, BEN], 25)])
async def test_only_a_partner_on_wifi_gets_filler(
    autojump_clock: MockClock, partners: list[NodeId], count: int
) -> None:
    async with running(partners) as laptop:
        assert await laptop.datagrams_in(0.99) == count


async def test_filler_ends_when_the_route_moves_to_a_cable(autojump_clock: MockClock) -> None:
    async with running([BEN]) as laptop:
        assert await laptop.datagrams_in(1) > 0
        laptop.wireless.clear()
        await laptop.datagrams_in(31)
        assert await laptop.datagrams_in(5) == 0


async def test_an_unusable_address_does_not_stop_the_others(autojump_clock: MockClock) -> None:
    async with running([CARL], [BEN]) as laptop:
        laptop.hops[CARL] = "no address"
        laptop.wireless.add("no address")
        assert await laptop.datagrams_in(1) > 20


async def test_a_dormant_node_does_not_poll_until_it_wakes(autojump_clock: MockClock) -> None:
    begin_ticks(dormancy := Dormancy())
    dormancy.begin()
    async with running() as laptop:
        assert (await laptop.datagrams_in(100), laptop.polls) == (0, 1)
        laptop.work.append([BEN])
        dormancy.note_activity()
        assert await laptop.datagrams_in(0.01) == 1
