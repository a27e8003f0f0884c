"""A mixture of experts goes on from a disk when the remaining nodes lack memory, and returns. Whole agents in virtual time."""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import replace
from itertools import accumulate
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from meshinfer.base.ids import NodeId
from meshinfer.base.units import MIB
from meshinfer.extras.simulator.cards import model_card, with_experts
from meshinfer.extras.simulator.cluster import WORKLOAD, Cluster
from meshinfer.extras.simulator.exact_answers import exact_answer
from meshinfer.extras.simulator.witness import SPEED
from meshinfer.failover.absences import STAY_SECONDS, NodeAway
from meshinfer.failover.losses import losses_now
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.topology.card import HeldPart, NodeCard
from meshinfer.topology.placement import DIRECT, Placement, Seat
from meshinfer.wire.messages import Place
from tests import slow_except
from tests.sim.failover.test_waiting import PROMPT, disconnect, gap, responding, room, runners

MIXTURE = with_experts(model_card((8 * MIB,) * 8))
RETURN_SECONDS = STAY_SECONDS + 15

pytestmark = pytest.mark.ci


def placement(cluster: Cluster) -> Placement:
    (instance,) = cluster.nodes[0].instances()
    return instance.placement


def is_on_disk(cluster: Cluster) -> bool:
    return any(each.placement.stands_in_for and each.state == "ready" for each in cluster.nodes[0].instances())


def is_split(cluster: Cluster, like: Placement) -> bool:
    return [(each.placement.seats, each.state) for each in cluster.nodes[0].instances()] == [(like.seats, "ready")]


async def ask(cluster: Cluster, prompt: tuple[int, ...] = PROMPT) -> None:
    assert await cluster.ask(cluster.nodes[0], cluster.request(prompt, 3, 7, 900)) == exact_answer(prompt, 7, 3)


def counted_loads(cluster: Cluster) -> list[str]:
    loads: list[str] = []
    cluster.fabric.load_failure = loads.append
    return loads


async def test_a_gap_of_20_seconds_loads_nothing(autojump_clock: MockClock) -> None:
    async with room(model=MIXTURE) as cluster:
        before = runners(cluster)
        async with responding(cluster) as response:
            await gap(cluster, 20)
        assert (response.is_right, runners(cluster)) == (True, before)


@pytest.mark.parametrize(
    ("how", "switch_seconds"),
    [("lid", 35), pytest.param("crash", 10, marks=pytest.mark.slow), pytest.param("pause", 75, marks=pytest.mark.slow)],
)
async def test_a_response_goes_on_from_the_disk_and_returns(
    autojump_clock: MockClock, how: str, switch_seconds: float
) -> None:
    async with room(model=MIXTURE, speed=replace(SPEED, step_seconds=1.5)) as cluster:  # it outlasts the return
        other, split = cluster.nodes[1], placement(cluster)
        assert other.services.pausing is not None
        await cluster.ask(cluster.nodes[0], cluster.request(PROMPT, 1))
        async with responding(cluster, 120) as response:
            if how == "pause":
                await other.services.pausing.pause(1000)
            else:
                (cluster.stop if how == "lid" else cluster.kill)(other)
            await cluster.until(lambda: is_on_disk(cluster), switch_seconds)
            count = len(response.tokens)
            await cluster.until(lambda: len(response.tokens) > count + 2)
            if how == "pause":
                await other.services.pausing.resume()
            elif how == "lid":
                cluster.resume(other)
            else:
                await cluster.restart(other)
            await cluster.until(lambda: is_split(cluster, split), RETURN_SECONDS)
            assert len(response.tokens) < 100
        assert (response.is_right, placement(cluster).is_fixed) == (True, split.is_fixed)


async def test_a_long_conversation_is_restored_from_its_replica(autojump_clock: MockClock) -> None:
    prompt, model = tuple(range(500)) * 8, with_experts(model_card((8 * MIB,) * 8, kv_elements_per_token=16))
    async with room(model=model) as cluster:
        await ask(cluster, prompt)
        await trio.sleep(20)
        tokens: list[int] = []
        cluster.fabric.witness = lambda step: tokens.append(step.tokens)
        cluster.stop(cluster.nodes[1])
        await ask(cluster, (*prompt, 1, 2, 3))
        assert is_on_disk(cluster)
        assert sum(tokens) < 256


async def test_an_idle_model_keeps_its_layers_until_a_request_comes(autojump_clock: MockClock) -> None:
    async with room(model=MIXTURE) as cluster:
        loads = counted_loads(cluster)
        await gap(cluster, 130)
        await cluster.settle()
        await ask(cluster)
        assert not loads


@pytest.mark.parametrize("case", slow_except(["loaded", "unloaded", "restarted", "next day"], ["loaded", "restarted"]))
async def test_new_requests_and_loads_go_on_from_the_disk(autojump_clock: MockClock, case: str) -> None:
    async with Cluster(random.Random(1), speed=SPEED, model=MIXTURE).running(2) as cluster:
        own, other = cluster.nodes
        await ask(cluster)
        split = placement(cluster)
        if case == "unloaded":
            await own.services.placer.client.delete(own.instances()[0].instance_id)
        cluster.kill(other)
        await trio.sleep(700 if case == "next day" else 40)
        if case == "restarted":
            cluster.kill(own)
            cluster.nodes[0] = own = await cluster.restart(own)
            await trio.sleep(1)
        if case == "unloaded":
            await own.services.placer.loader.load(Place(MIXTURE.model_id, WORKLOAD, Constraints()))
        await ask(cluster)
        assert is_on_disk(cluster)
        await cluster.restart(other)
        await cluster.until(lambda: is_split(cluster, split), RETURN_SECONDS)
        assert own.services.planner.known.last_placements.of(MIXTURE.model_id) == split


async def test_a_conversation_grows_on_the_disk_and_in_the_split_afterwards(autojump_clock: MockClock) -> None:
    model = with_experts(model_card((8 * MIB,) * 8, kv_elements_per_token=64))
    async with room(model=model) as cluster:
        split, usable_context = placement(cluster), cluster.nodes[0].services.placer.growth.usable_context
        before = await usable_context(model.model_id)
        cluster.stop(cluster.nodes[1])
        await ask(cluster)
        slots = placement(cluster).seats[0].offload.expert_slots
        assert await usable_context(model.model_id) > 0.9 * before  # the experts' slots take the rest
        await ask(cluster, PROMPT * 50)
        assert 0 < placement(cluster).seats[0].offload.expert_slots < slots
        cluster.resume(cluster.nodes[1])
        await cluster.until(lambda: is_split(cluster, split), RETURN_SECONDS)
        assert placement(cluster).pool_tokens > 5000


async def test_a_conversation_that_outgrows_a_repair_in_memory_goes_to_the_disk(autojump_clock: MockClock) -> None:
    model = with_experts(model_card((5 * MIB,) * 8, kv_elements_per_token=64))
    async with room(model=model) as cluster:
        cluster.kill(cluster.nodes[1])
        await ask(cluster)
        assert not is_on_disk(cluster)
        await ask(cluster, PROMPT * 100)
        await trio.sleep(120)
        assert is_on_disk(cluster)
        await cluster.restart(cluster.nodes[1])
        await cluster.until(lambda: len(placement(cluster).seats) == 2, RETURN_SECONDS)


@pytest.mark.slow
@pytest.mark.parametrize(("away", "back"), [(50, 40), (150, 45)])
async def test_a_flapping_node_causes_few_loads(autojump_clock: MockClock, away: float, back: float) -> None:
    async with room(model=MIXTURE) as cluster, trio.open_nursery() as nursery:
        loads = counted_loads(cluster)

        async def keep_asking() -> None:
            while True:
                await ask(cluster)
                await trio.sleep(10)

        nursery.start_soon(keep_asking)
        for _ in range(4):
            await gap(cluster, away)
            await trio.sleep(back)
        nursery.cancel_scope.cancel()
        assert len(loads) <= 4  # to the disk, two for the split, and perhaps to the disk again


async def test_with_three_nodes_the_one_with_the_files_keeps_the_replica_and_takes_over(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("meshinfer.seats.standbys.REPAIRABLE_SECONDS", 10.0)
    async with Cluster(random.Random(1), speed=SPEED, model=MIXTURE, memory_bytes=30 * MIB).running(3) as cluster:
        own, middle, last = cluster.nodes
        layers = ((own.node_id, 3), (middle.node_id, 2), (last.node_id, 3))
        await load_in_order(cluster, layers)
        split = placement(cluster)
        for node, seat in ((middle, split.seats[1]), (last, split.seats[2])):
            part = HeldPart(MIXTURE.model_id, MIXTURE.digest, ((seat.start, seat.end),), 1, 1)
            node.services.this_node.update_card(models=(), parts=(part,))
        await trio.sleep(30)
        backups = own.services.this_node.own_card().backups
        assert {each.seat for each in backups if not each.is_futile} == {*split.seats[1:]}
        before = set(middle.services.seats.runners.pids().values())
        cluster.kill(last)
        await ask(cluster)
        assert [seat.node_id for seat in placement(cluster).seats] == [own.node_id, middle.node_id, own.node_id]
        assert before <= runners(cluster)


async def load_in_order(cluster: Cluster, layers: tuple[tuple[NodeId, int], ...]) -> None:
    ends = list(accumulate(count for _, count in layers))
    seats = tuple(Seat(node_id, end - count, end) for (node_id, count), end in zip(layers, ends, strict=True))
    wanted = Placement(MIXTURE.model_id, MIXTURE.digest, 8, "pipeline", DIRECT, 256, 1, seats)
    await cluster.nodes[0].services.placer.loader.load(Place(MIXTURE.model_id, WORKLOAD, Constraints(), wanted))
    await cluster.until(lambda: is_split(cluster, wanted))


def with_disk(rate: float) -> Callable[[NodeCard], NodeCard]:
    return lambda card: replace(card, disk_read_bytes_per_second=rate)


@pytest.mark.parametrize(
    ("options", "why"),
    [
        ({"model": model_card((8 * MIB,) * 8)}, "it is a dense model"),
        pytest.param(
            {"settings": {"failover_to_disk": False}}, "the setting failover_to_disk is off", marks=pytest.mark.slow
        ),
        ({"equip": with_disk(1e6)}, "it would decode only 0."),
        pytest.param(
            {"model": replace(MIXTURE, has_resident_experts=True)},
            "MLX cannot read its experts",
            marks=pytest.mark.slow,
        ),
    ],
)
async def test_a_model_that_cannot_go_on_waits_as_was_announced(
    autojump_clock: MockClock, options: dict[str, Any], why: str
) -> None:
    async with room(**{"model": MIXTURE, **options}) as cluster:
        own, other = cluster.nodes
        found = await losses_now(own.services.this_node)
        (lost,) = next(each for each in found.of_nodes if each.node_id == other.node_id).instances
        assert lost.not_from_disk.startswith(why)
        before = runners(cluster)
        async with responding(cluster) as response:
            disconnect(cluster, other)
            await trio.sleep(150)
            (report,) = own.services.placer.interruptions.all()
            for each in (report, response.reports[0]):
                assert f"cannot go on from disk because {why}" in each.text
            with pytest.raises(NodeAway):
                await ask(cluster)
            cluster.network.heal()
        assert (response.is_right, runners(cluster)) == (True, before)


async def test_the_failover_is_announced_beforehand(autojump_clock: MockClock) -> None:
    async with room(model=MIXTURE) as cluster:
        await trio.sleep(10)
        found = await losses_now(cluster.nodes[0].services.this_node)
        assert not found.of_nodes
        for each in found.failovers:
            assert each.from_disk is not None
            assert (each.from_disk.wait_seconds, each.seats[0].has_replica) == (30, True)
            assert each.from_disk.longest_tokens == MIXTURE.max_context_tokens
        assert len(found.failovers) == 2


async def test_a_user_can_load_a_model_with_experts_on_the_disk(autojump_clock: MockClock) -> None:
    def equip(card: NodeCard) -> NodeCard:
        return replace(card, memory_usable_bytes=24 * MIB)

    async with Cluster(random.Random(1), speed=SPEED, model=MIXTURE, equip=equip).running(2) as cluster:
        wish = Place(MIXTURE.model_id, Workload(256, 1), Constraints(disk_experts="last"))
        await cluster.nodes[0].services.placer.loader.load(wish)
        await ask(cluster)
        chosen = placement(cluster)
        assert (chosen.allows_disk_experts, chosen.stands_in_for) == (True, None)
        assert any(seat.offload.expert_slots for seat in chosen.seats)
        await trio.sleep(60)
        assert placement(cluster) == chosen


@pytest.mark.slow
async def test_a_return_that_keeps_failing_is_tried_less_and_less(autojump_clock: MockClock) -> None:
    async with room(model=MIXTURE) as cluster:
        origin, lender = cluster.nodes
        cluster.kill(lender)
        await cluster.ask(origin, cluster.request(PROMPT, 3, 7, 900))
        back, loads = await cluster.restart(lender), list[float]()

        def fail(node_id: str) -> str | None:
            if node_id != back.node_id:
                return None
            loads.append(trio.current_time())
            return "cannot load"

        cluster.fabric.load_failure = fail
        await trio.sleep(900)
        assert 4 < len(loads) <= 24  # five attempts of four loads; without the back-off there are 44
        assert placement(cluster).stands_in_for
