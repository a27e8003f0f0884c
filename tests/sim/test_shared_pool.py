"""Requests that outgrow a KV pool together are all answered in full."""

from __future__ import annotations

import trio
from whole_agents import cluster_of_small_model, place, simulate

from meshinfer.planning.workload import Workload
from meshinfer.testing.cluster import Cluster
from meshinfer.testing.engine import Step
from meshinfer.testing.exact_answers import exact_answer


def test_preempted_answers_are_complete_and_the_pool_is_never_exceeded() -> None:
    async def scenario(cluster: Cluster) -> None:
        first, _, origin = cluster.nodes
        workload = Workload(64, 4)
        await place(cluster, origin, first, workload)
        (runner,) = cluster.fabric.runners

        def witness(_step: Step) -> None:
            assert runner.seat is not None
            assert sum(runner.held.values()) <= runner.seat.placement.pool_tokens

        async def ask(number: int) -> None:
            request = cluster.request((number,) * 10, tokens=150, seed=number, workload=workload)
            assert await cluster.ask(origin, request) == exact_answer((number,) * 10, number, 150)

        cluster.fabric.witness = witness
        async with trio.open_nursery() as clients:
            for number in range(5):
                clients.start_soon(ask, number)
        assert runner.preemptions > 0

    simulate(cluster_of_small_model(), scenario, 3)
