"""Nodes with full disks get no layers that they would have to fetch."""

from dataclasses import replace
from pathlib import Path

import pytest

from meshinfer.base.ids import instance_id_for
from meshinfer.base.units import GIB, MIB
from meshinfer.extras.simulator.cards import model_card as card_of
from meshinfer.extras.simulator.cards import node_card
from meshinfer.mesh.own_card import OwnCard
from meshinfer.planning.capacity.pool_sizes import longest_context
from meshinfer.planning.files.downloads import as_if_everywhere
from meshinfer.planning.plan import Preview, Refusal
from meshinfer.planning.planner import plan, validate_placement
from meshinfer.planning.reports.unused_nodes import plan_within_disks
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.topology.card import HeldPart, NodeCard, SeatReport
from meshinfer.topology.graph import Topology

MODEL = card_of((GIB,) * 8)
"""Two of the nodes below hold it."""


def preview(**disks: int | None) -> Preview:
    """A plan for ada, who has the files, and other nodes with so much disk space."""
    others = (node_card(name, 5 * GIB, holds=(), disk_free_bytes=free) for name, free in disks.items())
    topology = Topology.of((node_card("ada", 5 * GIB, disk_free_bytes=0), *others), ())
    return plan_within_disks(
        lambda nodes: plan(nodes, MODEL, Workload(256, 1), Constraints(), may_fetch=True), topology, MODEL, topology
    )


@pytest.mark.parametrize("free", [None, 5 * GIB])
def test_disks_with_space_change_nothing(free: int | None) -> None:
    found = preview(ben=free)
    assert set(found.plans[0].placement.node_ids) == {"ada", "ben"}
    assert all(refusal.constraint != "disk" for refusal in found.refusals)


def test_a_node_with_a_full_disk_is_left_out() -> None:
    found = preview(ben=100 * MIB, chris=100 * GIB)
    assert set(found.plans[0].placement.node_ids) == {"ada", "chris"}


def test_the_refusal_has_the_numbers() -> None:
    found = preview(ben=100 * MIB)
    assert not found.plans
    (refusal,) = (each for each in found.refusals if each.constraint == "disk")
    assert refusal.nodes == ("ben",)
    assert "take 4.00 GiB on its disk, which has 100 MiB free" in refusal.explanation
    assert (refusal.reason, "ben" in refusal.summary) == ("disk", True)


ADA, BEN = node_card("ada", 7 * GIB), node_card("ben", 20 * GIB, holds=(), disk_free_bytes=0)
SMALL = Workload(256, 1)


def on(*nodes: NodeCard, workload: Workload = SMALL) -> Preview:
    return plan(Topology.of(nodes, ()), MODEL, workload, Constraints(), may_fetch=True)


def part(start: int, end: int) -> HeldPart:
    return HeldPart(MODEL.model_id, MODEL.digest, ((start, end),), (end - start) * GIB, 8 * GIB)


@pytest.mark.parametrize("workload", [SMALL, replace(SMALL, objective="fit"), Workload(256, 4, objective="throughput")])
def test_a_small_disk_takes_the_layers_that_fit(workload: Workload) -> None:
    seats = on(ADA, replace(BEN, disk_free_bytes=2 * GIB), workload=workload).plans[0].placement.seats
    assert {seat.node_id: seat.layers for seat in seats} == {"ada": 6, "ben": 2}


def test_full_disks_run_the_layers_that_they_have() -> None:
    nodes = replace(ADA, models=(), parts=(part(0, 3),), disk_free_bytes=3 * GIB), replace(BEN, parts=(part(3, 8),))
    assert [seat.end for seat in on(*nodes).plans[0].placement.seats] == [3, 8]
    assert longest_context(MODEL, nodes, 512) > 0


def test_the_memory_beside_a_full_disk_adds_no_context() -> None:
    assert longest_context(MODEL, (ADA, BEN), 512) == 0


def test_a_given_placement_needs_space_unless_it_is_being_fetched() -> None:
    placement = on(ADA, replace(BEN, disk_free_bytes=None)).plans[0].placement
    report = SeatReport(instance_id_for(MODEL.model_id, 0), 1, placement.placement_id, 0, "loading")
    for ben in (BEN, replace(BEN, seats=(report,), placements=(placement,))):
        verdict = validate_placement(placement, Topology.of((ADA, ben), ()), MODEL, may_fetch=True)
        assert isinstance(verdict, Refusal) == (ben is BEN)


def test_an_eviction_frees_disk_space(tmp_path: Path) -> None:
    other = replace(on(ADA, replace(BEN, disk_free_bytes=None)).plans[0].placement, model_digest="other")
    report = SeatReport(instance_id_for(MODEL.model_id, 1), 1, other.placement_id, 0, "ready")
    ben = replace(BEN, seats=(report,), placements=(other,), parts=(replace(part(0, 4), digest="other"),))
    assert not on(ADA, ben).plans
    assert on(ADA, ben.emptied).plans
    assert on(ADA, OwnCard(ben, tmp_path).update(seats=(), placements=())).plans


def test_a_plan_before_the_download_warns_of_a_full_disk() -> None:
    mesh = Topology.of((ADA, BEN), ())
    found = plan_within_disks(lambda among: on(*among.nodes), as_if_everywhere(mesh, MODEL), MODEL, mesh)
    assert found.plans
    assert (found.refusals[0].constraint, found.refusals[0].nodes) == ("disk", ("ben",))
