"""Idle models make way for others, and what the user has loaded comes back after a restart."""

from __future__ import annotations

import json
import random
from dataclasses import replace
from typing import Any

import pytest
import trio

from meshinfer.api.admin.placements import placement_from_json, placement_to_json
from meshinfer.base.errors import NoRoom
from meshinfer.base.ids import ModelId
from meshinfer.base.units import MIB
from meshinfer.extras.simulator.cards import model_card
from meshinfer.extras.simulator.cluster import WORKLOAD, Cluster, SimNode
from meshinfer.extras.simulator.exact_answers import exact_answer
from meshinfer.extras.simulator.witness import SPEED
from meshinfer.placement.fallback_steps import preview_first
from meshinfer.placement.remembered_loads import FILE_NAME
from meshinfer.planning.capacity.pool_sizes import pool_sizes
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.topology.placement import DIRECT, Placement, Seat
from meshinfer.wire.messages import Place
from tests.sim.whole_agents import simulate

A, B, C, LARGE = map(ModelId, ("a", "b", "c", "large"))
MODELS = [
    model_card((8 * MIB,) * layers, model_id=model_id, digest=f"{index:02x}" * 24, kv_elements_per_token=512)
    for index, (model_id, layers) in enumerate(((A, 4), (B, 4), (C, 4), (LARGE, 8)))
]
"""A node holds one of the first three. The large one needs two nodes."""


def cluster_of(memory_bytes: int = 40 * MIB, **settings: Any) -> Cluster:
    first, *others = MODELS
    rng = random.Random(1)
    return Cluster(rng, memory_bytes=memory_bytes, model=first, others=others, speed=SPEED, settings=settings)


async def ask(cluster: Cluster, node: SimNode, model_id: ModelId, tokens: int = 3, length: int = 2) -> None:
    await trio.sleep(0.01)  # a lone node has only just started
    request = cluster.request((1,) * length, tokens, model_id=model_id, deadline_seconds=0)
    assert await cluster.ask(node, request) == exact_answer((1,) * length, 7, tokens)


def loaded(node: SimNode) -> set[ModelId]:
    return {each.placement.model_id for each in node.instances() if each.state == "ready"}


@pytest.mark.ci
def test_the_least_recently_used_model_makes_way_on_any_node() -> None:
    async def scenario(cluster: Cluster) -> None:
        one, other = cluster.nodes
        for node, model_id, expected in (
            (one, A, {A}),
            (other, B, {A, B}),
            (other, A, {A, B}),
            (one, C, {A, C}),
            (one, B, {B, C}),
            (other, LARGE, {LARGE}),
            (one, A, {A}),
        ):
            await ask(cluster, node, model_id)
            assert loaded(node) == expected
            await trio.sleep(1)

    simulate(cluster_of(), scenario, 2)


def test_a_node_frees_its_own_idle_model_for_a_pull_and_keeps_the_options_of_its_load() -> None:
    async def scenario(cluster: Cluster) -> None:
        await load(cluster, cluster.nodes[0], A)
        (instance,) = cluster.nodes[0].instances()
        other, holder = sorted(cluster.nodes, key=lambda node: node.node_id in instance.placement.node_ids)
        async with trio.open_nursery() as clients:
            clients.start_soon(ask, cluster, other, A, 200)
            await cluster.until(lambda: any(each.sessions for each in holder.instances()))
            assert not await holder.services.placer.client.free_if_idle(A)
        await cluster.until(lambda: not any(each.sessions for node in cluster.nodes for each in node.instances()))
        assert not await other.services.placer.client.free_if_idle(A)
        assert await holder.services.placer.client.free_if_idle(A)
        await cluster.until(lambda: not holder.instances())
        assert cluster.nodes[0].services.placer.loads.options_for(A)

    simulate(cluster_of(), scenario, 2)


@pytest.mark.ci
def test_a_request_waits_for_a_model_that_is_never_idle() -> None:
    async def scenario(cluster: Cluster) -> None:
        one, other = cluster.nodes
        answered = 0

        async def keep_asking() -> None:
            nonlocal answered
            while True:
                await ask(cluster, other, LARGE, tokens=150)
                answered += 1

        async with trio.open_nursery() as clients:
            clients.start_soon(keep_asking)
            clients.start_soon(keep_asking)
            await cluster.until(lambda: answered > 0)
            with trio.fail_after(30):
                await ask(cluster, one, A)
            before = answered
            await cluster.until(lambda: answered > before)
            clients.cancel_scope.cancel()
        assert not any(card.claims for card in one.mesh.topology().nodes)

    simulate(cluster_of(request_stall_seconds=3.0), scenario, 2)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_all_requests_are_answered_while_models_take_turns(seed: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        async def client() -> None:
            await trio.sleep(rng.uniform(0, 8))
            await ask(cluster, rng.choice(cluster.nodes), rng.choice((A, B, C, LARGE)), rng.randrange(1, 40))

        async with trio.open_nursery() as clients:
            for _ in range(12):
                clients.start_soon(client)

    rng = random.Random(seed)
    simulate(cluster_of(), scenario, 2)


def test_a_growing_pool_evicts_an_idle_model() -> None:
    async def scenario(cluster: Cluster) -> None:
        (node,) = cluster.nodes
        await ask(cluster, node, B)
        await ask(cluster, node, A)
        assert loaded(node) == {A, B}
        await ask(cluster, node, A, length=5000)
        assert loaded(node) == {A}

    simulate(cluster_of(80 * MIB), scenario, 1)


def test_a_pinned_model_is_loaded_at_the_start_and_stays() -> None:
    async def scenario(cluster: Cluster) -> None:
        (node,) = cluster.nodes
        await cluster.until(lambda: loaded(node) == {A})
        with pytest.raises(NoRoom, match="beside the pinned a"):
            await ask(cluster, node, B)
        await node.services.placer.client.delete(node.instances()[0].instance_id)
        await trio.sleep(10)
        assert loaded(node) == set()

    simulate(cluster_of(pinned_models=(A,)), scenario, 1)


def test_a_pinned_model_gives_back_the_pool_of_a_long_conversation() -> None:
    async def scenario(cluster: Cluster) -> None:
        (node,) = cluster.nodes
        await ask(cluster, node, A, length=4000)
        await ask(cluster, node, B)
        assert pools(node) == {A: 256, B: 256}

    simulate(cluster_of(80 * MIB, pinned_models=(A,), context_tokens=256, concurrency=1), scenario, 1)


def test_no_model_is_evicted_only_for_a_larger_pool() -> None:
    async def scenario(cluster: Cluster) -> None:
        (node,) = cluster.nodes
        await ask(cluster, node, A)
        await ask(cluster, node, B)
        await cluster.ask(node, cluster.request((1,), 1, model_id=C, workload=Workload(2048, 4)))
        assert loaded(node) == {B, C}

    simulate(cluster_of(90 * MIB), scenario, 1)


def test_a_refusal_counts_the_memory_of_idle_models_as_free() -> None:
    async def scenario(cluster: Cluster) -> None:
        await ask(cluster, cluster.nodes[0], A)
        with pytest.raises(NoRoom, match=r"the mesh has 40\.0 MiB free") as caught:
            await ask(cluster, cluster.nodes[0], LARGE)
        assert (caught.value.reason, str(caught.value).count("add a laptop")) == ("memory", 1)
        assert caught.value.summary.endswith(" tokens, and the mesh has 40.0 MiB free")
        assert caught.value.do.endswith("or add a laptop")
        assert loaded(cluster.nodes[0]) == {A}

    simulate(cluster_of(), scenario, 1)


def test_a_preview_and_a_load_count_on_eviction() -> None:
    async def scenario(cluster: Cluster) -> None:
        (node,) = cluster.nodes
        await ask(cluster, node, A)
        place = Place(B, WORKLOAD, Constraints())
        preview = await node.services.placer.eviction.preview(place)
        assert preview.plans
        assert (preview.evicts, loaded(node)) == ((A,), {A})
        await node.services.placer.loader.load(place)
        await cluster.until(lambda: loaded(node) == {B})

    simulate(cluster_of(), scenario, 1)


@pytest.mark.parametrize(
    ("memory_mib", "pool_tokens", "evicts"), [(110, 4096, ()), (80, 2048, ()), (72, 4096, (A,)), (40, 1024, (A,))]
)
def test_a_preview_gives_up_what_a_request_does(memory_mib: int, pool_tokens: int, evicts: tuple[ModelId, ...]) -> None:
    async def scenario(cluster: Cluster) -> None:
        (node,), workload = cluster.nodes, Workload(2048, 4)
        await ask(cluster, node, A)
        asks = [Place(B, each, Constraints()) for each in pool_sizes(workload, 1, 2048)]
        chosen, preview = await preview_first(asks, node.services.placer.eviction.preview)
        assert (chosen.workload.pool_tokens, preview.evicts) == (pool_tokens, evicts)
        await cluster.ask(node, cluster.request((1,), 1, model_id=B, workload=workload))
        assert preview.plans[0].placement in [each.placement for each in node.instances()]
        assert loaded(node) == {A, B} - {*evicts}

    simulate(cluster_of(memory_mib * MIB), scenario, 1)


async def load(cluster: Cluster, node: SimNode, model_id: ModelId) -> None:
    """As `meshinfer load MODEL --context 512 --concurrency 2`."""
    place = Place(model_id, Workload(512, 2), Constraints())
    await node.services.placer.loader.load(place)
    await node.services.placer.loads.remember(replace(place, replaces=True))
    await cluster.until(lambda: model_id in loaded(node))


async def restart_all(cluster: Cluster) -> list[SimNode]:
    """The second node starts long after the first."""
    before, started = cluster.live(), []
    for node in before:
        cluster.kill(node)
    for node in before:
        started.append(await cluster.restart(node))
        await trio.sleep(10)
    return started


def pools(node: SimNode) -> dict[ModelId, int]:
    return {each.placement.model_id: each.placement.pool_tokens for each in node.instances()}


def test_a_load_survives_a_restart_until_any_node_unloads_it() -> None:
    async def scenario(cluster: Cluster) -> None:
        await load(cluster, cluster.nodes[0], LARGE)
        one, other = await restart_all(cluster)
        assert pools(one) == {LARGE: 1024}
        await other.services.placer.client.delete(other.instances()[0].instance_id)
        one, _ = await restart_all(cluster)
        assert pools(one) == {}

    simulate(cluster_of(), scenario, 2)


def test_an_evicted_model_comes_back_with_its_options_when_asked_or_restarted() -> None:
    async def scenario(cluster: Cluster) -> None:
        await load(cluster, cluster.nodes[0], A)
        await ask(cluster, cluster.nodes[0], B)
        await trio.sleep(10)
        assert loaded(cluster.nodes[0]) == {B}
        await ask(cluster, cluster.nodes[0], A)
        assert pools(cluster.nodes[0]) == {A: 1024}
        await ask(cluster, cluster.nodes[0], B)
        (node,) = await restart_all(cluster)
        assert pools(node) == {A: 1024}

    simulate(cluster_of(), scenario, 1)


def test_a_forgotten_load_does_not_come_back() -> None:
    async def scenario(cluster: Cluster) -> None:
        await load(cluster, cluster.nodes[0], A)
        assert await cluster.nodes[0].services.placer.loads.forget(A)
        (node,) = await restart_all(cluster)
        assert pools(node) == {}

    simulate(cluster_of(), scenario, 1)


def test_a_load_comes_back_with_a_smaller_pool_if_memory_is_short() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.nodes[0].services.placer.loads.remember(Place(A, Workload(), Constraints()))
        (node,) = await restart_all(cluster)
        assert 0 < pools(node)[A] < Workload().pool_tokens

    simulate(cluster_of(), scenario, 1)


@pytest.mark.parametrize(("engine", "stored"), [("mlx", None), ("other", "other")])
def test_a_remembered_load_names_its_engine_only_if_that_is_not_the_default(engine: str, stored: str | None) -> None:
    async def scenario(cluster: Cluster) -> None:
        (node,) = cluster.nodes
        placement = Placement(A, "00", 4, "pipeline", DIRECT, 256, 1, (Seat(node.node_id, 0, 4),), engine=engine)
        posted = placement_from_json(json.loads(json.dumps(placement_to_json(placement))))
        load = Place(A, Workload(), Constraints(), posted)
        await node.services.placer.loads.remember(load)
        (entry,) = json.loads((node.home / FILE_NAME).read_text())
        assert entry["placement"].get("engine") == stored
        (node,) = await restart_all(cluster)
        assert node.services.placer.loads.options_for(A) == load

    simulate(cluster_of(), scenario, 1)


def test_a_damaged_list_of_loads_does_not_stop_the_agent() -> None:
    async def scenario(cluster: Cluster) -> None:
        (cluster.nodes[0].home / FILE_NAME).write_text('[{"ask": 3')
        (node,) = await restart_all(cluster)
        await ask(cluster, node, A)

    simulate(cluster_of(), scenario, 1)
