"""Divides rows into cells at wide gaps and upright rules, and finds the tables that they form. Pure.

Adjacent rows with several cells may be a plain table. It is none if a row near it may belong to it too, such as the name
of a group of columns, or the rest of a wrapped cell.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from statistics import median

from meshinfer.extras.documents.pdf.frames import Stretch
from meshinfer.extras.documents.pdf.tables import TableText, are_flush, is_ruled, is_value, overlapped, plain_table
from meshinfer.extras.documents.pdf.words import (
    CELL_GAP_EMS,
    Row,
    Span,
    Word,
    cells_of,
    gap_ems,
    lower_quartile,
    pitch_ems,
    right_edge,
    rows_of,
    span_of,
    split,
)

WORD_GAP_EMS = 0.15
"""A wider gap separates words, even without a space."""
HEADER_LINES = 8
_TABLE_GAP_EMS = 4.0
"""Rows that are further apart belong to different tables."""
_NEAR_EMS = 2.2
"""A row that is nearer to a table may belong to it. Raising it takes more titles for the names of groups."""
_SECTION_LINES = 3
"""Number of lines without cells that can stand between two rows of a table."""
_LIST_MARKER = re.compile(r"([^\w\s]|o|[(\[]?\w{1,3}[.)\]]|\d+(\.\d+)*\.|\[[ x]\]) ?")
_CAPTION = re.compile(r"(tab|fig|exhibit)\w*\.? (\w?[\d.:–-]+|[IVX]+\b[.:]?)|(source|note)s?:", re.IGNORECASE)


class SpacedRows:
    """The rows of one region."""

    def __init__(
        self, rows: Sequence[Row], levels: Sequence[Stretch], uprights: Sequence[Stretch], text: Callable[[Row], str]
    ) -> None:
        self._levels, self._uprights, self._text = levels, uprights, text
        self.rows = rows
        self.pitches = [0.0, *map(pitch_ems, rows, rows[1:], strict=False)]
        self.space_ems = lower_quartile([gap for row in rows for gap in _gaps(row) if gap < 0.7] or [0.25])
        self.cells = [*map(self._cells, rows)]

    def plain_tables(self, earlier: Sequence[Span]) -> Iterator[tuple[range, TableText]]:
        """Each plain table, with its rows. Only the first may go on in the `earlier` columns of the previous page."""
        for run in self._runs():
            table = plain_table(self.cells[run.start : run.stop], self._levels, self._text, earlier)
            if table and not (self._may_begin_above(run, table) or self._may_go_on(run, table)):
                yield run, table
            earlier = earlier if len(run) == 1 and not table else ()  # one row may be the head of the page

    def positioned(self, indexes: Sequence[int]) -> list[int]:
        """The rows in `indexes` that keep their layout: rows with several cells, and adjacent rows that are not prose."""
        found = {at for at in indexes if len(self.cells[at]) > 1}
        if len(found) < 2 and not any(len(self.cells[at]) > 2 for at in found):
            return []
        margin = min(row[0].left for row in self.rows)
        for step in (1, -1):
            for at in indexes[::step]:
                row = self.rows[at]
                if at in found or at - step not in found or self.pitches[max(at, at - step)] > _TABLE_GAP_EMS:
                    continue
                is_long = len(row) > 7 and row[0].left < margin + 3 * row[0].size
                if not is_caption(row) and not (is_long and len(self.pieces(at)) < 3):
                    found.add(at)
        return sorted(found)

    def pieces(self, at: int) -> list[Row]:
        """A row's cells, divided further at gaps that are wider than a space, as between narrow columns."""

        def pieces_of(cell: Row) -> list[Row]:
            least = max(0.36, 1.25 * self.space_ems, 1.5 * min(gaps) if _is_sentence(cell, gaps := _gaps(cell)) else 0)

            def is_loose(before: Word, after: Word) -> bool:
                gap = gap_ems(before, after)
                return gap > least and (gap > 0.55 or all(is_value(word.text.strip()) for word in (before, after)))

            return split(cell, is_loose)

        return [piece for cell in self.cells[at] for piece in pieces_of(cell)]

    def _runs(self) -> Iterator[range]:
        """The runs of rows with several cells. A gap that is wider than those around it ends one."""
        start, pitches = 0, [*self.pitches, 0.0, 0.0]
        for at in range(len(self.rows) + 1):
            has_several = at < len(self.rows) and len(self.cells[at]) > 1
            around = max(pitches[at - 1] * (at > start + 1), pitches[at + 1])
            if not has_several or pitches[at] > min(_TABLE_GAP_EMS, max(_NEAR_EMS, 1.7 * (around or _TABLE_GAP_EMS))):
                if start < at:
                    yield range(start, at)
                start = at + (not has_several)

    def _may_begin_above(self, run: range, table: TableText) -> bool:
        if not run.start:
            return False
        row, pitch, columns = self.rows[run.start - 1], self.pitches[run.start], table.columns
        is_first_line = pitch < 1.4 and right_edge(row) < columns[1][0] and not self._is_ruled(run.start)
        is_name = pitch < 1.5 * _NEAR_EMS and _may_name_columns(row, columns[0], columns[-1][1])
        return is_name or (is_first_line and not is_caption(row)) or self._is_aligned(run.start - 1, -1, table)

    def _may_go_on(self, run: range, table: TableText) -> bool:
        if run.stop == len(self.rows):
            return False
        row, at = self.rows[run.stop], run.stop
        reach_ems = 3.0 if row[0].left > table.columns[0][1] else 1.3
        is_near = self.pitches[at] < 1.15 * max([reach_ems, *self.pitches[run.start + 1 : at]])
        fits = all(len(overlapped(piece, table.columns)) < 2 for piece in self.pieces(at))
        is_closed = self._is_ruled(at) and not self._is_ruled(at - 1)  # otherwise each row has a rule
        is_rest = is_near and fits and not (is_caption(row) or is_closed)
        return is_rest or self._is_aligned(run.stop, 1, table)

    def _is_aligned(self, first: int, step: int, table: TableText) -> bool:
        """Whether the next row with cells in one direction lines up with the table's columns, before any caption."""
        spans = [span_of(cell) for row in rows_of(table.words) for cell in self._cells(row)]
        for at in range(first, first + step * (_SECTION_LINES + 1), step):
            if not 0 <= at < len(self.rows) or is_caption(self.rows[at]):
                break
            if self.pitches[max(at, at - step)] > 2 * _TABLE_GAP_EMS:
                break
            if len(cells := self.cells[at]) > 1:
                return sum(any(are_flush(span_of(cell), span) for span in spans) for cell in cells) > 1
        return False

    def _is_ruled(self, at: int) -> bool:
        return at > 0 and is_ruled(self.rows[at - 1], self.rows[at], self._levels)

    def _cells(self, row: Row) -> list[Row]:
        """Divide a row at upright rules, and at wide gaps."""
        xs = [
            rule.at
            for rule in self._uprights
            if rule.start < row[0].centre[1] < rule.end and rule.end - rule.start > 3 * row[0].size
        ]
        parts = (
            split(row, lambda before, after: any(before.right - 1 < x < after.left + 1 for x in xs)) if xs else [row]
        )
        return [cell for part in parts for cell in self._spaced_cells(part)]

    def _spaced_cells(self, row: Row) -> list[Row]:
        least, gaps = max(CELL_GAP_EMS, 1.6 * self.space_ems), _gaps(row)
        if max(gaps, default=0) <= least or _is_sentence(row, gaps):
            return [row]
        cells = cells_of(row, least)
        is_list_item = len(cells) == 2 and len(cells[0]) == 1 and max(gaps) < 3 and _LIST_MARKER.fullmatch(row[0].text)
        is_named = len(cells) == 2 and len(cells[1]) > 3 and _CAPTION.fullmatch(self._text(cells[0]))
        return [row] if is_list_item or is_named else cells


def header_above(table: Sequence[Row], words: Sequence[Word], first: Span, right: float) -> list[Row]:
    """The rows of `words` just above a table that may name its columns. `first` is its first column."""
    top = table[0][0]
    along = (word for word in words if first[0] < word.right and word.left < right)
    found = [table[0]]
    for row in rows_of(word for word in along if word.baseline < top.baseline - 0.5 * top.size)[::-1][:HEADER_LINES]:
        if pitch_ems(row, found[0]) > _NEAR_EMS * (1 if found[1:] else 1.3) or not _may_name_columns(row, first, right):
            break
        found.insert(0, row)
    return found[:-1]


def _may_name_columns(row: Row, first: Span, right: float) -> bool:
    """Whether a row above a table has cells, or is a short name above its values. A title is longer, and centred."""
    if is_caption(row):
        return False
    if has_cells(row):
        is_pair = len(cells_of(row)) == 2 and row[0].left < first[1]  # such as two addresses
        return not (is_pair or any(word.text.rstrip().endswith(":") for word in row))
    begin, end = span_of(row)
    is_title = len(row) > 3 and abs(begin + end - first[0] - right) < 2 * row[0].size
    return first[1] < begin < right and len(row) < 7 and not is_title and row[0].text[0] not in "(["


def is_caption(row: Row) -> bool:
    return bool(_CAPTION.match(" ".join(word.text.strip() for word in row[:2])))


def has_cells(row: Row) -> bool:
    cells = cells_of(row)
    is_list_item = (
        len(cells) == 2 and len(cells[0]) == 1 and gap_ems(*row[:2]) < 1.5 and _LIST_MARKER.fullmatch(row[0].text)
    )
    return len(cells) > 1 and not is_list_item and not _is_sentence(row, _gaps(row))


def _gaps(row: Row) -> list[float]:
    return [gap for gap in map(gap_ems, row, row[1:], strict=False) if gap > WORD_GAP_EMS]


def _is_sentence(row: Row, gaps: Sequence[float]) -> bool:
    """Whether a row has the even gaps of justified text, and words rather than numbers."""
    if len(gaps) < 3 or max(gaps) > 2.5:
        return False
    if max(gaps) < 1.1 * min(gaps):
        is_header = min(gaps) > CELL_GAP_EMS and not any(word.text[0].islower() for word in row)  # as LaTeX pads cells
        return not is_header and 2 * sum(word.text[0].isalpha() for word in row) > len(row)
    return (
        len(gaps) >= 5 and max(gaps) < 2.5 * median(gaps) and 2 * sum(word.text[0].islower() for word in row) > len(row)
    )
