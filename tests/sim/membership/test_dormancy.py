"""An idle mesh becomes dormant, and a request wakes it. Whole agents in virtual time."""

from __future__ import annotations

import random
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from meshinfer.base.errors import NoRoom
from meshinfer.base.ticks import Dormancy, begin_ticks
from meshinfer.base.units import MIB
from meshinfer.extras.simulator.cluster import WORKLOAD, Cluster, SimNode
from meshinfer.extras.simulator.exact_answers import exact_answer
from meshinfer.extras.simulator.witness import SPEED
from meshinfer.machine.usable_memory import UsableMemory
from meshinfer.mesh.announcement import SETTLE_SECONDS
from meshinfer.mesh.membership import Membership
from meshinfer.mesh.membership_driver import MembershipDriver
from meshinfer.planning.workload import Constraints
from meshinfer.seats.standbys import BACK_OFF_SECONDS
from meshinfer.wire.messages import Place
from tests.sim.failover.test_waiting import PROMPT, room

pytestmark = pytest.mark.ci

SOON = {"dormant_after_seconds": 8.0}


def is_dormant(node: SimNode) -> bool:
    return node.services.this_node.dormancy.is_dormant


async def become_dormant(cluster: Cluster) -> None:
    await cluster.until(lambda: all(map(is_dormant, cluster.live())), 120)
    await trio.sleep(SETTLE_SECONDS + 2)


@asynccontextmanager
async def dormant() -> AsyncGenerator[Cluster]:
    """Three dormant nodes. The first two run the model."""
    async with room(3, settings=SOON) as cluster:
        await become_dormant(cluster)
        yield cluster


async def messages_in(cluster: Cluster, seconds: float) -> int:
    before = cluster.network.received_messages.total()
    await trio.sleep(seconds)
    return cluster.network.received_messages.total() - before


async def test_a_dormant_mesh_is_quiet_and_keeps_its_nodes_and_its_model(autojump_clock: MockClock) -> None:
    async with room(3, settings={"dormant_after_seconds": 30.0}) as cluster:
        await trio.sleep(20)
        awake = await messages_in(cluster, 8)
        await become_dormant(cluster)
        changes = [node.mesh.statistics().topology_changes for node in cluster.nodes]
        assert await messages_in(cluster, 300) / 300 < awake / 8 / 7
        assert changes == [node.mesh.statistics().topology_changes for node in cluster.nodes]
        assert all(is_dormant(node) and len(node.sees()) == 3 for node in cluster.nodes)
        assert [each.state for each in cluster.nodes[2].instances()] == ["ready"]


async def test_a_request_wakes_all_nodes_without_waiting_for_them(autojump_clock: MockClock) -> None:
    async def response_seconds(cluster: Cluster) -> float:
        began = trio.current_time()
        assert await cluster.ask(cluster.nodes[2], cluster.request(PROMPT, 20, 7)) == exact_answer(PROMPT, 7, 20)
        return trio.current_time() - began

    async with dormant() as cluster:
        from_dormancy = await response_seconds(cluster)
        assert not any(map(is_dormant, cluster.nodes))
    async with room(3, settings={"dormant_after_seconds": 0.0}) as cluster:
        await trio.sleep(15)
        assert from_dormancy < await response_seconds(cluster) + 0.02


@pytest.mark.parametrize("asker", [0, 1])
async def test_no_plan_uses_memory_that_was_taken_while_the_mesh_was_dormant(
    autojump_clock: MockClock, asker: int
) -> None:
    async with Cluster(random.Random(1), speed=SPEED, settings=SOON).running(2) as cluster:
        node, available = cluster.nodes[1].services.this_node, [48 * MIB]
        settings = replace(node.settings, memory_reserve=0.0)
        memory = UsableMemory(settings, node.own_card, node.announce, list, available=lambda: available[0], held=int)
        await run_in(cluster.nodes[1], memory.run)
        await become_dormant(cluster)
        planner, model_id = cluster.nodes[asker].services.planner, cluster.model.model_id
        assert (await planner.previews.preview(model_id, WORKLOAD, Constraints())).plans
        await become_dormant(cluster)
        available[0] = MIB
        assert not (await planner.previews.preview(model_id, WORKLOAD, Constraints())).plans
        with pytest.raises(NoRoom):
            await planner.place(Place(model_id, WORKLOAD, Constraints()))


async def run_in(node: SimNode, loop: Any) -> None:
    """Start `loop` as one of the node's own tasks."""
    assert node.nursery is not None
    node.nursery.parent_task.context.copy().run(node.nursery.start_soon, loop)
    await trio.lowlevel.checkpoint()


async def test_a_dormant_mesh_notices_a_closed_lid_and_its_return(autojump_clock: MockClock) -> None:
    async with dormant() as cluster:
        cluster.stop(cluster.nodes[2])
        await cluster.until(lambda: all(len(node.sees()) == 2 for node in cluster.nodes[:2]), 9)
        await cluster.until(lambda: all(map(is_dormant, cluster.nodes[:2])), 120)
        await trio.sleep(SETTLE_SECONDS)
        cluster.resume(cluster.nodes[2])
        await cluster.until(lambda: all(len(node.sees()) == 3 for node in cluster.nodes), 9)


@pytest.mark.parametrize("sleeps", [True, False])
async def test_a_dormant_node_that_was_declared_dead_resumes(autojump_clock: MockClock, sleeps: bool) -> None:
    """A node that is awake measures its stalls itself."""
    dormancy, driver = Dormancy(), MembershipDriver(Membership(), lambda _effect: None)
    begin_ticks(dormancy)
    if sleeps:
        dormancy.begin()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(driver.run)
        await trio.sleep(23)
        assert not driver.is_resuming()
        driver.was_declared_dead()
        assert driver.is_resuming() == sleeps
        nursery.cancel_scope.cancel()


async def test_replicas_stay_connected_in_a_dormant_mesh(
    autojump_clock: MockClock, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "meshinfer.failover.replicas.replica")
    async with room(3, settings=SOON) as cluster:
        await cluster.ask(cluster.nodes[0], cluster.request(PROMPT, 2, 7))
        await become_dormant(cluster)
        await trio.sleep(100)
        assert any(node.services.this_node.own_card().replicas for node in cluster.nodes)
    assert not caplog.records


async def test_a_standby_outlasts_the_loss_of_its_model_in_a_dormant_mesh(autojump_clock: MockClock) -> None:
    async with room(2, on=(0,), memory_bytes=200 * MIB, settings=SOON) as cluster:
        holder, backup = cluster.nodes
        await become_dormant(cluster)
        await trio.sleep(30)
        assert cluster.fabric.standbys_of(backup.node_id)
        cluster.kill(holder)
        await trio.sleep(5)
        assert cluster.fabric.standbys_of(backup.node_id)


async def test_a_dormant_mesh_learns_of_a_crashed_standby_and_restarts_it_on_time(autojump_clock: MockClock) -> None:
    async with room(2, on=(0,), memory_bytes=200 * MIB, settings=SOON) as cluster:
        holder, backup = cluster.nodes

        def is_listed() -> bool:
            card = holder.services.this_node.mesh.topology().by_id[backup.node_id]
            return any(each.is_loaded for each in card.backups)

        await cluster.until(is_listed)
        await become_dormant(cluster)
        cluster.fabric.standbys_of(backup.node_id)[0].die("killed")
        await cluster.until(lambda: not is_listed(), 3)
        await trio.sleep(BACK_OFF_SECONDS - 1)
        assert is_dormant(backup)
        assert not cluster.fabric.standbys_of(backup.node_id)
        await cluster.until(is_listed, 10)
        await become_dormant(cluster)


async def test_a_lost_announcement_only_delays_the_wake(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with dormant() as cluster:
        monkeypatch.setattr(cluster.network, "flood", lambda _author, _payload: None)
        cluster.nodes[0].services.this_node.dormancy.note_activity()
        await cluster.until(lambda: not any(map(is_dormant, cluster.nodes)), 7)


async def test_a_keep_alive_ends_on_time_in_a_dormant_mesh(autojump_clock: MockClock) -> None:
    settings = {**SOON, "keep_alive_seconds": 100.0}
    async with Cluster(random.Random(1), speed=SPEED, settings=settings).running(2) as cluster:
        await cluster.ask(cluster.nodes[0], cluster.request(PROMPT, 2, 7))
        await trio.sleep(95)
        assert all(is_dormant(node) and node.instances() for node in cluster.nodes)
        await cluster.until(lambda: not cluster.nodes[0].instances(), 8)


async def test_a_dormant_node_has_no_spare_runner(autojump_clock: MockClock) -> None:
    async with room(3, settings={**SOON, "standby": False}) as cluster:

        def spares() -> int:
            return sum(each.seat is None for each in cluster.fabric.processes_of(cluster.nodes[2].node_id))

        await cluster.until(spares)
        await become_dormant(cluster)
        assert not spares()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(cluster.ask, cluster.nodes[0], cluster.request(PROMPT, 240, 7))
            await cluster.until(spares)
            nursery.cancel_scope.cancel()


async def test_a_mesh_with_a_node_that_is_never_idle_stays_awake(autojump_clock: MockClock) -> None:
    """A node of an earlier release is such a node."""
    async with room(3, settings=SOON) as cluster:
        for _ in range(6):
            cluster.nodes[2].services.this_node.dormancy.note_activity()
            await trio.sleep(5)
            assert not any(map(is_dormant, cluster.nodes))
        assert cluster.nodes[0].services.this_node.own_card().is_idle
