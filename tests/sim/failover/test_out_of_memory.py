"""After a failed allocation, a node offers less, and the model is placed so that it fits."""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path

import pytest
import trio

from meshinfer.base.errors import NoRoom
from meshinfer.base.units import MIB
from meshinfer.extras.simulator.cards import model_card
from meshinfer.extras.simulator.cluster import Cluster, SimNode, at_once
from meshinfer.extras.simulator.exact_answers import exact_answer
from meshinfer.machine import node_probes, usable_memory
from meshinfer.machine.speed_process import ProbeQuestion
from meshinfer.machine.usable_memory import UsableMemory
from meshinfer.models.store import ModelStore
from meshinfer.planning.workload import Workload
from meshinfer.wire.speed_probe import MemoryTrial, SpeedReport
from tests.sim.whole_agents import simulate
from tests.tools.machine_cards import announce_main

MODEL = model_card((8 * MIB,) * 4, kv_elements_per_token=1024)
"""32 MiB of weights, and 8 KiB of KV cache per token."""
OFFERED_BYTES = 100 * MIB
WORKLOAD = Workload(1024, 4)
PROMPT, TOKENS = (1, 2, 3), 20


async def device(cluster: Cluster, node: SimNode, real_bytes: Callable[[], int], from_token: int) -> None:
    """Follow the node's memory as an agent does, and fail runners whose seat needs more than the device really has."""
    this_node, runners = node.services.this_node, node.services.seats.runners
    memory = UsableMemory(
        this_node.settings, this_node.own_card, this_node.announce, tuple, wired_limit=lambda: 0, held=lambda: 0
    )
    runners.ran_out_of_memory = memory.ran_out
    async with trio.open_nursery() as nursery:
        nursery.start_soon(memory.run)
        while True:
            await trio.sleep(0.02)
            card = this_node.own_card()
            for runner in cluster.fabric.processes_of(node.node_id):
                has_begun = any(seat.progress for seat in card.seats) and runner.pid in runners.pids().values()
                if has_begun and sum(runner.held.values()) >= from_token and card.memory_promised_bytes > real_bytes():
                    runner.run_out_of_memory(real_bytes())


def play(
    nodes: int, real_bytes: Callable[[], int], from_token: int, story: Callable[[Cluster], Awaitable[None]]
) -> None:
    async def scenario(cluster: Cluster) -> None:
        async with trio.open_nursery() as nursery:
            for node in cluster.nodes:
                nursery.start_soon(device, cluster, node, real_bytes, from_token)
            await trio.sleep(0.01)
            await story(cluster)
            nursery.cancel_scope.cancel()

    settings = {"memory_limit_bytes": OFFERED_BYTES}
    simulate(Cluster(random.Random(1), memory_bytes=OFFERED_BYTES, model=MODEL, settings=settings), scenario, nodes)


async def answers(cluster: Cluster) -> bool:
    request = cluster.request(PROMPT, TOKENS, workload=WORKLOAD)
    return await cluster.ask(cluster.nodes[0], request) == exact_answer(PROMPT, 7, TOKENS)


@pytest.mark.parametrize("from_token", [0, 10], ids=["loading", "answering"])
def test_a_lone_node_goes_on_with_a_smaller_pool(from_token: int) -> None:
    async def story(cluster: Cluster) -> None:
        assert await answers(cluster)
        (instance,) = cluster.nodes[0].instances()
        assert instance.placement.pool_tokens < WORKLOAD.pool_tokens

    play(1, lambda: 60 * MIB, from_token, story)


@pytest.mark.ci
@pytest.mark.parametrize("from_token", [0, 10], ids=["loading", "answering"])
def test_layers_move_to_other_nodes(from_token: int) -> None:
    async def story(cluster: Cluster) -> None:
        assert await answers(cluster)
        (instance,) = cluster.nodes[0].instances()
        assert len(instance.placement.node_ids) == 2

    play(2, lambda: 60 * MIB, from_token, story)


def test_a_shortage_is_reported_as_one_and_passes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(usable_memory, "OUT_OF_MEMORY_SECONDS", 10.0)
    real_bytes = [20 * MIB]

    async def story(cluster: Cluster) -> None:
        with pytest.raises(NoRoom, match="MiB"):
            await answers(cluster)
        real_bytes[0] = OFFERED_BYTES
        await trio.sleep(15)
        assert await answers(cluster)

    play(1, lambda: real_bytes[0], 0, story)


@pytest.mark.parametrize("is_gpu", [True, False])
def test_a_memory_trial_sets_no_lasting_limit_on_a_gpu(
    is_gpu: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """There, a refusal may be due to a program that ends."""
    tried: list[int] = []
    limits: list[int] = []

    async def ask(question: ProbeQuestion) -> SpeedReport:
        tried.append(question.memory_bytes)
        return SpeedReport((), MemoryTrial(OFFERED_BYTES, MIB, "refused"), 1.0)

    async def scenario(cluster: Cluster) -> None:
        services = cluster.nodes[0].services
        announce_main(services.this_node, computes_float32=not is_gpu)
        await cluster.until(lambda: services.this_node.own_card().main_device.is_cpu != is_gpu)
        with trio.move_on_after(1):
            store = ModelStore(tmp_path)
            await node_probes.node_probe(services.this_node, services.seats, store, limit_memory=limits.append).run()

    monkeypatch.setattr(node_probes, "ask_process", ask)
    monkeypatch.setattr(node_probes, "ProbePorts", partial(node_probes.ProbePorts, in_thread=at_once))
    simulate(Cluster(random.Random(1), memory_bytes=OFFERED_BYTES), scenario, 1)
    assert (tried, limits) == (([0], []) if is_gpu else ([OFFERED_BYTES], [MIB]))
