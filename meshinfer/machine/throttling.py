"""Notices when decode steps take far longer than this node's card predicts. Pure.

`calibration` corrects small errors, slowly and in CPU time. CPU time does not advance while a runner waits for swapped
pages or for its CPU quota. So steps are also compared on the wall clock. A large difference is published on the node's
card within seconds, for all kinds of weights, whatever its cause: heat, swapping, a quota, or a wrong measurement.
"""

from __future__ import annotations

from collections import deque
from math import isfinite
from statistics import median

BEGINS_AT = 2.0
"""A node counts as throttled once its steps take this many times as long as predicted. Healthy nodes stay below 1.5."""
ENDS_AT = 1.25
NEWS_RATIO = 1.2
"""Minimum ratio by which the throttling factor must change to be updated, because each update is gossiped."""
GREATEST_FACTOR = 1e4
READINGS = 3
"""Number of recent step-time samples whose median is used, so that a single stall has no effect."""
KEPT_SECONDS = (300.0, 900.0, 3600.0)
"""How long a throttling factor stays in force without new steps, for its first, second and later expiries.

A throttled node whose layers were moved away runs no more steps, so only this expiry clears the factor.
"""


class Throttling:
    """Tracks the factor by which decode steps are slower than the speed probe and other programs' load predict."""

    def __init__(self) -> None:
        self.factor = 1.0
        self._ratios: deque[float] = deque(maxlen=READINGS)
        self._observed_at = 0.0
        self._expired = 0

    def observe(self, predicted_seconds: float, measured_seconds: float, now: float) -> None:
        """Record the current duration of a decode step. The prediction must not include `factor`."""
        if not (predicted_seconds > 0 and measured_seconds > 0 and isfinite(measured_seconds / predicted_seconds)):
            return
        self._ratios.append(measured_seconds / predicted_seconds)
        self._observed_at = now
        if len(self._ratios) == READINGS:
            ratio = min(median(self._ratios), GREATEST_FACTOR)
            if ratio < (ENDS_AT if self.factor > 1 else BEGINS_AT):
                self.factor = 1.0
            elif not 1 / NEWS_RATIO < ratio / self.factor < NEWS_RATIO:
                self.factor = ratio

    def expire(self, now: float) -> bool:
        """Reset the throttling factor if no recent step has confirmed it. Return whether it was reset."""
        kept = KEPT_SECONDS[min(self._expired, len(KEPT_SECONDS) - 1)]
        if self.factor == 1 or now < self._observed_at + kept:
            return False
        self._expired += 1
        self.forget()
        return True

    def forget(self) -> None:
        """Reset the throttling factor and its samples, for example after the speeds were measured again."""
        self.factor = 1.0
        self._ratios.clear()
