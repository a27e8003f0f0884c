"""A CSV file as Excel saves and opens it in any country.

The delimiter and the header row are chosen so that the most placeholders of the prompt match a column. `csv.Sniffer` and
CleverCSV do not know the prompt, and split texts at their commas where Excel's delimiter is a semicolon. Lines above
the header, blank rows and the user's cells are written back as they were. The output has a byte order mark, and is:

    UTF-16    with tabs or a `sep=` line, because Excel opens these correctly only in UTF-16
    UTF-8     otherwise, and for a `.tsv` file that was UTF-8
"""

from __future__ import annotations

import csv
import io
import locale
import re
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice
from typing import Any, BinaryIO

from meshinfer.base.errors import BadInput
from meshinfer.extras.batches.cli.cells import cell_text, fitted
from meshinfer.extras.batches.cli.csv_doubts import RecordCheck, is_prose
from meshinfer.extras.batches.cli.header import SAMPLE_ROWS, header_doubts, header_index, named_in, title_notes
from meshinfer.extras.batches.cli.tables import (
    NumberedRow,
    RowResult,
    TableFile,
    TableLayout,
    added_names,
    is_filled,
    padded,
)

_MOST_READ_CHARACTERS = 16 * 1024 * 1024
"""The longest cell. It bounds the memory that an unclosed quote takes."""
_DELIMITERS = {"\t": "tabs", ";": "semicolons", ",": "commas", "|": "vertical bars"}
_SEP_LINE = re.compile(r'"?sep=([^"\r\n])"?[,;\t]*\s*', re.IGNORECASE)
_FORMULA = re.compile(r"[\s\u200b-\u200f\ufeff]*[-+=@\uff0d\uff0b\uff1d\uff20]")
_INNER_FORMULA = re.compile(rf"[,;\t|]{_FORMULA.pattern}")
"""Text within a cell that would become a formula if a program split at several delimiters, as LibreOffice can."""
_NEGATIVE_NUMBER = re.compile(r"-[0-9]+([.,][0-9]+)?")
_DECIMAL = re.compile(r"-?[0-9]+([.,])(?![0-9]{3}\Z)[0-9]+")
"""A number with decimals. Three digits could also follow a thousands separator."""


@dataclass(frozen=True)
class _Syntax:
    delimiter: str
    skips_spaces: bool


class CsvTable:
    """Implements `RowTable`. `wanted` has the plain names of the prompt's placeholders.

    Raises:
        BadInput: the file is not valid CSV.
    """

    def __init__(self, file: TableFile, wanted: Collection[str], *, has_header: bool, layout: TableLayout) -> None:
        csv.field_size_limit(_MOST_READ_CHARACTERS)
        self._file, self._wanted, self._has_header = file, wanted, has_header
        self._layout = layout
        declared = _SEP_LINE.fullmatch(next(file.lines(), ""))
        self._has_sep_line = declared is not None
        known = layout.delimiter or (declared[1] if declared else "")
        self._syntax = self._best_syntax(known or "".join(_DELIMITERS))
        sample = self._sample(self._syntax)
        self._header_index = self._header_in(sample) if has_header else -1
        first = next(filter(is_filled, sample[max(self._header_index, 0) :]), [])
        header = first if has_header else []

        width, check, marks = len(header), RecordCheck(first, self._options(self._syntax)), Counter[str]()
        for line, cells, texts in islice(self._records(self._syntax), self._header_index + 1, None):
            width = max(width, len(cells))
            check.add(line, cells, texts)
            marks.update(found[1] for cell in cells if (found := _DECIMAL.fullmatch(cell)))
        self.columns = padded(header, width)
        self.notes = title_notes(sample, self._header_index, file.name)
        self.doubts = header_doubts(sample, wanted, layout, file.name) if has_header else []
        self.doubts += [] if known or self._named(first) else self._delimiter_doubts(first, sample)
        self.doubts += check.doubts(file.name, "the header" if has_header else "the first row")
        usual = {";": ",", ",": "."}.get(self._syntax.delimiter) or _local_decimal_mark()
        self._decimal_mark = max((usual, ",", "."), key=lambda mark: marks[mark])

    def rows(self) -> Iterator[NumberedRow]:
        for index, (_, cells, _) in enumerate(self._records(self._syntax)):
            if index > self._header_index and is_filled(cells):
                yield index + 1, padded(cells, len(self.columns))

    def write(self, file: BinaryIO, fields: Sequence[str], results: Iterator[RowResult]) -> None:
        delimiter, width = self._syntax.delimiter, len(self.columns)
        is_plain_tsv = self._file.name.lower().endswith(".tsv") and self._file.encoding.startswith("utf-8")
        is_wide = self._has_sep_line or (delimiter == "\t" and not is_plain_tsv)
        text = io.TextIOWrapper(file, "utf-16" if is_wide else "utf-8-sig", errors="replace", newline="")
        if self._has_sep_line:
            text.write(f"sep={delimiter}\r\n")
        for index, (_, cells, _) in enumerate(self._records(self._syntax)):
            if index == self._header_index:
                text.write(_line(self.columns, map(_cell, added_names(self.columns, fields)), delimiter))
            elif index > self._header_index and is_filled(cells):
                text.write(_line(padded(cells, width), self._added(fields, next(results)), delimiter))
            else:
                text.write(_line(cells, (), delimiter))
        text.detach()  # flushes, and leaves the file open

    def _added(self, fields: Sequence[str], result: RowResult) -> list[str]:
        return _cells([*map(result.values.get, fields), result.error], self._decimal_mark)

    def _best_syntax(self, delimiters: str) -> _Syntax:
        local = ";" if _local_decimal_mark() == "," else ","

        def merit(syntax: _Syntax) -> tuple[int, bool, float, int, bool]:
            sample = self._sample(syntax)
            header, *rows = [cells for cells in sample[self._header_in(sample) :] if is_filled(cells)] or [[]]
            even = (1 + sum(len(cells) == len(header) for cells in rows)) / (1 + len(rows))
            # A single column does not show its delimiter, so the output gets this machine's if the cells allow it.
            rank = {local: 2, "\t": 0, "|": -1}.get(syntax.delimiter, 1) if len(header) == 1 else 0
            is_split = len(header) > 1 and (self._has_header or even > 0.5)
            # If the header has a space after each delimiter, these spaces belong to no cell.
            is_trimmed = self._has_header and not all(cell.startswith(" ") for cell in header[1:])
            return self._named(header), is_split, even, rank, is_trimmed

        return max((_Syntax(each, skips) for skips in (False, True) for each in delimiters), key=merit)

    def _sample(self, syntax: _Syntax) -> list[list[str]]:
        sample: list[list[str]] = []
        with suppress(BadInput):  # the syntax may be wrong; if not, the full pass reports the error
            sample.extend(row for _, row, _ in islice(self._records(syntax), self._layout.header_row + SAMPLE_ROWS))
        return sample

    def _header_in(self, sample: Sequence[list[str]]) -> int:
        return header_index(sample, self._wanted if self._has_header else (), self._layout)

    def _named(self, cells: Sequence[str]) -> int:
        return named_in(cells, self._wanted) if self._has_header else 0

    def _delimiter_doubts(self, first: Sequence[str], sample: Sequence[list[str]]) -> list[BadInput]:
        """The doubt about the guessed delimiter, if any, for a file in which no column name confirms it."""
        if not first:
            return []
        delimiter, rows = self._syntax.delimiter, [*filter(is_filled, sample)]
        split = f"is split at {_DELIMITERS[delimiter]}" if len(first) > 1 else "is read as one column"
        split = f"{self._file.name} {split}"
        for other, called in _DELIMITERS.items():
            if other != delimiter and all(other in "".join(cells) for cells in rows):
                return [BadInput(f"{split}, but each row also has {called}", do="choose with --delimiter")]
        is_text = self._syntax.skips_spaces or 2 * sum(map(is_prose, rows)) > len(rows)
        if len(first) > 1 and delimiter != "\t" and is_text:
            return [BadInput(f"{split}, which may belong to its text", do="keep each line whole with --delimiter tab")]
        return []

    def _options(self, syntax: _Syntax) -> dict[str, Any]:
        quoting = csv.QUOTE_MINIMAL if self._layout.has_quotes else csv.QUOTE_NONE
        return {"delimiter": syntax.delimiter, "skipinitialspace": syntax.skips_spaces, "quoting": quoting}

    def _records(self, syntax: _Syntax) -> Iterator[tuple[int, list[str], list[str]]]:
        """Yield each CSV record as the number of its first line, its cells, and its raw lines."""
        taken: list[str] = []

        def lines() -> Iterator[str]:
            for line in islice(self._file.lines(), self._has_sep_line, None):
                taken.append(line)
                yield line
            taken.append("")  # only an unclosed quote makes the reader come here within a record

        options, number = self._options(syntax), 1 + self._has_sep_line
        try:
            for cells in csv.reader(lines(), **options):
                # Like Excel, tolerate stray quotes within a line. Across lines, they would merge rows unnoticed.
                if len(taken) > 1:
                    next(csv.reader(taken, strict=True, **options))
                yield number, cells, [*taken]
                number += len(taken)
                taken.clear()
        except csv.Error as error:
            raise BadInput(
                f"a quote that opens in line {number} of {self._file.name} is not closed at the end of its cell",
                do='close it, write it as "" inside a quoted cell, or add --no-quotes if no cell is quoted',
            ) from error


def write_csv(file: BinaryIO, header: Sequence[str], rows: Iterable[Sequence[Any]]) -> None:
    """Write a new table for this machine's Excel. Each row's last value is its error."""
    mark = _local_decimal_mark()
    text = io.TextIOWrapper(file, "utf-8-sig", errors="replace", newline="")
    delimiter = ";" if mark == "," else ","
    text.write(_line((), map(_cell, header), delimiter))
    text.writelines(_line((), _cells(row, mark), delimiter) for row in rows)
    text.detach()


def _line(kept: Iterable[str], added: Iterable[str], delimiter: str) -> str:
    """Format a CSV line: the user's cells, then the result cells. `csv.writer` cannot force quotes on a single cell."""

    def quoted(cell: str, *, always: bool = False) -> str:
        is_needed = always or any(each in cell for each in (delimiter, '"', "\r", "\n"))
        return '"' + cell.replace('"', '""') + '"' if is_needed else cell

    ours = (quoted(cell, always=bool(_INNER_FORMULA.search(cell))) for cell in added)
    return delimiter.join([*map(quoted, kept), *ours]) + "\r\n"


def _cells(values: Sequence[Any], decimal_mark: str) -> list[str]:
    """Format a row's result values as cells. The last value is the row's error."""
    return fitted([_cell(each, decimal_mark) for each in values])


def _cell(value: Any, decimal_mark: str = ".") -> str:
    """A value from the model as a cell that no spreadsheet evaluates."""
    if isinstance(value, float):
        return repr(value).replace(".", decimal_mark)
    text = cell_text(value)
    return f"'{text}" if _FORMULA.match(text) and not _NEGATIVE_NUMBER.fullmatch(text) else text


def _local_decimal_mark() -> str:
    """The decimal mark of this user's region. Where it is a comma, Excel's delimiter is a semicolon."""
    before = locale.setlocale(locale.LC_NUMERIC)
    try:
        locale.setlocale(locale.LC_NUMERIC, "")
        return "," if locale.localeconv()["decimal_point"] == "," else "."
    except locale.Error:  # the environment names a locale that is not installed
        return "."
    finally:
        locale.setlocale(locale.LC_NUMERIC, before)
