"""Voluntary moves that meet each other, or a pause. Whole agents in virtual time."""

from __future__ import annotations

import random
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from dataclasses import replace

import pytest
import trio
from trio.testing import MockClock

from meshinfer.base.units import MIB
from meshinfer.extras.simulator.cluster import Cluster
from meshinfer.extras.simulator.witness import SPEED
from meshinfer.node.instances import is_ahead
from meshinfer.topology.placement import Placement
from tests.sim.failover.test_disk_failover import MIXTURE, RETURN_SECONDS, ask, is_on_disk, is_split, placement
from tests.sim.placement.test_chosen_returns import choose

pytestmark = pytest.mark.ci

LOAD_SECONDS = 10.0


@asynccontextmanager
async def returning_from_disk() -> AsyncGenerator[tuple[Cluster, Placement]]:
    """A user chose three nodes. The model was repaired on two, and runs from the disk of one. All are back.

    The two displacements double the wait for a return.
    """
    async with Cluster(random.Random(1), speed=SPEED, model=MIXTURE).running(3) as cluster:
        own, second, third = cluster.nodes
        chosen = await choose(cluster, layers=((own.node_id, 3), (second.node_id, 3), (third.node_id, 2)))
        for lost in (third, second):
            assert not is_on_disk(cluster)
            cluster.kill(lost)
            await trio.sleep(20)
            await ask(cluster)
        assert is_on_disk(cluster)
        cluster.fabric.speed = replace(SPEED, load_seconds=LOAD_SECONDS)
        cluster.nodes[1:] = [await cluster.restart(third), await cluster.restart(second)][::-1]
        yield cluster, chosen
    assert cluster.network.failures == []


def loads_ahead(cluster: Cluster) -> bool:
    return any(is_ahead(seat) for card in cluster.nodes[0].mesh.topology().nodes for seat in card.seats)


@pytest.mark.slow
async def test_a_model_moves_from_the_disk_straight_to_the_chosen_split(autojump_clock: MockClock) -> None:
    async with returning_from_disk() as (cluster, chosen):
        await cluster.until(lambda: not placement(cluster).stands_in_for, 2 * RETURN_SECONDS)
        assert placement(cluster).seats == chosen.seats


@pytest.mark.slow
@pytest.mark.parametrize("pausing", [0, 1])
async def test_a_pause_ends_a_return_from_disk_and_the_chosen_split_follows(
    autojump_clock: MockClock, pausing: int
) -> None:
    async with returning_from_disk() as (cluster, chosen):
        pauses, paused = cluster.nodes[pausing].services.pausing, cluster.nodes[pausing].node_id
        await cluster.until(lambda: loads_ahead(cluster), 2 * RETURN_SECONDS)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(pauses.pause, 1000)
            await trio.sleep(1)
            cards = cluster.nodes[0].mesh.topology().nodes
            targets = [each for card in cards for each in card.placements if not each.stands_in_for]
            assert all(paused not in each.node_ids for each in targets), "nothing is loaded for the paused node"
        await ask(cluster)
        await trio.sleep(40)
        assert (is_on_disk(cluster), paused in placement(cluster).node_ids) == (False, False)
        await pauses.resume()
        await cluster.until(lambda: is_split(cluster, chosen), 8 * RETURN_SECONDS)
        await ask(cluster)


async def test_no_timer_runs_without_an_instance(autojump_clock: MockClock) -> None:
    class Steps(trio.abc.Instrument):
        count = 0

        def before_task_step(self, task: trio.lowlevel.Task) -> None:
            self.count += task.name == "voluntary moves"

    awake = {"dormant_after_seconds": 0.0}  # becoming dormant changes the view
    async with Cluster(random.Random(1), speed=SPEED, memory_bytes=400 * MIB, settings=awake).running(1) as cluster:
        own, steps = cluster.nodes[0], Steps()
        await choose(cluster, nodes=(own.node_id,))
        await own.services.placer.client.delete(own.instances()[0].instance_id)
        await trio.sleep(30)
        trio.lowlevel.add_instrument(steps)
        await trio.sleep(60)
        assert (own.tasks("voluntary moves"), steps.count) == (1, 0)
