"""The planner's choice of strategies and channels."""

from dataclasses import replace

import pytest

from meshinfer.base.ids import NodeId
from meshinfer.base.units import MIB
from meshinfer.extras.simulator.cards import card_with, node_card
from meshinfer.planning.costs.all_reduce import sum_seconds
from meshinfer.planning.model_card import ModelCard
from meshinfer.planning.plan import Plan, Refusal
from meshinfer.planning.planner import plan, validate_placement
from meshinfer.planning.query import PlanQuery
from meshinfer.planning.reports.tensor_verdict import tensor_verdict
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.topology.card import NodeCard
from meshinfer.topology.placement import DIRECT, JACCL, RING
from tests.planning.planning_cases import (
    ANYTHING,
    LARGE,
    SMALL,
    STEADY,
    mesh,
)


def rank_card(name: str, *, host: str = "", **more) -> NodeCard:
    return node_card(name, addresses=(f"{host or name}:4001",), speeds=(STEADY,), **more)


@pytest.mark.parametrize(("rtt_seconds", "strategy"), [(0.0002, "tensor"), (0.010, "pipeline")])
def test_quicker_strategy_is_chosen_and_the_other_one_shown(rtt_seconds: float, strategy: str):
    preview = plan(mesh(rank_card("ada"), rank_card("bea"), rtt_seconds=rtt_seconds), LARGE, SMALL, ANYTHING)
    assert preview.plans[0].placement.strategy == strategy
    assert {each.placement.strategy for each in preview.plans} == {"tensor", "pipeline"}
    for each in preview.plans:
        assert isinstance(validate_placement(each.placement, mesh(rank_card("ada"), rank_card("bea")), LARGE), Plan)


@pytest.mark.parametrize(
    ("rate_of_bea", "rtt_seconds", "strategy"), [(5.9e9, 0.00002, "tensor"), (10e9, 0.0015, "pipeline")]
)
def test_a_small_gain_counts_unless_slower_sums_would_undo_it(rate_of_bea: float, rtt_seconds: float, strategy: str):
    speeds = (replace(STEADY, speed=replace(STEADY.speed, stream_bytes_per_second=rate_of_bea)),)
    cards = [rank_card(name, computes_float32=True, keeps_weights=True) for name in ("ada", "bea")]
    plans = plan(
        mesh(cards[0], card_with(cards[1], speeds=speeds), rtt_seconds=rtt_seconds), LARGE, Workload(1024, 1), ANYTHING
    ).plans
    seconds = {each.placement.strategy: each.prediction.objective_seconds for each in reversed(plans)}
    assert 0.85 < seconds["tensor"] / seconds["pipeline"] < 1
    assert plans[0].placement.strategy == strategy


@pytest.mark.parametrize("strategy", ["pipeline", "tensor", "hybrid"])
def test_strategy_can_be_forced(strategy: str):
    nodes = mesh(*map(rank_card, ("ada", "bea", "cam")), rtt_seconds=0.02)
    preview = plan(nodes, LARGE, SMALL, Constraints(strategy=strategy))
    assert {each.placement.strategy for each in preview.plans} == {strategy}


def test_ranks_of_a_group_have_the_number_of_layers_that_was_set():
    nodes = mesh(*map(rank_card, ("ada", "bea", "cam")), rtt_seconds=0.0001)
    ada, bea = NodeId("ada"), NodeId("bea")
    for layers in (((ada, 5),), ((bea, 5),), ((ada, 5), (bea, 15)), ((ada, 5), (bea, 5))):
        for each in plan(nodes, LARGE, SMALL, Constraints(layers=layers)).plans:
            held = {seat.node_id: seat.layers for seat in each.placement.seats}
            assert held == held | dict(layers)


def test_agents_on_one_machine_form_a_tensor_group_only_on_request():
    nodes = mesh(rank_card("ada", host="same"), rank_card("bea", host="same"), rtt_seconds=0.0001)
    unasked, asked = plan(nodes, LARGE, SMALL, ANYTHING), plan(nodes, LARGE, SMALL, Constraints(strategy="tensor"))
    assert {each.placement.strategy for each in unasked.plans} == {"pipeline"}
    assert "nothing within one machine" in tensor_verdict(PlanQuery(nodes, LARGE, SMALL, ANYTHING), unasked)
    assert "2 nodes are the fastest with --strategy tensor" in asked.plans[0].reason


ADA, BEA = rank_card("ada"), rank_card("bea")


@pytest.mark.parametrize(
    ("nodes", "card", "strategy", "words"),
    [
        ((ADA, BEA), replace(LARGE, tensor_degrees=()), "tensor", "cannot run in a tensor group"),
        ((ADA, BEA), replace(LARGE, tensor_degrees=(3,)), "tensor", "3 nodes, but only ada and bea can take part"),
        ((ADA, BEA), replace(LARGE, tensor_degrees=(2,)), "hybrid", "a hybrid needs at least one more"),
        ((ADA, card_with(BEA, computes_float32=True)), LARGE, "tensor", "different types of numbers"),
        ((ADA, replace(BEA, memory_usable_bytes=MIB)), LARGE, "tensor", "on ada and bea: they lack memory"),
    ],
)
def test_impossible_strategy_is_refused_with_the_reason(
    nodes: tuple[NodeCard, ...], card: ModelCard, strategy, words: str
):
    preview = plan(mesh(*nodes), card, SMALL, Constraints(strategy=strategy))
    assert not preview.plans
    assert words in preview.refusals[0].explanation
    if strategy == "tensor":  # without --strategy, the verdict says so too
        query = PlanQuery(mesh(*nodes), card, SMALL, ANYTHING)
        assert not tensor_verdict(query, plan(query.topology, card, SMALL, ANYTHING)).startswith(("used", "possible"))


def test_nodes_that_compute_differently_form_no_tensor_group():
    nodes = rank_card("ada"), rank_card("bea", computes_float32=True)
    assert not plan(mesh(*nodes), LARGE, SMALL, Constraints(strategy="tensor")).plans
    by_hand = plan(mesh(rank_card("ada"), rank_card("bea")), LARGE, SMALL, Constraints(strategy="tensor")).plans[0]
    verdict = validate_placement(by_hand.placement, mesh(*nodes), LARGE)
    assert isinstance(verdict, Refusal)
    assert "different types of numbers" in verdict.explanation


def ring_card(name: str, **more) -> NodeCard:
    return rank_card(name, **{"computes_float32": True, "keeps_weights": True, "engine_channels": (RING,), **more})


@pytest.mark.parametrize(
    ("more", "rtt_seconds", "quicker"),
    [
        ({}, 0.00002, RING),
        ({}, 0.002, DIRECT),  # each sum passes a ring of two twice
        ({"host": "same", "cpu_cores": 1}, 0.00002, DIRECT),
        ({"cpu_cores": 2, "load": 0.2}, 0.00002, RING),
        ({"cpu_cores": 1, "load": 0.2}, 0.00002, DIRECT),  # a rank that waits in a ring uses its only core
        ({"load": 1.0}, 0.00002, DIRECT),
    ],
)
def test_quicker_channel_is_chosen_and_the_other_one_shown(more, rtt_seconds: float, quicker: str):
    nodes = mesh(ring_card("ada", **more), ring_card("bea", **more), rtt_seconds=rtt_seconds)
    preview = plan(nodes, LARGE, SMALL, Constraints(strategy="tensor"))
    assert preview.plans[0].placement.channel == quicker
    assert {each.placement.channel for each in preview.plans} == {DIRECT, RING}
    for each in preview.plans:
        assert isinstance(validate_placement(each.placement, nodes, LARGE), Plan)
        assert ("NOT ENCRYPTED" in each.reason) == (each.placement.channel == RING)


@pytest.mark.parametrize(("measured", "priced"), [((2e-4, 1e-4), 2e-4), ((2e-4, 0), 5e-4), ((2e-3, 0), 2e-3)])
def test_the_all_reduce_of_gpus_is_priced_by_the_slowest_measurement(measured: tuple[float, float], priced: float):
    speeds = (replace(STEADY, speed=replace(STEADY.speed, all_reduce_seconds=each)) for each in measured)
    nodes = [node_card("gpu", speeds=(each,)) for each in speeds]
    assert sum_seconds(nodes, DIRECT) == sum_seconds(nodes, RING) == priced


@pytest.mark.parametrize(("graph_seconds", "quicker"), [(1e-4, DIRECT), (6e-4, RING)])
def test_direct_sums_take_longer_where_python_is_slow(graph_seconds: float, quicker: str):
    speeds = (replace(STEADY, speed=replace(STEADY.speed, graph_seconds=graph_seconds)),)
    nodes = mesh(*(card_with(ring_card(name, cpu_cores=1), speeds=speeds) for name in ("ada", "bea")), rtt_seconds=2e-5)
    assert plan(nodes, LARGE, SMALL, Constraints(strategy="tensor")).plans[0].placement.channel == quicker


@pytest.mark.parametrize("channel", [DIRECT, RING])
def test_channel_can_be_forced(channel):
    nodes = mesh(*map(ring_card, ("ada", "bea")))
    preview = plan(nodes, LARGE, SMALL, Constraints(channel=channel))
    assert {each.placement.channel for each in preview.plans} == {channel}
    assert {"tensor", "pipeline"} <= {each.placement.strategy for each in preview.plans}


def test_pipeline_uses_the_ring_only_on_request():
    nodes = mesh(*map(ring_card, ("ada", "bea")), rtt_seconds=0.02)
    assert {each.placement.channel for each in plan(nodes, LARGE, SMALL, Constraints(strategy="pipeline")).plans} == {
        DIRECT
    }
    over_ring = Constraints(strategy="pipeline", channel=RING)
    assert not plan(mesh(*nodes.nodes, ring_card("cam", engine_channels=())), LARGE, SMALL, over_ring).declined
    (best,) = plan(nodes, LARGE, SMALL, over_ring).plans
    assert (best.placement.strategy, best.placement.channel, len(best.placement.seats)) == ("pipeline", RING, 2)
    assert "NOT ENCRYPTED: its nodes" in best.reason
    assert isinstance(validate_placement(best.placement, nodes, LARGE), Plan)
    alone = replace(plan(nodes, LARGE, SMALL, ANYTHING).plans[0].placement, channel=RING)
    verdict = validate_placement(alone, nodes, LARGE)
    assert isinstance(verdict, Refusal)
    assert "there is only one" in verdict.explanation


def test_too_few_nodes_for_a_tensor_group_are_named_for_every_channel():
    nodes = mesh(ring_card("ada"), ring_card("bea"))
    for channel in (DIRECT, RING):
        refused = plan(
            nodes, replace(LARGE, tensor_degrees=(3,)), SMALL, Constraints(strategy="tensor", channel=channel)
        )
        assert "divided among exactly 3 nodes, but only ada and bea" in refused.refusals[0].explanation


@pytest.mark.parametrize(
    ("channel", "strategy", "words"),
    [
        (RING, "tensor", "not encrypted, and bea does not allow it. Start the agent there with --trust-lan"),
        (JACCL, "tensor", "ada and bea report no RDMA"),
        (RING, "pipeline", "not encrypted, and bea does not allow it"),
        (JACCL, "pipeline", "RDMA connects only the nodes of a tensor group"),
    ],
)
def test_channels_are_refused_with_the_reason(channel, strategy, words: str):
    nodes = mesh(ring_card("ada"), ring_card("bea", engine_channels=()))
    preview = plan(nodes, LARGE, SMALL, Constraints(channel=channel, strategy=strategy))
    assert not preview.plans
    assert words in preview.refusals[0].explanation
    assert (preview.refusals[0].strategy, preview.refusals[0].channel) == (strategy, channel)
    layers = ((NodeId("ada"), 10), (NodeId("bea"), 10)) if strategy == "pipeline" else ()
    by_hand = plan(nodes, LARGE, SMALL, Constraints(strategy=strategy, layers=layers)).plans[0].placement
    verdict = validate_placement(replace(by_hand, channel=channel), nodes, LARGE)
    assert isinstance(verdict, Refusal)
    assert verdict.prediction
    assert words in verdict.explanation


@pytest.mark.parametrize("channel", [DIRECT, RING])
@pytest.mark.parametrize("strategy", ["pipeline", "tensor"])
def test_every_offered_strategy_and_channel_gives_a_plan(channel, strategy):
    """Previews list nothing that the product cannot run."""
    nodes = mesh(ring_card("ada"), ring_card("bea"))
    layers = ((NodeId("ada"), 10), (NodeId("bea"), 10)) if strategy == "pipeline" else ()
    preview = plan(nodes, LARGE, SMALL, Constraints(channel=channel, strategy=strategy, layers=layers))
    placement = preview.plans[0].placement
    assert (placement.strategy, placement.channel) == (strategy, channel)
    assert isinstance(validate_placement(placement, nodes, LARGE), Plan)
