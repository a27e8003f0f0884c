"""The next turn is prefilled while nothing else runs, and changes nothing but the prefix cache."""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Any

import pytest
import trio

from meshinfer.base.units import MIB
from meshinfer.extras.simulator.cluster import Cluster, SimNode
from meshinfer.extras.simulator.engine import FakeSpeed, Step
from meshinfer.planning.workload import Workload
from meshinfer.seats.standbys import BATTERY_SECONDS
from meshinfer.sessions.idle_prefill import IdlePrefill
from meshinfer.system.hardware.power import Battery
from meshinfer.wire.requests import Generated, GenerateRequest
from tests.sim.caches.test_snapshots import hybrid_card
from tests.sim.whole_agents import simulate

pytestmark = pytest.mark.ci

QUESTION = tuple(range(100, 160))
PREFIX = (*QUESTION, *random.Random(0).choices(range(200), k=900))


class Case:
    """A hybrid model on two nodes, after one response at the first of them."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster, self.origin = cluster, cluster.nodes[0]
        self.steps: list[Step] = []
        """Those of the first stage, since the response."""

    def request(self, prompt: tuple[int, ...]) -> GenerateRequest:
        return self.cluster.request(prompt, 4, workload=Workload(context_tokens=1024, concurrency=2))

    async def respond(self, prefix: tuple[int, ...] = PREFIX, **more: Any) -> None:
        answered = replace(self.request(QUESTION), **more)
        await self.cluster.ask(self.origin, answered)
        (instance,) = self.origin.instances()
        assert len(instance.placement.seats) == 2
        self.cluster.fabric.witness = lambda step: None if step.seat_index else self.steps.append(step)
        wish = IdlePrefill(answered, instance.placement.node_ids, lambda: replace(answered, prompt_ids=prefix))
        self.origin.services.sessions.idle_prefills.add(wish)

    async def begun(self) -> None:
        await self.cluster.until(lambda: len(self.steps) > 2)

    async def next_hit(self, origin: SimNode | None = None, **more: Any) -> int:
        request = replace(self.request((*PREFIX, 1, 2, 3)), **more)
        async with (origin or self.origin).services.sessions.generate(request) as events:
            return [each.cached_tokens async for each in events if isinstance(each, Generated)][0]  # noqa: RUF015


def play(scenario: Callable[[Case], Awaitable[None]], **options: Any) -> None:
    model, speed = hybrid_card((8 * MIB,) * 8), FakeSpeed(prefill_seconds_per_token=0.01)
    cluster = Cluster(random.Random(1), memory_bytes=60 * MIB, model=model, speed=speed, **options)
    simulate(cluster, lambda _: scenario(Case(cluster)), 2)


def test_the_next_turn_hits_and_the_prefill_is_no_request() -> None:
    async def scenario(case: Case) -> None:
        await case.respond()
        await case.begun()
        assert case.origin.services.sessions.count == 0
        await trio.sleep(60)
        (sizes,) = case.origin.services.this_node.own_card().request_sizes
        assert (sizes.requests, sizes.cached_tokens) == (1, 0)
        assert not any(node.services.is_working() for node in case.cluster.nodes)
        assert await case.next_hit() == len(PREFIX)

    play(scenario)


@pytest.mark.parametrize("asked", [0, 1], ids=["same node", "other node"])
def test_it_yields_within_a_chunk_and_goes_on_afterwards(asked: int) -> None:
    async def scenario(case: Case) -> None:
        await case.respond()
        await case.begun()
        before, other = len(case.steps), case.request(tuple(range(40)))
        await case.cluster.ask(case.cluster.nodes[asked], other)
        assert sum(step.session_id != other.session_id for step in case.steps[before:]) <= 1
        await trio.sleep(60)
        assert sum(step.tokens for step in case.steps if step.session_id != other.session_id) <= len(PREFIX)
        assert await case.next_hit() == len(PREFIX)

    play(scenario)


def test_an_early_next_turn_takes_over_its_chunks() -> None:
    async def scenario(case: Case) -> None:
        await case.respond()
        await case.begun()
        assert len(QUESTION) < await case.next_hit() < len(PREFIX)
        case.steps.clear()
        await trio.sleep(60)
        assert not case.steps

    play(scenario)


def test_it_keeps_the_salt_and_stores_nothing_private() -> None:
    async def scenario(case: Case) -> None:
        await case.respond(cache_salt="key", stores_cache=False)
        await trio.sleep(60)
        assert await case.next_hit(cache_salt="key", stores_cache=False) == len(PREFIX)
        assert await case.next_hit(stores_cache=False) == 0
        (instance,) = case.origin.instances()
        await case.origin.services.placer.client.delete(instance.instance_id)
        await trio.sleep(10)
        assert await case.next_hit(cache_salt="key") == 0

    play(scenario)


@pytest.mark.parametrize("reason", ["battery", "small pool", "unload", "clear"])
def test_it_stays_off(reason: str) -> None:
    async def scenario(case: Case) -> None:
        services = case.origin.services
        if reason == "battery":
            case.cluster.nodes[1].services.seats.backups.read_battery = lambda: Battery(90, plugged_in=False)
            await trio.sleep(2 * BATTERY_SECONDS)
        await case.respond(PREFIX * 4 if reason == "small pool" else PREFIX)
        (before,) = case.origin.instances()
        if reason == "unload":
            await services.placer.client.delete(before.instance_id)
        if reason == "clear":
            assert services.cache
            await services.cache.clear(before.placement.model_id, None)
        await trio.sleep(60)
        assert not case.steps
        assert [each.epoch for each in case.origin.instances()] == [before.epoch] * (reason != "unload")

    play(scenario)


def test_it_ends_with_a_lost_node() -> None:
    async def scenario(case: Case) -> None:
        await case.respond()
        await case.begun()
        case.cluster.kill(case.cluster.nodes[1])
        await trio.sleep(5)
        case.steps.clear()
        await case.cluster.restart(case.cluster.nodes[1])
        await trio.sleep(60)
        assert not case.steps

    play(scenario)
