"""Notices when a seat computes NaN or infinity from finite inputs.

On a GPU, the runner exits before the values reach another stage, and the response continues on another device. On a
CPU the model is at fault, so only the session fails. Both cases are reported to the agent (`seats.device_faults`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass

import numpy as np

from meshinfer.base.errors import EngineFault
from meshinfer.pipeline.connections.counters import RunnerCounters
from meshinfer.wire.frames import Tensor
from meshinfer.wire.runner_control import COMPUTED_NAN, NAN_REASON

_INFINITY_BITS = {"float16": 0x7C00, "bfloat16": 0x7F80}


@dataclass(slots=True)
class NanWatch:
    """Checks one runner's output tensors for NaN and +inf."""

    is_gpu: bool
    counters: RunnerCounters
    _has_received_nan: bool = False
    """Whether an earlier stage has sent NaN. If so, checking stops, because the NaN stays in this stage's KV cache."""

    def check(self, outputs: Iterable[Tensor], inputs: Callable[[], Iterable[Tensor]] = tuple) -> None:
        """Raises EngineFault if a GPU has computed NaN or +inf from finite inputs."""
        if self._has_received_nan or not any(map(_has_nan, outputs)):
            return
        if any(map(_has_nan, inputs())):
            self._has_received_nan = True
        elif self.is_gpu:
            raise EngineFault(COMPUTED_NAN, reason=NAN_REASON)
        else:
            self.counters.has_computed_nan = True


def _has_nan(tensor: Tensor) -> bool:
    """Whether the tensor contains NaN or +inf. Masks and logits may contain -inf."""
    if tensor.spec.dtype == "float32":
        return not np.frombuffer(tensor.data, np.float32).max(initial=0) < np.inf
    if (infinity := _INFINITY_BITS.get(tensor.spec.dtype)) is None:
        return False
    bits = np.frombuffer(tensor.data, np.uint16)
    return bool(bits.view(np.int16).max(initial=0) >= infinity or bits.max(initial=0) > 0x8000 + infinity)
