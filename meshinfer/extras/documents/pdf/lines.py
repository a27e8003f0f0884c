"""Writes a page's words as lines of text and as Markdown tables. Pure."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from itertools import chain, pairwise
from operator import attrgetter

from meshinfer.extras.documents.pdf.captions import Captions
from meshinfer.extras.documents.pdf.charts import charts
from meshinfer.extras.documents.pdf.columns import regions_of
from meshinfer.extras.documents.pdf.doubts import has_values
from meshinfer.extras.documents.pdf.framed import framed_tables
from meshinfer.extras.documents.pdf.frames import Rules, Stretch, stretches_of
from meshinfer.extras.documents.pdf.right_to_left import is_right_to_left, logical
from meshinfer.extras.documents.pdf.ruled import ruled_tables
from meshinfer.extras.documents.pdf.spaced import (
    PARAGRAPH_EMS,
    WORD_GAP_EMS,
    SpacedRows,
    lower_quartile,
    with_signs_moved,
)
from meshinfer.extras.documents.pdf.statements import statements
from meshinfer.extras.documents.pdf.tables import Span, TableText
from meshinfer.extras.documents.pdf.words import (
    CJK,
    Row,
    Word,
    cells_of,
    gap_ems,
    pitch_ems,
    right_edge,
    rows_of,
)

_MOST_INDENT = 24
"""Text that starts more characters to the right is centred, and is not indented."""
_BESIDE_EMS = 2.5
"""Text beside a framed table is written first, up to a row that is further from the one above."""
_CJK = re.compile(f"[{CJK}]")

_Block = tuple[float, str | SpacedRows]
"""The last baseline of a table, and its text. One between rules is read in its turn, as it may continue another."""


class PageWriter:
    """Writes the pages of one document in order, so that a table can continue in the columns of the one before."""

    def __init__(self) -> None:
        self._columns: Sequence[Span] = ()
        self._borders: Sequence[float] = ()
        self._is_mirrored = False
        self._levels: Sequence[Stretch] = ()
        self._uprights: Sequence[Stretch] = ()
        self._captions = Captions((), ())
        self._tables: list[TableText] = []

    def write(
        self, words: Sequence[Word], rules: Rules, shades: Rules, curves: Rules, across: Sequence[Word]
    ) -> tuple[str, list[TableText]]:
        """The text of a page's words that have one direction, and its tables.

        `shades` are the sides of filled boxes. `across` are rotated lines, which only drawn tables use.
        """
        # Mirroring a right-to-left page gives its columns and cells their reading order.
        self._is_mirrored = is_right_to_left("".join(word.text for word in words))
        if self._is_mirrored:
            words = [word._replace(left=-word.right, right=-word.left) for word in words]
            rules, shades, curves = ([(-a, b, -c, d) for a, b, c, d in each] for each in (rules, shades, curves))
        self._levels, self._uprights = stretches_of(rules)
        words, self._tables = with_signs_moved(words, self._uprights), []
        self._captions = Captions(words, [*rules, *curves])
        blocks: dict[Word, _Block] = {}
        taken: set[Word] = set()

        def take(own: Sequence[Word], content: str | SpacedRows) -> None:
            """One wide word holds the block's place in the reading order."""
            top, bottom = (edge(own, key=attrgetter("baseline")) for edge in (min, max))
            blocks[top._replace(left=min(own).left, right=right_edge(own))] = bottom.baseline, content
            taken.update(own)

        for found in charts(words, rules, self._levels):
            take(found, self._labels(found))
        free = [word for word in words if word not in taken]
        for found in framed_tables(free, () if self._is_mirrored else across, rules, shades, self._text, self._borders):
            if isinstance(found, TableText) and found.is_doubtful and self._captions.is_drawing(found.words):
                take(found.words, self._labels([*filter(set(free).__contains__, found.words)]))
            elif isinstance(found, TableText):
                self._tables.append(found)
                take(found.words, "\n".join(found.markdown()))
            else:
                take(found, self._text_of(found, {}))
        if shades:  # stripes and a shaded header set rows off as rules do
            self._levels = stretches_of([*rules, *shades])[0]
        for region in regions_of([word for word in words if word not in taken] if self._levels else ()):
            for rows, count in statements(region, self._levels, self._text):
                take([*chain(*rows)], self._spaced(rows, is_table=True, header_lines=count))
        for found in ruled_tables([word for word in words if word not in taken], self._levels):
            take(found, self._spaced(rows_of(found), is_table=True))
        if self._tables:
            self._borders = max(self._tables, key=lambda table: table.words[0].baseline).borders
        words = [word for word in words if word not in taken] if taken else words
        return self._text_of(words, blocks), self._tables

    def _labels(self, words: Sequence[Word]) -> str:
        return "\n".join("  ".join(map(self._text, cells_of(row))) for row in rows_of(words))

    def _text_of(self, words: Sequence[Word], blocks: Mapping[Word, _Block]) -> str:
        texts: list[str] = []
        for region in regions_of([*words, *blocks]):
            rows = [*filter(None, ([word for word in row if word not in blocks] for row in region))]
            for top, bottom, content in [
                (word.baseline, *blocks[word]) for row in region for word in row if word in blocks
            ]:
                above = sum(row[0].baseline <= bottom for row in rows)
                while (
                    0 < above < len(rows)
                    and pitch_ems(*rows[above - 1 : above + 1]) < _BESIDE_EMS
                    and rows[above - 1][0].baseline > top
                ):
                    above += 1
                texts.append(self._paragraphs(rows[:above]))
                texts.append(content if isinstance(content, str) else self._written(content))
                rows = rows[above:]
            texts.append(self._paragraphs(rows))
        return "\n\n".join(filter(None, texts))

    def _spaced(self, rows: Sequence[Row], *, is_table: bool = False, header_lines: int = 0) -> SpacedRows:
        levels, uprights, captions = self._levels, self._uprights, self._captions
        return SpacedRows(rows, levels, uprights, self._text, captions, is_table=is_table, header_lines=header_lines)

    def _paragraphs(self, rows: Sequence[Row]) -> str:
        return self._written(self._spaced(rows)) if rows else ""

    def _written(self, spaced: SpacedRows) -> str:
        return "\n".join(self._lines(spaced)).strip("\n")

    def _lines(self, spaced: SpacedRows) -> Iterator[str]:
        rows = spaced.rows
        paragraph_ems = max(PARAGRAPH_EMS, 1.2 * lower_quartile(spaced.pitches[1:]) * (len(rows) > 12))
        margin = lower_quartile([row[0].left for row in rows])
        at, is_after_table = 0, False
        while at < len(rows):
            if found := spaced.table_at(at, self._columns):
                table, self._columns, at = found
                self._tables.append(table)
                yield from ("", *table.markdown())
                is_after_table = True
                continue
            texts = [*map(self._text, spaced.cells[at])]
            is_row = len(texts) > 3 and texts[0][:3].isalpha() and has_values(texts)  # its table was not found
            if is_row and not self._captions.is_drawing(rows[at]):
                self._tables.append(TableText([texts], rows[at], is_doubtful=True))
            if is_after_table or spaced.pitches[at] > paragraph_ems:
                yield ""
            indent = round((rows[at][0].left - margin) / rows[at][0].size / max(0.5, spaced.space_ems))
            yield " " * (indent if 1 < indent <= _MOST_INDENT else 0) + "  ".join(map(self._text, spaced.cells[at]))
            at, is_after_table = at + 1, False

    def _text(self, cell: Row) -> str:
        return text_of(cell, is_mirrored=self._is_mirrored)


def text_of(cell: Row, *, is_mirrored: bool = False) -> str:
    words = cell[::-1] if is_mirrored else cell
    parts = ["^" * _is_footnote_mark(*words[:2]) + words[0].text if len(words) > 1 else words[0].text]
    for before, word in pairwise(words):
        if word.left < before.right and before.left < word.right and _is_overprinted(before, word):
            continue  # printed twice, to look bold
        if not (word.text.isascii() and parts[-1][-1] == " "):
            gap = gap_ems(word, before) if is_mirrored else gap_ems(before, word)
            if gap < 0.5 and _CJK.match(word.text) and _CJK.match(before.text.rstrip()[-1]):
                parts[-1] = parts[-1].rstrip()  # justification widens the gaps between their characters
            elif gap > WORD_GAP_EMS and parts[-1][-1] != " ":
                parts.append(" ")
        parts.append(word.text)
    return logical("".join(parts).strip(), is_on_right_to_left_page=is_mirrored)


def _is_footnote_mark(word: Word, after: Word) -> bool:
    """Whether small, raised digits stand before a number, of which they would seem to be a part."""
    is_raised = word.baseline < after.baseline - 0.2 * after.size and word.size < 0.85 * after.size
    return is_raised and word.text.strip().isdigit() and after.text[0].isdigit()


def _is_overprinted(before: Word, word: Word) -> bool:
    is_same_place = min(abs(word.left - before.left), abs(word.right - before.right)) < 0.1 * word.size
    return is_same_place and word.text.strip() in before.text
