"""Finds where a table and its header begin and end, by the rules across it. Pure."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from itertools import chain, pairwise
from typing import NamedTuple

from meshinfer.extras.documents.pdf.captions import is_caption
from meshinfer.extras.documents.pdf.doubts import has_values, is_value
from meshinfer.extras.documents.pdf.frames import Stretch
from meshinfer.extras.documents.pdf.tables import is_flush, span_of
from meshinfer.extras.documents.pdf.words import Row, pitch_ems, right_edge

HEADER_LINES = 8


class Extent(NamedTuple):
    """Indexes of rows. `body` equals `start` unless rules set a header off."""

    start: int
    body: int
    end: int


def extents_of(
    ranges: Iterable[tuple[int, int]], rows: Sequence[list[Row]], levels: Sequence[Stretch], text: Callable[[Row], str]
) -> list[Extent]:
    """Fit the `ranges` of rows with several cells to the rules."""

    def values_in(start: int, end: int) -> int:
        return sum(has_values([*map(text, row)]) for row in rows[start:end])

    found: list[Extent] = []
    for start, last in ranges:
        cuts, most = _cuts(rows, start, last, levels), max(map(len, rows[start:last]))
        # Notes and headings below the closing rule are no rows.
        is_closed = len(cuts) > 2 and start + 1 < cuts[-1] < last and not values_in(cuts[-1], last)
        end = cuts[-1] if is_closed and all(len(row) < most for row in rows[cuts[-1] : last]) else last
        # The header may have a rule only below it. Numbers between the first two rules may also be names.
        is_lined = len(cuts) > max(4, (end - start) / 4) and start <= cuts[0] <= start + 1
        first, second = cuts[:2] if is_lined else (start, start + 1)
        above = _header_start(rows, first, found[-1].end if found and found[-1].end - found[-1].start > 3 else 0)
        is_data = cuts[:1] == [first] and any(is_value(text(cell)) for row in rows[first:second] for cell in row[1:])
        is_open = is_data and above < first and (is_lined or max(map(len, rows[above:first])) > 1)
        headers = (
            (top, body)
            for top, body in pairwise(cuts)
            if start <= body < end
            and body - top <= HEADER_LINES
            and any(len(row) > 1 for row in rows[top:body])
            and values_in(top, body) <= (len(rows[top - 1]) < 2 or top == 0)
            and not values_in(start, top)
            and not any(
                len(row) >= most and (most > 2 or is_flush(span_of(row[1]), span_of(rows[top][-1])))
                for row in rows[start:top]
            )
            and not any(each.end > top and each.start < top - 1 for each in found[-3:])
        )
        otherwise = (above, first) if is_data and above < first else (start, start)
        is_header = cuts and start + 1 < cuts[0] <= min(start + 3, end - 2) and not values_in(start, cuts[0])
        if is_header and values_in(cuts[0], end):  # several lines, with no rule above them
            otherwise, is_open = (start, cuts[0]), True
        extent = Extent(*(otherwise if is_open else next(headers, otherwise)), end)
        extent = _with_name_above(extent, cuts, rows)
        if extent.start + 1 < extent.body and is_caption(rows[extent.start][0]):  # it stands within the table's frame
            extent = extent._replace(start=extent.start + 1)
        while found and found[-1].end > extent.start:
            found.pop()
        found.append(extent)
    return found


def _with_name_above(extent: Extent, cuts: Sequence[int], rows: Sequence[list[Row]]) -> Extent:
    """Add a lone name above a header, unless a rule across the table sets it off as a title."""
    start, body, end = extent
    body = start + 1 if body == start and start + 1 in cuts else body
    is_name = 0 < start < body < end and start not in cuts and is_name_above(rows[start - 1], rows[start])
    return Extent(start - 1, body, end) if is_name else extent


def is_name_above(row: Sequence[Row], header: Sequence[Row]) -> bool:
    """Whether a row is a short name just above the columns of values. A remark in brackets is none."""
    name, *others = row
    is_above = right_edge(header[0]) < name[0].left < right_edge(header[-1]) and pitch_ems(name, header[0]) < 2
    return not others and is_above and len(name) < 5 and name[0].text[0].isupper() and not is_caption(name)


def _header_start(rows: Sequence[list[Row]], body: int, least: int) -> int:
    """The first of the lines above `body` that have several cells, or stand above the values."""
    start = body
    while start > max(least, body - 3) and (
        len(row := rows[start - 1]) > 1 or row[0][0].left > right_edge(rows[body][0])
    ):
        if pitch_ems(row[0], rows[start][0]) > (3.5 if start == body else 1.4):
            break
        start -= 1
    return start


def _cuts(rows: Sequence[list[Row]], start: int, end: int, levels: Sequence[Stretch]) -> list[int]:
    """The rows near a table that have a rule across it above them."""
    words = [word for row in rows[start:end] if len(row) > 1 for word in chain(*row)]
    left, right = min(words).left, right_edge(words)
    margin = 1.5 * words[0].size  # shorter rules stand below the names of groups
    covered: dict[float, float] = defaultdict(float)  # a rule may have gaps between the columns
    for rule in levels:
        covered[rule.at] += max(0, min(rule.end, right - margin) - max(rule.start, left + margin))
    heights = [at for at, length in covered.items() if length and length > 0.95 * (right - left - 2 * margin)]
    first = max(0, start - HEADER_LINES - 1)
    baselines = [row[0][0].baseline for row in rows[first : end + 1]]
    above = rows[first - 1][0][0].baseline if first else baselines[0] - 2 * margin
    gaps = pairwise([above, *baselines, *[baselines[-1] + margin] * (end == len(rows))])
    return [at for at, (top, bottom) in enumerate(gaps, first) if any(top < height < bottom for height in heights)]
