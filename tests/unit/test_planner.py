"""The planner: properties of all plans, then examples."""

import random
import re
from dataclasses import replace

import pytest
from hypothesis import event, given, settings
from hypothesis import strategies as st
from planning_cases import (
    by_brute_force,
    cycle_nanoseconds,
    fewest_and_shortest,
    models,
    placement_of,
    topologies,
    workloads,
)

from meshinfer.base.ids import ModelId, NodeId
from meshinfer.base.units import GIB, MIB
from meshinfer.planning.measured import UNMEASURED_DISK
from meshinfer.planning.memory import PREFILL_CHUNK_TOKENS, seat_memory
from meshinfer.planning.model_card import ModelCard
from meshinfer.planning.plan import Plan, Preview, Refusal
from meshinfer.planning.planner import plan, validate_placement
from meshinfer.planning.problem import Problem
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.testing.cards import MODEL_DIGEST, MODEL_ID, model_card, node_card
from meshinfer.topology.card import KindSpeed, NodeCard
from meshinfer.topology.graph import Topology
from meshinfer.topology.link import Link
from meshinfer.topology.placement import DIRECT, JACCL, RING
from meshinfer.topology.speed import NodeSpeed
from meshinfer.wire.codec import decode, encode

ANYTHING = Constraints()
SMALL = Workload(context_tokens=256, concurrency=1)


def mesh(*cards, rtt_seconds=0.001, links=()):
    named = {(link.source, link.target) for link in links}
    rest = [
        Link(a.node_id, b.node_id, rtt_seconds, bandwidth_bytes_per_second=1e9)
        for a in cards
        for b in cards
        if a is not b and (a.node_id, b.node_id) not in named
    ]
    return Topology.of(cards, [*links, *rest])


# --- properties ---------------------------------------------------------------------------------


@settings(max_examples=40)
@given(topologies(), models(), workloads)
def test_plans_are_complete_legal_and_within_memory(topology, card, workload):
    preview = plan(topology, card, workload, ANYTHING)
    event(f"plans of {len(preview.plans[0].memory) if preview.plans else 0} stages")
    for each in preview.plans:
        placement = each.placement
        placement.validate()  # every layer exactly once
        assert all(seat.start in (0, *card.cut_points) for seat in placement.seats)
        for index, seat in enumerate(placement.seats):
            node = topology.by_id[seat.node_id]
            recounted = seat_memory(card, placement, index, node, PREFILL_CHUNK_TOKENS)
            assert recounted == each.memory[index]
            assert recounted.need_bytes <= node.memory_free_bytes
        assert len(set(placement.node_ids)) == len(placement.seats)
    assert len({each.placement.placement_id for each in preview.plans}) == len(preview.plans) <= 8


@given(topologies(), models(), workloads)
def test_chosen_plan_agrees_with_brute_force(topology, card, workload):
    """The search may miss an improvement of 0.2 %."""
    workload = replace(workload, objective="latency" if workload.objective == "fit" else workload.objective)
    preview = plan(topology, card, workload, ANYTHING)
    best = by_brute_force(topology, card, workload)
    if best is None:
        assert preview.plans == ()
        assert preview.refusals[0].explanation
    else:
        assert best * (1 - 1e-9) <= preview.plans[0].prediction.objective_seconds <= best * 1.002


@settings(max_examples=25)
@given(topologies(most=6), models(most_layers=8), workloads)
def test_fit_minimises_nodes_and_then_link_time(topology, card, workload):
    preview = plan(topology, card, replace(workload, objective="fit"), ANYTHING)
    best = fewest_and_shortest(topology, card, workload)
    chosen = preview.plans[0] if preview.plans else None
    assert best == (chosen and (len(chosen.memory), cycle_nanoseconds(topology, chosen.placement.node_ids)))


@settings(max_examples=30)
@given(topologies(most=8), models(), workloads, st.randoms(use_true_random=False))
def test_order_of_the_input_does_not_matter(topology, card, workload, rng):
    cards, links = list(topology.nodes), list(topology.links)
    rng.shuffle(cards)
    rng.shuffle(links)
    assert encode(plan(Topology.of(cards, links), card, workload, ANYTHING)) == encode(
        plan(topology, card, workload, ANYTHING)
    )


@settings(max_examples=30)
@given(topologies(), models(), workloads, st.data())
def test_more_memory_never_turns_a_plan_into_a_refusal(topology, card, workload, data):
    before = plan(topology, card, workload, ANYTHING)
    larger = [
        replace(node, memory_usable_bytes=node.memory_usable_bytes + data.draw(st.integers(0, 20 * MIB)))
        for node in topology.nodes
    ]
    after = plan(Topology.of(larger, topology.links), card, workload, ANYTHING)
    if before.plans:
        assert after.plans
        if workload.objective == "fit":
            assert len(after.plans[0].memory) <= len(before.plans[0].memory)
        else:
            now, then = after.plans[0].prediction, before.plans[0].prediction
            assert now.objective_seconds <= then.objective_seconds * 1.002


@settings(max_examples=30)
@given(topologies(), models(), workloads)
def test_removing_an_unused_node_does_not_change_the_plan(topology, card, workload):
    before = plan(topology, card, workload, ANYTHING)
    if not before.plans:
        return
    choice = before.plans[0]
    for idle in topology.nodes:
        if idle.node_id in choice.placement.node_ids:
            continue
        fewer = Topology.of([node for node in topology.nodes if node is not idle], topology.links)
        after = plan(fewer, card, workload, ANYTHING).plans[0]
        assert (after.placement, after.memory) == (choice.placement, choice.memory)


@settings(max_examples=30)
@given(topologies(), models(), workloads)
def test_plans_are_valid_manual_placements(topology, card, workload):
    for each in plan(topology, card, workload, ANYTHING).plans:
        verdict = validate_placement(each.placement, topology, card, workload=workload)
        assert isinstance(verdict, Plan)
        assert replace(verdict, reason=each.reason) == each


@settings(max_examples=40)
@given(topologies(), models(), workloads, st.booleans())
def test_previews_survive_encoding(topology, card, workload, may_fetch):
    preview = plan(topology, card, workload, ANYTHING, may_fetch=may_fetch)
    assert decode(Preview, encode(preview)) == preview


# --- one node -----------------------------------------------------------------------------------


def test_single_node_with_most_memory_is_chosen_if_it_holds_the_model():
    card = model_card([100 * MIB] * 8)
    preview = plan(
        mesh(node_card("ada", 2 * GIB), node_card("bea", 4 * GIB), node_card("cam", GIB // 2)), card, SMALL, ANYTHING
    )
    assert [seat.node_id for seat in preview.plans[0].placement.seats] == ["bea"]
    assert preview.plans[0].predicted_hop_seconds == 0
    assert "bea holds all 8 layers alone" in preview.plans[0].reason
    assert [seat.node_id for seat in preview.plans[1].placement.seats] == ["ada"]
    assert "2.00 GiB free instead of 4.00 GiB" in preview.plans[1].reason
    # The reason says how much a second node would cost.
    assert len(preview.plans[2].memory) == 2
    assert "slower: " in preview.plans[2].reason
    assert "+1 node, " in preview.plans[2].reason
    assert "1.0 ms of links per token" in preview.plans[2].reason
    assert "cam alone" in preview.refusals[0].explanation


def test_promised_memory_counts_as_used():
    card = model_card([100 * MIB] * 8)
    busy = node_card("ada", 4 * GIB, memory_promised_bytes=7 * GIB // 2)
    assert plan(mesh(busy, node_card("bea", 2 * GIB)), card, SMALL, ANYTHING).plans[0].placement.node_ids == ("bea",)


# --- several nodes ------------------------------------------------------------------------------


def test_nodes_with_the_fastest_link_are_chosen():
    card = model_card([100 * MIB] * 8)
    cards = [node_card(name, 700 * MIB) for name in ("ada", "bea", "cam")]
    fast = [
        Link(NodeId(a), NodeId(b), 0.0004, bandwidth_bytes_per_second=1e9) for a, b in (("cam", "ada"), ("ada", "cam"))
    ]
    preview = plan(mesh(*cards, rtt_seconds=0.02, links=fast), card, SMALL, ANYTHING)
    assert set(preview.plans[0].placement.node_ids) == {"ada", "cam"}
    assert preview.plans[0].predicted_hop_seconds == pytest.approx(0.0004, rel=1e-3)
    assert "no node holds it alone" in preview.plans[0].reason
    others = [each for each in preview.plans if set(each.placement.node_ids) != {"ada", "cam"}]
    assert others[0].predicted_hop_seconds == pytest.approx(0.02, rel=1e-3)
    assert "20.0 ms of links per token" in others[0].reason


def test_many_sessions_use_several_nodes_at_the_same_time():
    """The model fits one node, but two stages work on two micro-batches."""
    card = model_card([40 * MIB] * 12, weight_kind="q4g64")
    speed = KindSpeed("q4g64", NodeSpeed(5e9, 1e12, 1e-4, row_bytes_per_second=5e9))
    nodes = mesh(*(node_card(name, speeds=(speed,)) for name in ("ada", "bea")), rtt_seconds=0.0005)
    together, alone = (
        plan(nodes, card, Workload(256, 8, objective=objective), ANYTHING).plans[0]
        for objective in ("throughput", "latency")
    )
    assert [seat.layers for seat in together.placement.seats] == [6, 6]
    assert len(alone.placement.seats) == 1
    assert together.prediction.tokens_per_second > 1.8 * alone.prediction.tokens_per_second


def test_return_to_the_first_stage_counts_as_a_hop():
    """Links are fast in one direction of the ring only, so the order must follow it."""
    card = model_card([100 * MIB] * 3)
    cards = [node_card(name, 150 * MIB) for name in ("ada", "bea", "cam")]
    ring = [("ada", "cam"), ("cam", "bea"), ("bea", "ada")]
    links = [Link(NodeId(a), NodeId(b), 0.001, bandwidth_bytes_per_second=1e9) for a, b in ring]
    preview = plan(mesh(*cards, rtt_seconds=0.1, links=links), card, SMALL, ANYTHING)
    assert preview.plans[0].placement.node_ids in {("ada", "cam", "bea"), ("cam", "bea", "ada"), ("bea", "ada", "cam")}
    assert preview.plans[0].predicted_hop_seconds == pytest.approx(0.0015, rel=1e-3)


def test_equally_fast_cuts_balance_free_memory():
    card = model_card([100 * MIB] * 12)
    preview = plan(mesh(node_card("big", 1100 * MIB), node_card("low", 500 * MIB)), card, SMALL, ANYTHING)
    assert {seat.node_id: seat.layers for seat in preview.plans[0].placement.seats} == {"big": 8, "low": 4}


def test_unmeasured_links_are_used_and_reported():
    card = model_card([100 * MIB] * 12)
    topology = Topology.of([node_card("ada", 2000 * MIB // 2), node_card("bea", 2000 * MIB // 2)], [])
    chosen = plan(topology, card, SMALL, ANYTHING).plans[0]
    assert chosen.predicted_hop_seconds == pytest.approx(0.15, rel=1e-3)
    assert [hop.assumed for hop in chosen.prediction.hops] == ["not measured yet"] * 2
    assert "not measured yet" in chosen.binds
    assert not chosen.prediction.is_measured


def test_context_and_concurrency_need_memory():
    card = model_card([10 * MIB] * 8, kv_elements_per_token=1024)  # 2 KiB a token and layer
    topology = mesh(node_card("ada", 200 * MIB), node_card("bea", 200 * MIB))
    one = plan(topology, card, Workload(context_tokens=4096, concurrency=1), ANYTHING)
    assert len(one.plans[0].memory) == 1
    two = plan(topology, card, Workload(context_tokens=4096, concurrency=3), ANYTHING)
    assert len(two.plans[0].memory) == 2
    many = plan(topology, card, Workload(context_tokens=4096, concurrency=8), ANYTHING)
    assert many.plans == ()
    assert "for 8 × 4096 tokens" in many.refusals[0].explanation


# --- eligible nodes -----------------------------------------------------------------------------


def test_leaving_nodes_are_not_used():
    card = model_card([MIB] * 4)
    topology = mesh(node_card("ada", 4 * GIB, leaving=True), node_card("bea"))
    preview = plan(topology, card, SMALL, ANYTHING)
    assert preview.plans[0].placement.node_ids == ("bea",)
    assert any(
        "ada is leaving the mesh and accepts no new layers" in refusal.explanation for refusal in preview.refusals
    )


def test_nodes_without_the_files_take_part_only_if_they_may_fetch():
    card = model_card([100 * MIB] * 8)
    topology = mesh(
        node_card("ada", 500 * MIB),
        node_card("bea", 500 * MIB, holds=[(MODEL_ID, "other" * 8)]),
        node_card("cam", 500 * MIB, holds=[]),
        node_card("dot", 500 * MIB),
    )
    assert set(plan(topology, card, SMALL, ANYTHING).plans[0].placement.node_ids) == {"ada", "dot"}
    alone = Constraints(nodes=(NodeId("ada"), NodeId("cam")))
    refused = plan(topology, card, SMALL, alone)
    assert refused.plans == ()
    assert any("cam does not hold the files" in refusal.explanation for refusal in refused.refusals)
    fetched = plan(topology, card, SMALL, alone, may_fetch=True).plans[0]
    assert set(fetched.placement.node_ids) == {"ada", "cam"}
    assert "cam fetches the files first" in fetched.reason
    both = Constraints(nodes=(NodeId("ada"), NodeId("bea"), NodeId("cam")), layers=((NodeId("ada"), 2),))
    reason = plan(topology, card, SMALL, both, may_fetch=True).plans[0].reason
    assert "bea and cam fetch the files first" in reason or "cam and bea fetch the files first" in reason
    # Nodes with the files are preferred even over a faster link.
    fast = [Link(NodeId("ada"), NodeId("cam"), 1e-5), Link(NodeId("cam"), NodeId("ada"), 1e-5)]
    chosen = plan(mesh(*topology.nodes, links=fast), card, SMALL, ANYTHING, may_fetch=True).plans[0]
    assert set(chosen.placement.node_ids) == {"ada", "dot"}


@given(st.lists(st.integers(1, 12), min_size=1, max_size=4), workloads)
def test_layers_set_by_the_operator_are_placed_if_they_fit(layers, workload):
    workload = replace(workload, context_tokens=256, concurrency=1)
    card = model_card([MIB] * sum(layers))
    cards = [node_card(name, 2 * GIB) for name in ("ada", "bea", "cam", "dot")[: len(layers)]]
    wanted = {node.node_id: count for node, count in zip(cards, layers, strict=True)}
    preview = plan(mesh(*cards), card, workload, Constraints(layers=tuple(wanted.items())))
    assert {seat.node_id: seat.end - seat.start for seat in preview.plans[0].placement.seats} == wanted


def test_layers_for_a_model_that_cannot_be_cut_are_refused():
    whole = model_card([MIB] * 4, cut_points=())
    refusal = plan(mesh(node_card("ada")), whole, SMALL, Constraints(layers=((NodeId("ada"), 3),))).refusals[0]
    assert refusal.constraint == "layers"
    assert "--layers ada=3" in refusal.explanation


@pytest.mark.parametrize("rate", ["cache_bytes_per_second", "row_bytes_per_second", "pass_bytes_per_second"])
@pytest.mark.parametrize("workload", [SMALL, Workload(256, 4, objective="throughput")])
def test_absurd_speeds_on_a_card_do_not_break_planning(rate, workload):
    kind = KindSpeed("q4g64", replace(NodeSpeed(1e9, 1e11, 0.0), **{rate: 1e-320}))
    odd = decode(NodeCard, encode(node_card("odd", 200 * MIB, speeds=(kind,))))
    card = model_card([8 * MIB] * 6, weight_kind="q4g64")
    assert plan(mesh(node_card("ada", 200 * MIB), odd), card, workload, ANYTHING).plans


def test_constraints_select_and_exclude_nodes():
    card = model_card([MIB] * 4)
    topology = mesh(node_card("ada", 2 * GIB), node_card("bea", GIB), node_card("cam", GIB // 2))
    only = plan(topology, card, SMALL, Constraints(nodes=(NodeId("cam"),)))
    assert only.plans[0].placement.node_ids == ("cam",)
    without = plan(topology, card, SMALL, Constraints(exclude=(NodeId("ada"),)))
    assert without.plans[0].placement.node_ids == ("bea",)
    nobody = plan(topology, card, SMALL, Constraints(exclude=tuple(node.node_id for node in topology.nodes)))
    assert "leave none of the 3 live nodes" in nobody.refusals[0].explanation


def test_constraint_on_an_unknown_node_is_refused():
    card = model_card([MIB] * 4)
    preview = plan(mesh(node_card("ada")), card, SMALL, Constraints(nodes=(NodeId("nobody-by-this-name"),)))
    assert preview.plans == ()
    assert preview.refusals[0].constraint == "nodes"
    assert "…his-name is not in the mesh now" in preview.refusals[0].explanation


# --- refusals -----------------------------------------------------------------------------------


def test_refusal_of_a_too_small_mesh_has_numbers_and_advice():
    card = model_card([100 * MIB] * 8, kv_elements_per_token=1024, max_context_tokens=8192)
    preview = plan(
        mesh(node_card("alpha", 300 * MIB), node_card("beta", 100 * MIB)),
        card,
        Workload(context_tokens=4096, concurrency=2),
        ANYTHING,
    )
    refusal = preview.refusals[0]
    assert refusal.constraint == "memory"
    for words in (
        "phantom/model needs ",
        "weights 800 MiB",
        "cache 132 MiB",  # with half a block of 256 tokens above each context
        "for 2 × 4096 tokens",
        "the mesh has 400 MiB free: alpha 300 MiB, beta 100 MiB",
        "Every node that takes part needs memory for a runner of its own (",
        "Free memory, lower --context or --concurrency, or add a laptop",
    ):
        assert words in refusal.explanation
    assert sum(seat.need_bytes for seat in refusal.memory) > 928 * MIB
    assert all(seat.shortfall_bytes > 0 for seat in refusal.memory)
    assert [each.nodes for each in preview.refusals[1:3]] == [("alpha",), ("beta",)]


@settings(max_examples=30)
@given(topologies(), models(), workloads)
def test_context_recommended_by_a_refusal_fits(topology, card, workload):
    roomy = replace(workload, context_tokens=min(4 * workload.context_tokens + 1024, card.max_context_tokens or 2**20))
    refusal = next(iter(plan(topology, card, roomy, ANYTHING).refusals), None)
    named = re.search(r"It would fit with --context (\d+)\.", refusal.explanation) if refusal else None
    event(f"a context is recommended: {bool(named)}")
    if named:
        assert int(named[1]) < roomy.context_tokens
        assert plan(topology, card, replace(roomy, context_tokens=int(named[1])), ANYTHING).plans


def test_refusal_recommends_the_longest_context_if_any_fits():
    card = model_card([10 * MIB] * 8, kv_elements_per_token=1024)  # 2 KiB a token and layer
    small = Workload(context_tokens=4096, concurrency=4)
    refusal = plan(mesh(node_card("ada", 100 * MIB), node_card("bea", 100 * MIB)), card, small, ANYTHING).refusals[0]
    named = int(re.search(r"It would fit with --context (\d+)\.", refusal.explanation)[1])
    more = replace(small, context_tokens=named + 256)
    assert not plan(mesh(node_card("ada", 100 * MIB), node_card("bea", 100 * MIB)), card, more, ANYTHING).plans
    # Also if no node holds a single layer with the requested context.
    thin = mesh(*(node_card(name, 40 * MIB) for name in ("ada", "bea", "cam")))
    assert (
        "It would fit with --context"
        in plan(thin, replace(card, layers=card.layers[:3], cut_points=(1, 2)), small, ANYTHING).refusals[0].explanation
    )
    tiny = plan(mesh(node_card("ada", 30 * MIB), node_card("bea", 30 * MIB)), card, small, ANYTHING).refusals[0]
    assert "--context or --concurrency" in tiny.explanation
    assert "It would fit" not in tiny.explanation


def test_refusal_says_that_no_split_fits_despite_enough_total_memory():
    card = model_card([100 * MIB] * 3)
    refusal = plan(mesh(node_card("ada", 190 * MIB), node_card("bea", 190 * MIB)), card, SMALL, ANYTHING).refusals[0]
    assert "no split of the layers fits on all nodes" in refusal.explanation


def test_model_without_cut_points_needs_one_node():
    card = model_card([100 * MIB] * 4, cut_points=())
    topology = mesh(node_card("ada", 300 * MIB), node_card("bea", 350 * MIB))
    refusal = plan(topology, card, SMALL, ANYTHING).refusals[0]
    assert refusal.constraint == "cut"
    assert "one node must hold all of it" in refusal.explanation
    assert "bea, has 350 MiB free" in refusal.explanation
    assert plan(mesh(node_card("ada")), card, SMALL, ANYTHING).plans


def test_context_beyond_the_model_is_refused():
    card = model_card([MIB] * 4, max_context_tokens=2048)
    refused = plan(mesh(node_card("ada")), card, Workload(context_tokens=4096), ANYTHING)
    assert refused.refusals[0].constraint == "context"
    assert "2048 tokens at most" in refused.refusals[0].explanation


def test_model_without_files_in_the_mesh_is_refused():
    other = node_card("ada", holds=[(MODEL_ID, "other" * 8)])
    refused = plan(mesh(other), model_card(), SMALL, ANYTHING, may_fetch=True)
    assert refused.refusals[0].constraint == "model"
    assert "ada holds another revision" in refused.refusals[0].explanation


def test_an_empty_mesh_is_refused():
    assert plan(Topology.of([], []), model_card(), SMALL, ANYTHING).plans == ()


# --- tensor groups ------------------------------------------------------------------------------

LARGE = model_card([40 * MIB] * 20, tensor_degrees=(2, 4), activation_elements_per_token=2048, weight_kind="q4g64")
STEADY = KindSpeed("q4g64", NodeSpeed(10e9, 1e12, 1e-4))


def rank_card(name: str, *, host: str = "", **more) -> NodeCard:
    return node_card(name, addresses=(f"{host or name}:4001",), tensor_groups=True, speeds=(STEADY,), **more)


@pytest.mark.parametrize(("rtt_seconds", "strategy"), [(0.0002, "tensor"), (0.010, "pipeline")])
def test_quicker_strategy_is_chosen_and_the_other_one_shown(rtt_seconds: float, strategy: str):
    preview = plan(mesh(rank_card("ada"), rank_card("bea"), rtt_seconds=rtt_seconds), LARGE, SMALL, ANYTHING)
    assert preview.plans[0].placement.strategy == strategy
    assert {each.placement.strategy for each in preview.plans} == {"tensor", "pipeline"}
    for each in preview.plans:
        assert isinstance(validate_placement(each.placement, mesh(rank_card("ada"), rank_card("bea")), LARGE), Plan)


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
    assert "ada and bea do not run on 2 different machines" in unasked.refusals[-1].explanation
    assert "2 nodes are the fastest with --strategy tensor" in asked.plans[0].reason


ADA, BEA = rank_card("ada"), rank_card("bea")


@pytest.mark.parametrize(
    ("nodes", "card", "strategy", "words"),
    [
        ((ADA, BEA), replace(LARGE, tensor_degrees=()), "tensor", "cannot run in a tensor group"),
        ((ADA, BEA), replace(LARGE, tensor_degrees=(3,)), "tensor", "3 nodes, but only ada and bea can take part"),
        ((ADA, replace(BEA, tensor_groups=False)), LARGE, "tensor", "only ada can take part"),
        ((ADA, BEA), replace(LARGE, tensor_degrees=(2,)), "hybrid", "a hybrid needs at least one more"),
        ((ADA, replace(BEA, computes_float32=True)), LARGE, "tensor", "different types of numbers"),
        ((ADA, replace(BEA, memory_usable_bytes=MIB)), LARGE, "tensor", "on ada and bea: they lack memory"),
    ],
)
def test_impossible_strategy_is_refused_with_the_reason(
    nodes: tuple[NodeCard, ...], card: ModelCard, strategy, words: str
):
    preview = plan(mesh(*nodes), card, SMALL, Constraints(strategy=strategy))
    assert not preview.plans
    assert words in preview.refusals[0].explanation
    if strategy == "tensor":  # without --strategy the others are compared, and the refusal is still there
        (unasked,) = [
            each for each in plan(mesh(*nodes), card, SMALL, ANYTHING).refusals if each.constraint == "tensor"
        ]
        assert words in unasked.explanation
        assert "--strategy" not in unasked.explanation


def test_nodes_that_compute_differently_form_no_tensor_group():
    nodes = rank_card("ada"), rank_card("bea", computes_float32=True)
    assert not plan(mesh(*nodes), LARGE, SMALL, Constraints(strategy="tensor")).plans
    by_hand = plan(mesh(rank_card("ada"), rank_card("bea")), LARGE, SMALL, Constraints(strategy="tensor")).plans[0]
    verdict = validate_placement(by_hand.placement, mesh(*nodes), LARGE)
    assert isinstance(verdict, Refusal)
    assert "different types of numbers" in verdict.explanation


def ring_card(name: str, **more) -> NodeCard:
    return rank_card(name, **{"computes_float32": True, "keeps_weights": True, "mlx_channels": (RING,), **more})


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
    assert not plan(mesh(*nodes.nodes, ring_card("cam", mlx_channels=())), LARGE, SMALL, over_ring).declined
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
        assert "divided among 3 nodes, but only ada and bea" in refused.refusals[0].explanation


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
    nodes = mesh(ring_card("ada"), ring_card("bea", mlx_channels=()))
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


# --- manual placements --------------------------------------------------------------------------

CARD = model_card([100 * MIB] * 8, cut_points=(2, 4, 6))
MESH = mesh(node_card("ada", 900 * MIB), node_card("bea", 500 * MIB), node_card("old", GIB, leaving=True))


def by_hand(*order: str, layers: tuple[int, ...], workload: Workload = SMALL):
    return placement_of(CARD, workload, [NodeId(name) for name in order], layers)


def test_manual_placement_may_be_worse_than_the_plan():
    verdict = validate_placement(by_hand("bea", "ada", layers=(0, 2, 8)), MESH, CARD)
    assert isinstance(verdict, Plan)
    assert verdict.topology_digest == MESH.digest


@pytest.mark.parametrize(
    ("placement", "constraint", "words"),
    [
        (by_hand("ada", "bea", layers=(0, 3, 8)), "cut", "cannot be cut before layer 3. It can be cut before layers 2"),
        (by_hand("ada", "bea", layers=(0, 2, 7)), "cut", "all 8 layers"),
        (by_hand("ada", "old", layers=(0, 4, 8)), "nodes", "old is leaving"),
        (by_hand("ada", "eve", layers=(0, 4, 8)), "nodes", "not in the mesh"),
        (by_hand("ada", "bea", layers=(0, 2, 8)), "memory", "bea needs 60"),
        (by_hand("ada", "ada", layers=(0, 4, 8), workload=Workload(131_073, 1)), "context", "131072 tokens at most"),
        (replace(by_hand("ada", layers=(0, 8)), model_digest="f" * 8), "model", "with digest ffffffff"),
        (replace(by_hand("ada", layers=(0, 8)), layer_count=9), "cut", "8 layers, not 9"),
        (replace(by_hand("ada", layers=(0, 8)), strategy="tensor"), "tensor", "form a pipeline placement, not a tensor"),
        (replace(by_hand("ada", layers=(0, 8)), model_id=ModelId("m")), "model", "is for m "),
    ],
)  # fmt: skip
def test_invalid_manual_placements_are_refused(placement, constraint, words):
    verdict = validate_placement(placement, MESH, CARD)
    assert isinstance(verdict, Refusal)
    assert verdict.constraint == constraint
    assert words in verdict.explanation


def test_memory_of_two_seats_on_one_node_adds_up():
    roomy = mesh(node_card("ada", 1000 * MIB))
    tight = mesh(node_card("ada", 801 * MIB))
    twice = by_hand("ada", "ada", layers=(0, 4, 8))
    assert isinstance(validate_placement(twice, roomy, CARD), Plan)
    refused = validate_placement(twice, tight, CARD)
    assert isinstance(refused, Refusal)
    assert refused.memory[1].free_bytes < 402 * MIB


def test_manual_placement_needs_the_files():
    topology = mesh(node_card("ada"), node_card("bea", holds=[]))
    placement = by_hand("ada", "bea", layers=(0, 4, 8))
    refused = validate_placement(placement, topology, CARD)
    assert isinstance(refused, Refusal)
    assert refused.constraint == "model"
    assert isinstance(validate_placement(placement, topology, CARD, may_fetch=True), Plan)


# --- large meshes -------------------------------------------------------------------------------


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("free_mib", [(2700, 2800), (4000, 24_000), (16_000, 16_001)])
def test_plans_for_large_meshes_are_good(seed, free_mib):
    rng = random.Random(seed)
    cards = [node_card(f"n{i:02}", rng.randint(*free_mib) * MIB) for i in range(32)]
    links = [Link(a.node_id, b.node_id, rng.uniform(3e-4, 2e-2)) for a in cards for b in cards if a is not b]
    card = model_card([450 * MIB] * 80, kv_elements_per_token=2048, embedding_bytes=200 * MIB, head_bytes=200 * MIB)
    preview = plan(Topology.of(cards, links), card, Workload(context_tokens=8192), ANYTHING)
    capacities = sorted(node.memory_free_bytes // (578 * MIB) for node in cards)[::-1]
    fewest = next(n for n in range(1, 33) if sum(capacities[:n]) >= 80)
    # Embedding, LM head and activations may need one node more than the layers alone.
    assert fewest <= len(preview.plans[0].memory) <= fewest + 1
    stages = len(preview.plans[0].memory)
    average = sum(link.rtt_seconds for link in links) / len(links) / 2
    # With two to four stages there may be no alternative links.
    assert stages < 5 or preview.plans[0].predicted_hop_seconds < average * stages / 2
    for each in preview.plans:
        each.placement.validate()
        assert not any(seat.shortfall_bytes for seat in each.memory)


def test_large_mesh_uses_every_node_if_all_are_needed():
    cards = [node_card(f"n{i:02}", 250 * MIB) for i in range(20)]
    card = model_card([120 * MIB] * 40)
    preview = plan(mesh(*cards), card, SMALL, ANYTHING)
    assert sorted(preview.plans[0].placement.node_ids) == [node.node_id for node in cards]


def test_plan_has_the_digests_of_topology_and_model():
    topology = mesh(node_card("ada"))
    assert plan(topology, model_card(), SMALL, ANYTHING).plans[0].topology_digest == topology.digest
    assert plan(topology, model_card(), SMALL, ANYTHING).plans[0].placement.model_digest == MODEL_DIGEST


def test_fetch_rate_is_limited_by_the_disk():
    """Term 10 of the cost model: bytes to move / min(disk, link)."""
    card = model_card([100 * MIB] * 8)

    def rate(bandwidth: float) -> float:
        cards = [node_card("ada", 2 * GIB), node_card("bea", 2 * GIB, holds=[])]
        links = [
            Link(NodeId(a), NodeId(b), 0.001, bandwidth_bytes_per_second=bandwidth)
            for a, b in (("ada", "bea"), ("bea", "ada"))
        ]
        topology = Topology.of(cards, links)
        problem = Problem(topology, card, SMALL, ANYTHING, topology.nodes, PREFILL_CHUNK_TOKENS)
        return problem.traits(1).fetch_bytes_per_second

    assert rate(1e8) == 1e8
    assert rate(1e10) == UNMEASURED_DISK


# --- encoded activations ------------------------------------------------------------------------


def on_a_cable(bandwidth: float, **more: object) -> Topology:
    """Two nodes, neither of which can hold the model alone."""
    cards = [
        node_card(name, 500 * MIB, computes_float32=True, encodes_activations=True, **more) for name in ("ada", "bea")
    ]
    links = [
        Link(a.node_id, b.node_id, 0.001, bandwidth_bytes_per_second=bandwidth) for a in cards for b in cards if a != b
    ]
    return Topology.of([replace(card, speeds=(STEADY,)) for card in cards], links)


@pytest.mark.parametrize(("bandwidth", "chosen"), [(5e5, "int8"), (1e9, "exact")])
def test_activations_are_encoded_only_if_that_is_allowed_and_pays(bandwidth: float, chosen: str):
    cable = on_a_cable(bandwidth)
    assert {each.placement.activations for each in plan(cable, LARGE, SMALL, ANYTHING).plans} == {"exact"}
    preview = plan(cable, LARGE, SMALL, Constraints(activations="auto"))
    assert preview.plans[0].placement.activations == chosen
    assert {each.placement.activations for each in preview.plans} == {"exact", "bf16", "int8"}
    assert ("sent as int8" in preview.plans[0].reason) == (chosen == "int8")
    for each in preview.plans:
        verdict = validate_placement(each.placement, cable, LARGE, workload=SMALL)
        assert isinstance(verdict, Plan)
        assert verdict.prediction == each.prediction


def test_an_encoding_can_be_forced_where_activations_are_sent():
    cable, alone = on_a_cable(1e9), on_a_cable(1e9, memory_usable_bytes=8 * GIB)
    for topology, sent in ((cable, "bf16"), (alone, "exact")):
        assert plan(topology, LARGE, SMALL, Constraints(activations="bf16")).plans[0].placement.activations == sent


def test_nodes_that_know_only_exact_activations_get_no_others():
    cable = on_a_cable(5e5)
    old = Topology.of([cable.nodes[0], replace(cable.nodes[1], encodes_activations=False)], cable.links)
    assert plan(old, LARGE, SMALL, Constraints(activations="auto")).plans[0].placement.activations == "exact"
    refused = plan(old, LARGE, SMALL, Constraints(activations="int8"))
    assert not refused.plans
    assert "bea knows only exact activations" in refused.refusals[0].explanation
    encoded = plan(cable, LARGE, SMALL, Constraints(activations="int8")).plans[0].placement
    assert isinstance(validate_placement(encoded, old, LARGE), Refusal)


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
