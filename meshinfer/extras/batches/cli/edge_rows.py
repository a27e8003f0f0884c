"""Finds the rows of a table that are no data: units below the header, and totals. Pure.

A row is known to be totals if its label says so and its numbers add up. A longer label, which could be a name,
also needs an empty cell. A last row with fewer signs is a doubt, also if notes without numbers follow it.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import islice

from meshinfer.base.errors import BadInput
from meshinfer.extras.batches.cli.tables import NumberedRow
from meshinfer.extras.batches.cli.template import plain_name

_NUMBER = re.compile(r"\W{0,4}\d[\d\s.,']{0,30}\W{0,4}")
"""A number, perhaps with a sign, a currency's symbol or a percent sign."""
_TOTAL = re.compile(
    r"\b(grand |sub-?)?(totals?|totale|totaal|totalt|sum|(zwischen)?summe|summa|suma|somme|gesamt(summe|ergebnis)?"
    r"|ergebnis|razem|celkem|toplam|итого|всего|合計|合计|总计|総計|합계)\b:?"
)
_LABEL_WORDS = 3
"""The longest label of totals, such as `Total North America`. If it is raised, sentences count too."""
_MISSING = re.compile(r"n/?a|nan|null|none|unknown|[-–—?.]+|#.*", re.IGNORECASE)
"""What stands in the place of a missing number, including a spreadsheet's errors."""
_UNIT_CHARACTERS = 12
"""Maximum length of a unit, such as `[kWh/year]`. If it is raised, remarks such as `not measured yet` count too."""
_COMPARED_ROWS = 5
"""Number of rows below a unit that must all hold a number. Raising it misses more units, because data has gaps."""

_Amounts = dict[tuple[int, str], float]
"""The numbers of a row, or their sums, for each column and each decimal mark with which they can be read."""


def units_row(rows: Iterator[NumberedRow], name: str) -> dict[int, BadInput]:
    """The doubt about the first row, under its number, if it has words where the next rows have numbers."""
    first = [*islice(rows, 1 + _COMPARED_ROWS)]
    if len(first) < 3:
        return {}
    (number, cells), *below = first
    filled = {column: cell.strip() for column, cell in enumerate(cells) if cell.strip()}
    filled = {column: cell for column, cell in filled.items() if not _MISSING.fullmatch(cell)} or filled
    above_numbers = sum(all(_NUMBER.fullmatch(row[column]) for _, row in below) for column in filled)
    are_units = 2 * above_numbers >= len(filled) > 0 and max(map(len, filled.values())) <= _UNIT_CHARACTERS
    if any(map(_NUMBER.fullmatch, filled.values())) or not (are_units or above_numbers > 1):
        return {}
    return _doubt(number, name, "units or a second header")


def totals_rows(rows: Iterator[NumberedRow], name: str) -> tuple[list[int], dict[int, BadInput]]:
    """The numbers of the rows that are totals or subtotals, and the doubts about the last rows by their numbers."""
    found, count, doubts = list[int](), 0, dict[int, BadInput]()
    whole: _Amounts = defaultdict(float)
    section: _Amounts = defaultdict(float)
    above: Sequence[str] = ()
    for number, cells in rows:
        label, amounts = plain_name(next(filter(str.strip, cells), "")), _amounts(cells)
        adds_up = count > 1 and any(
            value and abs(value - sums[key]) < 0.011 for key, value in amounts.items() for sums in (whole, section)
        )
        is_labelled = len(label.split()) <= _LABEL_WORDS and bool(_TOTAL.search(label))
        has_gap = any(before.strip() and not cell.strip() for before, cell in zip(above, cells, strict=False))
        is_exact = bool(_TOTAL.fullmatch(label))
        if amounts or not whole:  # otherwise the row may be a note below the totals
            doubts.clear()
        if adds_up and (is_exact or (is_labelled and has_gap)):
            found.append(number)
            section.clear()
            continue
        if count > 1 and len(cells) > 1 and (is_exact or adds_up + is_labelled + has_gap > 1):
            doubts |= _doubt(number, name, "totals")
        count, above = count + 1, cells
        for key, value in amounts.items():
            whole[key] += value
            section[key] += value
    return found, doubts


def _doubt(number: int, name: str, kind: str) -> dict[int, BadInput]:
    what = f"row {number} of {name} looks like {kind}, and would be sent as data"
    return {number: BadInput(what, do=f"leave it out with --skip-row {number}")}


def _amounts(cells: Sequence[str]) -> _Amounts:
    amounts: _Amounts = {}
    for column, cell in enumerate(cells):
        for mark in ".," if _NUMBER.fullmatch(cell) else "":
            with suppress(ValueError):
                value = float(re.sub(rf"[^\d{mark}]", "", cell).replace(",", "."))
                amounts[column, mark] = -value if any(sign in cell for sign in "-−(") else value
    return amounts
