"""Export and import of each kind of mlx-lm's caches. `tests/engine/test_conformance.py` has what all engines must do."""

from __future__ import annotations

import itertools
from dataclasses import replace
from pathlib import Path

import mlx.core as mx
import numpy as np
import pytest
from mlx_lm.models.cache import RotatingKVCache

from meshinfer.base.errors import BadInput, OutOfMemory, ProtocolError
from meshinfer.engine.mlx.cpu.captured_graph import has_captures
from meshinfer.engine.mlx.loading.loader import LoadedSeat, load_seat
from meshinfer.engine.mlx.stage import Stage
from meshinfer.engine.mlx.stepping import MlxStage
from meshinfer.engine.mlx.steps.captured_steps import _CapturedStep
from meshinfer.pipeline.scheduling.scheduler import Scheduler
from meshinfer.prefix_cache.blocks import BlockNames, KvBlock
from meshinfer.topology.kv_format import KvFormat
from meshinfer.wire.records import Sampling
from tests import slow_except
from tests.engine.block_kit import KIND, export_chain, import_chain, of_layers
from tests.engine.mlx import vlm_models
from tests.engine.mlx.every_model import SKIPPED, model_types, write_weights
from tests.engine.mlx.gpu_path_kit import Instance, on_a_cpu
from tests.engine.mlx.rank_threads import load_rank, on_all_ranks
from tests.engine.mlx.tiny_models import VOCABULARY, make_model, write_model
from tests.pipeline.resume_kit import FragilePipeline, wanted

GREEDY = Sampling(seed=0, temperature=0)
PROMPT = list(range(5, 45))
FAMILIES = ["gemma3_text", "deepseek_v3", "falcon_h1", "qwen3_next", "rwkv7", "gemma3n", "gemma4_text", "nemotron_h"]
RECORDS = [
    replace(wanted(number, prompt, 12, GREEDY), guesses=False)
    for number, prompt in enumerate((PROMPT, list(range(90, 57, -1))), 1)
]


def stepper_of(seat: LoadedSeat) -> MlxStage:
    return MlxStage(seat, max_rows=1, max_tokens=256, context_tokens=512)


def compute(stepper: MlxStage, cache, tokens: list[int]):
    logits = stepper.stage(mx.array([tokens]), (), cache.full())
    mx.eval(logits, stepper.stage.state_arrays(cache.full()))
    cache.length += len(tokens)
    return logits


def chain_of(stepper: MlxStage, cache) -> list[KvBlock]:
    names = BlockNames([0] * cache.length).chain(cache.length, with_state=stepper.needs_snapshots)
    exported = [stepper.export_block(cache, cache.length, name.end, with_state=name.with_state) for name in names]
    return [KvBlock(KIND, name, 0, payloads or ()) for name, payloads in zip(names, exported, strict=True)]


def assert_imports_continue_alike(stepper: MlxStage, lengths=(2, 1, 1, 1, 1, 1, 1, 1, 125, 1, 3, 1)) -> None:
    """After each step of these lengths, an import gives the logits of the original."""
    cache, tokens = stepper.new_cache(), itertools.cycle(PROMPT)
    compute(stepper, cache, [next(tokens) for _ in range(lengths[0])])
    for length in lengths[1:]:
        imported, step = stepper.import_blocks(chain_of(stepper, cache)), [next(tokens) for _ in range(length)]
        np.testing.assert_allclose(compute(stepper, imported, step), compute(stepper, cache, step), atol=2e-4)


def whole(name: str, kv_format: KvFormat = "f32", dtype: mx.Dtype = mx.float32) -> MlxStage:
    model = make_model(name)
    model.set_dtype(dtype)
    stepper = stepper_of(LoadedSeat(Stage(model, 0, len(model.layers)), name, VOCABULARY, 0))
    stepper.set_kv_format(kv_format)
    return stepper


@pytest.mark.parametrize("kv_format", slow_except(["f32", "f16", "q8"], ["q8"]))
@pytest.mark.parametrize("name", slow_except(FAMILIES, ["gemma3_text"]))
def test_an_import_continues_alike_before_and_after_a_window_wraps(name: str, kv_format: KvFormat):
    assert_imports_continue_alike(whole(name, kv_format))


def test_a_window_keeps_its_first_tokens(monkeypatch: pytest.MonkeyPatch):
    stepper = whole("llama")
    monkeypatch.setattr(stepper.stage, "make_cache", lambda: [RotatingKVCache(7, keep=3) for _ in range(5)])
    stepper.needs_snapshots = True
    assert_imports_continue_alike(stepper, (2, *[1] * 12, 4, 1))


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name in model_types() if name not in SKIPPED])
def test_every_model_type_continues_alike_or_has_no_block_format(name: str, tmp_path: Path):
    try:
        write_weights(tmp_path, name)
        stepper = stepper_of(load_seat(tmp_path, 0, None, computes_float32=True))
    except BadInput, SystemExit:
        pytest.skip("it does not run on this machine")
    if not stepper.block_format:
        pytest.skip("it has caches of its own")
    assert_imports_continue_alike(stepper, (8, 1, 9, 1, 120, 1))


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name in vlm_models.CONFIGS if name != "deepseek_v41"])
def test_the_models_of_mlx_vlm_continue_alike(name: str, tmp_path: Path):
    vlm_models.write_model(tmp_path, name)
    stepper = stepper_of(load_seat(tmp_path, 0, None, computes_float32=True))
    assert_imports_continue_alike(stepper, (5, 1, 1, 1, 9, 1, 109, 1, 1, 130, 1, 1))


@pytest.mark.slow
def test_a_model_with_unknown_caches_has_no_block_format(tmp_path: Path):
    vlm_models.write_model(tmp_path, "deepseek_v41")
    assert stepper_of(load_seat(tmp_path, 0, None, computes_float32=True)).block_format == ""


@pytest.mark.parametrize("name", slow_except(FAMILIES, ["qwen3_next"]))
def test_blocks_of_a_whole_model_serve_stages_with_shadows_and_the_reverse(name: str):
    one, split = FragilePipeline(name, is_whole=True), FragilePipeline(name)
    for source, target, record in ((one, split, RECORDS[0]), (split, one, RECORDS[1])):
        cached = [*record.token_ids, *source.run([record])[0][:-1]]
        import_chain(target.stages, target.edges, export_chain(source.stages, cached), cached)
        following = [wanted(3, [*cached, 7, 8, 9], 8, GREEDY)]
        assert target.run(following) == source.run(following)
        assert list(target.origin.cached.values()) == [len(cached)]


@pytest.mark.ci
@on_a_cpu
@pytest.mark.parametrize("gpu", [False, True])
@pytest.mark.parametrize("name", slow_except(["llama", *FAMILIES], ["gemma3_text"]))
def test_a_row_of_a_batch_is_exported_at_every_step_without_changing_a_token(
    name: str, gpu: bool, monkeypatch: pytest.MonkeyPatch
):
    expected = Instance(name, [gpu]).run(*RECORDS)
    # End each turn where the block writer exports: the next step is submitted ahead, but not issued yet.
    monkeypatch.setattr(Scheduler, "is_ahead", False)
    instance, target = Instance(name, [gpu]), FragilePipeline(name, is_whole=True)
    (stepper,), short, was_ahead = instance.steppers, RECORDS[1], False
    instance.open(*RECORDS)
    for count in range(1, 9):
        instance.work(until=lambda count=count: len(instance.tokens(short)) == count)
        was_ahead |= bool(stepper.caches.of_session(2).ahead and stepper.caches.of_session(2).rows == 2)
        text = [*short.token_ids, *instance.tokens(short)]
        target.stages[0].clear()
        import_chain(target.stages, target.edges, export_chain([stepper], text[:-1]), text[:-1])
        assert target.run([wanted(1, text, 4, GREEDY)]) == [expected[1][count : count + 4]]
        assert list(target.origin.cached.values()) == [len(text) - 1]
    instance.work()
    assert [instance.tokens(record) for record in RECORDS] == expected
    assert was_ahead == gpu


@on_a_cpu
@pytest.mark.skipif(not has_captures(), reason="needs the CPU kernels")
@pytest.mark.parametrize("name", slow_except(["llama", "gemma3_text", "qwen3_next"], ["qwen3_next"]))
def test_a_captured_step_runs_again_after_an_export(name: str, monkeypatch: pytest.MonkeyPatch):
    runs, run = [], _CapturedStep.run
    monkeypatch.setattr(_CapturedStep, "run", lambda self, *given: (runs.append(self), run(self, *given)))
    instance, record, chains = Instance(name, [False]), RECORDS[0], []
    instance.open(record)
    for count in range(1, 12):
        instance.work(until=lambda count=count: len(instance.tokens(record)) == count)
        chains.append(export_chain(instance.steppers, [*PROMPT, *instance.tokens(record)[:-1]]))
    assert runs == [runs[0]] * 9


def test_an_export_undoes_a_step_that_was_built_ahead():
    expected = Instance("deepseek_v3", [False, False]).run(RECORDS[0])
    instance, record = Instance("deepseek_v3", [False, False]), RECORDS[0]
    instance.open(record)
    instance.work(until=lambda: len(instance.tokens(record)) == 4)
    before = export_chain(instance.steppers, PROMPT)
    for stepper in instance.steppers:
        stepper.build_ahead()
    assert export_chain(instance.steppers, PROMPT) == before
    instance.work()
    assert [instance.tokens(record)] == expected


def test_a_rank_imports_its_heads_without_the_other_ranks(tmp_path: Path):
    write_model(tmp_path, "llama", mx.float32)

    def work(rank, meeting) -> bool:
        stepper = stepper_of(load_rank(tmp_path, 0, None, rank, meeting))
        cache = stepper.new_cache()
        compute(stepper, cache, PROMPT)
        imported = stepper.import_blocks(chain_of(stepper, cache)) if rank else cache.copy()
        return bool(mx.allclose(compute(stepper, imported, [1]), compute(stepper, cache, [1]), atol=1e-5))

    assert on_all_ranks(2, work) == [True, True]


def test_a_cpu_imports_the_float_type_of_a_gpu():
    gpu, cpu = whole("llama", "f16", mx.bfloat16), whole("llama", "f16")
    cache = gpu.new_cache()
    compute(gpu, cache, PROMPT)
    theirs, ours = cache.distinct[0].keys_and_values()[0], cpu.import_blocks(chain_of(gpu, cache)).distinct[0].keys
    assert (theirs.dtype, ours.dtype) == (mx.bfloat16, mx.float16)
    assert mx.allclose(theirs.astype(mx.float32), ours.astype(mx.float32), atol=1e-6)


@pytest.mark.parametrize("kv_format", ["f32", "f16", "q8"])
@pytest.mark.parametrize("name", slow_except(["llama", "gemma3_text", "falcon_h1"], ["llama"]))
def test_a_cpu_and_a_gpu_continue_from_each_others_blocks(name: str, kv_format: KvFormat):
    for source, target in itertools.permutations((whole(name, kv_format, mx.bfloat16), whole(name, kv_format))):
        assert source.block_format == target.block_format
        theirs, own = source.new_cache(), target.new_cache()
        compute(source, theirs, PROMPT)
        compute(target, own, PROMPT)
        caches = own, target.import_blocks(chain_of(source, theirs)), target.new_cache()
        expected, restored, without = (compute(target, cache, [7]).astype(mx.float32) for cache in caches)
        rounding = mx.abs(compute(source, theirs, [7]) - expected).mean()  # between the two types, without a transfer
        assert mx.abs(restored - expected).mean() < 2 * rounding < mx.abs(without - expected).mean()


def test_payloads_of_another_type_or_of_other_layers_are_refused():
    pipeline = FragilePipeline("llama")
    pipeline.run([wanted(1, PROMPT, 1, GREEDY)])
    chain, (first, _, last) = export_chain(pipeline.stages, PROMPT), pipeline.stages
    (block,) = of_layers(chain, *pipeline.edges[:2])
    payloads = [bytes(each).replace(b"float32", b"complex") for each in block.payloads]
    with pytest.raises(ProtocolError, match="type complex"):
        first.import_blocks([replace(block, payloads=payloads)])
    with pytest.raises(ProtocolError, match="a block of"):
        last.import_blocks([block])


def test_an_import_without_memory_leaves_the_stage_usable(monkeypatch: pytest.MonkeyPatch):
    def refuse(*_):
        raise RuntimeError("[metal::malloc] Attempting to allocate too much")

    stepper = whole("llama")
    cache = stepper.new_cache()
    compute(stepper, cache, PROMPT)
    chain = chain_of(stepper, cache)
    with monkeypatch.context() as patch:
        patch.setattr("meshinfer.engine.mlx.caches.kv_export._joined", refuse)
        with pytest.raises(OutOfMemory):
            stepper.import_blocks(chain)
    assert stepper.import_blocks(chain).length == len(PROMPT)
