"""Cuts and memory of layer ranges, compared with brute force and measurements."""

from dataclasses import replace
from itertools import combinations, pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshinfer.base.units import MIB
from meshinfer.extras.simulator.cards import model_card
from meshinfer.planning.capacity.memory import FULL, NodeCapacity, RangeNeeds, activation_bytes, seat_memory
from meshinfer.planning.search.balanced_cuts import balanced_cuts
from meshinfer.planning.search.cut_points import boundaries, furthest
from meshinfer.topology.arithmetic import Arithmetic
from tests.planning.planning_cases import models, nodes, placement_of, workloads


def capacities_of(cards, card, workload, chunk=512):
    return [
        NodeCapacity(
            RangeNeeds.of(card, workload.context_tokens, workload.concurrency, node.main_device.arithmetic, chunk),
            node.runner_overhead_bytes,
            node.memory_free_bytes,
        )
        for node in cards
    ]


@given(models(), nodes(), workloads, st.integers(1, 2048), st.data())
def test_range_needs_agree_with_seat_memory(card, cards, workload, chunk, data):
    """Searches and leases must count the same bytes."""
    start = data.draw(st.integers(0, card.layer_count - 1))
    end = data.draw(st.integers(start + 1, card.layer_count))
    for node, capacity in zip(cards, capacities_of(cards, card, workload, chunk), strict=True):
        seat = replace(placement_of(card, workload, [node.node_id], (start, end)), shrinks_chunks=True, kv_cache="f32")
        memory = seat_memory(card, seat, 0, node, chunk)
        assert capacity.need(start, end) == memory.need_bytes
        assert capacity.fits(start, end) == (memory.shortfall_bytes == 0) == (capacity.share(start, end) <= FULL)


@given(models(), nodes(), workloads)
def test_larger_ranges_never_need_less_memory(card, cards, workload):
    last = card.layer_count
    for capacity in capacities_of(cards, card, workload):
        for start, end in combinations(range(last + 1), 2):
            assert end == last or capacity.need(start, end) <= capacity.need(start, end + 1)
            assert start == 0 or capacity.need(start, end) <= capacity.need(start - 1, end)


@given(models(), nodes(), workloads)
def test_furthest_agrees_with_brute_force(card, cards, workload):
    bounds = boundaries(card)
    for capacity in capacities_of(cards, card, workload):
        for start, end in enumerate(furthest(capacity, bounds)):
            fitting = [j for j in range(start + 1, len(bounds)) if capacity.fits(bounds[start], bounds[j])]
            assert end == max(fitting, default=start)


@given(models(), nodes(most=4), workloads, st.booleans())
def test_balanced_cuts_agree_with_brute_force(card, cards, workload, must_fit):
    capacities = capacities_of(cards, card, workload)
    bounds = boundaries(card)
    last = len(bounds) - 1

    def shares(cuts):
        return [
            capacity.share(bounds[a], bounds[b]) for capacity, (a, b) in zip(capacities, pairwise(cuts), strict=True)
        ]

    all_cuts = [(0, *inner, last) for inner in combinations(range(1, last), len(capacities) - 1)]
    fitting = [cuts for cuts in all_cuts if not must_fit or max(shares(cuts)) <= FULL]
    cuts = balanced_cuts(capacities, bounds, must_fit)
    if not fitting:
        assert cuts is None
        return
    assert cuts in fitting
    largest = max(shares(cuts))
    assert largest == min(max(shares(other)) for other in fitting)
    squares = [sum(share**2 for share in shares(other)) for other in fitting if max(shares(other)) == largest]
    assert sum(share**2 for share in shares(cuts)) == min(squares)


@given(st.lists(st.integers(-3, 12)), st.integers(1, 10))
def test_boundaries_ignore_invalid_cut_points(cut_points, count):
    bounds = boundaries(model_card([MIB] * count, cut_points=cut_points))
    assert bounds[0] == 0
    assert bounds[-1] == count
    assert all(a < b for a, b in pairwise(bounds))
    assert set(bounds[1:-1]) <= set(cut_points)


def test_odd_number_of_layers_on_two_equal_nodes():
    """A split by rounded averages can lose the middle layer."""
    card = model_card([MIB] * 61)
    needs = RangeNeeds.of(card, 1, 1, Arithmetic.AS_STORED, 1)
    capacity = NodeCapacity(needs, 0, 100 * MIB)
    cuts = balanced_cuts([capacity, capacity], boundaries(card))
    assert cuts is not None
    assert cuts in {(0, 30, 61), (0, 31, 61)}


@pytest.mark.parametrize(
    ("layers", "chunk", "context", "measured_mb"),
    [(4, 512, 2048, 62.6), (8, 512, 2048, 62.9), (4, 256, 2048, 32.0), (4, 512, 4096, 104.1)],
)
def test_activation_peak_agrees_with_measurements(layers, chunk, context, measured_mb):
    """Measured on the CPU engine with layers as computes_float32 as SmolLM2-135M: peak above weights and the chunk's own cache."""
    card = model_card(
        [MIB] * layers,
        kv_elements_per_token=2 * 3 * 64,
        hidden_size=576,
        intermediate_size=1536,
        attention_heads=9,
        vocab_size=2000,
    )
    predicted = activation_bytes(card, context, 1, Arithmetic.FLOAT32, chunk) / 1e6
    assert measured_mb <= predicted <= measured_mb * 1.2


def test_unknown_widths_are_overestimated():
    known = model_card(hidden_size=4096, intermediate_size=14_336, attention_heads=32)
    unknown = model_card(hidden_size=4096, intermediate_size=0, attention_heads=0)
    for each in (Arithmetic.AS_STORED, Arithmetic.FLOAT32):
        assert activation_bytes(unknown, 4096, 1, each, 512) >= activation_bytes(known, 4096, 1, each, 512)
