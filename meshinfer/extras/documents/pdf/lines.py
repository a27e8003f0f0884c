"""Writes a page's words as lines of text, and finds the tables among them. Pure.

Wide gaps divide a row into cells, and adjacent rows with several cells form a table. Rules are ignored, because many
tables have none.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from itertools import pairwise
from statistics import median

from meshinfer.extras.documents.pdf.columns import regions_of
from meshinfer.extras.documents.pdf.right_to_left import is_right_to_left, logical
from meshinfer.extras.documents.pdf.tables import PageTable, Span, overlapped, span_of
from meshinfer.extras.documents.pdf.words import CJK, HALF_LINE_EMS, Row, Word, gap_ems, pitch_ems, right_edge, split

_WORD_GAP_EMS = 0.15
"""A wider gap separates words, even without a space."""
_CELL_GAP_EMS = 0.8
"""A wider gap separates cells. A narrower one does so only where the other rows of a table have a border."""
_TABLE_GAP_EMS = 4.0
"""Rows that are further apart belong to different tables."""
_PARAGRAPH_EMS = 1.7
"""Rows that are further apart get an empty line between them, unless the whole text is spaced so widely."""
_MOST_INDENT = 24
"""Text that starts more characters to the right is centred, and is not indented."""
_LIST_MARKER = re.compile(r"([^\w\s]|o|[(\[]?\w{1,3}[.)\]]|\d+(\.\d+)*\.|\[[ x]\]) ?")
_CJK = re.compile(f"[{CJK}]")


class PageWriter:
    """Writes the pages of one document in order, so that a table can continue in the columns of the one before."""

    def __init__(self) -> None:
        self._columns: Sequence[Span] = ()
        self._is_mirrored = False
        self._space_ems = 0.25

    def text_of(self, words: Sequence[Word]) -> str:
        """The text of a page's words that have one direction."""
        # Mirroring a right-to-left page gives its columns and cells their reading order.
        self._is_mirrored = is_right_to_left("".join(word.text for word in words))
        if self._is_mirrored:
            words = [word._replace(left=-word.right, right=-word.left) for word in words]
        return "\n\n".join("\n".join(self._lines(rows)).strip("\n") for rows in regions_of(words))

    def _lines(self, rows: Sequence[Row]) -> Iterator[str]:
        gaps = [*map(_gaps, rows)]
        pitches = [0.0, *map(pitch_ems, rows, rows[1:], strict=False)]
        self._space_ems = _lower_quartile([gap for row in gaps for gap in row if gap < 0.7] or [0.25])
        paragraph_ems = max(_PARAGRAPH_EMS, 1.2 * _lower_quartile(pitches[1:]) * (len(rows) > 12))
        margin = _lower_quartile([row[0].left for row in rows])
        cells = [*map(self._cells, rows, gaps, strict=False)]
        tables = dict(self._table_ranges(cells, pitches))
        at, is_after_table = 0, False
        while at < len(rows):
            if table := at in tables and PageTable.of(
                cells[at : tables[at]], self._columns, self._is_loose, self._text
            ):
                self._columns = table.columns
                yield from ("", *table.markdown())
                at, is_after_table = tables[at], True
                continue
            if is_after_table or pitches[at] > paragraph_ems:
                yield ""
            indent = round((rows[at][0].left - margin) / rows[at][0].size / max(0.5, self._space_ems))
            yield " " * (indent if 1 < indent <= _MOST_INDENT else 0) + "  ".join(map(self._text, cells[at]))
            at, is_after_table = at + 1, False

    def _cells(self, row: Row, gaps: Sequence[float]) -> list[Row]:
        least = max(_CELL_GAP_EMS, 1.6 * self._space_ems)
        if max(gaps, default=0) <= least or _is_sentence(row, gaps):
            return [row]
        cells = split(row, lambda before, after: gap_ems(before, after) > least)
        is_list_item = len(cells) == 2 and len(cells[0]) == 1 and max(gaps) < 3 and _LIST_MARKER.fullmatch(row[0].text)
        return [row] if is_list_item else cells

    def _is_loose(self, before: Word, after: Word) -> bool:
        """Whether a gap is wider than a space, as between the cells of a tight table."""
        return gap_ems(before, after) > 1.25 * self._space_ems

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
            start = first
            while start > end and pitches[start] < _PARAGRAPH_EMS and fits(above := rows[start - 1][0], model):
                if not (belongs_to(above, model) or pitches[start] < HALF_LINE_EMS):
                    break
                start -= 1
            last, end = model, first + 1
            for index in range(first + 1, len(rows)):
                cell, *others = rows[index]
                if pitches[index] > _TABLE_GAP_EMS or not (others or fits(cell, last)):
                    break
                is_set_off = pitches[index] > max(_PARAGRAPH_EMS, 1.3 * pitches[index - 1] * (index > first + 1))
                if is_set_off and len(rows[index]) > max(map(len, rows[first:index])):
                    break  # the header of another table, such as an invoice's items below two addresses
                is_adjacent = end == index and pitches[index] < 1.5 * _PARAGRAPH_EMS
                if others:
                    last, end = rows[index], index + 1
                elif is_adjacent and (
                    cell[0].left > right_edge(last[0]) or pitches[index] < HALF_LINE_EMS or belongs_to(cell, last)
                ):
                    end = index + 1
            yield start, end

    def _text(self, cell: Row) -> str:
        words = cell[::-1] if self._is_mirrored else cell
        parts = [words[0].text]
        for before, word in pairwise(words):
            if word.left < before.right and before.left < word.right and _is_overprinted(before, word):
                continue  # printed twice, to look bold
            if not (word.text.isascii() and parts[-1][-1] == " "):
                gap = gap_ems(word, before) if self._is_mirrored else gap_ems(before, word)
                if gap < 0.5 and _CJK.match(word.text) and _CJK.match(before.text.rstrip()[-1]):
                    parts[-1] = parts[-1].rstrip()  # justification widens the gaps between their characters
                elif gap > _WORD_GAP_EMS and parts[-1][-1] != " ":
                    parts.append(" ")
            parts.append(word.text)
        return logical("".join(parts).strip(), is_on_right_to_left_page=self._is_mirrored)


def _is_overprinted(before: Word, word: Word) -> bool:
    is_same_place = min(abs(word.left - before.left), abs(word.right - before.right)) < 0.1 * word.size
    return is_same_place and word.text.strip() in before.text


def _gaps(row: Row) -> list[float]:
    return [gap for gap in map(gap_ems, row, row[1:], strict=False) if gap > _WORD_GAP_EMS]


def _is_sentence(row: Row, gaps: Sequence[float]) -> bool:
    """Whether a row has the even gaps of justified text, and words rather than numbers."""
    if len(gaps) < 3 or max(gaps) > 2.5:
        return False
    if max(gaps) < 1.1 * min(gaps):
        return 2 * sum(word.text[0].isalpha() for word in row) > len(row)
    return (
        len(gaps) >= 5 and max(gaps) < 2.5 * median(gaps) and 2 * sum(word.text[0].islower() for word in row) > len(row)
    )


def _lower_quartile(values: Sequence[float]) -> float:
    return sorted(values)[len(values) // 4] if values else 0.0
