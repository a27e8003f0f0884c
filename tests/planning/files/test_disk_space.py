"""Nodes with full disks get no layers that they would have to fetch."""

import pytest

from meshinfer.base.units import GIB, MIB
from meshinfer.planning.plan import Preview
from meshinfer.planning.planner import plan
from meshinfer.planning.reports.unused_nodes import plan_within_disks
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.testing.cards import model_card as card_of
from meshinfer.testing.cards import node_card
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
    assert found.plans, "someone may free the disk before the files are fetched"
    (refusal,) = (each for each in found.refusals if each.constraint == "disk")
    assert refusal.nodes == ("ben",)
    assert "take 4.00 GiB on its disk, which has 100 MiB free" in refusal.explanation
