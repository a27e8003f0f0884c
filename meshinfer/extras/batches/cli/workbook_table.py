"""A sheet of a workbook as a table. Its results are a copy of the workbook, in which that sheet has further columns.

The sheet is read once, and stored beside the job's copy of the input. So its rows stay the same until they are collected.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Container, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO

from meshinfer.base.errors import BadInput
from meshinfer.base.units import format_list
from meshinfer.extras.batches.cli.cells import cell_text, fitted
from meshinfer.extras.batches.cli.csv_table import write_csv
from meshinfer.extras.batches.cli.header import SAMPLE_ROWS, header_doubts, header_index, named_in, title_notes
from meshinfer.extras.batches.cli.tables import NumberedRow, RowResult, TableLayout, added_names, is_filled, padded
from meshinfer.extras.batches.cli.template import plain_name
from meshinfer.extras.documents.cli.attachments import file_content

if TYPE_CHECKING:
    from meshinfer.extras.documents.workbook import CellValue, WorkbookSheet
    from meshinfer.extras.documents.workbook_process import WorkbookFile

# ruff: noqa: PLC0415 - the parser's modules would delay every command

WORKBOOK_SUFFIXES = (".xls", ".xlsx", ".xlsm", ".xlsb", ".ods", ".numbers")
_SHEET_NAME = "sheet.json"
_MOST_NUMBER = 10**15
"""Numbers from this size on are written as text, because a spreadsheet keeps only 15 digits."""
_MOST_WIDTH = 16_000
"""Maximum number of columns in an input sheet. It leaves 384 of Excel's columns for the results."""


def is_workbook(copy: Path, name: str) -> bool:
    """Whether a file's first bytes show a ZIP archive or a binary workbook, such as `.xls`.

    The name alone is not enough, because some programs export text with a workbook's extension.
    """
    with copy.open("rb") as file:
        start = file.read(4)
    is_old = start == b"\xd0\xcf\x11\xe0" and name.lower().endswith(WORKBOOK_SUFFIXES)
    return is_old or start == b"PK\x03\x04"


def store_sheet(copy: Path, name: str, chosen: str, wanted: Collection[str], layout: TableLayout) -> list[str]:
    """Store the chosen sheet, or else the first whose header matches the most placeholders. Returns notes for the user.

    Raises:
        BadInput: the workbook cannot be read, or has no such sheet.
    """
    workbook = _opened(copy, name)
    overview = workbook.overview()
    names = [sheet.name for sheet, _ in overview]
    visible = [sheet for sheet, is_hidden in overview if not is_hidden and any(map(is_filled, sheet.rows))]

    def merit(sheet: WorkbookSheet) -> tuple[int, bool]:
        index = header_index(sheet.rows, wanted, layout)
        header = sheet.rows[index] if index < len(sheet.rows) else ()
        return named_in(header, wanted), any(map(is_filled, sheet.rows[index + 1 :]))

    best = _named_sheet(chosen, names, name) if chosen else max(visible or [overview[0][0]], key=merit).name
    sheet = workbook.sheet(best)
    if sheet.width > _MOST_WIDTH:
        raise BadInput(f"{name} has no room for further columns", do="clear or unmerge its last columns")
    copy.with_name(_SHEET_NAME).write_text(json.dumps(vars(sheet)), encoding="ascii")
    if not chosen and (others := [repr(each.name) for each in visible if each.name != best]):
        return [f"Only the sheet {best!r} of {name} is read, not {format_list(others)}. --sheet chooses another."]
    return []


def _named_sheet(chosen: str, names: Sequence[str], file_name: str) -> str:
    numbered = {str(number): each for number, each in enumerate(names, 1)}
    found = (
        chosen if chosen in names else (numbered | {plain_name(each): each for each in names}).get(plain_name(chosen))
    )
    if found is None:
        raise BadInput(f"{file_name} has no sheet {chosen!r}", do=f"choose one of {', '.join(map(repr, names))}")
    return found


def _opened(copy: Path, name: str) -> WorkbookFile:
    from meshinfer.extras.documents.workbook_process import WorkbookFile

    return WorkbookFile(file_content(copy, name), name)


class WorkbookTable:
    """Implements `RowTable` for the sheet that `store_sheet` has stored."""

    def __init__(
        self, copy: Path, name: str, wanted: Collection[str], layout: TableLayout, *, has_header: bool
    ) -> None:
        from meshinfer.extras.documents.workbook import WorkbookSheet

        self._copy, self._name = copy, name
        self._sheet = WorkbookSheet(**json.loads(copy.with_name(_SHEET_NAME).read_bytes()))
        sample = self._sheet.rows[: layout.header_row + SAMPLE_ROWS]
        self.doubts = header_doubts(sample, wanted, layout, name) if has_header else []
        self._header = header_index(sample, wanted, layout) if has_header and sample else -1
        width = max((len(cells) for cells in self._sheet.rows), default=0)
        self.columns = padded(sample[self._header] if self._header >= 0 else (), width)
        self.notes = title_notes(sample, self._header, name)
        if hidden := self._sheet.hidden_rows:
            self.notes.append(f"The hidden or filtered rows of {name} are read too: {hidden:,}.")

    def rows(self) -> Iterator[NumberedRow]:
        return ((index + 1, padded(self._sheet.rows[index], len(self.columns))) for index in self._indexes())

    def uncomputed_in(self, columns: Container[int], skipped_rows: Container[int]) -> list[BadInput]:
        """The doubt about formulas without a stored result in these columns, if there are any."""
        from meshinfer.extras.documents.sheets import cell_name

        for row, column in self._sheet.uncomputed:
            if column in columns and row > self._header and row + 1 not in skipped_rows:
                what = f"the formula in {cell_name(row, column)} of {self._name} has no stored result, so its cell is empty"
                return [BadInput(what, do="open the workbook in a spreadsheet program, and save it")]
        return []

    def write(self, file: BinaryIO, fields: Sequence[str], results: Iterator[RowResult]) -> None:
        names = [*map(cell_text, added_names(self.columns, fields))]
        added: list[tuple[int, Sequence[CellValue]]] = [(self._header, names)] if self._header >= 0 else []
        added += [(index, _cells(fields, result)) for index, result in zip(self._indexes(), results, strict=True)]
        try:
            file.write(_opened(self._copy, self._name).with_columns(self._sheet, self._header, added))
        except BadInput as error:
            raise BadInput(error.what, do="collect the results as CSV, with --output NAME.csv") from error

    def write_as_csv(self, file: BinaryIO, fields: Sequence[str], results: Iterator[RowResult]) -> None:
        """Write only the table, with its cells as they are displayed."""
        pairs = zip(self.rows(), results, strict=True)
        rows = ([*cells, *map(result.values.get, fields), result.error] for (_, cells), result in pairs)
        write_csv(file, [*self.columns, *added_names(self.columns, fields)], rows)

    def _indexes(self) -> Iterator[int]:
        filled = (index for index, cells in enumerate(self._sheet.rows) if is_filled(cells))
        return (index for index in filled if index > self._header and index not in self._sheet.totals_rows)


def _cells(fields: Sequence[str], result: RowResult) -> list[CellValue]:
    """The added cells of a row. Numbers and booleans keep their type."""
    values: list[Any] = [*map(result.values.get, fields), result.error]
    return [
        value if isinstance(value, int | float) and abs(value) < _MOST_NUMBER else text
        for value, text in zip(values, fitted([*map(cell_text, values)]), strict=True)
    ]
