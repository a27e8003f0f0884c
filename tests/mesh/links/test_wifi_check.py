"""The Wi-Fi check, in virtual time over the emulator's model of the radios."""

from __future__ import annotations

import itertools
import random
from collections.abc import Callable
from dataclasses import dataclass, replace
from types import SimpleNamespace
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from meshinfer.base.errors import PeerLost, Refused
from meshinfer.base.ids import NodeId
from meshinfer.mesh.links.wifi_check import WifiCheck
from meshinfer.mesh.links.wifi_patterns import RoundTrip, periodic_pauses
from meshinfer.topology.graph import Topology
from meshinfer.transport.base import Handler
from meshinfer.wire.wifi import WifiReport
from tests import slow_except
from tests.tools.real_agents.wifi import LINUX_DOZE_SECONDS, Medium, Radio

ANNA, BEN, CARL = map(NodeId, ("anna", "ben", "carl"))
GOOD = Radio(loss=0)
DOZING = replace(GOOD, doze_seconds=LINUX_DOZE_SECONDS)
RETRANSMISSION_SECONDS = 0.2


class Air:
    """Carries messages as TCP would, over a `Medium`."""

    def __init__(self, radio: Radio, seed: int, nodes: tuple[NodeId, ...]) -> None:
        self.medium, self.nodes = Medium(radio, random.Random(seed)), nodes
        self.handlers: dict[NodeId, Handler] = {}
        self.lost_from = float("inf")
        self._numbers = itertools.count()
        self._waiting: dict[bytes, trio.Event] = {}
        for node in nodes:
            self.medium.add(node)
        for node in nodes:  # the access point learns the addresses
            self.medium.send(node, b"\xff" * 6 + _address(node), -1.0)

    async def carry(self, sender: NodeId, receiver: NodeId) -> None:
        frame = _address(receiver) + _address(sender) + next(self._numbers).to_bytes(8)
        arrived = self._waiting[frame] = trio.Event()
        while receiver not in (times := self.medium.send(sender, frame, trio.current_time())):  # noqa: ASYNC110
            await trio.sleep(RETRANSMISSION_SECONDS)
        self._deliver([])
        await trio.sleep_until(times[receiver])
        self._deliver([(receiver, frame)])
        while not arrived.is_set():
            with trio.move_on_at(self.medium.next_wake_at):
                await arrived.wait()
            self._deliver([])

    def _deliver(self, frames: list[tuple[str, bytes]]) -> None:
        for _, frame in self.medium.deliver(frames, trio.current_time()):
            self._waiting.pop(frame).set()

    async def ping_as_the_mesh_does(self, one: NodeId, other: NodeId) -> None:
        while True:
            await self.carry(one, other)
            await self.carry(other, one)
            await trio.sleep(0.47)


def _address(node: NodeId) -> bytes:
    return b"\x02" + node.encode().ljust(5)


@dataclass
class AirTransport:
    air: Air
    node_id: NodeId

    def serve(self, method: str, handler: Handler) -> None:
        self.air.handlers[self.node_id] = handler

    def peers(self) -> frozenset[NodeId]:
        return frozenset(self.air.nodes) - {self.node_id}

    def peer_host(self, peer: NodeId) -> str:
        return peer

    async def call(self, peer: NodeId, method: str, payload: bytes, timeout_seconds: float) -> bytes:
        await self.air.carry(self.node_id, peer)
        if peer not in self.air.handlers:
            raise Refused("the method is not known here")
        if trio.current_time() > self.air.lost_from:
            raise PeerLost("it is gone")
        reply = await self.air.handlers[peer](self.node_id, payload)
        await self.air.carry(peer, self.node_id)
        return reply


async def check(
    radio: Radio,
    seed: int = 1,
    *,
    nodes: tuple[NodeId, ...] = (ANNA, BEN),
    wired: tuple[NodeId, ...] = (),
    topology: Callable[[], Any] = lambda: Topology.of((), ()),
    prepare: Callable[[Air, trio.Nursery], object] = lambda air, nursery: None,
) -> list[WifiReport]:
    """Anna's reports."""
    air = Air(radio, seed, nodes)
    checks = [
        WifiCheck(AirTransport(air, node), topology, lambda _, node=node: "" if node in wired else "wlan0")
        for node in nodes
    ]
    async with trio.open_nursery() as nursery:
        for each in checks:
            nursery.start_soon(each.run)
        for pair in itertools.combinations(nodes, 2):
            nursery.start_soon(air.ping_as_the_mesh_does, *pair)
        prepare(air, nursery)
        reports = await checks[0].check()
        nursery.cancel_scope.cancel()
    return reports


def faults(report: WifiReport) -> tuple[bool, bool, bool]:
    assert report.is_measured
    return bool(report.own.doze_seconds), bool(report.peer.doze_seconds), bool(report.pause_seconds)


SEEDS = slow_except(list(range(20)), [0])


@pytest.mark.ci
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize(
    "radio",
    [GOOD, Radio(loss=0.02), Radio(jitter_seconds=0.015, loss=0.01), Radio(rtt_seconds=0.15, jitter_seconds=0.005)],
    ids=["good", "lossy", "crowded", "distant"],
)
async def test_an_ordinary_link_raises_no_alarm(autojump_clock: MockClock, radio: Radio, seed: int) -> None:
    assert [faults(each) for each in await check(radio, seed)] == [(False, False, False)]


@pytest.mark.ci
@pytest.mark.parametrize("seed", SEEDS)
async def test_both_ends_of_each_link_are_found_to_doze(autojump_clock: MockClock, seed: int) -> None:
    reports = await check(DOZING, seed, nodes=(ANNA, BEN, CARL))
    assert [faults(each)[1:] for each in reports] == [(True, False)] * 2
    assert 0.02 < max(each.own.doze_seconds for each in reports) < 0.11


async def test_a_wired_end_is_never_said_to_doze(autojump_clock: MockClock) -> None:
    assert [faults(each) for each in await check(DOZING, wired=(ANNA,))] == [(False, True, False)]


@pytest.mark.ci
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize(("seconds", "period"), [(0.07, 0.524), (0.09, 1.5)])
async def test_periodic_pauses_are_found_and_not_taken_for_dozing(
    autojump_clock: MockClock, seconds: float, period: float, seed: int
) -> None:
    (report,) = await check(Radio(stall_seconds=seconds, stall_period_seconds=period), seed)
    assert faults(report) == (False, False, True)
    assert round(period / report.period_seconds, 1) in {1, 2}, "both ends pause, perhaps in turns"


async def test_a_periodically_late_event_loop_is_not_blamed_on_the_link(autojump_clock: MockClock) -> None:
    async def block() -> None:
        while True:
            await trio.sleep(0.42)
            autojump_clock.jump(0.08)

    slow = replace(GOOD, rtt_seconds=0.02)
    (report,) = await check(slow, prepare=lambda _, nursery: nursery.start_soon(block))
    assert faults(report) == (False, False, False)


async def test_cables_are_left_out_at_once(autojump_clock: MockClock) -> None:
    began = trio.current_time()
    assert await check(GOOD, wired=(ANNA, BEN)) == []
    assert trio.current_time() - began < 0.1


@pytest.mark.parametrize("after_seconds", [1.0, 5.0])
async def test_a_neighbour_that_is_lost_yields_no_verdict(autojump_clock: MockClock, after_seconds: float) -> None:
    (report,) = await check(DOZING, prepare=lambda air, _: setattr(air, "lost_from", after_seconds))
    assert (report.is_measured, report.peer.doze_seconds) == (False, 0)


@pytest.mark.ci
@pytest.mark.parametrize("after_seconds", [0.0, 2.0, 5.0])
async def test_a_busy_mesh_yields_no_verdict(autojump_clock: MockClock, after_seconds: float) -> None:
    def topology() -> SimpleNamespace:
        return SimpleNamespace(nodes=[SimpleNamespace(seats=(), transfers=trio.current_time() >= after_seconds)])

    (report,) = await check(DOZING, topology=topology)
    assert not report.is_measured


@pytest.mark.ci
@pytest.mark.parametrize("share", [0.01, 0.03, 0.1, 0.3])
def test_random_pauses_are_rarely_taken_for_periodic_ones(share: float) -> None:
    def series(rng: random.Random) -> list[RoundTrip]:
        now, trips = 0.0, []
        while now < 12:
            seconds = rng.uniform(0.04, 0.25) if rng.random() < share else 0.004
            now += 0.015 + seconds
            trips.append(RoundTrip(now, seconds))
        return trips

    assert sum(bool(periodic_pauses(series(random.Random(seed)))) for seed in range(200)) <= 1


async def test_a_link_that_has_moved_to_a_cable_is_left_out_at_once(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    air = Air(GOOD, 1, (ANNA, BEN))
    anna, _ = (
        WifiCheck(AirTransport(air, node), lambda: Topology.of((), ()), lambda host: "" if host == "cable" else "wlan0")
        for node in air.nodes
    )
    assert len(await anna.check()) == 1
    monkeypatch.setattr(AirTransport, "peer_host", lambda _self, _peer: "cable")
    assert await anna.check() == []
