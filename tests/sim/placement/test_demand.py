"""The number of a model's instances follows its requests."""

from __future__ import annotations

import random
from dataclasses import replace
from typing import Any

import pytest
import trio

from meshinfer.base.ids import NodeId
from meshinfer.base.ticks import sleep_to_tick
from meshinfer.base.units import MIB
from meshinfer.extras.simulator.cluster import Cluster
from meshinfer.extras.simulator.engine import Step
from meshinfer.extras.simulator.exact_answers import exact_answer
from meshinfer.extras.simulator.witness import SPEED
from meshinfer.placement import demand
from meshinfer.placement.demand import LOOK_SECONDS
from meshinfer.planning.workload import Workload
from tests.sim.whole_agents import SMALL_MODEL, place, simulate

pytestmark = pytest.mark.ci

ONE_PLACE = Workload(1024, 1)
SLOW = replace(SPEED, step_seconds=0.1)


def cluster(**settings: Any) -> Cluster:
    return Cluster(random.Random(1), memory_bytes=48 * MIB, model=SMALL_MODEL, speed=SLOW, settings=settings)


def test_a_queue_gets_another_instance_that_is_freed_when_idle(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(demand, "EXTRA_SECONDS", 20.0)

    async def scenario(cluster: Cluster) -> None:
        first, second = cluster.nodes
        await place(cluster, first, first, ONE_PLACE)

        async def ask(number: int) -> None:
            request = cluster.request((number,), tokens=250, seed=number, workload=ONE_PLACE, deadline_seconds=300)
            assert await cluster.ask(first, request) == exact_answer((number,), number, 250)

        async with trio.open_nursery() as clients:
            for number in range(2):
                clients.start_soon(ask, number)
            await cluster.until(lambda: [each.state for each in first.instances()] == ["ready", "ready"])
            used = {each.placement.node_ids for each in first.instances()}
            assert used == {(first.node_id,), (second.node_id,)}
            # The request that waited moves to the new instance.
            await cluster.until(lambda: [each.sessions for each in first.instances()] == [1, 1])
        await trio.sleep(demand.EXTRA_SECONDS + 10)
        assert [each.placement.node_ids for each in second.instances()] == [(first.node_id,)]

    simulate(cluster(), scenario, 2)


def test_the_mesh_becomes_dormant_only_after_an_extra_instance_is_freed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(demand, "EXTRA_SECONDS", 40.0)

    async def scenario(cluster: Cluster) -> None:
        first, _ = cluster.nodes
        await place(cluster, first, first, ONE_PLACE)
        async with trio.open_nursery() as clients:
            for number in range(2):
                request = cluster.request((number,), tokens=250, workload=ONE_PLACE, deadline_seconds=300)
                clients.start_soon(cluster.ask, first, request)
        assert len(first.instances()) == 2
        await cluster.until(lambda: any(node.services.this_node.dormancy.is_dormant for node in cluster.nodes), 90)
        assert len(first.instances()) == 1

    simulate(cluster(dormant_after_seconds=8.0), scenario, 2)


def test_a_chat_goes_on_where_it_was_read() -> None:
    async def scenario(cluster: Cluster) -> None:
        first, second = cluster.nodes
        await place(cluster, first, first, ONE_PLACE)
        steps: list[Step] = []
        cluster.fabric.witness = steps.append
        chat, others = tuple(range(200)), (7,)

        async def ask(prompt: tuple[int, ...], tokens: int) -> set[NodeId]:
            """The nodes that answered."""
            request = cluster.request(prompt, tokens=tokens, workload=ONE_PLACE, deadline_seconds=300)
            await cluster.ask(first, request)
            return {step.node_id for step in steps if step.session_id == request.session_id}

        async with trio.open_nursery() as clients:
            for _ in range(2):
                clients.start_soon(ask, others, 90)
            await cluster.until(lambda: [each.state for each in first.instances()] == ["ready", "ready"])
        await trio.sleep(3)  # until the nodes know that both are idle
        (usual,) = await ask(others, 2)
        async with trio.open_nursery() as clients:
            clients.start_soon(ask, others, 30)
            await trio.sleep(1)
            assert await ask(chat, 2) == {first.node_id, second.node_id} - {usual}
        await trio.sleep(3)
        assert await ask((*chat, 1, 2, 3), 2) == {first.node_id, second.node_id} - {usual}
        await trio.sleep(3)
        assert await ask(others, 2) == {usual}

    simulate(cluster(), scenario, 2)


def test_no_more_instances_than_allowed() -> None:
    async def scenario(cluster: Cluster) -> None:
        first, _ = cluster.nodes
        await place(cluster, first, first, ONE_PLACE)
        async with trio.open_nursery() as clients:
            for number in range(3):
                request = cluster.request((number,), tokens=90, workload=ONE_PLACE, deadline_seconds=300)
                clients.start_soon(cluster.ask, first, request)
            await trio.sleep(10)
            assert len(first.instances()) == 1

    simulate(cluster(instances_per_model=1), scenario, 2)


def test_an_idle_model_is_unloaded_and_loaded_again_by_the_next_request() -> None:
    async def scenario(cluster: Cluster) -> None:
        first, second = cluster.nodes
        await place(cluster, first, first, ONE_PLACE)
        await trio.sleep(7)
        assert len(second.instances()) == 1
        await trio.sleep(8)
        assert second.instances() == ()
        assert await cluster.ask(second, cluster.request((5,), tokens=9, seed=7, workload=ONE_PLACE)) == exact_answer(
            (5,), 7, 9
        )

    simulate(cluster(keep_alive_seconds=10.0), scenario, 2)


@pytest.mark.parametrize("tokens", [1, 2])
def test_requests_between_two_polls_keep_a_model_loaded(tokens: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        (node,) = cluster.nodes
        await place(cluster, node, node, ONE_PLACE)
        for number in range(8):
            await sleep_to_tick(LOOK_SECONDS)
            await trio.sleep(2.1)
            assert node.instances(), "the next request would load it again"
            await cluster.ask(node, cluster.request((number,), tokens=tokens, workload=ONE_PLACE))
        await trio.sleep(12)
        assert node.instances() == ()

    simulate(cluster(keep_alive_seconds=10.0), scenario, 1)


def test_the_latest_request_says_how_long_an_idle_model_stays() -> None:
    async def scenario(cluster: Cluster) -> None:
        first, second = cluster.nodes
        await place(cluster, first, first, ONE_PLACE)
        for seconds in (5.0, 1e10, 20.0):  # the longer one replaces the shorter one
            assert second.services.demand is not None
            await second.services.demand.keep_loaded(SMALL_MODEL.model_id, seconds)
            await trio.sleep(4)
        assert len(second.instances()) == 1
        await trio.sleep(10)
        assert second.instances() == ()

    simulate(cluster(), scenario, 2)


def test_a_pinned_model_stays() -> None:
    async def scenario(cluster: Cluster) -> None:
        first, second = cluster.nodes
        await place(cluster, first, first, ONE_PLACE)
        await trio.sleep(15)
        assert len(second.instances()) == 1

    simulate(cluster(keep_alive_seconds=10.0, pinned_models=(SMALL_MODEL.model_id,)), scenario, 2)
