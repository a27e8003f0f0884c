"""Chooses the number of tokens that a draft model or an MTP head drafts for the next step. Pure.

A step with k draft tokens gives 1 + a + a² + … + aᵏ tokens at the acceptance rate a. It takes longer than a plain step:
the model drafts k tokens, and every stage verifies them (`pipeline.speculation.step_times`). The best k gives the most
tokens per second.

A token's *confidence* is the probability that the drafter assigns to it. It predicts acceptance far better than the
average rate does: acceptance ranges from 0.25 at low confidence to 0.98 at high confidence. So drafting stops once the
time for one more draft token would yield more tokens if spent on later steps.

If no k is better than 0, drafting pauses for a while and is then tried again, because later text may be more
predictable.
"""

from __future__ import annotations

import math
import statistics
from bisect import bisect
from collections import deque
from collections.abc import Sequence
from itertools import accumulate
from operator import mul

from meshinfer.pipeline.speculation.step_times import LEAST_GAIN, StepTimes

MOST_DRAFTED = 8
"""Maximum draft length for a draft model or MTP head. Tokens beyond this length are rarely accepted."""
FIRST_PAUSE_TOKENS = 16
PAUSE_FACTOR = 4
"""Back-off factor: each time that drafting proves too slow again, it pauses this many times longer.

When a new session begins, the remaining pause is divided by this factor.
"""
_LONGEST_PAUSE_TOKENS = 1024
_PROVEN_STEPS = 24
"""After this many speculative steps without a pause, the pause length is reset to `FIRST_PAUSE_TOKENS`."""
_CORRECTING_STEPS = 8
"""Number of speculative steps after which an overestimated cost of verifying drafts has corrected itself.

CPU load can inflate that estimate. If prompt lookup ran fewer steps while drafting was paused, the estimate is reset.
"""
_PATIENT_STEPS = {False: 1, True: 6}
"""Drafts of a fixed length go on for so many steps that seem too slow, by whether any token was accepted.

A pause costs two new graphs, and a few of a GPU's short steps say little about times or acceptance.
"""
_REMEMBERED = 9
"""Number of recent drafting times whose median is used as the estimate."""
_WEIGHT = 0.95
"""Decay per step of the moving average of the acceptance rate.

It decays slowly because rejections come in bursts, and one burst should not pause drafting.
"""
_USUAL_ACCEPTANCE = 0.7
"""The prior acceptance rate. SmolLM2-135M drafting for SmolLM2-1.7B reaches 0.5 to 0.7 on prose, 0.85 on code."""
_TRUSTED_TOKENS, _DOUBTED_TOKENS = 8.0, 2.0
"""Weight of the prior acceptance rate, in verified tokens: at the start of a session, and after a pause."""
_CONFIDENCES = (0.2, 0.35, 0.5, 0.7, 0.85, 0.95)
_USUAL_BY_CONFIDENCE = (0.25, 0.35, 0.55, 0.72, 0.8, 0.9, 0.98)
"""Prior acceptance rate by draft confidence (`_CONFIDENCES`). From SmolLM2 135M drafting for 1.7B, temperature 0.7."""
_LEARNING_RATE = 0.04


class DraftLength:
    """Chooses the draft length from the measured step times, drafting times and acceptance rate.

    The caller records the pipeline's steps in `times`, which prompt lookup shares. With `fixed`, drafts have that many
    tokens or none: llama.cpp builds a new graph for each change of the length, which takes as long as a GPU's step.
    """

    def __init__(self, times: StepTimes, fixed: int = 0) -> None:
        self._times, self._fixed = times, fixed
        self._paused_after: int | None = None
        """The count of speculative steps at the moment when drafting was paused. None once drafting is tried again."""
        self._drafted = deque([0.0], maxlen=_REMEMBERED)
        """Recent drafting times per token, in seconds.

        The initial 0 keeps the first draft, which may compile kernels, from setting the median.
        """
        self._fastest = math.inf
        self._next_pause, self._pause_left = FIRST_PAUSE_TOKENS, 0
        self._steps = 0
        """Speculative steps since the latest pause."""
        self._doubts, self._has_gained = 0, False
        """For how many steps in a row drafting has seemed too slow, and whether a token was accepted since the pause."""
        self._position: int | None = None
        self._by_confidence = list(_USUAL_BY_CONFIDENCE)
        self._has_confidences = False
        self._assume(_TRUSTED_TOKENS)

    def begin(self) -> None:
        """Partly reset the estimates of acceptance and step time, because a new session begins.

        If drafting is paused, part of the pause carries over. Otherwise a poor draft model would slow down every short
        response.
        """
        self._position = None
        self._pause_left //= PAUSE_FACTOR
        self._times.forget_level()
        self._by_confidence = [sum(pair) / 2 for pair in zip(self._by_confidence, _USUAL_BY_CONFIDENCE, strict=True)]
        if self._steps >= _PROVEN_STEPS:
            self._assume(_TRUSTED_TOKENS, (_USUAL_ACCEPTANCE + self._accepted / self._verified) / 2)

    @property
    def is_pausing(self) -> bool:
        return self._pause_left > 0

    def is_paused(self, position: int) -> bool:
        """Whether drafting is paused for the session, which has `position` tokens."""
        if self._position is not None:
            self._pause_left -= min(self._pause_left, max(0, position - self._position))
        self._position = position
        return self.is_pausing

    def drafted(self, tokens: int, seconds: float) -> None:
        """Record that the draft model took `seconds` to draft `tokens` tokens."""
        # The first draft after a pause is slow, because the engine builds its compute graphs again. Also record the
        # fastest time so far, so that this one slow draft does not set the median.
        if not self._drafted:
            self._drafted.append(min(self._fastest, seconds / tokens))
        self._drafted.append(seconds / tokens)
        self._fastest = min(self._fastest, seconds / tokens)

    def checked(self, guesses: int, right: int, confidences: Sequence[float] = ()) -> None:
        """Record that `right` of `guesses` draft tokens were accepted. Tokens after a rejection are ignored."""
        self._accepted = _WEIGHT * self._accepted + right
        self._verified = _WEIGHT * self._verified + min(right + 1, guesses)
        self._steps, self._has_gained = self._steps + 1, self._has_gained or right > 0
        for index, confidence in enumerate(confidences[: min(right + 1, guesses)]):
            kind, self._has_confidences = bisect(_CONFIDENCES, confidence), True
            self._by_confidence[kind] += _LEARNING_RATE * ((index < right) - self._by_confidence[kind])

    def speedup(self, drafted: int | None = None, confidences: Sequence[float] = ()) -> float:
        """The next step's expected speedup with an existing draft of `drafted` tokens, or with a new one if None."""
        if drafted is None or (drafted and self._fixed):
            return self._best()[1]
        return self._times.best_length(self._rates(confidences) or [self._accepted / self._verified] * drafted)[1]

    def limit(self, usual: int, *, stops_early: bool) -> int:
        """The maximum length of the next draft. `usual` is the length that is fastest on average, as `next` returns it.

        A drafter that `stops_early` at low confidence may go well beyond `usual`. Any other drafter gets at most one
        more token, because it always drafts up to the limit.
        """
        if self._fixed or not (usual and self._has_confidences):
            return usual
        return min(self._most, MOST_DRAFTED if stops_early else usual + 1)

    def tokens_within(self, seconds: float) -> int:
        """The number of tokens that the model can draft within `seconds`."""
        each = statistics.median_low(self._drafted or [0.0])
        return min(int(seconds / each), MOST_DRAFTED) if each else 0

    def goes_on(self, confidences: Sequence[float]) -> bool:
        """Whether one more draft token is worth its time, given the confidences of the tokens drafted so far."""
        count, reached = len(confidences), math.prod(self._rates(confidences))
        gain = reached * self._accepted / self._verified
        cost = self._times.cost(count + 1, 1 - gain) - self._times.cost(count, 1 - reached) + self._token_cost
        return gain > self._best()[1] * cost

    def worth_verifying(self, confidences: Sequence[float]) -> int:
        """How many of the drafted tokens to verify. At least 1, because returning to plain decoding costs time too."""
        if self._fixed:
            return len(confidences)
        speedup, reached = self._best()[1], list(accumulate(self._rates(confidences), mul))
        return max(
            range(1, len(reached) + 1),
            key=lambda count: sum(reached[:count]) - speedup * self._times.cost(count, 1 - reached[count - 1]),
        )

    def next(self, position: int) -> int:
        """The number of tokens to draft for a session of `position` tokens. May start a pause and return 0."""
        if self.is_paused(position) or not self._times.plain_seconds or self._times.needs_plain_step:
            return 0
        # Reset the estimated verification costs after a pause, because an overestimate would prevent the very
        # speculative steps that could correct it. That is unnecessary if prompt lookup has run enough speculative steps
        # meanwhile.
        if self._paused_after is not None and self._times.speculative_steps < self._paused_after + _CORRECTING_STEPS:
            self._times.forget_costs()
        self._paused_after = None
        best = self._best()[0]
        self._doubts = 0 if best else self._doubts + 1
        if self._fixed and self._doubts <= _PATIENT_STEPS[self._has_gained]:
            return self._fixed
        if not best:
            self.pause()
        return best

    def pause(self) -> None:
        """Pause drafting for a number of tokens that grows with each further pause, and reset the acceptance rate."""
        self._pause_left = FIRST_PAUSE_TOKENS if self._steps >= _PROVEN_STEPS else self._next_pause
        self._next_pause, self._steps = min(PAUSE_FACTOR * self._pause_left, _LONGEST_PAUSE_TOKENS), 0
        self._paused_after, self._doubts, self._has_gained = self._times.speculative_steps, 0, False
        self._drafted.clear()
        self._assume(_DOUBTED_TOKENS)

    def _rates(self, confidences: Sequence[float]) -> list[float]:
        return [self._by_confidence[bisect(_CONFIDENCES, each)] for each in confidences]

    @property
    def _most(self) -> int:
        return self._fixed or (min(MOST_DRAFTED, 2 + self._steps) if self._drafted else 1)

    @property
    def _token_cost(self) -> float:
        """The time to draft one token, as a fraction of a plain decode step's time."""
        return statistics.median_low(self._drafted or [0.0]) / (self._times.plain_seconds or math.inf)

    def _best(self) -> tuple[int, float]:
        if not self._times.plain_seconds:
            return 0, 1.0
        acceptance = [self._accepted / self._verified] * self._most
        # Require a speedup of LEAST_GAIN only to start drafting. Once it runs, any speedup suffices, or noise in the
        # acceptance rate would keep pausing it.
        least_gain = 1.0 if self._steps else LEAST_GAIN
        return self._times.best_length(acceptance, self._token_cost, least_gain=least_gain, shortest=self._fixed)

    def _assume(self, tokens: float, acceptance: float = _USUAL_ACCEPTANCE) -> None:
        self._accepted, self._verified = acceptance * tokens, tokens
