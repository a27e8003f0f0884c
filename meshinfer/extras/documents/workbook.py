"""A workbook's sheet as rows of displayed text, as input for a batch job. Pure.

workbook_process                reads and edits workbooks in a confined process
workbook_xlsx, workbook_ods     add columns to a sheet
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Annotated

from meshinfer.base.bounds import between, sized
from meshinfer.base.errors import BadInput
from meshinfer.extras.documents.sheets import MAX_COLUMNS, MAX_ROWS, MAX_SHEET_CELLS, SheetCells

_MOST_MERGED_CELLS = 16_000_000
"""Maximum number of positions that a sheet's merged cells may cover.

It bounds the time to fill them in, because merged ranges may overlap or extend to the sheet's end.
"""
SAVE_AS_CSV = 'save the sheet as "CSV UTF-8", which may have any size'
ADDED_COLUMN_CHARACTERS = 40
"""The width of an added column."""

CellValue = str | float | bool
AddedRows = Sequence[tuple[int, Sequence[CellValue]]]
"""The cells to add: each row's index and values. A string is never written as a formula, and "" leaves a cell empty."""


@dataclass(frozen=True)
class WorkbookSheet:
    name: Annotated[str, sized(1, 1000)]
    rows: Annotated[tuple[Annotated[tuple[str, ...], sized(0, MAX_COLUMNS)], ...], sized(0, MAX_ROWS)]
    """The displayed text of the cells, starting at A1. Rows may be short or empty."""
    width: Annotated[int, between(0, MAX_COLUMNS)]
    """The number of columns in use, which is also the index of the first column that can be added."""
    hidden_rows: Annotated[int, between(0, MAX_ROWS)] = 0
    """How many of the rows with content are hidden or filtered out."""
    uncomputed: Annotated[tuple[tuple[int, int], ...], sized(0, MAX_SHEET_CELLS)] = ()
    """The row and the column of each formula without a stored result, except in `totals_rows`."""
    totals_rows: Annotated[tuple[int, ...], sized(0, MAX_ROWS)] = ()


def as_rows(sheet: SheetCells) -> WorkbookSheet:
    """Convert a sheet to rows. A merged cell's text is repeated in all its columns, in each row that is not empty.

    Raises:
        BadInput: it is beyond a limit.
    """
    cells, steps = sheet.rows, 0
    if cells and not (min(cells) >= 0 and max(cells) < MAX_ROWS and sheet.width <= MAX_COLUMNS):
        raise ValueError("a cell is outside the sheet")
    excess = too_large_sheet(sheet.file_name, f"has a sheet with more than {MAX_SHEET_CELLS:,} cells")
    used = sheet.width
    for down, across in sheet.merges:
        text = cells.get(down.start, {}).get(across.start, "")
        sheet.width = max(sheet.width, min(across.stop, MAX_COLUMNS))
        columns = range(across.start, min(across.stop, used))
        if (steps := steps + bool(text) * len(down) * len(columns)) > _MOST_MERGED_CELLS:
            raise excess
        for row in filter(cells.__contains__, down if text else ()):
            for column in columns:
                if (row, column) != (down.start, across.start):
                    cells[row].pop(column, None)
                    sheet.add(row, column, text)
    if sum(max(row) + 1 for row in cells.values()) > MAX_SHEET_CELLS:
        raise excess
    dense = {at: tuple(row.get(column, "") for column in range(max(row) + 1)) for at, row in cells.items()}
    rows = tuple(dense.get(at, ()) for at in range(max(dense, default=-1) + 1))
    uncomputed = tuple(each for each in sheet.uncomputed if each[0] not in sheet.totals_rows)
    hidden = len(sheet.hidden_rows & cells.keys())
    return WorkbookSheet(sheet.name, rows, sheet.width, hidden, uncomputed, tuple(sorted(sheet.totals_rows)))


def too_large_sheet(name: str, excess: str) -> BadInput:
    return BadInput(f"{name} {excess}", do=SAVE_AS_CSV)


def other_format(name: str) -> BadInput:
    return BadInput(f"{name} is not in a format that a batch can read", do='save it as .xlsx, .ods or "CSV UTF-8"')
