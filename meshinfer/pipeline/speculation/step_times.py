"""Estimates the time that draft tokens add to a decode step, and the fastest draft length. Pure.

The cost is not linear. A dense model verifies a few tokens almost for free; a mixture of experts reads further experts
for each. And the time of all steps changes with the context and the laptops' load. A Kalman filter separates these
effects. The *level* is the log time of a plain decode step:

    log(seconds) = level + cost of this draft length + cost of a rollback + cost of returning to plain steps
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

MOST_GUESSED = 15
"""Maximum number of draft tokens in a step.

With the sampled token, such a step has 16 tokens, and takes a CPU four times as long as a plain decode step.
"""
LEAST_GAIN = 1.08
"""Minimum predicted speedup at which speculation starts. The margin allows for noisy estimates."""
LEAST_MEASURED = 2
"""Number of decode steps without draft tokens that are timed as a baseline before a model starts drafting."""
_RETURN_STEPS = 2
"""Number of plain decode steps that run slower after a speculative step.

On a CPU the compute graph must be captured again. On a GPU the next step has not yet been submitted in advance.
"""
_MOST_UNCOMPARED_STEPS = 128
"""After this many speculative steps, a few steps run without drafts to remeasure the baseline. It costs about 1 %."""
_NOISE, _DRIFT = 0.12, 0.04
"""The Kalman filter's standard deviations, in log seconds: of one measurement, and of the baseline's drift per step."""
_OUTLIER_DEVIATIONS = 2.5
_MEMORY = 0.998
"""Decay per step of the cost estimates towards their prior, so that a draft length that once seemed slow is retried."""

_LEVEL, _ROLLBACK, _RETURN = 0, MOST_GUESSED + 1, MOST_GUESSED + 2
"""Indices in the Kalman filter's state. Indices 1 to `MOST_GUESSED` hold the cost of each draft length."""
_LENGTHS = np.arange(MOST_GUESSED + 1)
_PRIOR = np.append(np.log1p(0.15 * _LENGTHS), (0.02, 0.0))
_SLOPE = np.log1p(0.5 * _LENGTHS) - _PRIOR[:_ROLLBACK]
_PRIOR_COVARIANCE = np.diag(np.append(np.zeros(_ROLLBACK), (0.2**2, 0.3**2)))
_PRIOR_COVARIANCE[:_ROLLBACK, :_ROLLBACK] = np.outer(_SLOPE, _SLOPE) + 0.04 * np.log1p(
    np.minimum.outer(_LENGTHS, _LENGTHS)
)
"""The Kalman filter's prior: cost grows with draft length at an unknown rate, and similar lengths cost nearly alike."""


class StepTimes:
    """Measured times of a pipeline's decode steps, for one session that runs alone."""

    def __init__(self) -> None:
        self._state, self._covariance = _PRIOR.copy(), _PRIOR_COVARIANCE.copy()
        self._factors: list[float] = np.exp(self._state).tolist()
        self._plain_steps = self._uncompared_steps = 0
        self.speculative_steps = 0
        """Number of observed steps with draft tokens."""
        self._slower_steps = 0
        """How many of the coming decode steps without drafts will still be slowed by the latest speculative step."""
        self._delays: dict[int, float] = {}
        """For each draft length, how much slower than predicted (in log time) its latest step was, or 0 if no outlier.

        The Kalman filter ignores a single outlier, but accepts a second in a row.
        """
        self._latest_kind = _LEVEL
        self.forget_level()

    def forget_level(self) -> None:
        """Re-estimate the base step time for a new session, whose context changes the time of every step."""
        self._covariance[_LEVEL, _LEVEL] += 100.0
        self._plain_steps = min(self._plain_steps, LEAST_MEASURED - 1)

    def forget_costs(self) -> None:
        """Reset the estimated costs of draft tokens and rollbacks to their prior, but not the baseline step time."""
        self._state[1:] = _PRIOR[1:]
        variance, self._covariance = self._covariance[_LEVEL, _LEVEL], _PRIOR_COVARIANCE.copy()
        self._covariance[_LEVEL, _LEVEL] = variance
        self._factors = np.exp(self._state).tolist()

    @property
    def plain_seconds(self) -> float | None:
        """The estimated time of a decode step without draft tokens. None until enough such steps were measured."""
        return self._factors[_LEVEL] if self._plain_steps >= LEAST_MEASURED else None

    @property
    def needs_plain_step(self) -> bool:
        return self._uncompared_steps % (_MOST_UNCOMPARED_STEPS + _RETURN_STEPS + 1) >= _MOST_UNCOMPARED_STEPS

    @property
    def switching_cost(self) -> float:
        """The cost of starting to speculate: how much it slows the next steps without drafts, in units of such a step.

        The cost is 0 if the latest step was already speculative.
        """
        return (_RETURN_STEPS - self._slower_steps) * max(0.0, self._factors[_RETURN] - 1)

    def cost(self, draft_tokens: int, rollbacks: float) -> float:
        """The expected time of a step with `draft_tokens`, relative to a plain decode step.

        `rollbacks` is the probability that a rejected token forces a rollback of the KV cache.
        """
        verifying = self._factors[min(draft_tokens, MOST_GUESSED)] if draft_tokens else 1.0
        return max(1.0, verifying) * (1 + rollbacks * max(0.0, self._factors[_ROLLBACK] - 1))

    def best_length(
        self,
        acceptance: Sequence[float],
        each: float = 0.0,
        once: float = 0.0,
        least_gain: float = LEAST_GAIN,
        shortest: int = 1,
    ) -> tuple[int, float]:
        """The fastest number of draft tokens and its speedup; (0, 1) if no speedup exceeds `least_gain`.

        `acceptance` has each token's probability, given that those before it are accepted. `each` is an additional cost
        per draft token, and `once` an additional cost per draft, both in plain decode steps.
        """
        best, tokens, reached = (0, 1.0), 1.0, 1.0
        for count, probability in enumerate(acceptance, 1):
            reached *= probability
            tokens += reached
            speedup = tokens / (self.cost(count, 1 - reached) + count * each + once)
            if speedup > max(best[1], least_gain) and count >= shortest:
                best = count, speedup
        return best

    def observe(self, draft_tokens: int, seconds: float, *, after_rollback: bool) -> None:
        """Update the estimates with the measured time of a step."""
        if seconds <= 0:
            return
        kind = min(draft_tokens, MOST_GUESSED) or (_RETURN if self._slower_steps else _LEVEL)
        self.speculative_steps += draft_tokens > 0
        terms = np.zeros(len(_PRIOR))
        terms[_LEVEL] = terms[kind] = 1
        terms[_ROLLBACK] = after_rollback
        self._uncompared_steps = self._uncompared_steps + 1 if draft_tokens or self._slower_steps else 0
        self._slower_steps = _RETURN_STEPS if draft_tokens else max(0, self._slower_steps - 1)
        self._update(terms, math.log(seconds), kind)
        self._factors = np.exp(self._state).tolist()

    def _update(self, terms: NDArray[np.float64], measured: float, kind: int) -> None:
        state, covariance = self._state, self._covariance
        state[1:] += (1 - _MEMORY) * (_PRIOR[1:] - state[1:])
        covariance += (1 - _MEMORY) * (_PRIOR_COVARIANCE - covariance)
        covariance[_LEVEL, _LEVEL] += _DRIFT**2
        error = measured - float(terms @ state)
        limit = _OUTLIER_DEVIATIONS * math.sqrt(covariance[_LEVEL, _LEVEL] + _NOISE**2)
        before = self._delays.get(kind) or self._delays.get(self._latest_kind)
        self._delays[kind], self._latest_kind = error if error > limit else 0.0, kind
        if error > limit:
            if not before:  # Ignore a single outlier, such as a link stall or a kernel compilation.
                return
            error = min(before, error)
        # A large error means that the machine's load has changed, or that drafts cost more than assumed. Raise the base
        # step time's variance, so that the filter adapts quickly.
        if abs(error) > limit:
            covariance[_LEVEL, _LEVEL] += (error / 4 if kind != _LEVEL and error > 0 else error) ** 2
        shared = covariance @ terms
        gain = shared / (float(terms @ shared) + _NOISE**2)
        state += gain * error
        covariance -= np.outer(gain, shared)
        self._plain_steps += kind in (_LEVEL, _RETURN)
