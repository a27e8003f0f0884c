"""Finds the tables that have labels on the left and amounts on the right, such as financial statements. Pure.

Their stripes and rules mark totals, not the table's edges, so only the text counts:

                 Year ended May 31      header: the lines above the amounts
    (millions)     2026      2025
    Assets:                             body: the rows with amounts, and the labels among them
      Cash       $  310     $ 295
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from math import inf

from meshinfer.extras.documents.pdf.captions import is_caption
from meshinfer.extras.documents.pdf.doubts import is_value
from meshinfer.extras.documents.pdf.frames import Stretch
from meshinfer.extras.documents.pdf.words import Row, cells_of, pitch_ems, right_edge

_DATE = re.compile(r"[/.-](19|20)\d\d$")
_DASHES = ("—", "–", "-")
_BODY_EMS = 4.5
"""Rows that are further apart belong to different tables. Statements have an empty row between their sections."""
_HEADER_EMS = 2.6
"""Lines that are further apart are not one header. Raising it adds titles."""
_AMOUNT_WORDS = 5
"""A longer cell holds several narrow columns, as in a timetable."""
_SECTION_LINES = 3
"""More lines without amounts end a table."""


def statements(
    rows: Sequence[Row], levels: Sequence[Stretch], text: Callable[[Row], str]
) -> Iterator[tuple[Sequence[Row], int]]:
    """The rows of each table, and how many of them are its header."""
    page, end = _Rows(rows, levels, text), 0
    for first, cells in enumerate(page.cells):
        if first >= end and page.has_amounts[first] and not is_value(text(cells[0])):
            taken, (end, border) = end, page.body_end(first)
            if header := page.header(range(taken, first), end, border):
                yield rows[header.start : end], len(header)


class _Rows:
    def __init__(self, rows: Sequence[Row], levels: Sequence[Stretch], text: Callable[[Row], str]) -> None:
        self._rows, self._levels = rows, levels
        self._pitches = [0.0, *map(pitch_ems, rows, rows[1:], strict=False), inf]
        self.cells = [*map(cells_of, rows)]
        self.has_amounts = [
            len(row) > 1 and len(row[-1]) <= _AMOUNT_WORDS and _are_amounts([*map(text, row[1:])]) for row in self.cells
        ]

    def body_end(self, first: int) -> tuple[int, float]:
        """The end of the body whose `first` row of amounts is given, and the left edge of its amounts."""
        end, border = first + 1, self.cells[first][1][0].left
        for at in range(first + 1, len(self._rows)):
            row, cells = self._rows[at], self.cells[at]
            if self._pitches[at] > _BODY_EMS or at - end > _SECTION_LINES:
                break
            if self.has_amounts[at] and row[-1].left > right_edge(self.cells[first][0]):
                end, border = at + 1, min(border, cells[1][0].left)
            elif len(cells) > 1 or right_edge(row) > border or is_caption(row):
                break
        return end, border

    def header(self, free: range, end: int, border: float) -> range | None:
        """The header among the `free` rows above the first amounts. It has a rule below it.

        None if a rule runs across it, or further rows adjoin the table above or below. Rules then show its extent better.
        """
        rows, cells, pitches = self._rows, self.cells, self._pitches
        body = first = free.stop
        while body > max(free.start, first - _SECTION_LINES) and right_edge(rows[body - 1]) < border:
            body -= 1
        if body == free.start or len(cells[body - 1]) < 2 or pitches[body] > _BODY_EMS or end == first + 1:
            return None
        start, label_end = body - 1, right_edge(cells[first][0])
        left = min([border, *(cell[0].left for cell in cells[start] if cell[0].left > label_end)])
        while start > free.start and pitches[start] < _HEADER_EMS and _is_header(cells[start - 1], label_end, left):
            if len(cells[start - 1]) == 1 and len(rows[start - 1]) > 3 and not self._rules_above(start, first):
                break  # a title, as the name of a group is underlined
            start -= 1

        def is_ruled_across(at: int) -> bool:
            return any(rule.start < rows[first][0].right and border < rule.end for rule in self._rules_above(at, first))

        is_cut = start - 2 in free and len(cells[start - 2]) > 1 and sum(pitches[start - 1 : start + 1]) < _HEADER_EMS
        goes_on = pitches[end] < _HEADER_EMS and (
            len(cells[end]) > 2 or rows[end][0].left > border or is_ruled_across(end + 1)
        )
        is_other = any(self.has_amounts[at] or is_ruled_across(at) for at in range(start, body))
        return range(start, body) if self._rules_above(body, first) and not (is_cut or goes_on or is_other) else None

    def _rules_above(self, at: int, model: int) -> list[Stretch]:
        """The rules between a row and the one before it, beside the row `model`. Either of the two may be missing."""
        rows = self._rows
        below = rows[min(at, len(rows) - 1)][0]
        reach = _HEADER_EMS * below.size
        bottom = below.centre[1] if at < len(rows) else below.baseline + reach
        top = max(rows[at - 1][0].baseline if at else -inf, bottom - reach)
        left, right = rows[model][0].left, right_edge(rows[model])
        return [rule for rule in self._levels if top < rule.at < bottom and rule.start < right and left < rule.end]


def _are_amounts(cells: Sequence[str]) -> bool:
    """Whether the last cell or most of them are numbers or dashes. A date is usually the name of a column."""
    found = [(is_value(cell) and not _DATE.search(cell)) or cell.strip("$£€% ") in _DASHES for cell in cells]
    return 2 * sum(found) > len(found) or (found[-1] and len(found) == 2)


def _is_header(cells: Sequence[Row], label_end: float, left: float) -> bool:
    """Whether a line has several cells, or one above the columns that begin at `left`. One in brackets is a remark."""
    cell = cells[0]
    is_name = label_end < cell[0].left and left < (cell[0].left + right_edge(cell)) / 2 and cell[0].text[0] != "("
    return (len(cells) > 1 or is_name) and not is_caption(cell)
