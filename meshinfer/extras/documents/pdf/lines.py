"""Writes a page's words as prose, as Markdown tables, and as text that keeps its positions. Pure."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise
from operator import attrgetter

from meshinfer.extras.documents.pdf.columns import regions_of
from meshinfer.extras.documents.pdf.framed import framed_tables
from meshinfer.extras.documents.pdf.frames import Rules, Stretch, stretches_of
from meshinfer.extras.documents.pdf.layout import laid_out
from meshinfer.extras.documents.pdf.right_to_left import is_right_to_left, logical
from meshinfer.extras.documents.pdf.ruled import ruled_tables
from meshinfer.extras.documents.pdf.spaced import WORD_GAP_EMS, SpacedRows
from meshinfer.extras.documents.pdf.tables import TableText, has_values, is_ruled
from meshinfer.extras.documents.pdf.words import (
    CJK,
    Row,
    Span,
    Word,
    cells_of,
    gap_ems,
    lower_quartile,
    pitch_ems,
    right_edge,
    rows_of,
)

_PARAGRAPH_EMS = 1.7
"""Rows that are further apart get an empty line between them, unless the whole text is spaced so widely."""
_MOST_INDENT = 24
"""Text that starts more characters to the right is centred, and is not indented."""
_BESIDE_EMS = 2.5
"""Text beside a framed table is written first, up to a row that is further from the one above."""
_CJK = re.compile(f"[{CJK}]")

_Block = tuple[float, TableText | list[Word]]
"""The last baseline of a table, and its cells or its words. Words are read in their turn, as they may continue a table."""


class PageWriter:
    """Writes the pages of one document in order, so that a table can continue in the columns of the one before."""

    def __init__(self) -> None:
        self._columns: Sequence[Span] = ()
        self._earlier_columns: Sequence[Span] = ()
        self._drawn: TableText | None = None
        self._is_mirrored = False
        self._levels: Sequence[Stretch] = ()
        self._uprights: Sequence[Stretch] = ()

    def write(self, words: Sequence[Word], rules: Rules, shades: Rules, across: Sequence[Word]) -> tuple[str, set[int]]:
        """The text of a page's words that have one direction, and the `order` of each word in it.

        `shades` are the sides of filled boxes. `across` are rotated lines, which are written only if they are in a table.
        """
        # Mirroring a right-to-left page gives its columns and cells their reading order.
        self._is_mirrored = is_right_to_left("".join(word.text for word in words))
        if self._is_mirrored:
            words, across = [word._replace(left=-word.right, right=-word.left) for word in words], ()
            rules, shades = ([(-a, b, -c, d) for a, b, c, d in each] for each in (rules, shades))
        self._levels, self._uprights = stretches_of(rules)
        if shades:  # stripes and a shaded header set rows off as rules do
            self._levels = stretches_of([*rules, *shades])[0]
        self._earlier_columns, self._columns = self._columns, ()
        blocks: dict[Word, _Block] = {}
        taken: set[Word] = set()

        def take(table: TableText | list[Word]) -> None:
            """One wide word holds the table's place in the reading order."""
            own = table if isinstance(table, list) else table.words
            top, bottom = (edge(own, key=attrgetter("baseline")) for edge in (min, max))
            blocks[top._replace(left=min(own).left, right=right_edge(own))] = bottom.baseline, table
            taken.update(own)

        for found in framed_tables(words, across, rules, shades, self._text, self._drawn):
            take(found)
        drawn = {bottom: table for bottom, table in blocks.values() if isinstance(table, TableText)}
        self._drawn = drawn[max(drawn)] if drawn else None
        orders = {word.order for word in taken}
        words = [word for word in words if word not in taken]
        words += _turned_names([line for line in across if line.order not in orders], words)
        for found in ruled_tables(words, self._levels):
            take(found)
        orders.update(word.order for word in words)
        return self._text_of([word for word in words if word not in taken], blocks), orders

    def _text_of(self, words: Sequence[Word], blocks: Mapping[Word, _Block]) -> str:
        texts: list[str] = []
        for region in regions_of([*words, *blocks]):
            rows = [*filter(None, ([word for word in row if word not in blocks] for row in region))]
            for top, bottom, content in [
                (word.baseline, *blocks[word]) for row in region for word in row if word in blocks
            ]:
                above = sum(row[0].baseline <= bottom for row in rows)
                if isinstance(content, list) and not (above and rows[above - 1][0].baseline >= top):
                    # A block with no text beside it is laid out with its neighbours, at one scale.
                    rows[above:above] = rows_of(content)
                    continue
                while (
                    0 < above < len(rows)
                    and pitch_ems(*rows[above - 1 : above + 1]) < _BESIDE_EMS
                    and rows[above - 1][0].baseline > top
                ):
                    above += 1
                texts.append(self._paragraphs(rows[:above]))
                texts.append(
                    self._paragraphs(rows_of(content)) if isinstance(content, list) else "\n".join(content.markdown())
                )
                rows = rows[above:]
            texts.append(self._paragraphs(rows))
        return "\n\n".join(filter(None, texts))

    def _paragraphs(self, rows: Sequence[Row]) -> str:
        lines = self._lines(SpacedRows(rows, self._levels, self._uprights, self._text)) if rows else ()
        return "\n".join(lines).strip("\n")

    def _lines(self, spaced: SpacedRows) -> Iterator[str]:
        rows = spaced.rows
        tables = dict(spaced.plain_tables(self._earlier_columns))
        starts, inside = {run.start: table for run, table in tables.items()}, {at for run in tables for at in run}
        indexes = spaced.positioned([at for at in range(len(rows)) if at not in inside])
        lines = dict(zip(indexes, laid_out([*map(spaced.pieces, indexes)], self._text), strict=True)) if indexes else {}
        if tables or lines:
            self._earlier_columns = ()
        paragraph_ems = max(_PARAGRAPH_EMS, 1.2 * lower_quartile(spaced.pitches[1:]) * (len(rows) > 12))
        # An empty line stands for a rule, unless each line has one.
        ruled = {at for at in lines if at - 1 in lines and is_ruled(rows[at - 1], rows[at], self._levels)}
        ruled = ruled if len(ruled) < len(lines) - 1 else set[int]()
        margin = lower_quartile([row[0].left for row in rows])
        for at, row in enumerate(rows):
            if at in starts:
                self._columns = starts[at].columns
                yield from ("", *starts[at].markdown())
            elif at not in inside:
                if at - 1 in inside or at in ruled or spaced.pitches[at] > paragraph_ems:
                    yield ""
                indent = round((row[0].left - margin) / row[0].size / max(0.5, spaced.space_ems))
                indent *= 1 < indent <= _MOST_INDENT
                yield lines.get(at) or " " * indent + "  ".join(map(self._text, spaced.cells[at]))

    def _text(self, cell: Row) -> str:
        return text_of(cell, is_mirrored=self._is_mirrored)


def _turned_names(lines: Sequence[Word], words: Sequence[Word]) -> list[Word]:
    """The rotated lines that stand above or among rows of values, and so may name their columns."""
    rows = [row for row in rows_of(words if lines else ()) if has_values([cell[0].text for cell in cells_of(row)])]
    names = [
        line
        for line in lines
        if any(
            row[0].right < line.left < row[-1].right + line.size
            and 0 < row[0].baseline - line.baseline < (3 + 0.3 * len(line.text)) * line.size
            for row in rows
        )
    ]
    return names if len(names) > 1 else []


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
