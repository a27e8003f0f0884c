"""Calibrates the speed probe's results against real decode steps, with one factor per weight format. Pure.

A probe runs for only seconds. The decode steps of real runners also reflect heat and load from other programs. Each
runner's step time is divided by what the cost model predicts from the probe's numbers; the smoothed ratio is the
factor, and the node publishes probe × factor.

- The mean is taken of logarithms, so that twice as slow and twice as fast weigh the same and order matters little.
- The mean is weighted by steps: a minute of decoding counts more than a second.
- The weight of old evidence halves every `HALF_LIFE_SECONDS`, so new runs count more after a pause. The factor itself
  does not drift back while nothing runs, since nothing new is known.
- The factor is clamped between 1/4 and 4. The module `throttling` handles larger and sudden changes.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from math import exp, isfinite, log

from meshinfer.topology.speed import NodeSpeed

GREATEST_FACTOR = 4.0
LEAST_STEPS = 32
"""Decode steps to observe for a weight format before they are used to correct the speed probe's result.

A runner's first steps are slow because of lazy initialisation.
"""
MOST_STEPS = 2000.0
"""Cap on the weight of past measurements, in decode steps: about a minute of a fast model.

Raising it makes the calibration factor adapt more slowly.
"""
HALF_LIFE_SECONDS = 900.0
"""Half-life of past step times in the speed calibration. A laptop may heat up, be unplugged or move in 15 minutes."""
KINDS_LIMIT = 16
"""Maximum number of weight formats to calibrate, equal to the number of speeds that a node's card can hold."""
PREFILL_RATES = ("flops_per_second", "attention_flops_per_second", "pass_bytes_per_second")


@dataclass(frozen=True, slots=True)
class _Evidence:
    steps: int
    """Total number of decode steps observed, without decay."""
    weight: float
    """How many decode steps the mean `log_ratio` represents at the time `at`, after decay."""
    log_ratio: float
    at: float


class Calibration:
    """Tracks the ratio of measured to predicted decode step time for each weight format."""

    def __init__(self) -> None:
        self._evidence: dict[str, _Evidence] = {}

    def observe(self, kind: str, predicted_seconds: float, measured_seconds: float, steps: int, now: float) -> None:
        """Record `steps` decode steps with their measured and predicted time per step.

        The call is ignored if either time is not positive, which means that it is not available yet.
        """
        if steps <= 0 or not (predicted_seconds > 0 and measured_seconds > 0):
            return
        ratio = measured_seconds / predicted_seconds
        if not (isfinite(ratio) and ratio > 0):
            return
        bound = log(GREATEST_FACTOR)
        seen = max(-bound, min(bound, log(ratio)))
        past = self._evidence.get(kind)
        if past is None:
            if len(self._evidence) >= KINDS_LIMIT:
                oldest = min(self._evidence, key=lambda known: self._evidence[known].at)
                del self._evidence[oldest]
            past = _Evidence(0, 0.0, 0.0, now)
        kept = min(past.weight, MOST_STEPS) * 0.5 ** (max(0.0, now - past.at) / HALF_LIFE_SECONDS)
        weight = kept + steps
        mean = past.log_ratio + (seen - past.log_ratio) * steps / weight
        self._evidence[kind] = _Evidence(past.steps + steps, weight, mean, max(now, past.at))

    def factor(self, kind: str) -> float:
        """Measured divided by predicted step time for the weight format `kind`. 1 until enough steps were seen."""
        known = self._evidence.get(kind)
        return exp(known.log_ratio) if known and known.steps >= LEAST_STEPS else 1.0

    def forget(self, kind: str) -> None:
        """Drop a weight format's calibration after a new probe, because it was relative to the old probe's results."""
        self._evidence.pop(kind, None)

    def applied(self, kind: str, speed: NodeSpeed) -> NodeSpeed:
        """Return the probe's `speed`, corrected by the calibration factor.

        Prefill rates are never raised, because fast decode steps say nothing about prefill. Raising them would also
        make an identical but uncalibrated node seem slower.
        """
        corrected = speed.slower(self.factor(kind))
        return replace(
            corrected, **{name: min(getattr(corrected, name), getattr(speed, name)) for name in PREFILL_RATES}
        )
