"""A format-independent model of a workbook's sheets, and its conversion to Markdown. Pure."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from functools import lru_cache

from meshinfer.base.errors import BadInput
from meshinfer.extras.documents.document import MAX_CHARACTERS, Extracted, too_large
from meshinfer.extras.documents.marks import finished, in_cell, merged
from meshinfer.extras.documents.symbols import with_symbols

MAX_SHEET_CELLS = 1_000_000
"""Maximum number of filled cells in one sheet. Reading this many takes about 20 s on a slow processor."""
MAX_SHEET_CHARACTERS = 64_000_000
"""Maximum length of a sheet's text.

The file's size does not bound it, because a repeated string is stored only once.
"""
MAX_ROWS, MAX_COLUMNS = 1_048_576, 16_384
"""The size of a sheet in Excel and LibreOffice."""
WantedRows = Callable[[str], int]
"""Takes the name of a sheet, and returns how many of its first rows to read."""
_NUMBER = re.compile(r"[-(]?[\d.,]+[%)]?")


@dataclass(slots=True)
class SheetCells:
    """A sheet's cells and layout, which the reader of each format fills in. Rows and columns count from 0."""

    file_name: str
    name: str
    is_hidden: bool = False
    rows: dict[int, dict[int, str]] = field(default_factory=dict[int, dict[int, str]])
    merges: list[tuple[range, range]] = field(default_factory=list[tuple[range, range]])
    """The rows and columns of each merged cell."""
    hidden_rows: set[int] = field(default_factory=set[int])
    hidden_columns: set[int] = field(default_factory=set[int])
    notes: list[str] = field(default_factory=list[str])
    """The paragraphs after the table, such as comments."""
    has_strike_rules: bool = False
    """Whether conditional formatting may strike out cells. Its formulas are not computed."""
    width: int = 0
    """The number of columns in use, including those whose cells display nothing."""
    uncomputed: list[tuple[int, int]] = field(default_factory=list[tuple[int, int]])
    """The row and the column of each formula without a stored result."""
    totals_rows: set[int] = field(default_factory=set[int])
    """The rows that an Excel table declares as its totals."""
    _cells: int = 0
    _characters: int = 0

    def add(self, row: int, column: int, text: str) -> None:
        """Append text, which may have marks, to a cell. Raises BadInput beyond a limit."""
        self.width = max(self.width, column + 1)
        if not (text := text.strip()):
            return
        if not (text.isascii() and text.isprintable()):
            text = with_symbols(finished(text), "").replace("\xa0", " ").replace("\r\n", "\n")
        cells = self.rows.setdefault(row, {})
        cells[column] = f"{cells[column]} {text}" if column in cells else text
        self._cells += 1
        self._characters += len(text)
        if self._cells > MAX_SHEET_CELLS:
            raise too_large(self.file_name, f"has a sheet with more than {MAX_SHEET_CELLS:,} cells")
        if self._characters > MAX_SHEET_CHARACTERS:
            raise too_large(self.file_name, f"has a sheet with more than {MAX_SHEET_CHARACTERS:,} characters")

    def add_uncomputed(self, row: int, column: int) -> None:
        self.add(row, column, "")
        if len(self.uncomputed) < MAX_SHEET_CELLS:
            self.uncomputed.append((row, column))


def all_rows(_sheet_name: str) -> int:
    return MAX_ROWS


def cell_name(row: int, column: int) -> str:
    return f"{column_name(column)}{row + 1}"


def column_name(index: int) -> str:
    return (column_name(index // 26 - 1) if index >= 26 else "") + chr(ord("A") + index % 26)


@lru_cache(maxsize=MAX_COLUMNS)
def column_index(name: str) -> int:
    return sum((ord(letter) - ord("A") + 1) * 26**at for at, letter in enumerate(reversed(name.upper()[:3]))) - 1


def workbook_text(sheets: Iterable[SheetCells]) -> Extracted:
    """Convert sheets to Markdown: a heading and a table for each that is not empty.

    Raises BadInput beyond a size limit.
    """
    parts: list[str] = []
    sections: list[tuple[str, int]] = []
    notices: dict[str, None] = {}
    offset = 0
    for sheet in sheets:
        if sheet.uncomputed:
            do = "Open it and save it again."
            notices[f"Some formulas in {sheet.file_name} have no stored result, so their cells are empty. {do}"] = None
        if not (sheet.rows or sheet.notes):
            continue
        name, table = " ".join(sheet.name.split()), _table(sheet)
        sections.append((f"sheet {name}", offset))
        heading = f"## {name}{' [hidden sheet]' * sheet.is_hidden}"
        parts.append("\n\n".join(filter(None, (heading, table, *sheet.notes))) + "\n")
        if (offset := offset + len(parts[-1]) + 1) > MAX_CHARACTERS:
            raise _too_long(sheet.file_name)
        if sheet.is_hidden or "[hidden row]" in table or "[hidden column]" in table:
            notices[f"The model also sees the hidden rows, columns and sheets of {sheet.file_name}."] = None
        if sheet.has_strike_rules:
            notices[f"The model does not see which cells of {sheet.file_name} a conditional format strikes out."] = None
    return Extracted("\n".join(parts), notices=tuple(notices), sections=tuple(sections))


def markdown_table(rows: Sequence[Sequence[str]]) -> str:
    """Format rows as a Markdown table, with the first row as its header."""
    return _joined([[*map(in_cell, row)] for row in rows])


def _joined(rows: Sequence[Sequence[str]]) -> str:
    return "\n".join(f"| {' | '.join(row)} |" for row in (rows[0], ["---"] * len(rows[0]), *rows[1:]))


def _table(sheet: SheetCells) -> str:
    """Format a sheet as a Markdown table. Empty columns are left out, and a run of empty rows becomes one."""
    if not sheet.rows:
        return ""
    columns = sorted({column for cells in sheet.rows.values() for column in cells})
    if 3 * len(columns) * len(sheet.rows) > MAX_CHARACTERS:
        raise _too_long(sheet.file_name)
    _fill_merged(sheet, columns)
    rows: list[list[str]] = []
    for at in sorted(sheet.rows):
        if rows and at - 1 not in sheet.rows:
            rows.append([""] * len(columns))
        texts = (sheet.rows[at].get(column, "") for column in columns)
        rows.append([text if text.isprintable() and "|" not in text else in_cell(text) for text in texts])
        if at in sheet.hidden_rows:
            rows[-1][0] = f"[hidden row] {rows[-1][0]}".strip()
    # Add an empty header if the first row is data: it is the only row, or contains a number.
    if len(rows) == 1 or any(map(_NUMBER.fullmatch, rows[0])):
        rows.insert(0, [""] * len(columns))
    for at, column in enumerate(columns):
        if column in sheet.hidden_columns:
            rows[0][at] = f"[hidden column] {rows[0][at]}".strip()
    return _joined(rows)


def _fill_merged(sheet: SheetCells, columns: list[int]) -> None:
    """Fill the places that merged cells cover, in the rows and columns that have other content."""
    used, steps = set(columns), 0
    for down, across in sheet.merges:
        text = merged(sheet.rows.get(down.start, {}).get(across.start, ""))
        # A merged cell that spans the whole table is a title, so it is not repeated.
        if not text or (across.start <= columns[0] and columns[-1] < across.stop):
            continue
        if (steps := steps + len(down) * len(across)) > MAX_CHARACTERS:
            raise too_large(sheet.file_name, "has too many merged cells")
        for row in filter(sheet.rows.__contains__, down):
            for column in used.intersection(across):
                if (row, column) != (down.start, across.start):
                    sheet.rows[row][column] = text


def _too_long(name: str) -> BadInput:
    return too_large(name, f"has more than {MAX_CHARACTERS:,} characters")
