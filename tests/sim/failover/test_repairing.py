"""Repairs that fail, are delayed or compete: which requests wait, for how long, and which layers are kept."""

from __future__ import annotations

import logging
import random
import re
from itertools import combinations, pairwise

import pytest
import trio

from meshinfer.base.errors import NoRoom, Refused, UnknownModel
from meshinfer.base.ids import InstanceId, ModelId, NodeId
from meshinfer.base.units import MIB
from meshinfer.extras.simulator.cards import model_card
from meshinfer.extras.simulator.cluster import WORKLOAD, Cluster, SimNode
from meshinfer.extras.simulator.engine import FakeSpeed, Step
from meshinfer.extras.simulator.exact_answers import exact_answer
from meshinfer.extras.simulator.witness import NODE_BYTES
from meshinfer.failover.failed_runners import LONGEST_REST_SECONDS
from meshinfer.node.election import elect
from meshinfer.node.instances import Instance
from meshinfer.node.logs.wording import is_for_people
from meshinfer.planning.workload import Constraints
from meshinfer.seats.held_seat import WARM_SECONDS
from meshinfer.seats.runners import PROCESS_SECONDS
from meshinfer.wire.messages import Deletion, Done, Lease, LeaseAnswer, Place, SeatRef
from tests.sim.whole_agents import SMALL_MODEL, simulate

MOST_EPOCHS = 6
"""How often one answer that gets no token has its instance placed: it waits through back-offs of 2, 4 and perhaps 8
s."""


async def placed_without_its_planner(cluster: Cluster) -> tuple[dict[NodeId, SimNode], SimNode, list[SimNode]]:
    """Place the model on three nodes other than its planner. Returns all nodes by id, the planner, and the others."""
    members = {node.node_id: node for node in cluster.nodes}
    planner = members[elect(cluster.model.model_id, members)[0]]
    others = [node for node in cluster.nodes if node is not planner]
    among = Constraints(nodes=tuple(node.node_id for node in others[:3]))
    await planner.services.placer.client.place(Place(cluster.model.model_id, WORKLOAD, among))
    await cluster.ask(others[0], cluster.request((1, 2), 2))
    return members, planner, others


@pytest.mark.ci
def test_people_are_told_of_models_and_nodes_only(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(cluster: Cluster) -> None:
        origin, lost, leaver = cluster.nodes
        await cluster.ask(origin, cluster.request((1, 2), 2))
        cluster.kill(lost)
        await trio.sleep(4)
        await cluster.restart(lost)
        await cluster.until(lambda: [instance.state for instance in origin.instances()] == ["ready"])
        await leaver.services.leave("node left")

    caplog.set_level(logging.ERROR, "meshinfer.pipeline")  # real runners have a log of their own
    caplog.set_level(logging.INFO, "meshinfer")
    simulate(Cluster(random.Random(1), memory_bytes=NODE_BYTES), scenario, 3)
    told = "\n".join(record.getMessage() for record in caplog.records if is_for_people(record))
    assert "could not be repaired" not in told, "a gap that ends leaves no warning"
    assert "could not hand over" in told
    assert not re.search(r"\b(seats?|epochs?|instances?|incarnations?|pid|process)\b|[0-9a-f]{12}", told), told


@pytest.mark.ci
def test_backoff_grows_if_a_runner_keeps_crashing_and_no_other_node_can_take_its_seat() -> None:
    async def scenario(cluster: Cluster) -> None:
        origin = cluster.nodes[0]
        await cluster.ask(origin, cluster.request((1, 2), 2))
        bad = origin.instances()[0].placement.node_ids[0]
        deaths: list[float] = []

        def witness(step: Step) -> None:
            if step.node_id == bad:
                deaths.append(trio.current_time())
                for runner in cluster.fabric.runners_of(bad):
                    runner.die("killed by SIGKILL")

        cluster.fabric.witness = witness
        with pytest.raises(NoRoom, match=r"its runner failed \d times .*killed by SIGKILL"):
            await cluster.ask(origin, cluster.request((5,), 20, deadline_seconds=100))
        assert len(deaths) <= MOST_EPOCHS
        cluster.fabric.witness = lambda step: None
        await trio.sleep(LONGEST_REST_SECONDS)
        assert await cluster.ask(origin, cluster.request((5,), 3)) == exact_answer((5,), 7, 3), "the cause is gone"

    simulate(Cluster(random.Random(1)), scenario, 2)


@pytest.mark.ci
def test_seat_of_a_crashing_runner_moves_to_another_node_without_requests() -> None:
    """Repairs are ten seconds apart, but a failed seat is announced for five. Its failures must still be counted."""

    async def scenario(cluster: Cluster) -> None:
        origin = cluster.nodes[0]
        await cluster.ask(origin, cluster.request((1, 2), 2))
        bad = origin.instances()[0].placement.node_ids[1]

        def has_moved() -> bool:
            (instance,) = origin.instances()
            if instance.state == "ready":
                for runner in cluster.fabric.runners_of(bad):
                    runner.die("killed by SIGKILL")
            return instance.state == "ready" and bad not in instance.placement.node_ids

        await cluster.until(has_moved, 60.0)

    simulate(Cluster(random.Random(1), memory_bytes=NODE_BYTES), scenario, 5)


@pytest.mark.ci
def test_parallel_requests_place_a_lost_instance_once() -> None:
    """The planner handles them one by one. The view does not show the new epoch yet when the second one is handled."""

    async def scenario(cluster: Cluster) -> None:
        members, planner, others = await placed_without_its_planner(cluster)
        (before,) = others[0].instances()
        # The planner gets no seat, so it learns of the new seats by gossip, which is delayed.
        planner.mesh._own_card.update(memory_usable_bytes=0)
        real_gossip = planner.transport.expect_gossip
        planner.transport.expect_gossip = lambda author, payload, delay: real_gossip(author, payload, delay + 0.3)  # type: ignore[method-assign]
        holder = members[before.placement.node_ids[0]].services.seats
        real_lease = holder.lease

        async def lease(ask: Lease, asker: NodeId) -> LeaseAnswer:
            if ask.epoch == before.epoch + 1:
                raise Refused("not now")  # as if the first plan still used the lost node
            return await real_lease(ask, asker)

        holder.lease = lease  # type: ignore[method-assign]

        cluster.kill(members[before.placement.node_ids[1]])
        await cluster.until(lambda: [now.state for now in planner.instances()] == ["broken"])
        placed: list[tuple[InstanceId, int]] = []

        async def place() -> None:
            answer = await planner.services.placer.client.place(Place(cluster.model.model_id, WORKLOAD, Constraints()))
            placed.append((answer.instance_id, answer.epoch))

        async with trio.open_nursery() as askers:
            for _ in range(3):
                askers.start_soon(place)
        assert placed == [(before.instance_id, before.epoch + 2)] * 3
        await cluster.until(lambda: [now.state for now in planner.instances()] == ["ready"])
        (now,) = planner.instances()
        assert now.epoch == before.epoch + 2, "the planner must not repair it a second time"
        assert planner.node_id not in now.placement.node_ids

    simulate(Cluster(random.Random(1), memory_bytes=NODE_BYTES), scenario, 6)


@pytest.mark.ci
@pytest.mark.parametrize("seat", [0, 2])
def test_planner_lost_after_one_commit_does_not_cost_warm_layers(seat: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        members = {node.node_id: node for node in cluster.nodes}
        first = elect(cluster.model.model_id, members)[0]
        planner, others = members[first], [node for node in cluster.nodes if node.node_id != first]
        origin = others[0]
        among = Constraints(nodes=tuple(node.node_id for node in others[1:4]))
        await origin.services.placer.client.place(Place(cluster.model.model_id, WORKLOAD, among))
        await cluster.ask(origin, cluster.request((1, 2), 2))
        before = origin.instances()[0]
        nodes = before.placement.node_ids

        def interrupt_commits(node: SimNode) -> None:
            real_commit = node.services.seats.commit

            async def commit(ref: SeatRef) -> Done:
                if ref.epoch != before.epoch + 1:
                    return await real_commit(ref)
                if node.node_id == nodes[seat]:
                    await real_commit(ref)
                    cluster.kill(planner)
                await trio.sleep_forever()  # the other nodes do not receive this commit
                raise AssertionError

            node.services.seats.commit = commit  # type: ignore[method-assign]

        for node in others:
            interrupt_commits(node)
        cluster.kill(members[nodes[1]])
        assert await cluster.ask(origin, cluster.request((3,), 5)) == exact_answer((3,), 7, 5)
        (now,) = origin.instances()
        assert now.epoch == before.epoch + 2
        assert (now.placement.node_ids[0], now.placement.node_ids[2]) == (nodes[0], nodes[2])

    simulate(Cluster(random.Random(1), memory_bytes=NODE_BYTES), scenario, 8)


@pytest.mark.ci
@pytest.mark.parametrize("is_deleted", [False, True])
def test_failed_commit_of_a_repair_keeps_warm_layers_unless_the_instance_is_deleted(is_deleted: bool) -> None:
    async def scenario(cluster: Cluster) -> None:
        members, planner, _ = await placed_without_its_planner(cluster)
        (before,) = planner.instances()
        first, middle, last = before.placement.node_ids
        warm = [runner for node in (first, last) for runner in cluster.fabric.runners_of(node)]
        real_release = members[first].services.seats.release
        real_commit = members[last].services.seats.commit

        async def release(ref: SeatRef) -> Done:
            if is_deleted:  # only the planner knows of the deletion
                await planner.services.seats.delete(Deletion(before.instance_id, before.epoch))
            return await real_release(ref)

        async def commit(ref: SeatRef) -> Done:
            if ref.epoch == before.epoch + 1:
                raise Refused("not now")
            return await real_commit(ref)

        members[first].services.seats.release = release  # type: ignore[method-assign]
        members[last].services.seats.commit = commit  # type: ignore[method-assign]
        cluster.kill(members[middle])
        await cluster.until(lambda: [now.state for now in planner.instances()] == ["broken"])
        if is_deleted:
            await cluster.until(lambda: not warm[0].is_alive, WARM_SECONDS / 2)
        else:
            await cluster.until(lambda: [now.state for now in planner.instances()] == ["ready"])
            assert planner.instances()[0].epoch == before.epoch + 2
            assert [runner for node in (first, last) for runner in cluster.fabric.runners_of(node)] == warm

    simulate(Cluster(random.Random(1), memory_bytes=NODE_BYTES), scenario, 7)


def test_begun_answer_waits_while_no_live_node_has_the_files() -> None:
    """The only node that lists them was lost and comes back soon."""

    async def scenario(cluster: Cluster) -> None:
        origin = cluster.nodes[0]
        await cluster.ask(origin, cluster.request((1, 2), 2))
        loader, back_at = origin.services.placer.loader, 0.0
        real_ready_instance = loader.ready_instance

        async def ready_instance(*arguments: object) -> Instance:
            if trio.current_time() < back_at:
                raise UnknownModel("no live node holds it")
            return await real_ready_instance(*arguments)  # type: ignore[arg-type]

        def on_token(index: int) -> None:
            nonlocal back_at
            if index == 5:
                back_at = trio.current_time() + 5.0
                for node in origin.instances()[0].placement.node_ids:
                    for runner in cluster.fabric.runners_of(node):
                        runner.die("killed by SIGKILL")

        loader.ready_instance = ready_instance  # type: ignore[method-assign]
        assert await cluster.ask(origin, cluster.request((3,), 20), on_token) == exact_answer((3,), 7, 20)
        back_at = trio.current_time() + 5.0
        with pytest.raises(UnknownModel):  # a new request fails at once
            await cluster.ask(origin, cluster.request((4,), 2))

    simulate(Cluster(random.Random(1)), scenario, 3)


def test_repair_waiting_for_silent_nodes_does_not_delay_other_models() -> None:
    names = [ModelId(f"tiny/{index}") for index in range(8)]
    models = [model_card((MIB,), model_id=name) for name in names]

    async def scenario(cluster: Cluster) -> None:
        members = {node.node_id: node for node in cluster.nodes}
        both, planner = next(
            (pair, members[elect(pair[0], members)[0]])
            for pair in combinations(names, 2)
            if elect(pair[0], members)[0] == elect(pair[1], members)[0]
        )
        host = next(node for node in cluster.nodes if node is not planner)
        for name in both:
            await planner.services.planner.place(Place(name, WORKLOAD, Constraints(nodes=(host.node_id,))))
        await cluster.until(lambda: [each.state for each in host.instances()] == ["ready", "ready"])
        begun: set[ModelId] = set()

        async def repair(instance: Instance) -> None:
            begun.add(instance.placement.model_id)
            await trio.sleep_forever()

        planner.services.planner.repair = repair  # type: ignore[method-assign]
        for runner in cluster.fabric.runners_of(host.node_id):
            runner.die("killed by SIGKILL")
        await cluster.until(lambda: begun == set(both))

    simulate(Cluster(random.Random(1), others=models), scenario, 3)


@pytest.mark.ci
def test_dead_link_during_the_first_steps_is_detected_within_seconds() -> None:
    """No socket breaks, and the first stage waits 30 s for the first steps. But its agent's pings use the same link."""

    async def scenario(cluster: Cluster) -> None:
        origin, *holders = cluster.nodes[:4]
        among = Constraints(nodes=tuple(node.node_id for node in holders))
        await origin.services.placer.client.place(Place(cluster.model.model_id, WORKLOAD, among))
        times: list[float] = []

        def came(index: int) -> None:
            times.append(trio.current_time())
            if index == 0:
                first, middle, _ = origin.instances()[0].placement.node_ids
                cluster.network.cut([first], [middle])

        assert await cluster.ask(origin, cluster.request((1, 2), 9), came) == exact_answer((1, 2), 7, 9)
        assert max(after - before for before, after in pairwise(times)) < 5.0

    simulate(Cluster(random.Random(1), memory_bytes=NODE_BYTES), scenario, 6)


@pytest.mark.ci
def test_spare_runner_is_kept_for_a_failed_seat_during_its_backoff() -> None:
    async def scenario(cluster: Cluster) -> None:
        origin = cluster.nodes[0]
        await cluster.ask(origin, cluster.request((1, 2), 2))
        middle = origin.instances()[0].placement.node_ids[1]
        for _ in range(2):  # after the second failure there is a back-off of two seconds
            await cluster.until(lambda: len(cluster.fabric.processes_of(middle)) == 2, 30.0)
            (runner,) = cluster.fabric.runners_of(middle)
            (spare,) = [each for each in cluster.fabric.processes_of(middle) if each is not runner]
            runner.die("killed by SIGKILL")
            await cluster.until(lambda: bool(cluster.fabric.runners_of(middle)), 30.0)
            assert cluster.fabric.runners_of(middle) == [spare]

    simulate(Cluster(random.Random(1), memory_bytes=NODE_BYTES), scenario, 3)


@pytest.mark.ci
@pytest.mark.parametrize("lost", ["node", "runner"])
def test_load_in_progress_is_kept_when_another_seat_is_lost(lost: str) -> None:
    async def scenario(cluster: Cluster) -> None:
        members = {node.node_id: node for node in cluster.nodes}
        planner = members[elect(cluster.model.model_id, members)[0]]
        others = [node for node in cluster.nodes if node is not planner]
        among = Constraints(nodes=tuple(node.node_id for node in others[:3]))
        placed = await planner.services.placer.client.place(Place(cluster.model.model_id, WORKLOAD, among))
        await cluster.until(lambda: [now.progress > 0.3 for now in planner.instances()] == [True])
        first, middle, last = placed.placement.node_ids
        seated = [runner for node in (first, last) for runner in cluster.fabric.runners_of(node)]
        if lost == "node":
            cluster.kill(members[middle])
        else:
            cluster.fabric.runners_of(middle)[0].die("killed by SIGKILL")
        await cluster.until(lambda: [(now.epoch, now.state) for now in planner.instances()] == [(2, "ready")])
        after = planner.instances()[0].placement.node_ids
        assert (after[0], after[2]) == (first, last)
        assert [runner for node in (first, last) for runner in cluster.fabric.runners_of(node)] == seated

    cluster = Cluster(random.Random(1), memory_bytes=NODE_BYTES, speed=FakeSpeed(load_seconds=5.0))
    simulate(cluster, scenario, 6)


def test_a_runner_that_starts_slowly_on_an_overloaded_node_is_not_replaced() -> None:
    async def scenario(cluster: Cluster) -> None:
        (node,) = cluster.nodes
        await trio.sleep(1)
        await cluster.ask(node, cluster.request((1,), tokens=2, deadline_seconds=0))
        assert [each.epoch for each in node.instances()] == [1]

    speed = FakeSpeed(start_seconds=2 * PROCESS_SECONDS)
    cluster = Cluster(random.Random(1), model=SMALL_MODEL, speed=speed, settings={"spare_runner": False})
    simulate(cluster, scenario, 1)
