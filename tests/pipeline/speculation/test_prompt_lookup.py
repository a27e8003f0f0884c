"""Prompt lookup finds the passage that an answer copies, also if the copy is not exact."""

from __future__ import annotations

import json
import re
from collections.abc import Sequence

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshinfer.pipeline.speculation.prompt_lookup import PromptLookup
from meshinfer.pipeline.speculation.step_times import MOST_GUESSED
from scripts.bench.speculative_decoding import tokens_per_step

PASSAGE = list(range(10, 90))
LINES = [f'    name{n} = call{n}(total, "key{n}", value{n})\n' for n in range(60)]
FILE = "".join(LINES)


def test_the_longest_suffix_wins_over_a_later_match():
    lookup = PromptLookup([*PASSAGE, 1, *PASSAGE[6:12], 2, *range(100, 200), *PASSAGE[:12]])
    assert lookup.guess()[:3] == PASSAGE[12:15]


def test_a_passage_is_offered_until_the_match_ends():
    lookup = PromptLookup([*PASSAGE, 1, 2])
    for place in range(40):
        lookup.extend([PASSAGE[place]])
        assert (lookup.guess(), lookup.matched) == (PASSAGE[place + 1 :][: MOST_GUESSED + 2], place + 1)
    lookup.extend([5])
    assert lookup.guess() == []
    assert set(PromptLookup([7] * 8).guess()) == {7}


@pytest.mark.parametrize(
    ("prompt", "answer", "least"),
    [
        (FILE, FILE.replace("total", "order.amount"), 10),
        (FILE, json.dumps({"old_string": FILE}), 10),
        ("".join(f"{number:6}\t{line}" for number, line in enumerate(LINES)), FILE, 4),
    ],
    ids=["renamed", "in a tool call", "without line numbers"],
)
def test_a_changed_copy_takes_few_steps(prompt: str, answer: str, least: int):
    ids: dict[str, int] = {}

    def encode(text: str) -> list[int]:
        return [ids.setdefault(piece, len(ids)) for piece in re.findall(r"\w+| +|\W", text)]

    assert tokens_per_step(encode(prompt), encode(answer)) >= least


@given(st.lists(st.sampled_from([[0], [1], [0] * 6, [0, 1] * 4, PASSAGE[:7], PASSAGE[3:12]]), min_size=1))
def test_any_text_is_followed(pieces: Sequence[list[int]]):
    lookup = PromptLookup(pieces[0])
    for token_id in (each for piece in pieces for each in piece):
        lookup.extend([token_id])
        assert len(draft := lookup.guess()) <= MOST_GUESSED + 2
        assert set(draft) <= set(lookup.tokens)
