"""Draft lengths that depend neither on measured times nor on confidences."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import pytest

from meshinfer.pipeline.speculation.draft_length import DraftLength
from meshinfer.pipeline.speculation.draft_policy import DraftPolicy, Proposal
from meshinfer.pipeline.speculation.prompt_lookup import PromptLookup


def fix_draft_length(monkeypatch: pytest.MonkeyPatch, tokens: int | Callable[[int], int]) -> None:
    """Every draft has that many `tokens`, or as many as that function of the position says."""
    monkeypatch.setattr(DraftLength, "next", lambda _, position: tokens(position) if callable(tokens) else tokens)
    monkeypatch.setattr(DraftLength, "limit", lambda _, usual, **__: usual)
    monkeypatch.setattr(DraftLength, "goes_on", lambda *_: True)
    fastest = DraftPolicy._fastest

    def whole(policy: DraftPolicy, rates: Sequence[float], own: Proposal, each: float) -> tuple[int, float]:
        return (min(len(own.tokens), len(rates)), 2.0) if own.tokens else fastest(policy, rates, own, each)

    monkeypatch.setattr(DraftPolicy, "_fastest", whole)


def look_up(monkeypatch: pytest.MonkeyPatch, guess: Callable[[PromptLookup], list[int]]) -> None:
    """Every step verifies the tokens that `guess` gives."""
    monkeypatch.setattr(PromptLookup, "guess", guess)
    monkeypatch.setattr(DraftPolicy, "_fastest", lambda _, rates, *__: (len(rates), 2.0 if rates else 1.0))
