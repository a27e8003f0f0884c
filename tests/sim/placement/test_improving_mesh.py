"""A placement follows a new cable or laptop at a quiet moment."""

from __future__ import annotations

from dataclasses import replace

import pytest
import trio

from meshinfer.base.units import GIB
from meshinfer.extras.simulator.witness import run_repeatably
from meshinfer.node.instances import Instance
from meshinfer.placement.remembered_placements import LAST_FILE
from meshinfer.planning.workload import Workload
from tests.tools.timed_mesh import DENSE, HOME_WIFI, SimLan, SimLaptop, TimedMesh

pytestmark = pytest.mark.ci

THUNDERBOLT = SimLan(10_000, 2e-5, is_wifi=False)
MODEL = replace(DENSE, layers=DENSE.layers[:8], cut_points=tuple(range(1, 8)))


def instance(mesh: TimedMesh) -> Instance:
    (only,) = mesh.nodes[0].instances()
    return only


async def join(mesh: TimedMesh, speed: float, **facts: object) -> None:
    mesh.laptops = [*mesh.laptops, SimLaptop(speed)]
    (await mesh.start("node1", mesh.nodes[0].home / "other")).services.this_node.announce(**facts)


@pytest.mark.slow
@pytest.mark.parametrize("memory_bytes", [3 * GIB // 2, 12 * GIB], ids=["split", "whole"])
def test_a_cable_brings_a_tensor_group_until_it_is_pulled(memory_bytes: int) -> None:
    async def scenario() -> None:
        mesh = TimedMesh([SimLaptop(0.3, memory_bytes)] * 2, model=replace(MODEL, tensor_degrees=(2,)))
        mesh.workload = replace(mesh.workload, concurrency=1)
        async with mesh.serving():
            await mesh.respond(mesh.text(8), 20)
            assert instance(mesh).placement.strategy == "pipeline"
            mesh.use(THUNDERBOLT)
            await mesh.until(
                lambda: (instance(mesh).placement.strategy, instance(mesh).state) == ("tensor", "ready"), 300
            )
            await mesh.respond(mesh.text(8), 20)
            mesh.use(replace(HOME_WIFI, latency_seconds=0.02))
            with trio.fail_after(300):
                while instance(mesh).placement.strategy == "tensor":
                    await mesh.respond(mesh.text(8), 100)

    run_repeatably(scenario, 1)


def test_a_tensor_group_that_proves_slow_is_left_for_good() -> None:
    """The ranks of a `TimedMesh` take as long as whole layers do, like ranks that share a memory bus."""

    async def scenario() -> None:
        mesh = TimedMesh([SimLaptop(0.1)] * 2, THUNDERBOLT, model=replace(MODEL, tensor_degrees=(2,)))
        mesh.workload, whole = replace(mesh.workload, concurrency=1), mesh.fabric.step_seconds
        mesh.fabric.step_seconds = lambda *step: whole(*step) * (1.5 if is_group() else 1)

        def is_group() -> bool:
            return any(each.placement.strategy == "tensor" for each in mesh.nodes[0].instances())

        async with mesh.serving():
            assert is_group()
            with trio.fail_after(300):
                while is_group():
                    await mesh.respond(mesh.text(8), 50)
            await trio.sleep(60)
            assert not is_group()
            for node in mesh.nodes[:]:
                mesh.kill(node)
                (node.home / LAST_FILE).unlink()
            for node in mesh.nodes[:]:
                await mesh.restart(node)
            await trio.sleep(60)
            await mesh.respond(mesh.text(8), 5, mesh.live()[0])
            assert [each.placement.strategy for each in mesh.live()[0].instances()] == ["pipeline"]

    run_repeatably(scenario, 1)


def test_a_faster_laptop_gets_the_model_after_the_running_response() -> None:
    async def scenario() -> None:
        async with TimedMesh([SimLaptop(0.3)]).serving() as mesh:
            await join(mesh, 0.42)
            await mesh.respond(mesh.text(8), 150)
            assert instance(mesh).placement.node_ids == ("node0",)
            await trio.sleep(35)
            assert instance(mesh).placement.node_ids == ("node1",)
            await mesh.respond(mesh.text(8), 5)

    run_repeatably(scenario, 1)


@pytest.mark.parametrize(("speed", "facts"), [(1.1, {}), (3, {"models": (), "disk_free_bytes": 0})])
def test_an_idle_model_stays_without_a_clear_gain(speed: float, facts: dict[str, object]) -> None:
    async def scenario() -> None:
        async with TimedMesh([SimLaptop()]).serving() as mesh:
            await mesh.respond(mesh.text(8), 20)
            epoch = instance(mesh).epoch
            await join(mesh, speed, **facts)
            await trio.sleep(50)
            assert instance(mesh).epoch == epoch

    run_repeatably(scenario, 1)


@pytest.mark.parametrize(
    ("speed", "tokens", "expected"),
    [(0.03, 16_384, (False, "f16")), (0.03, 49_152, (False, "q8")), (1, 49_152, (True, "f16"))],
    ids=["smaller pool", "8 bits", "fast laptop"],
)
def test_a_slow_laptop_gets_no_layers_only_for_a_larger_kv_cache(
    speed: float, tokens: int, expected: tuple[bool, str]
) -> None:
    async def scenario() -> None:
        mesh = TimedMesh([SimLaptop(1, 3 * GIB), SimLaptop(speed)], model=MODEL)
        mesh.workload = Workload(tokens, 4)
        async with mesh.serving():
            await mesh.nodes[0].services.placer.client.delete(instance(mesh).instance_id, is_automatic=True)
            await trio.sleep(30)
            await mesh.respond(mesh.text(8), 5)
            placement = instance(mesh).placement
            assert ("node1" in placement.node_ids, placement.kv_format) == expected
            assert placement.pool_tokens >= tokens

    run_repeatably(scenario, 1)
