"""Finds any of several words in a text, such as the special tokens of a model. Pure."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from os.path import commonprefix

WINDOW_CHARS = 128 * 1024
"""A search keeps Python's interpreter lock, which delays the agent's other threads: a search of this length 5 ms."""


class WordFinder:
    """A fixed set of words. Where several begin at one place, the longest one is found."""

    def __init__(self, words: Iterable[str]) -> None:
        found = sorted(set(words) - {""})
        self._longest = max(map(len, found), default=0)
        # A pattern that lists the words tries each of them at every "<": 5 s for 5 MB of HTML. This one takes 0.2 s.
        self._pattern = re.compile(_pattern(found)) if found else None

    def replace(self, text: str, replacement: Callable[[str], str]) -> str:
        """`text` with each word replaced by `replacement(word)`, from left to right without overlaps."""
        if self._pattern is None:
            return text
        parts: list[str] = []
        copied = position = 0
        while position < len(text):
            window = position + WINDOW_CHARS
            match = self._pattern.search(text, position, window + self._longest)
            if match is None or match.start() >= window:
                position = window
                continue
            parts += text[copied : match.start()], replacement(match[0])
            copied = position = match.end()
        return "".join([*parts, text[copied:]]) if parts else text


def _pattern(words: list[str]) -> str:
    """A regular expression for `words`, in which each common beginning stands once."""
    groups: dict[str, list[str]] = {}
    for word in words:
        groups.setdefault(word[:1], []).append(word)
    has_end = groups.pop("", None) is not None
    choices: list[str] = []
    for group in groups.values():
        common = commonprefix(group)  # noqa: RUF071 - words, not paths
        choices.append(re.escape(common) + _pattern([word[len(common) :] for word in group]))
    return f"(?:{'|'.join(choices)}){'?' if has_end else ''}" if choices else ""
