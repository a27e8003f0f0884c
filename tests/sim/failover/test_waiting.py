"""Responses wait for a node that their model needs, and a short gap causes no long repair. Whole agents in virtual time."""

from __future__ import annotations

import random
from collections.abc import AsyncGenerator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from meshinfer.agent.backend import AgentBackend
from meshinfer.api.errors import headers_of, status_of
from meshinfer.base.errors import MeshinferError, NoRoom, Refused
from meshinfer.base.ids import ModelId
from meshinfer.base.units import GIB, MIB
from meshinfer.extras.simulator.cards import model_card
from meshinfer.extras.simulator.cluster import WORKLOAD, Cluster, SimNode
from meshinfer.extras.simulator.exact_answers import exact_answer
from meshinfer.extras.simulator.witness import SPEED, StepWitness
from meshinfer.failover.absences import STAY_SECONDS, NodeAway
from meshinfer.planning.model_card import ModelCard
from meshinfer.planning.workload import Constraints
from meshinfer.wire.interruptions import Interruption
from meshinfer.wire.messages import Place
from meshinfer.wire.requests import Generated, Waiting
from tests.sim.whole_agents import SMALL_MODEL

pytestmark = pytest.mark.ci

PROMPT, TOKENS = tuple(range(100)), 100
OTHER = replace(SMALL_MODEL, model_id=ModelId("phantom/other"), digest="5e" * 24)


@dataclass
class Response:
    tokens: list[int] = field(default_factory=list[int])
    waits_for: set[str] = field(default_factory=set[str])
    error: MeshinferError | None = None
    reports: list[Interruption] = field(default_factory=list[Interruption])

    @property
    def is_right(self) -> bool:
        return tuple(self.tokens) == exact_answer(PROMPT, 7, TOKENS)


@asynccontextmanager
async def room(count: int = 2, on: Sequence[int] = (0, 1), **options: Any) -> AsyncGenerator[Cluster]:
    """The model runs `on` these nodes. By default, it needs two."""
    async with Cluster(random.Random(1), **{"speed": SPEED, **options}).running(count) as cluster:
        await load(cluster, cluster.model, on)
        yield cluster
    assert cluster.network.failures == []


async def load(cluster: Cluster, model: ModelCard, on: Sequence[int]) -> None:
    layers = tuple((cluster.nodes[index].node_id, model.layer_count // len(on)) for index in on)
    await cluster.nodes[0].services.placer.loader.load(Place(model.model_id, WORKLOAD, Constraints(layers=layers)))
    await cluster.until(lambda: all(each.state == "ready" for each in cluster.nodes[0].instances()), 120)
    await trio.sleep(1)


@asynccontextmanager
async def responding(cluster: Cluster, begin_seconds: float = 30.0) -> AsyncGenerator[Response]:
    """Enters in the middle of a response at the first node, and exits at its end."""
    response = Response()

    async def read() -> None:
        try:
            async with cluster.nodes[0].services.sessions.generate(cluster.request(PROMPT, TOKENS, 7, 900)) as events:
                async for event in events:
                    if isinstance(event, Generated):
                        response.tokens.append(event.token_id)
                    elif isinstance(event, Waiting):
                        response.waits_for |= {event.waits_for} - {""}
                        response.reports += filter(None, [event.interruption])
        except MeshinferError as error:
            response.error = error

    async with trio.open_nursery() as nursery:
        nursery.start_soon(read)
        await cluster.until(lambda: len(response.tokens) > 10, begin_seconds)
        yield response


def disconnect(cluster: Cluster, node: SimNode) -> None:
    cluster.network.cut([node.node_id], [each.node_id for each in cluster.live() if each is not node])


async def gap(cluster: Cluster, seconds: float) -> None:
    disconnect(cluster, cluster.nodes[1])
    await trio.sleep(seconds)
    cluster.network.heal()


def runners(cluster: Cluster) -> set[int]:
    return {pid for node in cluster.live() for pid in node.services.seats.runners.pids().values()}


@pytest.mark.parametrize("seconds", [1.5, 4, 90])
async def test_a_gap_costs_no_weights_and_no_kv_cache(autojump_clock: MockClock, seconds: float) -> None:
    """Without drafts, because the positions of rejected ones are computed again."""
    settings = {"request_stall_seconds": 30.0, "disk_cache": False, "speculative_decoding": False}
    async with room(settings=settings) as cluster:
        before = runners(cluster)
        cluster.fabric.witness = witness = StepWitness(cluster)
        async with responding(cluster) as response:
            await gap(cluster, seconds)
            count = len(response.tokens)
            await cluster.until(lambda: len(response.tokens) > count + 2, 3)
        assert response.is_right
        assert runners(cluster) == before
        assert sum(witness.recomputed.values()) < 8


@pytest.mark.parametrize("leaves", [False, True])
async def test_a_response_waits_for_a_restart(autojump_clock: MockClock, leaves: bool) -> None:
    async with room(speed=replace(SPEED, step_seconds=0.2)) as cluster:
        own, other = cluster.nodes
        before = set(own.services.seats.runners.pids().values())
        async with responding(cluster) as response:
            if leaves:
                await other.services.leave("restart")
                await other.mesh.leave()
            cluster.kill(other)
            await trio.sleep(45)
            await cluster.restart(other)
        assert (response.is_right, response.waits_for) == (True, {"node1"})
        assert before < runners(cluster)


async def test_a_node_that_joins_takes_over(autojump_clock: MockClock) -> None:
    async with room() as cluster, responding(cluster) as response:
        cluster.stop(cluster.nodes[1])
        await trio.sleep(30)
        await cluster.start("node2", cluster.nodes[0].home.with_name("node2"))
    assert response.is_right


async def test_a_model_that_ran_only_on_the_absent_node_is_awaited(autojump_clock: MockClock) -> None:
    def equip(card: Any) -> Any:
        return replace(card, memory_usable_bytes=MIB) if card.name == "node0" else card

    async with room(on=[1], model=SMALL_MODEL, equip=equip) as cluster:
        before, backend = runners(cluster), AgentBackend(cluster.nodes[0].services, trio.Path)
        async with responding(cluster) as response:
            await gap(cluster, 40)
            assert [(each.name, each.awaited_by) for each in backend.members()] == [("node1", (SMALL_MODEL.model_id,))]
        assert (response.is_right, runners(cluster), backend.members()) == (True, before, ())


async def test_the_wait_has_a_limit_after_which_the_memory_is_freed(autojump_clock: MockClock) -> None:
    async with room(settings={"node_wait_seconds": 30.0}) as cluster:
        async with responding(cluster) as response:
            disconnect(cluster, cluster.nodes[1])
        assert isinstance(response.error, NodeAway)
        assert 30 <= response.error.seconds < 36
        await cluster.until(lambda: not runners(cluster))


@pytest.mark.parametrize("case", ["loaded", "unloaded", "restarted"])
async def test_a_new_request_is_refused_with_the_name_of_the_node(autojump_clock: MockClock, case: str) -> None:
    async with room() as cluster:
        own, other = cluster.nodes
        if case == "unloaded":
            await own.services.placer.client.delete(own.instances()[0].instance_id)
        disconnect(cluster, other)
        await trio.sleep(30)
        if case == "restarted":
            cluster.kill(own)
            own = await cluster.restart(own)
            await trio.sleep(1)
        with pytest.raises(NodeAway, match=r"needs node1, which has been missing since \d\d:\d\d:\d\d") as refused:
            await cluster.ask(own, cluster.request(PROMPT, TOKENS, deadline_seconds=7))
        assert (status_of(refused.value), "retry-after" in headers_of(refused.value)) == (503, True)


async def test_nobody_is_told_to_wake_a_node_whose_link_stalls(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with room() as cluster:
        own, other = cluster.nodes
        disconnect(cluster, other)
        await trio.sleep(10)
        members = own.mesh.members()
        for stalls, advice in ((True, r"^(?!.*Wake).*link to node1 connects and then stalls"), (False, "Wake it")):
            # The simulated network has no packet sizes, so give the mesh its verdict.
            monkeypatch.setattr(own.mesh, "members", partial(tuple, [replace(each, stalls=stalls) for each in members]))
            with pytest.raises(NodeAway, match=advice):
                await cluster.ask(own, cluster.request(PROMPT, TOKENS, deadline_seconds=7))


async def test_a_node_that_would_not_help_is_not_blamed(autojump_clock: MockClock) -> None:
    huge = replace(model_card((GIB,) * 8), model_id=OTHER.model_id, digest=OTHER.digest)
    async with room(others=[huge]) as cluster:
        cluster.kill(cluster.nodes[1])
        await trio.sleep(5)
        with pytest.raises(NoRoom) as refused:
            await cluster.ask(cluster.nodes[0], cluster.request(PROMPT, 1, model_id=huge.model_id))
        assert not isinstance(refused.value, NodeAway)


async def test_a_gap_does_not_make_clients_shorten_their_conversations(autojump_clock: MockClock) -> None:
    async with room(model=model_card((8 * MIB,) * 4, kv_elements_per_token=2048)) as cluster:
        usable_context = cluster.nodes[0].services.placer.growth.usable_context
        before = await usable_context(cluster.model.model_id)
        await gap(cluster, 10)
        assert await usable_context(cluster.model.model_id) == before


async def test_another_model_may_take_the_memory_meanwhile(autojump_clock: MockClock) -> None:
    async with room(others=[OTHER]) as cluster, responding(cluster) as response:
        disconnect(cluster, cluster.nodes[1])
        await trio.sleep(10)
        assert await cluster.ask(cluster.nodes[0], cluster.request(PROMPT, 3, model_id=OTHER.model_id))
        cluster.network.heal()
    assert response.is_right


@pytest.mark.parametrize("through", [0, 1])
async def test_an_unload_during_the_gap_is_not_undone_by_the_return(autojump_clock: MockClock, through: int) -> None:
    async with room() as cluster:
        node = cluster.nodes[through]
        disconnect(cluster, node)
        await trio.sleep(10)
        await node.services.placer.client.delete(node.instances()[0].instance_id)
        await gap(cluster, 30)
        await trio.sleep(15)
        assert (node.instances(), runners(cluster)) == ((), set())


async def test_an_unload_ends_the_wait(autojump_clock: MockClock) -> None:
    async with room() as cluster, responding(cluster) as response:
        own, other = cluster.nodes
        cluster.stop(other)
        await trio.sleep(10)
        await own.services.placer.client.delete(own.instances()[0].instance_id)
    assert isinstance(response.error, Refused)


@pytest.mark.parametrize("on", [(0, 1), (1,)])
async def test_a_repair_that_still_loads_is_abandoned(autojump_clock: MockClock, on: tuple[int, ...]) -> None:
    model, slow = None if on[1:] else SMALL_MODEL, replace(SPEED, load_seconds=25.0)
    async with room(3, on, model=model, speed=slow, settings={"standby": False}) as cluster:
        before = runners(cluster)
        async with responding(cluster) as response:
            await gap(cluster, 10)
            assert runners(cluster) > before
        assert response.is_right
        assert runners(cluster) == before


async def test_a_repair_that_replaces_loaded_layers_waits_for_its_predicted_time(autojump_clock: MockClock) -> None:
    async with room(model=model_card((2 * GIB,) * 8), memory_bytes=20 * GIB, overhead_bytes=3 * GIB) as cluster:
        before = runners(cluster)
        async with responding(cluster) as response:
            await gap(cluster, 8)
        assert (response.is_right, runners(cluster)) == (True, before)
        async with responding(cluster) as response:
            cluster.stop(cluster.nodes[1])
        assert (response.is_right, response.waits_for) == (True, {"node1"})


@pytest.mark.slow
async def test_another_model_is_evicted_only_for_a_long_gap(autojump_clock: MockClock) -> None:
    async with room(3, others=[OTHER]) as cluster:
        own, evictions = cluster.nodes[0], list[bool]()
        for seconds in (10, 40, 10):
            for instance in own.instances():
                await own.services.placer.client.delete(instance.instance_id)
            await trio.sleep(STAY_SECONDS)
            await load(cluster, cluster.model, (0, 1))
            await load(cluster, OTHER, [2])
            async with responding(cluster) as response:
                await gap(cluster, seconds)
            assert response.is_right
            await cluster.settle()
            evictions.append(not own.services.this_node.instances_of(OTHER.model_id))
        assert evictions == [False, True, False]
