"""Qwen 4's n-gram table takes no memory, but a node needs its 12 GB on disk to run one layer."""

from dataclasses import replace

import pytest

from meshinfer.base.units import GIB
from meshinfer.extras.simulator.cards import node_card
from meshinfer.models.catalogue import FORMS
from meshinfer.planning.failover.failovers import PlacedModel, failover_without
from meshinfer.planning.planner import plan
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.topology.card import NodeCard
from meshinfer.topology.placement import Placement
from tests.planning.files.regret import WIFI, connected

CARD = FORMS["qwen4-35b-a3b"][0].card
TABLE_LAYER = 1


def laptop(name: str, *, has_file: bool) -> NodeCard:
    return node_card(name, 13 * GIB, holds=((CARD.model_id, CARD.digest),) * has_file, extras=("vlm",))


def placed(*nodes: NodeCard) -> Placement:
    return plan(connected(nodes), CARD, Workload(4096, 1), Constraints(), may_fetch=True).plans[0].placement


@pytest.mark.parametrize("holder", "ab")
def test_its_layer_runs_on_the_laptop_with_the_file(holder: str) -> None:
    first, _ = placed(*(laptop(name, has_file=name == holder) for name in "ab")).seats
    assert (first.node_id, first.end > TABLE_LAYER) == (holder, True)


def test_the_pause_of_a_failover_includes_its_copy() -> None:
    nodes = [laptop(name, has_file=name != "c") for name in "abc"]
    placement, mesh = placed(*nodes[:2]), connected(nodes)
    plain = replace(CARD, layers=tuple(replace(each, mapped_bytes=0) for each in CARD.layers))
    longer, shorter = (
        failover_without(PlacedModel(card, placement), mesh, [placement.seats[0].node_id], 512).terms.fetch_seconds
        for card in (CARD, plain)
    )
    assert longer - shorter == pytest.approx(CARD.layers[TABLE_LAYER].mapped_bytes / WIFI[1], rel=0.2)
