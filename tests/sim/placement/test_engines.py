"""Whole agents with different engines and devices."""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import replace

import pytest
import trio

from meshinfer.base.errors import NoRoom
from meshinfer.base.ids import ModelId
from meshinfer.base.units import GIB, MIB
from meshinfer.extras.simulator.cards import card_with, model_card
from meshinfer.extras.simulator.cluster import Cluster
from meshinfer.extras.simulator.witness import SPEED
from meshinfer.machine.node_probes import publish_speeds
from meshinfer.planning.capacity.room import AMPLE_TOKENS
from meshinfer.planning.model_card import ModelCard, TensorBytes
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.topology.card import NodeCard
from meshinfer.topology.engines import LLAMA_ENGINE, profile_of
from meshinfer.wire.messages import Place
from tests.sim.caches.test_pool_growth import SMALL_POOL, answers, placement
from tests.sim.whole_agents import simulate
from tests.tools.machine_cards import as_gguf, cpu, gpu, speeds, with_llama

MODEL = as_gguf(model_card((8 * MIB,) * 4, kv_elements_per_token=512))
ONLY_LLAMA = as_gguf(MODEL, ("llama",))


def with_gpu(card: NodeCard) -> NodeCard:
    """Its GPU holds the model with a small pool, and its RAM one layer."""
    return with_llama(card, cpu(GIB), gpu(0, (profile_of(LLAMA_ENGINE).gpu_context_bytes + 38 * MIB) * 10 // 9))


def cluster_of(model: ModelCard, equip: Callable[[NodeCard], NodeCard], *others: ModelCard) -> Cluster:
    return Cluster(random.Random(1), memory_bytes=48 * MIB, model=model, others=others, speed=SPEED, equip=equip)


def test_a_growing_pool_moves_layers_from_the_gpu_to_the_ram() -> None:
    async def scenario(cluster: Cluster) -> None:
        (node,) = cluster.nodes
        assert await answers(cluster, node, 100, 3)
        assert placement(node).seats[0].offload.gpu_layers == 4
        assert await answers(cluster, node, 1200, 3)
        assert placement(node).seats[0].offload.gpu_layers == 3

    simulate(cluster_of(ONLY_LLAMA, with_gpu), scenario, 1)


@pytest.mark.parametrize(
    ("vram_bytes", "least", "most"), [(8 * GIB, AMPLE_TOKENS, AMPLE_TOKENS), (GIB, 16_000, 64_000)]
)
def test_a_pool_on_a_gpu_grows_only_once_if_half_its_free_memory_allows(vram_bytes: int, least: int, most: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        (node,) = cluster.nodes
        assert await answers(cluster, node, 100, 3)
        assert await answers(cluster, node, 1200, 3)
        assert least <= placement(node).pool_tokens <= most

    model = replace(ONLY_LLAMA, max_context_tokens=262_144)
    simulate(
        cluster_of(
            model, lambda card: with_llama(replace(card, memory_usable_bytes=8 * GIB), cpu(8 * GIB), gpu(0, vram_bytes))
        ),
        scenario,
        1,
    )


def test_an_idle_model_is_evicted_for_its_vram() -> None:
    other = replace(ONLY_LLAMA, model_id=ModelId("phantom/other"), digest="5e" * 24)

    async def scenario(cluster: Cluster) -> None:
        (node,) = cluster.nodes
        assert await answers(cluster, node, 100, 3)
        await cluster.ask(node, cluster.request((1, 2), 2, model_id=other.model_id, workload=SMALL_POOL))
        assert (placement(node).model_id, placement(node).seats[0].offload.gpu_layers) == (other.model_id, 4)

    simulate(
        cluster_of(ONLY_LLAMA, lambda card: replace(with_gpu(card), memory_usable_bytes=70 * MIB), other), scenario, 1
    )


def test_a_forced_engine_outlasts_a_repair_and_a_restart() -> None:
    async def scenario(cluster: Cluster) -> None:
        ask = Place(MODEL.model_id, SMALL_POOL, Constraints(engine="llama"))
        placed = await cluster.nodes[0].services.placer.loader.load(ask)
        holder, origin = sorted(cluster.nodes, key=lambda node: node.node_id not in placed.placement.node_ids)
        await origin.services.placer.loads.remember(ask)
        cluster.kill(holder)
        assert await answers(cluster, origin, 100, 3)
        assert (placement(origin).engines, placement(origin).node_ids) == (("llama",), (origin.node_id,))
        cluster.kill(origin)
        again = await cluster.restart(origin)
        await cluster.until(lambda: bool(again.instances()))
        assert placement(again).engines == ("llama",)

    simulate(cluster_of(MODEL, with_gpu), scenario, 2)


@pytest.mark.slow
def test_a_busy_model_moves_to_a_gpu_once_that_is_measured() -> None:
    model = replace(MODEL, weight_kind="q4g64")
    slow = speeds(32 * MIB / SPEED.step_seconds / 1e9, 100, "q4g64")

    async def scenario(cluster: Cluster) -> None:
        (node,) = cluster.nodes
        assert await answers(cluster, node, 10, 3, Workload(256, 1))
        assert placement(node).engines == ("mlx",)
        _, gpu = node.services.this_node.own_card().devices_of("llama")
        publish_speeds(node.services.this_node, gpu, speeds(300, 9000, "q4g64"))
        while placement(node).engines == ("mlx",) and trio.current_time() < 120:
            assert await answers(cluster, node, 10, 240, Workload(256, 1))
        assert placement(node).seats[0].offload.gpu_layers == 4

    simulate(cluster_of(model, lambda card: card_with(with_gpu(card), speeds=slow)), scenario, 1)


def test_experts_go_to_the_disk_last_and_only_if_allowed() -> None:
    layer = replace(MODEL.layers[0], experts=7, experts_per_token=1, expert=TensorBytes(MIB))
    model = replace(ONLY_LLAMA, layers=(layer,) * 4)

    async def scenario(cluster: Cluster) -> None:
        (node,) = cluster.nodes
        ask = Place(model.model_id, Workload(256, 1), Constraints())
        with pytest.raises(NoRoom, match="It would run with --experts-on-disk"):
            await node.services.placer.loader.load(ask)
        await node.services.placer.loader.load(replace(ask, constraints=Constraints(disk_experts="last")))
        assert await answers(cluster, node, 100, 3)
        assert placement(node).seats[0].offload.disk_expert_layers == 2

    simulate(
        cluster_of(model, lambda card: replace(with_llama(card, cpu(GIB)), memory_usable_bytes=62 * MIB)), scenario, 1
    )
