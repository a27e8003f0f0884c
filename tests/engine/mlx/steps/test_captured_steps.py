"""Captured decode steps give the same bits as usual ones."""

from __future__ import annotations

import copy
import importlib

import mlx.core as mx
import numpy as np
import pytest
from mlx_lm.models.cache import BatchKVCache, BatchRotatingKVCache

from meshinfer.base.errors import MeshinferError, PeerLost
from meshinfer.engine.mlx.cpu.captured_graph import CannotCapture, CapturedGraph, has_captures, host_call, write_back
from meshinfer.engine.mlx.loading.loader import load_seat
from meshinfer.engine.mlx.machine.platform import uses_gpu_path
from meshinfer.engine.mlx.stage import Stage
from meshinfer.engine.mlx.steps.captured_steps import CapturedSteps
from tests import slow_except
from tests.engine.mlx.every_model import LAYERS, SKIPPED, model_types, write_weights
from tests.engine.mlx.gguf.stored_kit import tiny_stored
from tests.engine.mlx.rank_threads import load_rank, on_all_ranks
from tests.engine.mlx.tiny_models import make_model
from tests.pipeline.local_pipeline import LocalPipeline, stepper_of, steppers

pytestmark = pytest.mark.skipif(not has_captures() or uses_gpu_path(), reason="needs the CPU kernels and the CPU path")


def usual_step(stage, tokens, carried, cache):
    outputs = stage(tokens, carried, cache)
    outputs = outputs[:, -1, :] if stage.is_last else outputs
    mx.eval(outputs, stage.state_arrays(cache))
    return outputs


def inputs(stage, rows, length):
    carried = [mx.random.normal(spec.shape) for spec in stage.carried_shapes(rows, length)]
    return mx.random.randint(0, 90, (rows, length)), carried


def batch_after_prompts(stage, lengths):
    singles = [stage.make_cache() for _ in lengths]
    for cache, length in zip(singles, lengths, strict=True):
        usual_step(stage, *inputs(stage, 1, length), cache)
    merged = {id(same[0]): same[0].merge(list(same)) for same in zip(*singles, strict=True)}
    return [merged[id(entry)] for entry in singles[0]]


def compare(stage, lengths=(3, 9), steps=6) -> list[bool]:
    """Run the same steps with and without captures, and return which were captured."""
    mx.random.seed(1)
    cache = batch_after_prompts(stage, lengths)
    reference, captured = copy.deepcopy(cache), CapturedSteps(stage)
    were_captured, pairs = [], []
    for _ in range(steps):
        step = inputs(stage, len(lengths), 1)
        outputs = captured.run(1, *step, cache)
        were_captured.append(outputs is not None)
        outputs = usual_step(stage, *step, cache) if outputs is None else outputs
        pairs.append((outputs, usual_step(stage, *step, reference)))
    pairs.append((stage.state_arrays(cache), stage.state_arrays(reference)))
    for ours, expected in pairs:  # at the end, so that a step that overwrites earlier outputs fails
        for one, other in zip(ours, expected, strict=True):
            np.testing.assert_array_equal(one, other)
    return were_captured


@pytest.mark.parametrize("name", ["llama", "qwen3", "qwen3_moe"])
@pytest.mark.parametrize("layers", [(0, 2), (2, 3), (3, 5)])
def test_steps_after_the_first_are_captured(name, layers):
    assert compare(Stage(make_model(name), *layers)) == [False] + [True] * 5


@pytest.mark.parametrize(("growth", "expected"), [(3, [False, True, True] * 2), (1, [False] * 6)])
def test_full_caches_grow_in_a_usual_step(monkeypatch, growth, expected):
    monkeypatch.setattr(BatchKVCache, "step", growth)
    assert compare(Stage(make_model("llama"), 0, 5), lengths=[4]) == expected


OTHER_CACHES = [
    "llama-sliding", "gemma3_text", "gemma3n", "gemma4_text", "gpt_oss", "lfm2", "qwen3_next", "nemotron_h", "mamba2",
    "falcon_h1", "recurrent_gemma", "rwkv7",
]  # fmt: skip


@pytest.mark.ci
@pytest.mark.parametrize("name", OTHER_CACHES)
@pytest.mark.parametrize("lengths", [[2], [1, 3], [2, 9]], ids=["alone", "padded", "padded beyond the window"])
def test_windows_and_states_are_captured(name, lengths):
    model = make_model(name)
    first, *later = compare(Stage(model, 0, len(model.layers)), lengths, steps=12)
    assert later == [True] * 11
    if name == "mamba2" or len(lengths) == 1:  # merged keys are full, and grow in the first step
        assert first == (len(lengths) > 1)


@pytest.mark.parametrize("name", ["qwen35", "qwen35moe"])
def test_hybrid_gguf_models_are_captured(name, tmp_path):
    stage = load_seat(tiny_stored(name, tmp_path), 0, None, computes_float32=True, keeps_weights=True).stage
    assert type(stage.model).__module__.startswith("meshinfer.")
    assert compare(stage, steps=12) == [False] + [True] * 11


@pytest.mark.ci
@pytest.mark.parametrize("name", ["gemma3_text", "lfm2", "qwen3_next", "nemotron_h", "falcon_h1"])
@pytest.mark.parametrize("layer", range(3))
def test_shadows_are_captured(name, layer):
    assert compare(Stage(make_model(name), layer, layer + 1)) == [False] + [True] * 5


@pytest.mark.ci
@pytest.mark.parametrize("kv_format", ["f16", "q8"])
@pytest.mark.parametrize(("name", "layers"), [("gemma3_text", (1, 2)), ("gemma3n", (0, 6)), ("gpt_oss", (0, 6))])
def test_every_kv_format_is_captured(name, layers, kv_format):
    stage = Stage(make_model(name), *layers)
    stage.kv_format = kv_format
    assert compare(stage) == [False] + [True] * 5


@pytest.mark.parametrize(
    ("name", "sizes"),
    [
        ("qwen3_next", {"linear_key_head_dim": 256, "linear_value_head_dim": 128}),
        ("nemotron_h", {"mamba_head_dim": 128, "ssm_state_size": 256}),
    ],
)
def test_large_states_are_updated_in_place(name, sizes):
    """They would be refused otherwise."""
    assert compare(Stage(make_model(name, **sizes), 0, 3)) == [False] + [True] * 5


def test_a_window_grows_in_usual_steps_until_it_wraps(monkeypatch):
    monkeypatch.setattr(BatchRotatingKVCache, "step", 3)
    assert compare(Stage(make_model("gemma3_text"), 0, 7), [1], steps=9) == [False, True, True, False] + [True] * 5


def test_latent_attention_takes_usual_steps():
    assert not any(compare(Stage(make_model("deepseek_v3"), 0, 5)))


@pytest.mark.ci
@pytest.mark.parametrize("after", [1, 3], ids=["before the capture", "between runs"])
@pytest.mark.parametrize(
    ("name", "take"),
    [
        ("qwen3_next", lambda cache: cache[0][1]),
        ("qwen3_next", lambda cache: copy.copy(cache[0][1])),
        ("qwen3_next", lambda cache: cache[0][0][:1]),
        ("gemma3_text", lambda cache: copy.copy(cache[0].keys)),
        ("gemma3_text", lambda cache: cache[0].values[:1]),
    ],
)
def test_arrays_that_others_hold_are_unchanged(name, take, after):
    stage = Stage(make_model(name), 0, 5)
    cache, captured = batch_after_prompts(stage, [9, 7]), CapturedSteps(stage)

    def decode() -> bool:
        step = inputs(stage, 2, 1)
        is_captured = captured.run(1, *step, cache) is not None
        if not is_captured:
            usual_step(stage, *step, cache)
        return is_captured

    for _ in range(after):
        decode()
    held = take(cache)
    before = np.array(held)
    assert [decode() for _ in range(3)][-1]
    np.testing.assert_array_equal(held, before)


def test_a_large_state_that_would_be_copied_is_refused():
    state = mx.array(np.ones((1, 2**17), np.float32))
    with pytest.raises(CannotCapture, match="large state"):
        CapturedGraph(lambda: write_back(state, state * 2) or [])
    assert state.max().item() == 1


def test_a_cache_that_shares_memory_with_the_batch_is_unchanged():
    stage = Stage(make_model("llama"), 0, 5)
    cache, captured = batch_after_prompts(stage, [9]), CapturedSteps(stage)
    shared = copy.copy(cache[0].keys)
    before = np.array(shared)
    for own in cache:
        own.trim(5)
    for _ in range(4):
        step = inputs(stage, 1, 1)
        if captured.run(1, *step, cache) is None:
            usual_step(stage, *step, cache)
    assert captured.can_capture(1)
    np.testing.assert_array_equal(shared, before)


def test_seats_run_captured_steps(monkeypatch):
    runs, run = [], CapturedGraph.run
    monkeypatch.setattr(CapturedGraph, "run", lambda graph: runs.append(run(graph)))
    LocalPipeline(steppers("llama", [2])).run(8)
    assert runs


@pytest.mark.ci
@pytest.mark.parametrize("name", ["llama", "qwen3_moe", "gpt_oss", "qwen3_5"])
@pytest.mark.parametrize("capturing", slow_except([{0}, {1}, {0, 1}], [{1}]), ids=str)
def test_any_tensor_rank_can_capture(tmp_path, name, capturing):
    write_weights(tmp_path, name, vocab_size=96)
    assert logits_of_group(tmp_path, capturing) == (logits_of_group(tmp_path, ())[0], 3 * len(capturing))


def logits_of_group(directory, capturing) -> tuple[list[bytes], int]:
    """The logits of four decode steps of two ranks, and how many steps the ranks in `capturing` have captured."""

    def work(rank, meeting):
        stage = load_rank(directory, 0, None, rank, meeting).stage
        cache = stage.make_cache()
        usual_step(stage, mx.array([[5, 17, 3]]), (), cache)
        cache = [own.merge([own, own]) for own in cache]
        captured, logits, count = CapturedSteps(stage, has_results=not rank), [], 0
        for token in range(4):
            step = mx.array([[token], [40 + token]]), (), cache
            outputs = captured.run(1, *step) if rank in capturing else None
            count += outputs is not None
            logits.append(np.array(usual_step(stage, *step) if outputs is None else outputs).tobytes())
        return logits, count

    ranks = on_all_ranks(2, work)
    return ranks[0][0], sum(count for _, count in ranks)


@pytest.mark.parametrize("failing_run", [1, 2], ids=["while it captures", "in a replay"])
def test_a_seat_captures_again_after_a_rank_was_lost(tmp_path, monkeypatch, failing_run):
    write_weights(tmp_path, "llama")
    seat = load_seat(tmp_path, 0, None, computes_float32=True, rank=0, ranks=2)
    runs, run = [], CapturedGraph.run

    def echo(data):
        if len(runs) == failing_run:
            runs.append("lost")
            raise PeerLost("the other rank is lost")
        return [memoryview(bytes(data))]

    seat.group.exchange = echo
    expected = LocalPipeline([stepper_of(seat)]).run(8)
    monkeypatch.setattr(CapturedGraph, "run", lambda graph: runs.append("run") or run(graph))
    stepper = stepper_of(seat)
    with pytest.raises(PeerLost):
        LocalPipeline([stepper]).run(8)
    stepper.keep_sessions()
    assert expected
    assert LocalPipeline([stepper]).run(8) == expected
    assert runs[-1] == "run"


def test_a_refused_graph_makes_no_host_calls():
    """The usual step makes them afterwards. Other ranks would get each sum twice."""
    x, calls = mx.array([1.0]), []
    with pytest.raises(CannotCapture, match="reads results"):
        CapturedGraph(lambda: [x + host_call(calls.append, x, x.shape).item()])
    assert not calls
    assert host_call(mx.negative, x, x.shape).item() == -1


def test_a_graph_that_depends_on_results_is_refused():
    x = mx.array([1.0])
    with pytest.raises(CannotCapture, match="reads results"):
        CapturedGraph(lambda: [x + (x * 2).item()])
    assert (x + 1).item() == 2


def test_an_untested_operation_is_refused():
    with pytest.raises(CannotCapture, match="RandomBits"):
        CapturedGraph(lambda: [mx.random.split(mx.random.key(0))])


def test_a_token_outside_the_cache_is_an_error():
    cache, index = mx.array(np.zeros((1, 1, 2, 4), np.float32)), mx.array([1])
    graph = CapturedGraph(lambda: [mx.slice_update(cache, mx.array([[[[1.0] * 4]]]), index, axes=(2,))])
    np.asarray(index)[0] = 2
    with pytest.raises(RuntimeError, match="outside its cache"):
        graph.run()


def test_a_product_is_not_fused_with_one_of_a_captured_graph():
    narrow, wide = (mx.array(np.ones((4, columns), np.float32)) for columns in (64, 128))
    inputs, kept = [], []
    for _ in range(8):
        inputs.append(mx.abs(narrow))
        kept.append(CapturedGraph(lambda: [inputs[0] @ narrow.T]))
        kept += [mx.abs(wide) for _ in range(16)]  # empties malloc's list of recently freed blocks
        inputs.clear()  # so the next array gets this one's address
        assert (mx.abs(wide) @ wide.T).tolist() == [[128] * 4] * 4


def test_a_dropped_graph_frees_its_arrays():
    x = mx.array(np.ones(2**18, np.float32))
    before = mx.get_active_memory()
    graph = CapturedGraph(lambda: [x + x])
    assert mx.get_active_memory() >= before + x.nbytes
    del graph
    assert mx.get_active_memory() <= before


VARIANTS = {
    "plain": {},
    "3 bits": {"quantization": {"group_size": 32, "bits": 3}},
    "4 bits": {"quantization": {"group_size": 32, "bits": 4}},
    "mxfp4": {"quantization": {"group_size": 32, "bits": 4, "mode": "mxfp4"}},
    "mxfp8": {"quantization": {"group_size": 32, "bits": 8, "mode": "mxfp8"}},
    "nvfp4": {"quantization": {"group_size": 16, "bits": 4, "mode": "nvfp4"}},
    "no window, grouped experts": {"layer_types": ["full_attention"] * LAYERS, "n_group": 2, "topk_group": 1},
}


@pytest.mark.parametrize("variant", ["mxfp4", "mxfp8", "nvfp4"])
def test_embeddings_in_small_float_formats_are_captured(tmp_path, variant):
    """MLX dequantises them with general operations, which can change with its version."""
    write_weights(tmp_path, "llama", **VARIANTS[variant])
    stage = load_seat(tmp_path, 0, None, computes_float32=True, keeps_weights=True).stage
    assert compare(stage) == [False] + [True] * 5


@pytest.mark.slow
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("variant", VARIANTS)
def test_every_model_type_has_the_same_bits(tmp_path, variant):
    captured = set()
    for name in sorted({*model_types()} - {*SKIPPED}):
        try:
            write_weights(tmp_path, name, **VARIANTS[variant])
            stage = load_seat(tmp_path, 0, None, computes_float32=True, keeps_weights=True).stage
            usual_step(stage, *inputs(stage, 1, 2), stage.make_cache())
        except MeshinferError, LookupError, RuntimeError, SystemExit, TypeError, ValueError:
            continue  # it does not load (test_every_model.py), or has no such variant
        # mlx-lm sorts the experts of 32 rows.
        if stage.structure.batches and any(compare(stage, [5])) and any(compare(stage, [1, 2, 3, 7] * 8)):
            captured.add(name)
    assert captured >= {"llama", "qwen2", "qwen3", "phi3", "mixtral"}
    if variant == "plain":  # some of these are too narrow for quantization
        assert captured >= {"qwen3_5", "qwen3_5_moe", "gpt_oss", "lfm2"}


@pytest.mark.slow
@pytest.mark.timeout(1800)
def test_every_shardable_model_type_has_the_same_bits(tmp_path):
    captured = set()
    for name in sorted({*model_types()} - {*SKIPPED}):
        try:
            if not hasattr(importlib.import_module(f"mlx_lm.models.{name}").Model, "shard"):
                continue
            write_weights(tmp_path, name, vocab_size=96)
            expected, _ = logits_of_group(tmp_path, ())
        except MeshinferError, AttributeError, ImportError, LookupError, SystemExit, TypeError, ValueError:
            continue  # it does not shard (test_tensor_groups.py), or has no batches
        logits, count = logits_of_group(tmp_path, (0, 1))
        assert logits == expected, name
        if count:
            captured.add(name)
    assert captured >= {"llama", "qwen2", "qwen3", "qwen3_moe"}
