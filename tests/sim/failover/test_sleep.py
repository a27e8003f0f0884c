"""Laptops sleep as they really do: several times, and with brief wakes. Whole agents in virtual time."""

from __future__ import annotations

import random
from dataclasses import replace
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from meshinfer.agent.backend import AgentBackend
from meshinfer.base.units import GIB
from meshinfer.extras.simulator.cards import model_card
from meshinfer.extras.simulator.cluster import Cluster
from meshinfer.extras.simulator.witness import SPEED
from meshinfer.failover.absences import STAY_SECONDS
from tests import slow_except
from tests.sim.failover.test_disk_failover import (
    MIXTURE,
    RETURN_SECONDS,
    ask,
    counted_loads,
    is_on_disk,
    is_split,
    placement,
)
from tests.sim.failover.test_waiting import OTHER, PROMPT, gap, load, responding, room

pytestmark = pytest.mark.ci


async def sleep(cluster: Cluster, awake_seconds: float, interval_seconds: float) -> None:
    """The second node sleeps and wakes, until cancelled."""
    while True:
        cluster.stop(cluster.nodes[1])
        await trio.sleep(interval_seconds - awake_seconds)
        cluster.resume(cluster.nodes[1])
        await trio.sleep(awake_seconds)


async def answers_during_sleep(awake_seconds: float, interval_seconds: float, **options: Any) -> tuple[int, int]:
    """The responses and the loads in 300 s."""
    answers = 0
    async with room(**options) as cluster, trio.open_nursery() as nursery:
        loads = counted_loads(cluster)
        nursery.cancel_scope.relative_deadline = 300
        nursery.start_soon(sleep, cluster, awake_seconds, interval_seconds)
        while True:
            await cluster.ask(cluster.nodes[0], cluster.request(PROMPT, 20, 7, 900))
            answers += 1
    return answers, len(loads)


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [
        {"model": MIXTURE, "speed": replace(SPEED, step_seconds=0.2)},
        {"count": 3, "speed": replace(SPEED, step_seconds=0.2, load_seconds=40.0), "settings": {"standby": False}},
    ],
    ids=["from disk", "a slow repair in memory"],
)
async def test_brief_wakes_cost_few_responses(autojump_clock: MockClock, options: dict[str, Any]) -> None:
    away, _ = await answers_during_sleep(0, 400, **options)
    waking, loads = await answers_during_sleep(2, 29, **options)
    assert waking >= 0.8 * away > 10
    assert loads <= 2


@pytest.mark.slow
async def test_wakes_of_45_seconds_do_not_bring_the_model_back(autojump_clock: MockClock) -> None:
    _, loads = await answers_during_sleep(45, 80, model=MIXTURE, speed=replace(SPEED, step_seconds=0.2))
    assert loads == 1


@pytest.mark.slow
async def test_the_gaps_of_a_weak_wifi_do_not_add_up(autojump_clock: MockClock) -> None:
    async with room(model=MIXTURE, speed=replace(SPEED, step_seconds=1.5)) as cluster:
        loads = counted_loads(cluster)
        async with responding(cluster, 120):
            for _ in range(7):
                await gap(cluster, 7)
                await trio.sleep(30)
        assert not loads


async def test_a_longer_conversation_during_a_wake_stays_on_the_disk(autojump_clock: MockClock) -> None:
    async with room(model=MIXTURE) as cluster:
        cluster.stop(cluster.nodes[1])
        await ask(cluster)
        cluster.resume(cluster.nodes[1])
        await trio.sleep(10)
        await ask(cluster, PROMPT * 10)
        assert is_on_disk(cluster)


@pytest.mark.parametrize("awake_seconds", slow_except([5, STAY_SECONDS + 5], [5]))
@pytest.mark.parametrize(
    "options",
    [
        {"model": MIXTURE},
        pytest.param({"count": 3, "others": [OTHER]}, marks=pytest.mark.slow),
        {"model": model_card((2 * GIB,) * 8), "memory_bytes": 20 * GIB, "overhead_bytes": 3 * GIB},
    ],
    ids=["from disk", "an eviction", "other layers"],
)
async def test_the_wait_of_a_second_nap_is_predicted_and_no_longer(
    autojump_clock: MockClock, options: dict[str, Any], awake_seconds: float
) -> None:
    async with room(**options, speed=replace(SPEED, step_seconds=0.2)) as cluster:
        own, other = cluster.nodes[:2]
        backend = AgentBackend(own.services, trio.Path)

        async def predicted() -> float:
            ours = (each for each in (await backend.losses()).failovers if each.model_id == cluster.model.model_id)
            return next(each.wait_seconds for each in ours if each.node_id == other.node_id)

        if "others" in options:
            await load(cluster, OTHER, [2])
        await ask(cluster)
        await trio.sleep(10)
        first = await predicted()
        await gap(cluster, 20)
        await trio.sleep(awake_seconds)
        loads = counted_loads(cluster)
        async with responding(cluster) as response:
            await trio.sleep(5)  # until the cards count its tokens
            second = await predicted()
            cluster.stop(other)
            waited = await cluster.until(lambda: bool(loads), 200)
        assert response.is_right
        assert second <= first + 1
        assert second <= waited <= second + 5


async def test_a_sleeper_does_not_stop_the_model_of_a_restarted_node(autojump_clock: MockClock) -> None:
    async with Cluster(random.Random(1), speed=SPEED, model=MIXTURE).running(2) as cluster:
        own, other = cluster.nodes
        await ask(cluster)
        for _ in range(3):  # each gap raises the epoch
            await gap(cluster, 5)
            await trio.sleep(30)
        split = placement(cluster)
        cluster.stop(other)
        await trio.sleep(40)
        cluster.kill(own)
        cluster.nodes[0] = await cluster.restart(own)
        await trio.sleep(1)
        await ask(cluster)
        cluster.resume(other)
        with pytest.raises(trio.TooSlowError):
            await cluster.until(lambda: not is_on_disk(cluster), 30)
        await cluster.until(lambda: is_split(cluster, split), RETURN_SECONDS)


async def test_a_node_without_clients_does_not_repair_alone(autojump_clock: MockClock) -> None:
    async with room(memory_bytes=GIB) as cluster:
        await ask(cluster)
        await trio.sleep(5)
        for _ in range(3):
            await gap(cluster, 27)
            await trio.sleep(2)
            (instance,) = cluster.nodes[0].instances()
            assert (instance.state, instance.epoch) == ("ready", 2)
            assert instance.placement.node_ids == (cluster.nodes[0].node_id,)
