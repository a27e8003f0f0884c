"""`engine.mlx.machine.speed`, `engine.mlx.machine.memory_trial` and the job that runs them."""

from __future__ import annotations

import json
import math
import os
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import mlx.core as mx
import msgspec
import pytest

from meshinfer.base.errors import BadInput
from meshinfer.base.ids import ModelId
from meshinfer.engine.mlx.cpu.captured_graph import has_captures
from meshinfer.engine.mlx.distributed.buffers import to_bytes
from meshinfer.engine.mlx.loading.loader import parameters_of
from meshinfer.engine.mlx.machine.memory_trial import LEFT_SHARE, STEPS, Pressure, try_memory
from meshinfer.engine.mlx.machine.platform import Platform, prepare_process, uses_gpu_path
from meshinfer.engine.mlx.machine.random_stage import CONTEXT_TOKENS, RandomStage, random_stage, recurrent_stage
from meshinfer.engine.mlx.machine.speed import CHUNK_LAYERS, measure_speeds
from meshinfer.migrations.model_cards import is_outdated
from meshinfer.topology.arithmetic import Arithmetic
from meshinfer.topology.speed import RECURRENCES, is_plausible
from meshinfer.wire.speed_probe import LayerShape, MeasuredKind, MemoryTrial, SpeedReport, packing_of
from tests import slow_except
from tests.engine.mlx.cards import describe_model
from tests.engine.mlx.tiny_models import write_model

SMALL = LayerShape(hidden=256, intermediate=512, heads=4, kv_heads=2, vocabulary=1000)
GIB = 2**30


@pytest.mark.ci
@pytest.mark.parametrize(
    "kind",
    slow_except(
        ["float32", "bfloat16", "q4g32", "q4g64", "q8g64", "q6g128", "mxfp4", "nvfp4", "q4_k"],
        ["bfloat16", "q4g64", "q4_k"],
    ),
)
def test_every_kind_gives_valid_rates(kind: str) -> None:
    """Without any time, each measurement still runs once."""
    (measured,) = measure_speeds([(kind, SMALL)], prepare_process(), seconds=0.0)
    assert measured.kind == kind
    assert measured.samples == 1
    numbers = measured.speed.numbers
    assert all(math.isfinite(number) and number >= 0 for number in numbers)
    assert measured.speed.stream_bytes_per_second > 0
    assert measured.speed.flops_per_second > 0


@pytest.mark.ci
@pytest.mark.parametrize("is_gpu", [False, True])
def test_rates_are_those_of_a_simulated_machine(is_gpu: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """The GPU makes each step wait for 0.3 ms, and compiles for longer than the probe may take."""
    stream, row, cache, flops, unpack, attention = 8e9, 12e9, 5e9, 6e10, 2e9, 3e10
    layer, step_element, token, token_element = 4e-5, 1e-9, 1e-4, 7e-9
    clock = SimpleNamespace(seconds=0.0, compiling=12.0 * is_gpu)
    platform = Platform(False, "GPU", GIB, "") if is_gpu else prepare_process()

    def wait() -> None:
        clock.seconds += 0.0003 * is_gpu + clock.compiling
        clock.compiling = 0.0

    def is_recurrent(stage: RandomStage) -> bool:
        return stage.stage.model.model_type != "llama"

    def decode(stage: RandomStage) -> None:
        wait()
        own = stage.stage.own_caches(stage.cache)
        if is_recurrent(stage):
            state = stage.state_elements * step_element
            clock.seconds += len(own) * (stage.layer_bytes / stream + layer + state)
        elif stage.shape.hidden == SMALL.hidden:  # narrow layers take no time, so there are no overheads
            weights = stage.layer_bytes * (1 / stream + (stage.rows - 1) / row)
            context = stage.context_bytes / cache + CONTEXT_TOKENS * 4 * SMALL.hidden / attention
            clock.seconds += len(own) * (weights + (0 if own[0].empty() else context))

    def prefill(stage: RandomStage, tokens: int) -> None:
        wait()
        work = 2 * tokens * (SMALL.weights + SMALL.hidden * tokens)
        clock.seconds += CHUNK_LAYERS * (stage.layer_bytes / unpack + work / flops)

    def continue_prefill(stage: RandomStage, tokens: int) -> None:
        if is_recurrent(stage):
            wait()
            matrices = stage.layer_bytes / unpack + 2 * tokens * stage.layer_weights / flops
            clock.seconds += matrices + tokens * (token + stage.state_elements * token_element)
        else:
            prefill(stage, tokens)
            clock.seconds += tokens * CONTEXT_TOKENS * 4 * SMALL.hidden / attention

    def fetch(array: mx.array) -> memoryview:
        wait()
        return to_bytes(array)

    monkeypatch.setattr("meshinfer.engine.mlx.distributed.tensor_group.to_bytes", fetch)
    monkeypatch.setattr(RandomStage, "state_elements", property(lambda stage: stage.layer_weights // 4))
    monkeypatch.setattr(RandomStage, "continue_prefill", continue_prefill)
    monkeypatch.setattr(RandomStage, "decode", decode)
    monkeypatch.setattr(RandomStage, "prefill", prefill)
    monkeypatch.setattr(Platform, "timer", lambda _: clock.seconds)
    monkeypatch.setattr(
        "meshinfer.engine.mlx.machine.speed.waited_seconds", lambda: 0.0
    )  # real load would discard runs
    shape = SMALL.with_recurrences(["delta"])
    (measured,) = measure_speeds([("q4g32", shape)], platform, seconds=5.0, now=lambda: clock.seconds)
    assert measured.samples > 1
    speed = measured.speed
    assert speed.stream_bytes_per_second == pytest.approx(stream)
    assert speed.row_bytes_per_second == pytest.approx(row)
    assert speed.cache_bytes_per_second == pytest.approx(cache)
    assert speed.flops_per_second == pytest.approx(flops)
    assert speed.pass_bytes_per_second == pytest.approx(unpack)
    assert speed.attention_flops_per_second == pytest.approx(attention)
    assert speed.all_reduce_seconds == pytest.approx(0.0003 * is_gpu)
    (delta,) = speed.recurrences
    assert delta.times == pytest.approx((layer, step_element, token, token_element))


@pytest.mark.parametrize(("name", "kind"), list(zip(RECURRENCES, ("q4_k", "q4g128", "bfloat16", "mxfp4"), strict=True)))
def test_recurrences_are_measured_with_finite_numbers_and_captured_steps(name: str, kind: str) -> None:
    platform = prepare_process()
    dtype = mx.float32 if platform.computes_float32 and not platform.keeps_weights else mx.bfloat16
    stages = [recurrent_stage(name, packing_of(kind), 1, dtype, platform, is_narrow=each) for each in (True, False)]
    for stage in stages:
        stage.continue_prefill(4)
        stage.decode()
        assert all(mx.isfinite(state).all().item() for state in stage.stage.state_arrays(stage.cache))
        if has_captures() and not uses_gpu_path():
            assert stage.captured.run(1, mx.array([[0]]), (), stage.cache) is not None
    assert stages[1].state_elements >= 4 * stages[0].state_elements > 0


@pytest.mark.parametrize(
    ("model", "recurrences"),
    [("qwen3_next", ("delta",)), ("nemotron_h", ("ssm",)), ("lfm2", ("conv",)), ("rwkv7", ("scan",)), ("gpt_oss", ())],
)
def test_a_probe_is_asked_for_the_recurrences_of_a_model(tmp_path: Path, model: str, recurrences: tuple[str]) -> None:
    write_model(tmp_path, model, mx.float32)
    card = describe_model(tmp_path, ModelId("t/model"))
    assert LayerShape.parse(str(LayerShape.of(card))).recurrences == recurrences
    assert not is_outdated(card)
    assert is_outdated(replace(card, revision=0)) == bool(recurrences)


def test_card_names_the_cache_that_a_layer_shares(tmp_path: Path) -> None:
    write_model(tmp_path, "gemma4_text", mx.float32)
    card = describe_model(tmp_path, ModelId("t/model"))
    for owner, sharer in zip(card.layers[4:6], card.layers[6:], strict=True):
        assert (sharer.kv_elements_per_token, sharer.shared_kv_elements_per_token) == (0, owner.kv_elements_per_token)
        assert sharer.kv_tokens_limit == owner.kv_tokens_limit
        assert sharer.attention_flops_per_pair == owner.attention_flops_per_pair > 0
    assert is_outdated(replace(card, revision=0))


@pytest.mark.skipif(not has_captures() or uses_gpu_path(), reason="needs the CPU kernels and the CPU path")
@pytest.mark.parametrize("kind", ["bfloat16", "q4g64", "q4_k"])
def test_measured_steps_are_captured_as_in_a_seat(kind: str) -> None:
    stage = random_stage(packing_of(kind), SMALL, 2, mx.bfloat16, prepare_process())
    stage.decode()
    assert stage.captured.run(1, mx.array([[0]]), (), stage.cache) is not None


@pytest.mark.parametrize("kind", ["q4g64", "q4_1", "mxfp4_gguf"])
def test_measured_layers_compute_no_subnormal_numbers(kind: str) -> None:
    stage = random_stage(packing_of(kind), SMALL, 2, mx.bfloat16, prepare_process())
    (hidden,) = stage.stage(mx.zeros((1, 20), mx.int32), (), stage.cache)
    assert not hidden.any().item()


@pytest.mark.ci
def test_time_is_shared_among_kinds() -> None:
    """With a clock that advances one second per call, every kind is still measured, with few calls."""
    looks = iter(range(10_000))
    kinds = [(kind, SMALL) for kind in ("float32", "q4g64")]
    measured = measure_speeds(kinds, prepare_process(), seconds=5.0, now=lambda: float(next(looks)))
    assert [one.kind for one in measured] == ["float32", "q4g64"]
    assert next(looks) < 100


def test_unknown_kind_is_refused() -> None:
    with pytest.raises(BadInput, match="no kind of weights"):
        measure_speeds([("q9g1", SMALL)], prepare_process(), seconds=0.0)


# --- memory ---------------------------------------------------------------------------------------


def trial(asked: int, pressures: list[Pressure] | None = None, refuse_after: int = 10**9) -> MemoryTrial:
    blocks = 0

    def allocate(_size: int) -> object:
        nonlocal blocks
        if blocks >= refuse_after:
            raise RuntimeError("[malloc] Unable to allocate")
        blocks += 1
        return object()

    steps = iter(pressures or [])
    calm = Pressure(total=32 * GIB, available=20 * GIB, swapped=0)
    return try_memory(asked, allocate, lambda: next(steps, calm), lambda: 0.0)


def test_all_requested_memory_is_usable_without_an_obstacle() -> None:
    assert trial(10 * GIB) == MemoryTrial(10 * GIB, 10 * GIB)
    assert trial(7) == MemoryTrial(7, 7)
    assert trial(0) == MemoryTrial(0, 0)


def test_trial_ends_at_the_first_failed_allocation() -> None:
    result = trial(STEPS * GIB // 4, refuse_after=3)
    assert result == MemoryTrial(STEPS * GIB // 4, 3 * GIB // 4, "refused")
    assert result.usable_bytes == 3 * GIB // 4


def test_trial_ends_when_the_machine_swaps_or_runs_short() -> None:
    calm = Pressure(32 * GIB, 20 * GIB, swapped=GIB)
    swaps = Pressure(32 * GIB, 20 * GIB, swapped=2 * GIB)
    short = Pressure(32 * GIB, int(LEFT_SHARE * 32 * GIB), swapped=GIB)
    for bad in (swaps, short):
        result = trial(STEPS * GIB // 4, [calm, calm, calm, bad])
        assert (result.stopped_by, result.usable_bytes) == ("pressure", GIB // 2)


def test_trial_ends_after_its_time_limit() -> None:
    looks = iter(range(100))
    calm = Pressure(32 * GIB, 20 * GIB, 0)
    result = try_memory(GIB, lambda _size: object(), lambda: calm, lambda: next(looks) / 4)
    assert result.stopped_by == "time"
    assert result.got_bytes < GIB
    assert result.usable_bytes == GIB


def test_trial_allocates_and_frees_real_memory() -> None:
    before = mx.get_active_memory()
    mx.reset_peak_memory()
    assert try_memory(64 * 2**20, pressure=lambda: Pressure(32 * GIB, 20 * GIB, 0)).got_bytes > 0
    assert mx.get_peak_memory() > before
    assert mx.get_active_memory() == before


# --- the process ----------------------------------------------------------------------------------


def job(*arguments: str) -> subprocess.CompletedProcess[bytes]:
    command = [sys.executable, "-P", "-m", "meshinfer.runner", "speed", *arguments]
    return subprocess.run(command, capture_output=True, timeout=120, check=False)


@pytest.mark.ci
def test_job_prints_one_line_of_json() -> None:
    done = job(
        "--kinds", "float32,q4g64", "--shapes", f"{SMALL},{SMALL}", "--seconds", "0", "--memory-bytes", "1000000"
    )
    assert done.returncode == 0, done.stderr
    report = msgspec.json.decode(done.stdout, type=SpeedReport)
    assert [measured.kind for measured in report.kinds] == ["float32", "q4g64"]
    assert report.memory is not None
    assert report.memory.usable_bytes == 1_000_000


@pytest.mark.ci
@pytest.mark.parametrize("arguments", [("--kinds", "nonsense"), ("--kinds", "float32", "--shapes", "7x7")])
def test_job_reports_invalid_arguments(arguments: tuple[str, ...]) -> None:
    done = job("--seconds", "0", *arguments)
    assert done.returncode == 1
    assert json.loads(done.stdout)["error"]["code"] == "bad_input"


# --- kinds ----------------------------------------------------------------------------------------


def test_card_contains_the_kind_of_weights(tmp_path: Path) -> None:
    write_model(tmp_path / "plain", "llama", mx.bfloat16)
    card = describe_model(tmp_path / "plain", ModelId("t/plain"))
    assert (card.weight_kind, card.head_kind) == ("bfloat16", "bfloat16")
    for mode, bits, kind in (("affine", 4, "q4g32"), ("affine", 8, "q8g32"), ("mxfp4", 4, "mxfp4")):
        quantization = {"group_size": 32, "bits": bits, "mode": mode}
        write_model(tmp_path / kind, "llama", mx.bfloat16, quantization=quantization)
        card = describe_model(tmp_path / kind, ModelId("t/quantised"))
        assert (card.weight_kind, card.head_kind) == (kind, kind)


def test_real_model_has_four_bit_layers_and_an_eight_bit_lm_head(smollm2: Path) -> None:
    card = describe_model(smollm2, ModelId("smollm2"))
    assert (card.weight_kind, card.head_kind) == ("q4_1", "q8_0")
    assert str(LayerShape.of(card)) == "576x1536x9x3x49152"


def test_random_layers_have_the_size_of_real_ones(smollm2: Path) -> None:
    card = describe_model(smollm2, ModelId("smollm2"))
    stage = random_stage(packing_of(card.weight_kind), LayerShape.of(card), 1, mx.float32, prepare_process())
    assert stage.layer_bytes == card.layers[0].weights.resident(Arithmetic.of(True, prepare_process().keeps_weights))
    assert parameters_of(stage.stage.model)


def test_report_survives_encoding() -> None:
    (measured,) = measure_speeds([("float32", SMALL)], prepare_process(), seconds=0.0)
    assert isinstance(measured, MeasuredKind)
    report = SpeedReport((measured,), MemoryTrial(10, 5, "refused"), 1.0)
    assert msgspec.json.decode(msgspec.json.encode(report), type=SpeedReport) == report


@pytest.mark.skipif(
    sys.platform != "linux" or mx.default_device().type != mx.DeviceType.cpu, reason="needs a Linux CPU"
)
@pytest.mark.slow
def test_the_clock_sees_the_work_of_mlx_without_the_kernels() -> None:
    """MLX then computes in a thread of its own. The shape is that of a model with 8 billion weights."""
    job = ["speed", "--kinds", "q4g64", "--shapes", "4096x14336x32x8x1024", "--seconds", "0.5"]
    environment = {**os.environ, "MESHINFER_KERNELS": "off"}
    done = subprocess.run(
        [sys.executable, "-m", "meshinfer.runner", *job], env=environment, capture_output=True, check=True
    )
    (measured,) = msgspec.json.decode(done.stdout, type=SpeedReport).kinds
    assert is_plausible("q4g64", measured.speed, Arithmetic.FLOAT32, 1)
