"""Reads a table whose cells are drawn. Pure.

The rules of a frame cut it into bands and columns. Where a rule is missing, neighbours are one merged cell, unless
their text stands apart. A band is one row, unless it has several lines of values.
"""

from __future__ import annotations

from bisect import bisect
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import chain, combinations, groupby, pairwise, product

from meshinfer.extras.documents.pdf.doubts import NUMBER, is_value, looks_misread, with_header_joined
from meshinfer.extras.documents.pdf.frames import SNAP_POINTS, Stretch, TableFrame
from meshinfer.extras.documents.pdf.tables import PageTable, TableText
from meshinfer.extras.documents.pdf.words import (
    CELL_GAP_EMS,
    Row,
    Word,
    cells_of,
    gap_ems,
    has_overlap,
    rows_of,
)

_MOST_PLACES = 20_000
"""A frame with more bands times columns is graph paper. Each takes about 5 µs."""
_HEADER_BANDS = 4


@dataclass(frozen=True, slots=True)
class _Cell:
    bands: range
    columns: range
    lines: Sequence[Row]

    @property
    def words(self) -> list[Word]:
        return [*chain(*self.lines)]


def grids_in(
    frame: TableFrame, words: Sequence[Word], text: Callable[[Row], str], earlier: Sequence[float]
) -> Iterator[TableText]:
    """The tables that the rules of `frame` make of its `words`. Titles and notes in the frame are left out.

    `earlier` are the `borders` of the table before. If it goes on here, its columns stay, also those that are now empty.
    """
    if len(frame.xs) < 3 or len(frame.ys) < 2 or len(frame.xs) * len(frame.ys) > _MOST_PLACES:
        return
    # Upright rules that begin within the header leave room for the names of groups above them.
    top, bottom = frame.ys[0] + 2 * SNAP_POINTS, frame.ys[1] - 2 * SNAP_POINTS
    starts = [rule.start for rule in frame.uprights if top < rule.start < bottom]
    frame = replace(frame, ys=sorted([*frame.ys, *sorted(starts)[:1]]))
    cells = [part for cell in _cells(frame, words) for part in _parts(cell, frame, text)]
    bands = range(len(frame.ys) - 1)
    divided = {band for band, rule in product(bands, frame.uprights) if _divides(rule, band, frame)}
    by_band: dict[int, list[_Cell]] = defaultdict(list)
    for cell in cells:
        for band in cell.bands:
            by_band[band].append(cell)
    divided |= {band for band in bands if len(by_band[band]) > 1}
    # One line across the table heads a section of it. A paragraph or an empty band stands between two tables.
    for is_table, run in groupby(bands, lambda at: at in divided or [len(c.lines) for c in by_band[at]] in ([1], [2])):
        inner = [band for band in run if band in divided and by_band[band]]
        own = [cell for cell in cells if inner and inner[0] <= cell.bands[0] <= inner[-1]]
        if is_table and own and (table := _Grid(frame, own, text, earlier).table()):
            yield table


def _divides(rule: Stretch, band: int, frame: TableFrame) -> bool:
    return rule.start < (frame.ys[band] + frame.ys[band + 1]) / 2 < rule.end and frame.xs[1] <= rule.at <= frame.xs[-2]


def _drawn(rules: Sequence[Stretch], borders: Sequence[float], others: Sequence[float]) -> set[tuple[int, int]]:
    """The index of each rule's border, with each band or column along which it runs."""
    middles = [(a + b) / 2 for a, b in pairwise(others)]
    return {
        (bisect(borders, rule.at) - 1, at)
        for rule in rules
        for at in range(bisect(middles, rule.start), bisect(middles, rule.end))
    }


def _cells(frame: TableFrame, words: Sequence[Word]) -> Iterator[_Cell]:
    """The rectangles without a rule inside that hold text."""
    xs, ys = frame.xs, frame.ys
    lefts, tops = _drawn(frame.uprights, xs, ys), _drawn(frame.levels, ys, xs)
    placed: dict[tuple[int, int], list[Word]] = defaultdict(list)
    for word in words:
        placed[bisect(ys, word.centre[1]) - 1, bisect(xs, word.centre[0]) - 1].append(word)
    runs: list[set[range]] = []
    for band in range(len(ys) - 1):
        starts = [at for at in range(len(xs) - 1) if not at or (at, band) in lefts]
        runs.append({range(*pair) for pair in pairwise([*starts, len(xs) - 1])})
    for band, own in enumerate(runs):
        for columns in sorted(own, key=min):
            end = band + 1
            while end < len(runs) and columns in runs[end] and not any((end, at) in tops for at in columns):
                runs[end].remove(columns)
                end += 1
            if inside := [word for place in product(range(band, end), columns) for word in placed.get(place, ())]:
                yield _Cell(range(band, end), columns, rows_of(inside))


def _parts(cell: _Cell, frame: TableFrame, text: Callable[[Row], str]) -> Iterator[_Cell]:
    """Divide a cell that only lacks its rules: its text has wide gaps at the borders, or an entry in each band."""
    if len(cell.columns) > 1:
        pieces = [piece for line in cell.lines for piece in cells_of(line)]
        crossed = {at for piece in pieces for at in _columns_under(piece, frame)[1:]}
        starts = [at for at in cell.columns if at not in crossed or at == cell.columns[0]]
        if len(pieces) > len(cell.lines) and len(starts) > 1:
            for start, end in pairwise([*starts, cell.columns.stop]):
                if own := [word for word in cell.words if frame.xs[start] <= word.centre[0] < frame.xs[end]]:
                    yield from _by_band(_Cell(cell.bands, range(start, end), rows_of(own)), frame, text)
            return
    yield from _by_band(cell, frame, text)


def _by_band(cell: _Cell, frame: TableFrame, text: Callable[[Row], str]) -> list[_Cell]:
    groups = [(at, [*lines]) for at, lines in groupby(cell.lines, lambda line: bisect(frame.ys, line[0].centre[1]) - 1)]
    is_crossed = any(abs(line[0].centre[1] - y) < 0.3 * line[0].size for line in cell.lines for y in frame.ys)
    is_list = len(groups) > 1 and cell.bands[0] > 0 and not any(text(lines[0])[0].islower() for _, lines in groups[1:])
    if is_list and not is_crossed and 2 * len(groups) > len(cell.bands):
        return [_Cell(range(at, at + 1), cell.columns, lines) for at, lines in groups]
    return [cell]


def _columns_under(words: Row, frame: TableFrame) -> range:
    margin = 0.25 * words[0].size
    first, last = (bisect(frame.xs, x) - 1 for x in (words[0].left + margin, words[-1].right - margin))
    return range(first, max(first, last) + 1)


class _Grid:
    def __init__(
        self, frame: TableFrame, cells: Sequence[_Cell], text: Callable[[Row], str], earlier: Sequence[float]
    ) -> None:
        self._frame, self._cells, self._text = frame, cells, text
        self._columns, self._bands = _needed([c.columns for c in cells]), _needed([c.bands for c in cells])
        self._borders = [x - frame.xs[0] for x in frame.xs[:-1]]
        kept = [bisect(self._borders, x + 1) - 1 for x in earlier]
        self._goes_on = set(self._columns) <= set(kept) and all(
            abs(self._borders[at] - x) < 1 for at, x in zip(kept, earlier, strict=True)
        )
        if self._goes_on:
            self._columns = kept

    def table(self) -> TableText | None:
        """None if the rules do not show the columns, or belong to a chart or a form."""
        bands: dict[int, dict[int, _Cell]] = {band: {} for band in self._bands}
        for cell in self._cells:
            for band, column in product(cell.bands, cell.columns):
                if band in bands and column in self._columns:
                    bands[band][column] = cell
        rows = [*bands.values()]
        full = [row for row in rows if len({*map(id, row.values())}) > 1]
        is_blank_form = len(rows) > 2 and [self._columns[0] in row for row in rows] == [False, *[True] * len(rows[1:])]
        with_gaps = [cell for cell in self._cells if self._has_columns(cell)]
        merged = sum(len(self._spanned(cell)) > 1 for row in full[1:] for cell in row.values())
        if (
            not (full or is_blank_form)
            or 4 * len(self._cells) < len(rows) * len(self._columns)
            or 2 * merged > sum(map(len, full))
            or sum(len(cell.lines) for cell in with_gaps) > len(rows) / 2
        ):
            return None
        depth = self._header_depth(rows)
        has_lists = any(_even_lines(row) > 2 for row in rows[depth:])
        found, is_doubtful = [self._header(rows[:depth])] if depth else [], bool(with_gaps)
        for band, row in [*bands.items()][depth:]:
            if inner := self._rows_within(row, is_alone=len(rows) <= 3, is_list=has_lists and _even_lines(row) > 1):
                table = inner.read()
                is_doubtful |= table.is_doubtful or looks_misread(with_header_joined([*found[:1], *table.rows]))
                # One value beside several lines may belong to all of them.
                is_doubtful |= len(rows) > 3 and any(map(self._is_one_number, [*row.values()][1:]))
                labels = [
                    self._body_text(row[at], band, at) if at in row and self._is_tall(row[at]) else ""
                    for at in self._columns
                ]
                found += ([a or b for a, b in zip(labels, each, strict=True)] for each in table.rows)
            else:
                found.append([self._body_text(row.get(column), band, column) for column in self._columns])
                is_doubtful |= self._may_be_rows(row) or self._may_share_label(row)
        words = [word for cell in self._cells for word in cell.words]
        is_doubtful |= any(map(self._overflows, self._cells))
        # Word leaves the names of bookmarks in cells, too small to see.
        is_doubtful |= any(word.size < 0.2 * cell.lines[-1][-1].size for cell in self._cells for word in cell.words)
        # A first band with lists of numbers is no header.
        lists = [cell for cell in rows[0].values() if sum(is_value(self._text(line)) for line in cell.lines) > 2]
        is_doubtful |= depth > 0 and len(lists) > 1
        # Repeated names belong to groups that are named outside the frame.
        names = [name for name, _ in groupby(found[0]) if name[:1].isalpha()]
        is_doubtful |= len(names) >= 2 * len(set(names)) > 0
        borders = [self._borders[at] for at in self._columns]
        return (
            TableText(with_header_joined(found), words, is_doubtful, borders)
            if len(found) > 1 or self._goes_on
            else None
        )

    def _is_tall(self, cell: _Cell) -> bool:
        return sum(band in cell.bands for band in self._bands) > 1

    def _is_one_number(self, cell: _Cell) -> bool:
        return len(cell.lines) == 1 and bool(NUMBER.fullmatch(self._whole(cell)))

    def _spanned(self, cell: _Cell) -> list[int]:
        return [column for column in self._columns if column in cell.columns]

    def _whole(self, cell: _Cell) -> str:
        return " ".join(map(self._text, cell.lines))

    def _header_depth(self, rows: Sequence[dict[int, _Cell]]) -> int:
        """The number of bands in the header. A name above several columns has their own names below it."""
        if self._rows_within(rows[0], is_alone=len(rows) == 1):
            return 0
        depth = 1
        while depth < min(_HEADER_BANDS, len(rows) - 1):
            above, below = rows[depth - 1], rows[depth]
            is_divided = any(
                cell is above.get(b) and below.get(a) is not below.get(b) and a in below and b in below
                for a, b in pairwise(self._columns)
                if (cell := above.get(a))
            )
            first = self._columns[0]
            has_label = first in below and below[first] is not above.get(first)
            has_values = any(NUMBER.fullmatch(self._whole(cell)) for cell in below.values())
            is_shared = any(cell is below.get(column) for column, cell in above.items())
            if not (is_divided or is_shared) or (has_label and has_values and first in above):
                break
            depth += 1
        return depth

    def _header(self, rows: Sequence[dict[int, _Cell]]) -> list[str]:
        """Each column's name, after the names of the groups above it."""
        names = ({id(row[at]): row[at] for row in rows if at in row}.values() for at in self._columns)
        return [" ".join(map(self._whole, cells)) for cells in names]

    def _body_text(self, cell: _Cell | None, band: int, column: int) -> str:
        """A merged cell's text appears in its first column. A label is repeated in each row, but an amount is not."""
        if not cell:
            return ""
        spanned = self._spanned(cell)
        under = [at for at in spanned if at in _columns_under(cell.lines[0], self._frame)]
        if not NUMBER.fullmatch(whole := self._whole(cell)):
            return whole * (column == spanned[0])
        is_repeated = column != self._columns[0] and any(at in cell.bands for at in self._bands if at < band)
        return whole * (column == (under if len(under) == 1 else spanned)[0] and not is_repeated)

    def _rows_within(self, row: dict[int, _Cell], *, is_alone: bool, is_list: bool = False) -> PageTable | None:
        """The lines of a band, if it holds several rows.

        `is_alone`: few rules run across the table. `is_list`: each line of the band is a row.
        """
        cells = [cell for cell in _distinct(row) if not self._is_tall(cell)]
        if len(cells) < 2:
            return None
        values = [sum(bool(NUMBER.fullmatch(self._text(line))) for line in cell.lines) for cell in cells]
        # Several rows may share their first cell. Another one then names each of them.
        names = {len(cell.lines) for count, cell in zip(values, cells, strict=True) if not count}
        names |= {count for count in values[1:] if values.count(count) > 2}  # so many lists are no wrapped cells
        if any(map(self._has_remarks, cells[1:])):
            names.clear()
            has_labels = any(self._text(line)[0].isupper() for line in cells[0].lines[1:])  # of negative amounts
            if not (is_alone or has_labels) and all(
                self._has_remarks(cell) or len(cell.lines) == 1 for cell in cells[1:]
            ):
                return None
        has_values = any(
            count > 1 and (2 * count > len(cell.lines) if len(cells[0].lines) > 1 else count in names)
            for count, cell in zip(values[1:], cells[1:], strict=True)
        )
        has_values |= values[0] > 1 and {len(cell.lines) for cell in cells} == {values[0]}
        is_header = (
            min(cell.bands[0] for cell in row.values()) <= self._bands[0] and not is_alone and len(cells[0].lines) < 5
        )
        if is_header or not (has_values or is_list or (is_alone and self._may_be_rows(row))):
            return None
        homes = {word: self._spanned(cell)[0] for cell in cells for word in cell.words}
        lines = [[[word for word in line if homes[word] == at] for at in self._columns] for line in rows_of(homes)]
        xs = self._frame.xs
        return PageTable([(xs[at], xs[at + 1]) for at in self._columns], lines, self._text)

    def _may_be_rows(self, row: dict[int, _Cell]) -> bool:
        """Whether the first cell and another have several entries, and not one wrapped text."""
        first, *others = (1 if self._has_remarks(cell) else self._entries(cell) for cell in _distinct(row))
        lines = [cell.lines for cell in row.values()]
        are_even = len({*map(len, lines)}) == 1 and not any(self._text(each)[0].islower() for each in chain(*lines))
        return (first > 1 and any(count > 1 for count in others)) or (are_even and len(lines) > 1 and len(lines[0]) > 2)

    def _may_share_label(self, row: dict[int, _Cell]) -> bool:
        """Whether a band may hold several rows with one label: two other cells list equally many entries, or interleave."""
        _, *cells = _distinct(row)
        cells = [cell for cell in cells if len(cell.lines) > 1 and not self._has_remarks(cell)]
        return any(
            len(a.lines) == self._entries(a) == self._entries(b) == len(b.lines)
            or (
                a.lines[0][0].order < b.lines[0][0].order < a.lines[1][0].order
                and (self._entries(a) > 1 or len(a.words) == len(a.lines))
            )
            for a, b in combinations(cells, 2)
        )

    def _has_remarks(self, cell: _Cell) -> bool:
        """Whether the lines below a cell's first are remarks on it, such as its error or its value in another unit."""
        return len(cell.lines) > 1 and all(
            self._text(line)[0] in "([±" or self._text(above)[-1] == "," for above, line in pairwise(cell.lines)
        )

    def _entries(self, cell: _Cell) -> int:
        """The number of lines that begin although the line above had room for their first word."""
        width = self._frame.xs[cell.columns.stop] - self._frame.xs[cell.columns.start]
        return 1 + sum(
            above[-1].right - above[0].left + line[0].right - line[0].left
            < width - (4 if self._text(line)[0].islower() else 1.5) * line[0].size
            for above, line in pairwise(cell.lines)
        )

    def _has_columns(self, cell: _Cell) -> bool:
        """Whether a cell has values that stand apart, in columns without rules."""
        for pieces in map(cells_of, cell.lines):
            texts = [text for text in map(self._text, pieces) if any(map(str.isalnum, text))]
            is_wide = any(gap_ems(a[-1], b[0]) > 3 * CELL_GAP_EMS for a, b in pairwise(pieces))
            is_justified = len(cell.lines) > 1 and all(len(piece) == 1 for piece in pieces)
            numbers = sum(bool(NUMBER.fullmatch(text)) for text in texts)
            if len(texts) > 1 and (numbers > 1 or (is_wide and (not is_justified or _has_corridor(cell)))):
                return True
        return False

    def _overflows(self, cell: _Cell) -> bool:
        """Whether a word runs over a rule, as a long text does that a spreadsheet has clipped."""
        left, right = self._frame.xs[cell.columns.start], self._frame.xs[cell.columns.stop]
        return any(max(left - word.left, word.right - right) > 0.5 * word.size for word in cell.words) or any(
            map(has_overlap, cell.lines)
        )


def _distinct(row: dict[int, _Cell]) -> list[_Cell]:
    """The cells of a band. A cell that spans several columns appears once."""
    return [*{id(cell): cell for cell in row.values()}.values()]


def _even_lines(row: dict[int, _Cell]) -> int:
    """A band's line count, if it has three or more cells of equal length that are written line by line. Otherwise 0."""
    lines = [cell.lines for cell in row.values()]
    if len(lines) < 3 or len({*map(len, lines)}) > 1:
        return 0
    orders = [[word.order for word in chain(*line)] for line in zip(*lines, strict=True)]
    return len(orders) * all(max(above) < min(line) for above, line in pairwise(orders))


def _has_corridor(cell: _Cell) -> bool:
    return len(cells_of(sorted(cell.words))) > 1


def _needed(spans: Sequence[range]) -> list[int]:
    """The fewest bands or columns that give each cell a place. The others are padding, or belong to a double rule."""
    found: list[int] = []
    for span in sorted(spans, key=lambda span: span.stop):
        if not found or found[-1] < span.start:
            found.append(span[-1])
    return found
