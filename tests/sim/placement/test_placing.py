"""Placing under difficulties: deletions, nodes without a connection, commits that fail.

These tests run whole agents with the exact engine on virtual time. `test_serving` has the normal cases.
"""

import random
from collections.abc import Awaitable, Callable
from dataclasses import replace
from types import SimpleNamespace
from typing import Any, Literal, cast

import pytest
import trio
import trio.testing

from meshinfer.base.errors import DeadlineExceeded, NoRoom, PeerLost, Refused
from meshinfer.base.ids import ModelId, NodeId, PlacementId, instance_id_for
from meshinfer.extras.simulator.cluster import WORKLOAD, Cluster, SimNode, with_mesh
from meshinfer.extras.simulator.exact_answers import exact_answer
from meshinfer.extras.simulator.witness import NODE_BYTES, SPEED
from meshinfer.node.election import elect
from meshinfer.node.instances import Instance
from meshinfer.placement.leasing import MAX_PLANNINGS
from meshinfer.placement.planner_client import PlannerClient
from meshinfer.placement.planner_service import PlannerService
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.sessions.service import Sessions
from meshinfer.topology.card import LAST_EPOCH
from meshinfer.topology.placement import Placement
from meshinfer.wire.codec import decode, encode
from meshinfer.wire.messages import COMMIT, LEASE, Deletion, Lease, LeaseAnswer, Place, SeatRef
from tests.sim import whole_agents


def simulate(scenario: Callable[[Cluster], Awaitable[None]], count: int) -> None:
    whole_agents.simulate(Cluster(random.Random(1)), scenario, count)


async def one_ready(cluster: Cluster) -> Instance:
    """Place an instance by a request, and return it once all nodes see it ready."""
    await cluster.ask(cluster.nodes[0], cluster.request((1,), tokens=2))
    await cluster.until(lambda: all([i.state for i in node.instances()] == ["ready"] for node in cluster.nodes))
    return cluster.nodes[0].instances()[0]


def holders_and_others(cluster: Cluster, instance: Instance) -> tuple[list[SimNode], list[SimNode]]:
    """The nodes with a seat of `instance`, in the order of the seats, and the other nodes."""
    by_id = {node.node_id: node for node in cluster.nodes}
    holders = [by_id[node_id] for node_id in instance.placement.node_ids]
    return holders, [node for node in cluster.nodes if node not in holders]


@pytest.mark.ci
@pytest.mark.parametrize("after_seconds", [0.0005, 0.002])
def test_node_leaves_even_if_its_instance_is_deleted_meanwhile(after_seconds: float) -> None:
    async def scenario(cluster: Cluster) -> None:
        instance = await one_ready(cluster)
        (leaver, *_), (other, *_) = holders_and_others(cluster, instance)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(leaver.services.leave, "node left")
            await trio.sleep(after_seconds)
            await other.services.placer.client.delete(instance.instance_id)
        assert leaver.services.this_node.own_card().seats == ()
        assert cluster.fabric.runners_of(leaver.node_id) == []

    simulate(scenario, 4)


def test_request_after_a_deletion_does_not_get_the_deleted_instance() -> None:
    async def scenario(cluster: Cluster) -> None:
        instance = await one_ready(cluster)
        _, (planner, *_) = holders_and_others(cluster, instance)
        await planner.services.seats.delete(Deletion(instance.instance_id, instance.epoch))
        assert planner.instances() == (instance,), "the nodes of its seats do not know of the deletion yet"
        ask = Place(cluster.model.model_id, WORKLOAD, Constraints(), instance.placement)
        placed = await planner.services.planner.place(ask)
        assert (placed.instance_id, placed.placement) == (instance.instance_id, instance.placement)
        assert placed.epoch > instance.epoch
        await cluster.until(lambda: [(i.epoch, i.state) for i in planner.instances()] == [(placed.epoch, "ready")])

    simulate(scenario, 4)


@pytest.mark.ci
def test_request_uses_the_instance_with_enough_context_before_and_after_a_repair() -> None:
    async def scenario(cluster: Cluster) -> None:
        origin, small, large = cluster.nodes[0], Workload(64, 1), Workload(256, 1)
        for count, workload in enumerate((small, large), start=1):
            await origin.services.placer.client.place(Place(cluster.model.model_id, workload, Constraints()))
            await cluster.until(lambda count=count: [i.state for i in origin.instances()] == ["ready"] * count)
        (fits,) = (i for i in origin.instances() if i.placement.context_tokens == 256)
        assert fits.instance_id > min(i.instance_id for i in origin.instances()), "by id, the other one would be used"

        def on_token(index: int) -> None:
            if index == 40:
                victim = next(node for node in fits.placement.node_ids if node != origin.node_id)
                cluster.kill(cluster.node_of(victim))

        request = cluster.request((1, 2), 150, workload=large)
        assert await cluster.ask(origin, request, on_token) == exact_answer((1, 2), 7, 150)

    whole_agents.simulate(Cluster(random.Random(1), memory_bytes=NODE_BYTES, speed=SPEED), scenario, 9)


async def delete_and_restart_planner(cluster: Cluster) -> tuple[Instance, SimNode]:
    """Returns the deleted instance, and a node that remembers the deletion. The planner has forgotten all epochs."""
    instance = await one_ready(cluster)
    await cluster.nodes[0].services.placer.client.delete(instance.instance_id)
    await cluster.until(lambda: all(node.instances() == () for node in cluster.nodes))
    first = elect(cluster.model.model_id, [node.node_id for node in cluster.nodes])[0]
    planner = next(node for node in cluster.nodes if node.node_id == first)
    cluster.kill(planner)
    await cluster.restart(planner)
    await cluster.settle(cluster.live())
    return instance, next(node for node in cluster.live() if node.node_id != first)


def test_restarted_planner_places_on_itself_above_a_deletion() -> None:
    async def scenario(cluster: Cluster) -> None:
        _, origin = await delete_and_restart_planner(cluster)
        ask = Place(cluster.model.model_id, WORKLOAD, Constraints(exclude=(origin.node_id,)))
        placed = await origin.services.placer.client.place(ask)  # no lease tells the planner of the deletion
        assert not origin.services.planner.known.is_deleted(placed)

    whole_agents.simulate(Cluster(random.Random(1), memory_bytes=4 * NODE_BYTES), scenario, 2)


def test_planner_unaware_of_a_deletion_places_at_the_first_request() -> None:
    async def scenario(cluster: Cluster) -> None:
        instance, other = await delete_and_restart_planner(cluster)
        placed = await other.services.placer.client.place(Place(cluster.model.model_id, WORKLOAD, Constraints()))
        assert placed.epoch > instance.epoch + 1, "above the deletion"
        await cluster.until(lambda: [i.state for i in other.instances()] == ["ready"])

    simulate(scenario, 4)


@pytest.mark.ci
def test_encoded_activations_serve_ordinary_requests_and_survive_a_repair() -> None:
    async def scenario(cluster: Cluster) -> None:
        origin = cluster.nodes[0]

        async def place(encoding: Literal["", "int8", "exact"]) -> Placement:
            ask = Place(cluster.model.model_id, WORKLOAD, Constraints(activations=encoding))
            return (await origin.services.placer.client.place(ask)).placement

        placement = await place("int8")
        assert placement.activations == "int8"
        await cluster.until(lambda: [i.state for i in origin.instances()] == ["ready"])
        assert await place("") == placement

        def on_token(index: int) -> None:
            if index == 20:
                victim = next(node for node in placement.node_ids if node != origin.node_id)
                cluster.kill(cluster.node_of(victim))

        assert await cluster.ask(origin, cluster.request((1, 2), 60), on_token) == exact_answer((1, 2), 7, 60)
        (repaired,) = origin.instances()
        assert repaired.placement != placement
        assert repaired.placement.activations == "int8"
        assert (await place("exact")).activations == "exact"

    simulate(scenario, 8)


@pytest.mark.ci
def test_placing_in_a_large_mesh_needs_no_existing_connections() -> None:
    async def scenario(cluster: Cluster) -> None:
        node = min(cluster.nodes, key=lambda node: len(node.transport.peers()))
        near = node.transport.peers() | {node.node_id}
        assert len(near) < len(cluster.nodes) - 1, "the test needs nodes without a connection"
        far = Constraints(exclude=tuple(sorted(near)))
        placed = await node.services.planner.place(Place(cluster.model.model_id, WORKLOAD, far))
        assert near.isdisjoint(placed.placement.node_ids)
        await cluster.until(lambda: [i.state for i in node.instances()] == ["ready"])
        assert len(await cluster.ask(node, cluster.request((1,), tokens=3))) == 3
        near = node.transport.peers()
        freed, unconfirmed = await node.services.placer.client.delete(placed.instance_id)
        assert (set(freed), unconfirmed) == (set(placed.placement.node_ids), ())
        planner = elect(cluster.model.model_id, [each.node_id for each in cluster.nodes])[0]
        assert node.transport.peers() <= near | {planner}, "a deletion must not connect to uninvolved nodes"

    simulate(scenario, 20)


def test_silent_nodes_are_left_out_and_named_in_the_error() -> None:
    async def scenario(cluster: Cluster) -> None:
        node = cluster.nodes[0]
        asked: list[NodeId] = []

        async def silent(peer: NodeId, *_: object) -> bytes:
            asked.append(peer)
            await trio.lowlevel.checkpoint()
            raise PeerLost(f"not connected to {peer}")

        # Any two nodes can hold the model, so there is always another plan.
        planner = PlannerService(with_mesh(node.services.this_node, call=silent), node.services.seats)
        with pytest.raises(NoRoom, match=r"the nodes do not accept their layers: .*not connected to"):
            await planner.place(Place(cluster.model.model_id, WORKLOAD, Constraints(exclude=(node.node_id,))))
        assert len(asked) <= MAX_PLANNINGS * 2
        few = Constraints(nodes=tuple(other.node_id for other in cluster.nodes[1:3]))
        with pytest.raises(NoRoom, match="do not answer: node1, node2"):
            await planner.place(Place(cluster.model.model_id, WORKLOAD, few))

    simulate(scenario, 12)


@pytest.mark.ci
@pytest.mark.parametrize("planner_holds", [True, False])
def test_instance_replaced_by_a_failed_commit_is_not_returned(planner_holds: bool) -> None:
    async def scenario(cluster: Cluster) -> None:
        instance = await one_ready(cluster)
        (first, far), (other,) = holders_and_others(cluster, instance)

        async def lapsed(_peer: NodeId, _payload: bytes) -> bytes:
            await trio.lowlevel.checkpoint()
            raise Refused("nothing is leased here")

        other.transport.serve(COMMIT, lapsed)
        planner = first if planner_holds else far
        ask = Place(cluster.model.model_id, WORKLOAD, Constraints(), None, (far.node_id,))
        with pytest.raises(NoRoom, match="nothing is leased here"):
            await planner.services.planner.place(ask)

    simulate(scenario, 3)


def test_silent_node_is_asked_once_even_if_another_reports_a_stale_epoch() -> None:
    async def scenario(cluster: Cluster) -> None:
        node, silent, *_ = cluster.nodes
        epochs: list[tuple[NodeId, int]] = []

        async def call(peer: NodeId, method: str, payload: bytes, timeout_seconds: float) -> bytes:
            if method != LEASE:
                return await node.services.this_node.mesh.call(peer, method, payload, timeout_seconds)
            epochs.append((peer, decode(Lease, payload).epoch))
            await trio.lowlevel.checkpoint()
            if peer == silent.node_id:
                raise DeadlineExceeded("no answer")
            return encode(LeaseAnswer(granted=False, newest_epoch=9, why="stale"))

        planner = PlannerService(with_mesh(node.services.this_node, call=call), node.services.seats)
        others = Constraints(exclude=(node.node_id,))
        with pytest.raises(NoRoom, match="do not answer: node1"):
            await planner.place(Place(cluster.model.model_id, WORKLOAD, others))
        assert sorted(epochs) == [("node1", 1), ("node2", 1)]

    simulate(scenario, 3)


def test_instance_deleted_right_after_its_placing_is_placed_again() -> None:
    async def scenario(cluster: Cluster) -> None:
        node = cluster.nodes[0]
        instance_id = instance_id_for(cluster.model.model_id, 0)
        ask = Place(cluster.model.model_id, WORKLOAD, Constraints(exclude=(node.node_id,)))
        for other in cluster.nodes[1:]:  # they have seen epochs that the planner does not know
            await other.services.seats.release(SeatRef(instance_id, 5, PlacementId("c" * 16)))
        placed = await node.services.planner.place(ask)
        assert placed.epoch == 6
        for each in cluster.nodes:  # deleted by a node whose view still shows an old epoch
            await each.services.seats.delete(Deletion(instance_id, 3))
        assert await cluster.ask(node, cluster.request((5,), 3)) == exact_answer((5,), 7, 3)
        assert [i.epoch > placed.epoch for i in node.instances()] == [True]

    simulate(scenario, 3)


@pytest.mark.ci
@pytest.mark.parametrize("deleting", [0, 1, 2])
def test_deletion_ends_the_answers_of_an_instance(deleting: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        instance = await one_ready(cluster)
        node = cluster.nodes[deleting]
        begun = trio.Event()

        async def ask() -> None:
            request = cluster.request((1,), tokens=200)
            with pytest.raises(Refused, match="was unloaded"):
                await cluster.ask(cluster.nodes[0], request, lambda _: begun.set())

        async with trio.open_nursery() as nursery:
            nursery.start_soon(ask)
            await begun.wait()
            await node.services.placer.client.delete(instance.instance_id)
        await trio.sleep(10)
        assert all(each.instances() == () for each in cluster.nodes), "nothing places it again"
        assert len(await cluster.ask(node, cluster.request((1,), tokens=2))) == 2, "but a new request does"

    simulate(scenario, 3)


def test_deletion_ends_the_requests_that_wait_for_an_instance() -> None:
    async def scenario(cluster: Cluster) -> None:
        async def ask(origin: SimNode) -> None:
            with pytest.raises(Refused, match="was unloaded"):
                await cluster.ask(origin, cluster.request((1,), tokens=5))

        async with trio.open_nursery() as nursery:
            for origin in cluster.nodes:
                nursery.start_soon(ask, origin)
            await cluster.until(lambda: all([i.state for i in n.instances()] == ["loading"] for n in cluster.nodes))
            node = cluster.nodes[0]
            await node.services.placer.client.delete(node.instances()[0].instance_id)
        await trio.sleep(10)
        assert all(each.instances() == () for each in cluster.nodes)

    simulate(scenario, 3)


@pytest.mark.ci
@pytest.mark.parametrize("is_shown", [True, False])
def test_instance_without_epochs_left_is_replaced_by_another_replica(is_shown: bool) -> None:
    async def scenario(cluster: Cluster) -> None:
        before = await one_ready(cluster)
        planner = elect(cluster.model.model_id, [node.node_id for node in cluster.nodes])[0]
        index, holder = next(
            (index, node)
            for index, node in enumerate(holders_and_others(cluster, before)[0])
            if node.node_id != planner
        )
        seats = holder.services.seats
        if is_shown:
            ask = Lease(before.instance_id, LAST_EPOCH, before.placement, index, 1, LAST_EPOCH)
            assert (await seats.lease(ask, holder.node_id)).granted
            await seats.commit(SeatRef(before.instance_id, LAST_EPOCH, before.placement.placement_id))
        else:  # only that node knows of the epoch
            await seats.release(SeatRef(before.instance_id, LAST_EPOCH, before.placement.placement_id))
            for runner in cluster.fabric.runners_of(holder.node_id):
                runner.die("killed by SIGKILL")
        epochs: list[int] = []

        def record_epochs(node: SimNode) -> None:
            real_lease = node.services.seats.lease

            async def lease(ask: Lease, planner: NodeId) -> LeaseAnswer:
                epochs.append(ask.epoch)
                return await real_lease(ask, planner)

            node.services.seats.lease = lease  # type: ignore[method-assign]

        for node in cluster.nodes:
            record_epochs(node)
        await cluster.until(lambda: all(before not in node.instances() for node in cluster.nodes))
        for node in cluster.nodes:
            assert await cluster.ask(node, cluster.request((5,), 3)) == exact_answer((5,), 7, 3)
            ready = [now.instance_id for now in node.instances() if now.state == "ready"]
            assert ready == [instance_id_for(cluster.model.model_id, 1)]
        assert max(epochs) <= LAST_EPOCH, "no message can carry a higher epoch"

    simulate(scenario, 3)


def test_deletion_known_only_to_the_planner_ends_its_placing() -> None:
    async def scenario(cluster: Cluster) -> None:
        node = cluster.nodes[0]
        instance_id = instance_id_for(cluster.model.model_id, 0)

        async def call(peer: NodeId, method: str, payload: bytes, timeout_seconds: float) -> bytes:
            if method == COMMIT:
                await node.services.seats.delete(Deletion(instance_id, 1))
            return await node.services.this_node.mesh.call(peer, method, payload, timeout_seconds)

        planner = PlannerService(with_mesh(node.services.this_node, call=call), node.services.seats)
        with pytest.raises(Refused, match="was deleted while"):
            await planner.place(Place(cluster.model.model_id, WORKLOAD, Constraints(exclude=(node.node_id,))))
        assert [each.services.this_node.own_card().seats for each in cluster.nodes] == [(), (), ()]

    simulate(scenario, 3)


def test_unreachable_planner_is_skipped_without_a_call() -> None:
    async def scenario(cluster: Cluster) -> None:
        order = elect(cluster.model.model_id, [each.node_id for each in cluster.nodes])
        node = next(each for each in cluster.nodes if each.node_id == order[2])
        asked: list[NodeId] = []

        async def call(peer: NodeId, method: str, payload: bytes, timeout_seconds: float) -> bytes:
            asked.append(peer)
            return await node.services.this_node.mesh.call(peer, method, payload, timeout_seconds)

        this_node = with_mesh(node.services.this_node, call=call, out_of_reach=lambda: frozenset({order[0]}))
        await PlannerClient(this_node, node.services.planner).place(
            Place(cluster.model.model_id, WORKLOAD, Constraints())
        )
        assert asked == [order[1]]

    simulate(scenario, 3)


def test_answer_waiting_for_memory_uses_a_node_that_is_reachable_again() -> None:
    async def scenario(cluster: Cluster) -> None:
        node, far, _ = cluster.nodes
        out_of_reach = frozenset({far.node_id})
        avoided: list[frozenset[NodeId]] = []

        async def ready_instance(
            model_id: ModelId, workload: Workload, waiting: Any, avoid: frozenset[NodeId], *more: Any
        ) -> Instance:
            """First a neighbour is lost, then there is no memory without it, then it is reachable again."""
            nonlocal out_of_reach
            avoided.append(avoid)
            if len(avoided) == 1:
                raise PeerLost("a channel broke")
            if len(avoided) == 2:
                out_of_reach = frozenset[NodeId]()
                raise NoRoom("without it")
            return await node.services.placer.loader.ready_instance(model_id, workload, waiting, avoid, *more)

        placer = node.services.placer._replace(loader=cast("Any", SimpleNamespace(ready_instance=ready_instance)))
        this_node = with_mesh(node.services.this_node, out_of_reach=lambda: out_of_reach)
        sessions = Sessions(this_node, placer, node.services.channels)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(sessions.run)
            interrupted = replace(node, services=node.services._replace(sessions=sessions))
            await trio.testing.wait_all_tasks_blocked()
            assert len(await cluster.ask(interrupted, cluster.request((1,), tokens=3))) == 3
            nursery.cancel_scope.cancel()
        assert avoided == [frozenset(), frozenset({far.node_id}), frozenset()]

    simulate(scenario, 3)


def test_refused_replacement_leaves_the_running_placement_alone() -> None:
    async def scenario(cluster: Cluster) -> None:
        before = await one_ready(cluster)
        origin, runners = (
            cluster.nodes[0],
            {node.name: cluster.fabric.runners_of(node.node_id) for node in cluster.nodes},
        )
        too_much = Workload(WORKLOAD.context_tokens, 4096)
        far = replace(before.placement, concurrency=4096)
        for wish in (
            Place(cluster.model.model_id, too_much, Constraints(), replaces=True),
            Place(cluster.model.model_id, WORKLOAD, Constraints(), far, replaces=True),
        ):
            with pytest.raises(NoRoom):
                await origin.services.placer.client.place(wish)
        await trio.sleep(5.0)
        assert [(each.epoch, each.state) for each in origin.instances()] == [(before.epoch, "ready")]
        assert {node.name: cluster.fabric.runners_of(node.node_id) for node in cluster.nodes} == runners

    simulate(scenario, 2)


def test_a_replacement_can_reserve_less() -> None:
    async def scenario(cluster: Cluster) -> None:
        await one_ready(cluster)
        services, model = cluster.nodes[0].services, cluster.model.model_id
        less = replace(WORKLOAD, context_tokens=WORKLOAD.context_tokens // 2)
        preview = await services.planner.previews.preview(model, less, Constraints(), replaces=True)
        placed = await services.placer.client.place(Place(model, less, Constraints(), replaces=True))
        assert preview.plans[0].placement.context_tokens == placed.placement.context_tokens == less.context_tokens

    simulate(scenario, 3)


@pytest.mark.ci
def test_replacement_uses_the_memory_of_all_running_instances_and_answers_go_on() -> None:
    async def scenario(cluster: Cluster) -> None:
        before = await one_ready(cluster)
        origin = cluster.nodes[0]
        _, others = holders_and_others(cluster, before)
        others_only = Constraints(nodes=tuple(node.node_id for node in others))
        await origin.services.placer.client.place(Place(cluster.model.model_id, WORKLOAD, others_only))
        await cluster.until(lambda: [each.state for each in origin.instances()] == ["ready", "ready"])
        wish = Place(cluster.model.model_id, replace(WORKLOAD, concurrency=3), Constraints(), replaces=True)
        placed: list[Placement] = []

        async def change() -> None:
            placed.append((await origin.services.placer.client.place(wish)).placement)

        async with trio.open_nursery() as nursery:

            def on_token(index: int) -> None:
                if index == 10:
                    nursery.start_soon(change)

            assert await cluster.ask(origin, cluster.request((1, 2), 60), on_token) == exact_answer((1, 2), 7, 60)
        await cluster.until(
            lambda: [(each.placement, each.state) for each in origin.instances()] == [(placed[0], "ready")]
        )
        assert placed[0].concurrency == 3

    simulate(scenario, 4)
