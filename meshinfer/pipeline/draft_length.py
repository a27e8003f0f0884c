"""Chooses the number of draft tokens for the next speculative step, from measured times. Pure.

A step with k draft tokens gives 1 + a + a² + … + aᵏ tokens at the acceptance rate a. It takes longer than a step
with one token: the draft model computes k tokens, and so does every stage. After a rejection, which has the
probability 1 - aᵏ, the next step begins with a rollback. The best k gives the most tokens per second.

If none is better than 0, speculation pauses for a while and is then tried again: texts change.
"""

from __future__ import annotations

import statistics
from collections import deque
from collections.abc import Collection

MOST_DRAFTED = 8
"""Largest number of draft tokens. Beyond it, few more are accepted."""
LEAST_GAIN = 1.03
"""Speculation has to promise this much more speed, because measured times vary."""
LEAST_MEASURED = 2
"""Number of steps with one token that are measured before the first speculative step."""
FIRST_PAUSE_TOKENS = 64
PAUSE_FACTOR = 4
"""Each further pause is that much longer: the draft model has to prefill all tokens that have come meanwhile."""
_REMEMBERED = 9
"""Number of measured times of each kind. Their median counts."""
_WEIGHT = 0.85
"""Weight of earlier steps in the acceptance rate, for each step since."""


class StepTimes:
    """Measured times of a pipeline's decode steps, for one session that runs alone."""

    def __init__(self) -> None:
        self._plain: deque[float] = deque(maxlen=_REMEMBERED)
        """Seconds of steps with one token."""
        self._further: deque[float] = deque(maxlen=_REMEMBERED)
        """Additional seconds for each further token in a step."""
        self._rollback: deque[float] = deque(maxlen=_REMEMBERED)
        """Additional seconds of a step that begins with a rollback."""

    @property
    def plain_seconds(self) -> float | None:
        """The time of a step with one token; None until it is measured."""
        return statistics.median(self._plain) if len(self._plain) >= LEAST_MEASURED else None

    def observe(self, draft_tokens: int, seconds: float, *, after_rollback: bool) -> None:
        """A step was answered after that time."""
        if not (draft_tokens or after_rollback):
            self._plain.append(seconds)
        elif not self._plain:
            return
        elif after_rollback and (self._further or not draft_tokens):
            self._rollback.append(seconds - _median(self._plain) - draft_tokens * _median(self._further))
        else:
            self._further.append((seconds - _median(self._plain)) / draft_tokens)

    def added_seconds(self, draft_tokens: int, rollbacks: float) -> float:
        """What draft tokens add to the time of a step, with this expected number of rollbacks."""
        return draft_tokens * _median(self._further) + rollbacks * _median(self._rollback)


def _median(seconds: Collection[float]) -> float:
    """0 if nothing was measured. Differences of measured times can be negative."""
    return max(0.0, statistics.median(seconds)) if seconds else 0.0


class DraftLength:
    """Measured times of one pipeline and its draft model, and the acceptance rate of the current session."""

    def __init__(self) -> None:
        self._times = StepTimes()
        self._drafted: deque[float] = deque(maxlen=_REMEMBERED)
        """Seconds in which the draft model computes a token."""
        self.begin()

    def begin(self) -> None:
        """Another session begins."""
        self._accepted, self._verified = 1.4, 2.0
        self._most = 2
        self._pause, self._paused_until = FIRST_PAUSE_TOKENS, 0

    def is_paused(self, position: int) -> bool:
        """Whether speculation is paused for the session, which has `position` tokens."""
        return position < self._paused_until

    def step_took(self, guesses: int, seconds: float, after_rollback: bool = False) -> None:
        """A step of the session, which was alone in the pipeline, was answered after that time."""
        self._times.observe(guesses, seconds, after_rollback=after_rollback)

    def drafted(self, tokens: int, seconds: float) -> None:
        """The draft model took that time for so many draft `tokens`."""
        self._drafted.append(seconds / tokens)

    def checked(self, guesses: int, right: int) -> None:
        """Record a step's draft tokens (`guesses`) and the accepted ones (`right`). Those after a rejection do not count."""
        self._accepted = _WEIGHT * self._accepted + right
        self._verified = _WEIGHT * self._verified + min(right + 1, guesses)
        self._most = min(MOST_DRAFTED, 2 + 2 * right)

    def next(self, position: int) -> int:
        """The number of draft tokens for the session, which has `position` tokens. 0: none, perhaps for a while."""
        if self.is_paused(position) or not (plain := self._times.plain_seconds):
            return 0
        acceptance_rate, tokens = self._accepted / self._verified, 1.0
        best, most = 0, LEAST_GAIN / plain
        for count in range(1, self._most + 1):
            tokens += acceptance_rate**count
            added = self._times.added_seconds(count, 1 - acceptance_rate**count)
            rate = tokens / (plain + added + count * _median(self._drafted))
            if rate > most:
                best, most = count, rate
        if not best:
            self._paused_until = position + self._pause
            self._pause *= PAUSE_FACTOR
            self._accepted, self._verified, self._most = 0.7, 1.0, 1
        return best
