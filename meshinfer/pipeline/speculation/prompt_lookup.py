"""Prompt lookup: draft tokens for speculative decoding, from an earlier passage of the same sequence. Pure.

Responses often copy from their prompt: code that is edited, quotes, names. The longest suffix of the sequence that has
occurred before is looked up, and what followed it there is the draft. The pipeline verifies it together with the next
token in one step (`pipeline.last_stage`).

A copy is seldom exact. An edit renames a variable, and a tool call's JSON escapes line breaks and quotes. So when the
response diverges from the copied passage, a match just after the point of divergence is preferred. The substitution is
remembered, and applied to later drafts.

`pipeline.speculation.draft_policy` decides how much of the draft is verified.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import islice, takewhile

import numpy as np

from meshinfer.pipeline.speculation.step_times import MOST_GUESSED
from meshinfer.wire.images import FIRST_IMAGE_ID

_COPIED_TOKENS = 5
"""Minimum match length at which the model is assumed to be copying a passage, so that a mismatch is an edit."""
_LONGEST_MATCH = 32
"""Longer matches count as equal, so a passage that is being copied needs no further search."""
_FEW_MATCHES = 8
"""Up to this many matches are compared in Python, which is then faster than NumPy."""
_MOST_REPLACED_TOKENS = 12
"""Longest edit, in tokens, after which the copying of a passage can resume. It fits a line number with indentation."""
_RESUMED_TOKENS = 3
"""Bonus added to a match's length if it continues the passage that was being copied before an edit.

With a larger bonus, chance matches would displace the correct match.
"""


class PromptLookup:
    """Drafts tokens for one sequence, which begins with the prompt `token_ids`, by copying from its earlier passages."""

    def __init__(self, token_ids: Sequence[int]) -> None:
        self.tokens = list(token_ids)
        """The prompt and the tokens generated so far."""
        self._ids = np.array(self.tokens, np.uint32)
        """The tokens as of the latest search, and spare room."""
        self._copied_to_ids, self._searched = len(self.tokens), 0
        self._source = 0
        """The position, earlier in the sequence, of the token that prompt lookup would draft next."""
        self.matched = 0
        """How many of the latest tokens match the earlier passage that ends at `_source`."""
        self._inserted: list[int] = []
        """The rest of a learnt substitution, such as a renamed variable, to draft before the token at `_source`."""
        self._broke_off: tuple[int, int] | None = None
        """Where the response last diverged from a copied passage: (position in the passage, position of the new token).

        None once copying has resumed, or too many tokens have passed.
        """
        self._replacements: dict[int, tuple[list[int], list[int]]] = {}
        """Substitutions that the model made while copying, as (old tokens, new tokens), keyed by the first old token."""

    def guess(self) -> list[int]:
        """How the matched passage goes on: the longest draft, and the two tokens after it."""
        self._search()
        expected = islice(self._expected(), MOST_GUESSED + 2 if self.matched else 0)
        return list(takewhile(lambda each: each < FIRST_IMAGE_ID, expected))

    def extend(self, token_ids: Sequence[int]) -> None:
        """Append tokens to the sequence, and follow the passage that its end matches."""
        for token_id in token_ids:
            if self.matched:
                self._compare(token_id)
            self.tokens.append(token_id)
            self._resume()

    def _search(self) -> None:
        """Change to the longest match if that is longer than the current one. The latest wins a tie."""
        tokens, count = self.tokens, len(self.tokens)
        if self._searched == count or self.matched >= _LONGEST_MATCH:
            return
        if count > len(self._ids):
            self._ids = np.pad(self._ids, (0, count - len(self._ids) + 1024))
        self._ids[self._copied_to_ids : count] = tokens[self._copied_to_ids :]
        self._copied_to_ids = self._searched = count
        ends, length = np.flatnonzero(self._ids[: count - 1] == tokens[-1]) + 1, 1
        while len(ends) > _FEW_MATCHES and length < _LONGEST_MATCH:
            length += 1
            longer = ends[(self._ids[ends - length] == tokens[-length]) & (ends >= length)]
            ends = longer if len(longer) else ends[-1:]
        length, end = max(((self._match_at(end), end) for end in ends[-_FEW_MATCHES:].tolist()), default=(0, 0))
        if length > self.matched:
            self._source, self.matched, self._inserted = end, length, []

    def _match_at(self, end: int) -> int:
        """How many of the latest tokens equal those before `end`."""
        tokens, most = self.tokens, min(end, _LONGEST_MATCH)
        return next((back for back in range(most) if tokens[end - 1 - back] != tokens[-1 - back]), most)

    def _expected(self) -> Iterator[int]:
        yield from self._inserted
        # If the copied passage runs up to the end of the sequence, assume that it repeats.
        while self._source < len(self.tokens):
            position = self._source
            while position < len(self.tokens):
                position, copied = self._copy(position)
                yield from copied

    def _copy(self, position: int) -> tuple[int, list[int]]:
        """Draft from the earlier token at `position`, with any learnt substitution. Returns (next position, tokens)."""
        token_id = self.tokens[position]
        old, new = self._replacements.get(token_id, ([], []))
        if old and self.tokens[position : position + len(old)] == old:
            return position + len(old), new
        return position + 1, [token_id]

    def _compare(self, token_id: int) -> None:
        """Compare `token_id` with the matched earlier passage: extend the match if they agree, otherwise end it."""
        source, expected = (self._source, self._inserted) if self._inserted else self._copy(self._source)
        if token_id == expected[0]:
            self._source, self._inserted, self.matched = source, expected[1:], self.matched + 1
            return
        if self.matched >= _COPIED_TOKENS:
            self._broke_off = self._source, len(self.tokens)
            if not self._inserted and expected != [self.tokens[self._source]]:
                del self._replacements[self.tokens[self._source]]
        self.matched, self._inserted = 0, []

    def _resume(self) -> None:
        """Draft from a passage again if the response left it for a few tokens, as in an edit, and now rejoins it."""
        if self._broke_off is None:
            return
        source, own = self._broke_off
        near = range(source + 1, min(source + 2 + _MOST_REPLACED_TOKENS, len(self.tokens)))
        end = max(near, key=self._match_at, default=0)
        length = self._match_at(end)
        if length and length + _RESUMED_TOKENS > self.matched:
            self._source, self.matched, self._inserted = end, length + _RESUMED_TOKENS, []
        is_resumed = length >= 2
        if is_resumed:
            old, new = self.tokens[source : max(source, end - length)], self.tokens[own:-length]
            if not (old and new):  # a substitution needs tokens on both sides, so include the next token
                old, new = [*old, self.tokens[-length]], [*new, self.tokens[-length]]
            if old != new:
                self._replacements[old[0]] = old, new
        if is_resumed or len(self.tokens) - own > _MOST_REPLACED_TOKENS:
            self._broke_off = None
