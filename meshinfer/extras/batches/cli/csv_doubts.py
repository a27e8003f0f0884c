"""Finds the signs that the records of a CSV file are split or merged wrongly. Pure.

Each sign is judged against the table's own habits. Some programs end each row with a delimiter, omit the last empty
cells, or put a space after a delimiter.
"""

from __future__ import annotations

import csv
import re
from collections import Counter
from collections.abc import Sequence
from typing import Any

from meshinfer.base.errors import BadInput
from meshinfer.extras.batches.cli.tables import is_filled

_QUOTE_IT = "put that text in quotes, or set --delimiter"
_DOUBTS = {
    "merged": ("opens a quote around lines that look like rows", "add --no-quotes if they are rows"),
    "stray": ("has text after a closing quote, so its quotation marks are lost", "add --no-quotes if they are text"),
    "more": ("has more cells than {first}, so a text may be cut at a delimiter", _QUOTE_IT),
    "spaced": ("has a cell that begins with a space, so a text may be cut at a delimiter", _QUOTE_IT),
    "fewer": (
        "has fewer cells than {first}, so a text may be cut at a line break",
        "put that text in quotes, or add the missing cells",
    ),
}
_HABIT_SHARE = 0.1
"""The share that may be exceptions. More short rows, or fewer cells without a leading space, show a habit."""
_TYPICAL_ROWS = 20
"""So many rows show which columns hold numbers. Fewer could be chance."""
_QUOTED = re.compile(r'"[^"]*"')


class RecordCheck:
    """Takes the records below `first`, which is the header or the first row. `options` are those of `csv.reader`."""

    def __init__(self, first: Sequence[str], options: dict[str, Any]) -> None:
        self._first, self._options = first, options
        self._named = max((number for number, name in enumerate(first, 1) if name.strip()), default=0)
        self._lines: dict[str | int, int] = {}
        """The first line with each sign, and with each number of cells."""
        self._signs, self._widths = Counter[str](), Counter[int]()
        self._previous_width = len(first)
        self._writes_empty_ends = False
        self._starts = Counter[bool]()
        """How many unquoted cells after a delimiter begin with a space, and how many do not."""
        self._numbers, self._plain_rows = Counter[int](), 0
        """How many of the rows without a sign begin each column with a digit, and how many such rows there are."""
        self._spaced: list[tuple[int, list[int]]] = []
        """The line of each row with a leading space, and the columns of the numbers that a cut there would have shifted."""

    def add(self, line: int, cells: Sequence[str], texts: Sequence[str]) -> None:
        """Check a record, given the number of its first line, its cells and its raw lines."""
        if not is_filled(cells):
            return
        starts = [cell.startswith(" ") for cell in self._unquoted_cells("".join(texts))]
        self._starts.update(starts)
        sign = self._sign(cells, texts, is_spaced=any(starts))
        numbers = [column for column, cell in enumerate(cells) if cell[:1].isdigit()]
        if sign == "spaced":
            cuts = [column for column, cell in enumerate(cells) if cell.startswith(" ")]
            self._spaced.append((line, [column for column in numbers if len(cuts) == 1 and column > cuts[0]]))
        elif sign:
            self._signs[sign] += 1
            self._lines.setdefault(sign, line)
        else:
            self._numbers.update(numbers)
            self._plain_rows += 1
        if sign in ("", "spaced"):
            self._widths[len(cells)] += 1
            self._lines.setdefault(len(cells), line)
        self._previous_width = len(cells)
        self._writes_empty_ends |= len(cells) <= self._named and not cells[-1]

    def doubts(self, name: str, first: str) -> list[BadInput]:
        """One doubt for each kind of sign. `first` is what the first row is called."""
        signs, lines, widths = self._signs.copy(), dict(self._lines), self._widths
        usual = max(len(self._first), max(sorted(widths), key=widths.__getitem__, default=0))
        short = sum(count for width, count in widths.items() if width < self._named)
        omits_empty_ends = not self._writes_empty_ends and short >= max(2, _HABIT_SHARE * widths.total())
        for width, count in widths.items():
            if sign := "more" if width > usual else "fewer" if width < self._named and not omits_empty_ends else "":
                signs[sign] += count
                lines[sign] = min(lines[width], lines.get(sign, lines[width]))
        is_habit = self._starts[True] >= max(3, (1 - _HABIT_SHARE) * self._starts.total())
        spaced = [line for line, numbers in self._spaced if not any(map(self._is_in_place, numbers))]
        if spaced and not is_habit:
            signs["spaced"], lines["spaced"] = len(spaced), spaced[0]
        # With a single column, every line of a multi-line cell looks like a merged row.
        if len(self._first) == 1 and signs["merged"] > 2:
            del signs["merged"]
        return [
            BadInput(
                f"line {lines[sign]} of {name}{f', like {signs[sign] - 1:,} more,' * (signs[sign] > 1)} "
                + what.format(first=first),
                do=do,
            )
            for sign, (what, do) in _DOUBTS.items()
            if signs[sign]
        ]

    def _is_in_place(self, column: int) -> bool:
        """Whether a number in `column` proves that no cut has shifted it: the column to its left has none."""
        has_numbers = self._numbers[column] >= max(_TYPICAL_ROWS, (1 - _HABIT_SHARE) * self._plain_rows)
        return has_numbers and not self._numbers[column - 1]

    def _sign(self, cells: Sequence[str], texts: Sequence[str], *, is_spaced: bool) -> str:
        """The key in `_DOUBTS` of what this record shows by itself, or else ""."""
        delimiter, first = self._options["delimiter"], self._first
        if len(texts) > 1:
            between_cells = re.compile(re.escape(delimiter) + "(?! )" * (not self._options["skipinitialspace"]))
            are_rows = [len(between_cells.findall(line)) >= len(first) - 1 for line in texts if line.strip()]
            # Several lines that each have a full row's delimiters are probably rows that a stray quote has merged.
            if sum(are_rows) >= max(2, len(are_rows) / 2):
                return "merged"
        elif '"' in texts[0]:
            try:
                next(csv.reader(texts, strict=True, **self._options))
            except csv.Error:
                return "stray"
        if is_filled(cells[len(first) :]):
            return "more"
        if is_spaced:
            return "spaced"
        # The rest of a text that a line break has cut fits into the cells that the row above it lacks.
        fits_above = len(cells) < self._named and self._previous_width + len(cells) - 1 <= len(first)
        return "fewer" if fits_above and any(map(str.isalpha, cells[0])) else ""

    def _unquoted_cells(self, record: str) -> list[str]:
        """The filled, unquoted cells that could be the rest of a text that was cut at a comma or a semicolon."""
        delimiter = self._options["delimiter"]
        if delimiter not in ",;" or self._options["skipinitialspace"]:
            return []
        unquoted = record if self._options["quoting"] == csv.QUOTE_NONE else _QUOTED.sub("", record)
        return [cell for cell in unquoted.split(delimiter)[1:] if cell.strip()]


def is_prose(cells: Sequence[str]) -> bool:
    """Whether a space follows one of the delimiters, as in a sentence."""
    return any(cell.startswith(" ") for cell in cells[1:])
