"""Helpers of the command line."""

from __future__ import annotations

from collections.abc import Sequence

from meshinfer.cli.chat import read_question


def whole_question(words: Sequence[str]) -> str | None:
    """The text of `read_question`."""
    question = read_question(words)
    return None if question is None else question.text
