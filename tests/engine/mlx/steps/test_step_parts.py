"""Decode steps reach Metal in parts that do not block, unless the user or the memory says otherwise."""

from __future__ import annotations

import io
import json
import math
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Any

import mlx.core as mx
import pytest

from meshinfer.engine import jobs
from meshinfer.engine.mlx.loading.structure import arrays_in
from meshinfer.engine.mlx.machine import buffer_trial, memory
from meshinfer.engine.mlx.steps import step_parts
from meshinfer.wire.records import OpenSession, Sampling
from tests.engine.mlx import gpu_path_kit
from tests.engine.mlx.gpu_path_kit import DeviceLog, Instance, compilation, on_a_cpu
from tests.engine.mlx.tiny_models import make_model
from tests.pipeline.resume_kit import wanted

pytestmark = on_a_cpu

OPS, MB = "MLX_MAX_OPS_PER_BUFFER", "MLX_MAX_MB_PER_BUFFER"
DEFAULTS = 40, 40
MOST_OUTSTANDING = 10
"""Metal blocks the submitting thread above this number of buffers that a limit has closed."""
LAYERS = 20
PARTS = [1, 3, 4, 8, 4]


@dataclass(frozen=True)
class Submission:
    layers: int
    operations: int
    limits: tuple[int, int]


@pytest.fixture(autouse=True)
def _deep_mixture_of_experts(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(gpu_path_kit, "sharp_model", lambda name: make_model(name, num_hidden_layers=LAYERS))
    monkeypatch.setattr(memory, "_limit_bytes", math.inf)
    for name in (OPS, MB):
        monkeypatch.delenv(name, raising=False)
    with compilation(on=False):
        yield


def recorded(monkeypatch: pytest.MonkeyPatch) -> list[Submission]:
    """A list that receives each submission or evaluation of layers, with the limits that Metal would read."""
    found: list[Submission] = []

    def recording(evaluate: Any) -> Any:
        def call(*trees: Any) -> None:
            graph = io.StringIO()
            mx.export_to_dot(graph, *arrays_in(trees))
            if layers := graph.getvalue().count('"ArgPartition"'):  # each router has one
                limits = mx.config.get(OPS, DEFAULTS[0]), mx.config.get(MB, DEFAULTS[1])
                found.append(Submission(layers, graph.getvalue().count("label ="), limits))
            evaluate(*trees)

        return call

    for name in ("async_eval", "eval"):
        monkeypatch.setattr(mx, name, recording(getattr(mx, name)))
    return found


def started(instance: Instance) -> OpenSession:
    record = replace(wanted(1, range(1, 9), 8, Sampling(seed=1)), guesses=False)
    instance.open(record)
    instance.work(lambda: len(instance.tokens(record)) == 2)
    return record


def next_step(instance: Instance, record: OpenSession) -> None:
    count = len(instance.tokens(record)) + 1
    instance.work(lambda: len(instance.tokens(record)) == count)


@pytest.mark.ci
@pytest.mark.parametrize(("stages", "parts"), [(1, PARTS), (2, [1, 1, 3, 4, 8, 3])])
def test_decode_is_submitted_in_parts_that_do_not_block(stages: int, parts: list[int], monkeypatch: pytest.MonkeyPatch):
    instance, on_cpu = Instance("qwen3_moe", [True] * stages), Instance("qwen3_moe", [False])
    submissions = recorded(monkeypatch)
    record = started(instance)
    prefill = submissions[0]
    submissions.clear()
    next_step(instance, record)
    assert sum(each.operations for each in submissions) // DEFAULTS[0] > MOST_OUTSTANDING, "MLX's limits would block"
    assert sum(each.operations // each.limits[0] for each in submissions) == 0
    assert min(each.limits[1] for each in submissions) > 8 * 2100, "Mi elements in eight layers of Kimi K2"
    assert [each.layers for each in submissions] == parts
    assert prefill.limits == DEFAULTS, "a prefill needs no more memory"
    monkeypatch.undo()
    instance.work()
    assert [instance.tokens(record)] == on_cpu.run(record)


def test_a_limit_of_the_user_wins(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv(MB, "123")
    assert step_parts.decode_buffer_limits().keys() == {OPS}
    monkeypatch.setenv(OPS, "45")
    assert not step_parts.decode_buffer_limits()


@pytest.mark.ci
@pytest.mark.parametrize(
    ("kv_format", "spare_bytes", "is_short"), [("f32", 0, False), ("f32", -1, True), ("q8", 1000, True)]
)
def test_a_shortage_of_memory_leaves_the_limits_to_mlx(
    kv_format: Any, spare_bytes: int, is_short: bool, monkeypatch: pytest.MonkeyPatch
):
    """A KV cache of 8 bits needs memory for its decoded copy."""
    instance = Instance("qwen3_moe", [True])
    instance.steppers[0].stage.kv_format = kv_format
    record, submissions = started(instance), recorded(monkeypatch)
    monkeypatch.setattr(mx, "set_memory_limit", lambda _: None)
    monkeypatch.setattr(mx, "get_active_memory", lambda: 10**9)
    for spare, expected in ((spare_bytes, is_short), (10**9, False)):
        memory.bound_queued_work(10**9 + spare)
        submissions.clear()
        next_step(instance, record)
        assert [each.limits == DEFAULTS for each in submissions] == [expected] * len(PARTS)


def test_a_step_ahead_stays_behind_the_step_that_holds_a_large_kv_cache(monkeypatch: pytest.MonkeyPatch):
    """Metal would otherwise copy the cache. The waits never leave the GPU idle."""
    monkeypatch.setattr(step_parts, "_MOST_COPIED_BYTES", 0)
    instance = Instance("qwen3_moe", [True])
    log, unfinished = DeviceLog(instance, monkeypatch), list[int]()
    record, submit = started(instance), mx.async_eval
    monkeypatch.setattr(mx, "async_eval", lambda *trees: unfinished.append(len(log._queued)) or submit(*trees))
    idle_waits = log.idle_waits
    next_step(instance, record)
    # The sampling comes first. Had a part's own predecessor been unfinished, a whole step would lie before it.
    assert len(unfinished) == 1 + len(PARTS)
    assert all(0 < count < len(PARTS) for count in unfinished[1:])
    assert log.idle_waits == idle_waits


def test_the_self_test_decodes_with_both_limits(monkeypatch: pytest.MonkeyPatch):
    compare, submissions = buffer_trial.compare_buffer_limits, recorded(monkeypatch)
    monkeypatch.setattr(buffer_trial, "compare_buffer_limits", lambda **given: compare(**given, rounds=2, count=2))
    result = json.loads(jobs.buffers())
    assert [each.keys() for each in result["rounds"]] == [{"lifted", "default"}] * 2
    assert result["same_tokens"]
    assert 2 * sum(each.limits == DEFAULTS for each in submissions) == len(submissions) > 0
