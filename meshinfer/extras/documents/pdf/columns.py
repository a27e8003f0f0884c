"""Splits a page into regions in reading order, so that columns of text are read one after the other. Pure.

A gutter is a vertical strip that stays empty over several rows. Tables have gutters too, and must be read row by row.
Two signs tell them apart: the content stream has one column of text after the other, and its sentences run on from
line to line. Tables that stand side by side are regions too, if the content stream has one after the other.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from itertools import chain, groupby, pairwise
from statistics import median

from meshinfer.extras.documents.pdf.words import CJK, Row, Word, cells_of, gap_ems, right_edge, rows_of

_GUTTER_EMS = 0.7
"""The narrowest gutter. LaTeX's has 0.83 at 12 points."""
_MOST_GUTTERS = 16
"""Number of a region's gutters that are examined, tallest first. It bounds the time for a large table."""
_LONG_ROWS = 8
"""Text with this many lines is a column, even where a table's cell is possible."""
_NUMBERING = re.compile(r"\d{1,2}[.)] ?")
"""The number of a footnote or a list item, which belongs to the text beside it."""
_TERM = re.compile(rf"[{CJK}]{{2}}|[^\W\d_{CJK}]{{2,}}")


def regions_of(words: Sequence[Word]) -> Iterator[list[Row]]:
    """The rows of each region."""
    if not words:
        return
    rows = rows_of(words)
    for start, end, middle in _gutters(rows, median(word.size for word in words))[:_MOST_GUTTERS]:
        if found := _section_with_columns(rows, start, end, middle):
            section = [*chain(*rows[found[0] : found[1]])]
            for part in ([*chain(*rows[: found[0]])], *_sides(section, middle), [*chain(*rows[found[1] :])]):
                yield from regions_of(part)
            return
    yield rows


def _gutters(rows: Sequence[Row], size: float) -> list[tuple[int, int, float]]:
    """The range of rows and the middle of each gutter, tallest first."""
    least = _GUTTER_EMS * size
    left, right = min(row[0].left for row in rows), right_edge(chain(*rows))
    starts: dict[tuple[float, float], int] = {}
    found: dict[tuple[int, int, float], None] = {}
    for index, row in enumerate([*rows, None]):
        gaps = [*_gaps(row, left, right, least)] if row else []
        narrowed = dict.fromkeys(gaps, index)
        for (begin, end), start in starts.items():
            parts = [(max(begin, a), min(end, b)) for a, b in gaps if min(end, b) - max(begin, a) >= least]
            for part in parts:
                narrowed[part] = min(start, narrowed.get(part, start))
            if not parts and index - start >= 3 and left < begin and end < right:
                found[start, index, (begin + end) / 2] = None
        starts = narrowed
    return sorted(found, key=lambda gutter: (gutter[0] - gutter[1], gutter[2]))


def _gaps(row: Row, left: float, right: float, least: float) -> Iterator[tuple[float, float]]:
    for word in row:
        if word.left - left >= least:
            yield left, word.left
        left = max(left, word.right)
    if right - left >= least:
        yield left, right


def _sides(words: Sequence[Word], middle: float) -> tuple[list[Word], list[Word]]:
    return [word for word in words if word.left < middle], [word for word in words if word.left >= middle]


def _section_with_columns(rows: Sequence[Row], start: int, end: int, middle: float) -> tuple[int, int] | None:
    """The first range of rows in which the gutter separates columns of text."""
    cuts = [start, *(start + cut for cut in _restarts(rows[start:end], middle)), end]
    if len(cuts) > 0.6 * (end - start) + 1:  # written line by line across the page, as by some OCR programs
        sides = map(rows_of, _sides([*chain(*rows[start:end])], middle))
        return (start, end) if all(map(_is_prose, sides)) else None
    for first, last in pairwise(cuts):
        sides = _sides([*chain(*rows[first:last])], middle)
        if len(cuts) > 4:  # many sections are usually the rows of a table, whose cells may have long texts
            if last - first >= _LONG_ROWS and all(
                len(side) >= _LONG_ROWS and _is_prose(side) for side in map(rows_of, sides)
            ):
                return first, last
        elif last - first >= 3 and _are_columns(*sides) and not (len(cuts) > 2 and _is_row(*sides)):
            return first, last
    return None


def _restarts(rows: Sequence[Row], middle: float) -> list[int]:
    """The rows at which the content stream begins both sides anew, below their earlier text."""
    stream = sorted((word.order, word.left >= middle, index) for index, row in enumerate(rows) for word in row)
    runs = [[index for _, _, index in run] for _, run in groupby(stream, lambda each: each[1])]
    skipped = stream[0][1]  # a page number on the second side may come first
    cuts: set[int] = set()
    for at in range(skipped + 2, len(runs), 2):
        top = min(run[0] for run in runs[at : at + 2])
        if top > max(runs[at - 2][-1], runs[at - 1][-1]):
            cuts.add(top)
    return sorted(cuts)


def _are_columns(first: Sequence[Word], second: Sequence[Word]) -> bool:
    if not second or all(_NUMBERING.fullmatch(word.text) for word in first):
        return False
    sides = rows_of(first), rows_of(second)
    if all(map(_is_prose, sides)) or _are_tables(*sides):
        return True
    early, late = sorted((sorted(word.order for word in side) for side in (first, second)), key=median)
    if early[len(early) * 9 // 10] > late[len(late) // 10]:  # a tenth may be headers and footers
        return False
    shared_rows = sum(map(len, sides)) - len(rows_of([*first, *second]))
    shorter = min(map(len, sides))
    if shorter >= 5 and 2 * shared_rows < shorter and all(_terms_per_row(side) >= 1 for side in sides):
        return True  # unrelated text side by side, such as a sidebar
    if any(len(side) >= max(_LONG_ROWS, 3 * shorter) and _is_prose(side) for side in sides):
        return True  # notes in the margin
    return any(map(_is_prose, sides)) and all(_terms_per_row(side) >= 3 for side in sides)


def _is_row(*sides: Sequence[Word]) -> bool:
    """Whether a short section is a row of a table with long texts: it has further cells beside them."""
    rows = [*map(rows_of, sides)]
    return (
        max(map(len, rows)) < _LONG_ROWS
        and any(len(cells_of(row)) > 1 for row in chain(*rows))
        and not _are_tables(*rows)
    )


def _are_tables(*sides: Sequence[Row]) -> bool:
    """Whether each side is a table that is written row by row, and is complete before the other begins."""
    spans: list[tuple[int, int]] = []
    for rows in sides:
        orders = sorted(word.order for word in chain(*rows))
        following = dict(pairwise(orders))
        with_cells = [
            row
            for row in rows
            if any(following.get(a.order) == b.order and gap_ems(a, b) > _GUTTER_EMS for a, b in pairwise(row))
        ]
        if len(with_cells) < max(2, len(rows) / 2):
            return False
        spans.append((min(word.order for word in chain(*with_cells)), max(word.order for word in chain(*with_cells))))
    early, late = sorted(spans)
    return early[1] < late[0]


def _terms_per_row(rows: Sequence[Row]) -> float:
    return median(len(_TERM.findall(" ".join(word.text for word in row))) for row in rows)


def _is_prose(rows: Sequence[Row]) -> bool:
    """Whether many rows run on from the one before, which was too full for their first word."""
    if len(rows) < 3 or _terms_per_row(rows) < 3:
        return False
    edges = sorted(row[-1].right for row in rows)
    edge = edges[len(edges) * 9 // 10]
    running = sum(
        row[0].text[0].isalpha()
        and not row[0].text[0].isupper()
        and edge - above[-1].right < row[0].right - row[0].left + 2 * row[0].size
        and all(after.left - before.right < 2 * after.size for before, after in pairwise(above))
        for above, row in pairwise(rows)
    )
    return running >= max(2, 0.25 * len(rows))
