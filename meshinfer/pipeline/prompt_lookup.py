"""Prompt lookup: draft tokens for speculative decoding, from an earlier passage of the same sequence. Pure.

Answers often copy from their prompt: code that is edited, quotes, names. The latest tokens are looked up in the sequence, and
what followed them there is the draft. The pipeline verifies it together with the next token in one step: on a slow link that
takes hardly longer than a step with one token (`pipeline.last_stage`).

On ordinary text a draft is mostly rejected, and costs time. So it begins with one token and grows while it is accepted.
If it loses time all the same, `LookupBudget` pauses it.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import cycle, islice, takewhile

import numpy as np

from meshinfer.pipeline.draft_length import StepTimes
from meshinfer.wire.images import FIRST_IMAGE_ID

LOOKED_UP_TOKENS = 5
"""A passage counts as repeated after this many equal tokens. With 3, rejected drafts make prose 3 % slower on a single CPU, and
text that is copied takes a tenth fewer steps (`scripts/bench/speculative_decoding.py`)."""
MOST_GUESSED = 15
"""With the next token this is a step of 16, which takes a CPU five times as long as a step with one."""
MOST_LOSS = 0.02
"""The share of the decode time that prompt lookup may lose. With more, its pauses are shorter."""
FREE_CREDIT_STEPS = 1.0
"""Without having gained anything, it may lose the time of this many steps at once. With more, short answers lose more."""
MOST_CREDIT_STEPS = 16.0
"""Gains count up to this many steps. With more, it notices later that a text has changed."""
_FOLLOWED_TOKENS = 32
"""Repetitions are followed in this end of a prompt. The rest is searched: indexing 128,000 tokens takes 0.1 s a turn."""
_ASSUMED_COST = 0.25
"""Of a rejection, until steps without draft tokens and rollbacks are measured. It leads to a pause, which measures them."""


class LookupBudget:
    """Whether prompt lookup pays on a pipeline: a token bucket, in units of the time of a step with one token.

    Each accepted draft token earns one step. Draft tokens and rollbacks cost their measured time. A draft is only as long
    as the credit allows, so that one rejection causes no long pause.
    """

    def __init__(self) -> None:
        self._times = StepTimes()
        self._credit = FREE_CREDIT_STEPS

    @property
    def most_tokens(self) -> int:
        """The number of draft tokens that the next step may have."""
        if self._credit < 0:
            return 0
        plain, each = self._times.plain_seconds, self._times.added_seconds(1, 0)
        return 1 + int(min(self._credit * plain / each, MOST_GUESSED)) if plain and each else MOST_GUESSED

    def step_took(self, draft_tokens: int, seconds: float, *, after_rollback: bool) -> None:
        """A step of a session that runs alone was answered after that time."""
        self._times.observe(draft_tokens, seconds, after_rollback=after_rollback)

    def answered(self, draft_tokens: int, accepted: int) -> None:
        """Account for a decode step with that many draft tokens from prompt lookup, perhaps none."""
        plain, is_rejected = self._times.plain_seconds, accepted < draft_tokens
        cost = self._times.added_seconds(draft_tokens, is_rejected) / plain if plain else _ASSUMED_COST * is_rejected
        cost = min(cost, 1 + draft_tokens)  # a slower step was an outlier, such as one that compiled a kernel
        allowance = MOST_LOSS if self._credit < FREE_CREDIT_STEPS else 0.0
        self._credit = min(MOST_CREDIT_STEPS, self._credit + allowance + accepted - cost)


class PromptLookup:
    """The tokens of one sequence."""

    def __init__(self, token_ids: Sequence[int]) -> None:
        self._tokens = list(token_ids[:-_FOLLOWED_TOKENS])
        self._prompt = np.fromiter(self._tokens, np.uint32, len(self._tokens))
        self._ends: dict[int, int] = {}
        """Where the latest passage with these tokens ends, without the end of the sequence itself. By their hash, which takes
        less memory; a collision would only cause a rejected draft."""
        self._source = 0
        """Position of the token that is expected next; 0: no passage is being repeated."""
        self._repeated = 0
        """Number of tokens that have been as expected."""
        self.extend(token_ids[-_FOLLOWED_TOKENS:])

    @property
    def tokens(self) -> Sequence[int]:
        """The whole sequence."""
        return self._tokens

    def extend(self, token_ids: Sequence[int]) -> None:
        """Append tokens."""
        for token_id in token_ids:
            self._add(token_id)

    def _add(self, token_id: int) -> None:
        if self._source and self._tokens[self._source] == token_id:
            self._source += 1
            self._repeated += 1
        else:
            self._source = self._repeated = 0
        self._tokens.append(token_id)
        latest = hash(tuple(self._tokens[-LOOKED_UP_TOKENS:]))
        self._source = self._source or self._ends.get(latest, 0) or self._end_in_prompt()
        self._ends[latest] = len(self._tokens)

    def _end_in_prompt(self) -> int:
        """As `_ends`, for the latest tokens in the searched part of the prompt. 0: they are not there."""
        last = LOOKED_UP_TOKENS - 1
        starts = np.flatnonzero(self._prompt[last:] == self._tokens[-1])
        for offset, token_id in enumerate(self._tokens[-LOOKED_UP_TOKENS:-1]):
            starts = starts[self._prompt[starts + offset] == token_id]
        return int(starts[-1]) + LOOKED_UP_TOKENS if len(starts) else 0

    def guess(self) -> list[int]:
        """The next tokens; none if no passage is being repeated."""
        if not self._source:
            return []
        following = self._tokens[self._source : self._source + MOST_GUESSED]
        # If the sequence ends there, the passage repeats itself, and will go on doing so.
        text = takewhile(lambda token_id: token_id < FIRST_IMAGE_ID, cycle(following))
        return list(islice(text, min(1 + 2 * self._repeated, MOST_GUESSED)))
