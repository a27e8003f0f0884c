"""Reads a workbook's sheets and adds columns to one, in a confined process. Both ends are in this module."""

from __future__ import annotations

import io
import zipfile
from dataclasses import dataclass
from itertools import islice
from typing import TYPE_CHECKING, Annotated

from meshinfer.base.bounds import sized
from meshinfer.base.display import printable_line
from meshinfer.base.errors import BadInput
from meshinfer.base.units import format_bytes
from meshinfer.extras.documents.document import MAX_FILE_BYTES, MAX_MEMORY_BYTES, READ_SECONDS, damaged, protected
from meshinfer.extras.documents.sheets import MAX_ROWS, MAX_SHEET_CELLS, MAX_SHEET_CHARACTERS
from meshinfer.extras.documents.workbook import (
    SAVE_AS_CSV,
    AddedRows,
    WorkbookSheet,
    as_rows,
    other_format,
    too_large_sheet,
)
from meshinfer.parsers.process import Parser, ParserEnded, ParserLimits, ParserTooLarge, ParserTooSlow, serve_parser

if TYPE_CHECKING:
    from meshinfer.extras.documents.office_package import OfficePackage

# ruff: noqa: PLC0415 - only the confined process loads lxml

_IDLE_SECONDS = 5.0
"""Idle time after which the process is ended. It is short, because the next request comes at once or hours later."""
_LIMITS = ParserLimits(READ_SECONDS, MAX_MEMORY_BYTES, MAX_FILE_BYTES + 4 * MAX_SHEET_CHARACTERS)
_MOST_SHEETS = 1000
_FIRST_ROWS = 100
"""Number of rows that are read from each sheet in order to choose a sheet."""
_TRIAL_CONTENT = """<o:document-content xmlns:o="{0}office:1.0" xmlns="{0}table:1.0"><o:body><o:spreadsheet><table>
<table-row><table-cell o:value-type="string" o:string-value="Trial"/></table-row></table></o:spreadsheet></o:body></o:document-content>"""


@dataclass(frozen=True, slots=True)
class _Reply:
    hidden: Annotated[tuple[bool, ...], sized(0, _MOST_SHEETS)] = ()
    sheets: Annotated[tuple[WorkbookSheet, ...], sized(0, _MOST_SHEETS)] = ()
    file: bytes = b""


class WorkbookFile:
    """An Excel or OpenDocument workbook. Its methods block, and raise BadInput if it is unreadable or beyond a limit."""

    def __init__(self, file: bytes, name: str) -> None:
        self._file, self._name = file, printable_line(name)[-255:]
        self._parser = Parser(__name__, "read workbooks", _Reply, _IDLE_SECONDS)

    def overview(self) -> list[tuple[WorkbookSheet, bool]]:
        """The first rows of each sheet, and whether it is hidden."""
        reply = self._request()
        return [*zip(reply.sheets, reply.hidden, strict=False)]

    def sheet(self, name: str) -> WorkbookSheet:
        return self._request(name).sheets[0]

    def with_columns(self, sheet: WorkbookSheet, header: int, added: AddedRows) -> bytes:
        """Return a copy of the file with `added` cells in `sheet`.

        `header` is the header row's index, or -1 without one.
        """
        return self._request(sheet.name, sheet.width, header, added).file

    def _request(self, *arguments: object) -> _Reply:
        def checked(reply: _Reply) -> _Reply:
            is_too_large = any(sum(map(len, each.rows)) > MAX_SHEET_CELLS for each in reply.sheets)
            if is_too_large or not (reply.file if len(arguments) > 1 else reply.sheets):
                raise ValueError("not a workbook")
            return reply

        if len(self._file) > MAX_FILE_BYTES:
            raise too_large_sheet(self._name, f"has more than {format_bytes(MAX_FILE_BYTES)}")
        try:
            return self._parser.parse("", (self._file, self._name, *arguments), _LIMITS, checked)
        except ParserTooSlow:
            raise too_large_sheet(self._name, f"takes more than {READ_SECONDS:.0f} s") from None
        except ParserTooLarge:
            raise too_large_sheet(self._name, f"needs more than {format_bytes(MAX_MEMORY_BYTES)} of memory") from None
        except ParserEnded:
            do = "save it again, or free some memory"
            raise BadInput(f"{self._name} ended the process that reads workbooks", do=do) from None


def _read(package: OfficePackage, name: str, chosen: str) -> _Reply:
    """Read the sheet named `chosen`, or the first rows of every sheet if `chosen` is empty."""
    from meshinfer.extras.documents.excel import excel_sheets
    from meshinfer.extras.documents.office_parts import main_part
    from meshinfer.extras.documents.open_sheets import open_sheets

    def wanted(sheet_name: str) -> int:
        return MAX_ROWS * (sheet_name == chosen) if chosen else _FIRST_ROWS

    main = main_part(package)
    if not main.endswith(".xml"):
        raise other_format(name)
    found = open_sheets(package, name, wanted) if main == "content.xml" else excel_sheets(package, main, name, wanted)
    try:
        sheets = [*islice((each for each in found if wanted(each.name)), _MOST_SHEETS + 1)]
    except BadInput as error:
        raise BadInput(error.what, do=SAVE_AS_CSV) from None
    if not sheets:
        raise other_format(name)
    if len(sheets) > _MOST_SHEETS:
        raise too_large_sheet(name, f"has more than {_MOST_SHEETS:,} sheets")
    return _Reply(tuple(each.is_hidden for each in sheets), tuple(map(as_rows, sheets)))


def main() -> None:
    from meshinfer.extras.documents import excel, office_parts, open_sheets  # noqa: F401  # pyright: ignore[reportUnusedImport] - see `serve_parser`
    from meshinfer.extras.documents.office_package import OfficePackage
    from meshinfer.extras.documents.workbook_ods import OpenWorkbook
    from meshinfer.extras.documents.workbook_xlsx import ExcelWorkbook

    def parse(
        file: bytes, name: str, sheet: str = "", width: int = 0, header: int = -1, added: AddedRows = ()
    ) -> _Reply:
        if not file.startswith(b"PK"):
            raise protected(name) if "EncryptedPackage".encode("utf-16-le") in file else other_format(name)
        try:
            package = OfficePackage(file, name, is_for_user=bool(added), refusal=too_large_sheet)
            if not added:
                return _read(package, name, sheet)
            book = OpenWorkbook(package) if package.has("content.xml") else ExcelWorkbook(package)
            book.add_columns(sheet, width, header, added)
            return _Reply(file=package.saved())
        except BadInput:
            raise
        except MemoryError:
            raise too_large_sheet(name, "does not fit into the free memory") from None
        except Exception as error:  # a damaged archive, XML part or attribute can raise many types of exception
            raise damaged(name) from error

    def trial() -> None:
        with zipfile.ZipFile(file := io.BytesIO(), "w") as archive:
            archive.writestr("content.xml", _TRIAL_CONTENT.format("urn:oasis:names:tc:opendocument:xmlns:"))
        extended = parse(file.getvalue(), "trial.ods", "Sheet1", 1, -1, [(0, ["passed"])]).file
        if parse(extended, "trial.ods").sheets[0].rows != (("Trial", "passed"),):
            raise ValueError("trial.ods has lost its cells")

    serve_parser(parse, trial)


if __name__ == "__main__":
    main()
