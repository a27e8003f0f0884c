"""What is cleared stays gone, and what is switched off is stored nowhere, also with replicas and nodes that are away."""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable
from dataclasses import replace

import pytest
import trio

from meshinfer.extras.simulator.cluster import Cluster, SimNode
from meshinfer.extras.simulator.exact_answers import exact_answer
from meshinfer.node.cache_control import CacheControl
from meshinfer.planning.workload import Workload
from meshinfer.prefix_cache.blocks import TAG_BYTES, chat_salt, chat_tag
from meshinfer.topology.cache_rules import ALL_MODELS
from meshinfer.wire.requests import Generated
from tests.sim.whole_agents import simulate

PROMPT = tuple(index % 200 for index in range(300))
WORKLOAD = Workload(context_tokens=1024, concurrency=1)
REPLICATION_SECONDS = 12


def play(scenario: Callable[[Cluster], Awaitable[None]]) -> None:
    """On three nodes, of which the model needs two."""
    simulate(Cluster(random.Random(1)), scenario, 3)


def cache(node: SimNode) -> CacheControl:
    assert node.services.cache is not None
    return node.services.cache


def storing(cluster: Cluster) -> set[str]:
    return {node.name for node in cluster.nodes if node.block_store.size_bytes}


def stored_tags(cluster: Cluster) -> set[bytes]:
    stores = (node.block_store for node in cluster.nodes)
    entries = (each for store in stores for _, digest in store.models() for each in store.entries(digest, range(1000)))
    return {each.name.digest[:TAG_BYTES] for each in entries}


async def cached_tokens(cluster: Cluster, origin: SimNode, *, stores_cache: bool = True, salt: str = "") -> int:
    """Ask, and wait for the replicas."""
    request = replace(cluster.request(PROMPT, 4, workload=WORKLOAD), stores_cache=stores_cache, cache_salt=salt)
    async with origin.services.sessions.generate(request) as events:
        tokens = [event async for event in events if isinstance(event, Generated)]
    assert tuple(token.token_id for token in tokens) == exact_answer(PROMPT, 7, 4)
    await trio.sleep(REPLICATION_SECONDS)
    return tokens[0].cached_tokens


@pytest.mark.ci
def test_a_cleared_conversation_is_gone_from_disks_and_memory() -> None:
    async def scenario(cluster: Cluster) -> None:
        origin = cluster.nodes[0]
        await cached_tokens(cluster, origin)
        assert await cached_tokens(cluster, origin) > 0
        assert storing(cluster)
        assert len(await cache(cluster.nodes[2]).clear(ALL_MODELS, None)) == 3
        assert not storing(cluster)
        await trio.sleep(REPLICATION_SECONDS)
        assert not storing(cluster)
        assert await cached_tokens(cluster, origin) == 0
        assert storing(cluster)

    play(scenario)


@pytest.mark.ci
def test_a_cleared_chat_leaves_all_disks_and_other_chats_stay() -> None:
    async def scenario(cluster: Cluster) -> None:
        def sizes() -> list[int]:
            return [node.block_store.size_bytes for node in cluster.nodes]

        origin = cluster.nodes[0]
        await cached_tokens(cluster, origin, salt=chat_salt("ann", "kept"))
        await cached_tokens(cluster, origin, salt=chat_salt("bob", "secret"))
        before = sizes()
        assert await cached_tokens(cluster, origin, salt=chat_salt("ann", "secret")) > 0
        away = next(
            node for node, size in zip(cluster.nodes, before, strict=True) if node.block_store.size_bytes > size
        )
        staying = [node for node in cluster.nodes if node is not away]
        cluster.kill(away)
        await cache(staying[0]).clear_chat("ann", "secret")
        await cluster.restart(away)
        await cluster.settle(cluster.live(), 120)
        await trio.sleep(REPLICATION_SECONDS)
        assert chat_tag(chat_salt("ann", "secret")) not in stored_tags(cluster)
        await cached_tokens(cluster, staying[0], salt=chat_salt("ann", "secret"))  # as a response that still runs
        assert stored_tags(cluster) == {chat_tag(chat_salt("ann", "kept")), chat_tag(chat_salt("bob", "secret"))}

    play(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("is_killed", [False, True])
def test_a_node_that_was_away_clears_and_brings_nothing_back(is_killed: bool) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cached_tokens(cluster, cluster.nodes[0])
        away = next(node for node in cluster.nodes if node.block_store.size_bytes)
        staying = [node for node in cluster.nodes if node is not away]
        (cluster.kill if is_killed else cluster.stop)(away)
        await cluster.settle(staying, 120)
        await cache(staying[0]).clear(cluster.model.model_id, None)
        assert storing(cluster) == {away.name}
        if is_killed:
            await cluster.restart(away)
        else:
            cluster.resume(away)
        await cluster.settle(cluster.live(), 120)
        await trio.sleep(REPLICATION_SECONDS)
        assert not storing(cluster)

    play(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("fails_over", [False, True])
def test_a_response_that_runs_during_a_clear_stores_no_more(fails_over: bool) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cached_tokens(cluster, cluster.nodes[0])
        (instance,) = cluster.nodes[0].instances()
        origin = next(node for node in cluster.nodes if node.node_id not in instance.placement.node_ids)
        async with origin.services.sessions.generate(cluster.request(PROMPT, 300, workload=WORKLOAD)) as events:
            async for event in events:
                if isinstance(event, Generated) and event.index == 5:
                    await cache(origin).clear(ALL_MODELS, None)
                    if fails_over:
                        cluster.kill(next(node for node in cluster.nodes if node is not origin))
        await trio.sleep(REPLICATION_SECONDS)
        assert not storing(cluster)

    play(scenario)


@pytest.mark.slow
def test_the_switch_of_the_mesh_survives_restarts_reaches_new_nodes_and_is_undone_anywhere() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cached_tokens(cluster, cluster.nodes[0])
        await cache(cluster.nodes[0]).switch_mesh(on=False)
        before = cluster.live()
        for node in before:
            cluster.kill(node)
        for node in before[1:]:
            await cluster.restart(node)
        new = await cluster.start("new", before[0].home.with_name("new"))
        await cluster.settle(cluster.live(), 120)
        await cached_tokens(cluster, new)
        assert not storing(cluster)
        await cache(new).switch_mesh(on=True)
        await cached_tokens(cluster, new)
        assert storing(cluster)

    play(scenario)


@pytest.mark.ci
def test_nothing_is_stored_of_a_private_request_or_of_one_at_a_node_that_is_off() -> None:
    async def scenario(cluster: Cluster) -> None:
        off, on, _ = cluster.nodes
        await cache(off).switch_node(on=False)
        await cached_tokens(cluster, on, stores_cache=False)
        await cached_tokens(cluster, off)
        assert not storing(cluster)
        await cached_tokens(cluster, on)
        assert storing(cluster)
        assert off.name not in storing(cluster)

    play(scenario)
