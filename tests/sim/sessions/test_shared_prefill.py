"""Idle laptops share long prompts. All times are virtual."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest
import trio

from meshinfer.base.ids import NodeId
from meshinfer.base.units import GIB, MIB
from meshinfer.extras.simulator.cluster import SimNode
from meshinfer.extras.simulator.engine import Step
from meshinfer.extras.simulator.phantoms import dense_model
from meshinfer.pipeline.caching.disk_cache import DiskCache
from meshinfer.planning.costs.chunks import reserved_scores
from meshinfer.planning.model_card import TensorBytes
from meshinfer.planning.workload import Workload
from meshinfer.prefix_cache.blocks import BlockNames, KvBlock
from meshinfer.seats.standbys import BATTERY_SECONDS
from meshinfer.system.hardware.power import Battery
from meshinfer.wire.steps import StepControl
from scripts.bench import added_nodes
from tests import slow_except
from tests.sim.sessions.test_parallel_requests import PAIR, burst, play, sites
from tests.tools.timed_mesh import CABLE, DENSE, HYBRID, SLOW_WIFI, SimLan, SimLaptop, TimedMesh

pytestmark = pytest.mark.ci

MODELS = {"dense": DENSE, "hybrid": HYBRID}
_SPARSE = replace(
    DENSE.layers[0],
    weights=TensorBytes(3 * GIB),
    expert=TensorBytes(2 * MIB),
    experts=1500,
    experts_per_token=16,
    flops_per_token=10**8,
    attention_flops_per_pair=4 * 256 * 4,
)
EXPERTS = replace(dense_model(8, 2048, 4096).card, layers=(_SPARSE,) * 8, attention_heads=4, tensor_degrees=())
"""Reading its experts takes as long as computing 1,000 tokens, and its heads of 256 have no fused attention."""


def witnessed(mesh: TimedMesh) -> list[Step]:
    """The steps of sessions from now on. Chunks of a shared prefill are not among them."""
    steps: list[Step] = []
    mesh.fabric.witness = steps.append
    return steps


def computed(mesh: TimedMesh) -> list[tuple[NodeId, range]]:
    """The positions of every call of an engine from now on, including shared prefills."""
    calls, seconds = list[tuple[NodeId, range]](), mesh.fabric.step_seconds
    assert seconds

    def record(node_id: NodeId, layers: range, control: StepControl) -> float:
        calls.extend((node_id, range(start, start + count)) for _, start, count in control.rows)
        return seconds(node_id, layers, control)

    mesh.fabric.step_seconds = record
    return calls


def once_at(share: float, act: Callable[[], object]) -> Callable[[float], None]:
    pending = [act]

    def on_prefill(done: float) -> None:
        if done >= share and pending:
            pending.pop()()

    return on_prefill


@pytest.mark.parametrize("model", MODELS)
def test_a_standby_shares_a_document_and_a_later_tool_result(model: str) -> None:
    async def scenario(mesh: TimedMesh) -> None:
        (decoder, helper), steps, text = mesh.nodes, witnessed(mesh), mesh.text(1500)

        first = (await mesh.respond(text, 3)).tokens
        later = (await mesh.respond([*text, *(each.token_id for each in first), *mesh.text(1500)], 3, helper)).tokens

        assert first[0].helper_ids == later[0].helper_ids == (helper.node_id,)
        assert (first[0].cached_tokens, later[0].cached_tokens) == (0, 1502)
        assert {step.node_id for step in steps} == {decoder.node_id}
        assert max(step.tokens for step in steps) <= 3, "a token and its drafts, but no prefill"
        assert len(mesh.fabric.standbys_of(helper.node_id)) == len(decoder.instances()) == 1

    play(TimedMesh(PAIR, model=MODELS[model]), scenario)


def test_plain_blocks_of_an_earlier_release_give_their_hit_and_reach_a_helper_only_encrypted() -> None:
    text, plain = list[int](), list[KvBlock]()

    async def earlier(mesh: TimedMesh) -> None:
        text.extend(mesh.text(3200))
        await mesh.respond(text, 1)
        store, names = mesh.nodes[0].block_store, BlockNames(text)
        (kind,) = {entry.kind for entry in store.entries(DENSE.digest, range(1))}
        for secret in map(names.secret, names.chain(len(text) - 128)):
            block = DiskCache(store, kind, range(DENSE.layer_count)).read(secret)
            assert block is not None
            plain.append(replace(block, name=secret.plain_name))

    async def updated(mesh: TimedMesh) -> None:
        decoder, helper = mesh.nodes
        assert all(map(decoder.block_store.put, plain))
        names, kind, layers = BlockNames(text), plain[0].kind, plain[0].layers
        await trio.sleep(60)
        assert helper.block_store.ends(kind, layers, names, with_state=False, with_plain=True) == []

        first = (await mesh.respond([*text, *mesh.text(1500)], 3)).tokens[0]
        await trio.sleep(60)

        assert first.cached_tokens == 3072
        assert helper.block_store.ends(kind, layers, names, with_state=False)[-1] == 3200
        assert not any(node.block_store.find(kind, block.name) for node in mesh.nodes for block in plain)

    for scenario in (earlier, updated):
        play(TimedMesh(PAIR), scenario)


@pytest.mark.parametrize("helper_gib", [48, 20], ids=["standby", "some layers"])
def test_a_mixture_of_experts_is_shared_in_large_steps(helper_gib: int) -> None:
    async def scenario(mesh: TimedMesh) -> None:
        await mesh.respond(mesh.text(8000), 1)
        await trio.sleep(15)
        calls = computed(mesh)

        await mesh.respond(mesh.text(8000), 1)

        assert {node_id for node_id, each in calls if len(each) == 1024} == {each.node_id for each in mesh.nodes}

    play(TimedMesh((SimLaptop(0.2, 48 * GIB), SimLaptop(0.18, helper_gib * GIB)), CABLE, EXPERTS), scenario)


@pytest.mark.slow
@pytest.mark.parametrize("is_shared", [True, False])
def test_chunks_shrink_to_the_reserved_scores_also_after_a_failover(is_shared: bool) -> None:
    async def scenario(mesh: TimedMesh) -> None:
        (decoder, helper), calls = mesh.nodes, computed(mesh)
        placement = decoder.instances()[0].placement

        await mesh.respond(mesh.text(15_000), 1, helper, once_at(0.8, lambda: mesh.kill(decoder)))

        assert (helper.node_id in dict(calls[:4])) == is_shared
        assert max(len(each) for _, each in calls) == 1024
        assert max(len(each) * each.stop for _, each in calls) <= reserved_scores(placement, 1024) == 1024 * 4096

    settings: dict[str, Any] = {"shared_prefill": is_shared, "prefill_chunk_tokens": 1024}
    mesh = TimedMesh((SimLaptop(0.2, 48 * GIB), SimLaptop(0.18, 48 * GIB)), CABLE, EXPERTS, **settings)
    mesh.workload = Workload(16_384, 1)
    play(mesh, scenario)


FAULTS: dict[str, Callable[[TimedMesh, SimNode], object]] = {
    "killed": TimedMesh.kill,
    "asleep": TimedMesh.stop,
    "hangs": lambda mesh, node: mesh.fabric.standbys_of(node.node_id)[0].hang(),
    "throttled": lambda mesh, node: mesh.fabric.slowdowns.update({node.node_id: 8.0}),
    "jammed": lambda mesh, _: setattr(mesh, "lan", SimLan(5)),
    "memory taken": lambda _, node: node.services.this_node.announce(memory_usable_bytes=GIB),
    "cache cleared": lambda _, node: node.block_store.clear(),
}


@pytest.mark.parametrize("model", slow_except(list(MODELS), ["hybrid"]))
@pytest.mark.parametrize("fault", slow_except(list(FAULTS), ["killed", "throttled"]))
def test_a_lost_helper_costs_only_its_unfinished_work(fault: str, model: str) -> None:
    async def scenario(mesh: TimedMesh) -> None:
        steps, strike = witnessed(mesh), once_at(0.5, lambda: FAULTS[fault](mesh, mesh.nodes[1]))

        await mesh.respond(mesh.text(4000), 3, on_prefill=strike)

        assert 2000 <= steps[0].start < 3600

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
            mesh.nodes[1].services.seats.backups.read_battery = lambda: Battery(90, plugged_in=False)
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
        assert helper.services.this_node.own_card().memory_promised_bytes == 0
        steps.clear()
        await mesh.respond(mesh.text(5000), 1)  # more than the pool that it has loaded with
        assert steps[0].start == 4999
        await decoder.services.placer.client.delete(decoder.instances()[0].instance_id)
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


def test_an_idle_extra_instance_grows_and_helps() -> None:
    async def scenario(mesh: TimedMesh) -> None:
        await burst(mesh)
        await trio.sleep(1)
        assert sites(mesh) == [0, 1]
        steps = witnessed(mesh)
        await mesh.respond(mesh.text(2000), 1)
        assert steps[0].start == 1999

    mesh = TimedMesh(PAIR)
    mesh.workload = Workload(256, 4)
    play(mesh, scenario)


@pytest.mark.slow
@pytest.mark.parametrize(("model", "lan", "workload"), added_nodes.CASES)
def test_an_added_laptop_slows_nothing_down(model: str, lan: str, workload: str) -> None:
    runs, faults = added_nodes.compare(model, lan, workload, added_nodes.COUNTS)
    assert not faults, runs
