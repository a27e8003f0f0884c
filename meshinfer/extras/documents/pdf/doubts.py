"""Finds the signs that a table without drawn cells is misread. Pure."""

from __future__ import annotations

import re
from collections.abc import Sequence
from itertools import pairwise

_Rows = Sequence[Sequence[str]]

NUMBER = re.compile(r"[\W_]*\d[\d\W_]*([A-Z]{1,3}|[a-z]{1,2})?")
_YEAR = re.compile(r"\W*(19|20)\d\d(\W.*)?")
_PRICE = re.compile(r"\d[.,]\d\d ?(€|[A-Z]{3})?$")
_WORDS = re.compile(r"[^\W\d]{3}|[^\W\d]{2} |%\)|^%$")
_FIRST_ROWS = re.compile(r"^\| (.*) \|\n\|---.*\n\| (.*) \|$", re.MULTILINE)


def has_repeated_header(text: str) -> bool:
    """Whether a Markdown table repeats a column's name, as tables do that stand side by side and are read as one.

    Groups of numbers repeat their names too. So it must be the first column, or have a column of words in between.
    """
    for found in _FIRST_ROWS.finditer(text):
        header, cells = (row.split(" | ") for row in found.groups())
        for at, name in enumerate(header):
            first = header.index(name)
            is_apart = at - first > 1 and name[:1].isalpha() and name != header[at - 1]
            if is_apart and (not first or any(cell[:3].isalpha() for cell in cells[first + 1 : at])):
                return True
    return False


def is_value(cell: str) -> bool:
    """Whether a cell is a number, but not a year, which is usually the name of a column."""
    return bool(NUMBER.fullmatch(cell)) and not _YEAR.fullmatch(cell)


def has_values(cells: Sequence[str]) -> bool:
    """Whether most cells after a row's label are values."""
    filled = [*filter(None, cells[1:])]
    return 2 * sum(map(is_value, filled)) > len(filled)


def has_names(rows: _Rows) -> bool:
    """Whether the first row may be a header: it has a few words above each column, except perhaps the first."""
    names = rows[0][not rows[0][0] :]
    return len(names) > 1 and all(name[:1].isalpha() and len(name.split()) < 5 and "=" not in name for name in names)


def has_records(rows: _Rows) -> bool:
    """Whether several rows have values, end in a price, or fill three columns or more."""
    return sum(has_values(row) or bool(_PRICE.search(row[-1])) or (len(row) > 2 and all(row)) for row in rows) > 2


def with_header_joined(rows: _Rows) -> _Rows:
    """Merge the second row into the header if it has words, such as units, above columns of numbers."""
    if len(rows) < 4 or not all(rows[0][1:]) or has_values(rows[0]):
        return rows
    header, second, *body = rows
    filled = [(cell, column) for cell, column in zip(second, zip(*body, strict=True), strict=True) if cell]
    is_header = (
        any(second[1:])
        and (len(filled) > 1 or len(header) == 2)
        and all(
            _WORDS.search(cell) and is_numeric(column) and not any(map(_WORDS.search, column))
            for cell, column in filled
        )
        and (not second[0] or len({*second[1:]}) > 1)
    )
    return [[f"{a} {b}".strip() for a, b in zip(header, second, strict=True)], *body] if is_header else rows


def is_numeric(column: Sequence[str]) -> bool:
    """Whether most of a column's filled cells are numbers."""
    return 2 * sum(map(bool, map(NUMBER.fullmatch, column))) > sum(map(bool, column))


def looks_misread(rows: _Rows, *, has_ruled_rows: bool = False) -> bool:
    """Whether a table's text shows a fault. Two rows are too few to tell, and are often a letter's head."""
    header, *body = rows
    if len(body) < 2 or (len(header) == 2 and all(len(row[0]) < 2 for row in rows)):  # the latter is a list
        return False
    columns = [[*filter(None, column)] for column in zip(*body, strict=True)]
    are_numbers = [*map(is_numeric, columns)]
    names = [] if has_values(header) else header[1:]
    second = [cell for cell, is_number in zip(body[0][1:], are_numbers[1:], strict=True) if is_number and cell]
    units = [row for row in body if not row[0] and sum(map(bool, map(_WORDS.search, row))) > 1]
    if (len(units) > 1 and units[0] is body[0]) or any(row[1:] == body[0][1:] for row in body[1:]):
        second = []  # units that change belong to the rows, and words that recur are values
    is_lower_case = 2 * sum(all(row) and row[0][0].islower() and " " not in row[0] for row in body) > len(body)
    half = len(header) // 2
    return (
        (len(header) > 2 and (not all(names) or len(set(names)) < len(names)))  # a nested or shifted header
        or (bool(second) and all(map(_WORDS.search, second)))  # a second header
        or (not body[0][0] and any(map(is_value, body[0])) and bool(columns[0]))  # a label in the middle of its rows
        or (
            half > 1 and are_numbers == [False, *[True] * (half - 1)] * 2 and not any(map(is_value, columns[half]))
        )  # two tables side by side
        or any(
            _is_rest_of(*pair, are_numbers)
            for pair in pairwise(rows)
            if not (has_ruled_rows or (is_lower_case and all(pair[1])))
        )
    )


def _is_rest_of(above: Sequence[str], row: Sequence[str], are_numbers: Sequence[bool]) -> bool:
    """Whether a row may be the rest of the one above it, whose cells are wrapped."""
    if any(cell and other and is_number for cell, other, is_number in zip(row, above, are_numbers, strict=True)):
        return False
    if not row[0]:
        return not any(map(NUMBER.fullmatch, row)) or not any(above[1:])
    runs_on = all(cell[:1].islower() and " " in other for cell, other in zip(row, above, strict=True))
    is_complete = all(row) and all(above) and not runs_on
    return not is_complete and (row[0][0].islower() or row[0][0] == "(") and not above[0][:1].islower()
