"""Finds the header among the first rows of a table, and says if the choice is doubtful. Pure.

The header is the first row that has the most of the prompt's placeholders, unless that row looks like a title.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence
from statistics import median_low

from meshinfer.base.errors import BadInput
from meshinfer.extras.batches.cli.tables import TableLayout, is_filled
from meshinfer.extras.batches.cli.template import plain_name

SAMPLE_ROWS = 500
"""Number of rows at the start of a table from which its layout is guessed."""
_TITLE_ROWS = 20
"""Number of rows that are searched for the header. With more, a data cell could match a placeholder by chance."""
_NUMBER = re.compile(r"[-+]?[\d.,]+")

_Rows = Sequence[Sequence[str]]


def named_in(cells: Sequence[str], wanted: Collection[str]) -> int:
    """Count the placeholder names in `wanted` that match one of the cells."""
    return len(_names(cells).intersection(wanted))


def header_index(rows: _Rows, wanted: Collection[str], layout: TableLayout) -> int:
    """The index of the header among `rows`, which include blank ones."""
    if layout.header_row:
        return layout.header_row - 1
    best, *others = _candidates(rows, wanted) or [0]
    for other in others if layout.skips_titles else ():
        above, below = _names(rows[best]), _names(rows[other])
        is_apart = not is_filled(rows[other - 1])
        # A title has few distinct values, or repeats one, because a merged cell's text appears in each of its columns.
        is_title = 2 * len(above) <= len(below) or len(above) < sum(map(bool, rows[best]))
        if len(above) < len(below) and not any(map(_NUMBER.fullmatch, below)):
            is_named = bool(above.intersection(wanted))
            best = other if (is_named and (is_apart or is_title)) or (is_apart and len(above) == 1) else best
    return best


def header_doubts(rows: _Rows, wanted: Collection[str], layout: TableLayout, name: str) -> list[BadInput]:
    """The doubt about a guessed header row, if any. Raises BadInput if the row that the user chose is empty."""
    index = header_index(rows, wanted, layout)
    if layout.header_row and not any(map(is_filled, rows[index : index + 1])):
        raise BadInput(f"row {layout.header_row} of {name} is empty", do="check --header-row")
    if layout.header_row or not any(map(is_filled, rows)):
        return []
    header, chosen = rows[index], f"row {index + 1} of {name} is taken for the header"
    if not named_in(header, wanted):
        do = f"confirm that with --header-row {index + 1}, or add --no-header if it is data"
        return [BadInput(f"{chosen}, but the prompt names none of its cells", do=do)]
    below = [_names(cells) for cells in rows[index + 1 :] if is_filled(cells)]
    width = len(_names(header)) + (not header[0].strip())  # R and pandas give their first column no name
    rivals = [each for each in _candidates(rows, wanted) if each != index]
    # Below the header, a row with a number is data that has such a word by chance.
    if rivals := [each for each in rivals if each < index or not any(map(_NUMBER.fullmatch, rows[each]))]:
        doubt = f"row {rivals[0] + 1} also has the prompt's names"
    elif below and _may_be_title(width, below):
        doubt = "it names few of the columns, and may be a title"
    elif index and len(_names(rows[index - 1])) >= max(width, 2):
        doubt = "the row above it is as full"
    else:
        return []
    return [BadInput(f"{chosen}, but {doubt}", do="name the header's row with --header-row")]


def title_notes(rows: _Rows, index: int, name: str) -> list[str]:
    """A note about the rows above the header at `index`, if there are any."""
    above = sum(map(is_filled, rows[: max(index, 0)]))
    unsent = "row above it is" if above == 1 else f"{above} rows above it are"
    return [f"The header of {name} is in row {index + 1}, so the {unsent} not sent."] if above else []


def _may_be_title(width: int, below: Sequence[set[str]]) -> bool:
    """Whether a row may be a title: it fills at most half of the columns, or fewer than a likely header below it."""
    first, *others = (any(map(_NUMBER.fullmatch, each)) for each in below)
    is_above_header = width < len(below[0]) and not first and bool(others) and all(others)
    return is_above_header or 2 * width <= median_low(map(len, below))


def _candidates(rows: _Rows, wanted: Collection[str]) -> list[int]:
    """The indexes of those rows, among the first `_TITLE_ROWS` filled ones, that match the most placeholders."""
    filled = [index for index, cells in enumerate(rows) if is_filled(cells)][:_TITLE_ROWS]
    counts = {index: named_in(rows[index], wanted) for index in filled}
    return [index for index, count in counts.items() if count == max(counts.values())]


def _names(cells: Sequence[str]) -> set[str]:
    return {plain_name(cell) for cell in cells} - {""}
