"""Both sides of a partition place an instance. After it heals, one is superseded but completes its answers."""

from __future__ import annotations

from itertools import pairwise

import pytest
import trio

from meshinfer.extras.simulator.exact_answers import exact_answer
from meshinfer.planning.workload import Workload
from tests.sim.whole_agents import three_of

WORKLOAD = Workload(context_tokens=1024, concurrency=1)
TOKENS = 600
"""An answer of about twenty seconds: ten during the partition, and some after it."""
SPLIT_SECONDS = 10.0
MAX_PAUSE_SECONDS = 0.5
"""Shorter than any repair."""


@pytest.mark.ci
async def test_both_placements_serve_until_their_answers_are_complete(autojump_clock) -> None:
    async with three_of(6) as cluster:
        await cluster.ask(cluster.nodes[0], cluster.request((1, 2), 1, workload=WORKLOAD))
        (instance,) = cluster.nodes[0].instances()
        seats = instance.placement.node_ids
        others = [node.node_id for node in cluster.nodes if node.node_id not in seats]
        sides = [*seats[:1], *others[:2]], [*seats[1:], *others[2:]]
        times: dict[int, list[float]] = {3: [], 4: []}

        async def ask(side: list[str], seed: int) -> None:
            origin = next(node for node in cluster.nodes if node.node_id == side[-1])
            request = cluster.request((seed,), TOKENS, seed, workload=WORKLOAD)
            answer = await cluster.ask(origin, request, lambda _: times[seed].append(trio.current_time()))
            assert answer == exact_answer((seed,), seed, TOKENS)

        async with trio.open_nursery() as nursery:
            for side, seed in zip(sides, times, strict=True):
                nursery.start_soon(ask, side, seed)
            await trio.sleep(2.0)
            cluster.network.cut(*sides)
            await trio.sleep(SPLIT_SECONDS)
            assert len(cluster.fabric.runners) == 6, "each side has its own runners"
            cluster.network.heal()
            healed = trio.current_time()
            await cluster.until(
                lambda: len({(i.epoch, i.placement) for node in cluster.nodes for i in node.instances()}) == 1
            )
            assert len(cluster.fabric.runners) == 6, "both sides keep their runners"
        for came in times.values():
            after = [at for at in came if at > healed]
            assert len(after) > 100, "the answer must last longer than the partition"
            assert max(late - early for early, late in pairwise(after)) < MAX_PAUSE_SECONDS
        await cluster.until(lambda: len(cluster.fabric.runners) == 3)
        (winner,) = cluster.nodes[0].instances()
        assert {runner.node_id for runner in cluster.fabric.runners} == set(winner.placement.node_ids)
