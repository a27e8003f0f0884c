"""Runners start while the files of their layers are still being fetched.

These tests run whole agents with the exact engine on virtual time.
"""

import random
from collections.abc import Callable
from pathlib import Path

import pytest
import trio

from meshinfer.base.errors import CorruptModel
from meshinfer.extras.simulator.cluster import WORKLOAD, Cluster
from meshinfer.extras.simulator.engine import FakeSpeed
from meshinfer.node.this_node import ThisNode
from meshinfer.planning.workload import Constraints
from meshinfer.topology.placement import Placement
from meshinfer.wire.messages import Place
from tests.sim.whole_agents import simulate

FETCH_SECONDS, LOAD_SECONDS = 5.0, 8.0


class Fetches:
    """Stands for the fetches of all nodes."""

    def __init__(self) -> None:
        self.under_way, self.error = 0, ""

    async def seat_path(
        self, _placement: Placement, _index: int, _progress: object, can_load: Callable[[Path], None]
    ) -> Path:
        self.under_way += 1
        try:
            can_load(Path())
            await trio.sleep(FETCH_SECONDS)
        finally:
            self.under_way -= 1
        if self.error:
            raise CorruptModel(self.error)
        return Path()


@pytest.fixture
def fetches(monkeypatch: pytest.MonkeyPatch) -> Fetches:
    found = Fetches()
    monkeypatch.setattr(ThisNode, "seat_path", lambda _, *arguments: found.seat_path(*arguments))
    return found


def cluster() -> Cluster:
    return Cluster(random.Random(1), speed=FakeSpeed(load_seconds=LOAD_SECONDS))


async def place(cluster: Cluster) -> None:
    await cluster.nodes[0].services.placer.client.place(Place(cluster.model.model_id, WORKLOAD, Constraints()))


def runners(cluster: Cluster) -> int:
    return sum(runner.is_seated for node in cluster.nodes for runner in cluster.fabric.runners_of(node.node_id))


def test_layers_are_loaded_while_others_arrive(fetches: Fetches) -> None:
    async def scenario(cluster: Cluster) -> None:
        began = trio.current_time()
        await place(cluster)
        await cluster.until(lambda: [i.state for i in cluster.nodes[0].instances()] == ["ready"])
        assert trio.current_time() - began < FETCH_SECONDS + LOAD_SECONDS
        assert fetches.under_way == 0

    simulate(cluster(), scenario, 3)


def test_files_that_do_not_come_fail_the_seat_with_the_reason(fetches: Fetches) -> None:
    fetches.error = "layer 3 is damaged on node1"

    async def scenario(cluster: Cluster) -> None:
        await place(cluster)
        await cluster.until(lambda: runners(cluster) == 2)
        await cluster.until(lambda: [i.state for i in cluster.nodes[0].instances()] == ["broken"])
        assert fetches.error in cluster.nodes[0].instances()[0].error
        assert runners(cluster) == 0

    simulate(cluster(), scenario, 3)


def test_a_deleted_instance_fetches_nothing_more(fetches: Fetches) -> None:
    async def scenario(cluster: Cluster) -> None:
        await place(cluster)
        await cluster.until(lambda: fetches.under_way == runners(cluster) == 2)
        await cluster.nodes[0].services.placer.client.delete(cluster.nodes[0].instances()[0].instance_id)
        await cluster.until(lambda: fetches.under_way == runners(cluster) == 0, timeout_seconds=1)

    simulate(cluster(), scenario, 3)
