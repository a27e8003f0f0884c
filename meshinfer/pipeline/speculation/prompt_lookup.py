"""Prompt lookup: draft tokens for speculative decoding, from an earlier passage of the same sequence. Pure.

Responses often copy from their prompt: code that is edited, quotes, names. The longest suffix of the sequence that has
occurred before is looked up, and what followed it there is the draft. The pipeline verifies it together with the next
token in one step (`pipeline.last_stage`).

A copy is seldom exact. An edit renames a variable, and a tool call's JSON escapes line breaks and quotes. So when the
response diverges from the copied passage, a match just after the point of divergence is preferred. The substitution is
remembered, and applied to later drafts.

Every generated token is compared with the lookup's prediction, even if nothing was drafted. This measures the
acceptance rate for each match length, which determines the draft length. If drafting still slows decoding,
`LookupBudget` pauses it.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from itertools import islice, takewhile

import numpy as np

from meshinfer.pipeline.speculation.step_times import MOST_GUESSED, StepTimes
from meshinfer.wire.images import FIRST_IMAGE_ID

LOOKED_UP_TOKENS = 5
"""Minimum match length at which the model is assumed to be copying a passage, so that a mismatch is an edit."""
MOST_LOSS = 0.02
"""The share of decode time that failed prompt-lookup drafts may waste. A higher value shortens drafting pauses."""
FREE_CREDIT_STEPS = 1.0
"""Time that rejected prompt-lookup drafts may waste before any draft has saved time, in decode steps.

A higher value slows short responses more.
"""
MOST_CREDIT_STEPS = 16.0
"""Cap on the saved time that prompt lookup can accumulate to pay for later rejections, in decode steps.

With a higher cap, it takes longer to pause when drafts stop being accepted.
"""
_FOLLOWED_TOKENS = 32
"""Number of tokens at the end of a prompt that are matched against earlier text when prompt lookup starts.

Earlier tokens are only searched, not matched, because matching 128,000 tokens would take 0.1 s per chat turn.
"""
_MOST_REPLACED_TOKENS = 12
"""Longest edit, in tokens, after which the copying of a passage can resume. It fits a line number with indentation."""
_RESUMED_TOKENS = 3
"""Bonus added to a match's length if it continues the passage that was being copied before an edit.

With a larger bonus, chance matches would displace the correct match.
"""
_MATCH_LENGTHS = (2, 3, 4, 5, 8, 16, 32)
_USUAL_ACCEPTANCE = (0.25, 0.4, 0.5, 0.7, 0.85, 0.93, 0.97)
"""The prior acceptance rate for each minimum match length in `_MATCH_LENGTHS`."""
_SHARED_COST = 0.3
"""Extra cost of each draft token while other sessions wait for the same stages, in plain decode steps."""


class LookupBudget:
    """A token bucket that limits the time lost to prompt lookup, in units of one plain decode step.

    Each accepted draft token earns one step. Draft tokens and rollbacks cost their measured time. A draft is only as
    long as the credit allows, so that one rejection causes no long pause.
    """

    def __init__(self) -> None:
        self.times = StepTimes()
        self._credit = FREE_CREDIT_STEPS
        self._switching_cost = 0.0
        """The estimated cost of switching from plain decoding to speculation, as it was before the latest step."""

    @property
    def most_tokens(self) -> int:
        """The longest prompt-lookup draft that the remaining time credit allows for the next step."""
        return next(
            (count for count in range(MOST_GUESSED) if self.times.cost(count, 0) - 1 > self._credit), MOST_GUESSED
        )

    def step_took(self, draft_tokens: int, seconds: float, *, after_rollback: bool) -> None:
        """Record the duration of a decode step. Call this only if no other session was running."""
        self._switching_cost = self.times.switching_cost
        self.times.observe(draft_tokens, seconds, after_rollback=after_rollback)

    def answered(self, draft_tokens: int, accepted: int) -> None:
        """After a decode step, credit the time that accepted prompt-lookup drafts saved, and debit their cost."""
        cost = self.times.cost(draft_tokens, accepted < draft_tokens) - 1
        cost = min(cost, 1 + draft_tokens)  # Cap the cost to discount outliers, such as a step that compiled a kernel.
        cost += self._switching_cost if draft_tokens else 0.0
        allowance = MOST_LOSS if self._credit < FREE_CREDIT_STEPS else 0.0
        self._credit = min(MOST_CREDIT_STEPS, self._credit + allowance + accepted - cost)


class _SuffixMatches:
    """Tracks where the suffixes of a growing token sequence have occurred earlier in it.

    The initial `token_ids` are only searched. A matched suffix consists of tokens passed to `add`.
    """

    def __init__(self, token_ids: Sequence[int]) -> None:
        self._count = len(token_ids)
        self._ids = np.fromiter(token_ids, np.uint32, self._count)
        self._length_at = np.zeros(self._count + 1, np.int32)
        """For each position, the length of the suffix match that ends just before it."""
        self._ends = np.zeros(0, np.intp)
        """The end positions of all current suffix matches."""

    def add(self, token_id: int) -> None:
        if self._count == len(self._ids):
            self._ids, self._length_at = np.pad(self._ids, (0, 1024)), np.pad(self._length_at, (0, 1024))
        equal = np.flatnonzero(self._ids[: self._count] == token_id)
        lengths = self._length_at[equal] + 1
        self._length_at[self._ends] = 0
        self._ends = equal + 1
        self._length_at[self._ends] = lengths
        self._ids[self._count] = token_id
        self._count += 1

    def longest(self) -> tuple[int, int]:
        """The end and length of the longest match. The latest match wins a tie."""
        ends = self._ends[::-1]
        end = int(ends[self._length_at[ends].argmax()]) if len(ends) else 0
        return end, int(self._length_at[end])

    def longest_after(self, position: int) -> tuple[int, int]:
        """The end and length of the longest match that ends shortly after `position`. The earliest wins a tie."""
        near = self._length_at[position + 1 : position + 2 + _MOST_REPLACED_TOKENS]
        return position + 1 + int(near.argmax()), int(near.max())


class PromptLookup:
    """Drafts tokens for one sequence by copying from its earlier passages.

    Args:
        token_ids: the sequence's prompt.
        times: the measured times of the pipeline's steps.
        is_shared: whether other sessions decode, too.
    """

    def __init__(
        self, token_ids: Sequence[int], times: StepTimes | None = None, is_shared: Callable[[], bool] = lambda: False
    ) -> None:
        self._times, self._is_shared = times or StepTimes(), is_shared
        self._tokens = list(token_ids[:-_FOLLOWED_TOKENS])
        self._matches = _SuffixMatches(self._tokens)
        self._source = 0
        """The position, earlier in the sequence, of the token that prompt lookup would draft next."""
        self._matched = 0
        """How many of the latest tokens match the earlier passage that ends at `_source`."""
        self._inserted: list[int] = []
        """The rest of a learnt substitution, such as a renamed variable, to draft before the token at `_source`."""
        self._broke_off: tuple[int, int] | None = None
        """Where the response last diverged from a copied passage: (position in the passage, position of the new token).

        None once copying has resumed, or too many tokens have passed.
        """
        self._replacements: dict[int, tuple[list[int], list[int]]] = {}
        """Substitutions that the model made while copying, as (old tokens, new tokens), keyed by the first old token."""
        self._acceptance = list(_USUAL_ACCEPTANCE)
        self.extend(token_ids[-_FOLLOWED_TOKENS:])
        # Discard what was learnt from the prompt, because the model did not generate it.
        self._acceptance, self._replacements = list(_USUAL_ACCEPTANCE), {}

    @property
    def tokens(self) -> Sequence[int]:
        """The prompt and the tokens generated so far."""
        return self._tokens

    @property
    def speedup(self) -> float:
        """The expected speedup of the next decode step if it verifies prompt lookup's current draft."""
        return self._best_length()[1]

    def guess(self) -> list[int]:
        """The draft tokens for the next step, limited to the number that is worth verifying."""
        return list(takewhile(lambda each: each < FIRST_IMAGE_ID, islice(self._expected(), self._best_length()[0])))

    def extend(self, token_ids: Sequence[int]) -> None:
        """Append tokens to the sequence, and update which earlier passage its end matches."""
        for token_id in token_ids:
            if self._matched:
                self._compare(token_id)
            self._tokens.append(token_id)
            self._matches.add(token_id)
            self._resume()
            if (longest := self._matches.longest())[1] > self._matched:
                (self._source, self._matched), self._inserted = longest, []

    def _best_length(self) -> tuple[int, float]:
        if self._matched < _MATCH_LENGTHS[0]:
            return 0, 1.0
        acceptance = [self._acceptance[_match_class(self._matched + count)] for count in range(MOST_GUESSED)]
        return self._times.best_length(acceptance, _SHARED_COST * self._is_shared(), self._times.switching_cost)

    def _expected(self) -> Iterator[int]:
        yield from self._inserted
        # If the copied passage runs up to the end of the sequence, assume that it repeats.
        while self._source < len(self._tokens):
            position = self._source
            while position < len(self._tokens):
                position, copied = self._copy(position)
                yield from copied

    def _copy(self, position: int) -> tuple[int, list[int]]:
        """Draft from the earlier token at `position`, with any learnt substitution. Returns (next position, tokens)."""
        token_id = self._tokens[position]
        old, new = self._replacements.get(token_id, ([], []))
        if old and self._tokens[position : position + len(old)] == old:
            return position + len(old), new
        return position + 1, [token_id]

    def _compare(self, token_id: int) -> None:
        """Compare `token_id` with the matched earlier passage: extend the match if they agree, otherwise end it."""
        source, expected = (self._source, self._inserted) if self._inserted else self._copy(self._source)
        is_expected = token_id == expected[0]
        if (index := _match_class(self._matched)) >= 0:
            # Use a longer averaging window where acceptance is high, because rejections are rare there.
            weight = 0.1 * (1.1 - _USUAL_ACCEPTANCE[index])
            self._acceptance[index] += weight * (is_expected - self._acceptance[index])
        if is_expected:
            self._source, self._inserted, self._matched = source, expected[1:], self._matched + 1
            return
        if self._matched >= LOOKED_UP_TOKENS:
            self._broke_off = self._source, len(self._tokens)
            if not self._inserted and expected != [self._tokens[self._source]]:
                del self._replacements[self._tokens[self._source]]
        self._matched, self._inserted = 0, []

    def _resume(self) -> None:
        """Draft from a passage again if the response left it for a few tokens, as in an edit, and now rejoins it."""
        if self._broke_off is None:
            return
        source, own = self._broke_off
        end, length = self._matches.longest_after(source)
        if length and length + _RESUMED_TOKENS > self._matched:
            self._source, self._matched, self._inserted = end, length + _RESUMED_TOKENS, []
        is_resumed = length >= _MATCH_LENGTHS[0]
        if is_resumed:
            old, new = self._tokens[source : max(source, end - length)], self._tokens[own:-length]
            if not (old and new):  # a substitution needs tokens on both sides, so include the next token
                old, new = [*old, self._tokens[-length]], [*new, self._tokens[-length]]
            if old != new:
                self._replacements[old[0]] = old, new
        if is_resumed or len(self._tokens) - own > _MOST_REPLACED_TOKENS:
            self._broke_off = None


def _match_class(length: int) -> int:
    return bisect_right(_MATCH_LENGTHS, length) - 1
