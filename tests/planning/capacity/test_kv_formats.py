"""The planner counts the KV cache in the format that each node will store."""

from dataclasses import replace

import pytest

from meshinfer.base.units import GIB, MIB
from meshinfer.extras.simulator.cards import model_card, node_card
from meshinfer.planning.capacity.memory import PREFILL_CHUNK_TOKENS, RangeNeeds
from meshinfer.planning.model_card import with_kv_format
from meshinfer.planning.planner import plan
from meshinfer.planning.workload import Constraints, Workload
from tests.planning.planning_cases import mesh

MODEL = replace(
    model_card((20 * MIB,) * 8, kv_elements_per_token=1024), max_context_tokens=2**18, prefill_elements_per_token=64
)
WORKLOAD = Workload(context_tokens=8192, concurrency=1)
ELEMENTS = 8 * 1024 * 8192


def cpu(name="cpu", free_bytes=GIB, **changed):
    usual = {"computes_float32": True, "keeps_weights": True}
    return node_card(name, free_bytes, **usual | changed)


def preview(kv_cache, *nodes, card=MODEL):
    return plan(mesh(*nodes), card, WORKLOAD, Constraints(kv_cache=kv_cache))


def memory(kv_cache, node, card=MODEL):
    (found,) = preview(kv_cache, node, card=card).plans[0].memory
    return found


@pytest.mark.parametrize(
    ("kv_cache", "on_cpu", "on_gpu"), [("", 2, 2), ("f32", 4, 2), ("f16", 2, 2), ("q8", 17 / 16, 17 / 16)]
)
def test_bytes_per_element(kv_cache, on_cpu, on_gpu):
    assert memory(kv_cache, cpu()).cache_bytes == on_cpu * ELEMENTS
    assert memory(kv_cache, cpu(computes_float32=False)).cache_bytes == on_gpu * ELEMENTS


def test_recurrent_states_and_a_model_s_own_caches_keep_their_size():
    recurrent = replace(MODEL, layers=(replace(MODEL.layers[0], kv_elements_per_token=0, state_elements=MIB),) * 8)
    for card in (recurrent, replace(MODEL, has_own_caches=True)):
        assert memory("q8", cpu(), card).cache_bytes == memory("f32", cpu(), card).cache_bytes


def test_a_decoded_layer_is_counted_where_attention_cannot_read_8_bits():
    latent = replace(MODEL, attention_heads=8, layers=(replace(MODEL.layers[0], attention_flops_per_pair=2**15),) * 8)
    assert memory("q8", cpu()).activation_bytes < 4 * ELEMENTS / 8 < memory("q8", cpu(), latent).activation_bytes
    gpu = cpu(computes_float32=False)
    assert memory("q8", gpu).activation_bytes > memory("f16", gpu).activation_bytes


@pytest.mark.parametrize("kv_format", ["f16", "q8"])
def test_the_searches_count_as_a_lease_does(kv_format):
    card = replace(MODEL, layers=(replace(MODEL.layers[0], kv_elements_per_token=20, kv_tokens_limit=7),) * 8)
    found = preview(kv_format, cpu(), card=card).plans[0]
    terms = 8192, 1, cpu().main_device.arithmetic, PREFILL_CHUNK_TOKENS, 1, found.placement.snapshots
    need = RangeNeeds.of(with_kv_format(card, kv_format), *terms).need(0, 8)
    assert need + cpu().runner_overhead_bytes == found.memory[0].need_bytes


def test_auto_takes_8_bits_only_if_16_do_not_fit_and_says_why():
    need = memory("f16", cpu()).need_bytes
    assert preview("auto", cpu(free_bytes=need)).plans[0].placement.kv_format == "f16"
    assert not preview("f16", cpu(free_bytes=need - 1)).plans
    best = preview("auto", cpu(free_bytes=need - 1)).plans[0]
    assert best.placement.kv_format == "q8"
    assert "8 bits, because the model and 8,192 tokens do not fit with 16" in best.reason
    assert "with the KV cache in 8 bits" in preview("auto", cpu(free_bytes=170 * MIB)).refusals[0].explanation
