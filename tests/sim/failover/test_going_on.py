"""On which instance an answer continues after a repair: it needs enough context and the same weights."""

from __future__ import annotations

import random
from dataclasses import replace
from itertools import pairwise

import pytest
import trio

from meshinfer.base.ids import NodeId
from meshinfer.base.units import MIB
from meshinfer.extras.simulator.cards import model_card
from meshinfer.extras.simulator.cluster import Cluster, with_mesh
from meshinfer.extras.simulator.engine import FakeRunner
from meshinfer.extras.simulator.exact_answers import exact_answer
from meshinfer.extras.simulator.fake_channel import FakeChannel
from meshinfer.extras.simulator.witness import SPEED
from meshinfer.placement.instance_choice import Begun
from meshinfer.placement.services import PlacementServices
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.sessions.attempts import NO_ROOM_SECONDS
from meshinfer.topology.card import NodeCard
from meshinfer.topology.graph import Topology
from meshinfer.topology.placement import Placement
from meshinfer.wire.messages import Place
from meshinfer.wire.records import OriginRecord, UseGrammar
from tests.sim.whole_agents import SMALL_MODEL, cluster_of_small_model, place, simulate


def test_answer_continues_on_a_remaining_instance_whose_pool_has_to_grow() -> None:
    """Its own instance was lost."""

    async def scenario(cluster: Cluster) -> None:
        small, large, _, origin = cluster.nodes
        await place(cluster, origin, small, Workload(64, 1))
        await place(cluster, origin, large, Workload(256, 1))

        def on_token(index: int) -> None:
            if index == 20:
                cluster.kill(large)

        # The operator reserved more context than this request would.
        request = cluster.request((1, 2), tokens=150, workload=Workload(128, 1))
        assert await cluster.ask(origin, request, on_token) == exact_answer((1, 2), 7, 150)
        assert all(each.placement.pool_tokens >= 152 for each in origin.instances() if each.state == "ready")

    simulate(cluster_of_small_model(), scenario, 4)


def test_answer_with_a_grammar_continues_after_the_loss_of_its_node() -> None:
    """The last stage of the new instance gets the grammar too, with the tokens so far, before the session is opened."""

    async def scenario(cluster: Cluster) -> None:
        first, _, origin = cluster.nodes
        await place(cluster, origin, first, Workload(64, 1))
        taken = list[OriginRecord]()
        take = FakeRunner.take

        def recorded(runner: FakeRunner, record: OriginRecord, channel: FakeChannel) -> None:
            taken.append(record)
            take(runner, record, channel)

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(FakeRunner, "take", recorded)
            request = replace(cluster.request((1, 2), tokens=30), grammar="start: X")
            answer = await cluster.ask(origin, request, lambda index: cluster.kill(first) if index == 9 else None)
        assert answer == exact_answer((1, 2), 7, 30)
        before, after = (record for record in taken if isinstance(record, UseGrammar))
        assert (before.grammar, before.emitted_ids) == ("start: X", ())
        assert after.emitted_ids == answer[: len(after.emitted_ids)]
        assert len(after.emitted_ids) >= 10

    simulate(cluster_of_small_model(), scenario, 3)


def test_answer_continues_with_the_weights_that_began_it() -> None:
    async def scenario(cluster: Cluster) -> None:
        one, other, origin = cluster.nodes
        workload = Workload(64, 1)
        placed = [await place(cluster, origin, node, workload) for node in (one, other)]
        preferred = min(placed)
        (its_node,) = next(i.placement.node_ids for i in origin.instances() if i.instance_id == preferred)

        def of_another_version(card: NodeCard) -> NodeCard:
            def version(placement: Placement) -> Placement:
                return replace(placement, model_digest="another")

            ids = {each.placement_id: version(each).placement_id for each in card.placements}
            seats = tuple(replace(seat, placement_id=ids[seat.placement_id]) for seat in card.seats)
            return replace(card, placements=tuple(map(version, card.placements)), seats=seats)

        def topology() -> Topology:
            now = origin.services.this_node.mesh.topology()
            return Topology.of(
                (of_another_version(card) if card.node_id == its_node else card for card in now.nodes), now.links
            )

        node = with_mesh(origin.services.this_node, topology=topology)
        loader = PlacementServices.of(node, origin.services.planner, origin.services.registry).loader

        async def nodes_for(digest: str) -> tuple[NodeId, ...]:
            found = await loader.ready_instance(
                SMALL_MODEL.model_id, workload, lambda _: None, tokens=60, begun=Begun(digest, 60)
            )
            return found.placement.node_ids

        assert await nodes_for("another") == (its_node,)
        assert {*await nodes_for(SMALL_MODEL.digest), its_node} == {one.node_id, other.node_id}

    simulate(cluster_of_small_model(), scenario, 3)


HEAVY = model_card(layer_bytes=(8 * MIB,) * 8, kv_elements_per_token=1536)
"""It takes two nodes to serve one session of 256 tokens, and three to serve four."""


@pytest.mark.ci
@pytest.mark.parametrize("concurrency", [1, 4])
def test_repair_reserves_fewer_sessions_if_memory_is_short(concurrency: int) -> None:
    """The origin would reserve four sessions. The answer does not wait for the lost nodes to come back."""

    async def scenario(cluster: Cluster) -> None:
        first = cluster.nodes[0]
        await first.services.placer.client.place(Place(HEAVY.model_id, Workload(256, concurrency), Constraints()))
        await cluster.until(lambda: [i.state for i in first.instances()] == ["ready"])
        seats = first.instances()[0].placement.node_ids
        origin = next(node for node in cluster.nodes if node.node_id not in seats)
        holders = [node for node in cluster.nodes if node.node_id in seats]
        times: list[float] = []

        def on_token(index: int) -> None:
            times.append(trio.current_time())
            if index == 5:
                for node in holders[:2]:
                    cluster.kill(node)

        request = cluster.request((9, 8), tokens=40, workload=Workload(256, 4))
        assert await cluster.ask(origin, request, on_token) == exact_answer((9, 8), 7, 40)
        assert [i.placement.concurrency for i in origin.instances()] == [1]
        assert max(late - early for early, late in pairwise(times)) < NO_ROOM_SECONDS / 2

    simulate(Cluster(random.Random(1), model=HEAVY, speed=SPEED), scenario, 4)


def test_first_request_reserves_fewer_sessions_if_memory_is_short() -> None:
    async def scenario(cluster: Cluster) -> None:
        origin = cluster.nodes[0]
        request = cluster.request((9, 8), tokens=40, workload=Workload(256, 4))
        assert await cluster.ask(origin, request) == exact_answer((9, 8), 7, 40)
        assert [i.placement.concurrency for i in origin.instances()] in ([1], [2])

    simulate(Cluster(random.Random(1), model=HEAVY, speed=SPEED), scenario, 2)


def test_second_fault_before_the_next_token_gets_its_own_deadline() -> None:
    """The instance was repaired and was reading the prompt again when the restarted node was lost as well."""

    async def scenario(cluster: Cluster) -> None:
        origin, other = cluster.nodes

        async def come_and_go() -> None:
            back = other
            for _ in range(2):
                cluster.kill(back)
                await trio.sleep(5.0)
                back = await cluster.restart(back)
                await cluster.until(lambda: [i.state for i in origin.instances()] == ["ready"])
                await trio.sleep(0.2)

        async with trio.open_nursery() as nursery:

            def on_token(index: int) -> None:
                if index == 5:
                    nursery.start_soon(come_and_go)

            request = cluster.request(tuple(range(150)), tokens=20)
            assert await cluster.ask(origin, request, on_token) == exact_answer(tuple(range(150)), 7, 20)

    slow = replace(SPEED, prefill_seconds_per_token=0.02)
    simulate(Cluster(random.Random(1), speed=slow), scenario, 2)


def test_repair_reserves_no_more_sessions_than_the_broken_instance_had() -> None:
    async def scenario(cluster: Cluster) -> None:
        holder, origin = cluster.nodes
        await place(cluster, origin, holder, Workload(64, 1))
        for runner in cluster.fabric.runners_of(holder.node_id):
            runner.die("killed by SIGKILL")
        await cluster.until(lambda: [i.state for i in origin.instances()] == ["broken"])
        found = await origin.services.placer.loader.ready_instance(
            SMALL_MODEL.model_id, Workload(128, 4), lambda _: None
        )
        assert found.placement.concurrency == 1

    simulate(cluster_of_small_model(), scenario, 2)
