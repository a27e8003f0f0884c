"""A split model keeps its runners when it grows, and its cut and context over an unload or a restart."""

from __future__ import annotations

from dataclasses import replace

import pytest
import trio

from meshinfer.base.units import GIB
from meshinfer.extras.simulator.witness import run_repeatably
from meshinfer.placement.remembered_placements import LAST_FILE
from meshinfer.planning.capacity.snapshots import USUAL_SNAPSHOTS
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.topology.placement import Placement
from meshinfer.wire.messages import Place
from tests.tools.timed_mesh import HYBRID, SimLaptop, TimedMesh

pytestmark = pytest.mark.ci

MODEL = replace(HYBRID, max_context_tokens=131_072)
FAST, SLOW = SimLaptop(1.3, 4 * GIB), SimLaptop(1.0, 4 * GIB)


def two_laptops() -> TimedMesh:
    mesh = TimedMesh([FAST, SLOW], model=MODEL)
    mesh.workload = Workload()
    return mesh


async def answered(mesh: TimedMesh, needed_tokens: int = 0) -> Placement:
    origin = mesh.live()[0]
    await origin.services.placer.growth.grow(MODEL.model_id, needed_tokens, frozenset(), is_needed=True)
    await mesh.respond(mesh.text(8), 2, origin)
    (instance,) = origin.instances()
    return instance.placement


async def restart(mesh: TimedMesh) -> None:
    await trio.sleep(1)
    for node in (nodes := mesh.live()):
        mesh.kill(node)
    await mesh.settle([await mesh.restart(node) for node in nodes])
    await trio.sleep(10)


def test_growth_keeps_the_runners_and_their_snapshots() -> None:
    async def scenario() -> None:
        async with two_laptops().serving() as mesh:
            runners = [each for each in mesh.fabric.runners if each.seat]
            for tokens in (30_000, 64_000):
                placement = await answered(mesh, tokens)
                assert placement.pool_tokens >= tokens
                assert placement.snapshots >= USUAL_SNAPSHOTS
            assert [each for each in mesh.fabric.runners if each.seat] == runners

    run_repeatably(scenario, 1)


@pytest.mark.parametrize("event", ["unload", "restart"])
def test_the_cut_and_the_needed_context_are_remembered(event: str) -> None:
    async def scenario() -> None:
        async with two_laptops().serving() as mesh:
            before = await answered(mesh, 30_000)
            if event == "restart":
                mesh.laptops = [SLOW, FAST]
                await restart(mesh)
            else:
                await mesh.nodes[0].services.placer.client.delete(mesh.nodes[0].instances()[0].instance_id)
                await mesh.until(lambda: not mesh.nodes[0].instances())
            assert await answered(mesh) == before

    run_repeatably(scenario, 1)


def test_a_load_resets_the_context_and_keeps_the_cut() -> None:
    async def scenario() -> None:
        async with two_laptops().serving() as mesh:
            first = await answered(mesh)
            await answered(mesh, 30_000)
            await mesh.nodes[0].services.placer.loader.load(
                Place(MODEL.model_id, Workload(), Constraints(), replaces=True)
            )
            assert await answered(mesh) == first
            await restart(mesh)
            assert await answered(mesh) == first

    run_repeatably(scenario, 1)


def test_a_damaged_file_is_replaced() -> None:
    async def scenario() -> None:
        async with two_laptops().serving() as mesh:
            for node, content in zip(mesh.nodes, (b"\xff\xfe[", b'[{"seats": 3}]'), strict=True):
                (node.home / LAST_FILE).write_bytes(content)
            await restart(mesh)
            before = await answered(mesh, 0)
            await restart(mesh)
            assert mesh.live()[1].services.planner.known.last_placements.of(MODEL.model_id) == before

    run_repeatably(scenario, 1)
