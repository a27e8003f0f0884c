"""Takes the tables in frames out of a page's words, so that they are not mixed with the text beside them. Pure."""

from __future__ import annotations

from bisect import bisect
from collections.abc import Callable, Iterator, Sequence
from itertools import chain

from meshinfer.extras.documents.pdf.frames import SNAP_POINTS, Rules, TableFrame, frames_of, stretches_of
from meshinfer.extras.documents.pdf.grids import grids_in
from meshinfer.extras.documents.pdf.spaced import has_cells, header_above
from meshinfer.extras.documents.pdf.tables import TableText
from meshinfer.extras.documents.pdf.words import Row, Word, cells_of, pitch_ems, rows_of

_MOST_FRAMES = 200
"""Number of a page's frames that are examined. Each takes a pass over the page's words."""
_ADJACENT_EMS = 2.5
"""A row that is nearer to the last one in a frame can belong to its table. Raising it adds the feet of pages."""


def framed_tables(
    words: Sequence[Word],
    across: Sequence[Word],
    rules: Rules,
    shades: Rules,
    text: Callable[[Row], str],
    earlier: TableText | None,
) -> Iterator[TableText | list[Word]]:
    """Each table with drawn cells, and the words of each framed table whose rules leave a doubt.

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
        rows, turned = rows_of(inside), [*_turned_cells(frame, across)]
        tables = [*grids_in(frame, [*inside, *turned], text, earlier)]
        adjacent = _adjacent_words(frame, rows, words, apart) if tables else []
        if adjacent and (index >= len(ruled) or len(rows) < 3):
            continue  # it is a header or a stripe of a longer table
        if adjacent:
            tables = [[*inside, *turned, *adjacent]]
        elif not tables and beside and index < len(ruled) and sum(len(cells_of(row)) > 1 for row in rows) > 1:
            tables = [inside]
        yield from tables
        taken = {word for table in tables for word in (table if isinstance(table, list) else table.words)}
        across = [line for line in across if taken.isdisjoint(turned) or not frame.holds(line)]
        words = [word for word in words if word not in taken]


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


def _adjacent_words(
    frame: TableFrame, inside: Sequence[Row], words: Sequence[Word], others: Sequence[TableFrame]
) -> list[Word]:
    """The words outside a frame that may belong to its table: names above it, and rows in its columns below it."""
    xs = frame.xs
    words = [word for word in words if not any(each.holds(word) for each in (frame, *others))]
    below = [inside[-1]]
    for row in rows_of(word for word in words if xs[0] < word.centre[0] < xs[-1] and word.centre[1] >= frame.ys[-1]):
        places = {bisect(xs, cell[0].centre[0]) for cell in cells_of(row)}
        is_row = has_cells(row) and (len(below) > 1 or len(places) >= min(3, len(xs) - 1))
        if not is_row or pitch_ems(below[-1], row) > _ADJACENT_EMS:
            break
        below.append(row)
    return [*chain(*header_above(inside, words, (xs[0], xs[1]), xs[-1]), *below[1:])]
