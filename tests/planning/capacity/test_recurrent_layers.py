"""Times of recurrent layers, sliding windows and shared caches, and how nodes come to have speeds for them."""

from dataclasses import replace

import pytest

from meshinfer.base.units import MIB
from meshinfer.extras.simulator.cards import model_card, node_card
from meshinfer.machine.speed_book import SpeedBook, wanted_kinds
from meshinfer.machine.speed_probe import context_held
from meshinfer.planning.costs.cost import StageSpeed, layer_decode_seconds, layer_prefill_seconds, prefill_time
from meshinfer.planning.costs.measured import node_rates
from meshinfer.planning.costs.work import layer_work, model_work
from meshinfer.planning.model_card import with_kv_format
from meshinfer.planning.planner import plan
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.topology.arithmetic import Arithmetic
from meshinfer.topology.speed import KindSpeed, NodeSpeed, RecurrenceSpeed
from meshinfer.wire.speed_probe import MeasuredKind, SpeedReport
from tests.planning.planning_cases import mesh

KIND = "q4g64"
PLAIN = model_card((20 * MIB,) * 4, weight_kind=KIND)
FULL = replace(PLAIN.layers[0], kv_elements_per_token=1024, attention_flops_per_pair=8192)
RECURRENT = replace(FULL, kv_elements_per_token=0, attention_flops_per_pair=0, state_elements=2**18, recurrence="delta")
HYBRID = replace(PLAIN, layers=(RECURRENT, RECURRENT, RECURRENT, FULL))
UNMEASURED = NodeSpeed(
    1e10, 1e11, 1e-3, layer_overhead_seconds=2e-5, graph_seconds=2e-4, attention_flops_per_second=5e10
)
FUSED = replace(UNMEASURED, recurrences=(RecurrenceSpeed("delta", 3e-5, 1e-9, 0.0, 2e-10),))
UNFUSED = replace(UNMEASURED, recurrences=(RecurrenceSpeed("delta", 3e-4, 1e-8, 1e-4, 8e-9),))


def node(name, speed, kind=KIND):
    return node_card(name, 2**32, computes_float32=True, keeps_weights=True, speeds=(KindSpeed(kind, speed),))


def test_a_recurrence_costs_by_session_and_token_but_not_by_context():
    layer, without = (
        layer_work(each, False, 2, True) for each in (RECURRENT, replace(RECURRENT, state_elements=0, recurrence=""))
    )
    for context in (10, 100_000):
        step, plain_step = (layer_decode_seconds(each, UNFUSED, 4, context) for each in (layer, without))
        chunk, plain_chunk = (layer_prefill_seconds(each, UNFUSED, 256, context) for each in (layer, without))
        assert step - plain_step == pytest.approx(3e-4 - 2e-5 + 4 * 2**18 * 1e-8)
        assert chunk - plain_chunk == pytest.approx(256 * (1e-4 + 2**18 * 8e-9))


def test_attention_costs_its_own_rate_up_to_the_window():
    layer = layer_work(replace(FULL, kv_tokens_limit=512), False, 2)
    none, window, beyond = (layer_prefill_seconds(layer, FUSED, 256, context) for context in (0, 512, 9000))
    assert beyond == window == pytest.approx(none + 256 * 512 * 8192 / 5e10)


def test_attention_takes_as_long_with_8_bits_as_with_16_and_longer_with_32():
    works = (model_work(with_kv_format(HYBRID, each), True) for each in ("f32", "f16", "q8"))
    layers = [work.layers[-1] for work in works]
    wide, half, narrow = (
        layer_decode_seconds(each, FUSED, 1, 9000) - layer_decode_seconds(each, FUSED, 1, 0) for each in layers
    )
    assert half == pytest.approx(narrow) == 9000 * (1024 * 2 / 1e10 + 8192 / 5e10)
    assert wide - half == pytest.approx(9000 * 1024 * 2 / 1e10)


def test_layers_that_share_a_cache_read_it_but_neither_hold_it_nor_run_for_a_prompt():
    sharer = replace(FULL, kv_elements_per_token=0, shared_kv_elements_per_token=FULL.kv_elements_per_token)
    work = model_work(replace(PLAIN, layers=(FULL, FULL, sharer, sharer)), False)
    own, shared = (layer_decode_seconds(work.layers[index], FUSED, 1, 9000) for index in (1, 2))
    assert shared == own
    whole, first = (prefill_time(work, StageSpeed(0, end, (FUSED,)), 256, 128) for end in (4, 1))
    assert whole == first
    assert context_held(work.layers, int(2 * 1000 * work.layers[0].cache_bytes_per_token)) == pytest.approx(1000, abs=1)


def test_a_hybrid_goes_to_the_node_with_fused_kernels_though_another_has_faster_matrices():
    nodes = mesh(node("fused", FUSED.slower(1.3)), node("other", UNFUSED), rtt_seconds=0.05)
    chosen = [plan(nodes, card, Workload(), Constraints()).plans[0].placement.node_ids for card in (PLAIN, HYBRID)]
    assert chosen == [("other",), ("fused",)]


def test_a_missing_speed_is_estimated_and_marked():
    unmeasured, measured = (node_rates(node("a", each), HYBRID) for each in (UNMEASURED, FUSED))
    assert (measured.layers.recurrences, measured.assumed) == (FUSED.recurrences, "")
    assert unmeasured.assumed == "speed of recurrent layers not measured"
    assert unmeasured.layers.recurrences[0].token_element_seconds > 0
    assert node_rates(node("a", UNMEASURED), PLAIN).assumed == ""
    assert node_rates(node("a", FUSED, "q8g64"), HYBRID).layers.recurrences == FUSED.recurrences


def test_a_stored_card_without_the_kind_of_recurrence_is_understood():
    guessed = [layer_work(replace(RECURRENT, recurrence="", state_elements=size), False, 2) for size in (4096, 2**18)]
    assert [each.recurrence for each in guessed] == ["conv", "delta"]


def test_a_recurrence_is_measured_only_once_the_mesh_has_a_model_with_it():
    book = SpeedBook("machine")

    def probe(speed, spread, wanted):
        book.measured(SpeedReport((MeasuredKind(KIND, speed, spread, 9),), None, 1.0), 0.0, wanted)

    plain, hybrid = (wanted_kinds([card], (), arithmetic=Arithmetic.AS_STORED) for card in (PLAIN, HYBRID))
    joined = wanted_kinds([PLAIN], [node("other", FUSED)], arithmetic=Arithmetic.AS_STORED)
    assert [each[KIND].recurrences for each in (plain, hybrid, joined)] == [(), ("delta",), ("delta",)]
    probe(UNMEASURED, 0.01, plain)
    assert (book.due(plain, 1.0), book.due(hybrid, 1.0)) == ({}, hybrid)
    probe(UNMEASURED, 0.01, hybrid)  # an engine that does not know it is not asked again and again
    assert book.due(hybrid, 1.0) == {}
    probe(replace(FUSED, flops_per_second=1.0), 0.05, hybrid)  # less steady, so only its recurrence is taken
    probe(UNMEASURED, 0.001, plain)
    again = SpeedBook.from_bytes(book.to_bytes(), "machine")
    assert (again.by_kind[KIND].speed, again.due(hybrid, 1.0)) == (FUSED, {})
