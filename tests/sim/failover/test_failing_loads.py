"""A load that will always fail is not repeated, and one that fails by chance is."""

from __future__ import annotations

import os
import random
from collections import Counter
from pathlib import Path

import pytest
import trio

from meshinfer.base.errors import CorruptModel, MeshinferError
from meshinfer.base.ids import NodeId, instance_id_for
from meshinfer.base.units import MIB
from meshinfer.models.engine_crashes import START_TRIES
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.serving.placement.repairs import MOST_FAILED_REPAIRS
from meshinfer.serving.this_node import ThisNode
from meshinfer.testing.cards import model_card
from meshinfer.testing.cluster import WORKLOAD, Cluster
from meshinfer.testing.engine import FakeSpeed
from meshinfer.testing.exact_answers import exact_answer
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
        assert loads.total() == 2
        assert not cluster.nodes[0].instances()
        with pytest.raises(MeshinferError, match=r"GGML_ASSERT|SIGKILL"):
            await ask(cluster)
        assert (loads.total() == 2) == (failure == ASSERTION), "a kill may have had another cause"

    simulate(mesh(is_split=nodes > 1), scenario, nodes)


@pytest.mark.parametrize("flaw", ["full disk", "disk fills", "refuses", "crashes", "firewall"])
def test_a_larger_laptop_that_cannot_run_the_model_leaves_it_a_smaller_pool(flaw: str) -> None:
    async def scenario(cluster: Cluster) -> None:
        small, large = cluster.nodes
        small.serving.this_node.announce(memory_usable_bytes=100 * MIB)
        large.serving.this_node.announce(models=(), disk_free_bytes=0 if flaw == "full disk" else None)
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
    monkeypatch.setattr("meshinfer.serving.placement.failed_runners.FailedRunners.learn", lambda *_: None)

    async def scenario(cluster: Cluster) -> None:
        loads = fail_loads(cluster, KILLED, cluster.nodes[1].node_id)
        await cluster.nodes[0].serving.planner_client.place(Place(cluster.model.model_id, WORKLOAD, Constraints()))
        await trio.sleep(QUIET_SECONDS)
        assert loads.total() == 1 + MOST_FAILED_REPAIRS

    simulate(mesh(is_split=True), scenario, 2)


@pytest.mark.parametrize("failure", [REFUSED, KILLED], ids=["refused", "killed"])
def test_a_remembered_load_does_not_follow_each_change_of_free_memory(failure: RunnerFailed | str) -> None:
    async def scenario(cluster: Cluster) -> None:
        (node,) = cluster.nodes
        loads = fail_loads(cluster, failure)
        await node.serving.planner_client.loads.remember(Place(cluster.model.model_id, WORKLOAD, Constraints()))
        for step in range(12):
            before = loads.total(), node.serving.seats.next_epoch(instance_id_for(cluster.model.model_id))
            node.serving.this_node.announce(memory_usable_bytes=(2048 + 512 * (step % 2)) * MIB)
            await trio.sleep(20)
        assert (loads.total(), node.serving.seats.next_epoch(instance_id_for(cluster.model.model_id))) == before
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
