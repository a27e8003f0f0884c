"""Detects a model that runs far slower on this machine than its weight format predicts. Pure.

The speed probe runs a plain transformer, so it misses model-specific operations that lack a fast kernel. A model with
such an operation is slow from its first step, even when measured in CPU time. A model that has ever run at its
predicted speed is not marked as slow. A later slowdown comes from the machine, and `throttling` handles it.
"""

from __future__ import annotations

from collections import deque
from statistics import median

from meshinfer.machine.calibration import GREATEST_FACTOR
from meshinfer.machine.throttling import BEGINS_AT, READINGS

MODELS_LIMIT = 64


class SlowModels:
    """Detects models whose recent decode steps take far longer than the speed probe predicts."""

    def __init__(self) -> None:
        self._ratios: dict[str, deque[float]] = {}
        self._was_fast: set[str] = set()

    def observe(self, digest: str, ratio: float, *, is_known_slow: bool) -> float | None:
        """Record measured / predicted time of a step.

        Returns:
            The factor by which the model is slow; 1 if it is not. None if these steps are inconclusive.
        """
        ratios = self._ratios[digest] = self._ratios.pop(digest, deque(maxlen=READINGS))
        ratios.append(ratio)
        if len(self._ratios) > MODELS_LIMIT:
            del self._ratios[oldest := next(iter(self._ratios))]
            self._was_fast.discard(oldest)
        if len(ratios) < READINGS:
            return None
        usual = median(ratios)
        if usual < BEGINS_AT:
            self._was_fast.add(digest)
            return 1.0
        # Mark a model only if it is over `GREATEST_FACTOR` times too slow: `calibration` corrects smaller errors.
        return usual if is_known_slow or (usual > GREATEST_FACTOR and digest not in self._was_fast) else None
