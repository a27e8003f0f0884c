"""Chooses the number of tokens that a draft model or an MTP head drafts for the next step. Pure.

A step with k draft tokens gives 1 + a₁ + a₁a₂ + … tokens, where aᵢ is the acceptance rate at depth i. It takes longer than a plain step:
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
from collections import deque
from collections.abc import Sequence

from meshinfer.pipeline.speculation.draft_policy import DraftPolicy
from meshinfer.pipeline.speculation.step_times import LEAST_GAIN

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
"""On GPUs, drafts go on for so many steps that seem too slow, by whether any token was accepted.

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
_DEPTH_WEIGHT, _DEPTH_TOKENS = 0.99, 16.0
"""The decay of the rate at each depth, and the weight of the rate at all depths in it, in verified tokens."""
_CERTAIN_SPEEDUP = 1.5
"""Above this speedup, no plain steps are run for comparison, because an error in it could not reverse the choice."""
_FREE_CHANGE = 0.1
"""If a change of the draft length costs less than this share of a step, confidences choose among more tokens."""


class DraftLength:
    """Chooses the draft length from the measured step times, drafting times and acceptance rate.

    The caller records the pipeline's steps in `policy`. With `fixed`, drafts have that many tokens or none, because the
    rows of a batch need equally many.
    """

    def __init__(self, policy: DraftPolicy, fixed: int = 0) -> None:
        self._policy, self._times, self._fixed = policy, policy.times, fixed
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
        self._latest = 1
        self._by_depth = [(0.0, 0.0)] * MOST_DRAFTED
        """The accepted and the verified tokens."""
        self._assume(_TRUSTED_TOKENS)

    def begin(self) -> None:
        """Partly reset the estimates of acceptance and step time, because a new session begins.

        If drafting is paused, part of the pause carries over. Otherwise a poor draft model would slow down every short
        response.
        """
        self._position = None
        self._pause_left //= PAUSE_FACTOR
        self._times.forget_level()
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

    def checked(self, guesses: int, right: int) -> None:
        """Record that `right` of `guesses` draft tokens were accepted. Tokens after a rejection are ignored."""
        self._accepted = _WEIGHT * self._accepted + right
        self._verified = _WEIGHT * self._verified + min(right + 1, guesses)
        self._steps, self._has_gained = self._steps + 1, self._has_gained or right > 0
        for depth, (accepted, verified) in enumerate(self._by_depth[: min(right + 1, guesses)]):
            self._by_depth[depth] = _DEPTH_WEIGHT * accepted + (depth < right), _DEPTH_WEIGHT * verified + 1

    def speedup(self) -> float:
        """The next step's expected speedup with a new draft."""
        return self._best()[1]

    def cost(self, tokens: int) -> float:
        """The time to draft so many tokens, in plain decode steps."""
        return tokens * statistics.median_low(self._drafted or [0.0]) / (self._times.plain_seconds or math.inf)

    def limit(self, usual: int, *, stops_early: bool) -> int:
        """The maximum length of the next draft. `usual` is the length that is fastest on average, as `next` returns it.

        A drafter that `stops_early` at low confidence may go well beyond `usual`. Any other drafter gets at most one
        more token, because it always drafts up to the limit.
        """
        if self._fixed or not (usual and self._steps) or self._times.change_cost > _FREE_CHANGE:
            return usual
        return min(self._most, MOST_DRAFTED if stops_early else usual + 1)

    def tokens_within(self, seconds: float) -> int:
        """The number of tokens that the model can draft within `seconds`."""
        each = statistics.median_low(self._drafted or [0.0])
        return min(int(seconds / each), MOST_DRAFTED) if each else 0

    def goes_on(self, confidences: Sequence[float]) -> bool:
        """Whether one more draft token is worth its time, given the confidences of the tokens drafted so far."""
        count, reached = len(confidences), math.prod(map(self._policy.rate_of, confidences))
        gain = reached * self._accepted / self._verified
        cost = self._times.cost(count + 1, 1 - gain) - self._times.cost(count, 1 - reached) + self.cost(1)
        return gain > self._best()[1] * cost

    def next(self, position: int) -> int:
        """The number of tokens to draft for a session of `position` tokens. May start a pause and return 0."""
        if self.is_paused(position) or not self._times.plain_seconds:
            return 0
        if self._times.needs_plain_step and self.speedup() < _CERTAIN_SPEEDUP:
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
        if not best and self._has_gained and self._times.captures and self._doubts <= _PATIENT_STEPS[True]:
            return self._latest
        if not best:
            self.pause()
        self._latest = best or 1
        return best

    def pause(self) -> None:
        """Pause drafting for a number of tokens that grows with each further pause, and reset the acceptance rate."""
        self._pause_left = FIRST_PAUSE_TOKENS if self._steps >= _PROVEN_STEPS else self._next_pause
        self._next_pause, self._steps = min(PAUSE_FACTOR * self._pause_left, _LONGEST_PAUSE_TOKENS), 0
        self._paused_after, self._doubts, self._has_gained = self._times.speculative_steps, 0, False
        self._drafted.clear()
        self._by_depth = [(0.0, 0.0)] * MOST_DRAFTED
        self._assume(_DOUBTED_TOKENS)

    @property
    def _most(self) -> int:
        return self._fixed or (min(MOST_DRAFTED, 2 + self._steps) if self._drafted else 1)

    def _best(self) -> tuple[int, float]:
        if not self._times.plain_seconds:
            return 0, 1.0
        usual = _DEPTH_TOKENS * self._accepted / self._verified
        acceptance = [(right + usual) / (count + _DEPTH_TOKENS) for right, count in self._by_depth[: self._most]]
        # Require a speedup of LEAST_GAIN only to start drafting. Once it runs, any speedup suffices, or noise in the
        # acceptance rate would keep pausing it.
        least_gain = 1.0 if self._steps else LEAST_GAIN
        return self._times.best_length(acceptance, self.cost(1), least_gain=least_gain, shortest=self._fixed)

    def _assume(self, tokens: float, acceptance: float = _USUAL_ACCEPTANCE) -> None:
        self._accepted, self._verified = acceptance * tokens, tokens
