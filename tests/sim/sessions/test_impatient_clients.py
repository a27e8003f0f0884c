"""An editor cancels its request at each key, sooner than a model is placed."""

from __future__ import annotations

import random

import pytest
import trio

from meshinfer.extras.simulator.cluster import Cluster
from meshinfer.extras.simulator.witness import NODE_BYTES
from tests.sim.whole_agents import simulate


@pytest.mark.slow
@pytest.mark.parametrize("origin", range(3))
def test_the_model_is_placed_once_although_no_request_waits_for_that(origin: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        node = cluster.nodes[origin]
        for _ in range(100):
            with trio.move_on_after(0.001):
                await cluster.ask(node, cluster.request((1, 2), 50))
            await trio.sleep(0.3)
        assert [(each.state, each.epoch) for each in node.instances()] == [("ready", 1)]
        assert node.services.sessions.count == 0

    simulate(Cluster(random.Random(1), memory_bytes=NODE_BYTES), scenario, 3)
