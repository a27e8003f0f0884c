"""The planner: properties of all plans, then examples."""

import random
import re
from dataclasses import replace
from itertools import permutations

import pytest
from hypothesis import event, given, settings
from hypothesis import strategies as st

from meshinfer.base.ids import ModelId, NodeId
from meshinfer.base.units import GIB, MIB
from meshinfer.extras.simulator.cards import MODEL_DIGEST, MODEL_ID, card_with, model_card, node_card
from meshinfer.planning.capacity.memory import PREFILL_CHUNK_TOKENS, seat_memory
from meshinfer.planning.costs.measured import UNMEASURED_DISK
from meshinfer.planning.model_card import TensorBytes
from meshinfer.planning.plan import Plan, Refusal
from meshinfer.planning.planner import plan, validate_placement
from meshinfer.planning.problem import Problem
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.topology.card import NodeCard
from meshinfer.topology.graph import Topology
from meshinfer.topology.link import Link
from meshinfer.topology.speed import KindSpeed, NodeSpeed
from meshinfer.wire.codec import decode, encode
from tests import examples
from tests.planning.planning_cases import (
    ANYTHING,
    LARGE,
    SMALL,
    STEADY,
    by_brute_force,
    cycle_nanoseconds,
    fewest_and_shortest,
    mesh,
    models,
    placement_of,
    topologies,
    workloads,
)

# --- properties ---------------------------------------------------------------------------------


@settings(max_examples=examples(40))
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
    """The search may miss an improvement of 0.2 %. For throughput, it considers only the bottleneck, and misses more."""
    workload = replace(workload, objective="latency" if workload.objective == "fit" else workload.objective)
    preview = plan(topology, card, workload, ANYTHING)
    best = by_brute_force(topology, card, workload)
    if best is None:
        assert preview.plans == ()
        assert preview.refusals[0].explanation
    else:
        most = best * (1.002 if workload.objective == "latency" else 1.05)
        assert best * (1 - 1e-9) <= preview.plans[0].prediction.objective_seconds <= most


@settings(max_examples=examples(25))
@given(topologies(most=6), models(most_layers=8), workloads)
def test_fit_minimises_nodes_and_then_link_time(topology, card, workload):
    preview = plan(topology, card, replace(workload, objective="fit"), ANYTHING)
    best = fewest_and_shortest(topology, card, workload)
    chosen = preview.plans[0] if preview.plans else None
    assert best == (chosen and (len(chosen.memory), cycle_nanoseconds(topology, chosen.placement.node_ids)))


@settings(max_examples=examples(30))
@given(topologies(most=8), models(), workloads, st.randoms(use_true_random=False))
def test_order_of_the_input_does_not_matter(topology, card, workload, rng):
    cards, links = list(topology.nodes), list(topology.links)
    rng.shuffle(cards)
    rng.shuffle(links)
    assert encode(plan(Topology.of(cards, links), card, workload, ANYTHING)) == encode(
        plan(topology, card, workload, ANYTHING)
    )


@settings(max_examples=examples(30))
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


@settings(max_examples=examples(30))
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


@settings(max_examples=examples(30))
@given(topologies(), models(), workloads)
def test_plans_are_valid_manual_placements(topology, card, workload):
    for each in plan(topology, card, workload, ANYTHING).plans:
        verdict = validate_placement(each.placement, topology, card, workload=workload)
        assert isinstance(verdict, Plan)
        assert replace(verdict, reason=each.reason) == each


@settings(max_examples=examples(40))
@given(topologies(), models(), workloads, st.booleans())
def test_plans_and_refusals_survive_encoding(topology, card, workload, may_fetch):
    preview = plan(topology, card, workload, ANYTHING, may_fetch=may_fetch)
    for each in (*preview.plans, *preview.refusals):
        assert decode(type(each), encode(each)) == each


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


@pytest.mark.parametrize("seed", [2, 80])
def test_the_best_order_is_found_if_a_transfer_takes_longer_than_any_stage(seed):
    """Local search alone finds plans that take twice as long."""
    rng = random.Random(seed)
    nodes = [
        node_card(
            name,
            rng.randint(8, 30) * MIB,
            speeds=(KindSpeed("q4g64", NodeSpeed(rng.choice([1e10, 3e10]), 5e12, 1e-4)),),
        )
        for name in ("ada", "bea", "cam", "dot", "eve")
    ]
    links = [
        Link(
            a.node_id,
            b.node_id,
            rng.choice([0.001, 0.004, 0.02]),
            bandwidth_bytes_per_second=rng.choice([1e5, 3e5, 1e6, 3e6]),
        )
        for a, b in permutations(nodes, 2)
    ]
    card = model_card(
        [rng.randint(1, 14) * MIB for _ in range(5)], head_bytes=rng.randint(0, 6) * MIB, weight_kind="q4g64"
    )
    topology, workload = Topology.of(nodes, links), Workload(4096, 1, 2000, rng.choice([1, 16]))
    chosen = plan(topology, card, workload, ANYTHING).plans[0]
    assert chosen.objective_seconds <= 1.002 * by_brute_force(topology, card, workload)


def test_one_micro_batch_per_session_is_considered_on_a_slow_link():
    """`bea` computes faster than `dot`, but tokens return to it so slowly that it wins only with three micro-batches in flight."""
    fast = KindSpeed("q4g64", NodeSpeed(3e10, 5e12, 0.0, 2e-4, 0.0, 1e10))
    nodes = (
        node_card("ada", 0),
        node_card("bea", 6 * MIB),
        node_card("cam", 17 * MIB, computes_float32=True, keeps_weights=True, speeds=(fast,)),
        node_card("dot", 17 * MIB, computes_float32=True),
    )
    links = (
        Link("bea", "cam", 0.0),
        Link("cam", "bea", 0.0, bandwidth_bytes_per_second=236.0, channel_rtt_seconds=0.02, message_seconds=0.001),
        Link("cam", "dot", 0.02, message_seconds=5e-5),
    )
    card = model_card(
        [0, 0, 3 * MIB, 3 * MIB, 4 * MIB],
        cut_points=(2, 3, 4),
        embedding_bytes=MIB,
        head=TensorBytes(4 * MIB, MIB, 2 * MIB),
        every_stage=TensorBytes(MIB, MIB // 4, MIB // 2),
        prefill_elements_per_token=320,
        weight_kind="q4g64",
    )
    topology, workload = Topology.of(nodes, links), Workload(1, 3, objective="throughput")
    chosen = plan(topology, card, workload, ANYTHING).plans[0]
    assert chosen.prediction.micro_batches == 3
    assert chosen.prediction.objective_seconds == by_brute_force(topology, card, workload)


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
    assert "for 8 contexts of 4,096 tokens" in many.refusals[0].explanation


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
    assert "…his-name is away" in preview.refusals[0].explanation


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
        "for 2 contexts of 4,096 tokens",
        "the mesh has 400 MiB free: alpha 300 MiB, beta 100 MiB",
        "Every node that takes part needs memory for a runner of its own (",
        "Free memory, lower --context or --concurrency, or add a laptop",
    ):
        assert words in refusal.explanation
    assert sum(seat.need_bytes for seat in refusal.memory) > 928 * MIB
    assert all(seat.shortfall_bytes > 0 for seat in refusal.memory)
    assert [each.nodes for each in preview.refusals[1:3]] == [("alpha",), ("beta",)]


@settings(max_examples=examples(30))
@given(topologies(), models(), workloads)
def test_context_recommended_by_a_refusal_fits(topology, card, workload):
    roomy = replace(workload, context_tokens=min(4 * workload.context_tokens + 1024, card.max_context_tokens or 2**20))
    refusal = next(iter(plan(topology, card, roomy, ANYTHING).refusals), None)
    named = re.search(r"It would fit with --context (\d+)\.", refusal.explanation) if refusal else None
    event(f"a context is recommended: {bool(named)}")
    if named:
        assert int(named[1]) < roomy.context_tokens
        assert plan(topology, card, replace(roomy, context_tokens=int(named[1])), ANYTHING).plans


def test_a_context_beyond_the_model_is_refused_with_one_that_fits():
    card = replace(model_card([10 * MIB] * 8, kv_elements_per_token=1024), max_context_tokens=32_768)
    roomy, small = (
        plan(mesh(node_card("ada", free)), card, Workload(10**6, 1), ANYTHING).refusals[0]
        for free in (2**32, 200 * MIB)
    )
    assert (roomy.constraint, roomy.fitting_context_tokens) == ("context", 32_768)
    assert 0 < small.fitting_context_tokens < 32_768
    assert small.explanation.endswith(f"It would fit with --context {small.fitting_context_tokens}.")
    assert plan(mesh(node_card("ada", 200 * MIB)), card, Workload(small.fitting_context_tokens, 1), ANYTHING).plans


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
        (by_hand("ada", "eve", layers=(0, 4, 8)), "nodes", "is away"),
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
    cards = [node_card(name, 500 * MIB, computes_float32=True, keeps_weights=True, **more) for name in ("ada", "bea")]
    links = [
        Link(a.node_id, b.node_id, 0.001, bandwidth_bytes_per_second=bandwidth) for a in cards for b in cards if a != b
    ]
    return Topology.of([card_with(card, speeds=(STEADY,)) for card in cards], links)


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


def test_nodes_without_the_engine_take_no_part():
    ada, bea = node_card("ada"), replace(node_card("bea"), engines=("other",))
    preview = plan(mesh(ada, bea), LARGE, SMALL, ANYTHING)
    assert {each.placement.node_ids for each in preview.plans} == {(ada.node_id,)}
    assert [each.explanation for each in preview.refusals if each.constraint == "engine"] == [
        "The engine mlx is not available on bea. Restart meshinfer there with --engine auto."
    ]
    placement = preview.plans[0].placement
    other = replace(placement, engine="other")
    assert other.placement_id != placement.placement_id
    refused = validate_placement(other, mesh(ada, bea), LARGE)
    assert isinstance(refused, Refusal)
    assert refused.explanation == "The engine other is not available on ada."
