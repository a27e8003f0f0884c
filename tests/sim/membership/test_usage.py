"""Every node knows the mesh's usage at once, and keeps it through departures and restarts."""

from __future__ import annotations

import random

import trio

from meshinfer.extras.simulator.cluster import Cluster, SimNode
from meshinfer.node.records.usage import WRITE_SECONDS
from meshinfer.wire.record_facts import Tally
from tests.sim.whole_agents import simulate


def serve(node: SimNode, requests: int) -> None:
    for _ in range(requests):
        node.services.usage.count("phone", "tiny", Tally(1, 10, 0, 5))


async def requests_at(node: SimNode) -> int:
    return (await node.services.usage.of_mesh())["phone"].by_model["tiny"].requests


def test_each_request_counts_once_and_few_write() -> None:
    async def scenario(cluster: Cluster) -> None:
        ada, bob, cy = cluster.nodes
        serve(ada, 100)
        serve(bob, 20)
        await trio.sleep(1)
        assert ada.services.registry.records == ()

        await trio.sleep(WRITE_SECONDS + 5)
        cluster.kill(ada)
        serve(bob, 3)
        await bob.services.leave("it is stopped")
        cluster.kill(bob)
        assert await requests_at(cy) == 123

        cluster.kill(cy)
        serve(ada := await cluster.restart(ada), 1)
        await cluster.settle([ada, await cluster.restart(cy)], 120)
        await ada.services.registry.agreed()
        assert await requests_at(ada) == 124

    simulate(Cluster(random.Random(1)), scenario, 3)


def test_usage_that_was_shown_outlives_a_crash_of_all_nodes() -> None:
    async def scenario(cluster: Cluster) -> None:
        for node in (nodes := [*cluster.nodes]):
            serve(node, 5)
        assert await requests_at(nodes[0]) == 10
        for node in nodes:
            cluster.kill(node)
        assert await requests_at(await cluster.restart(nodes[0])) == 10

    simulate(Cluster(random.Random(1)), scenario, 2)
