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
_SECTION_LINES = 3
"""More lines without amounts end a table."""


def statements(
    rows: Sequence[Row], levels: Sequence[Stretch], text: Callable[[Row], str]
) -> Iterator[tuple[Sequence[Row], int]]:
    """The rows of each table, and how many of them are its header. The header has a rule below it, but none above."""
    cells = [*map(cells_of, rows)]
    has_amounts = [len(row) > 1 and _are_amounts([*map(text, row[1:])]) for row in cells]
    pitches = [0.0, *map(pitch_ems, rows, rows[1:], strict=False), inf]

    def rules_above(at: int) -> list[Stretch]:
        """The rules between a row and the one before it, which may be missing."""
        below, above = rows[min(at, len(rows) - 1)][0], rows[max(at - 1, 0)][0]
        reach = _HEADER_EMS * below.size
        bottom = below.centre[1] if at < len(rows) else below.baseline + reach
        top = max(above.baseline if at else -inf, bottom - reach)
        return [
            rule
            for rule in levels
            if top < rule.at < bottom and rule.start < right_edge(rows[first]) and label[0].left < rule.end
        ]

    def is_ruled_across(at: int) -> bool:
        return any(rule.start < label[0].right and border < rule.end for rule in rules_above(at))

    end = 0
    for first, (label, *amounts) in enumerate(cells):
        if first < end or not has_amounts[first] or is_value(text(label)):
            continue
        taken, end, border = end, first + 1, amounts[0][0].left
        for at in range(first + 1, len(rows)):
            if pitches[at] > _BODY_EMS or at - end > _SECTION_LINES:
                break
            if has_amounts[at] and rows[at][-1].left > right_edge(label):
                end, border = at + 1, min(border, cells[at][1][0].left)
            elif len(cells[at]) > 1 or right_edge(rows[at]) > border or is_caption(rows[at]):
                break
        body = first
        while body > max(taken, first - _SECTION_LINES) and right_edge(rows[body - 1]) < border:
            body -= 1
        if body == taken or len(cells[body - 1]) < 2 or pitches[body] > _BODY_EMS or sum(has_amounts[first:end]) < 2:
            continue
        start, left = (
            body - 1,
            min(border, *(cell[0].left for cell in cells[body - 1] if cell[0].left > right_edge(label)), inf),
        )
        while start > taken and pitches[start] < _HEADER_EMS and _is_header(cells[start - 1], right_edge(label), left):
            if len(cells[start - 1]) == 1 and len(rows[start - 1]) > 3 and not rules_above(start):
                break  # a title, as the name of a group is underlined
            start -= 1
        is_cut = start > taken + 1 and len(cells[start - 2]) > 1 and pitches[start - 1] + pitches[start] < _HEADER_EMS
        goes_on = pitches[end] < _HEADER_EMS and (
            len(cells[end]) > 2 or rows[end][0].left > border or is_ruled_across(end + 1)
        )
        is_framed = any(map(is_ruled_across, range(start, body)))
        if rules_above(body) and not (is_cut or goes_on or is_framed or any(has_amounts[start:body])):
            yield rows[start:end], body - start


def _are_amounts(cells: Sequence[str]) -> bool:
    """Whether the last cell or most of them are numbers or dashes. A date is usually the name of a column."""
    found = [(is_value(cell) and not _DATE.search(cell)) or cell.strip("$£€% ") in _DASHES for cell in cells]
    return 2 * sum(found) > len(found) or (found[-1] and len(found) == 2)


def _is_header(cells: Sequence[Row], label_end: float, left: float) -> bool:
    """Whether a line has several cells, or one above the columns that begin at `left`. One in brackets is a remark."""
    cell = cells[0]
    is_name = label_end < cell[0].left and left < (cell[0].left + right_edge(cell)) / 2 and cell[0].text[0] != "("
    return (len(cells) > 1 or is_name) and not is_caption(cell)
