"""The layer check finds gross faults, and raises no alarm on a sound device."""

# Needs llama.cpp.

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest
import trio

from meshinfer.machine.layer_jobs import DeviceCheck, check_device, confirmed_check
from meshinfer.wire.layer_check import LM_HEAD, CheckedPart, CheckOrder, StepError
from tests.engine.layer_errors import FAULTS, checked, honest_sweeps
from tests.engine.llama.faulty_gpu import GPU, linux_only, plug_in

ORDER = CheckOrder("", "llama", GPU, 0, 4, 256, 4, "f16")
EVERY_STEP = "every kind of step"


@pytest.mark.ci
@linux_only
def test_each_fault_is_named_by_its_layer_and_step(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    plug_in(tmp_path, monkeypatch)
    results = checked(GPU, ["qwen35moe", *FAULTS], {})
    assert (results["qwen35moe"].fault, results["qwen35moe"].passed) == ("", {LM_HEAD, *range(8)})
    named = {
        "experts": ("with experts", EVERY_STEP),
        "recurrence": ("recurrence", EVERY_STEP),
        "heads": ("(attention", EVERY_STEP),
        "type": ("Q4_1", EVERY_STEP),
        "chunks": ("(attention", "a prefill of 256 tokens"),
        "batches": ("(attention", "a batch of 4"),
    }
    for name, (kind, step) in named.items():
        assert kind in results[name].fault, name
        assert results[name].fault.endswith(step), name


@pytest.mark.ci
@linux_only
@pytest.mark.parametrize("name", ["modernbert", "qwen3-reranker"])
def test_an_embedder_is_checked_whole(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str):
    from tests.engine.embedding.references import write_tiny
    from tests.engine.embedding.test_llama import MODELS, converted

    converted(write_tiny(tmp_path / "source", name), *MODELS[name], tmp_path / "model").close()
    order = replace(ORDER, model_path=str(tmp_path / "model"), end=MODELS[name][1]["block_count"], embedder=name)
    fault = plug_in(tmp_path, monkeypatch)
    sound = trio.run(check_device, order, 120.0)
    assert (sound.fault, sound.passed) == ("", {LM_HEAD, *range(order.end)})
    fault.write_text("chunks 0")
    assert trio.run(check_device, order, 120.0).fault.endswith("in a batch of 16")


@linux_only
@pytest.mark.slow
@pytest.mark.parametrize(("fault", "later"), [("abort 0", False), ("full 0", True), ("hang 0", True)])
def test_a_check_that_cannot_run_is_no_verdict(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str, later: bool
):
    from tests.engine.llama.tiny_models import tiny_model

    tiny_model("llama", tmp_path).rename(tmp_path / "model.gguf")
    plug_in(tmp_path, monkeypatch).write_text(fault)
    result = trio.run(check_device, replace(ORDER, model_path=str(tmp_path)), 45.0)
    assert (result.fault, result.passed, result.is_final) == ("", set(), not later)
    assert result.parts[-1].skipped.startswith("the device")


@pytest.mark.slow
def test_both_jobs_run_on_mlx(tmp_path: Path):
    from tests.engine.mlx.tiny_models import write_model

    write_model(tmp_path, "qwen3_next")
    order = replace(ORDER, model_path=str(tmp_path), engine="mlx", device_id="CPU", end=5)
    result = trio.run(check_device, order, 300.0)
    assert (result.fault, result.passed) == ("", {LM_HEAD, *range(5)})


@pytest.mark.parametrize(
    ("second", "is_fault", "passes"), [((0.9, 0.0), True, False), ((0.0, 0.0), False, True), ((0.0, 0.9), False, False)]
)
def test_only_an_error_in_the_same_step_of_both_runs_is_a_fault(
    second: tuple[float, float], is_fault: bool, passes: bool
):
    async def run(order: CheckOrder) -> list[CheckedPart]:
        errors = second if order.repeated else (0.9, 0.0)
        steps = tuple(map(StepError, ("a decode step", "a batch of 4"), errors, strict=False))
        return [CheckedPart(1, 2, "layer 1", steps, 0.2, () if max(errors) else (1,))]

    result: DeviceCheck = trio.run(confirmed_check, ORDER, run)
    assert (bool(result.fault), bool(result.passed)) == (is_fault, passes)


@pytest.mark.slow
@pytest.mark.timeout(7200)
@pytest.mark.parametrize("device", ["Vulkan0", "bfloat16", "float16"])
def test_no_model_raises_an_alarm(device: str):
    results = checked(device, *honest_sweeps()[device])
    assert not {name: each.fault for name, each in results.items() if each.fault}
    assert sum(bool(each.passed) for each in results.values()) > 0.9 * len(results)
