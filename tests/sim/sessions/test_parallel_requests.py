"""Parallel requests spread over idle laptops, and an extra instance costs nothing. All times are virtual."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial

import pytest
import trio

from meshinfer.base.units import GIB
from meshinfer.extras.simulator.witness import run_repeatably
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.seats.standbys import BATTERY_SECONDS
from meshinfer.system.hardware.power import Battery
from meshinfer.wire.messages import Place
from tests import slow_except
from tests.tools.timed_mesh import DENSE, HOME_WIFI, HYBRID, SLOW_WIFI, SimLaptop, TimedMesh, TimedResponse

pytestmark = pytest.mark.ci

ONE, EQUAL, PAIR = (SimLaptop(),), (SimLaptop(), SimLaptop()), (SimLaptop(), SimLaptop(0.8))


def play[T](mesh: TimedMesh, scenario: Callable[[TimedMesh], Awaitable[T]]) -> T:
    results: list[T] = []

    async def main() -> None:
        async with mesh.serving():
            results.append(await scenario(mesh))

    run_repeatably(main, 1)
    return results[0]


async def burst(mesh: TimedMesh, count: int = 2, tokens: int = 500) -> list[TimedResponse]:
    return await mesh.respond_at_once([mesh.text(tokens) for _ in range(count)], 20)


def sites(mesh: TimedMesh) -> list[int]:
    """The indices of the nodes that have an instance."""
    node_ids = [each.node_id for each in mesh.nodes]
    return sorted(node_ids.index(each.placement.node_ids[0]) for each in mesh.live()[0].instances())


async def sub_agent_seconds(mesh: TimedMesh, count: int = 4) -> float:
    system = mesh.text(1024)
    await mesh.respond([*system, 1], 1)
    await trio.sleep(15)  # the main agent writes their tasks
    return (await mesh.respond_at_once([system + mesh.text(1500) for _ in range(count)], 40))[-1].seconds


@pytest.mark.parametrize("model", slow_except(["dense", "hybrid"], ["dense"]))
def test_the_first_four_sub_agents_gain_from_an_equal_laptop(model: str) -> None:
    one, two = (
        play(TimedMesh(each, model=DENSE if model == "dense" else HYBRID), sub_agent_seconds) for each in (ONE, EQUAL)
    )
    assert one / two > 1.7


@pytest.mark.slow
@pytest.mark.parametrize("count", [2, 6])
@pytest.mark.parametrize("mbit", [20, 300])
def test_no_laptop_slows_sub_agents_down(mbit: int, count: int) -> None:
    lan, meshes = SLOW_WIFI if mbit == 20 else HOME_WIFI, [(*ONE, SimLaptop(each)) for each in (0.15, 0.4, 0.6)]
    one, *two = (play(TimedMesh(each, lan), lambda mesh: sub_agent_seconds(mesh, count)) for each in (ONE, *meshes))
    assert max(two) < 1.05 * one


def test_the_standby_takes_sub_agents_and_a_chat_returns_to_the_faster_laptop() -> None:
    async def scenario(mesh: TimedMesh) -> None:
        (first, second), prompts = mesh.nodes, [mesh.text(600), mesh.text(600)]
        standbys = mesh.fabric.standbys_of(second.node_id)
        await mesh.respond_at_once(prompts, 10)
        await trio.sleep(15)

        assert sites(mesh) == [0, 1]
        assert mesh.fabric.runners_of(second.node_id) == standbys
        assert not any(mesh.fabric.standbys_of(node.node_id) for node in mesh.nodes)
        token = (await mesh.respond(prompts[1] + mesh.text(300), 40)).tokens[0]
        assert token.node_ids == (first.node_id,)
        assert token.cached_tokens >= 512

    play(TimedMesh(PAIR), scenario)


@pytest.mark.slow
def test_a_system_prompt_that_no_replica_has_yet_is_fetched() -> None:
    async def scenario(mesh: TimedMesh) -> None:
        system = mesh.text(1024)
        await mesh.respond([*system, 1], 1)
        responses = await mesh.respond_at_once([system + mesh.text(1500) for _ in range(2)], 2)
        assert sites(mesh) == [0, 1]
        assert [each.tokens[0].cached_tokens for each in responses] == [1024, 1024]

    play(TimedMesh(EQUAL), scenario)


def test_simultaneous_requests_compute_their_common_prefix_once() -> None:
    async def scenario(mesh: TimedMesh) -> None:
        system = mesh.text(1024)
        responses = await mesh.respond_at_once([system + mesh.text(600) for _ in range(3)], 5)
        assert sorted(each.tokens[0].cached_tokens for each in responses) == [0, 1024, 1024]

    play(TimedMesh(ONE), scenario)


@pytest.mark.parametrize("cancels_first", [False, True])
def test_three_origins_compute_their_common_prefix_once(cancels_first: bool) -> None:
    async def scenario(mesh: TimedMesh) -> None:
        system, cached = mesh.text(2048), list[int]()

        async def ask(origin: int) -> None:
            await trio.sleep(0.3 * origin)
            with trio.move_on_after(1 if cancels_first and not origin else 600):
                response = await mesh.respond(system + mesh.text(100), 2, mesh.nodes[origin])
                cached.append(response.tokens[0].cached_tokens)

        async with trio.open_nursery() as nursery:
            for origin in range(3):
                nursery.start_soon(ask, origin)
        assert sorted(cached)[1:] == [2048] * (1 if cancels_first else 2)

    play(TimedMesh([*ONE, *[SimLaptop(1.0, 1)] * 2]), scenario)


def test_short_conversations_are_replicated_only_after_the_burst() -> None:
    async def scenario(mesh: TimedMesh) -> None:
        await burst(mesh)
        await trio.sleep(20)
        before = [node.block_store.size_bytes for node in mesh.nodes]

        await mesh.respond_at_once([mesh.text(300), mesh.text(300)], 60)
        own = [node.block_store.size_bytes - size for node, size in zip(mesh.nodes, before, strict=True)]
        await trio.sleep(20)  # copies are paced

        for node, size, added in zip(mesh.nodes, before, own, strict=True):
            assert node.block_store.size_bytes - size > 1.6 * added
            assert [each.behind_tokens for each in node.services.this_node.own_card().replicas] == [0]

    play(TimedMesh(EQUAL), scenario)


def test_the_standby_of_a_new_laptop_waits_for_its_speed_probe() -> None:
    async def main() -> None:
        async with TimedMesh(EQUAL).running(2) as mesh, trio.open_nursery() as nursery:
            for node in mesh.nodes:
                nursery.start_soon(node.services.seats.runners.probe_gate.probe, partial(trio.sleep, 40))
            await trio.sleep(10)
            await mesh.respond(mesh.text(8), 2)
            await trio.sleep(15)
            assert not any(mesh.fabric.standbys_of(node.node_id) for node in mesh.nodes)
            await mesh.until(lambda: any(mesh.fabric.standbys_of(node.node_id) for node in mesh.nodes), 30)

    run_repeatably(main, 1)


def test_both_pools_grow_for_long_prompts() -> None:
    async def scenario(mesh: TimedMesh) -> None:
        await burst(mesh)
        responses = await burst(mesh, 4, 1200)
        assert [each.tokens[-1].node_ids for each in responses].count((mesh.nodes[1].node_id,)) == 2
        assert min(each.placement.pool_tokens for each in mesh.nodes[0].instances()) > 2400

    mesh = TimedMesh(EQUAL)
    mesh.workload = Workload(256, 4)
    play(mesh, scenario)


@pytest.mark.parametrize("fault", slow_except(["killed", "asleep", "memory"], ["asleep", "memory"]))
def test_the_responses_of_a_lost_extra_instance_go_on_at_the_first(fault: str) -> None:
    async def scenario(mesh: TimedMesh) -> None:
        first, second = mesh.nodes

        async def strike() -> None:
            await trio.sleep(7)
            if fault == "memory":
                second.services.this_node.announce(memory_usable_bytes=GIB)
            else:
                (mesh.kill if fault == "killed" else mesh.stop)(second)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(strike)
            _, moved = await mesh.respond_at_once([mesh.text(700), mesh.text(700)], 60)

        assert [moved.tokens[at].node_ids for at in (0, -1)] == [(second.node_id,), (first.node_id,)]
        assert first.services.planner.node_waits.absences().interrupted() == []

    play(TimedMesh(PAIR), scenario)


@pytest.mark.parametrize("why", slow_except(["weak", "battery", "same machine", "fixed", "setting"], ["weak", "fixed"]))
def test_a_laptop_is_left_out(why: str) -> None:
    async def scenario(mesh: TimedMesh) -> None:
        first, second = mesh.nodes
        if why == "battery":
            second.services.seats.backups.read_battery = lambda: Battery(90, plugged_in=False)
            await trio.sleep(BATTERY_SECONDS)
        elif why == "same machine":
            second.services.this_node.announce(addresses=(f"{first.transport.addresses()[0].rpartition(':')[0]}:7001",))
        elif why == "fixed":
            await burst(mesh)
            ask = Place(DENSE.model_id, mesh.workload, Constraints((first.node_id,)), replaces=True, is_fixed=True)
            await first.services.placer.loader.load(ask)
        await trio.sleep(2)
        await burst(mesh, 3)
        assert sites(mesh) == [0]

    play(
        TimedMesh((*ONE, SimLaptop(0.2)) if why == "weak" else PAIR, instances_per_model=1 if why == "setting" else 4),
        scenario,
    )


def test_the_keep_alive_of_a_model_ends_its_extra_instance() -> None:
    async def scenario(mesh: TimedMesh) -> None:
        await burst(mesh)
        assert sites(mesh) == [0, 1]
        mesh.nodes[0].services.this_node.announce(keep_alive_seconds=5.0)
        await mesh.until(lambda: not sites(mesh))

    play(TimedMesh(PAIR), scenario)


def test_a_copy_that_has_outgrown_the_first_instance_finishes_its_response() -> None:
    async def scenario(mesh: TimedMesh) -> None:
        first, second = (each.services.this_node for each in mesh.nodes)
        await burst(mesh)
        first.announce(memory_usable_bytes=first.own_card().memory_promised_bytes)
        await trio.sleep(1)  # routing reads the view, which another task updates

        response = await mesh.respond(
            mesh.text(2000), 3, on_prefill=lambda done: done > 0.5 and second.announce(memory_usable_bytes=GIB)
        )

        assert response.tokens[-1].node_ids == (second.node_id,)

    mesh = TimedMesh(PAIR)
    mesh.workload = Workload(256, 4)
    play(mesh, scenario)
