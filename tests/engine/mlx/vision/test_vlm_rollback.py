"""Rejected draft tokens leave no trace in mlx-vlm's caches. `tests/pipeline/speculation/test_rollback.py` has whole sessions."""

from __future__ import annotations

import random
from pathlib import Path
from typing import Any

import mlx.core as mx
import numpy as np
import pytest

from meshinfer.engine.mlx.loading.loader import load_seat
from meshinfer.engine.mlx.stepping import MlxStage
from meshinfer.wire.steps import CacheOperation, StepControl
from tests import slow_except
from tests.engine.mlx.caches.test_kv_export import chain_of, compute, stepper_of
from tests.engine.mlx.gpu_path_kit import path
from tests.engine.mlx.vlm.mac_constants import as_on_a_mac
from tests.engine.mlx.vlm_models import ROLLED_BACK, write_model

pytest.importorskip("mlx_vlm")

TEXT = random.Random(0).choices(range(2, 90), k=300)


def started(directory: Path, name: str, *, gpu: bool = False) -> MlxStage:
    # With few heads, an indexer often scores 0, and such ties fall by the length of the step.
    write_model(directory, name, **{"indexer_n_heads" if "qwen" in name else "index_n_heads": 32})
    with path(gpu=gpu):
        stepper = stepper_of(load_seat(directory, 0, None, computes_float32=True))
    stepper.detach(StepControl((CacheOperation("new", 1), CacheOperation("merge", 2, (1,)))), {}, ())
    return stepper


def verify(stepper: MlxStage, start: int, end: int, rejected: int) -> Any:
    """The logits of `TEXT[start:end]`, from a step with that many further tokens."""
    tokens = [*TEXT[start:end], *[91] * rejected]
    logits = np.array(stepper.run(StepControl((), 2, ((1, start, len(tokens)),), samples=True), mx.array([tokens])))
    if rejected:
        stepper.detach(StepControl((CacheOperation("trim", 2, rows=(rejected,)),)), {1: end + rejected}, ())
    return logits[: end - start]


@pytest.mark.ci
@pytest.mark.parametrize("length", slow_except([12, 270], [12]))
@pytest.mark.parametrize("name", slow_except([*ROLLED_BACK, "mistral5"], ROLLED_BACK))
def test_logits_and_blocks_equal_those_without_draft_tokens(name: str, length: int, tmp_path: Path):
    """Windows have 6 tokens, groups have 4 and 128, and buffers grow at 256."""
    stepper, chance, start = started(tmp_path, name), random.Random(1), 0
    expected: Any = np.array(compute(stepper, stepper.new_cache(), TEXT[: length + 30]))[0]
    while start < length:
        kept = chance.choice((1, 1, 2, 3, 5, 9))
        found = verify(stepper, start, start + kept, chance.choice((0, 1, 16 - kept, chance.randint(1, 16 - kept))))
        np.testing.assert_allclose(found, expected[start : start + kept], atol=1e-3)
        start += kept
    verify(stepper, start, start + 16, 0)
    cache = stepper.detach_all({1: start + 16})[1]
    imported, following = stepper.import_blocks(chain_of(stepper, cache)), slice(start + 1, start + 9)
    for each in (cache, imported):
        np.testing.assert_allclose(compute(stepper, each, TEXT[following])[0], expected[following], atol=1e-3)


@pytest.mark.slow
@pytest.mark.parametrize("name", [*ROLLED_BACK, "mistral5"])
def test_a_mac_rolls_back_alike(name: str, tmp_path: Path):
    with as_on_a_mac():
        test_logits_and_blocks_equal_those_without_draft_tokens(name, 40, tmp_path)


@pytest.mark.parametrize("gpu", slow_except([False, True], [False]))
@pytest.mark.parametrize("name", slow_except(ROLLED_BACK, ["deepseek_v4"]))
def test_speculative_steps_write_into_the_kv_cache_in_place(name: str, gpu: bool, tmp_path: Path):
    stepper = started(tmp_path, name, gpu=gpu)

    def addresses() -> list[int]:
        mx.synchronize()
        parts = [vars(part) for own in stepper.caches.batch(2).distinct for part in own.parts]
        arrays = [part.get(key) for part in parts if "max_size" not in part for key in ("keys", "entries")]
        return [np.asarray(memoryview(array)).ctypes.data for array in arrays if array is not None]

    verify(stepper, 0, 9, 0)
    assert (before := addresses())
    for start in (9, 14, 19):
        verify(stepper, start, start + 5, 6)
        assert addresses() == before
