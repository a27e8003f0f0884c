"""Whole agents beside a node that would only slow an answer down."""

from __future__ import annotations

import random
from dataclasses import replace

import trio

from meshinfer.extras.simulator.cards import card_with
from meshinfer.extras.simulator.cluster import Cluster
from meshinfer.extras.simulator.exact_answers import exact_answer
from meshinfer.models.catalogue import FORMS
from meshinfer.planning.model_card import ModelCard
from meshinfer.topology.card import NodeCard
from tests.sim.placement.test_demand import ONE_PLACE, SLOW
from tests.sim.whole_agents import SMALL_MODEL, simulate
from tests.tools.machine_cards import macbook, windows_laptop


def mac_or_windows(card: NodeCard) -> NodeCard:
    """The first node has the speed of Windows without llama.cpp, and is the only one with the model's files."""
    like = windows_laptop() if card.name == "node0" else macbook()
    models = card.models if card.name == "node0" else ()
    return card_with(card, computes_float32=like.main_device.is_cpu, speeds=like.main_device.speeds, models=models)


def cluster_of(model: ModelCard = SMALL_MODEL, **settings: object) -> Cluster:
    return Cluster(random.Random(1), model=model, speed=SLOW, equip=mac_or_windows, settings=settings)


def test_a_slow_node_takes_requests_but_no_layers_also_for_a_queue_until_it_is_the_last() -> None:
    async def scenario(cluster: Cluster) -> None:
        slow, fast = cluster.nodes

        async def ask(number: int, tokens: int) -> None:
            request = cluster.request((number,), tokens, number, 300, workload=ONE_PLACE)
            assert await cluster.ask(slow, request) == exact_answer((number,), number, tokens)

        async with trio.open_nursery() as clients:
            for number in range(2):
                clients.start_soon(ask, number, 70)
        assert [each.placement.node_ids for each in slow.instances()] == [(fast.node_id,)]
        cluster.kill(fast)
        await ask(2, 3)

    simulate(cluster_of(), scenario, 2)


def test_the_pin_of_a_short_name_holds_for_its_gguf_form() -> None:
    mlx, gguf = FORMS["qwen3-0.6b"]

    async def scenario(cluster: Cluster) -> None:
        (node,) = cluster.nodes
        await cluster.until(lambda: bool(node.instances()))
        await trio.sleep(6)
        assert [each.placement.model_id for each in node.instances()] == [gguf.model_id]

    model = replace(SMALL_MODEL, model_id=gguf.model_id)
    simulate(cluster_of(model, pinned_models=(mlx.model_id,), keep_alive_seconds=2.0), scenario, 1)
