"""The KV cache gets 8 bits when nothing else helps, unless a user has chosen its format."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from meshinfer.base.errors import NoRoom
from meshinfer.extras.simulator import cluster as cluster_module
from meshinfer.extras.simulator.cards import node_card
from meshinfer.extras.simulator.cluster import Cluster
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.topology.card import NodeCard
from meshinfer.wire.messages import Place
from tests.sim.caches.test_pool_growth import MODEL, answers, cluster_of, placement
from tests.sim.whole_agents import simulate

ONLY_IN_8_BITS = 2800
"""Tokens that one node holds only with 8 bits."""


@pytest.fixture(autouse=True)
def nodes_with_formats(monkeypatch: pytest.MonkeyPatch) -> None:
    def card(*arguments: Any, **options: Any) -> NodeCard:
        cpu = {"computes_float32": True, "keeps_weights": True}
        return node_card(*arguments, **options | cpu)

    monkeypatch.setattr(cluster_module, "node_card", card)


def test_a_growing_pool_gets_8_bits_last_and_keeps_its_runner() -> None:
    async def scenario(cluster: Cluster) -> None:
        (node,) = cluster.nodes
        assert await answers(cluster, node, 1000, 3, Workload(4096, 4))
        assert placement(node).kv_format == "f16"
        (runner,) = (each for each in cluster.fabric.runners if each.seat)
        assert await node.services.placer.growth.usable_context(MODEL.model_id) > ONLY_IN_8_BITS
        assert await answers(cluster, node, ONLY_IN_8_BITS, 3)
        assert placement(node).kv_format == "q8"
        assert [each for each in cluster.fabric.runners if each.seat] == [runner]

    simulate(cluster_of(), scenario, 1)


@pytest.mark.ci
def test_another_node_comes_before_8_bits_and_its_loss_brings_them() -> None:
    async def scenario(cluster: Cluster) -> None:
        origin, other = cluster.nodes
        assert await answers(cluster, origin, ONLY_IN_8_BITS, 3)
        assert (placement(origin).kv_format, len(placement(origin).seats)) == ("f16", 2)
        cluster.kill(other)
        assert await answers(cluster, origin, ONLY_IN_8_BITS, 3)
        assert placement(origin).kv_format == "q8"

    simulate(cluster_of(), scenario, 2)


def test_a_chosen_format_stays_when_memory_is_short() -> None:
    async def scenario(cluster: Cluster) -> None:
        (node,) = cluster.nodes
        assert await answers(cluster, node, 100, 3)
        assert await node.services.placer.growth.usable_context(MODEL.model_id) < ONLY_IN_8_BITS
        with pytest.raises(NoRoom):
            await answers(cluster, node, ONLY_IN_8_BITS, 3)
        assert placement(node).kv_cache == "f16"

    simulate(cluster_of(kv_cache="f16"), scenario, 1)


def test_a_load_changes_the_format_and_a_repair_keeps_it() -> None:
    async def scenario(cluster: Cluster) -> None:
        origin, other, _ = cluster.nodes
        loader, halves = origin.services.placer.loader, Constraints(layers=((origin.node_id, 2), (other.node_id, 2)))
        ask = Place(MODEL.model_id, Workload(256, 1), halves, replaces=True)
        assert (await loader.load(ask)).placement.kv_format == "f16"
        assert (await loader.load(replace(ask, constraints=replace(halves, kv_cache="q8")))).placement.kv_cache == "q8"
        assert await answers(cluster, origin, 100, 3)
        cluster.kill(other)
        assert await answers(cluster, origin, 100, 3)
        assert placement(origin).kv_cache == "q8"

    simulate(cluster_of(), scenario, 3)
