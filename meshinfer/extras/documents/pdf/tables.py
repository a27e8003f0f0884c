"""Decides whether the rows and columns of a table are plain, and writes a table as Markdown. Pure.

Columns are plain if empty strips separate them, and one line names them all. Rows are plain if each line is one: it has
a label, and nothing ties it to a neighbour.
"""

from __future__ import annotations

import re
from bisect import bisect
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain, pairwise

from meshinfer.extras.documents.pdf.frames import Stretch
from meshinfer.extras.documents.pdf.words import UNORDERED, Row, Span, Word, gap_ems, has_overlap, pitch_ems, span_of

Line = Sequence[Row]
"""The cells on one baseline. Once they are placed, there is one for each column, which may be empty."""

NUMBER = re.compile(r"[\W_]*\d[\d\W_]*([A-Z]{1,3}|[a-z]{1,2})?")
_YEAR = re.compile(r"\W*(19|20)\d\d(\W.*)?")
_ALIGNED_POINTS = 1.0
"""Edges that are nearer count as aligned. Glyphs' boxes differ by up to this much."""
_PADDED_EMS = 1.6
"""Lines that are further apart are rarely one wrapped text."""
_EVEN_RATIO = 1.15
"""Lines whose distances differ less are evenly spaced. Raising it takes the lines of one row for two rows."""


@dataclass(frozen=True, slots=True)
class TableText:
    """A table as it was read. The first row is its header, which is empty if the page shows none."""

    rows: Sequence[Sequence[str]]
    words: Sequence[Word]
    columns: Sequence[Span]
    """The extent of each column's text or, if the cells are drawn, its borders from the frame's left side."""

    def markdown(self) -> list[str]:
        header, *body = ("| " + " | ".join(text.replace("|", r"\|") for text in row) + " |" for row in self.rows)
        return [header, "|" + "---|" * len(self.rows[0]), *body]


def is_value(cell: str) -> bool:
    """Whether a cell is a number, but not a year, which is usually the name of a column."""
    return bool(NUMBER.fullmatch(cell)) and not _YEAR.fullmatch(cell)


def has_values(cells: Sequence[str]) -> bool:
    """Whether most cells after a row's label are values."""
    filled = [*filter(None, cells[1:])]
    return 2 * sum(map(is_value, filled)) > len(filled)


def is_numeric(column: Sequence[str]) -> bool:
    """Whether most of a column's filled cells are numbers."""
    return 2 * sum(map(bool, map(NUMBER.fullmatch, column))) > sum(map(bool, column))


def overlapped(cell: Row, columns: Sequence[Span]) -> list[int]:
    left, right = span_of(cell)
    return [index for index, (begin, end) in enumerate(columns) if begin < right and left < end]


def are_flush(*spans: Span) -> bool:
    """Whether their left edges, their right edges or their centres are aligned."""
    edges = zip(*((left, right, (left + right) / 2) for left, right in spans), strict=True)
    return any(max(each) - min(each) < _ALIGNED_POINTS for each in edges)


def plain_table(
    lines: Sequence[Line], levels: Sequence[Stretch], text: Callable[[Row], str], earlier: Sequence[Span]
) -> TableText | None:
    """The table that these lines plainly are, if any.

    `earlier` are the columns at the end of the previous page. They may be all that tells debit from credit.
    """
    words = [*chain(*chain(*lines))]
    is_headless = any(is_value(text(cell)) for cell in lines[0])
    columns = earlier if is_headless else [*_columns_of(lines)]
    if len(columns) < 2 + is_headless or not (placed := _placed(lines, columns)):
        return None
    rows = [[text(cell) if cell else "" for cell in line] for line in placed]
    spans = [[*map(span_of, filter(None, cells))] for cells in zip(*placed, strict=True)]
    if is_headless:
        is_aligned = all(are_flush(span, column) for own, column in zip(spans, columns, strict=True) for span in own)
        is_plain = is_aligned and are_rows(placed, levels, text)
        return TableText([[""] * len(columns), *rows], words, columns) if is_plain else None
    # A value may stand below the name of an empty column beside it. Only its alignment shows that it does not.
    is_aligned = all(len(own) > 1 for own in spans) or all(are_flush(*own) for own in spans[1:])
    has_split_name = any(
        before and len(own) == 1 and name and gap_ems(before[-1], name[0]) < 2
        for (before, name), own in zip(pairwise(placed[0]), spans[1:], strict=True)
    )
    is_plain = is_aligned and not has_split_name and _has_header(rows) and _are_in_turn(placed[:2])
    return TableText(rows, words, columns) if is_plain and are_rows(placed[1:], levels, text) else None


def are_rows(lines: Sequence[Line], levels: Sequence[Stretch], text: Callable[[Row], str]) -> bool:
    """Whether each of these placed lines is plainly a row of its own."""
    rows = [[text(cell) if cell else "" for cell in line] for line in lines]
    if not all(row[0] and any(row[1:]) for row in rows) or any(map(_is_mixed, chain(*lines))):
        return False
    if not (are_flush(*(span_of(line[0]) for line in lines)) and _are_in_turn(lines)):  # indents show a hierarchy
        return False
    words = [[*chain(*line)] for line in lines]
    pitches = [*map(pitch_ems, words, words[1:], strict=False)]
    are_ruled = [is_ruled(*pair, levels) for pair in pairwise(words)]
    are_apart = [ruled or pitch > _EVEN_RATIO * min(pitches) for ruled, pitch in zip(are_ruled, pitches, strict=True)]
    if len({*are_apart[: -1 if len(lines) > 3 else None]}) > 1:  # only totals may be set off
        return False
    if any(are_apart[:-1]) and not all(are_apart):
        return False
    is_set_off = all(ruled or pitch > _PADDED_EMS for ruled, pitch in zip(are_ruled, pitches, strict=True))
    columns = [*zip(*rows, strict=True)]
    numeric = [column for column in columns[1:] if is_numeric(column)]
    if not numeric:
        return len(rows) > 1 and is_set_off and all(map(all, rows)) and not any(map(_runs_on, columns))
    amounts = [[*filter(NUMBER.fullmatch, cells)] for cells in zip(*numeric, strict=True)]
    has_remarks = any(all(cell[0] in "([±" for cell in row) for row in amounts)  # such as errors below their values
    return all(amounts) and ((bool(are_ruled) and all(are_ruled)) or not (has_remarks or _runs_on(columns[0])))


def is_ruled(above: Row, row: Row, levels: Sequence[Stretch]) -> bool:
    """Whether a rule runs between two rows, along most of the narrower one."""
    left, right = min(span_of(above), span_of(row), key=lambda span: span[1] - span[0])
    top, bottom = above[0].centre[1], row[0].centre[1]
    near = levels[bisect(levels, (top,)) : bisect(levels, (bottom,))]
    return 2 * sum(max(0, min(rule.end, right) - max(rule.start, left)) for rule in near) > right - left


def _columns_of(lines: Sequence[Line]) -> Iterator[Span]:
    (begin, end), *others = sorted(map(span_of, chain(*lines)))
    for left, right in others:
        if left > end:
            yield begin, end
            begin = left
        end = max(end, right)
    yield begin, end


def _placed(lines: Sequence[Line], columns: Sequence[Span]) -> list[Line] | None:
    """None unless each cell has one column to itself."""
    placed: list[Line] = []
    for line in lines:
        homes = [overlapped(cell, columns) for cell in line]
        cells = {own[0]: cell for own, cell in zip(homes, line, strict=True) if len(own) == 1}
        if len(cells) < len(line):
            return None
        placed.append([cells.get(at, []) for at in range(len(columns))])
    return placed


def _has_header(rows: Sequence[Sequence[str]]) -> bool:
    """Whether the first row names the columns of one table. Addresses, labelled fields and formulas stand apart too."""
    header, *body = rows
    if len(body) < (3 if len(header) == 2 else 1) or any(cell.endswith(":") for cell in chain(*body)):
        return False
    are_names = all(any(map(str.isalnum, name)) or name in ("#", "%") for name in header[not header[0] :])
    are_numeric, half = [*map(is_numeric, zip(*body, strict=True))], len(header) // 2
    is_double = half > 1 and are_numeric == [False, *[True] * (half - 1)] * 2  # two tables side by side
    has_fields = any(":" in name or "=" in name for name in header)
    return are_names and len({*header}) == len(header) and not (is_double or has_fields)


def _are_in_turn(lines: Sequence[Line]) -> bool:
    """Whether the content stream has one line after the other. It finishes a wrapped cell before it begins the next."""
    orders = ([word.order for word in chain(*line) if word.order < UNORDERED] for line in lines)
    return all(max(above) < min(line) or max(line) < min(above) for above, line in pairwise(filter(None, orders)))


def _runs_on(column: Sequence[str]) -> bool:
    """Whether a cell may be the rest of the one above it."""
    return any(
        above[-1] in ",&/"
        or above.endswith((" and", " of"))
        or ((cell[0].islower() or cell[0] == "(") and not above[0].islower())
        for above, cell in pairwise(column)
    )


def _is_mixed(cell: Row) -> bool:
    """Whether a cell may hold parts of its neighbours, or hidden text."""
    return has_overlap(cell) or any(
        min(a.size, b.size) < 0.2 * max(a.size, b.size)
        or gap_ems(a, b) > 0.65
        or (gap_ems(a, b) > 0.2 and all(is_value(word.text.strip()) for word in (a, b)))
        for a, b in pairwise(cell)
    )
