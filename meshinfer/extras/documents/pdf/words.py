"""Positioned words, and the rows and text that they form. Pure."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from itertools import pairwise
from operator import attrgetter
from typing import NamedTuple

CJK = "\u2e80-\u9fff\uf900-\ufaff\ufe30-\ufe4f\uff00-\uff9f"
"""The ranges of Chinese and Japanese characters, which are written without spaces."""
UNORDERED = 2**30
"""The `order` of form entries and annotations, which are not in the content stream."""
CELL_GAP_EMS = 0.8
"""A wider gap separates cells. A narrower one does so only at a rule, or where a table's other rows have a border."""
_ROW_EMS = 0.45
"""Baselines nearer than this are one row. Those of vertically centred cells differ by half a line, which is 0.55."""


class Word(NamedTuple):
    """A word or a part of one. Lengths are in points, along the text's own direction."""

    left: float
    right: float
    baseline: float
    """It increases down the page."""
    size: float
    text: str
    """It ends with a space if one follows. Right-to-left text is in visual order, from left to right."""
    order: int
    """Its position in the page's content stream, which usually follows the reading order."""

    @property
    def centre(self) -> tuple[float, float]:
        return (self.left + self.right) / 2, self.baseline - 0.3 * self.size


Row = list[Word]
"""Words on one baseline, from left to right. A cell of a table is also one."""
Span = tuple[float, float]
"""A left and a right edge."""


def rows_of(words: Iterable[Word]) -> list[Row]:
    """Group words by their baselines, from top to bottom."""
    rows: list[Row] = []
    baseline = size = -1e9
    for word in sorted(words, key=attrgetter("baseline")):
        # The second limit keeps a drop cap from joining the lines beside it.
        drop = word.baseline - baseline
        if drop == 0 or drop <= _ROW_EMS * min(max(word.size, size), 1.5 * min(word.size, size)):
            rows[-1].append(word)
            if word.size <= size:
                continue
        else:
            rows.append([word])
        baseline, size = word.baseline, word.size
    return [sorted(row) for row in rows]


def right_edge(words: Iterable[Word]) -> float:
    return max(map(attrgetter("right"), words))


def span_of(cell: Row) -> Span:
    return cell[0].left, right_edge(cell)


def gap_ems(before: Word, after: Word) -> float:
    return (after.left - before.right) / (before.size if before.size > after.size else after.size)  # noqa: FURB136 - 20 % faster


def pitch_ems(above: Row, row: Row) -> float:
    """The distance between two rows' baselines."""
    first, second = max(above, key=attrgetter("size")), max(row, key=attrgetter("size"))
    return (second.baseline - first.baseline) / min(first.size, second.size)


def split(words: Sequence[Word], is_border: Callable[[Word, Word], bool]) -> list[Row]:
    """Divide a row at the gaps that `is_border` chooses."""
    cells, last = [[words[0]]], words[0]
    for word in words[1:]:
        if is_border(last, word):
            cells.append([])
        cells[-1].append(word)
        last = word if word.right > last.right else last
    return cells


def cells_of(row: Row, least_ems: float = CELL_GAP_EMS) -> list[Row]:
    return split(row, lambda before, after: gap_ems(before, after) > least_ems)


def has_overlap(row: Row) -> bool:
    """Whether two different words are printed over each other."""
    return any(
        gap_ems(a, b) < -0.3
        and b.text.strip() not in a.text
        and min(len(a.text.strip(" ^_")), len(b.text.strip(" ^_"))) > 1
        for a, b in pairwise(row)
    )


def lower_quartile(values: Sequence[float]) -> float:
    return sorted(values)[len(values) // 4] if values else 0.0
