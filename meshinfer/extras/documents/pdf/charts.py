"""Finds the labels of charts, which stand apart as cells do, but are no table. Pure."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from itertools import chain, filterfalse, groupby
from math import isclose
from operator import attrgetter

from meshinfer.extras.documents.pdf.captions import is_caption
from meshinfer.extras.documents.pdf.doubts import has_values
from meshinfer.extras.documents.pdf.frames import Rules, Stretch
from meshinfer.extras.documents.pdf.words import Word, cells_of, right_edge, rows_of

_TICK = re.compile(r"\$?(-?\d+(?:\.\d+)?)[%kKMx]? ?")
_LEGEND_EMS = 12
"""How far below its axis a chart's caption may be. Raising it takes other text for the legend."""


def charts(words: Sequence[Word], rules: Rules, levels: Sequence[Stretch]) -> Iterator[list[Word]]:
    """The words of each chart. Unlike `levels`, `rules` include the short marks on an axis."""
    for axis in _axes(words):
        left, right, size = min(axis).left, right_edge(axis), axis[0].size
        top, bottom = axis[0].centre[1], axis[-1].centre[1]
        step = (bottom - top) / (len(axis) - 1)
        near = [rule for rule in levels if top - step < rule.at < bottom + step and right < rule.end]
        lines = [rule for rule in near if right - 1 < rule.start < right + 2 * size]
        if not lines or any(top < rule.at < bottom and rule.start < left for rule in near):
            continue  # in a table, rules also run between the numbers
        if not any(_points_at(rule, word) for word in (axis[0], axis[-1]) for rule in rules):
            continue
        top, bottom, end = min(top, lines[0].at), max(bottom, lines[-1].at), max(rule.end for rule in lines)
        along = [word for word in words if left - size < word.centre[0] < end + size and word.centre[1] > top - size]
        last = bottom + 2 * size
        below = rows_of(word for word in words if last < word.centre[1] < bottom + _LEGEND_EMS * size)
        caption = next((at for at, row in enumerate(below) if any(map(is_caption, cells_of(row)))), 0)
        is_figure = below and any(word.text.startswith(("Fig", "FIG")) for word in below[caption])
        legend = [[*filter(set(along).__contains__, row)] for row in below[: caption * bool(is_figure)]]
        if sum(has_values([cell[0].text for cell in cells_of(row)]) for row in legend if row) > 1:
            legend = []
        if own := [*(word for word in along if word.centre[1] <= last), *chain(*legend)]:
            yield own
            words = [*filterfalse(set(own).__contains__, words)]


def _axes(words: Sequence[Word]) -> Iterator[list[Word]]:
    """Right-aligned columns of numbers that fall in even steps, or by one factor."""
    ticks = {
        word: float(found[1])
        for word in words
        if (found := _TICK.fullmatch(word.text.replace("−", "-").replace(",", "")))
    }
    columns: list[list[Word]] = []
    for word in sorted(ticks, key=attrgetter("right")):
        if not columns or word.right - columns[-1][0].right > 0.2 * word.size:
            columns.append([])
        columns[-1].append(word)

    def is_even(three: Sequence[Word]) -> bool:
        (a, b, c), (top, middle, bottom) = (ticks[word] for word in three), (word.baseline for word in three)
        return a > b > c and (isclose(a - b, b - c) or isclose(a * c, b * b)) and abs(top + bottom - 2 * middle) < 2

    for column in columns:
        column.sort(key=attrgetter("baseline"))
        for is_axis, run in groupby(zip(column, column[1:], column[2:], strict=False), is_even):
            if is_axis:
                yield [*dict.fromkeys(chain(*run))]


def _points_at(rule: Sequence[float], word: Word) -> bool:
    x, y, other_x, other_y = rule
    is_at_middle = abs(y - other_y) < 0.1 and abs(y - word.centre[1]) < 0.35 * word.size
    return is_at_middle and -1 < min(x, other_x) - word.right < 1.5 * word.size
