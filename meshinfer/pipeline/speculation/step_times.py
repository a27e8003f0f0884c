"""Estimates the time that draft tokens add to a decode step, and the fastest draft length. Pure.

The cost is not linear. A dense model verifies a few tokens almost for free; a mixture of experts reads further experts
for each. And the time of all steps changes with the context and the laptops' load. A Kalman filter separates these
effects. The *level* is the log time of a plain decode step:

    log(seconds) = level + cost of this draft length + cost of a rollback + cost of a recent change of the length

Steps are timed through the whole pipeline, so a slow link makes draft tokens cheap.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

MOST_GUESSED = 30
"""Maximum number of draft tokens in a step. From 32 tokens on, llama.cpp would upload the experts that are in RAM."""
LEAST_GAIN = 1.08
"""Minimum predicted speedup at which speculation starts. The margin allows for noisy estimates."""
LEAST_MEASURED = 2
"""Number of decode steps without draft tokens that are timed as a baseline before a model starts drafting."""
_CHANGED_STEPS = 2
"""Number of steps that run slower after the draft length has changed: one builds a graph, and the next captures it."""
_BRIEF_STEPS, _LASTING_STEPS = 1.5, 8.0
"""For how many steps a new length is expected to stay: for a copied passage, and for a model's drafts.

Raising them changes the length more often.
"""
_MOST_UNCOMPARED_STEPS = 128
"""After this many speculative steps, a few steps run without drafts to remeasure the baseline. It costs about 1 %."""
_NOISE, _DRIFT = 0.12, 0.04
"""The Kalman filter's standard deviations, in log seconds: of one measurement, and of the baseline's drift per step."""
_OUTLIER_DEVIATIONS = 2.5
_MEMORY = 0.998
"""Decay per step of the cost estimates towards their prior, so that a draft length that once seemed slow is retried."""

_LEVEL, _ROLLBACK, _RETURN, _CHANGE = 0, MOST_GUESSED + 1, MOST_GUESSED + 2, MOST_GUESSED + 3
"""Indices in the Kalman filter's state. Indices 1 to `MOST_GUESSED` hold the cost of each draft length.

`_RETURN` is for a change to plain steps, and `_CHANGE` for one to any other length.
"""
_LENGTHS = np.arange(MOST_GUESSED + 1)
_PRIOR = np.append(np.log1p(0.15 * _LENGTHS), (0.02, 0.0, 0.0))
_SLOPE = np.log1p(0.5 * _LENGTHS) - _PRIOR[:_ROLLBACK]
_PRIOR_COVARIANCE = np.diag(np.append(np.zeros(_ROLLBACK), (0.2**2, 0.3**2, 0.3**2)))
_PRIOR_COVARIANCE[:_ROLLBACK, :_ROLLBACK] = np.outer(_SLOPE, _SLOPE) + 0.04 * np.log1p(
    np.minimum.outer(_LENGTHS, _LENGTHS)
)
"""The Kalman filter's prior: cost grows with draft length at an unknown rate, and similar lengths cost nearly alike."""


class StepTimes:
    """Measured times of a pipeline's decode steps, for one session that runs alone.

    `captures` means that a stage computes on a GPU, where each draft length needs a captured graph.
    """

    def __init__(self, *, captures: bool = False) -> None:
        self.captures = captures
        self._state, self._covariance = _PRIOR.copy(), _PRIOR_COVARIANCE.copy()
        self._factors: list[float] = np.exp(self._state).tolist()
        self._plain_steps = self._uncompared_steps = 0
        self.speculative_steps = 0
        """Number of observed steps with draft tokens."""
        self._length = self._equal_steps = 0
        """The latest step's number of draft tokens, and how many steps in a row had it."""
        self._delays: dict[int, float] = {}
        """For each draft length, how much slower than predicted (in log time) its latest step was, or 0 if no outlier.

        The Kalman filter ignores a single outlier, but accepts a second in a row.
        """
        self._latest_kind = _LEVEL
        self.forget_level()

    def forget_level(self) -> None:
        """Re-estimate the base step time for a new session, whose context changes the time of every step."""
        self._covariance[_LEVEL, _LEVEL] += 100.0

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
        return self._uncompared_steps % (_MOST_UNCOMPARED_STEPS + _CHANGED_STEPS + 1) >= _MOST_UNCOMPARED_STEPS

    @property
    def return_cost(self) -> float:
        """How much slower the first plain steps after a speculative one are together, in plain steps."""
        return _CHANGED_STEPS * max(0.0, self._factors[_RETURN] - 1)

    @property
    def change_cost(self) -> float:
        """The same for a change to another number of draft tokens, in steps of that length."""
        return _CHANGED_STEPS * max(0.0, self._factors[_CHANGE] - 1)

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
        *,
        shortest: int = 1,
        lasting: int = MOST_GUESSED,
    ) -> tuple[int, float]:
        """The fastest number of draft tokens and its speedup; (0, 1) if no speedup exceeds `least_gain`.

        Args:
            acceptance: each token's probability, given that those before it are accepted.
            each: an additional cost per draft token, in plain decode steps.
            once: an additional cost of every step, also of a plain one.
            least_gain: the speedup that a draft must exceed.
            shortest: the least number of draft tokens.
            lasting: up to this length, the next steps can have drafts too. A longer one soon changes again.
        """
        best, tokens, reached = (0, 1.0), 1.0, 1.0
        change, back = self.change_cost, self.return_cost * (not lasting)
        plain = 1 + once + back * (self._length > 0)
        for count, probability in enumerate(acceptance, 1):
            reached *= probability
            tokens += reached
            steps = _LASTING_STEPS if count <= lasting else _BRIEF_STEPS
            cost = self.cost(count, 1 - reached) * (1 + change / steps * (count != self._length))
            speedup = tokens * plain / (cost + count * each + once + back)
            if speedup > max(best[1], least_gain) and count >= shortest:
                best = count, speedup
        return best

    def observe(self, draft_tokens: int, seconds: float | None, *, after_rollback: bool) -> None:
        """Update the estimates after a step. `seconds` is None if other work has distorted its time."""
        kind = min(draft_tokens, MOST_GUESSED)
        self._equal_steps = 1 + self._equal_steps if kind == self._length else 1
        self._length = kind
        if not seconds or seconds < 0:
            return
        is_changed = self._equal_steps <= _CHANGED_STEPS and (self.captures if kind else self.speculative_steps)
        self.speculative_steps += kind > 0
        terms = np.zeros(len(_PRIOR))
        terms[_LEVEL] = terms[kind] = 1
        terms[_ROLLBACK], terms[_CHANGE if kind else _RETURN] = after_rollback, bool(is_changed)
        self._uncompared_steps = self._uncompared_steps + 1 if kind or is_changed else 0
        self._plain_steps += not kind
        self._update(terms, math.log(seconds), (_CHANGE if kind else _RETURN) if is_changed else kind)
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
