"""Idle laptops share long prompts and take parallel requests. All times are virtual."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

import pytest
import trio

from meshinfer.base.units import GIB
from meshinfer.serving.seats.backups import BATTERY_SECONDS
from meshinfer.system.power import Battery
from meshinfer.testing.cluster import SimNode
from meshinfer.testing.engine import Step
from meshinfer.testing.witness import run_repeatably
from meshinfer_testing.timed_mesh import CABLE, DENSE, HYBRID, SLOW_WIFI, SimLan, SimLaptop, TimedMesh
from scripts.bench import added_nodes
from tests import slow_except

pytestmark = pytest.mark.ci

PAIR = (SimLaptop(), SimLaptop(0.8))
MODELS = {"dense": DENSE, "hybrid": HYBRID}


def play(mesh: TimedMesh, scenario: Callable[[TimedMesh], Awaitable[None]]) -> None:
    async def main() -> None:
        async with mesh.serving():
            await scenario(mesh)

    run_repeatably(main, 1)


def witnessed(mesh: TimedMesh) -> list[Step]:
    """The steps of sessions from now on. Chunks of a shared prefill are not among them."""
    steps: list[Step] = []
    mesh.fabric.witness = steps.append
    return steps


def once_at(share: float, act: Callable[[], object]) -> Callable[[float], None]:
    pending = [act]

    def on_prefill(done: float) -> None:
        if done >= share and pending:
            pending.pop()()

    return on_prefill


# --- shared prefill -------------------------------------------------------------------------------


@pytest.mark.parametrize("model", MODELS)
def test_a_standby_shares_a_document_and_a_later_tool_result(model: str) -> None:
    async def scenario(mesh: TimedMesh) -> None:
        (decoder, helper), steps, text = mesh.nodes, witnessed(mesh), mesh.text(1500)

        first = (await mesh.respond(text, 3)).tokens
        later = (await mesh.respond([*text, *(each.token_id for each in first), *mesh.text(1500)], 3, helper)).tokens

        assert first[0].helper_ids == later[0].helper_ids == (helper.node_id,)
        assert (first[0].cached_tokens, later[0].cached_tokens) == (0, 1502)
        assert {(step.node_id, step.tokens) for step in steps} == {(decoder.node_id, 1)}
        assert len(mesh.fabric.standbys_of(helper.node_id)) == len(decoder.instances()) == 1

    play(TimedMesh(PAIR, model=MODELS[model]), scenario)


FAULTS: dict[str, Callable[[TimedMesh, SimNode], object]] = {
    "killed": TimedMesh.kill,
    "asleep": TimedMesh.stop,
    "hangs": lambda mesh, node: mesh.fabric.standbys_of(node.node_id)[0].hang(),
    "throttled": lambda mesh, node: mesh.fabric.slowdowns.update({node.node_id: 8.0}),
    "jammed": lambda mesh, _: setattr(mesh, "lan", SimLan(5)),
    "memory taken": lambda _, node: node.serving.this_node.announce(memory_usable_bytes=GIB),
    "cache cleared": lambda _, node: node.block_store.clear(),
}


@pytest.mark.parametrize("model", slow_except(list(MODELS), ["hybrid"]))
@pytest.mark.parametrize("fault", slow_except(list(FAULTS), ["killed", "throttled"]))
def test_a_lost_helper_costs_only_its_unfinished_work(fault: str, model: str) -> None:
    async def scenario(mesh: TimedMesh) -> None:
        steps, strike = witnessed(mesh), once_at(0.6, lambda: FAULTS[fault](mesh, mesh.nodes[1]))

        await mesh.respond(mesh.text(4000), 3, on_prefill=strike)

        assert (1500 if model == "hybrid" else 2000) < steps[0].start < 3600

    play(TimedMesh(PAIR, model=MODELS[model]), scenario)


def test_a_prompt_outlasts_its_decoder() -> None:
    async def scenario(mesh: TimedMesh) -> None:
        decoder, helper = mesh.nodes
        response = await mesh.respond(mesh.text(2000), 3, helper, once_at(0.5, lambda: mesh.kill(decoder)))
        assert response.tokens[0].node_ids == (helper.node_id,)

    play(TimedMesh(PAIR), scenario)


@pytest.mark.parametrize(
    "why", slow_except(["private", "weak", "slow link", "battery", "setting", "no disk cache"], ["private", "battery"])
)
def test_a_laptop_is_left_out(why: str) -> None:
    async def scenario(mesh: TimedMesh) -> None:
        if why == "battery":
            mesh.nodes[1].serving.seats.backups.read_battery = lambda: Battery(90, plugged_in=False)
            await trio.sleep(BATTERY_SECONDS)
        steps = witnessed(mesh)

        response = await mesh.respond(mesh.text(1500), 1, stores_cache=why != "private")

        assert (response.tokens[0].helper_ids, steps[0].start) == ((), 0)
        assert why != "private" or not any(node.block_store.size_bytes for node in mesh.nodes)

    laptops = (SimLaptop(), SimLaptop(0.1)) if why == "weak" else PAIR
    settings: dict[str, Any] = {"shared_prefill": why != "setting", "disk_cache": why != "no disk cache"}
    play(TimedMesh(laptops, SLOW_WIFI if why == "slow link" else CABLE, **settings), scenario)


def test_a_small_laptop_loads_some_layers_joins_in_mid_prompt_and_frees_them_with_the_model() -> None:
    async def scenario(mesh: TimedMesh) -> None:
        (decoder, helper), steps = mesh.nodes, witnessed(mesh)

        first = (await mesh.respond(mesh.text(3500), 1)).tokens[0]

        assert (first.helper_ids, first.cached_tokens, steps[0].start) == ((helper.node_id,), 0, 0)
        assert helper.serving.this_node.own_card().memory_promised_bytes == 0
        steps.clear()
        await mesh.respond(mesh.text(5000), 1)  # more than the pool that it has loaded with
        assert steps[0].start == 4999
        await decoder.serving.planner_client.delete(decoder.instances()[0].instance_id)
        await mesh.until(lambda: not mesh.fabric.standbys_of(helper.node_id))

    play(TimedMesh((SimLaptop(), SimLaptop(0.8, 4 * GIB))), scenario)


@pytest.mark.parametrize("model", slow_except(list(MODELS), ["hybrid"]))
def test_sharing_pauses_for_the_request_of_another_laptop(model: str) -> None:
    async def scenario(mesh: TimedMesh) -> None:
        steps = witnessed(mesh)
        async with trio.open_nursery() as clients:
            chat = once_at(0.2, lambda: clients.start_soon(mesh.respond, mesh.text(20), 10, mesh.nodes[1]))
            await mesh.respond(mesh.text(6000), 1, on_prefill=chat)
        assert 100 < sum(step.tokens for step in steps) < 2000

    play(TimedMesh(PAIR, model=MODELS[model], instances_per_model=1), scenario)


# --- parallel requests ----------------------------------------------------------------------------


def test_sub_agents_spread_to_the_standby_and_a_chat_stays_on_the_faster_laptop() -> None:
    async def scenario(mesh: TimedMesh) -> None:
        (first, second), system = mesh.nodes, mesh.text(400)
        standbys = mesh.fabric.standbys_of(second.node_id)
        await mesh.respond(system, 1)

        firsts = [
            each.tokens[0] for each in await mesh.respond_at_once([system + mesh.text(400) for _ in range(4)], 20)
        ]

        assert sorted(each.node_ids for each in firsts) == sorted([(first.node_id,), (second.node_id,)] * 2)
        assert min(each.cached_tokens for each in firsts) >= 384
        assert mesh.fabric.runners_of(second.node_id) == standbys
        assert (await mesh.respond(system + mesh.text(20), 20)).tokens[0].node_ids == (first.node_id,)
        assert (await mesh.respond(mesh.text(2000), 1)).tokens[0].helper_ids == (second.node_id,)
        assert not any(mesh.fabric.standbys_of(node.node_id) for node in mesh.nodes)
        second.serving.this_node.announce(memory_usable_bytes=GIB)
        await mesh.until(lambda: [each.placement.node_ids for each in first.instances()] == [(first.node_id,)])

    play(TimedMesh(PAIR), scenario)


@pytest.mark.parametrize("fault", slow_except(["killed", "asleep"], ["asleep"]))
def test_the_responses_of_a_lost_extra_instance_go_on_at_the_first(fault: str) -> None:
    async def scenario(mesh: TimedMesh) -> None:
        async def strike() -> None:
            await trio.sleep(4.5)
            FAULTS[fault](mesh, mesh.nodes[1])

        async with trio.open_nursery() as nursery:
            nursery.start_soon(strike)
            _, moved = await mesh.respond_at_once([mesh.text(400), mesh.text(400)], 40)

        assert [moved.tokens[at].node_ids for at in (0, -1)] == [(node.node_id,) for node in reversed(mesh.nodes)]

    play(TimedMesh((SimLaptop(), SimLaptop(0.9))), scenario)


def test_a_weak_laptop_gets_no_request() -> None:
    async def scenario(mesh: TimedMesh) -> None:
        await mesh.respond_at_once([mesh.text(300) for _ in range(3)], 10)
        assert len(mesh.nodes[0].instances()) == 1

    play(TimedMesh((SimLaptop(), SimLaptop(0.2))), scenario)


@pytest.mark.slow
@pytest.mark.parametrize(("model", "lan", "workload"), added_nodes.CASES)
def test_an_added_laptop_slows_nothing_down(model: str, lan: str, workload: str) -> None:
    runs, faults = added_nodes.compare(model, lan, workload, added_nodes.COUNTS)
    assert not faults, runs
