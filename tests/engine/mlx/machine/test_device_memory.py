"""Memory on GPUs, with their facts faked: wired weights, failed allocations, and files that are read before GPU work."""

from __future__ import annotations

import gc
import io
import re
from pathlib import Path
from typing import Any

import mlx.core as mx
import pytest

from meshinfer.base.errors import CorruptModel, OutOfMemory
from meshinfer.base.ids import ModelId, NodeId
from meshinfer.base.units import GIB, MIB
from meshinfer.engine.mlx.loading.loader import load_seat
from meshinfer.topology.placement import Placement, Seat
from meshinfer.wire.runner_control import Loaded, LoadSeat, RunnerFailed
from tests.engine.mlx.tiny_models import write_model
from tests.pipeline.pipeline_kit import EPOCH, INSTANCE, LAYERS, RunnerUnderTest, write_tiny_llama


class Metal:
    """The wired limit as in MLX's `metal/allocator.cpp`."""

    def __init__(self) -> None:
        self.working_set_bytes = 10 * GIB
        self.limits: list[int] = []

    def device_info(self) -> dict[str, Any]:
        return {"device_name": "Apple M3", "max_recommended_working_set_size": self.working_set_bytes}

    def set_wired_limit(self, limit: int) -> int:
        if limit > self.working_set_bytes:
            raise ValueError("[metal::set_wired_limit] larger than the maximum working set size")
        self.limits.append(limit)
        return 0


@pytest.fixture
def metal(monkeypatch: pytest.MonkeyPatch) -> Metal:
    metal = Metal()
    monkeypatch.setattr(mx, "device_info", metal.device_info)
    monkeypatch.setattr(mx, "set_wired_limit", metal.set_wired_limit)
    monkeypatch.delenv("MESHINFER_WIRED_MEMORY", raising=False)
    return metal


@pytest.fixture
def model(tmp_path: Path) -> Path:
    write_model(tmp_path, dtype=mx.float32)
    gc.collect()
    return tmp_path


def test_each_layer_is_wired_before_the_next_is_read(metal: Metal, model: Path) -> None:
    before, wired = mx.get_active_memory(), {}

    def progress(loaded: int, _total: int, _next: int) -> None:
        wired.setdefault(loaded, [0, *metal.limits][-1] - before - MIB)

    seat = load_seat(model, 0, None, computes_float32=False, progress=progress)
    assert len(wired) == 7
    assert all(size >= loaded for loaded, size in wired.items() if loaded)
    # Only MLX's heap fits beside the weights: KV caches must not be wired.
    assert metal.limits[-1] == mx.get_active_memory() + MIB
    assert metal.limits[-1] - before - MIB < 1.1 * seat.weight_bytes


def test_a_draft_model_is_wired_in_addition(metal: Metal, model: Path) -> None:
    seats = [load_seat(model, 0, None, computes_float32=False)]
    alone = metal.limits[-1]
    seats.append(load_seat(model, 0, None, computes_float32=False))
    assert metal.limits[-1] >= alone + seats[1].weight_bytes


def test_no_more_than_the_working_set_is_wired(metal: Metal, model: Path) -> None:
    metal.working_set_bytes = 10_000
    load_seat(model, 0, None, computes_float32=False)
    assert metal.limits[-1] == 10_000


def test_wiring_can_be_switched_off(metal: Metal, model: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MESHINFER_WIRED_MEMORY", "off")
    load_seat(model, 0, None, computes_float32=False)
    assert metal.limits == []


def test_a_seat_loads_if_wiring_is_refused(metal: Metal, model: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(mx, "device_info", lambda: {"max_recommended_working_set_size": GIB})
    metal.working_set_bytes = 0
    assert load_seat(model, 0, None, computes_float32=False).weight_bytes
    assert metal.limits == []


def failing(error: Exception) -> Any:
    def fail(*_arguments: object) -> None:
        raise error

    return fail


@pytest.mark.parametrize(
    "error",
    [
        RuntimeError("[malloc] Unable to allocate 1073741824 bytes."),
        RuntimeError("[metal::malloc] Attempting to allocate 9663676416 bytes which is greater than the maximum"),
        RuntimeError("[METAL] Command buffer execution failed: Insufficient Memory (00000008:kIOGPUCommandBuffer…)"),
        RuntimeError("cudaMallocAsync(&data, size, stream) failed: out of memory"),
        MemoryError(),
    ],
)
def test_a_failed_allocation_is_no_damaged_model(
    error: Exception, model: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(mx, "eval", failing(error))
    with pytest.raises(OutOfMemory, match="ran out of memory") as raised:
        load_seat(model, 0, None, computes_float32=False)
    assert raised.value.peak_bytes == mx.get_peak_memory()


FAILING_RUNNER = """
from meshinfer.runner import main as runner
from meshinfer.engine.mlx.machine.platform import prepare_process
prepare_process(only_models=True)
from meshinfer.engine.mlx.stepping import MlxStage
def fail(*_):
    raise RuntimeError("cudaMallocAsync(&data, size, stream) failed: out of memory")
MlxStage.warm_up = fail
runner.main()
"""


@pytest.mark.ci
def test_a_runner_reports_a_failed_allocation_in_a_step(tmp_path: Path) -> None:
    model = write_tiny_llama(tmp_path / "tiny")
    runner = RunnerUnderTest(FAILING_RUNNER)
    try:
        placement = Placement(
            ModelId("tiny"), "digest", LAYERS, "pipeline", "libp2p", 256, 4, (Seat(NodeId("a"), 0, LAYERS),)
        )
        runner.send(LoadSeat(str(model), INSTANCE, EPOCH, placement, 0, "127.0.0.1", 16, 0))
        failed: RunnerFailed = runner.wait_for(RunnerFailed)
        assert failed.code == "out_of_memory", failed
        assert failed.peak_engine_bytes >= runner.wait_for(Loaded).active_bytes > 0
    finally:
        runner.close()


RUNNER_ON_A_GPU = """
import dataclasses, pathlib
from meshinfer.runner import main as runner
from meshinfer.engine.mlx import engine
platform = dataclasses.replace(engine.prepare_process(only_models=True), computes_float32=False)
engine.prepare_process = lambda **_: platform
import mlx.core as mx
def record(limit):
    pathlib.Path(LIMIT_FILE).write_text(str(limit))
mx.set_memory_limit = record
runner.main()
"""


@pytest.mark.ci
def test_a_gpu_queues_no_more_work_than_the_plan_has_memory_for(tmp_path: Path) -> None:
    model = write_tiny_llama(tmp_path / "tiny")
    runner = RunnerUnderTest(RUNNER_ON_A_GPU.replace("LIMIT_FILE", repr(str(tmp_path / "limit"))))
    try:
        placement = Placement(
            ModelId("tiny"), "digest", LAYERS, "pipeline", "libp2p", 256, 4, (Seat(NodeId("a"), 0, LAYERS),)
        )
        runner.send(LoadSeat(str(model), INSTANCE, EPOCH, placement, 0, "127.0.0.1", 16, 0, working_bytes=5 * MIB))
        loaded: Loaded = runner.wait_for(Loaded)
        assert int((tmp_path / "limit").read_text()) == loaded.active_bytes + 5 * MIB
    finally:
        runner.close()


def test_a_failed_read_is_still_a_damaged_model(model: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(mx, "eval", failing(RuntimeError("[read] Unable to read 4096 bytes from file.")))
    with pytest.raises(CorruptModel):
        load_seat(model, 0, None, computes_float32=False)


def test_no_gpu_work_waits_for_a_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """mlx-lm stacks experts that are stored one by one."""
    write_model(tmp_path, "qwen3_moe", dtype=mx.float32)
    (file,) = tmp_path.glob("*.safetensors")
    tensors: Any = mx.load(str(file))
    mx.eval(tensors)
    for name in [name for name in tensors if "switch_mlp" in name]:
        for number, expert in enumerate(tensors.pop(name)):
            tensors[name.replace("switch_mlp", f"experts.{number}")] = expert
    mx.save_safetensors(str(file), tensors, metadata={"format": "mlx"})
    (tmp_path / "model.safetensors.index.json").unlink()
    del tensors, expert
    gc.collect()
    evaluate: Any = mx.eval
    computed_from_files: list[bool] = []

    def recording(*arrays: Any) -> None:
        for array in arrays[0] if isinstance(arrays[0], list) else ():
            graph = io.StringIO()
            mx.export_to_dot(graph, array)
            operations = set(re.findall(r'label ="(\w+)"', graph.getvalue()))
            if "Concatenate" in operations:
                computed_from_files.append("Load" in operations)
        evaluate(*arrays)

    monkeypatch.setattr(mx, "eval", recording)
    before = mx.get_active_memory()
    seat = load_seat(tmp_path, 0, None, computes_float32=False)
    assert computed_from_files
    assert not any(computed_from_files)
    assert mx.get_active_memory() - before < 1.1 * seat.weight_bytes, "stored tensors stay in memory"
