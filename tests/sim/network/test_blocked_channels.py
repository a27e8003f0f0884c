"""Paths that work for agents but not for the channels of runners: other nodes take the seats, if there are any."""

from __future__ import annotations

from collections.abc import Callable

import pytest
import trio

from meshinfer.base.errors import NoRoom
from meshinfer.base.ids import NodeId
from meshinfer.extras.simulator.cluster import Cluster, SimNode
from meshinfer.extras.simulator.engine import DIAL_SECONDS
from meshinfer.extras.simulator.exact_answers import exact_answer
from meshinfer.node.blocked_paths import BLOCKED_SECONDS
from meshinfer.placement.leasing import NEWS_SECONDS
from tests import slow_except
from tests.sim.whole_agents import three_of

pytestmark = pytest.mark.ci

PROMPT, TOKENS = (1, 2, 3), 60


def holders(origin: SimNode) -> tuple[NodeId, ...]:
    (instance,) = origin.instances()
    return instance.placement.node_ids


async def ask(cluster: Cluster, origin: SimNode, on_token: Callable[[int], None] | None = None) -> float:
    """Request an answer, check it, and return its longest pause."""
    last, longest = trio.current_time(), 0.0

    def token(index: int) -> None:
        nonlocal last, longest
        now = trio.current_time()
        longest = max(longest, now - last) if index else longest
        last = now
        if on_token:
            on_token(index)

    answer = await cluster.ask(origin, cluster.request(PROMPT, TOKENS), token)
    assert answer == exact_answer(PROMPT, 7, TOKENS)
    return longest


@pytest.mark.parametrize("seat", slow_except([0, 1, 2], [1]))
async def test_node_with_blocked_channels_is_replaced_during_an_answer(
    seat: int, autojump_clock: trio.testing.MockClock
) -> None:
    async with three_of(6) as cluster:
        await cluster.ask(cluster.nodes[0], cluster.request((1,), 2))
        before = holders(cluster.nodes[0])
        origin = next(node for node in cluster.nodes if node.node_id not in before)
        others = [node.node_id for node in cluster.nodes if node.node_id != before[seat]]

        def token(index: int) -> None:
            if index == 20:
                cluster.network.block_channels([before[seat]], others)

        pause = await ask(cluster, origin, token)
        assert before[seat] not in holders(origin), "the path stays blocked, so the node must not come back"
        assert sum(node not in before for node in holders(origin)) == 1, "the other seats keep their layers"
        # The first stage waits 2 s for the step, then come the unanswered dials and one load.
        assert pause < 2 + DIAL_SECONDS + 2
        assert all(node.sees() >= {*others, before[seat]} for node in cluster.nodes), "the agents still see each other"


async def test_new_instance_avoids_blocked_paths(autojump_clock: trio.testing.MockClock) -> None:
    """The firewall has been there from the start. Once it is known, it delays no further placing."""
    async with three_of(5) as cluster:
        await cluster.ask(cluster.nodes[0], cluster.request((1,), 2))
        bad = holders(cluster.nodes[0])[1]
        origin = next(node for node in cluster.nodes if node.node_id != bad)
        (instance,) = origin.instances()
        await origin.services.planner.delete(instance)
        await cluster.until(lambda: not origin.instances())
        cluster.network.block_channels([bad], [node.node_id for node in cluster.nodes if node.node_id != bad])
        await ask(cluster, origin)
        assert bad not in holders(origin)
        (instance,) = origin.instances()
        await origin.services.planner.delete(instance)
        await cluster.until(lambda: not origin.instances())
        await ask(cluster, origin)
        assert bad not in holders(origin)
        assert origin.instances()[0].epoch == instance.epoch + 2, "the deletion used up one epoch; the first try worked"


async def test_blocked_path_is_tried_again_if_no_other_node_has_memory(autojump_clock: trio.testing.MockClock) -> None:
    async with three_of(3) as cluster:
        origin = cluster.nodes[0]
        await cluster.ask(origin, cluster.request((1,), 2))
        before = holders(origin)
        ended = trio.Event()

        async def heal() -> None:
            await ended.wait()
            await trio.sleep(9)
            cluster.network.heal()

        def token(index: int) -> None:
            if index == 20:
                cluster.network.block_channels([before[0]], [before[1]])
                ended.set()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(heal)
            pause = await ask(cluster, origin, token)
        assert 9 < pause < 9 + 2 * DIAL_SECONDS
        assert set(holders(origin)) == set(before)


async def test_origin_that_cannot_dial_the_first_stage_gets_another_placement(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async with three_of(5) as cluster:
        await cluster.ask(cluster.nodes[0], cluster.request((1,), 2))
        before = holders(cluster.nodes[0])
        origin = next(node for node in cluster.nodes if node.node_id not in before)
        cluster.network.block_channels([origin.node_id], [before[0]])
        await ask(cluster, origin)
        assert before[0] not in {holders(origin)[0], holders(origin)[-1]}


@pytest.mark.slow
async def test_blocked_path_is_usable_again_after_a_while(autojump_clock: trio.testing.MockClock) -> None:
    async with three_of(6) as cluster:
        await cluster.ask(cluster.nodes[0], cluster.request((1,), 2))
        before = holders(cluster.nodes[0])
        origin = next(node for node in cluster.nodes if node.node_id not in before)
        cluster.network.block_channels(before[1:2], [before[0]])
        await ask(cluster, origin)
        assert set(holders(origin)) != set(before)

        def blocked() -> frozenset[tuple[NodeId, NodeId]]:
            with origin.clocks.worn():
                return origin.mesh.topology().blocked

        assert before[:2] in blocked()
        cluster.network.heal()
        await trio.sleep(BLOCKED_SECONDS + 5)
        assert not blocked()


async def test_one_unanswered_dial_does_not_move_an_instance_in_use(autojump_clock: trio.testing.MockClock) -> None:
    async with three_of(6) as cluster:
        await cluster.ask(cluster.nodes[0], cluster.request((1,), 2))
        before = holders(cluster.nodes[0])
        one, other = [node for node in cluster.nodes if node.node_id not in before][:2]
        begun = trio.Event()

        async def hiccup() -> None:
            await begun.wait()
            cluster.network.block_channels([other.node_id], [before[0]])
            async with trio.open_nursery() as nursery:
                nursery.start_soon(ask, cluster, other)
                await trio.sleep(DIAL_SECONDS + 0.1)
                cluster.network.heal()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(hiccup)
            await cluster.ask(one, cluster.request(PROMPT, 250), lambda index: begun.set() if index == 20 else None)
        # The waiting request may have had another instance placed.
        assert before in [instance.placement.node_ids for instance in one.instances()]


async def test_requests_of_one_origin_wait_for_a_blocked_path_in_parallel(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async with three_of(6) as cluster:
        await cluster.ask(cluster.nodes[0], cluster.request((1,), 2))
        before = holders(cluster.nodes[0])
        origin = next(node for node in cluster.nodes if node.node_id not in before)
        cluster.network.block_channels([origin.node_id], [before[0]])
        begun = trio.current_time()
        async with trio.open_nursery() as nursery:
            for _ in range(8):
                nursery.start_soon(cluster.ask, origin, cluster.request((1,), 3))
        assert trio.current_time() - begun < 3 * DIAL_SECONDS, "the requests waited one after the other"


async def test_node_never_reports_itself_as_blocked(autojump_clock: trio.testing.MockClock) -> None:
    async with three_of(5) as cluster:
        await cluster.ask(cluster.nodes[0], cluster.request((1,), 2))
        before = holders(cluster.nodes[0])
        node = cluster.node_of(before[0])
        assert node is not None
        cluster.network.block_channels([node.node_id], [node.node_id])

        async def heal() -> None:
            await trio.sleep(2 * DIAL_SECONDS + 1)
            cluster.network.heal()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(heal)
            await ask(cluster, node)
        assert holders(node) == before


async def test_hand_over_avoids_nodes_with_blocked_channels(autojump_clock: trio.testing.MockClock) -> None:
    async with three_of(5) as cluster:
        await cluster.ask(cluster.nodes[0], cluster.request((1,), 2))
        before = holders(cluster.nodes[0])
        first, leaver, last = map(cluster.node_of, before)
        assert first is not None
        assert leaver is not None
        assert last is not None
        bad = next(node for node in cluster.nodes if node.node_id not in before)
        for node in (first, last):
            with node.clocks.worn():
                node.services.this_node.blocked_paths.unanswered(bad.node_id, trio.current_time())
        await trio.sleep(3)  # until their cards show it
        await leaver.services.leave("its user wants to go")
        assert not {bad.node_id, leaver.node_id} & set(holders(first))


async def test_requests_that_cannot_be_placed_fail_in_parallel(autojump_clock: trio.testing.MockClock) -> None:
    """Each waits for further reports of blocked paths, but not one after the other."""
    async with three_of(3, node_wait_seconds=0) as cluster:
        await cluster.ask(cluster.nodes[0], cluster.request((1,), 2))
        first, second, lost = map(cluster.node_of, holders(cluster.nodes[0]))
        assert first is not None
        assert second is not None
        assert lost is not None
        cluster.kill(lost)
        with first.clocks.worn():
            first.services.this_node.blocked_paths.unanswered(second.node_id, trio.current_time())
        await trio.sleep(5)
        begun = trio.current_time()

        async def fail() -> None:
            with pytest.raises(NoRoom):
                await cluster.ask(first, cluster.request((2,), 3))

        async with trio.open_nursery() as nursery:
            for _ in range(30):
                nursery.start_soon(fail)
        asks = 30 * 2  # each request also tries an 8-bit KV cache
        assert trio.current_time() - begun < asks * NEWS_SECONDS / 3
