"""Types and helpers shared by all table formats. A text file is reread row by row, and never held in memory."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, BinaryIO, Protocol

from meshinfer.base.errors import BadInput
from meshinfer.extras.batches.cli.template import plain_name

JSON_SUFFIXES = (".jsonl", ".ndjson", ".json")

NumberedRow = tuple[int, list[str]]
"""A row's number as a spreadsheet shows it, and its cells."""


@dataclass(frozen=True)
class TableFile:
    """The text of a table."""

    path: Path
    name: str
    """The name of the user's file, of which `path` is a copy."""
    encoding: str

    def lines(self) -> Iterator[str]:
        """The lines with their endings. Raises BadInput if the encoding does not fit."""
        try:
            with self.path.open(encoding=self.encoding, newline="") as file:
                yield from (line.removeprefix("\ufeff") if not index else line for index, line in enumerate(file))
        except UnicodeError as error:
            raise BadInput(
                f"line {self._first_bad_line()} of {self.name} is not valid {self.encoding.removesuffix('-sig')}",
                do="correct that line, or name the file's encoding, as in --encoding cp1252",
            ) from error

    def _first_bad_line(self) -> int:
        try:
            with self.path.open(encoding=self.encoding, errors="replace") as file:
                return next((number for number, line in enumerate(file, 1) if "\ufffd" in line), 1)
        except UnicodeError:  # UTF-16 without its byte order mark
            return 1


@dataclass(frozen=True)
class TableLayout:
    """The user's options for reading a table. Whatever they leave unset is guessed."""

    header_row: int = 0
    """The number of the header row, counted from 1. With 0, it is guessed."""
    delimiter: str = ""
    has_quotes: bool = True
    """Whether quotation marks enclose cells. Otherwise they are text."""
    skips_titles: bool = True
    """Whether the search for the header skips a title row that happens to match a placeholder."""


@dataclass(frozen=True)
class RowPrompt:
    """What the model is asked for a row. A row without content fails if it has an error, and is otherwise skipped."""

    content: str | list[dict[str, Any]] | None = None
    error: str = ""
    notices: Sequence[str] = ()
    """What the user should know about how the row's document was read."""
    is_data: bool = True


@dataclass(frozen=True)
class RowResult:
    """What is added to a row."""

    values: Mapping[str, Any] = field(default_factory=dict[str, Any])
    error: str = ""


class RowTable(Protocol):
    """A table that has been read once without an error."""

    columns: list[str]
    notes: list[str]
    """What the user should know about how the file was read."""
    doubts: list[BadInput]
    """Signs that the file is misread, each with the option that settles it."""

    def rows(self) -> Iterator[NumberedRow]:
        """Each row that is not blank, with a cell for each column."""
        ...

    def write(self, file: BinaryIO, fields: Sequence[str], results: Iterator[RowResult]) -> None:
        """Write the table with further columns: `fields`, and the error. `results` has one item for each of `rows`."""
        ...


def is_filled(cells: Sequence[str]) -> bool:
    return any(cell.strip() for cell in cells)


def padded(cells: Sequence[str], width: int) -> list[str]:
    return [*cells, *[""] * (width - len(cells))]


def added_names(columns: Sequence[str], fields: Sequence[str]) -> list[str]:
    """The names of the columns for `fields` and the error. One that is taken gets a number."""
    taken, names = {plain_name(each) for each in columns}, list[str]()
    for wanted in (*fields, "error"):
        name, number = wanted, 1
        while plain_name(name) in taken:
            number += 1
            name = f"{wanted}_{number}"
        taken.add(plain_name(name))
        names.append(name)
    return names
