"""Finds the tables that stand between level rules of equal length, so that no caption or text beside them joins them. Pure."""

from __future__ import annotations

from bisect import bisect
from collections import defaultdict
from collections.abc import Iterator, Sequence
from itertools import chain, filterfalse, groupby, pairwise

from meshinfer.extras.documents.pdf.columns import regions_of
from meshinfer.extras.documents.pdf.doubts import has_values
from meshinfer.extras.documents.pdf.extents import HEADER_LINES
from meshinfer.extras.documents.pdf.frames import SNAP_POINTS, Stretch
from meshinfer.extras.documents.pdf.spaced import has_cells, is_caption
from meshinfer.extras.documents.pdf.words import Row, Word, cells_of, rows_of

_MOST_STACKS = 20
"""Number of a page's lengths of rules that are examined, longest first. Each takes a pass over the page's words."""
_PADDING_EMS = 2.5
"""Text that is further from a rule has nothing to do with it. Raising it takes a page's header for a table's."""


def ruled_tables(words: Sequence[Word], levels: Sequence[Stretch]) -> Iterator[list[Word]]:
    """The words of each table. Without its closing rule, only the text can tell where one ends."""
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
        inner = [_is_part(rows, *edges, left, right) for rows, edges in zip(bands[1:], pairwise(ys), strict=False)]
        for is_part, run in groupby(range(1, len(ys)), [False, *inner].__getitem__):
            own = [at for at in run if is_part and _has_columns(bands[at])]
            if not own or _goes_on([*chain(*bands[own[-1] + 1 :])][:1], ys[own[-1]]):
                continue
            parts = bands[own[0] : own[-1] + 1]
            above = [*chain(*bands[: own[0]])][-2:]
            if _goes_on(above[-1:], ys[own[0] - 1]):  # a header without a rule above it
                if len(own) < 3 or not bands[own[0] - 1] or _goes_on(above[:-1], above[-1][0].baseline):
                    continue
                parts = [above[-1:], *parts]
            if has_values([cell[0].text.strip() for cell in cells_of(parts[0][0])]):  # its header is elsewhere
                continue
            table = [*chain(*chain(*parts))]
            is_one = len(parts) > 3 or len([*regions_of(table)]) == 1
            if len(parts) > 1 and len(parts[0]) <= HEADER_LINES and is_one:
                yield table
                words = [*filterfalse(set(table).__contains__, words)]


def _is_part(rows: Sequence[Row], top: float, bottom: float, left: float, right: float) -> bool:
    """Whether the rows between two rules can belong to a table: they have columns, or are the name of a section."""
    if not rows:
        return bottom - top < 2 * SNAP_POINTS
    words = sorted(chain(*rows))
    heights = [top, *(row[0].centre[1] for row in rows), bottom]
    return (
        all(left < word.left and word.right < right for word in words)
        and all(b - a < (1 + (top < a and b < bottom)) * _PADDING_EMS * rows[0][0].size for a, b in pairwise(heights))
        and not any(map(is_caption, rows))
        and (len(rows) == 1 or len(cells_of(words, 0.4)) > 1 or 3 * sum(map(has_cells, rows)) >= 2 * len(rows))
    )


def _has_columns(rows: Sequence[Row]) -> bool:
    return any(map(has_cells, rows)) or (len(rows) > 1 and len(cells_of(sorted(chain(*rows)), 0.5)) > 1)


def _goes_on(rows: Sequence[Row], y: float) -> bool:
    """Whether a row with several cells stands near a table's first or last rule."""
    return any(
        has_cells(row) and not is_caption(row) and abs(row[0].centre[1] - y) < 0.7 * _PADDING_EMS * row[0].size
        for row in rows
    )
