"""A leaving node accepts nothing new, hands its seats over, and completes the answers of its own clients.

These tests run whole agents with the exact engine on virtual time. The end-to-end tests cover signals.
"""

import math
import random
import re
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from itertools import pairwise

import pytest
import trio
import trio.testing

from meshinfer.base.errors import NodeLeaving, NoRoom, PeerLost
from meshinfer.base.ids import NodeId
from meshinfer.extras.simulator.cluster import WORKLOAD, Cluster, SimNode
from meshinfer.extras.simulator.exact_answers import exact_answer
from meshinfer.extras.simulator.witness import NODE_BYTES, SPEED
from meshinfer.node.election import elect
from meshinfer.node.instances import AHEAD
from meshinfer.planning.workload import Constraints
from meshinfer.seats.epochs import DELETED_SECONDS
from meshinfer.wire.codec import encode
from meshinfer.wire.messages import LEASE, PLACE, Lease, LeaseAnswer, Place, Placed
from tests.sim.whole_agents import cluster_of_small_model, simulate, three_of

pytestmark = pytest.mark.ci

Clock = trio.testing.MockClock
SLOW = replace(SPEED, load_seconds=2.0)
"""Loads are long enough to be recognised in a pause."""
TOKENS = 100
"""Length of the answers: some seconds."""


async def place_on(cluster: Cluster, through: SimNode, holders: Sequence[SimNode]) -> Placed:
    only = Constraints(nodes=tuple(node.node_id for node in holders))
    return await through.services.placer.client.place(Place(cluster.model.model_id, WORKLOAD, only))


async def leave(node: SimNode) -> None:
    """Leave as the agent does before its process ends."""
    await node.services.leave("node left")
    await node.mesh.leave()


async def leave_for_good(cluster: Cluster, node: SimNode, begun: trio.Event, after_seconds: float) -> None:
    """Leave `after_seconds` after `begun`, and end the process."""
    await begun.wait()
    await trio.sleep(after_seconds)
    await leave(node)
    cluster.kill(node)


@asynccontextmanager
async def leaving(cluster: Cluster, leaver: SimNode, holders: Sequence[SimNode]) -> AsyncGenerator[SimNode]:
    """Run the body while `leaver` drains, which lasts because one of its own clients is receiving an answer.

    Afterwards the answer is complete and the node has left.
    """
    others = [node for node in cluster.nodes if node is not leaver]
    begun, answers = trio.Event(), list[tuple[int, ...]]()
    placed = await place_on(cluster, leaver, holders)
    assert set(placed.placement.node_ids) == {node.node_id for node in holders}

    async def own_client() -> None:
        request = cluster.request((5,), TOKENS)
        answers.append(await cluster.ask(leaver, request, lambda _: begun.set()))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(own_client)
        await begun.wait()
        nursery.start_soon(leave, leaver)
        await cluster.until(
            lambda: all(leaver.node_id not in node.services.this_node.staying() for node in cluster.nodes)
        )
        assert all(leaver.node_id in node.sees() for node in others), "it is still a member"
        yield leaver
        assert not answers, "the body must end while the node is draining"
    assert answers == [exact_answer((5,), 7, TOKENS)]
    await cluster.until(lambda: all(leaver.node_id not in node.sees() for node in cluster.live() if node is not leaver))
    assert cluster.fabric.runners_of(leaver.node_id) == []


async def test_leaving_node_refuses_requests_seats_and_planning(autojump_clock: Clock) -> None:
    async with three_of(5) as cluster:
        other = cluster.nodes[0]
        async with leaving(cluster, cluster.nodes[3], cluster.nodes[:3]) as leaver:
            assert (await leaver.services.sessions.ready())[0] is False
            with pytest.raises(NodeLeaving, match="Try again at another node"):
                await cluster.ask(leaver, cluster.request((1,), 2))
            place = Place(cluster.model.model_id, WORKLOAD, Constraints(nodes=(leaver.node_id,)))
            with pytest.raises(NoRoom, match="leaving the mesh"):
                await other.services.placer.client.place(place)
            # A node that has not seen its card yet gets an error from the leaving node itself.
            with pytest.raises(PeerLost, match="about to leave"):
                await other.services.this_node.mesh.call(leaver.node_id, PLACE, encode(place), 5.0)
            (instance,) = other.instances()
            lease = Lease(instance.instance_id, 9, instance.placement, 0, 1)
            with pytest.raises(PeerLost, match="about to leave"):
                await other.services.this_node.mesh.call(leaver.node_id, LEASE, encode(lease), 5.0)


async def test_answer_not_complete_in_time_ends_with_an_error(autojump_clock: Clock) -> None:
    async with three_of(5, replace(SPEED, step_seconds=0.1)) as cluster:
        leaver = cluster.nodes[0]
        await place_on(cluster, leaver, cluster.nodes[:3])
        begun = trio.Event()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(leave_for_good, cluster, leaver, begun, 0.0)
            with pytest.raises(NodeLeaving, match=r"not complete .* Try again at another node"):
                await cluster.ask(leaver, cluster.request((5,), TOKENS), lambda _: begun.set())


@pytest.mark.parametrize("asks_itself", [False, True])
async def test_node_on_short_notice_leaves_in_time(asks_itself: bool, autojump_clock: Clock) -> None:
    """Its own client gets an error that says why. The answer of another node continues."""
    async with three_of(5, replace(SPEED, load_seconds=10.0, step_seconds=0.1)) as cluster:
        leaver = cluster.nodes[1]
        origin = leaver if asks_itself else cluster.nodes[0]
        await place_on(cluster, origin, cluster.nodes[:3])
        begun = trio.Event()

        async def leave_on_short_notice() -> None:
            await begun.wait()
            with trio.fail_after(4.0):
                await leaver.services.leave("node left", trio.move_on_after(2.5))
                await leaver.mesh.leave()
            assert cluster.fabric.runners_of(leaver.node_id) == []
            cluster.kill(leaver)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(leave_on_short_notice)
            asking = cluster.ask(origin, cluster.request((5,), 30), lambda _: begun.set())
            if asks_itself:
                with pytest.raises(NodeLeaving, match="Try again at another node"):
                    await asking
            else:
                assert await asking == exact_answer((5,), 7, 30)


async def test_answer_delayed_by_the_hand_over_gets_time_to_complete(autojump_clock: Clock) -> None:
    """The load takes so long that the next epoch starts before it is done, and the answer pauses until then."""
    async with three_of(5, replace(SPEED, load_seconds=18.0, step_seconds=0.06)) as cluster:
        origin = cluster.nodes[0]
        await place_on(cluster, origin, cluster.nodes[:3])
        begun = trio.Event()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(leave_for_good, cluster, origin, begun, 0.0)
            answer = await cluster.ask(origin, cluster.request((5,), TOKENS), lambda _: begun.set())
        assert answer == exact_answer((5,), 7, TOKENS)


@pytest.mark.parametrize("seat", [0, 1, 2])
async def test_node_whose_seat_cannot_be_moved_waits_for_answers(seat: int, autojump_clock: Clock) -> None:
    async with three_of(3) as cluster:
        placed = await place_on(cluster, cluster.nodes[0], cluster.nodes)
        leaver = next(node for node in cluster.nodes if node.node_id == placed.placement.node_ids[seat])
        origin = next(node for node in cluster.nodes if node is not leaver)
        begun = trio.Event()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(leave_for_good, cluster, leaver, begun, 0.0)
            answer = await cluster.ask(origin, cluster.request((5,), TOKENS), lambda _: begun.set())
        assert answer == exact_answer((5,), 7, TOKENS)


async def test_node_whose_seat_cannot_be_moved_does_not_wait_for_long_answers(autojump_clock: Clock) -> None:
    async with three_of(3, replace(SPEED, step_seconds=0.1), node_wait_seconds=25) as cluster:
        origin, leaver, _ = cluster.nodes
        await place_on(cluster, origin, cluster.nodes)
        begun = trio.Event()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(leave_for_good, cluster, leaver, begun, 0.0)
            with pytest.raises(NoRoom):  # no other node has memory for the seat
                await cluster.ask(origin, cluster.request((5,), TOKENS), lambda _: begun.set())
        assert cluster.live() == [node for node in cluster.nodes if node is not leaver]


async def test_failed_hand_over_is_logged_with_the_numbers(
    autojump_clock: Clock, caplog: pytest.LogCaptureFixture
) -> None:
    async with three_of(3) as cluster:
        await place_on(cluster, cluster.nodes[0], cluster.nodes)
        await leave(cluster.nodes[1])
    (line,) = [record.getMessage() for record in caplog.records if "could not hand over" in record.getMessage()]
    assert cluster.model.model_id in line
    assert re.search(r"needs [\d.]+ MiB in all .*; the mesh has 60.0 MiB free: node0 30.0 MiB, node2 30.0 MiB", line)


@pytest.mark.parametrize("is_planner", [True, False])
def test_earlier_unloading_prevents_no_later_answer_or_hand_over(
    is_planner: bool, caplog: pytest.LogCaptureFixture
) -> None:
    """The node that asks, and then takes the layers, remembers the unloading. The one that leaves was restarted."""

    async def scenario(cluster: Cluster) -> None:
        order = elect(cluster.model.model_id, [node.node_id for node in cluster.nodes])
        taker, leaver = sorted(cluster.nodes, key=lambda node: order.index(node.node_id), reverse=is_planner)
        for _ in range(2):
            placed = await place_on(cluster, taker, [leaver])
            await cluster.until(lambda: bool(taker.instances()))
            await taker.services.placer.client.delete(placed.instance_id)
        cluster.kill(leaver)
        leaver = await cluster.restart(leaver)
        await cluster.settle(cluster.live())
        await trio.sleep(DELETED_SECONDS)
        await place_on(cluster, leaver, [leaver])
        assert await cluster.ask(taker, cluster.request((1,), 3)) == exact_answer((1,), 7, 3)
        await leave(leaver)
        cluster.kill(leaver)
        assert [instance.state for instance in taker.instances()] == ["ready"], "without a repair"

    simulate(cluster_of_small_model(), scenario, 2)
    assert "could not hand over" not in caplog.text


async def test_last_node_logs_that_there_is_no_other_node(
    autojump_clock: Clock, caplog: pytest.LogCaptureFixture
) -> None:
    async with Cluster(random.Random(1), memory_bytes=3 * NODE_BYTES).running(1) as cluster:
        (alone,) = cluster.nodes
        await place_on(cluster, alone, [alone])
        await leave(alone)
    assert re.search("could not hand over the layers of .*: there is no other node", caplog.text)


async def test_leaving_node_is_not_elected_as_planner(autojump_clock: Clock) -> None:
    async with three_of(5) as cluster:
        ids = [node.node_id for node in cluster.nodes]
        first = ids.index(elect(cluster.model.model_id, ids)[0])
        victim, *others = [node for node in cluster.nodes if node is not cluster.nodes[first]]
        async with leaving(cluster, cluster.nodes[first], [victim, *others[:2]]):
            cluster.kill(victim)
            await cluster.until(lambda: is_whole_again(others[-1]))


async def test_repair_leaves_out_the_leaving_node(autojump_clock: Clock) -> None:
    async with three_of(6) as cluster:
        origin, leaver, victim, *_ = cluster.nodes
        async with leaving(cluster, leaver, [origin, leaver, victim]):
            cluster.kill(victim)
            await cluster.until(lambda: is_whole_again(origin))
            assert leaver.node_id not in origin.instances()[0].placement.node_ids


async def test_layers_are_loaded_elsewhere_before_the_next_epoch_starts(autojump_clock: Clock) -> None:
    pause = await longest_pause("leaves")
    assert pause < 1.0 < SLOW.load_seconds, "the pause has no load in it; one stage reads the prompt again"


async def test_node_killed_during_its_hand_over_causes_a_shorter_pause(autojump_clock: Clock) -> None:
    killed = await longest_pause("is killed")
    both = await longest_pause("leaves and is killed")
    assert both < killed, "the repair takes over what has been loaded by then"


async def test_every_try_of_a_hand_over_names_the_same_first_epoch(
    autojump_clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    asked: list[Lease] = []

    def refuses_the_first(node: SimNode) -> Callable[[Lease, NodeId], Awaitable[LeaseAnswer]]:
        lease = node.services.seats.lease

        async def ahead(ask: Lease, planner: NodeId) -> LeaseAnswer:
            if ask.epoch == AHEAD:
                asked.append(ask)
                if len(asked) == 1:
                    return LeaseAnswer(granted=False, why="no memory is free")
            return await lease(ask, planner)

        return ahead

    async with three_of(6) as cluster:
        origin, *holders = cluster.nodes[:4]
        placed = await place_on(cluster, origin, holders)
        await cluster.until(lambda: [instance.state for instance in origin.instances()] == ["ready"])
        for node in cluster.nodes:
            monkeypatch.setattr(node.services.seats, "lease", refuses_the_first(node))
        with holders[1].clocks.worn():
            await holders[1].services.leave("node left")
        assert len(asked) > 1
        assert {ask.begun_epoch for ask in asked} == {placed.epoch + 1}


@pytest.mark.slow
async def test_answer_continues_when_all_nodes_of_an_instance_leave_in_turn(autojump_clock: Clock) -> None:
    """Each leaves before its layers are loaded elsewhere. In the end, only the seats loaded ahead are left."""
    async with three_of(7, SLOW) as cluster:
        origin, *holders = cluster.nodes[:4]
        await place_on(cluster, origin, holders)
        begun = trio.Event()

        async with trio.open_nursery() as nursery:
            for index, node in enumerate(holders):
                nursery.start_soon(leave_for_good, cluster, node, begun, SLOW.load_seconds / 2 * index)
            answer = await cluster.ask(origin, cluster.request((5,), TOKENS), lambda _: begun.set())
        assert answer == exact_answer((5,), 7, TOKENS)
        assert await cluster.ask(origin, cluster.request((1,), 3)) == exact_answer((1,), 7, 3)


@pytest.mark.parametrize(("apart_seconds", "hand_overs"), [pytest.param(0.0, 1, marks=pytest.mark.slow), (0.4, 2)])
async def test_nodes_that_leave_together_do_not_undo_each_others_hand_over(
    apart_seconds: float, hand_overs: int, autojump_clock: Clock
) -> None:
    """They leave at the same moment, or the third leaves while the seats of the others are being loaded elsewhere."""
    async with three_of(7, SLOW) as cluster:
        origin, *holders = cluster.nodes[:4]
        await place_on(cluster, origin, holders)
        times: list[float] = []
        token = trio.Event()

        def came(index: int) -> None:
            times.append(trio.current_time())
            if index == 5:
                token.set()

        async with trio.open_nursery() as nursery:
            for index, node in enumerate(holders):
                nursery.start_soon(leave_for_good, cluster, node, token, apart_seconds * index)
            answer = await cluster.ask(origin, cluster.request((1, 2), 2 * TOKENS), came)
        assert answer == exact_answer((1, 2), 7, 2 * TOKENS)
        pauses = [after - before for before, after in pairwise(times)]
        assert max(pauses) < SLOW.load_seconds, "no pause has a load in it: all seats were loaded ahead"
        assert len([pause for pause in pauses if pause > 0.2]) == hand_overs


async def longest_pause(how: str) -> float:
    """The longest pause of an answer while the node of the middle stage goes; its client is at another node."""
    times: list[float] = []
    async with three_of(6, SLOW) as cluster:
        origin, first, leaver, last, *_ = cluster.nodes
        await place_on(cluster, origin, (first, leaver, last))
        await cluster.ask(origin, cluster.request((1,), 2))
        token = trio.Event()

        def came(index: int) -> None:
            times.append(trio.current_time())
            if index == 20:
                token.set()

        async def go() -> None:
            await token.wait()
            with trio.move_on_after(SLOW.load_seconds / 2 if how == "leaves and is killed" else math.inf):
                if how != "is killed":
                    await leave(leaver)
            cluster.kill(leaver)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(go)
            answer = await cluster.ask(origin, cluster.request((1, 2), TOKENS), came)
        assert answer == exact_answer((1, 2), 7, TOKENS)
    return max(after - before for before, after in pairwise(times))


def is_whole_again(node: SimNode) -> bool:
    """Whether `node` sees the instance ready in a later epoch."""
    return [(instance.state, instance.epoch > 1) for instance in node.instances()] == [("ready", True)]


@pytest.mark.parametrize("loading", [False, True], ids=["ready", "loading"])
async def test_cancelled_agent_ends_its_runners(autojump_clock: Clock, loading: bool) -> None:
    """The agent ends without leaving, for example after an internal error."""
    async with three_of(3, replace(SPEED, load_seconds=30.0) if loading else SPEED) as cluster:
        if loading:
            with trio.move_on_after(3.0):
                await cluster.ask(cluster.nodes[0], cluster.request((1,), 3))
        else:
            await cluster.ask(cluster.nodes[0], cluster.request((1,), 3))
            await trio.sleep(10.0)  # until the spare runners have started
        runners = [one for node in cluster.nodes for one in cluster.fabric.processes_of(node.node_id)]
        assert len(runners) == (3 if loading else 6)
    assert [runner.dead for runner in runners] == ["stopped"] * len(runners)
