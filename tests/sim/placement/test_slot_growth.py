"""An instance gets extra slots while requests wait, on the same runners, and frees them afterwards."""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest
import trio

from meshinfer.base.ids import ModelId
from meshinfer.base.units import MIB
from meshinfer.extras.simulator.cards import model_card
from meshinfer.extras.simulator.cluster import Cluster
from meshinfer.extras.simulator.exact_answers import exact_answer
from meshinfer.extras.simulator.exact_engine import ExactStage
from meshinfer.extras.simulator.witness import SPEED
from meshinfer.node.instances import Instance
from meshinfer.placement.moves.slot_growth import UNUSED_SECONDS
from meshinfer.planning.model_card import STATE_ELEMENT_BYTES, ModelCard
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.topology.card import NodeCard
from meshinfer.wire.messages import Place
from tests.sim.whole_agents import simulate

pytestmark = pytest.mark.ci

USUAL = Workload(1024, 4)
_PLAIN = model_card(layer_bytes=(64 * MIB,) * 4, kv_elements_per_token=64)
_LAYER = replace(_PLAIN.layers[0], state_elements=MIB // STATE_ELEMENT_BYTES, flops_per_token=10**6)
MODEL = replace(_PLAIN, layers=(_LAYER,) * 4)
"""Its weights take 256 MiB, and each slot 4 MiB. Reading the weights takes most of a step's time."""


def mesh(
    memory_mib: int = 600,
    others: tuple[ModelCard, ...] = (),
    equip: Callable[[NodeCard], NodeCard] = lambda card: card,
    model: ModelCard = MODEL,
    **settings: Any,
) -> Cluster:
    return Cluster(
        random.Random(1),
        memory_bytes=memory_mib * MIB,
        model=model,
        others=others,
        speed=replace(SPEED, step_seconds=0.05),
        settings={"instances_per_model": 1, "standby": False, **settings},
        equip=equip,
    )


def the_instance(cluster: Cluster) -> Instance:
    (instance,) = (each for each in cluster.live()[0].instances() if each.placement.model_id == MODEL.model_id)
    return instance


async def burst(cluster: Cluster, count: int, tokens: int = 100, prompt_tokens: int = 3) -> None:
    async def ask(seed: int) -> None:
        prompt = (seed,) * prompt_tokens
        request = cluster.request(prompt, tokens, seed, deadline_seconds=600, workload=USUAL)
        assert await cluster.ask(cluster.nodes[0], request) == exact_answer(prompt, seed, tokens)

    await trio.sleep(max(0, 5 - trio.current_time()))  # a lone node first waits for others
    async with trio.open_nursery() as clients:
        for seed in range(count):
            clients.start_soon(ask, seed)


@pytest.mark.slow
@pytest.mark.parametrize(("nodes", "memory_mib"), [(1, 600), (2, 270)])
def test_a_burst_gets_its_slots_in_one_epoch_and_they_are_freed(nodes: int, memory_mib: int):
    async def scenario(cluster: Cluster) -> None:
        await burst(cluster, 1, 2)
        before, runners = the_instance(cluster), list(cluster.fabric.runners)
        await burst(cluster, 16)
        grown = the_instance(cluster)
        assert (grown.epoch, grown.placement.slots, len(grown.placement.seats)) == (before.epoch + 1, 16, nodes)
        assert grown.placement.pool_tokens == before.placement.pool_tokens
        assert promised(grown) >= promised(before) + 12 * 4 * MIB
        await trio.sleep(UNUSED_SECONDS + 5)
        after = the_instance(cluster)
        assert (after.epoch, after.placement.slots, promised(after)) == (before.epoch + 2, 4, promised(before))
        assert list(cluster.fabric.runners) == runners

    def promised(instance: Instance) -> int:
        return sum(each.promised_bytes for each in instance.reports if each)

    simulate(mesh(memory_mib), scenario, nodes)


@pytest.mark.parametrize(
    ("options", "slots"),
    [
        ({"max_concurrency": 4}, range(4, 5)),
        ({"max_concurrency": 6}, range(6, 7)),
        ({"memory_mib": 340}, range(5, 16)),
        ({"model": replace(MODEL, layers=(replace(_LAYER, flops_per_token=10**11),) * 4)}, range(4, 5)),
    ],
    ids=["fixed", "limited", "little memory", "no gain"],
)
def test_slots_stay_within_the_settings_and_the_memory(options: dict[str, Any], slots: range):
    async def scenario(cluster: Cluster) -> None:
        await burst(cluster, 16)
        assert the_instance(cluster).placement.slots in slots
        assert the_instance(cluster).epoch <= 2

    simulate(mesh(**options), scenario, 1)


def test_a_model_that_cannot_batch_gets_no_slots(monkeypatch: pytest.MonkeyPatch):
    async def scenario(cluster: Cluster) -> None:
        await burst(cluster, 8, 20)
        assert the_instance(cluster).epoch == 1

    monkeypatch.setattr(ExactStage, "can_batch", False)
    simulate(mesh(), scenario, 1)


def test_extra_slots_do_not_make_the_pool_grow():
    async def scenario(cluster: Cluster) -> None:
        await burst(cluster, 16)
        before = the_instance(cluster).placement
        await burst(cluster, 16, 20, prompt_tokens=500)
        assert (before.slots, the_instance(cluster).placement.pool_tokens) == (16, before.pool_tokens)

    simulate(mesh(), scenario, 1)


@pytest.mark.parametrize(("chosen", "limit"), [(0, 32), (4, 0), (8, 8)], ids=["by 0.7.0", "fixed", "limited"])
def test_a_remembered_load_keeps_its_slot_limit(chosen: int, limit: int):
    async def scenario(cluster: Cluster) -> None:
        placer = cluster.nodes[0].services.placer
        await trio.sleep(5)
        await placer.loads.remember(Place(MODEL.model_id, USUAL, Constraints(max_concurrency=chosen)))
        await placer.loader.restore(MODEL.model_id)
        await cluster.until(cluster.nodes[0].instances)
        assert the_instance(cluster).placement.max_concurrency == limit

    simulate(mesh(), scenario, 1)


def test_a_user_can_change_the_limit_of_a_running_model():
    async def scenario(cluster: Cluster) -> None:
        await burst(cluster, 1, 2)
        for chosen, limit in ((4, 0), (64, 64)):
            request = Place(MODEL.model_id, USUAL, Constraints(max_concurrency=chosen), replaces=True)
            assert (await cluster.nodes[0].services.placer.client.place(request)).placement.max_concurrency == limit
            await trio.sleep(5)

    simulate(mesh(), scenario, 1)


def test_a_short_queue_changes_nothing():
    async def scenario(cluster: Cluster) -> None:
        await burst(cluster, 1, 2)
        await burst(cluster, 8, 4)
        await trio.sleep(5)
        assert the_instance(cluster).epoch == 1

    simulate(mesh(), scenario, 1)


def test_another_model_takes_the_memory_of_extra_slots_without_an_eviction():
    other = model_card(layer_bytes=(64 * MIB,) * 4, model_id=ModelId("other/model"))

    async def scenario(cluster: Cluster) -> None:
        await burst(cluster, 32)
        assert the_instance(cluster).placement.slots == 32
        await cluster.ask(cluster.nodes[0], cluster.request((1,), 2, model_id=other.model_id))
        assert (the_instance(cluster).state, the_instance(cluster).placement.slots) == ("ready", 4)

    simulate(mesh(others=(other,)), scenario, 1)


def test_a_growing_pool_keeps_the_extra_slots():
    async def scenario(cluster: Cluster) -> None:
        await burst(cluster, 8)
        await burst(cluster, 1, 2, prompt_tokens=6000)
        placement = the_instance(cluster).placement
        assert (placement.slots, placement.pool_tokens > 6000) == (8, True)

    simulate(mesh(), scenario, 1)


def test_responses_in_extra_slots_survive_a_lost_node():
    async def scenario(cluster: Cluster) -> None:
        await burst(cluster, 1, 2)
        async with trio.open_nursery() as clients:
            clients.start_soon(burst, cluster, 16, 200)
            await cluster.until(lambda: the_instance(cluster).placement.slots == 16)
            await trio.sleep(2)
            seated = the_instance(cluster).placement.node_ids
            cluster.kill(next(each for each in cluster.nodes[1:] if each.node_id in seated))
        assert the_instance(cluster).placement.slots == 16

    simulate(mesh(270), scenario, 3)
