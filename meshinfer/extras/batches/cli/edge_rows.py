"""Finds the rows of a table that are no data: units, further headers, totals and footnotes. Pure.

A row is known to be totals if its label says so and its numbers add up. A longer label, which could be a name,
also needs an empty cell. A last row with fewer signs is a doubt, also if notes without numbers follow it.

Any row is a doubt if it is nearly empty or follows a blank row, unless that is the table's habit.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Container, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import accumulate, islice

from meshinfer.base.errors import BadInput
from meshinfer.base.units import format_list
from meshinfer.extras.batches.cli.jsonl_table import JsonLinesTable
from meshinfer.extras.batches.cli.tables import NumberedRow, RowTable
from meshinfer.extras.batches.cli.template import plain_name

_NUMBER = re.compile(r"\W{0,4}\d[\d\s.,']{0,30}\W{0,4}")
"""A number, perhaps with a sign, a currency's symbol or a percent sign."""
_FIGURE = re.compile(r"\W{0,4}\d[\W\dT]*")
"""A number, a date or a time."""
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
_MOST_HEADERS = 3
"""Number of rows that can go on with the header. Survey tools write two. Raising it suspects more rows of data."""
_MOST_NOTES = 30
"""Number of rows that a doubt lists. More rows of one shape are the table's habit."""
_HABIT_SHARE = 0.15
"""If one row and this share of all have a shape, that is a habit too. Raising it stops more tables with missing values."""
_NOTE = re.compile(
    r"[*†‡§©¹²³⁴-⁹※]+|[(\[]\w[)\]](?!\S)|(?!w/)\w[)/](?!\S)|copyright\b|(foot)?notes?$|sources?$"
    r"|page \d+ of \d+$|\(\d+ rows?( affected)?\)$"
    r"|((data )?sources?|(foot)?notes?|legend|champ|lecture|n\.?b\.?|quellen?|anmerkung(en)?|hinweis|stand|fuentes?|notas?|fonte|bron"
    r"|источник|примечание|注|出典|资料来源)( \d)? ?[:：]|(last updated|data as of|(generated|exported) (on|by|at))\b",
    re.IGNORECASE,
)
"""The beginning of a footnote."""

_Amounts = dict[tuple[int, str], float]
"""The numbers of a row, or their sums, for each column and each decimal mark with which they can be read."""


def suspects_in(table: RowTable) -> tuple[list[int], dict[int, str]]:
    """The numbers of the rows that are totals, and what other rows look like, by their numbers."""
    totals, last = _totals_rows(table.rows())
    headers = [*_header_rows(table.rows(), table.columns), *_later_headers(table.rows(), table.columns)]
    # A JSON record with few keys is still a record.
    notes = [] if isinstance(table, JsonLinesTable) else _odd_rows(table, {*totals})
    kinds = {"notes or the start of another table": notes, "totals": last, "units or a second header": headers}
    return totals, {number: kind for kind, numbers in kinds.items() for number in numbers}


def doubts_about(suspects: Mapping[int, str], name: str) -> Iterator[BadInput]:
    """One doubt for each kind of row among `suspects`."""
    for kind in dict.fromkeys(suspects.values()):
        numbers = [str(number) for number, own in suspects.items() if own == kind]
        listed = format_list([*numbers[:_MOST_NOTES], *["others"] * (len(numbers) > _MOST_NOTES)])
        rows, look, them = ("rows", "look", "them") if len(numbers) > 1 else ("row", "looks", "it")
        options = " ".join(f"--skip-row {number}" for number in numbers[:_MOST_NOTES])
        what = f"{rows} {listed} of {name} {look} like {kind}, and would be sent as data"
        yield BadInput(what, do=f"leave {them} out with {options}")


def _header_rows(rows: Iterator[NumberedRow], columns: Sequence[str]) -> list[int]:
    """The first rows, if they go on with the header."""
    first = [*islice(rows, _MOST_HEADERS + _COMPARED_ROWS)]
    for count in range(1, min(_MOST_HEADERS, len(first) - 2) + 1):
        above, below = first[:count], [cells for _, cells in first[count : count + _COMPARED_ROWS]]
        # Rows that share a text are data without values.
        texts = [(at, cell) for _, cells in above for at, cell in enumerate(cells) if at and cell.strip()]
        if len({*texts}) < len(texts):
            break
        if all(_has_units(cells, below) or _divides(cells, columns, below) for _, cells in above):
            return [number for number, _ in above]
    return []


def _has_units(cells: Sequence[str], below: Sequence[Sequence[str]]) -> bool:
    """Whether a row has words where the next rows have numbers."""
    filled = {column: cell.strip() for column, cell in enumerate(cells) if cell.strip()}
    filled = {column: cell for column, cell in filled.items() if not _MISSING.fullmatch(cell)} or filled
    above_numbers = sum(all(_NUMBER.fullmatch(row[column]) for row in below) for column in filled)
    are_units = 2 * above_numbers >= len(filled) > 0 and max(map(len, filled.values())) <= _UNIT_CHARACTERS
    ids = {row[0] for row in below if row[0].isdigit()}
    names_ids = len(ids) == _COMPARED_ROWS and len(filled) == len(cells) > 1 and not any(map(str.isdigit, cells[0]))
    return not any(map(_NUMBER.fullmatch, filled.values())) and (are_units or above_numbers > 1 or names_ids)


def _divides(cells: Sequence[str], columns: Sequence[str], below: Sequence[Sequence[str]]) -> bool:
    """Whether a row names the columns below a merged name, and has nothing of its own below a plain name."""
    names, own = [*map(plain_name, columns)], [*map(plain_name, cells)]
    merged = [at for at in range(1, len(names)) if names[at] in ("", names[at - 1]) and any(row[at] for row in below)]
    is_named = any(names) and bool(merged) and all(own[at] not in ("", own[at - 1]) for at in merged)
    return is_named and any(own[at] in ("", name) and all(row[at] for row in below) for at, name in enumerate(names))


def _later_headers(rows: Iterator[NumberedRow], columns: Sequence[str]) -> Iterator[int]:
    """The rows that repeat the header, as in joined files, or that begin another table after a blank row."""
    names = [name.strip().casefold() for name in columns]
    numeric = {*range(len(names))}
    previous = gaps = 0
    is_apart = False
    for count, (number, cells) in enumerate(rows):
        own = [cell.strip().casefold() for cell in cells]
        filled = [at for at, cell in enumerate(own) if cell]
        gaps += (has_gap := bool(count) and number > previous + 1)
        previous, is_apart = number, is_apart or (has_gap and 2 * gaps <= count)
        if len(filled) < 2:  # a title may stand between the blank row and the header
            continue
        words = {at for at in numeric.intersection(filled) if not (own[at][-1].isdigit() or _NUMBER.fullmatch(own[at]))}
        words = {at for at in words if not _MISSING.fullmatch(own[at])}
        is_repeated = sum(own[at] == names[at] for at in filled) > max(1, len(filled) / 2)
        if (is_repeated or (is_apart and words)) and not any(
            _NUMBER.fullmatch(own[at]) and own[at] != names[at] for at in filled
        ):
            yield number
        else:
            numeric -= words
        is_apart = False


def _odd_rows(table: RowTable, totals: Container[int]) -> list[int]:
    """The rows whose shape differs from the table's habit."""
    count, usual, longest, numeric = _usual_shape(table)
    apart, marked, short, empty = list[int](), list[int](), list[int](), list[int]()
    run: list[int] | None = None
    previous = gaps = 0
    for number, cells in table.rows():
        texts = _texts(cells)
        at, text = next(iter(texts.items()), (0, ""))
        is_marked = bool(_NOTE.match(text))
        is_short = len(texts) < usual and len(texts) <= max(1 + is_marked, min(2, usual // 3))
        # In a single column, a blank row is a missing value. After subtotals, it ends a group.
        has_gap = 0 < previous < number - 1 and (is_short or is_marked or (usual > 1 and previous not in totals))
        previous, gaps = number, gaps + has_gap
        if has_gap:
            run = apart
        elif not is_short:
            run = None
        elif run is None and (is_marked or len(text) > 2 * longest[at] + _UNIT_CHARACTERS):
            run = marked
        if run is not None:  # notes come in runs
            run.append(number)
        elif is_short:
            short.append(number)
            is_record = any(column in numeric and _FIGURE.fullmatch(cell) for column, cell in texts.items())
            empty += [number] * (usual - len(texts) > 1 and not is_record)
    most = min(_MOST_NOTES, 1 + _HABIT_SHARE * count)
    found = apart * (gaps <= most) + (marked + empty) * (len(short) <= most)
    return sorted(found)


def _usual_shape(table: RowTable) -> tuple[int, int, Counter[int], set[int]]:
    """The number of rows, their usual number of texts, each column's longest text beside others, and the columns of figures."""
    widths, longest, numbers = Counter[int](), Counter[int](), Counter[int]()
    for _, cells in table.rows():
        widths[len(texts := _texts(cells))] += 1
        for at, text in texts.items() if len(texts) > 1 else ():
            longest[at] = max(longest[at], len(text))
            numbers[at] += 1 if _FIGURE.fullmatch(text) else -1
    # A third of the rows is enough, because a short table may have more notes than rows.
    reached = accumulate(widths[width] for width in sorted(widths, reverse=True))
    usual = next(
        (w for w, rows in zip(sorted(widths, reverse=True), reached, strict=True) if 3 * rows >= widths.total()), 0
    )
    return widths.total(), usual, longest, {at for at, surplus in numbers.items() if surplus > 0}


def _texts(cells: Sequence[str]) -> dict[int, str]:
    """A row's filled cells by their columns. A merged cell counts once, although its text is in each of its columns."""
    texts = {at: cell.strip() for at, cell in enumerate(cells) if cell.strip()}
    is_merged = len({*texts.values()}) == 1 and len(texts) > 1 and len(cells[min(texts)]) > _UNIT_CHARACTERS // 2
    return dict(islice(texts.items(), 1)) if is_merged else texts


def _totals_rows(rows: Iterator[NumberedRow]) -> tuple[list[int], list[int]]:
    """The numbers of the rows that are totals or subtotals, and those of the last rows that may be."""
    found, count, doubts = list[int](), 0, list[int]()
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
            doubts.append(number)
        count, above = count + 1, cells
        for key, value in amounts.items():
            whole[key] += value
            section[key] += value
    return found, doubts


def _amounts(cells: Sequence[str]) -> _Amounts:
    amounts: _Amounts = {}
    for column, cell in enumerate(cells):
        for mark in ".," if _NUMBER.fullmatch(cell) else "":
            with suppress(ValueError):
                value = float(re.sub(rf"[^\d{mark}]", "", cell).replace(",", "."))
                amounts[column, mark] = -value if any(sign in cell for sign in "-−(") else value
    return amounts
