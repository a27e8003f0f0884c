"""Draft lengths that depend neither on measured times nor on confidences."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from meshinfer.pipeline.speculation.draft_length import DraftLength


def fix_draft_length(monkeypatch: pytest.MonkeyPatch, tokens: int | Callable[[int], int]) -> None:
    """Every draft has that many `tokens`, or as many as that function of the position says."""
    monkeypatch.setattr(DraftLength, "next", lambda _, position: tokens(position) if callable(tokens) else tokens)
    monkeypatch.setattr(DraftLength, "limit", lambda _, usual, **__: usual)
    monkeypatch.setattr(DraftLength, "goes_on", lambda *_: True)
    monkeypatch.setattr(DraftLength, "worth_verifying", lambda _, confidences: len(confidences))
