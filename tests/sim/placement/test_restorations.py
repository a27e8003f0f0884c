"""What a model gives up for lack of memory comes back. Whole agents in virtual time."""

from __future__ import annotations

import random
from dataclasses import replace
from typing import Any

import pytest
import trio

from meshinfer.base.units import MIB
from meshinfer.extras.simulator.cards import card_with, model_card
from meshinfer.extras.simulator.cluster import Cluster, SimNode
from meshinfer.extras.simulator.engine import FakeSpeed
from meshinfer.planning.capacity.reductions import in_use_seconds, reductions
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.topology.card import NodeCard
from meshinfer.wire.messages import Place
from meshinfer.wire.records import BATCH_PRIORITY
from tests.sim.caches.test_kv_formats import ONLY_IN_8_BITS
from tests.sim.caches.test_pool_growth import MODEL, answers, placement
from tests.sim.failover.test_disk_failover import MIXTURE
from tests.sim.placement.test_auto_drafts import LARGE, SMALL, mesh, served
from tests.sim.whole_agents import simulate

pytestmark = pytest.mark.ci

SMALL_MIB, AMPLE_MIB = 48, 400
SOON_SECONDS = 220
"""A dormant mesh looks every two minutes, and the memory must then stay free for one."""
WANTED = Workload(ONLY_IN_8_BITS + 16, 16)


def laptops(model: Any = MODEL, load_seconds: float = 0.5) -> Cluster:
    def cpu(card: NodeCard) -> NodeCard:
        return card_with(card, computes_float32=True, keeps_weights=True)

    speed, settings = FakeSpeed(load_seconds=load_seconds, step_seconds=0.2), {"standby": False}
    return Cluster(
        random.Random(1), memory_bytes=SMALL_MIB * MIB, model=model, speed=speed, equip=cpu, settings=settings
    )


def offer(node: SimNode, mib: int) -> None:
    node.services.this_node.announce(memory_usable_bytes=mib * MIB)


def lacks(node: SimNode) -> set[str]:
    return {*reductions(placement(node))}


async def reduced(cluster: Cluster) -> SimNode:
    node = cluster.nodes[0]
    assert await answers(cluster, node, ONLY_IN_8_BITS, 3, WANTED)
    assert reductions(placement(node)) == {
        "kv_cache": "8-bit KV cache",
        "slots": "1 of 16 slots",
        "context": "KV cache for 2,816 of 45,056 tokens",
    }
    return node


def test_slots_return_at_once_and_bits_when_the_conversation_is_over() -> None:
    async def scenario(cluster: Cluster) -> None:
        node = await reduced(cluster)
        runners = node.services.seats.runners.pids().values()
        offer(node, AMPLE_MIB)
        await trio.sleep(SOON_SECONDS)
        for _ in range(2):  # a coding agent pauses for ten minutes
            assert lacks(node) == {"kv_cache"}
            assert await answers(cluster, node, ONLY_IN_8_BITS, 3)
            await trio.sleep(600)
        assert lacks(node) == {"kv_cache"}
        await trio.sleep(in_use_seconds(ONLY_IN_8_BITS) - 600 + SOON_SECONDS)
        assert (lacks(node), placement(node).kv_cache) == (set(), "")
        assert [*node.services.seats.runners.pids().values()] == [*runners]
        assert await answers(cluster, node, ONLY_IN_8_BITS, 3)

    simulate(laptops(), scenario, 1)


def test_a_grown_pool_gives_way_to_the_bits_without_new_memory() -> None:
    async def scenario(cluster: Cluster) -> None:
        (node,) = cluster.nodes
        for tokens in (10, ONLY_IN_8_BITS):
            assert await answers(cluster, node, tokens, 3)
        assert lacks(node) == {"kv_cache"}
        await trio.sleep(in_use_seconds(ONLY_IN_8_BITS) + SOON_SECONDS)
        assert lacks(node) == set()

    simulate(laptops(), scenario, 1)


@pytest.mark.parametrize("is_asked_meanwhile", [False, True])
def test_a_load_moves_to_a_laptop_that_starts_later_unless_a_conversation_begins(is_asked_meanwhile: bool) -> None:
    async def scenario(cluster: Cluster) -> None:
        (node,) = cluster.nodes
        await trio.sleep(1)
        load = Place(MODEL.model_id, Workload(WANTED.context_tokens, 1), Constraints())
        await node.services.placer.loader.load(load)
        assert lacks(node) == {"kv_cache"}
        late = await cluster.start("late", node.home.with_name("late"))
        offer(late, AMPLE_MIB)
        await cluster.until(lambda: bool(late.services.this_node.own_card().seats), SOON_SECONDS)
        if is_asked_meanwhile:
            assert await answers(cluster, node, ONLY_IN_8_BITS, 3)
        await trio.sleep(SOON_SECONDS)
        assert lacks(node) == ({"kv_cache"} if is_asked_meanwhile else set())

    simulate(laptops(load_seconds=20.0), scenario, 1)


@pytest.mark.parametrize("late_mib", [64, AMPLE_MIB], ids=["split", "whole"])
def test_slots_return_on_another_laptop_during_a_batch(late_mib: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        node = await reduced(cluster)
        await trio.sleep(in_use_seconds(ONLY_IN_8_BITS))

        async def send_rows() -> None:
            while True:
                row = cluster.request(range(20), 30, deadline_seconds=0, workload=WANTED)
                assert len(await cluster.ask(node, replace(row, priority=BATCH_PRIORITY))) == 30

        async with trio.open_nursery() as batch:
            for _ in range(8):
                batch.start_soon(send_rows)
            offer(await cluster.start("late", node.home.with_name("late")), late_mib)
            await cluster.until(lambda: any(each.placement.slots > 1 for each in node.instances()), SOON_SECONDS)
            await trio.sleep(30)
            batch.cancel_scope.cancel()

    simulate(laptops(), scenario, 1)


def test_memory_that_comes_and_goes_moves_nothing() -> None:
    async def scenario(cluster: Cluster) -> None:
        node = await reduced(cluster)
        (before,) = node.instances()
        for mib in (AMPLE_MIB, SMALL_MIB) * 10:
            offer(node, mib)
            await trio.sleep(50)
        assert node.instances()[0].epoch == before.epoch

    simulate(laptops(), scenario, 1)


def test_a_user_who_then_chooses_8_bits_and_one_slot_keeps_them() -> None:
    async def scenario(cluster: Cluster) -> None:
        node = await reduced(cluster)
        chosen = Place(MODEL.model_id, replace(WANTED, concurrency=1), Constraints(kv_cache="q8"))
        await node.services.placer.loader.load(chosen)
        offer(node, AMPLE_MIB)
        await trio.sleep(in_use_seconds(ONLY_IN_8_BITS) + SOON_SECONDS)
        assert (lacks(node), placement(node).kv_format, placement(node).slots) == (set(), "q8", 1)

    simulate(laptops(), scenario, 1)


def test_experts_leave_the_disk() -> None:
    async def scenario(cluster: Cluster) -> None:
        (node,) = cluster.nodes
        await trio.sleep(1)
        await node.services.placer.loader.load(
            Place(MIXTURE.model_id, Workload(256, 1), Constraints(disk_experts="last"))
        )
        assert lacks(node) == {"experts"}
        offer(node, AMPLE_MIB)
        await trio.sleep(SOON_SECONDS)
        assert (lacks(node), placement(node).allows_disk_experts) == (set(), True)

    simulate(laptops(MIXTURE), scenario, 1)


@pytest.mark.parametrize("named", ["", SMALL.model_id])
def test_a_draft_model_that_gave_way_to_a_long_conversation_returns(named: str) -> None:
    async def scenario(cluster: Cluster) -> None:
        node = cluster.nodes[0]
        await node.services.placer.loader.load(Place(LARGE.model_id, Workload(256, 1, draft=named), Constraints()))
        assert (await served(cluster)).as_run.draft == SMALL.model_id
        await served(cluster, 7000)
        assert lacks(node) == {"drafts"}
        await trio.sleep(in_use_seconds(7000) + SOON_SECONDS + 60)  # the loss has doubled the wait
        assert (lacks(node), placement(node).as_run.draft, placement(node).draft) == (set(), SMALL.model_id, named)

    simulate(mesh(9350, SMALL, model=model_card((1000 * MIB,) * 8, kv_elements_per_token=8192)), scenario, 1)
