"""Finds and reads the tables whose cells are not drawn. Pure.

Wide gaps and upright rules divide a row into cells, and adjacent rows with several cells form a table.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from itertools import chain
from statistics import median

from meshinfer.extras.documents.pdf.captions import CAPTION, Captions, is_caption
from meshinfer.extras.documents.pdf.doubts import (
    NUMBER,
    has_names,
    has_records,
    has_values,
    is_value,
    looks_misread,
    with_header_joined,
)
from meshinfer.extras.documents.pdf.extents import Extent, extents_of
from meshinfer.extras.documents.pdf.frames import Stretch
from meshinfer.extras.documents.pdf.headers import with_header
from meshinfer.extras.documents.pdf.tables import PageTable, Span, TableText, free_spans, is_flush, overlapped, span_of
from meshinfer.extras.documents.pdf.words import (
    CELL_GAP_EMS,
    HALF_LINE_EMS,
    Row,
    Word,
    cells_of,
    gap_ems,
    pitch_ems,
    right_edge,
    rows_of,
    split,
)

WORD_GAP_EMS = 0.15
"""A wider gap separates words, even without a space."""
_TABLE_GAP_EMS = 4.0
"""Rows that are further apart belong to different tables."""
PARAGRAPH_EMS = 1.7
"""Rows that are further apart get an empty line between them, unless the whole text is spaced so widely."""
_CURRENCIES = ("$", "£", "€")
_SUFFIX_EMS = 1.0
"""A row's euro signs are suffixes if the first one is this close behind a number. Columns are further apart."""
_LIST_MARKER = re.compile(r"([^\w\s]|o|[(\[]?\w{1,3}[.)\]]|\d+(\.\d+)*\.|\[[ x]\]) ?")


class SpacedRows:
    """The rows of one region. `is_table`: they are known to be one table, perhaps with `header_lines`."""

    def __init__(
        self,
        rows: Sequence[Row],
        levels: Sequence[Stretch],
        uprights: Sequence[Stretch],
        text: Callable[[Row], str],
        captions: Captions,
        *,
        is_table: bool = False,
        header_lines: int = 0,
    ) -> None:
        self._levels, self._uprights, self._text, self._captions = levels, uprights, text, captions
        self.rows = rows
        gaps = [*map(_gaps, rows)]
        self.pitches = [0.0, *map(pitch_ems, rows, rows[1:], strict=False)]
        self.space_ems = lower_quartile([gap for row in gaps for gap in row if gap < 0.7] or [0.25])
        self.cells = [*map(self._cells, rows, gaps, strict=False)]
        self._is_whole = is_table and any(len(row) > 1 for row in self.cells)
        ranges = [(0, len(rows))] if self._is_whole else self._table_ranges(self.cells, self.pitches)
        extents = [Extent(0, header_lines, len(rows))] if header_lines else extents_of(ranges, self.cells, levels, text)
        self._extents = {extent.start: extent for extent in extents}

    def table_at(self, start: int, earlier: Sequence[Span]) -> tuple[TableText, Sequence[Span], int] | None:
        """The table that begins in a row, its columns, and its end. `earlier` are the columns of the table before."""
        if start not in self._extents:
            return None
        _, body, end = self._extents[start]
        is_doubtful = False
        if headed := self._headed(start, body, end, is_ruled=True):
            table, found = headed
        elif not (found := self._placed(self.cells[start:end], earlier)):
            return None
        elif looks_misread((table := found.read()).rows) and (headed := self._headed_by_text(start, end)):
            table, found = headed
        else:
            is_headless = any(map(is_value, table.rows[0][1:])) and found.columns is not earlier
            is_headless &= not all(row[0].endswith(":") for row in table.rows)  # each row is a name and its value
            is_doubtful = body > start + 1 or (is_headless and len(found.columns) > 2)
            is_next = any(each.end == start for each in self._extents.values()) and self.pitches[start] < 3
            is_doubtful |= is_next and len(earlier) == len(found.columns)  # one table may have been cut in two
        table = replace(table, rows=with_header_joined(table.rows))
        is_doubtful |= has_values(table.rows[0]) and any(cell.startswith(_CURRENCIES) for cell in table.rows[0][2:])
        is_doubtful |= found.has_header and found.has_split_name()
        is_doubtful |= self._has_stray_row(start, end, found.columns)
        is_doubtful = table.is_doubtful or (is_doubtful and len(table.rows) > 2)
        is_doubtful |= looks_misread(table.rows, has_ruled_rows=found.has_ruled_rows())
        if (is_doubtful and not self._is_table(table, found, is_ruled=body > start)) or self._are_headings(start, end):
            return None
        is_doubtful |= self._has_labels_below(end, found.columns) and not any(map(has_values, table.rows))
        return replace(table, is_doubtful=is_doubtful), found.columns, end

    def _is_table(self, table: TableText, found: PageTable, *, is_ruled: bool) -> bool:
        """Whether unclear cells are a table at all. Figures, formulas, code and addresses have wide gaps too.

        A table has a rule across it, a caption, a header, several rows of values, or aligned cells.
        """
        if self._captions.is_drawing(table.words):
            return False
        rows = table.rows
        if is_ruled or found.has_rule() or (len(rows[0]) > 3 and has_names(rows)):
            return True
        kind = self._captions.kind_of(table.words)
        is_figure = kind == "figure" and 2 * sum(map(all, rows)) < len(rows)
        has_body = (has_records(rows) or found.is_aligned()) and not is_figure
        return not found.is_scattered() and (kind == "table" or has_names(rows) or has_body)

    def _has_labels_below(self, end: int, columns: Sequence[Span]) -> bool:
        """Whether the next two rows are left of the first column. They may be the row labels of a blank form."""
        labels = [row for row in self.cells[end : end + 2] if right_edge(row[-1]) < columns[0][0]]
        return len(labels) == 2 and self.pitches[end] < _TABLE_GAP_EMS

    def _are_headings(self, start: int, end: int) -> bool:
        """Whether the rows are numbered headings, such as "4 Results" and "4.1 Details"."""
        rows = [row for row in self.cells[start:end] if len(row) > 1]
        numbers = [self._text(row[0]) for row in rows[:2] if len(row) == 2 and self._text(row[1])[0].isupper()]
        return len(rows) < 4 and bool(re.fullmatch(r"([\d.]+?)\.? \1(\.\d)+\.?", " ".join(numbers)))

    def _headed(self, start: int, body: int, end: int, *, is_ruled: bool) -> tuple[TableText, PageTable] | None:
        if not (found := start < body and self._placed(self.cells[body:end], ())):
            return None
        found, lines = replace(found, has_header=False), self.cells[start:body]
        table = with_header(found, lines, self._levels, self._uprights, self._is_loose, is_ruled=is_ruled)
        return (table, found) if table else None

    def _headed_by_text(self, start: int, end: int) -> tuple[TableText, PageTable] | None:
        """Read the lines above the first values as one header, unless the last may be a row or a section's name."""
        texts = [[*map(self._text, row)] for row in self.cells[start:end]]
        count = next((at for at, row in enumerate(texts) if any(map(is_value, row))), 0)
        if not (1 < count <= 3 and sum(map(has_values, texts)) > max(1, (end - start - count) / 2)):
            return None
        headed = self._headed(start, start + count, end, is_ruled=False)
        if not headed or headed[0].is_doubtful or looks_misread(headed[0].rows):
            return None
        columns, last = headed[1].columns, self.cells[start + count - 1]
        has_label, has_groups = last[0][0].left < columns[0][1], len(set(texts[0])) < len(columns) - 1
        return headed if len(last) - has_label == len(columns) - 1 and (has_groups or not has_label) else None

    def _has_stray_row(self, start: int, end: int, columns: Sequence[Span]) -> bool:
        """Whether the row above or below a table may belong to it: it has several cells, or stands above the values."""
        reach_ems = max(2.5, 1.2 * median(self.pitches[start + 1 : end] or [0]))
        for at, inner in ((start - 1, start), (end, end)):
            if not 0 <= at < len(self.cells) or self.pitches[inner] > reach_ems:
                continue
            row = [*chain(*self.cells[at])]
            is_tight = not _is_sentence(row, _gaps(row)) and len(row) < 4 * len(columns) and len(cells_of(row, 0.6)) > 1
            has_cells = len(self.cells[at]) > 1 or (is_tight and not _LIST_MARKER.fullmatch(row[0].text))
            is_above_values = at < start and self._extents[start].body == start and row[0].left > columns[0][1]
            if (has_cells or is_above_values) and len(overlapped(row, columns)) >= min(2, len(columns) - 1):
                return True
        return False

    def _placed(self, rows: Sequence[list[Row]], earlier: Sequence[Span]) -> PageTable | None:
        is_sure = self._is_whole and len(rows) == len(self.cells)
        if not (table := PageTable.of(rows, earlier, self._is_loose, self._text, is_sure=is_sure)):
            return None
        first, last = (sum(table.columns[at]) / 2 for at in (0, -1))
        return replace(table, rules=[rule.at for rule in self._levels if rule.start < first and last < rule.end])

    def _cells(self, row: Row, gaps: Sequence[float]) -> list[Row]:
        """Divide a row at upright rules, and at wide gaps."""
        xs = [
            rule.at
            for rule in self._uprights
            if rule.start < row[0].centre[1] < rule.end and rule.end - rule.start > 3 * row[0].size
        ]
        parts = (
            split(row, lambda before, after: any(before.right - 1 < x < after.left + 1 for x in xs)) if xs else [row]
        )
        return [cell for part in parts for cell in self._spaced_cells(part, _gaps(part) if xs else gaps)]

    def _spaced_cells(self, row: Row, gaps: Sequence[float]) -> list[Row]:
        least = max(CELL_GAP_EMS, 1.6 * self.space_ems)
        if max(gaps, default=0) <= least or _is_sentence(row, gaps):
            return [row]
        cells = split(row, lambda before, after: gap_ems(before, after) > least)
        is_list_item = len(cells) == 2 and len(cells[0]) == 1 and max(gaps) < 3 and _LIST_MARKER.fullmatch(row[0].text)
        is_named = len(cells) == 2 and len(cells[1]) > 3 and CAPTION.fullmatch(self._text(cells[0]))
        return [row] if is_list_item or is_named else cells

    def _is_loose(self, before: Word, after: Word) -> bool:
        """Whether a gap is wider than a space, as between the cells of a tight table."""
        return gap_ems(before, after) > max(0.36, 1.25 * self.space_ems)

    def _begins_another(self, above: Sequence[list[Row]], row: Sequence[Row]) -> bool:
        """Whether a row is a sentence, or a header with more columns, such as an invoice's below two addresses."""
        if len(row) == 1:
            return len(row[0]) > 3 and self._text(row[0]).endswith(".") and row[0][0].text[0].isupper()
        if len(row) <= max(map(len, above)):  # a heading, a note or a page's foot cuts across the columns
            columns = [*map(span_of, max(above, key=len))]
            is_across = any(len(overlapped(cell, columns)) > 1 for cell in row)
            return len(row) == 2 < min(len(above), len(columns)) and is_across and not is_value(self._text(row[1]))
        spans = [*map(span_of, chain(*above))]
        has_empty_corner = right_edge(row[0]) < min(spans)[0] and (
            len(above) == 1 or has_values([*map(self._text, row)])
        )
        return len(row) > 1 + len([*free_spans(spans)]) + has_empty_corner

    def _table_ranges(self, rows: Sequence[list[Row]], pitches: Sequence[float]) -> Iterator[tuple[int, int]]:
        """The ranges of rows that may be tables. A row with one cell can belong to one, unless it crosses the columns."""

        def fits(cell: Row, model: Sequence[Row]) -> bool:
            columns = [*map(span_of, model)]
            pieces = [cell] if _is_sentence(cell, _gaps(cell)) else split(cell, self._is_loose)
            return all(len(overlapped(piece, columns)) < 2 for piece in pieces)

        def belongs_to(cell: Row, model: Sequence[Row]) -> bool:
            """Whether a row at a table's edge is a tight row or a line of a wrapped cell, and not a heading."""
            orders = [word.order for each in model for word in each]
            return min(orders) < cell[0].order < max(orders) or len(split(cell, self._is_loose)) >= max(3, len(model))

        end = 0
        for first, model in enumerate(rows):
            if first < end or len(model) < 2:
                continue
            start, taken = first, end
            while start > end and pitches[start] < PARAGRAPH_EMS and fits(above := rows[start - 1][0], model):
                if not (belongs_to(above, model) or pitches[start] < HALF_LINE_EMS):
                    break
                start -= 1
            last, end = model, first + 1
            for index in range(first + 1, len(rows)):
                cell, *others = rows[index]
                is_near = index + 1 < len(rows) and max(pitches[index : index + 2]) < PARAGRAPH_EMS
                is_section = is_near and not others and _is_between(cell, last, rows[index + 1])
                if pitches[index] > _TABLE_GAP_EMS or not (others or is_section or fits(cell, last)):
                    break
                if index == first + 1 and not others and pitches[index] > PARAGRAPH_EMS and is_caption(cell):
                    break  # the row above is the head of the page
                if end == first + 1 and min(each[0].size for each in model) > 1.8 * cell[0].size:
                    break  # the row above is a letterhead
                is_set_off = pitches[index] > max(PARAGRAPH_EMS, 1.3 * pitches[index - 1] * (index > first + 1))
                if is_set_off and self._begins_another(rows[first:index], rows[index]):
                    break
                is_adjacent = end == index and pitches[index] < 1.5 * PARAGRAPH_EMS
                if others:
                    last, end = rows[index], index + 1
                elif (
                    is_adjacent
                    and (cell[0].left > right_edge(last[0]) or pitches[index] < HALF_LINE_EMS or belongs_to(cell, last))
                ) or (
                    end == index > first + 1 and _is_in_step(cell, rows[index - 1][0], *pitches[index - 1 : index + 1])
                ):
                    end = index + 1
            is_name = start > taken and len(model) == 2 and pitches[start] < 1.8 * PARAGRAPH_EMS
            yield start - (is_name and _is_above_values(rows[start - 1][0], rows[start:end])), end


def _is_between(cell: Row, above: Sequence[Row], below: Sequence[Row]) -> bool:
    """Whether a lone cell is a short, indented name between two rows with the same columns."""
    is_name = len(cell) < 5 and cell[0].left > above[0][0].left + cell[0].size and not is_caption(cell)
    return (
        is_name
        and len(below) == len(above)
        and all(is_flush(span_of(a), span_of(b)) for a, b in zip(above, below, strict=True))
    )


def _is_in_step(cell: Row, above: Row, pitch_above: float, pitch: float) -> bool:
    """Whether a lone cell below a table is the label of a row without values: it is set like the label above it."""
    return abs(cell[0].left - above[0].left) < 0.5 and cell[0].size == above[0].size and abs(pitch - pitch_above) < 0.06


def _is_above_values(cell: Row, rows: Sequence[list[Row]]) -> bool:
    """Whether a lone cell above two columns is a header with an empty corner."""
    pairs = [row for row in rows if len(row) == 2]
    is_beside_labels = right_edge(word for label, _ in pairs for word in label) < cell[0].left
    return (
        len(pairs) > 1 and is_beside_labels and cell[0].left < right_edge(word for _, value in pairs for word in value)
    )


def with_signs_moved(words: Sequence[Word], uprights: Sequence[Stretch]) -> Sequence[Word]:
    """Move each currency sign from the left edge of its cell to its amount, so that it gets no column of its own.

    A drawn cell that is much wider than its sign is a column of currencies, and keeps it.
    """
    if not any(word.text.strip() in _CURRENCIES for word in words):
        return words
    moved: dict[Word, Word] = {}
    for row in rows_of(words):
        signs = [at for at, word in enumerate(row) if word.text.strip() in _CURRENCIES]
        if not signs or (row[signs[0]].text.strip() == "€" and _follows_amount(row, signs[0], _SUFFIX_EMS)):
            continue
        for at in signs[: -1 if signs[-1] + 1 == len(row) else None]:
            sign, amount = row[at : at + 2]
            is_amount = NUMBER.fullmatch(amount.text) or amount.text.strip() in "—–-"
            walls = (rule.at for rule in uprights if rule.start < sign.centre[1] < rule.end)
            is_column = any(sign.right + sign.size < wall < amount.left for wall in walls)
            if is_amount and gap_ems(sign, amount) > 0.3 and not (is_column or _follows_amount(row, at, 0.3)):
                moved[sign] = sign._replace(left=amount.left - (sign.right - sign.left), right=amount.left)
    return [moved.get(word, word) for word in words]


def _follows_amount(row: Row, at: int, ems: float) -> bool:
    return at > 0 and bool(NUMBER.fullmatch(row[at - 1].text)) and gap_ems(row[at - 1], row[at]) < ems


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


def lower_quartile(values: Sequence[float]) -> float:
    return sorted(values)[len(values) // 4] if values else 0.0
