"""A backup keeps the layers of another node's seat loaded while its memory is idle.

These tests run whole agents with the exact engine on virtual time.
"""

from __future__ import annotations

import random
from collections.abc import AsyncGenerator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Any
from unittest.mock import Mock

import pytest
import trio
from trio.testing import MockClock

from meshinfer.base.ids import ModelId
from meshinfer.base.units import MIB
from meshinfer.extras.simulator.cluster import WORKLOAD, Cluster, SimNode
from meshinfer.extras.simulator.engine import FakeRunner, FakeSpeed
from meshinfer.extras.simulator.exact_answers import exact_answer
from meshinfer.failover.losses import losses_now
from meshinfer.node.instances import Instance
from meshinfer.planning.workload import Constraints
from meshinfer.seats.standbys import (
    BACK_OFF_SECONDS,
    BATTERY_SECONDS,
    LOOK_SECONDS,
    SETTLE_SECONDS,
    next_backups,
)
from meshinfer.system.hardware.power import Battery
from meshinfer.wire.messages import Place
from tests.sim.whole_agents import SMALL_MODEL

SPEED = FakeSpeed(load_seconds=3.0, step_seconds=0.05)
OTHER = replace(SMALL_MODEL, model_id=ModelId("phantom/other"), digest="5a" * 24)
STARTED_SECONDS = SETTLE_SECONDS + 3 * LOOK_SECONDS
"""By then, a standby would have started."""


@dataclass
class Served:
    cluster: Cluster
    origin: SimNode
    """The last node. It is a backup, and has no seat unless all nodes have one."""

    @property
    def instance(self) -> Instance:
        return next(each for each in self.origin.instances() if each.placement.model_id == SMALL_MODEL.model_id)

    def standbys(self, node: SimNode | None = None) -> list[FakeRunner]:
        return self.cluster.fabric.standbys_of((node or self.origin).node_id)

    async def loaded(self, count: int = 1) -> list[FakeRunner]:
        def loaded() -> int:
            return sum(each.is_loaded for each in self.origin.services.this_node.own_card().backups)

        await self.cluster.until(lambda: loaded() == count)
        return self.standbys()

    def offer(self, size_bytes: int) -> None:
        self.origin.services.this_node.announce(memory_usable_bytes=size_bytes)

    async def pause_at_loss_of(self, lost: SimNode) -> float:
        times: list[float] = []

        def on_token(index: int) -> None:
            times.append(trio.current_time())
            if index == 3:
                self.cluster.kill(lost)

        answer = await self.cluster.ask(self.origin, self.cluster.request((1, 2), 10), on_token)
        assert answer == exact_answer((1, 2), 7, 10)
        return max(after - before for before, after in pairwise(times))


async def place(through: SimNode, model_id: ModelId, nodes: Sequence[SimNode]) -> None:
    layers = tuple((node.node_id, SMALL_MODEL.layer_count // len(nodes)) for node in nodes)
    only = Constraints(nodes=tuple(node.node_id for node in nodes), layers=layers)
    await through.services.placer.client.place(Place(model_id, WORKLOAD, only))


@asynccontextmanager
async def served(count: int = 2, seats: int = 1, **settings: Any) -> AsyncGenerator[Served]:
    """The first `seats` nodes run a model that fits on one."""
    cluster = Cluster(random.Random(1), model=SMALL_MODEL, others=(OTHER,), speed=SPEED, settings=settings)
    async with cluster.running(count):
        case = Served(cluster, cluster.nodes[-1])
        await place(case.origin, SMALL_MODEL.model_id, cluster.nodes[:seats])
        await cluster.until(lambda: [each.state for each in case.origin.instances()] == ["ready"])
        yield case
    assert cluster.network.failures == []


@pytest.mark.ci
@pytest.mark.parametrize(("count", "seats", "standbys"), [(2, 1, 1), (3, 2, 2), (2, 2, 1)])
async def test_a_failover_to_a_standby_loads_nothing(
    autojump_clock: MockClock, count: int, seats: int, standbys: int
) -> None:
    async with served(count, seats) as case:
        waiting = await case.loaded(standbys)
        before = case.cluster.fabric.runners_of(case.origin.node_id)
        assert await case.pause_at_loss_of(case.cluster.nodes[0]) < SPEED.load_seconds
        after = case.cluster.fabric.runners_of(case.origin.node_id)
        assert len(after) == len(before) + 1
        assert {*after} <= {*before, *waiting}
        assert len(case.standbys()) == standbys - 1, "that of another seat stays"


async def test_a_failover_to_a_standby_cancels_a_speed_probe(autojump_clock: MockClock) -> None:
    async with served() as case, trio.open_nursery() as probes:
        await case.loaded()
        probes.start_soon(case.origin.services.seats.runners.probe_gate.probe, trio.sleep_forever)
        await case.pause_at_loss_of(case.cluster.nodes[0])
        still_running = len(probes.child_tasks)
        probes.cancel_scope.cancel()
    assert still_running == 0


@pytest.mark.ci
async def test_a_standby_is_warmed_up_and_is_no_seat(autojump_clock: MockClock) -> None:
    async with served(3, 2) as case:
        await case.loaded(2)
        await trio.sleep(LOOK_SECONDS)
        services = case.origin.services
        card = services.this_node.own_card()
        assert [each.prompt_tokens > 0 for each in services.seats.runners.heartbeats().values()] == [True] * 2
        assert (card.seats, card.placements, card.memory_promised_bytes) == ((), (), 0)
        assert not services.is_working()
        failover, _ = (await losses_now(services.this_node)).failovers
        assert (failover.seats[0].standby, failover.terms.load_seconds) == ("ready", 0)


async def test_no_standby_loads_before_the_instance_has_settled_or_with_the_setting_off(
    autojump_clock: MockClock,
) -> None:
    async with served() as case:
        await trio.sleep(SETTLE_SECONDS - 0.1)
        assert not case.standbys()
    async with served(standby=False) as case:
        await trio.sleep(STARTED_SECONDS)
        assert not case.standbys()
        assert case.origin.services.this_node.own_card().backups


async def test_another_model_gets_the_memory_of_a_standby(autojump_clock: MockClock) -> None:
    async with served() as case:
        await case.loaded()
        await place(case.origin, OTHER.model_id, [case.origin])
        assert not case.standbys()
        await case.cluster.until(lambda: [each.state for each in case.origin.instances()] == ["ready"] * 2)


@pytest.mark.slow
async def test_other_programs_get_the_memory_and_the_standby_backs_off(autojump_clock: MockClock) -> None:
    async with served() as case:
        for times in (1, 2):
            await case.loaded()
            case.offer(16 * MIB)
            assert await case.cluster.until(lambda: not case.standbys()) < 0.1
            case.offer(48 * MIB)
            await trio.sleep(times * BACK_OFF_SECONDS - 1)
            assert not case.standbys()
        await case.loaded()


@pytest.mark.slow
async def test_a_standby_lasts_and_its_crash_breaks_nothing(autojump_clock: MockClock) -> None:
    async with served(3, 2) as case:
        runners, epoch = await case.loaded(2), case.instance.epoch
        await trio.sleep(120)
        assert case.standbys() == runners
        runners[0].die("killed")
        runners[1].hang(frozen=True)
        await trio.sleep(BACK_OFF_SECONDS - 1)
        assert not case.standbys()
        await case.loaded(2)
        assert (case.instance.epoch, case.instance.state) == (epoch, "ready")


async def test_unloading_ends_the_standby(autojump_clock: MockClock) -> None:
    async with served() as case:
        await case.loaded()
        freed, _ = await case.cluster.nodes[0].services.planner.delete(case.instance)
        assert not case.standbys()
        assert list(freed) == [case.cluster.nodes[0].node_id]
        await case.cluster.until(lambda: case.origin.services.this_node.own_card().backups == (), 2 * LOOK_SECONDS)


@pytest.mark.slow
async def test_the_standby_of_a_lost_model_ends_if_no_request_comes(autojump_clock: MockClock) -> None:
    async with served() as case:
        await case.loaded()
        case.cluster.kill(case.cluster.nodes[0])
        await case.cluster.until(lambda: not case.standbys())
        await case.loaded(0)


@pytest.mark.slow
async def test_no_standby_on_battery(autojump_clock: MockClock) -> None:
    async with served() as case:
        await case.loaded()
        case.origin.services.seats.backups.read_battery = lambda: Battery(90, plugged_in=False)
        await case.cluster.until(lambda: not case.standbys(), BATTERY_SECONDS + 2 * LOOK_SECONDS)
        await trio.sleep(2 * BACK_OFF_SECONDS)
        assert not case.standbys()


async def test_backups_are_not_reviewed_while_nothing_changes(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with served() as case:
        await case.loaded()
        await trio.sleep(STARTED_SECONDS)
        monkeypatch.setattr("meshinfer.seats.standbys.next_backups", review := Mock(wraps=next_backups))
        await trio.sleep(BATTERY_SECONDS / 2)
        assert review.call_count <= len(case.cluster.nodes), "at most the review after a reading of the battery"


@pytest.mark.ci
async def test_an_idle_node_that_joins_takes_the_standby_over(autojump_clock: MockClock) -> None:
    async with served(2, 2) as case:
        await case.loaded()
        joiner = await case.cluster.start("joiner", case.origin.home.with_name("joiner"))
        await case.cluster.until(lambda: len(case.standbys(joiner)) == 2)
        assert not any(case.standbys(node) for node in case.cluster.nodes[:2])


async def test_a_leaving_node_hands_over_to_the_standby(autojump_clock: MockClock) -> None:
    async with served() as case:
        waiting = await case.loaded()
        await case.cluster.nodes[0].services.leave("node left")
        assert case.cluster.fabric.runners_of(case.origin.node_id) == waiting
        assert await case.cluster.ask(case.origin, case.cluster.request((1, 2), 3)) == exact_answer((1, 2), 7, 3)
