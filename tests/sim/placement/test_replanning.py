"""Planning considers the running instance and has estimated links measured."""

from __future__ import annotations

import random
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import trio

from meshinfer.agent.services import Services
from meshinfer.base.ids import NodeId
from meshinfer.base.timeouts import Timeouts
from meshinfer.config import Settings
from meshinfer.extras.simulator.cluster import WORKLOAD, Cluster
from meshinfer.extras.simulator.network import SimNetwork
from meshinfer.extras.simulator.phantoms import dense_model, forty_sites
from meshinfer.node.model_files.cards import ModelCards
from meshinfer.node.this_node import ThisNode
from meshinfer.planning.reports.unused_nodes import plan_within_disks
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.wire.messages import ModelInfo, Place
from tests.sim.whole_agents import simulate


def test_running_placement_is_preferred_among_equals() -> None:
    async def scenario(cluster: Cluster) -> None:
        planner, model_id = cluster.nodes[0].services.planner, cluster.model.model_id
        before = await planner.previews.preview(model_id, WORKLOAD, Constraints())
        first = before.plans[0].placement
        other = next(
            plan.placement
            for plan in before.plans[1:]
            if len(plan.placement.seats) == len(first.seats) and plan.placement.node_ids != first.node_ids
        )
        placed = await planner.place(Place(model_id, WORKLOAD, Constraints(), other))
        await cluster.until(lambda: [each.state for each in cluster.nodes[0].instances()] == ["ready"])
        after = await planner.previews.preview(model_id, WORKLOAD, Constraints())
        assert after.plans[0].placement == placed.placement == other
        assert first in [plan.placement for plan in after.plans], "the running instance's memory counts as free"
        barred = Constraints(exclude=(other.node_ids[0],))
        assert (
            other.node_ids[0]
            not in (await planner.previews.preview(model_id, WORKLOAD, barred)).plans[0].placement.node_ids
        )

    simulate(Cluster(random.Random(1)), scenario, 4)


async def test_estimated_links_of_candidates_are_measured(tmp_path: Path) -> None:
    topology = forty_sites(random.Random(5), 40).topology
    model = dense_model(layers=80)
    asked: set[tuple[NodeId, NodeId]] = set()
    beside_the_loop: list[Any] = []
    transport = SimNetwork().add(topology.nodes[0].node_id)
    settings = Settings(home=tmp_path)

    def no(*_: object) -> Any:
        raise AssertionError("a preview must have no side effects")

    async def in_thread(work: Any) -> Any:
        await trio.lowlevel.checkpoint()
        beside_the_loop.append(getattr(work, "func", work))
        return work()

    mesh = SimpleNamespace(
        topology=lambda: topology,
        doubtful=frozenset,
        out_of_reach=frozenset,
        timeouts=Timeouts(),
        is_resuming=lambda: False,
        want_links=asked.update,
        mesh_ids=tuple,
    )
    this_node = ThisNode(
        settings=settings,
        transport=transport,
        mesh=cast(Any, mesh),
        update_card=lambda **_: None,
        model_cards=ModelCards(transport, no, lambda: topology, lambda _: ModelInfo(model.card, ()), 1.0),
        model_path=no,
        start_runner=no,
        open_channel=no,
        origin_certificate_der=b"",
        in_thread=in_thread,
    )
    preview = await Services.of(this_node).planner.previews.preview(model.card.model_id, Workload(), Constraints())
    seats = [plan.placement.seats for plan in preview.plans if len(plan.placement.seats) > 1]
    assert seats
    for each in seats:
        around = zip(each, (*each[1:], each[0]), strict=True)
        assert {(here.node_id, there.node_id) for here, there in around} <= asked
    assert asked - topology.link_between.keys(), "some of the links are not measured yet"
    assert plan_within_disks in beside_the_loop
