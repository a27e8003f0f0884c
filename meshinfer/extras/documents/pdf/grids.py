"""Reads a table whose cells are drawn. Pure.

The rules of a frame cut it into bands and columns. Where a rule is missing, neighbours are one merged cell, unless
their text stands apart. A band is one row, or several plain ones. If it may be either, the table is left to `layout.py`.
"""

from __future__ import annotations

from bisect import bisect
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import chain, combinations, groupby, pairwise, product

from meshinfer.extras.documents.marks import merged
from meshinfer.extras.documents.pdf.frames import SNAP_POINTS, Stretch, TableFrame
from meshinfer.extras.documents.pdf.spaced import is_caption
from meshinfer.extras.documents.pdf.tables import NUMBER, Line, TableText, are_rows, is_numeric, is_value
from meshinfer.extras.documents.pdf.words import CELL_GAP_EMS, Row, Word, cells_of, gap_ems, has_overlap, rows_of

_MOST_PLACES = 20_000
"""A frame with more bands times columns is graph paper. Each takes about 5 µs."""
_HEADER_BANDS = 4
_NAME_WORDS = 8
"""A longer text above a column of words is no name."""


@dataclass(frozen=True, slots=True)
class _Cell:
    bands: range
    columns: range
    lines: Sequence[Row]

    @property
    def words(self) -> list[Word]:
        return [*chain(*self.lines)]


_Band = dict[int, _Cell]
"""The cells between two level rules, by their columns."""


def grids_in(
    frame: TableFrame, words: Sequence[Word], text: Callable[[Row], str], earlier: TableText | None
) -> Iterator[TableText | list[Word]]:
    """The tables that the rules of `frame` make of its `words`, or only the words of a doubtful one.

    Titles and notes in the frame are left out. `earlier` is the last table of the previous page. If it goes on here, its
    columns stay, also those that are now empty.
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
    divided |= {band for band in bands if len(by_band[band]) > 1 and not is_caption(by_band[band][0].lines[0])}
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
        self, frame: TableFrame, cells: Sequence[_Cell], text: Callable[[Row], str], earlier: TableText | None
    ) -> None:
        self._frame, self._cells, self._text = frame, cells, text
        self._columns, self._bands = _needed([c.columns for c in cells]), _needed([c.bands for c in cells])
        self._borders = [x - frame.xs[0] for x in frame.xs]
        self._earlier_header = earlier.rows[0] if earlier else ()
        lefts = [left for left, _ in earlier.columns] if earlier else []
        kept = [bisect(self._borders, x + 1) - 1 for x in lefts]
        self._goes_on = set(self._columns) <= set(kept) and all(
            abs(self._borders[at] - x) < 1 for at, x in zip(kept, lefts, strict=True)
        )
        if self._goes_on:
            self._columns = kept

    def table(self) -> TableText | list[Word] | None:
        """Only the words if the cells are doubtful. None if the rules show no columns, or belong to a chart or a form."""
        bands: dict[int, _Band] = {band: {} for band in self._bands}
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
        if len(rows) == 1 and not self._goes_on and max(len(cell.lines) for cell in self._cells) < 3:
            return None
        words = [word for cell in self._cells for word in cell.words]
        # Word leaves the names of bookmarks in cells, too small to see.
        has_hidden = any(word.size < 0.2 * cell.lines[-1][-1].size for cell in self._cells for word in cell.words)
        if with_gaps or has_hidden or any(map(self._overflows, self._cells)) or not (found := self._rows(bands)):
            return words
        return TableText(found, words, [(self._borders[at], self._borders[at + 1]) for at in self._columns])

    def _rows(self, bands: Mapping[int, _Band]) -> list[list[str]] | None:
        """The header and the rows. None if they are doubtful."""
        rows = [*bands.values()]
        depth = self._header_depth(rows)
        body: list[list[str]] = []
        for band, row in [*bands.items()][depth:]:
            texts = [self._body_text(row.get(column), band, column) for column in self._columns]
            spans = any(len(self._spanned(cell)) > 1 for cell in row.values() if cell is not row.get(self._columns[0]))
            if spans and not any(_divides(rule, band, self._frame) for rule in self._frame.uprights):
                return None  # in a band without rules, close neighbours look like one merged cell
            if not self._may_be_several(row):
                body.append(texts)
            elif lines := self._plain_lines(row):
                body += ([self._text(cell) if cell else "" for cell in line] for line in lines)
            else:
                return None
        if not depth:  # a tall cell may be the text beside a drawing
            is_plain = len(body) > 1 and not any(map(self._is_tall, rows[0].values()))
            return [[""] * len(self._columns), *body] if is_plain or self._goes_on else None
        header = self._header(rows[:depth])
        # Repeated names belong to groups that are named outside the frame.
        names = [name for name, _ in groupby(header) if name[:1].isalpha()]
        has_lists = any(sum(is_value(self._text(line)) for line in cell.lines) > 1 for cell in rows[0].values())
        if len(names) >= 2 * len(set(names)) > 0 or has_lists or not (body or self._goes_on):
            return None
        if depth > 1 and self._header([rows[depth - 1]]) in body:  # the header's last band may be a row
            return None
        if len(body) > 1 and _may_be_rest(body[0], body[1:]):  # below a header that each page repeats
            return None
        if depth == 1 and not _names_numbers(header, body):
            if _may_be_rest(header, body):
                return None
            is_row = (len(header) == 2 and all(header)) or any(len(name.split()) > _NAME_WORDS for name in header)
            if header != self._earlier_header and (self._goes_on or is_row):
                return [[""] * len(header), header, *body]
        return [header, *body]

    def _is_tall(self, cell: _Cell) -> bool:
        return sum(band in cell.bands for band in self._bands) > 1

    def _spanned(self, cell: _Cell) -> list[int]:
        return [column for column in self._columns if column in cell.columns]

    def _whole(self, cell: _Cell) -> str:
        return " ".join(map(self._text, cell.lines))

    def _header_depth(self, rows: Sequence[_Band]) -> int:
        """The number of bands in the header. A name above several columns has their own names below it."""
        depth = 1
        while depth < min(_HEADER_BANDS, len(rows) - 1):
            above, below = rows[depth - 1], rows[depth]
            is_divided = any(
                cell is above.get(b) and below.get(a) is not below.get(b) and a in below and b in below
                for a, b in pairwise(self._columns)
                if (cell := above.get(a))
            )
            left = self._columns[0]
            has_label = left in below and below[left] is not above.get(left)
            has_numbers = any(NUMBER.fullmatch(self._whole(cell)) for cell in below.values())
            is_shared = any(cell is below.get(column) for column, cell in above.items())
            if not (is_divided or (is_shared and not has_numbers)) or (has_label and has_numbers and left in above):
                break
            depth += 1
        first, *others = names = self._header(rows[:1])
        is_row = first.endswith(":") or (any(map(is_value, names)) and bool(first or not all(others)))
        return 0 if is_row and depth == 1 else depth

    def _header(self, rows: Sequence[_Band]) -> list[str]:
        """Each column's name, after the names of the groups above it."""
        names = ({id(row[at]): row[at] for row in rows if at in row}.values() for at in self._columns)
        return [" ".join(map(self._whole, cells)) for cells in names]

    def _body_text(self, cell: _Cell | None, band: int, column: int) -> str:
        """A merged label is repeated in each row. Other merged text stands in its first place, and is marked in the rest."""
        if not cell:
            return ""
        spanned, whole = self._spanned(cell), self._whole(cell)
        under = [at for at in spanned if at in _columns_under(cell.lines[0], self._frame)]
        if spanned[0] == self._columns[0] and not (is_value(whole) and len(spanned) > 1):
            return whole * (column == spanned[0])
        is_below = any(at in cell.bands for at in self._bands if at < band)
        if NUMBER.fullmatch(whole) and under in (spanned[:1], spanned[-1:]):
            spanned = under  # a total below its column
        is_repeated = column != spanned[0] or (is_below and bool(NUMBER.fullmatch(whole)))
        mark = merged(whole) if len(whole.split()) < 4 else "[merged]"
        return (mark if is_repeated else whole) * (column in spanned)

    def _may_be_several(self, row: _Band) -> bool:
        """Whether a band may hold several rows."""
        first, *others = _distinct(row)
        lists = [cell for cell in others if sum(bool(NUMBER.fullmatch(self._text(line))) for line in cell.lines) > 1]
        has_lists = any(len(first.lines) > 1 or not self._has_remarks(cell) for cell in lists)
        return has_lists or self._may_be_rows(row) or self._may_share_label(row)

    def _plain_lines(self, row: _Band) -> list[Line]:
        """The lines of a band, if each is plainly a row. Two may be a wrapped label with values on each line."""
        cells = _distinct(row)
        if any(self._is_tall(cell) or len(self._spanned(cell)) > 1 for cell in cells):
            return []
        homes = {word: self._spanned(cell)[0] for cell in cells for word in cell.words}
        lines: list[Line] = [[[w for w in line if homes[w] == at] for at in self._columns] for line in rows_of(homes)]
        return lines if len(lines) > 2 and are_rows(lines, (), self._text) else []

    def _may_be_rows(self, row: _Band) -> bool:
        """Whether a drawn row may hold several rows without rules between them, rather than wrapped cells."""
        first, *others = (1 if self._has_remarks(cell) else self._entries(cell) for cell in _distinct(row))
        lines = [cell.lines for cell in row.values()]
        are_even = len({*map(len, lines)}) == 1 and not any(self._text(each)[0].islower() for each in chain(*lines))
        return (first > 1 and any(count > 1 for count in others)) or (are_even and len(lines) > 1 and len(lines[0]) > 2)

    def _may_share_label(self, row: _Band) -> bool:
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
            if len(texts) > 1 and (
                numbers > 1 or (is_wide and (not is_justified or len(cells_of(sorted(cell.words))) > 1))
            ):
                return True
        return False

    def _overflows(self, cell: _Cell) -> bool:
        """Whether a word runs over a rule, as a long text does that a spreadsheet has clipped."""
        left, right = self._frame.xs[cell.columns.start], self._frame.xs[cell.columns.stop]
        return any(max(left - word.left, word.right - right) > 0.5 * word.size for word in cell.words) or any(
            map(has_overlap, cell.lines)
        )


def _distinct(row: _Band) -> list[_Cell]:
    """The cells of a band. A cell that spans several columns appears once."""
    return [*{id(cell): cell for cell in row.values()}.values()]


def _names_numbers(header: Sequence[str], body: Sequence[Sequence[str]]) -> bool:
    """Whether a row has a word above a column of numbers, as only a header has."""
    return any(name and is_numeric(column) for name, column in zip(header, zip(*body, strict=True), strict=False))


def _may_be_rest(row: Sequence[str], below: Sequence[Sequence[str]]) -> bool:
    """Whether a table's first row may be the end of one that began on the previous page."""
    if any(map(is_value, row)) or _names_numbers(row, below):
        return False
    columns = [*zip(row, zip(*below, strict=True), strict=False)]
    runs_on = any(cell[:1].islower() and not any(each[:1].islower() for each in column) for cell, column in columns)
    is_prose = any(len(cell.split()) > 3 and (cell[0].islower() or cell[-1] == ".") for cell in row)
    has_gaps = any(not cell and all(column) for cell, column in columns[1:])
    lacks_label = not row[0] and any(any(each[1:]) and each[0] for each in below)
    return (runs_on and (is_prose or not all(row))) or (lacks_label and (is_prose or has_gaps or len(row) == 2))


def _needed(spans: Sequence[range]) -> list[int]:
    """The fewest bands or columns that give each cell a place. The others are padding, or belong to a double rule."""
    found: list[int] = []
    for span in sorted(spans, key=lambda span: span.stop):
        if not found or found[-1] < span.start:
            found.append(span[-1])
    return found
