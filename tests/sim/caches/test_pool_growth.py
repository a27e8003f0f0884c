"""The KV cache pool follows the conversation, and time limits count only time without progress."""

from __future__ import annotations

import random
from dataclasses import replace
from typing import Any
from unittest import mock

import pytest
import trio

from meshinfer.base.errors import DeadlineExceeded, NoRoom
from meshinfer.base.units import MIB
from meshinfer.extras.simulator.cards import model_card
from meshinfer.extras.simulator.cluster import Cluster, SimNode
from meshinfer.extras.simulator.engine import FakeRunner, FakeSpeed
from meshinfer.extras.simulator.exact_answers import exact_answer
from meshinfer.extras.simulator.witness import SPEED
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.topology.placement import Placement
from meshinfer.wire.messages import Place
from tests.sim.whole_agents import simulate

MODEL = model_card((8 * MIB,) * 4, kv_elements_per_token=512)
"""32 MiB of weights and 4 KiB of KV cache per token: one node holds it with 2,048 tokens, and not with 4,096."""
SMALL_POOL = Workload(256, 1)


def cluster_of(speed: FakeSpeed = SPEED, **settings: Any) -> Cluster:
    return Cluster(random.Random(1), memory_bytes=48 * MIB, model=MODEL, speed=speed, settings=settings)


def placement(node: SimNode) -> Placement:
    (instance,) = node.instances()
    return instance.placement


async def answers(cluster: Cluster, node: SimNode, length: int, tokens: int, workload: Workload = SMALL_POOL) -> bool:
    """Whether a prompt of this length gets its exact answer."""
    await trio.sleep(0.01)  # a lone node has only just started
    prompt = tuple(index % 997 for index in range(length))
    request = cluster.request(prompt, tokens, deadline_seconds=0, workload=workload)
    return await cluster.ask(node, request) == exact_answer(prompt, 7, tokens)


@pytest.mark.ci
def test_a_pool_grows_on_the_same_runners_and_then_on_more_nodes() -> None:
    async def scenario(cluster: Cluster) -> None:
        origin = cluster.nodes[0]
        assert await answers(cluster, origin, 100, 3)
        (runner,) = (each for each in cluster.fabric.runners if each.seat)
        assert await answers(cluster, origin, 1500, 3)
        assert [each for each in cluster.fabric.runners if each.seat] == [runner]
        assert await answers(cluster, origin, 7000, 3)
        assert len(placement(origin).node_ids) == 2

    simulate(cluster_of(), scenario, 2)


def test_a_pool_does_not_grow_onto_a_node_that_the_user_left_out() -> None:
    async def scenario(cluster: Cluster) -> None:
        chosen, origin = cluster.nodes
        placer = origin.services.placer
        await placer.loader.load(
            Place(MODEL.model_id, SMALL_POOL, Constraints(exclude=(origin.node_id,)), is_fixed=True)
        )
        assert await answers(cluster, origin, 1500, 3)
        assert await placer.growth.usable_context(MODEL.model_id) < 4096
        with pytest.raises(NoRoom):
            await answers(cluster, origin, 4096, 3)
        assert placement(origin).node_ids == (chosen.node_id,)

    simulate(cluster_of(), scenario, 2)


def test_a_pool_grows_in_the_middle_of_answers() -> None:
    async def scenario(cluster: Cluster) -> None:
        async def client(node: SimNode, length: int) -> None:
            assert await answers(cluster, node, length, 200, Workload(64, 2))

        async with trio.open_nursery() as clients:
            for length, node in enumerate(cluster.nodes, 100):
                clients.start_soon(client, node, length)
        assert placement(cluster.nodes[0]).concurrency == 2

    simulate(cluster_of(), scenario, 2)


def test_two_long_prompts_at_once_get_the_larger_pool() -> None:
    async def scenario(cluster: Cluster) -> None:
        async def client(node: SimNode, length: int) -> None:
            assert await answers(cluster, node, length, 3)

        await client(cluster.nodes[0], 10)
        async with trio.open_nursery() as clients:
            for node, length in zip(cluster.nodes, (2000, 400), strict=True):
                clients.start_soon(client, node, length)
        assert placement(cluster.nodes[0]).pool_tokens > 2000

    simulate(cluster_of(instances_per_model=1), scenario, 2)


def test_a_pool_grows_so_that_a_short_question_runs_beside_a_long_prompt() -> None:
    async def scenario(cluster: Cluster) -> None:
        (node,), workload = cluster.nodes, Workload(512, 2)

        async def ask_at_length() -> None:
            assert await answers(cluster, node, 1000, 20, workload)

        async with trio.open_nursery() as clients:
            clients.start_soon(ask_at_length)
            await cluster.until(lambda: any(each.sessions for each in cluster.fabric.runners))
            assert await answers(cluster, node, 30, 3, workload)
            assert node.services.sessions.count == 1

    simulate(cluster_of(replace(SPEED, step_seconds=1.0)), scenario, 1)


@pytest.mark.ci
@pytest.mark.parametrize("continues", [True, False])
def test_a_pool_grows_for_conversations_that_take_turns_and_not_for_single_prompts(continues: bool) -> None:
    async def scenario(cluster: Cluster) -> None:
        (node,) = cluster.nodes

        async def converse(client: int) -> None:
            for turn in range(2):
                prompt = (client if continues else 3 * turn + client, *range(200 + 20 * turn))
                request = cluster.request(prompt, 3, deadline_seconds=0, workload=Workload(512, 1))
                assert await cluster.ask(node, replace(request, shares_caches=True)) == exact_answer(prompt, 7, 3)

        await trio.sleep(0.01)
        async with trio.open_nursery() as clients:
            for client in range(3):
                clients.start_soon(converse, client)
        assert (placement(node).pool_tokens >= 3 * 224) == continues

    simulate(cluster_of(), scenario, 1)


def test_the_usable_context_is_served_and_no_more() -> None:
    async def scenario(cluster: Cluster) -> None:
        origin = cluster.nodes[0]
        usable = await origin.services.placer.growth.usable_context(MODEL.model_id)
        assert await answers(cluster, origin, 10, 1, Workload())
        assert await origin.services.placer.growth.usable_context(MODEL.model_id) == usable
        assert await answers(cluster, origin, usable - 3, 3, Workload())
        with pytest.raises(NoRoom):
            await answers(cluster, origin, usable + 1024, 3)
        assert await answers(cluster, origin, 10, 1)

    simulate(cluster_of(), scenario, 2)


def test_an_answer_ends_where_memory_ends() -> None:
    async def scenario(cluster: Cluster) -> None:
        (node,) = cluster.nodes
        usable = await node.services.placer.growth.usable_context(MODEL.model_id)
        await trio.sleep(0.01)  # a lone node has only just started
        prompt = (1,) * (usable - 5)
        request = cluster.request(prompt, 1000)
        assert await cluster.ask(node, request) == exact_answer(prompt, 7, 5)

    simulate(cluster_of(), scenario, 1)


def test_an_answer_that_advances_has_no_time_limit() -> None:
    async def scenario(cluster: Cluster) -> None:
        async def client() -> None:
            assert await answers(cluster, cluster.nodes[0], 5, 40)

        async with trio.open_nursery() as clients:  # the second waits in the queue for twice the limit
            clients.start_soon(client)
            clients.start_soon(client)

    simulate(cluster_of(replace(SPEED, step_seconds=0.5), request_stall_seconds=10.0), scenario, 1)


def test_a_request_without_progress_ends() -> None:
    async def scenario(cluster: Cluster) -> None:
        with mock.patch.object(FakeRunner, "take"), pytest.raises(DeadlineExceeded, match="no progress for 10 s"):
            await answers(cluster, cluster.nodes[0], 5, 40)

    simulate(cluster_of(request_stall_seconds=10.0), scenario, 1)
