"""Prompt lookup: draft tokens for speculative decoding, from an earlier passage of the same sequence. Pure.

Answers often copy from their prompt: code that is edited, quotes, names. The longest suffix of the sequence that has occurred
before is looked up, and what followed it there is the draft. The pipeline verifies it together with the next token in one step
(`pipeline.last_stage`).

A copy is seldom exact. An edit renames a variable, and a tool call's JSON escapes line breaks and quotes. So a match just
after the place where a copy broke off is preferred, and the replacement that was made there is expected again.

Every token shows whether it was the expected one, also without a draft. That gives the acceptance rate by match length, and so
the draft's length. If drafts lose time all the same, `LookupBudget` pauses them.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from itertools import islice, takewhile

import numpy as np

from meshinfer.pipeline.speculation.step_times import MOST_GUESSED, StepTimes
from meshinfer.wire.images import FIRST_IMAGE_ID

LOOKED_UP_TOKENS = 5
"""A passage counts as being copied after this many equal tokens."""
MOST_LOSS = 0.02
"""The share of the decode time that prompt lookup may lose. With more, its pauses are shorter."""
FREE_CREDIT_STEPS = 1.0
"""Without having gained anything, it may lose the time of this many steps at once. With more, short answers lose more."""
MOST_CREDIT_STEPS = 16.0
"""Gains count up to this many steps. With more, it notices later that a text has changed."""
_FOLLOWED_TOKENS = 32
"""Repetitions are followed in this end of a prompt. The rest is only searched: indexing 128,000 tokens takes 0.1 s a turn."""
_MOST_REPLACED_TOKENS = 12
"""A copy may resume this many tokens later. That covers a line number with its indentation."""
_RESUMED_TOKENS = 3
"""A match there counts as that much longer. With more, chance matches displace the right one."""
_MATCH_LENGTHS = (2, 3, 4, 5, 8, 16, 32)
_USUAL_ACCEPTANCE = (0.25, 0.4, 0.5, 0.7, 0.85, 0.93, 0.97)
"""The prior acceptance rate after a match of at least that length."""
_SHARED_COST = 0.3
"""Further cost of a draft token while other sessions wait for the same stages, in steps."""


class LookupBudget:
    """Whether prompt lookup pays on a pipeline: a token bucket, in units of the time of a step with one token.

    Each accepted draft token earns one step. Draft tokens and rollbacks cost their measured time. A draft is only as long
    as the credit allows, so that one rejection causes no long pause.
    """

    def __init__(self) -> None:
        self.times = StepTimes()
        self._credit = FREE_CREDIT_STEPS
        self._switching_cost = 0.0
        """`StepTimes.switching_cost` before the latest step."""

    @property
    def most_tokens(self) -> int:
        """The number of draft tokens that the next step may have."""
        return next(
            (count for count in range(MOST_GUESSED) if self.times.cost(count, 0) - 1 > self._credit), MOST_GUESSED
        )

    def step_took(self, draft_tokens: int, seconds: float, *, after_rollback: bool) -> None:
        """A step of a session that runs alone was answered after that time."""
        self._switching_cost = self.times.switching_cost
        self.times.observe(draft_tokens, seconds, after_rollback=after_rollback)

    def answered(self, draft_tokens: int, accepted: int) -> None:
        """Account for a decode step with that many draft tokens from prompt lookup, perhaps none."""
        cost = self.times.cost(draft_tokens, accepted < draft_tokens) - 1
        cost = min(cost, 1 + draft_tokens)  # a slower step was an outlier, such as one that compiled a kernel
        cost += self._switching_cost if draft_tokens else 0.0
        allowance = MOST_LOSS if self._credit < FREE_CREDIT_STEPS else 0.0
        self._credit = min(MOST_CREDIT_STEPS, self._credit + allowance + accepted - cost)


class _SuffixMatches:
    """All earlier occurrences of a sequence's suffixes. Matches begin with the first token that is added."""

    def __init__(self, token_ids: Sequence[int]) -> None:
        self._count = len(token_ids)
        self._ids = np.fromiter(token_ids, np.uint32, self._count)
        self._length_at = np.zeros(self._count + 1, np.int32)
        """By position: the length of the match that ends before it."""
        self._ends = np.zeros(0, np.intp)
        """The positions with a match."""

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
        """End and length of the longest match; the latest of equal ones."""
        ends = self._ends[::-1]
        end = int(ends[self._length_at[ends].argmax()]) if len(ends) else 0
        return end, int(self._length_at[end])

    def longest_after(self, position: int) -> tuple[int, int]:
        """The same for those that end shortly after `position`; the first of equal ones."""
        near = self._length_at[position + 1 : position + 2 + _MOST_REPLACED_TOKENS]
        return position + 1 + int(near.argmax()), int(near.max())


class PromptLookup:
    """The tokens of one sequence.

    Args:
        token_ids: its prompt.
        times: of the pipeline's steps.
        is_shared: whether other sessions decode, too.
    """

    def __init__(
        self, token_ids: Sequence[int], times: StepTimes | None = None, is_shared: Callable[[], bool] = lambda: False
    ) -> None:
        self._times, self._is_shared = times or StepTimes(), is_shared
        self._tokens = list(token_ids[:-_FOLLOWED_TOKENS])
        self._matches = _SuffixMatches(self._tokens)
        self._source = 0
        """Position of the token that is copied next."""
        self._matched = 0
        """Length of the match that ends there."""
        self._inserted: list[int] = []
        """The rest of a replacement, which is expected before that token."""
        self._broke_off: tuple[int, int] | None = None
        """Where the latest copy ended, in its source and in itself, while it may resume."""
        self._replacements: dict[int, tuple[list[int], list[int]]] = {}
        """Replaced tokens and their replacement, keyed by the first replaced token."""
        self._acceptance = list(_USUAL_ACCEPTANCE)
        self.extend(token_ids[-_FOLLOWED_TOKENS:])
        self._acceptance, self._replacements = list(_USUAL_ACCEPTANCE), {}  # the model has not written the prompt

    @property
    def tokens(self) -> Sequence[int]:
        """The whole sequence."""
        return self._tokens

    @property
    def speedup(self) -> float:
        """The expected speedup of a step with this draft."""
        return self._best_length()[1]

    def guess(self) -> list[int]:
        """The next tokens, as many as are worth verifying."""
        return list(takewhile(lambda each: each < FIRST_IMAGE_ID, islice(self._expected(), self._best_length()[0])))

    def extend(self, token_ids: Sequence[int]) -> None:
        """Append tokens."""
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
        while self._source < len(self._tokens):  # a passage that reaches the end repeats itself
            position = self._source
            while position < len(self._tokens):
                position, copied = self._copy(position)
                yield from copied

    def _copy(self, position: int) -> tuple[int, list[int]]:
        """The source's next position, and what a copy has for the tokens up to there."""
        token_id = self._tokens[position]
        old, new = self._replacements.get(token_id, ([], []))
        if old and self._tokens[position : position + len(old)] == old:
            return position + len(old), new
        return position + 1, [token_id]

    def _compare(self, token_id: int) -> None:
        """Follow the copy by one token, or end it."""
        source, expected = (self._source, self._inserted) if self._inserted else self._copy(self._source)
        is_expected = token_id == expected[0]
        if (index := _match_class(self._matched)) >= 0:
            weight = 0.1 * (1.1 - _USUAL_ACCEPTANCE[index])  # rare rejections need a longer average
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
        """Continue a copy that broke off, if the latest tokens follow shortly after that place."""
        if self._broke_off is None:
            return
        source, own = self._broke_off
        end, length = self._matches.longest_after(source)
        if length and length + _RESUMED_TOKENS > self._matched:
            self._source, self._matched, self._inserted = end, length + _RESUMED_TOKENS, []
        is_resumed = length >= _MATCH_LENGTHS[0]
        if is_resumed:
            old, new = self._tokens[source : max(source, end - length)], self._tokens[own:-length]
            if not (old and new):  # an insertion or a deletion is known by the token after it
                old, new = [*old, self._tokens[-length]], [*new, self._tokens[-length]]
            if old != new:
                self._replacements[old[0]] = old, new
        if is_resumed or len(self._tokens) - own > _MOST_REPLACED_TOKENS:
            self._broke_off = None


def _match_class(length: int) -> int:
    return bisect_right(_MATCH_LENGTHS, length) - 1
