"""Whole agents restore KV caches from their disks: in a failover, after a restart, and from a disk that is slow or hangs."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from itertools import pairwise, product
from typing import Any

import pytest
import trio

from meshinfer.extras.simulator.exact_answers import exact_answer
from meshinfer.extras.simulator.virtual_seat import TimedStage
from meshinfer.extras.simulator.witness import SPEED
from meshinfer.planning.model_card import ModelCard
from meshinfer.planning.workload import Workload
from meshinfer.prefix_cache.blocks import KvBlock
from tests import slow_except
from tests.sim.caches.test_cache_moves import DENSE, PROMPT, RECURRENT, Mesh, running

MODELS = {"dense": DENSE, "hybrid": RECURRENT}
FAILOVERS = list(product(MODELS, (500, 8000), range(3)))


async def place_on_three(mesh: Mesh, workload: Workload) -> None:
    """The origin has no seat."""
    _, first, middle, last, *_ = mesh.cluster.nodes
    await mesh.place((first, 0, 3), (middle, 3, 6), (last, 6, 8), workload=workload)


@pytest.mark.ci
@pytest.mark.parametrize("case", slow_except(FAILOVERS, [("hybrid", 500, 1)]), ids=str)
async def test_a_failover_computes_at_most_two_blocks_again(case: tuple[str, int, int], autojump_clock) -> None:
    name, length, victim = case
    prompt, workload, times = tuple(range(length)), Workload(8704, 1), list[float]()
    async with running(5, MODELS[name], replicas=True) as mesh:
        cluster, again = mesh.cluster, Counter[str]()
        await place_on_three(mesh, workload)
        await trio.sleep(15)  # for the standbys

        def count(step: Any) -> None:
            if len(times) > 300:
                again[step.node_id] += max(0, min(step.tokens, length + 300 - step.start))

        def on_token(index: int) -> None:
            times.append(trio.current_time())
            if index == 300:
                cluster.kill(cluster.nodes[1 + victim])

        cluster.fabric.witness = count
        request = cluster.request(prompt, 320, deadline_seconds=600, workload=workload)
        assert await cluster.ask(mesh.origin, request, on_token) == exact_answer(prompt, 7, 320)
        assert 0 < max(again.values()) <= 256
        assert max(b - a for a, b in pairwise(times)) < 2


async def restart_after_a_turn(mesh: Mesh) -> tuple[int, ...]:
    """Returns the conversation."""
    conversation = await mesh.ask(PROMPT, 5)
    await trio.sleep(5)
    nodes = list(mesh.cluster.nodes)
    for node in nodes:
        mesh.cluster.kill(node)
    mesh.origin, *_ = [await mesh.cluster.restart(node) for node in nodes]
    await mesh.cluster.settle()
    await trio.sleep(1)
    return conversation


def delay_imports(monkeypatch: pytest.MonkeyPatch, block_seconds: Iterator[float]) -> None:
    real = TimedStage.import_blocks

    def delayed(stage: TimedStage, blocks: Iterable[KvBlock]) -> Iterator[KvBlock]:
        for block in blocks:
            stage.warm_up(int(next(block_seconds, 0) / SPEED.prefill_seconds_per_token))
            yield block

    monkeypatch.setattr(TimedStage, "import_blocks", lambda stage, blocks: real(stage, delayed(stage, blocks)))


@pytest.mark.parametrize("model", MODELS.values(), ids=MODELS)
async def test_a_slow_restore_after_a_restart_is_no_hang(model: ModelCard, monkeypatch, autojump_clock) -> None:
    async with running(1, model) as mesh:
        conversation = await restart_after_a_turn(mesh)
        delay_imports(monkeypatch, iter([8.0, 0.2, 0.2]))
        await mesh.ask((*conversation, 1, 2), 1)
        assert max(mesh.computed.values()) == 3
        assert mesh.origin.instances()[0].epoch == 1


async def test_a_restore_that_hangs_is_noticed(monkeypatch, autojump_clock) -> None:
    async with running(1, DENSE) as mesh:
        conversation = await restart_after_a_turn(mesh)
        delay_imports(monkeypatch, iter([1e6]))
        began = trio.current_time()
        await mesh.ask((*conversation, 1, 2), 1)
        assert 10 < trio.current_time() - began < 20


@pytest.mark.slow
async def test_stages_read_at_the_same_time_and_the_first_waits_for_them(monkeypatch, autojump_clock) -> None:
    async with running(4, DENSE) as mesh:
        await place_on_three(mesh, Workload(2048, 1))
        conversation = await mesh.ask(PROMPT, 20)
        for number in range(1, 4):  # they take its place in memory
            await mesh.ask(tuple(range(2000 * number, 2000 * number + 1990)), 1)
        delay_imports(monkeypatch, iter([1.0] * 24))
        began, epoch = trio.current_time(), mesh.origin.instances()[0].epoch
        await mesh.ask((*conversation, 1, 2), 1)
        assert 8 <= trio.current_time() - began < 9
        assert (max(mesh.computed.values()), mesh.origin.instances()[0].epoch) == (3, epoch)
