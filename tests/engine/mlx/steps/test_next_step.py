"""A decode step whose graph was built before its input was known."""

from __future__ import annotations

import mlx.core as mx
import numpy as np
import pytest

from meshinfer.engine.mlx.stage import Stage
from meshinfer.engine.mlx.steps.next_step import NextStep
from tests.engine.mlx.tiny_models import make_model


@pytest.mark.skipif(mx.default_device().type != mx.DeviceType.cpu, reason="steps are prepared on a CPU only")
def test_a_prepared_step_writes_into_the_caches():
    """It must not copy them, which takes longer the more tokens they have."""
    stage = Stage(make_model("llama"), 0, 2)
    cache = stage.make_cache()
    mx.eval(stage(mx.array([[1, 2, 3]]), None, cache), stage.state_arrays(cache))

    def place() -> int:
        return np.array(cache[0].keys, copy=False).ctypes.data

    before = place()
    prepared = NextStep(stage, cache, 1)
    assert prepared.fill(mx.array([[4]], mx.int32), ())
    mx.eval(prepared.outputs, prepared.state)

    assert cache[0].offset == 4
    assert place() == before
