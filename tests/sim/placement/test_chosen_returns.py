"""A placement that a user chose comes back with its node. Whole agents in virtual time."""

from __future__ import annotations

import random
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from meshinfer.base.units import MIB
from meshinfer.extras.simulator.cards import model_card
from meshinfer.extras.simulator.cluster import Cluster
from meshinfer.extras.simulator.witness import SPEED
from meshinfer.planning.workload import Constraints
from meshinfer.topology.placement import Placement
from meshinfer.wire.messages import Place
from tests.sim.failover.test_disk_failover import RETURN_SECONDS, ask, is_split, placement
from tests.sim.failover.test_interruptions import take_away
from tests.sim.failover.test_waiting import WORKLOAD, responding

pytestmark = pytest.mark.ci


@asynccontextmanager
async def roomy(**options: Any) -> AsyncGenerator[Cluster]:
    """Two nodes, each of which holds the whole model."""
    async with Cluster(random.Random(1), **{"speed": SPEED, "memory_bytes": 400 * MIB, **options}).running(
        2
    ) as cluster:
        yield cluster
    assert cluster.network.failures == []


async def choose(cluster: Cluster, at: int = 0, **constraints: Any) -> Placement:
    """Load the model through a node, by default with two layers on the second."""
    constraints = constraints or {"layers": ((cluster.nodes[1].node_id, 2),)}
    request = Place(cluster.model.model_id, WORKLOAD, Constraints(**constraints), replaces=True, is_fixed=True)
    services = cluster.nodes[at].services
    chosen = (await services.placer.loader.load(request)).placement
    await services.chosen_returns.choices.placed(request, chosen)
    await services.chosen_returns.choices.remember(request)
    await cluster.until(lambda: is_split(cluster, chosen), 60)
    await trio.sleep(3)
    return chosen


async def lose(cluster: Cluster, how: str = "lost") -> None:
    await take_away(cluster, how)
    await trio.sleep(20)
    await ask(cluster)
    assert placement(cluster).node_ids == (cluster.nodes[0].node_id,)


def report(cluster: Cluster) -> str:
    return " ".join(each.text for each in cluster.nodes[0].services.chosen_returns.reports())


@pytest.mark.parametrize(("how", "at"), [("lost", 0), pytest.param("killed", 1, marks=pytest.mark.slow), ("paused", 1)])
async def test_chosen_layers_come_back_during_a_response(autojump_clock: MockClock, how: str, at: int) -> None:
    async with roomy(speed=replace(SPEED, step_seconds=0.1)) as cluster:
        chosen, other = await choose(cluster, at), cluster.nodes[1]
        await lose(cluster, how)
        plain_load = Place(cluster.model.model_id, WORKLOAD, Constraints())
        await cluster.nodes[0].services.chosen_returns.choices.remember(plain_load)
        assert "returns to the placement that you chose when" in report(cluster)
        if how == "lost":
            cluster.resume(other)
        elif how == "paused":
            await other.services.pausing.resume()
        else:
            await cluster.restart(other)
        await trio.sleep(5)
        (announced,) = cluster.nodes[0].services.chosen_returns.reports()
        await trio.sleep(announced.seconds - 6)
        async with responding(cluster) as response:
            assert not is_split(cluster, chosen)
            await cluster.until(lambda: is_split(cluster, chosen), 10)
            assert not response.is_right, "it is still running"
        assert (response.is_right, placement(cluster).is_fixed, report(cluster)) == (True, True, "")


@pytest.mark.parametrize("option", ["nodes", "strategy"])
async def test_other_choices_come_back_too(autojump_clock: MockClock, option: str) -> None:
    async with roomy(model=replace(model_card((8 * MIB,) * 8), tensor_degrees=(2,))) as cluster:
        other = cluster.nodes[1]
        chosen = await choose(cluster, **{option: (other.node_id,) if option == "nodes" else "tensor"})
        await lose(cluster)
        cluster.resume(other)
        await trio.sleep(RETURN_SECONDS)
        assert is_split(cluster, chosen)


@pytest.mark.slow
@pytest.mark.parametrize("chooses_again", [True, False])
async def test_a_returning_node_does_not_undo_a_later_load(autojump_clock: MockClock, chooses_again: bool) -> None:
    async with roomy() as cluster:
        own, other = cluster.nodes
        await choose(cluster, at=1)
        await lose(cluster, "killed")
        if chooses_again:
            await choose(cluster, nodes=(own.node_id,))
        else:
            await own.services.chosen_returns.choices.forget(cluster.model.model_id)
        other = await cluster.restart(other)
        await trio.sleep(RETURN_SECONDS)
        assert (placement(cluster).node_ids, other.services.chosen_returns.reports()) == ((own.node_id,), [])


async def test_a_choice_outlasts_a_restart_of_all_nodes(autojump_clock: MockClock) -> None:
    async with roomy() as cluster:
        chosen, (own, other) = await choose(cluster), cluster.nodes
        cluster.kill(own)
        cluster.kill(other)
        await trio.sleep(1)
        own = await cluster.restart(own)
        await trio.sleep(5)
        await cluster.ask(own, cluster.request((1, 2), 3, 7, 900))
        await cluster.restart(other)
        await trio.sleep(RETURN_SECONDS)
        assert [each.placement.seats for each in own.instances()] == [chosen.seats]


async def test_the_return_waits_for_memory(autojump_clock: MockClock) -> None:
    async with roomy() as cluster:
        chosen, other = await choose(cluster), cluster.nodes[1]
        await lose(cluster, "killed")
        other = await cluster.restart(other)
        other.services.this_node.announce(memory_usable_bytes=MIB)
        await trio.sleep(RETURN_SECONDS)
        assert "if the laptops have room for it" in report(cluster)
        other.services.this_node.announce(memory_usable_bytes=400 * MIB)
        await cluster.until(lambda: is_split(cluster, chosen), 30)
