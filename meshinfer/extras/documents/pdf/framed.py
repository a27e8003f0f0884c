"""Takes the tables in frames out of a page's words, so that they are not mixed with the text beside them. Pure."""

from __future__ import annotations

from bisect import bisect
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace

from meshinfer.extras.documents.pdf.captions import is_caption
from meshinfer.extras.documents.pdf.doubts import has_values
from meshinfer.extras.documents.pdf.frames import SNAP_POINTS, Rules, TableFrame, frames_of, stretches_of
from meshinfer.extras.documents.pdf.grids import grids_in
from meshinfer.extras.documents.pdf.tables import TableText
from meshinfer.extras.documents.pdf.words import Row, Word, cells_of, rows_of

_MOST_FRAMES = 200
"""Number of a page's frames that are examined. Each takes a pass over the page's words."""
_ADJACENT_EMS = 1.5
"""A row that is nearer to a frame can belong to its table. Raising it adds titles."""


def framed_tables(
    words: Sequence[Word],
    across: Sequence[Word],
    rules: Rules,
    shades: Rules,
    text: Callable[[Row], str],
    earlier: Sequence[float],
) -> Iterator[TableText | list[Word]]:
    """Each table with drawn cells, and the words of each table that has only a frame.

    `across` are the page's rotated lines, which may be cells. `shades` are the sides of filled boxes. They may only
    highlight a word, so rules are tried first. For `earlier`, see `grids_in`.
    """
    levels, uprights = stretches_of(rules)
    ruled, shaded = frames_of(levels, uprights), stretches_of([*rules, *shades])
    stripes = [
        level
        for level in shaded[0]
        if any(abs(level.start - each.xs[0]) + abs(level.end - each.xs[-1]) < 2 * SNAP_POINTS for each in ruled)
    ]
    if shades and stripes:
        ruled = frames_of(stretches_of((a, y, b, y) for y, a, b in [*levels, *stripes])[0], uprights)
    everything, ruled = words, ruled[-_MOST_FRAMES:]
    for index, frame in enumerate([*ruled, *(frames_of(*shaded)[-_MOST_FRAMES:] if shades else ())]):
        inside = [*filter(frame.holds, words)]
        if len(inside) < 3:
            continue
        beside = [word for word in everything if frame.ys[0] < word.centre[1] < frame.ys[-1] and not frame.holds(word)]
        others = [each for each in ruled if not each.holds(inside[0])]
        free = set(beside).intersection(words)
        if _goes_on(inside, [word for word in free if not any(each.holds(word) for each in others)]):
            continue
        # A double rule makes a header a frame of the same width. A frame of another width keeps its rows.
        apart = [
            each for each in others if abs(each.xs[0] - frame.xs[0]) + abs(each.xs[-1] - frame.xs[-1]) > 2 * SNAP_POINTS
        ]
        wider, is_cut = _with_adjacent_rows(frame, words, apart, text)
        tables = [*grids_in(wider, [*filter(wider.holds, words), *_turned_cells(wider, across)], text, earlier)]
        yield from (replace(table, is_doubtful=table.is_doubtful or is_cut) for table in tables)
        taken = {word for table in tables for word in table.words}
        if not tables and beside and index < len(ruled) and sum(len(cells_of(row)) > 1 for row in rows_of(inside)) > 1:
            yield inside
            taken = set(inside)
        words = [word for word in words if word not in taken]
        across = [line for line in across if not (tables and wider.holds(line))]


def _turned_cells(frame: TableFrame, lines: Sequence[Word]) -> Iterator[Word]:
    """Yield the rotated lines in a frame. The lines of one cell share a baseline, which keeps their reading order."""
    firsts: dict[tuple[int, int], Word] = {}
    for index, line in enumerate(filter(frame.holds, lines)):
        first = firsts.setdefault((bisect(frame.xs, line.left), bisect(frame.ys, line.centre[1])), line)
        x = first.left + index / 1000  # keeps their order, and stays in the cell
        yield line._replace(left=x, right=x, baseline=first.baseline)


def _goes_on(inside: Sequence[Word], beside: Sequence[Word]) -> bool:
    """Whether the rows go on beside a frame, which then marks only some columns of a table."""
    baselines = {round(word.baseline) for word in inside}
    return len(baselines.intersection(round(word.baseline) for word in beside)) > 0.6 * len(baselines)


def _with_adjacent_rows(
    frame: TableFrame, words: Sequence[Word], others: Sequence[TableFrame], text: Callable[[Row], str]
) -> tuple[TableFrame, bool]:
    """Add a header above a frame and totals below it. Also says if a row is left out that may be a part of the table."""
    xs, ys, is_cut = frame.xs, [*frame.ys], False
    along = [word for word in words if xs[0] < word.centre[0] < xs[-1]]
    above = rows_of(word for word in along if ys[0] - 4 * word.size < word.centre[1] <= ys[0])[::-1]
    below = rows_of(word for word in along if ys[-1] <= word.centre[1] < ys[-1] + 4 * word.size)
    if len(rows_of(filter(frame.holds, along))) < (3 if len(ys) == 2 else 2) and max(len(above), len(below)) > 1:
        return frame, False  # it is a header or a stripe, and one row more would cut its table in two
    for rows, side in ((above, -1), (below, 1)):
        edge = ys[0] if side < 0 else ys[-1]
        for index, row in enumerate(rows[:2]):
            middle, size, cells = row[0].centre[1], row[0].size, cells_of(row)
            is_near = side < 0 and not index and abs(middle - edge) < _ADJACENT_EMS * size and len(cells) == 1
            is_centred = abs(row[0].left + row[-1].right - xs[0] - xs[-1]) < 4 * size  # as a title is
            is_cut |= (  # a name just above the columns of values may head a group of them
                is_near
                and not is_centred
                and len(xs) > 3
                and xs[1] < row[0].left
                and row[0].text[0].isupper()
                and not is_caption(row)
            )
            if (distance_ems := abs(middle - edge) / size) > 2 * _ADJACENT_EMS or len(cells) < 2:
                break
            if any(each.holds(row[0]) for each in others):
                break
            places = [(bisect(xs, cell[0].left + 1), bisect(xs, cell[-1].right - 1)) for cell in cells]
            is_aligned = all(first == last for first, last in places) and len(set(places)) == len(places)
            if index or distance_ems > _ADJACENT_EMS or not is_aligned or 2 * len(cells) < len(xs) - 1:
                is_cut |= side < 0 and len(cells) > 2 and not has_values([*map(text, cells)])
                break
            ys, edge = sorted([*ys, middle + 0.5 * side * size]), middle
    return replace(frame, ys=ys), is_cut
