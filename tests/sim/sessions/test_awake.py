"""A node stays awake while it works for an answer, and only then."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from functools import partial

import pytest
import trio
from trio.testing import MockClock

from meshinfer.extras.simulator.cluster import WORKLOAD, Cluster
from meshinfer.extras.simulator.engine import FakeSpeed
from meshinfer.system.hardware.power import LINGER_SECONDS, stay_awake
from tests.sim.whole_agents import SMALL_MODEL, cluster_of_small_model, place, simulate, three_of

SETTLED_SECONDS = LINGER_SECONDS + 10


@asynccontextmanager
async def watching(cluster: Cluster) -> AsyncGenerator[set[str]]:
    """The names of the nodes that hold their assertion."""
    awake: set[str] = set()

    @asynccontextmanager
    async def assertion(name: str) -> AsyncGenerator[None]:
        awake.add(name)
        yield
        awake.remove(name)

    async with trio.open_nursery() as nursery:
        for node in cluster.nodes:
            nursery.start_soon(stay_awake, node.services.is_working, partial(assertion, node.name))
        yield awake
        nursery.cancel_scope.cancel()


@pytest.mark.ci
async def test_origin_and_stages_stay_awake_from_loading_until_after_the_answer(autojump_clock: MockClock) -> None:
    del autojump_clock
    async with three_of(5, FakeSpeed(load_seconds=10.0)) as cluster, watching(cluster) as awake:
        await trio.sleep(5)
        assert not awake
        origin = cluster.nodes[0]
        async with trio.open_nursery() as asking:
            asking.start_soon(cluster.ask, origin, cluster.request([1, 2, 3], 8))
            await trio.sleep(5)
            (instance,) = origin.instances()
            assert instance.state == "loading"
            working = {origin.name} | {
                node.name for node in cluster.nodes if node.node_id in instance.placement.node_ids
            }
            assert awake == working
            assert len(working) < len(cluster.nodes)
        await trio.sleep(LINGER_SECONDS / 2)
        assert awake == working
        await trio.sleep(SETTLED_SECONDS)
        assert not awake
        assert [each.state for each in origin.instances()] == ["ready"]


def test_a_stage_notices_an_answer_that_is_shorter_than_the_interval_of_polling() -> None:
    async def scenario(cluster: Cluster) -> None:
        origin, stage = cluster.nodes
        await place(cluster, origin, stage, WORKLOAD)
        await trio.sleep(SETTLED_SECONDS)
        async with watching(cluster) as awake:
            await trio.sleep(5)
            assert not awake
            await cluster.ask(origin, cluster.request([1, 2, 3], 2, model_id=SMALL_MODEL.model_id))
            await trio.sleep(2)
            assert stage.name in awake

    simulate(cluster_of_small_model(), scenario, 2)
