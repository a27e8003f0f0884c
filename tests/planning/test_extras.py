"""A model that needs an optional extra gets seats only on nodes that have it."""

from dataclasses import replace

from meshinfer.base.units import GIB
from meshinfer.extras.simulator.cards import model_card, node_card
from meshinfer.planning.files.downloads import fetches
from meshinfer.planning.planner import plan, validate_placement
from meshinfer.planning.workload import Constraints, Workload
from tests.planning.planning_cases import mesh

CARD = model_card(extra="vlm")
WORKLOAD = Workload(context_tokens=512, concurrency=1)
WITH, WITHOUT = node_card("ada", GIB, extras=("vlm",)), node_card("bea", 8 * GIB)


def test_the_plan_leaves_out_nodes_without_the_extra_and_says_so():
    preview = plan(mesh(WITH, WITHOUT), CARD, WORKLOAD, Constraints())
    assert {node for each in preview.plans for node in each.placement.node_ids} == {"ada"}
    assert any(
        "which bea lacks. Run `meshinfer extras install vlm` there." in each.explanation for each in preview.refusals
    )


def test_a_placement_on_a_node_without_the_extra_is_refused():
    (found, *_) = plan(mesh(WITHOUT), replace(CARD, extra=""), WORKLOAD, Constraints()).plans
    assert validate_placement(found.placement, mesh(WITHOUT), CARD).missing_extra == "vlm"
    assert not plan(mesh(WITHOUT), CARD, WORKLOAD, Constraints()).plans


def test_tables_that_stay_on_the_disk_are_fetched_but_take_no_memory():
    first, *rest = CARD.layers
    with_table = replace(CARD, layers=(replace(first, mapped_bytes=50 * GIB), *rest))
    (found, *_) = plan(mesh(WITH), with_table, WORKLOAD, Constraints()).plans
    empty = mesh(replace(WITH, models=()))
    (more,), (less,) = (fetches(card, found.placement, empty) for card in (with_table, CARD))
    assert more.file_bytes - less.file_bytes == 50 * GIB
