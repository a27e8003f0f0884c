"""A load that will always fail is not repeated, and one that fails by chance is."""

from __future__ import annotations

import os
import random
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path

import pytest
import trio

from meshinfer.agent.backend import AgentBackend
from meshinfer.base.errors import CorruptModel, MeshinferError
from meshinfer.base.ids import NodeId, instance_id_for
from meshinfer.base.units import MIB
from meshinfer.extras.simulator.cards import model_card
from meshinfer.extras.simulator.cluster import WORKLOAD, Cluster
from meshinfer.extras.simulator.engine import FakeSpeed
from meshinfer.extras.simulator.exact_answers import exact_answer
from meshinfer.failover.repairs import MOST_FAILED_REPAIRS
from meshinfer.models.engine_crashes import START_TRIES
from meshinfer.node.instances import Instance
from meshinfer.node.logs.wording import is_for_people
from meshinfer.node.this_node import ThisNode
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.sessions.attempts import PLACING_TRIES
from meshinfer.sessions.loading import Load
from meshinfer.wire.messages import Place
from meshinfer.wire.runner_control import RunnerFailed
from tests.sim.whole_agents import SMALL_MODEL, simulate

pytestmark = pytest.mark.ci

REFUSED = RunnerFailed("corrupt_model", "llama.cpp cannot load model.gguf: missing tensor 'blk.0.ssm_dt.bias'")
ASSERTION = RunnerFailed("engine_fault", "the engine aborted: ggml.c:3662: GGML_ASSERT(ggml_can_mul_mat(a, b)) failed")
CUDA_START = RunnerFailed("engine_fault", "the engine aborted: CUDA error: shared object initialization failed")
KILLED = "killed by SIGKILL"
BUSY_LOAD_SECONDS = 8.0
"""Such a load has just failed when the next repair is due."""
QUIET_SECONDS = 120.0


@pytest.fixture(autouse=True)
def weights(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    async def seat_path(*_: object) -> Path:
        return tmp_path

    monkeypatch.setattr(ThisNode, "seat_path", seat_path)
    (file := tmp_path / "model.gguf").write_bytes(b"GGUF")
    return file


def mesh(*, is_split: bool = False, load_seconds: float = BUSY_LOAD_SECONDS) -> Cluster:
    speed = FakeSpeed(load_seconds=load_seconds)
    return (
        Cluster(random.Random(1), speed=speed)
        if is_split
        else Cluster(random.Random(1), speed=speed, model=SMALL_MODEL, memory_bytes=2048 * MIB)
    )


def fail_loads(cluster: Cluster, failure: RunnerFailed | str, only: NodeId | None = None) -> Counter[NodeId]:
    """Returns the number of failed loads of each node, which keeps counting."""
    loads = Counter[NodeId]()

    def fail(node: NodeId) -> RunnerFailed | str | None:
        if only not in {None, node}:
            return None
        loads[node] += 1
        return failure

    cluster.fabric.load_failure = fail
    return loads


async def ask(cluster: Cluster) -> None:
    await trio.sleep(0.1)  # a lone node has only just started
    request = cluster.request((5,), 3, deadline_seconds=600)
    assert await cluster.ask(cluster.nodes[0], request) == exact_answer((5,), 7, 3)


@pytest.mark.parametrize(("nodes", "is_split"), [(1, False), (2, True), pytest.param(4, False, marks=pytest.mark.slow)])
def test_a_refused_file_is_loaded_once_until_it_changes(nodes: int, is_split: bool, weights: Path) -> None:
    async def scenario(cluster: Cluster) -> None:
        loads = fail_loads(cluster, REFUSED)
        with pytest.raises(CorruptModel, match="missing tensor"):
            await ask(cluster)
        await trio.sleep(QUIET_SECONDS)
        assert set(loads.values()) == {1}
        assert len(loads) <= 2, "the same error on two nodes is the model's"
        assert not cluster.nodes[0].instances()
        with pytest.raises(CorruptModel, match="missing tensor"):
            await ask(cluster)
        assert set(loads.values()) == {1}
        cluster.fabric.load_failure = lambda _: None
        os.utime(weights, (1, 1))
        await ask(cluster)

    simulate(mesh(is_split=is_split), scenario, nodes)


@pytest.mark.parametrize("failure", [ASSERTION, KILLED], ids=["assertion", "killed"])
@pytest.mark.parametrize("nodes", [1, 2])
def test_a_crashing_load_ends_with_its_request(nodes: int, failure: RunnerFailed | str) -> None:
    async def scenario(cluster: Cluster) -> None:
        loads = fail_loads(cluster, failure, cluster.nodes[-1].node_id)
        with pytest.raises(MeshinferError, match=r"GGML_ASSERT|SIGKILL"):
            await ask(cluster)
        await trio.sleep(QUIET_SECONDS)
        tries = loads.total()
        assert 2 <= tries <= PLACING_TRIES
        assert not cluster.nodes[0].instances()
        with pytest.raises(MeshinferError, match=r"GGML_ASSERT|SIGKILL"):
            await ask(cluster)
        assert (loads.total() == tries) == (failure == ASSERTION), "a kill may have had another cause"

    simulate(mesh(is_split=nodes > 1), scenario, nodes)


@pytest.mark.parametrize("flaw", ["full disk", "disk fills", "refuses", "crashes", "firewall"])
def test_a_larger_laptop_that_cannot_run_the_model_leaves_it_a_smaller_pool(flaw: str) -> None:
    async def scenario(cluster: Cluster) -> None:
        small, large = cluster.nodes
        small.services.this_node.announce(memory_usable_bytes=100 * MIB)
        large.services.this_node.announce(models=(), disk_free_bytes=0 if flaw == "full disk" else None)
        if flaw == "firewall":
            cluster.network.block_channels([small.node_id], [large.node_id])
        else:
            failure = {"refuses": REFUSED, "crashes": KILLED}.get(flaw, RunnerFailed("no_room", "the disk is full"))
            fail_loads(cluster, failure, large.node_id)
        await trio.sleep(5)
        request = cluster.request((5,), 3, deadline_seconds=600, workload=Workload(8192, 4))
        assert await cluster.ask(small, request) == exact_answer((5,), 7, 3)
        assert [each.placement.node_ids for each in small.instances()] == [(small.node_id,)]

    model = model_card((8 * MIB,) * 8, kv_elements_per_token=256)
    simulate(Cluster(random.Random(1), model=model, memory_bytes=2048 * MIB), scenario, 2)


def test_repairs_end_although_the_planner_misses_every_failure(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("meshinfer.failover.failed_runners.FailedRunners.learn", lambda *_: None)

    async def scenario(cluster: Cluster) -> None:
        loads = fail_loads(cluster, KILLED, cluster.nodes[1].node_id)
        await cluster.nodes[0].services.placer.client.place(Place(cluster.model.model_id, WORKLOAD, Constraints()))
        await trio.sleep(QUIET_SECONDS)
        assert loads.total() == 1 + MOST_FAILED_REPAIRS

    simulate(mesh(is_split=True), scenario, 2)


@pytest.mark.parametrize("failure", [REFUSED, KILLED], ids=["refused", "killed"])
def test_a_remembered_load_does_not_follow_each_change_of_free_memory(failure: RunnerFailed | str) -> None:
    async def scenario(cluster: Cluster) -> None:
        (node,) = cluster.nodes
        loads = fail_loads(cluster, failure)
        await node.services.placer.loads.remember(Place(cluster.model.model_id, WORKLOAD, Constraints()))
        for step in range(12):
            before = loads.total(), node.services.seats.next_epoch(instance_id_for(cluster.model.model_id))
            node.services.this_node.announce(memory_usable_bytes=(2048 + 512 * (step % 2)) * MIB)
            await trio.sleep(20)
        assert (loads.total(), node.services.seats.next_epoch(instance_id_for(cluster.model.model_id))) == before
        assert 1 <= loads.total() <= (1 if failure == REFUSED else 4)

    simulate(mesh(), scenario, 1)


def test_a_refused_standby_is_loaded_once() -> None:
    async def scenario(cluster: Cluster) -> None:
        await ask(cluster)
        loads = fail_loads(cluster, REFUSED)
        await trio.sleep(250)
        assert loads.total() == 1
        await ask(cluster)

    simulate(mesh(), scenario, 2)


def test_a_file_that_only_one_node_refuses_is_served_by_another() -> None:
    async def scenario(cluster: Cluster) -> None:
        failures = [REFUSED]
        cluster.fabric.load_failure = lambda _: failures.pop() if failures else None
        await ask(cluster)
        assert not failures

    simulate(mesh(), scenario, 2)


def test_a_request_outlasts_crashes_at_the_start_of_cuda() -> None:
    async def scenario(cluster: Cluster) -> None:
        failures = [CUDA_START] * (START_TRIES - 1)
        cluster.fabric.load_failure = lambda _: failures.pop() if failures else None
        await ask(cluster)
        assert not failures

    simulate(mesh(load_seconds=1.0), scenario, 1)


async def load(cluster: Cluster, place: Place | None = None) -> Instance:
    """What `meshinfer load` asks for."""
    await trio.sleep(0.1)
    backend = AgentBackend(cluster.nodes[0].services, trio.Path)
    asked = Load(place or Place(cluster.model.model_id, WORKLOAD, Constraints()), backend.place)
    await backend.load(asked)
    assert asked.instance is not None
    return asked.instance


@pytest.mark.parametrize("is_chosen", [False, True], ids=["planned", "chosen"])
@pytest.mark.parametrize("hiccup", ["runner", "lid", "restart", "network"])
def test_a_load_outlasts_what_a_request_outlasts(hiccup: str, is_chosen: bool) -> None:
    async def scenario(cluster: Cluster) -> None:
        first, second = cluster.nodes
        place = Place(cluster.model.model_id, WORKLOAD, Constraints())
        if is_chosen:
            preview = await first.services.placer.eviction.preview(place)
            place = replace(place, placement=preview.plans[0].placement, is_fixed=True)
        kills = iter([KILLED] * (hiccup == "runner"))
        cluster.fabric.load_failure = lambda node: next(kills, None) if node == second.node_id else None

        async def disturb() -> None:
            await trio.sleep(3)
            if hiccup == "lid":
                cluster.stop(second)
                await trio.sleep(40)
                cluster.resume(second)
            elif hiccup == "restart":
                cluster.kill(second)
                await trio.sleep(40)
                await cluster.restart(second)
            elif hiccup == "network":
                cluster.network.cut([first.node_id], [second.node_id])
                await trio.sleep(40)
                cluster.network.heal()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(disturb)
            instance = await load(cluster, place)
        assert (instance.state, instance.epoch > 1, instance.placement.is_fixed) == ("ready", True, is_chosen)
        assert len(first.instances()) == 1

    simulate(mesh(is_split=True), scenario, 2)


@pytest.mark.parametrize("failure", [REFUSED, KILLED], ids=["refused", "killed"])
def test_a_load_that_keeps_failing_ends_and_is_logged_with_its_reason(
    failure: RunnerFailed | str, caplog: pytest.LogCaptureFixture
) -> None:
    async def scenario(cluster: Cluster) -> None:
        fail_loads(cluster, failure, cluster.nodes[1].node_id)
        with pytest.raises(MeshinferError, match=r"missing tensor|SIGKILL") as failed:
            await load(cluster)
        assert failed.value.what in "".join(each.getMessage() for each in caplog.records if is_for_people(each))

    with caplog.at_level("INFO"):
        simulate(mesh(is_split=True), scenario, 2)


def test_an_unload_ends_a_load() -> None:
    async def scenario(cluster: Cluster) -> None:
        async def unload() -> None:
            await trio.sleep(3)
            await cluster.nodes[1].services.placer.client.delete(instance_id_for(cluster.model.model_id))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(unload)
            with pytest.raises(MeshinferError, match="was unloaded"):
                await load(cluster)
        await trio.sleep(30)
        assert not cluster.nodes[0].instances()

    simulate(mesh(is_split=True), scenario, 2)


@pytest.mark.parametrize("wait", [load, ask])
def test_one_crash_ends_no_load_although_earlier_loads_had_one_too(
    wait: Callable[[Cluster], Awaitable[object]],
) -> None:
    async def scenario(cluster: Cluster) -> None:
        first, second = cluster.nodes
        for _ in range(5):
            kills = iter([KILLED])
            cluster.fabric.load_failure = lambda node, kills=kills: (
                next(kills, None) if node == second.node_id else None
            )
            await wait(cluster)
            await first.services.placer.client.delete(first.instances()[0].instance_id)
            await trio.sleep(3)

    simulate(mesh(is_split=True), scenario, 2)
