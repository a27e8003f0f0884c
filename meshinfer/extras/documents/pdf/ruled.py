"""Finds the tables that stand between level rules of equal length, so that no caption or text beside them joins them. Pure."""

from __future__ import annotations

from bisect import bisect
from collections import defaultdict
from collections.abc import Iterator, Sequence
from itertools import chain, filterfalse, groupby, pairwise
from math import inf

from meshinfer.extras.documents.pdf.columns import regions_of
from meshinfer.extras.documents.pdf.frames import SNAP_POINTS, Stretch
from meshinfer.extras.documents.pdf.spaced import HEADER_LINES, has_cells, header_above, is_caption
from meshinfer.extras.documents.pdf.tables import has_values
from meshinfer.extras.documents.pdf.words import Row, Word, cells_of, right_edge, rows_of

_MOST_STACKS = 20
"""Number of a page's lengths of rules that are examined, longest first. Each takes a pass over the page's words."""
_PADDING_EMS = 2.5
"""Text that is further from a rule has nothing to do with it. Raising it takes a page's header for a table's."""


def ruled_tables(words: Sequence[Word], levels: Sequence[Stretch]) -> Iterator[list[Word]]:
    """The words of each table. A table needs a closing rule, unless rules separate its rows."""
    stacks: dict[tuple[int, int], list[Stretch]] = defaultdict(list)
    for rule in levels:
        stacks[round(rule.start / SNAP_POINTS), round(rule.end / SNAP_POINTS)].append(rule)
    found = sorted((each for each in stacks.values() if len(each) > 1), key=lambda each: each[0].start - each[0].end)
    for stack in found[:_MOST_STACKS]:
        left, right, ys = stack[0].start - SNAP_POINTS, stack[0].end + SNAP_POINTS, [rule.at for rule in stack]
        placed: list[list[Word]] = [[] for _ in range(len(ys) + 1)]
        for word in words:
            if left < word.right and word.left < right:
                placed[bisect(ys, word.centre[1])].append(word)
        bands = [*map(rows_of, placed)]
        fits = {at: _fits(bands[at], ys[at - 1], ys[at], left, right) for at in range(1, len(ys))}
        for is_part, run in groupby(fits, fits.get):
            if not (own := [at for at in run if is_part and _has_columns(bands[at])]):
                continue
            parts = bands[own[0] : own[-1] + 1]
            below = [*chain(*bands[own[-1] + 1 :])][:1]
            if any(has_cells(row) and row[0].centre[1] - ys[own[-1]] < 1.75 * row[0].size for row in below):
                continue
            rows = [*chain(*parts)]
            if above := header_above(rows, words, (left, _first_column_end(rows)), right):
                if len(own) < 3 or any(map(_has_values, above)):
                    continue
                parts = [above, *parts]
            if _has_values(parts[0][0]):  # its header is elsewhere
                continue
            table = [*chain(*chain(*parts))]
            is_one = len(parts) > 3 or len([*regions_of(table)]) == 1
            is_headed = len(parts) > 1 and len(parts[0]) <= HEADER_LINES
            is_list = len(parts) == 1 and 2 * sum(map(_has_values, parts[0])) > max(HEADER_LINES, len(parts[0]))
            if is_one and (is_headed or is_list):
                yield table
                words = [*filterfalse(set(table).__contains__, words)]


def _has_values(row: Row) -> bool:
    return has_values([cell[0].text.strip() for cell in cells_of(row)])


def _first_column_end(rows: Sequence[Row]) -> float:
    return min((right_edge(cells[0]) for cells in map(cells_of, rows) if len(cells) > 1), default=inf)


def _fits(rows: Sequence[Row], top: float, bottom: float, left: float, right: float) -> bool:
    """Whether the rows between two rules fill the space between them, and are neither a caption nor prose."""
    if not rows:
        return bottom - top < 2 * SNAP_POINTS
    words = sorted(chain(*rows))
    heights = [top, *(row[0].centre[1] for row in rows), bottom]
    return (
        all(left < word.left and word.right < right for word in words)
        and all(b - a < (1 + (top < a and b < bottom)) * _PADDING_EMS * rows[0][0].size for a, b in pairwise(heights))
        and not (any(map(is_caption, rows)) or _is_prose(rows))
    )


def _is_prose(rows: Sequence[Row]) -> bool:
    """Whether several rows have no columns. One alone may be the name of a section."""
    return (
        len(rows) > 1
        and len(cells_of(sorted(chain(*rows)), 0.4)) == 1
        and 3 * sum(map(has_cells, rows)) < 2 * len(rows)
    )


def _has_columns(rows: Sequence[Row]) -> bool:
    return any(map(has_cells, rows)) or (len(rows) > 1 and len(cells_of(sorted(chain(*rows)), 0.5)) > 1)
