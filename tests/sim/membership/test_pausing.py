"""A paused node frees its memory and still serves its clients. All times are virtual."""

from __future__ import annotations

import math
from dataclasses import replace

import pytest
import trio
from trio.testing import MockClock

from meshinfer.agent.backend import AgentBackend
from meshinfer.base.errors import NodeLeaving, NoRoom
from meshinfer.extras.simulator.cluster import Cluster, SimNode
from meshinfer.extras.simulator.exact_answers import exact_answer
from meshinfer.extras.simulator.witness import SPEED
from tests import slow_except
from tests.sim.failover.test_leaving import place_on
from tests.sim.whole_agents import three_of

pytestmark = pytest.mark.ci

SLOW = replace(SPEED, step_seconds=4 * SPEED.step_seconds)
"""With slow steps, a response outlasts a hand-over with few tokens to simulate."""


def is_free(node: SimNode) -> bool:
    return not node.services.this_node.own_card().seats and not node.services.seats.runners.pids()


async def pause_during_a_response(cluster: Cluster, origin: SimNode, paused: SimNode, seconds: float) -> None:
    async with trio.open_nursery() as nursery:

        def on_token(index: int) -> None:
            if index == 5:
                nursery.start_soon(paused.services.pausing.pause, seconds)

        assert await cluster.ask(origin, cluster.request((5,), 50), on_token) == exact_answer((5,), 7, 50)
    assert is_free(paused)


async def test_a_paused_node_hands_over_and_still_asks_the_mesh(autojump_clock) -> None:
    async with three_of(4, SLOW) as cluster:
        paused = cluster.nodes[0]
        await place_on(cluster, paused, cluster.nodes[:3])
        assert await paused.services.pausing.models_needing(paused.node_id) == []
        await pause_during_a_response(cluster, paused, paused, math.inf)
        await trio.sleep(60)
        await paused.services.placer.client.delete(paused.instances()[0].instance_id)
        assert await cluster.ask(paused, cluster.request((6,), 4)) == exact_answer((6,), 7, 4)
        assert is_free(paused)
        assert await paused.services.sessions.ready() == (True, "")


@pytest.mark.parametrize("origin", slow_except([0, 1], [1]), ids=["at the paused node", "at another"])
async def test_a_model_that_needs_the_node_finishes_its_response_and_returns_with_it(
    origin: int, autojump_clock
) -> None:
    async with three_of(3, SLOW) as cluster:
        paused, asked = cluster.nodes[0], cluster.nodes[origin]
        assert await paused.services.pausing.models_needing(paused.node_id) == [cluster.model.model_id]
        await pause_during_a_response(cluster, asked, paused, 60)
        await trio.sleep(5)
        with pytest.raises(NoRoom, match=r"node0.* paused.*meshinfer resume"):
            await cluster.ask(asked, cluster.request((6,), 4))
        (awaited,) = AgentBackend(asked.services, trio.Path).members()
        assert (awaited.name, awaited.state, awaited.awaited_by) == ("node0", "paused", (cluster.model.model_id,))
        await cluster.until(lambda: not asked.mesh.topology().by_id[paused.node_id].takes_nothing, 120)
        await trio.sleep(1)  # until the planner knows
        assert await cluster.ask(asked, cluster.request((6,), 4)) == exact_answer((6,), 7, 4)


async def test_the_only_copy_of_a_model_matters_for_a_removal_but_not_for_a_pause(autojump_clock) -> None:
    async with three_of(4) as cluster:
        holder, *others = cluster.nodes
        for node in others:
            node.services.this_node.announce(models=())
        await trio.sleep(1)
        assert await holder.services.pausing.models_needing(holder.node_id) == []
        assert await holder.services.pausing.models_needing(holder.node_id, takes_files=True) == [
            cluster.model.model_id
        ]


async def test_a_pause_outlasts_a_restart_until_it_is_ended(autojump_clock) -> None:
    async with three_of(1) as cluster:
        node = cluster.nodes[0]
        for is_paused in (True, False):
            await (node.services.pausing.pause(math.inf) if is_paused else node.services.pausing.resume())
            cluster.kill(node)
            node = await cluster.restart(node)
            assert node.services.this_node.own_card().paused == is_paused


async def test_a_timed_pause_ends_on_time_on_a_restarted_dormant_node(autojump_clock) -> None:
    async with three_of(1) as cluster:
        node, ends_at = cluster.nodes[0], trio.current_time() + 90
        await node.services.pausing.pause(90)
        cluster.kill(node)
        this_node = (await cluster.restart(node)).services.this_node
        await trio.sleep_until(ends_at - 1)
        assert this_node.dormancy.is_dormant
        assert this_node.own_card().paused
        await cluster.until(lambda: not this_node.own_card().paused, 2)


async def test_other_nodes_learn_when_a_pause_ends(autojump_clock: MockClock) -> None:
    async with three_of(2) as cluster:
        node, other = cluster.nodes
        for seconds in (90, math.inf):
            await node.services.pausing.pause(seconds)
            await trio.sleep(10)
            card = other.mesh.topology().by_id[node.node_id]
            assert (card.paused, card.paused_until) == (True, int(node.services.pausing.until) if seconds == 90 else 0)


async def test_the_end_of_a_pause_does_not_stop_a_departure(autojump_clock) -> None:
    async with three_of(1) as cluster:
        (node,) = cluster.nodes
        await node.services.pausing.pause(10)
        await node.services.leave("node left")
        await trio.sleep(20)
        assert node.services.this_node.is_leaving
        with pytest.raises(NodeLeaving):
            await node.services.pausing.pause(10)
