"""A seat answers for the NaN that it computes, and not for those that it receives."""

import numpy as np
import pytest

from meshinfer.base.errors import EngineFault
from meshinfer.pipeline.connections.counters import RunnerCounters
from meshinfer.pipeline.nan_watch import NanWatch
from meshinfer.wire.frames import Tensor, TensorSpec


def tensors(value: float, dtype: str = "float32") -> list[Tensor]:
    array = np.array([-1, value, 60_000], np.float16 if dtype == "float16" else np.float32)
    data = array.view(np.uint16)[1::2] if dtype == "bfloat16" else array
    return [Tensor(TensorSpec(dtype, (3,)), memoryview(data.tobytes()))]


@pytest.mark.parametrize("dtype", ["float32", "float16", "bfloat16"])
@pytest.mark.parametrize("value", [np.nan, -np.nan, np.inf])
def test_a_gpu_fails_and_a_cpu_reports(dtype: str, value: float):
    counters = RunnerCounters()
    NanWatch(True, counters).check(tensors(-np.inf, dtype))
    with pytest.raises(EngineFault):
        NanWatch(True, counters).check(tensors(value, dtype), lambda: tensors(0))
    NanWatch(False, counters).check(tensors(value, dtype))
    assert counters.heartbeat().has_computed_nan


def test_a_received_nan_also_excuses_later_steps():
    watch = NanWatch(False, RunnerCounters())
    watch.check(tensors(np.nan), lambda: tensors(np.nan))
    watch.check(tensors(np.nan), lambda: tensors(0))
    assert not watch.counters.has_computed_nan
