"""Finds a page's captions, which say whether the text beside them is a table or a figure's labels. Pure."""

from __future__ import annotations

import re
from collections.abc import Sequence
from functools import cached_property
from math import inf

from meshinfer.extras.documents.pdf.frames import Rules
from meshinfer.extras.documents.pdf.words import Row, Word, cells_of, right_edge, rows_of

CAPTION = re.compile(r"(tab|fig|exhibit)\w*\.? (\w?[\d.:–-]+|[IVX]+\b[.:]?)|(source|note)s?:", re.IGNORECASE)
_NUMBERED = re.compile(r"(T[Aa][Bb]|F[Ii][Gg])\w*\.? \w?[\dIVX.–-]*[\dIVX]([.:]( |$)| [^a-z]|$)")
"""Unlike `CAPTION`, it does not match a sentence such as "Table 2 shows"."""
_NEAR_EMS = 8
"""How far the first line of a table's caption may be from it. Raising it takes formulas for tables."""
_FIGURE_EMS = 30
"""How far a figure's caption may be below its labels. Raising it takes tables further up the page for figures."""
_SLANT_POINTS = 0.2
"""A line that deviates less from level or upright is a rule. Curves come in pieces of about a point."""


def is_caption(row: Row) -> bool:
    return bool(CAPTION.match(" ".join(word.text.strip() for word in row[:2])))


class Captions:
    """The captions among a page's `words`. `rules` include the pieces of its curves."""

    def __init__(self, words: Sequence[Word], rules: Rules) -> None:
        self._words, self._rules = words, rules

    @cached_property
    def _cells(self) -> list[Row]:
        cells = (cell for row in rows_of(self._words) for cell in cells_of(row, 1.5) if cell[0].text[0] in "TF")
        return [cell for cell in cells if _NUMBERED.match(" ".join(word.text.strip() for word in cell[:3]))]

    def kind_of(self, words: Sequence[Word]) -> str:
        """Returns "table" if such a caption is near the words, "figure" if the next one below is a figure's, or ""."""
        left, right, top, bottom = _box(words)
        along = [cell[0] for cell in self._cells if cell[0].left < right + 8 * cell[0].size and left < right_edge(cell)]
        below = next((word for word in along if word.baseline > top), None)
        is_figure = below is not None and below.text[0] == "F" and below.baseline < bottom + _FIGURE_EMS * below.size
        reach = min(_NEAR_EMS * words[0].size, below.baseline - bottom if below and is_figure else inf)
        if any(word.text[0] == "T" and top - reach < word.baseline < bottom + reach for word in along):
            return "table"
        return "figure" * is_figure

    def is_drawing(self, words: Sequence[Word]) -> bool:
        """Whether curves or slanted lines run among the words of a figure."""
        left, right, top, bottom = _box(words)
        return self.kind_of(words) == "figure" and any(
            left < x < right and top < y < bottom and min(abs(x - other_x), abs(y - other_y)) > _SLANT_POINTS
            for x, y, other_x, other_y in self._rules
        )


def _box(words: Sequence[Word]) -> tuple[float, float, float, float]:
    heights = [word.baseline for word in words]
    return min(words).left, right_edge(words), min(heights) - words[0].size, max(heights)
