"""The cost model: each term against its formula, and properties of all predictions."""

import math
from dataclasses import replace
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshinfer.extras.simulator.phantoms import FAST, MIDDLING, SLOW, dense_model
from meshinfer.planning.costs.cost import (
    WORTH_SPLITTING,
    LayerWork,
    ModelWork,
    StageSpeed,
    _power,
    all_reduce_seconds,
    best_micro_batches,
    decode_time,
    hop_seconds,
    layer_decode_seconds,
    layer_prefill_seconds,
    predict,
    prefill_time,
    worth_moving,
)
from meshinfer.topology.speed import LinkSpeed, NodeSpeed

LAYER = LayerWork(dense_bytes=1000.0, flops_per_token=2000.0, cache_bytes_per_token=10.0, attention_flops_per_pair=4.0)
NODE = NodeSpeed(1000.0, 1e6, 0.5, 0.25)
LINK = LinkSpeed(0.1, 1000.0, 0.02)
MODEL = ModelWork((LAYER,) * 4, 8.0, 500.0, 1000.0, 100.0)

speeds = st.builds(NodeSpeed, st.floats(1e9, 1e12), st.floats(1e11, 1e14), st.floats(0, 0.01), st.floats(0, 0.001))
links = st.builds(LinkSpeed, st.floats(0, 0.1), st.floats(1e-3, 1e18), st.floats(0, 0.001))
layers = st.builds(
    LayerWork,
    st.floats(1e6, 1e9),
    st.floats(1e6, 1e10),
    st.floats(0, 1e4),
    st.sampled_from([0, 1024]),
    st.floats(0, 1e6),
    st.floats(0, 1e5),
    st.sampled_from([0, 8]),
    st.integers(1, 8),
    st.floats(0, 1e8),
)


@st.composite
def models_and_stages(draw):
    model = ModelWork(tuple(draw(st.lists(layers, min_size=1, max_size=6))), 1e4, 1e8, 1e9, 16384.0)
    count = len(model.layers)
    cuts = sorted(draw(st.sets(st.integers(1, count - 1), max_size=3))) if count > 1 else []
    stages = []
    for start, end in zip([0, *cuts], [*cuts, count], strict=True):
        ranks = tuple(draw(st.lists(speeds, min_size=1, max_size=3)))
        stages.append(StageSpeed(start, end, ranks, draw(links) if len(ranks) > 1 else None))
    hops = [draw(links) for _ in stages] if len(stages) > 1 else []
    return model, stages, hops


WORKLOAD = {"prompt_tokens": 1000, "output_tokens": 200, "concurrency": 4, "chunk_tokens": 512}


# --- each term ----------------------------------------------------------------------------------


def test_decode_reads_weights_and_caches():
    # (1000 weights + 2 sessions × 50 tokens × 10) bytes at 1000 per second. The arithmetic takes less.
    assert layer_decode_seconds(LAYER, NODE, 2, 50) == pytest.approx(2.0)
    slow_arithmetic = replace(NODE, flops_per_second=1000.0)
    assert layer_decode_seconds(LAYER, slow_arithmetic, 2, 50) == pytest.approx(2 * (2000 + 50 * 10) / 1000)
    assert layer_decode_seconds(LAYER, NODE, 2, 50, share=0.5) == pytest.approx(1.0)


def test_sliding_window_limits_the_cache():
    window = replace(LAYER, cache_tokens_limit=20)
    assert layer_decode_seconds(window, NODE, 1, 1e6) == layer_decode_seconds(LAYER, NODE, 1, 20)


def test_state_is_read_independent_of_the_context():
    assert layer_decode_seconds(replace(LAYER, state_bytes=500.0), NODE, 1, 0) == pytest.approx(1.5)


def test_prefill_is_limited_by_arithmetic_and_short_chunks_by_memory():
    assert layer_prefill_seconds(LAYER, NODE, 10_000, 100) == pytest.approx(10_000 * (2000 + 400) / 1e6)
    assert layer_prefill_seconds(LAYER, NODE, 1, 100) == pytest.approx(1.0004)  # reading the weights takes longer


def test_layers_have_an_overhead_and_caches_their_own_rate() -> None:
    with_overhead = replace(NODE, layer_overhead_seconds=0.25)
    for share in (1.0, 0.5):  # a rank with half of a layer dispatches as many operations
        for seconds in (layer_decode_seconds, layer_prefill_seconds):
            assert seconds(LAYER, with_overhead, 1, 50, share) == pytest.approx(
                seconds(LAYER, NODE, 1, 50, share) + 0.25
            )
    fast_cache = replace(NODE, cache_bytes_per_second=1e12, flops_per_second=1e18)
    assert layer_decode_seconds(LAYER, fast_cache, 1, 50) == pytest.approx(
        layer_decode_seconds(LAYER, fast_cache, 1, 0)
    )


def test_only_used_experts_are_read():
    layer = LayerWork(100.0, 1.0, experts=8, experts_per_token=2, expert_bytes=10.0)
    assert layer.active_bytes(1) == pytest.approx(100 + 2 * 10)
    assert layer.active_bytes(2) == pytest.approx(100 + 8 * 10 * (1 - 0.75**2))
    assert layer.active_bytes(10_000) == pytest.approx(180)


def test_first_stage_embeds_and_last_stage_samples():
    first, middle, last = (decode_time(MODEL, StageSpeed(a, a + 1, (NODE,)), 2, 0) for a in (0, 1, 3))
    assert middle.compute_seconds == pytest.approx(1.0)
    assert first.compute_seconds == pytest.approx(1.0 + 2 * 8 / 1000)
    assert last.compute_seconds == pytest.approx(1.0 + 500 / 1000 + 2 * 0.25)
    assert {first.overhead_seconds, middle.overhead_seconds, last.overhead_seconds} == {0.5}
    assert prefill_time(MODEL, StageSpeed(2, 3, (NODE,)), 1, 0).compute_seconds == pytest.approx(1.0)
    assert prefill_time(MODEL, StageSpeed(2, 4, (NODE,)), 1, 0).compute_seconds == pytest.approx(1.0), (
        "keys and values only"
    )


def test_only_captured_steps_save_the_time_of_their_graph():
    node, usual = replace(NODE, graph_seconds=0.25), LayerWork(1000.0, 10.0)
    captured = replace(usual, is_captured=True)

    def added(seconds, layer, share=1.0):
        return pytest.approx(seconds(layer, node, 1, 0, share) - seconds(layer, NODE, 1, 0, share))

    assert added(layer_decode_seconds, captured) == 0
    assert added(layer_decode_seconds, usual) == 0.25
    assert added(layer_decode_seconds, captured, share=0.5) == 0
    assert added(layer_prefill_seconds, captured) == 0.25


PACKED = replace(NODE, flops_per_second=1e4, row_bytes_per_second=2000.0, pass_bytes_per_second=500.0)
"""A CPU that unpacks weights. LAYER takes 1 s for one session and 0.5 s for each further one. If it is unpacked only
once, it takes 2 s and 0.2 s per token."""


@pytest.mark.parametrize(("chunk", "seconds"), [(1, 2.2), (10, 4.0), (100, 22.0)])
def test_prefill_unpacks_once_and_multiplies_each_token(chunk, seconds):
    assert layer_prefill_seconds(LAYER, PACKED, chunk, 0) == pytest.approx(seconds)


@pytest.mark.parametrize(("batch", "seconds"), [(1, 1.0), (2, 1.5), (3, 2.0), (4, 2.5), (5, 3.0), (8, 3.6)])
def test_decode_of_many_sessions_unpacks_once(batch, seconds):
    assert layer_decode_seconds(LAYER, PACKED, batch, 0) == pytest.approx(seconds)


def test_experts_used_by_several_sessions_are_read_again():
    """4 experts, 1 per token: two sessions use 1.75 of them on average, so a quarter of one is read twice."""
    layer = LayerWork(dense_bytes=0.0, flops_per_token=0.0, experts=4, experts_per_token=1, expert_bytes=1000.0)
    assert layer_decode_seconds(layer, PACKED, 2, 0) == pytest.approx(1.75 + 0.25 / 2)


def test_hop_is_latency_software_and_transmission():
    assert hop_seconds(LINK, 50) == pytest.approx(0.1 + 0.02 + 0.05)


@pytest.mark.parametrize(
    ("message_bytes", "seconds"),
    [
        (14_600, 0.00146),
        (14_601, 0.1 + 1e-7),
        (43_800, 0.1 + 0.00292),
        (500_000, 5 * 0.1 + (500_000 - 31 * 14_600) / 1e7),
    ],
)
def test_slow_start_delays_long_messages(message_bytes, seconds):
    """The window is 10 segments per round trip, then 20, 40, …"""
    long = LinkSpeed(0.05, 1e7)
    assert hop_seconds(long, message_bytes) == pytest.approx(0.05 + seconds)


def test_no_slow_start_if_ten_segments_fill_the_link():
    assert hop_seconds(LinkSpeed(0.001, 1e6), 1e6) == pytest.approx(0.001 + 1.0)


@given(links, st.floats(0, 1e8), st.floats(1, 100))
def test_hop_time_grows_with_bytes_and_falls_with_bandwidth(link, message_bytes, factor):
    predicted = hop_seconds(link, message_bytes)
    assert hop_seconds(link, message_bytes * factor) >= predicted * (1 - 1e-9)
    more = replace(link, bandwidth_bytes_per_second=link.bandwidth_bytes_per_second * factor)
    assert hop_seconds(more, message_bytes) <= predicted * (1 + 1e-9)


def test_tpot_is_the_sum_of_stages_and_hops():
    stages = [StageSpeed(0, 2, (NODE,)), StageSpeed(2, 4, (NODE,))]
    predicted = predict(MODEL, stages, [LINK, LINK], **WORKLOAD)
    steps = [stage.seconds for stage in predicted.stages]
    assert predicted.tpot_seconds == pytest.approx(sum(steps) + sum(predicted.hop_seconds))
    assert predicted.compute_seconds + predicted.overhead_seconds == pytest.approx(sum(steps))
    assert predicted.hop_seconds == pytest.approx((0.12 + 100 / 1000, 0.12 + 64 / 1000))


def test_prefill_chunks_overlap():
    """K chunks take the time of one through all stages, plus K − 1 times the slowest stage."""
    stages = [StageSpeed(0, 2, (NODE,)), StageSpeed(2, 4, (NODE,))]
    quick = LinkSpeed(0.0, 1e15)
    # A decode step processes the prompt's last token, so these are 4 chunks of 512 and one step.
    predicted = predict(MODEL, stages, [quick, quick], **{**WORKLOAD, "prompt_tokens": 2049})
    chunks = [prefill_time(MODEL, stage, 512, 2049 / 2).seconds for stage in stages]
    assert predicted.chunk_seconds == pytest.approx(chunks)
    assert predicted.ttft_seconds == pytest.approx(sum(chunks) + 3 * max(chunks) + predicted.tpot_seconds, rel=1e-6)


def test_slow_link_limits_long_prompts():
    stages = [StageSpeed(0, 2, (NODE,)), StageSpeed(2, 4, (NODE,))]
    slow = LinkSpeed(0.0, 1.0)
    predicted = predict(MODEL, stages, [slow, LINK], **{**WORKLOAD, "prompt_tokens": 5120})
    assert predicted.ttft_seconds > 10 * 512 * 100 / 1.0


def test_micro_batches_increase_throughput():
    stages = [StageSpeed(0, 2, (NODE,)), StageSpeed(2, 4, (NODE,))]
    quick = [LinkSpeed(0.0, 1e12)] * 2
    one, two = (best_micro_batches(MODEL, stages, quick, concurrency, 0)[1] for concurrency in (1, 2))
    assert two >= 1.6 * one
    # With one micro-batch at a time, two sessions share each step.
    together = best_micro_batches(MODEL, stages, quick, 2, 0, in_flight=1)[1]
    assert together == pytest.approx(2 / sum(decode_time(MODEL, stage, 2, 0).seconds for stage in stages))


def test_all_ranks_send_to_all_others():
    assert all_reduce_seconds(2, 1000, LINK) == pytest.approx(LINK.latency_seconds + LINK.message_seconds + 1.0)
    assert all_reduce_seconds(4, 1000, LINK) == pytest.approx(LINK.latency_seconds + 3 * (LINK.message_seconds + 1.0))


def test_tensor_group_beats_one_node_only_with_low_latency():
    """70B model in 4 bits, 50 ms per step, 2 nodes: the limit is 156 µs. TCP has 300 µs, RDMA less than 50 µs."""
    limit = 0.05 / (4 * 80)
    model = dense_model().work
    node = NodeSpeed(sum(layer.dense_bytes for layer in model.layers) / 0.05, 1e15, 0.0)
    alone = decode_time(model, StageSpeed(0, 80, (node,)), 1, 0).seconds
    for latency in (300e-6, 170e-6, 140e-6, 20e-6):
        pair = StageSpeed(0, 80, (node, node), LinkSpeed(latency, 1e12))
        assert (decode_time(model, pair, 1, 0).seconds < alone) == (latency < limit)


def test_uneven_shares_help_unequal_ranks():
    even = StageSpeed(0, 4, (NODE, replace(NODE, stream_bytes_per_second=3000.0)), LinkSpeed(0.0, 1e12))
    uneven = replace(even, shares=(0.25, 0.75))
    assert decode_time(MODEL, uneven, 1, 0).compute_seconds < decode_time(MODEL, even, 1, 0).compute_seconds


def test_running_placement_is_replaced_only_for_a_clear_gain():
    assert not worth_moving(1.0, 0.86)
    assert worth_moving(1.0, 0.84)


# --- properties ---------------------------------------------------------------------------------


def _times(predicted):
    return (predicted.ttft_seconds, predicted.tpot_seconds, 1 / predicted.tokens_per_second)


@given(models_and_stages(), st.data())
def test_faster_hardware_never_predicts_slower(case, data):
    model, stages, hops = case
    before = predict(model, stages, hops, **WORKLOAD)
    factor = data.draw(st.floats(1, 10))
    index = data.draw(st.integers(0, len(stages) - 1))
    change = data.draw(st.sampled_from(["stream", "flops", "overhead", "latency", "bandwidth"]))
    if change in ("latency", "bandwidth") and hops:
        link = hops[index]
        hops[index] = (
            replace(link, latency_seconds=link.latency_seconds / factor)
            if change == "latency"
            else replace(link, bandwidth_bytes_per_second=link.bandwidth_bytes_per_second * factor)
        )
    else:
        field = {"flops": "flops_per_second", "overhead": "step_overhead_seconds"}.get(
            change, "stream_bytes_per_second"
        )
        by = 1 / factor if change == "overhead" else factor
        ranks = tuple(replace(node, **{field: getattr(node, field) * by}) for node in stages[index].ranks)
        stages[index] = replace(stages[index], ranks=ranks)
    after = predict(model, stages, hops, **WORKLOAD)
    # A faster node may gain so much with one micro-batch that a second one is not worth it any more.
    assert after.tokens_per_second >= before.tokens_per_second / (1 + WORTH_SPLITTING) * (1 - 1e-12)
    assert all(a <= b * (1 + 1e-12) for a, b in zip(_times(after)[:2], _times(before)[:2], strict=True))


@given(models_and_stages(), st.integers(1, 16), st.integers(1, 4000))
def test_predictions_are_finite_and_their_parts_add_up(case, concurrency, prompt):
    model, stages, hops = case
    predicted = predict(
        model, stages, hops, prompt_tokens=prompt, output_tokens=100, concurrency=concurrency, chunk_tokens=512
    )
    assert all(math.isfinite(value) and value > 0 for value in _times(predicted))
    steps = [stage.seconds for stage in predicted.stages]
    assert predicted.tpot_seconds == pytest.approx(sum(steps) + sum(predicted.hop_seconds))
    # The slowest stage limits the throughput.
    assert predicted.tokens_per_second <= concurrency / max(steps) * (1 + 1e-9)
    assert predicted.tokens_per_second >= 1 / predict(model, stages, hops, **{**WORKLOAD, "prompt_tokens": prompt,
        "output_tokens": 100, "concurrency": 1}).tpot_seconds * (1 - 1e-9)  # fmt: skip


@given(models_and_stages(), st.integers(1, 512))
def test_longer_prompts_take_longer(case, tokens):
    model, stages, hops = case
    shorter, longer = (
        predict(model, stages, hops, **{**WORKLOAD, "prompt_tokens": n}).ttft_seconds for n in (tokens * 2, tokens * 4)
    )
    assert shorter <= longer * (1 + 1e-12)


@given(st.floats(0, 1), st.integers(0, 10_000))
def test_power_agrees_with_libm(base, exponent):
    assert _power(base, exponent) == pytest.approx(base**exponent, rel=1e-9, abs=1e-300)


def test_one_fast_node_beats_a_pipeline_with_slow_ones():
    work = dense_model(layers=32, hidden=4096, inner=14_336).work
    alone = predict(work, [StageSpeed(0, 32, (FAST,))], [], **WORKLOAD)
    wire = LinkSpeed(2e-4, 117e6, 5e-5)
    rng = Random(1)
    for _ in range(20):
        cut = rng.randint(1, 31)
        pair = predict(work, [StageSpeed(0, cut, (FAST,)), StageSpeed(cut, 32, (rng.choice((SLOW, MIDDLING)),))], [wire] * 2,
                       **WORKLOAD)  # fmt: skip
        assert pair.tpot_seconds > alone.tpot_seconds
