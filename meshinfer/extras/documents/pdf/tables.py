"""Arranges the cells of a table in columns and rows, so that empty cells stay empty. Pure."""

from __future__ import annotations

import re
from bisect import bisect_left, bisect_right, insort
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain, groupby, pairwise
from math import inf
from statistics import median_high

from meshinfer.extras.documents.pdf.doubts import NUMBER, has_values, is_numeric, is_value
from meshinfer.extras.documents.pdf.words import (
    HALF_LINE_EMS,
    UNORDERED,
    Row,
    Word,
    cells_of,
    gap_ems,
    has_overlap,
    pitch_ems,
    right_edge,
    split,
)

Span = tuple[float, float]
_Line = list[Row]
"""The cells on one baseline. Once they are placed, there is one for each column, which may be empty."""
_IsBorder = Callable[[Word, Word], bool]

_ALIGNED_POINTS = 1.0
"""Edges that are nearer count as aligned. Glyphs' boxes differ by up to this much."""
_WRAP_EMS = 1.8
"""Lines that are further apart are not one wrapped cell. A line spacing of 1.5 gives 1.73."""
_CLOSE_SHARE = 0.8
"""Lines that are nearer than this share of the usual distance may be one row. Raising it joins separate rows."""
_HEADER_LINES = 5
_NOTATION = re.compile(r"[;{}]$|^[^=]{1,30} = ")
"""The end of a statement, or an equation."""


def span_of(cell: Row) -> Span:
    return cell[0].left, right_edge(cell)


def overlapped(cell: Row, columns: Sequence[Span]) -> list[int]:
    left, right = span_of(cell)
    return [index for index, (begin, end) in enumerate(columns) if begin < right and left < end]


def is_flush(span: Span, other: Span, points: float = _ALIGNED_POINTS) -> bool:
    """Whether their left edges, their right edges or their centres are aligned."""
    left, right = span[0] - other[0], span[1] - other[1]
    return min(abs(left), abs(right), abs(left + right)) < points


@dataclass(frozen=True, slots=True)
class TableText:
    """A table as it was read. The first row is its header."""

    rows: Sequence[Sequence[str]]
    words: Sequence[Word]
    is_doubtful: bool = False
    borders: Sequence[float] = ()
    """If its cells are drawn: how far from the frame's left side each column begins."""

    def is_near(self, points: Sequence[tuple[float, float]]) -> bool:
        """Whether several points lie in the table or just above it, where rotated headers stand."""
        left, right, size = min(self.words).left, right_edge(self.words), self.words[0].size
        top, bottom = (edge(word.baseline for word in self.words) for edge in (min, max))
        return (
            len(self.rows) > 2
            and sum(left - 2 * size < x < right and top - 5 * size < y < bottom for x, y in points) > 1
        )

    def markdown(self) -> list[str]:
        header, *body = ("| " + " | ".join(text.replace("|", r"\|") for text in row) + " |" for row in self.rows)
        return [header, "|" + "---|" * len(self.rows[0]), *body]


@dataclass(frozen=True, slots=True)
class PageTable:
    columns: Sequence[Span]
    lines: Sequence[_Line]
    text: Callable[[Row], str]
    rules: Sequence[float] = ()
    """The heights of the rules across it, in order."""
    has_header: bool = True

    @classmethod
    def of(
        cls,
        lines: Sequence[_Line],
        earlier: Sequence[Span],
        is_loose: _IsBorder,
        text: Callable[[Row], str],
        *,
        is_sure: bool,
    ) -> PageTable | None:
        """Place the cells of these lines. None if only one line has several, and continues no table.

        Args:
            lines: the cells that wide gaps separate.
            earlier: the columns of the table before. After a page break, they may be all that tells debit from credit.
            is_loose: whether a gap is wider than a space.
            text: writes the words of a cell.
            is_sure: rules enclose the lines, so one line with several cells is enough.
        """
        has_several = sum(len(line) > 1 for line in lines) > 1
        lines = _split_at_corridors(lines, is_loose)
        if len(earlier) > 2 and all(_is_aligned(line, earlier) for line in lines):
            columns = earlier
        elif has_several or is_sure:
            columns = _with_headers_joined(_columns_of(lines), lines, text)
        else:
            return None
        return cls(columns, [_placed(line, columns, is_loose) for line in lines], text)

    def read(self) -> TableText:
        groups = self._with_labels_joined(self._with_descriptions_joined(_with_centred_joined(self._rows())))
        for at in range(self.has_header, len(groups) - 1):
            if self._is_section(groups[at]):
                groups[at] = [sorted(groups[at][0], key=len, reverse=True)]  # its name moves to the first column
        rows = [[" ".join(map(self.text, filter(None, cell))) for cell in zip(*lines, strict=True)] for lines in groups]
        is_doubtful = any(self._is_mixed(cell, line) for line in chain(*groups) for cell in line if cell)
        body = groups[self.has_header :]
        is_doubtful |= self._has_inner_header(body) or self._has_close_rows(body) or any(map(self._may_be_rows, body))
        return TableText(rows, [word for line in self.lines for word in chain(*line)], is_doubtful and len(rows) > 2)

    def has_rule(self) -> bool:
        return self._is_ruled(self.lines[0], self.lines[-1])

    def has_ruled_rows(self) -> bool:
        """Whether rules separate all rows."""
        return len(bands := self._bands()) > 2 and all(map(self._may_be_row, bands))

    def is_aligned(self) -> bool:
        """Whether the table has at least four lines and three columns, and the cells of each column are aligned."""
        columns = [[*map(span_of, filter(None, cells))] for cells in zip(*self.lines, strict=True)]
        are_flush = (len(column) > 1 and all(is_flush(*pair) for pair in pairwise(column)) for column in columns)
        return len(self.lines) > 3 and len(columns) > 2 and all(are_flush)

    def is_scattered(self) -> bool:
        """Whether the lines look like code, a formula or a diagram rather than a table."""
        lines = [line for line in self.lines if sum(map(bool, line)) > 1]
        columns = [[*map(span_of, filter(None, cells))] for cells in zip(*lines, strict=True)]
        flush = sum(is_flush(*pair) for column in columns for pair in pairwise(column))
        with_values = sum(has_values([*map(self.text, filter(None, line))]) for line in lines)
        with_signs = sum(bool(_NOTATION.search(self.text([*chain(*line)]))) for line in self.lines)
        is_unaligned = sum(map(all, lines)) < 2 and 4 * flush < sum(map(len, columns))
        pitches = [pitch_ems([*chain(*above)], [*chain(*line)]) for above, line in pairwise(self.lines)]
        is_stacked = 2 * sum(pitch < HALF_LINE_EMS for pitch in pitches) > len(pitches)  # as fractions and indexes are
        return with_values < 3 and (is_unaligned or is_stacked or 2 * with_signs > len(self.lines))

    def has_split_name(self) -> bool:
        """Whether the header of an empty column may be the end of the header to its left."""
        header, *body = self.lines
        return any(
            before and name and gap_ems(before[-1], name[0]) < 1.2 and not any(line[at] for line in body)
            for at, (before, name) in enumerate(pairwise(header), 1)
        )

    def _is_mixed(self, cell: Row, line: _Line) -> bool:
        """Whether a cell may hold parts of its neighbours."""
        apart = [(a.text, b.text) for a, b in pairwise(cell) if gap_ems(a, b) > 0.45 and a.text.rstrip()[-1:] != ":"]
        has_two_numbers = any(all(map(NUMBER.fullmatch, pair)) for pair in apart)
        is_label = cell is next(filter(None, line)) and not (apart or is_value(cell[-1].text.strip()))
        spans_columns = len(overlapped(cell, self.columns)) > 1 and any(line[1:]) and not is_label
        return has_two_numbers or spans_columns or has_overlap(cell) or len(cells_of(cell, 2)) > 1

    def _is_section(self, lines: Sequence[_Line]) -> bool:
        """Whether a row is only a name that is centred across the table, and is not set like the entries of its column."""
        cells = [(at, cell) for line in lines for at, cell in enumerate(line) if cell]
        if len(cells) > 1:
            return False
        ((at, cell),) = cells
        middles = [self.columns[first][0] + self.columns[-1][1] for first in (0, min(1, at))]  # with labels or without
        is_centred = any(abs(sum(span_of(cell)) - each) < 3 * cell[0].size for each in middles)
        if not (is_centred and self.text(cell)[0].isupper()):
            return False
        entries = [line[at] for line in self.lines[self.has_header :] if line[at] and sum(map(bool, line)) > 1]
        are_numbers = is_numeric([*map(self.text, entries)])
        return len(entries) > 1 and (are_numbers or not any(is_flush(span_of(cell), span_of(each)) for each in entries))

    def _bands(self) -> list[list[_Line]]:
        return [[*band] for _, band in groupby(self.lines, lambda line: bisect_left(self.rules, max(line)[0].baseline))]

    def _has_inner_header(self, rows: Sequence[Sequence[_Line]]) -> bool:
        """Whether rules set names off between two runs of rows, which may be two tables."""
        bands = self._bands()
        return len(rows) > len(bands) and any(
            len(band) <= 3 < min(sum(map(all, above)), sum(map(all, below)))
            and all(band[0][1:])
            and not any(NUMBER.fullmatch(self.text(cell)) for cell in band[0][1:])
            for above, band, below in zip(bands, bands[1:], bands[2:], strict=False)
        )

    def _has_close_rows(self, rows: Sequence[Sequence[_Line]]) -> bool:
        """Whether two rows may be one, or share a cell: they are nearer than the others, and no column has two numbers."""
        pairs = [(above[-1], row[0]) for above, row in pairwise(rows)]
        pitches = [pitch_ems([*chain(*above)], [*chain(*line)]) for above, line in pairs]
        least = _CLOSE_SHARE * median_high(pitches or [0])
        return any(
            pitch < least
            and not self._is_ruled(above, line)
            and all(self._has_one_number([*filter(None, cell)]) for cell in zip(*first, *second, strict=True))
            for pitch, (above, line), (first, second) in zip(pitches, pairs, pairwise(rows), strict=True)
        )

    def _may_be_rows(self, lines: Sequence[_Line]) -> bool:
        """Whether a row may be several that share their first cell: the other cells are lists of one length."""
        _, *cells = ([*filter(None, cell)] for cell in zip(*lines, strict=True))
        is_even = len(cells) > 1 and len({*map(len, cells)}) == 1 and len(cells[0]) > 1
        return is_even and not any(self.text(line)[0].islower() for line in chain(*cells))

    def _rows(self) -> Iterator[Sequence[_Line]]:
        """The lines of each row."""
        bands = self._bands()
        if self.has_ruled_rows():
            yield from bands
            return
        labelled = [*map(self._labelled, bands)]
        if any(labelled):
            for band, rows in zip(bands, labelled, strict=True):
                yield from rows or self._wrapped_rows(band)
            return
        yield from self._wrapped_rows(self.lines)

    def _wrapped_rows(self, band: Sequence[_Line]) -> Iterator[Sequence[_Line]]:
        """Group the lines of wrapped cells. The content stream finishes such a cell before it begins the next."""
        orders = [[word.order for word in chain(*line) if word.order < UNORDERED] for line in band]
        groups: list[list[_Line]] = []
        latest = -1
        for index, line in enumerate(band):
            is_interleaved = min(chain(*orders[index : index + 3]), default=UNORDERED) < latest
            overlaps = index and pitch_ems([*chain(*band[index - 1])], [*chain(*line)]) < HALF_LINE_EMS
            if not groups or not (is_interleaved or overlaps or self._continues(groups[-1], line)):
                groups.append([])
                latest = -1
            groups[-1].append(line)
            latest = max([latest, *orders[index]])
        for lines in groups:
            is_header = (
                self.has_header and lines[0] is self.lines[0] and len(lines) <= _HEADER_LINES and len(groups) > 2
            )
            yield from [lines] if len(lines) == 1 or self._is_one_row(lines, is_header) else ([line] for line in lines)

    def _labelled(self, lines: Sequence[_Line]) -> list[list[_Line]]:
        """The rows between two rules, if first cells are centred beside all of them. Each row gets those labels."""
        heights = [[line[at][0].baseline for line in lines if line[at]] for at in range(len(self.columns))]
        most = max(heights, key=len)
        is_label = [
            not own
            or (
                len(own) < len(most)
                and (own[-1] - own[0]) / max(1, len(own) - 1) < _WRAP_EMS * (size := max(lines[0])[0].size)
                and abs(own[0] + own[-1] - most[0] - most[-1]) < min(size, own[0] - most[0])
            )
            for own in heights
        ]
        count = is_label.index(False)
        rows = [[Row()] * count + line[count:] for line in lines if any(line[count:])]
        has_numbers = any(
            all(NUMBER.fullmatch(self.text(cell) if cell else "") for cell in own) for own in zip(*rows, strict=True)
        )
        labels = [line[:count] + [Row()] * (len(line) - count) for line in lines if any(line[:count])]
        if not (labels and has_numbers and all(row[count] and self.text(row[count])[0] not in "([" for row in rows)):
            return []
        return [[*labels, row] for row in rows]

    def _may_be_row(self, lines: Sequence[_Line]) -> bool:
        """Whether the lines between two rules have no sign of several rows."""
        cells = [[*filter(None, cell)] for cell in zip(*lines, strict=True)]
        is_heading = len(lines) > 1 and not any(lines[0][1:]) and not self._is_wrapped(cells[0], self.columns[0])
        has_one_entry = any(len(cell) == 1 for cell in cells) or all(
            map(self._is_prose, cells, self.columns, strict=True)
        )
        is_header = self.has_header and lines[0] is self.lines[0]
        has_rows = not is_header and any(map(self._begins_row, lines, lines[1:], strict=False))
        return not (is_heading or has_rows) and all(map(self._has_one_number, cells)) and has_one_entry

    def _begins_row(self, above: _Line, line: _Line) -> bool:
        """Whether a line starts a new row: it comes later in the content stream, and an inner cell is not wrapped text."""
        is_later = min(word.order for word in chain(*line)) > max(word.order for word in chain(*above))
        return is_later and any(
            cell and not (before and self.text(cell)[0].islower() and self._is_prose([before, cell], column))
            for before, cell, column in zip(above[1:-1], line[1:-1], self.columns[1:-1], strict=True)
        )

    def _is_prose(self, lines: Sequence[Row], column: Span) -> bool:
        """Whether a cell's lines follow each other closely, and most run on from a full one."""
        full = [self._is_wrapped(pair, column) and len(pair[0]) > 2 for pair in pairwise(lines)]
        return 2 * sum(full) >= len(full) and all(pitch_ems(*pair) < _WRAP_EMS for pair in pairwise(lines))

    def _continues(self, above: Sequence[_Line], line: _Line) -> bool:
        """Whether a line goes on with a row's first cell, its last, or all. The content stream does not show that."""
        if line[0] and not any(above[-1][1:]) and self.text(line[0])[0].islower():
            label = above[-1][0]
            is_name = len(above) == len(label) == 1 and self.text(label)[0].islower()
            is_section = len(overlapped(label, self.columns)) > 1
            return not (is_name or is_section) and self._is_wrapped([label, line[0]], self.columns[0])
        if all(line) and all(above[-1]) and all(self.text(cell)[0].islower() for cell in line):
            pairs = zip(above[-1], line, strict=True)
            is_named = bool(above[0][0]) and self.text(above[0][0])[0].isupper()
            return is_named and len(above[-1][0]) > 2 and all(map(self._is_wrapped, pairs, self.columns, strict=True))
        *others, last = line
        before = None if any(others) else next((each[-1] for each in reversed(above) if each[-1]), None)
        return before is not None and self._is_wrapped([before, last], self.columns[-1])

    def _with_descriptions_joined(self, rows: Sequence[Sequence[_Line]]) -> list[Sequence[_Line]]:
        """Join lines that have only a text to the row with amounts above, if the next row is further away."""
        found: list[Sequence[_Line]] = []
        starts = [at for at, row in enumerate(rows) if not at or row[0][0] or sum(map(any, zip(*row, strict=True))) > 1]
        for start, end in pairwise([*starts, len(rows)]):
            first, *rest = own = [*chain(*rows[start:end])]
            lines = [[*chain(*line)] for line in [*own, *chain(*rows[end : end + 1])]]
            pitches = [*map(pitch_ems, lines, lines[1:], strict=False), inf]
            at = next(at for at, cell in enumerate(own[-1]) if cell)
            is_one = (
                end > start + 1
                and all(line[at] and abs(line[at][0].left - own[-1][at][0].left) < _ALIGNED_POINTS for line in own)
                and max(pitches[: len(rest)]) < min(_WRAP_EMS, pitches[len(rest)] - 0.1)
                and not NUMBER.fullmatch(self.text(first[at]))
                and any(cell and NUMBER.fullmatch(self.text(cell)) for cell in first[at + 1 :])
            )
            found += [own] if is_one else rows[start:end]
        return found

    def _with_labels_joined(self, rows: Sequence[Sequence[_Line]]) -> list[Sequence[_Line]]:
        """Join a line that has only a label to the row beside it, if they are nearer than rows are."""
        pitches = [pitch_ems([*chain(*above[-1])], [*chain(*row[0])]) for above, row in pairwise(rows)]
        least = min(_WRAP_EMS, _CLOSE_SHARE * median_high(pitches or [0]))
        found = [rows[0]]
        for row, pitch, after in zip(rows[1:], pitches, [*pitches[1:], inf], strict=False):
            above, line = found[-1][-1], row[0]
            is_near = pitch < least and above[0] and line[0] and not self._is_ruled(above, line)
            is_end = is_near and not any(chain(*(each[1:] for each in row))) and pitch < _CLOSE_SHARE * after
            is_end = is_end and line[0][0].left > above[0][0].left - _ALIGNED_POINTS  # a heading stands further left
            is_start = (
                is_near and not any(chain(*(each[1:] for each in found[-1]))) and not self.text(above[0]).endswith(":")
            )
            if is_end or (is_start and self._is_wrapped([above[0], line[0]], self.columns[0])):
                found[-1] = [*found[-1], *row]
            else:
                found.append(row)
        return found

    def _is_ruled(self, above: _Line, line: _Line) -> bool:
        return any(max(above)[0].baseline < rule < max(line)[0].baseline for rule in self.rules)

    def _is_one_row(self, lines: Sequence[_Line], is_header: bool) -> bool:
        """Tell wrapped cells from a table that was written column by column, or a form whose entries come last."""
        cells = [[*filter(None, cell)] for cell in zip(*lines, strict=True)]
        wrapped = [cell for cell in cells if len(cell) > 1]
        if len(wrapped) == 1 and len(wrapped[0]) == 2 and len(lines) == 3:  # centred on the row's other cells
            return True
        if is_header or (len(wrapped) == 1 and len(wrapped[0]) <= _HEADER_LINES):  # these may have line breaks
            return all(map(self._has_one_number, cells))
        has_single_line = any(len(cell) == 1 for cell in cells) or len({*map(len, wrapped)}) > 1
        runs_on = any(self.text(line)[0].islower() for cell in wrapped for line in cell[1:])
        return (has_single_line or runs_on) and all(map(self._is_wrapped, cells, self.columns, strict=False))

    def _has_one_number(self, lines: Sequence[Row]) -> bool:
        return sum(bool(NUMBER.fullmatch(self.text(line))) for line in lines) < 2

    def _is_wrapped(self, lines: Sequence[Row], column: Span) -> bool:
        """Whether each line was too full for the next one's first word."""
        return self._has_one_number(lines) and all(
            right_edge(above) - above[0].left + line[0].right - line[0].left + line[0].size > column[1] - column[0]
            and pitch_ems(above, line) < _WRAP_EMS
            for above, line in pairwise(lines)
        )


def _with_centred_joined(rows: Iterator[Sequence[_Line]]) -> list[Sequence[_Line]]:
    """Join a line that has only values to the two lines of their label, above and below it."""
    found: list[Sequence[_Line]] = []
    for row in rows:
        found.append(row)
        match found[-3:]:
            case [[above], [line], [below]] if not (line[0] or any(above[1:]) or any(below[1:])):
                if pitch_ems(above[0], below[0]) < _WRAP_EMS:
                    found[-3:] = [[above, line, below]]
            case _:
                pass
    return found


def free_spans(spans: Sequence[Span]) -> Iterator[Span]:
    (_, edge), *others = sorted(spans)
    for left, right in others:
        if left > edge:
            yield edge, left
        edge = max(edge, right)


def _split_at_corridors(lines: Sequence[_Line], is_loose: _IsBorder) -> list[_Line]:
    """Split cells at loose gaps that no line of the table covers."""
    corridors = [*free_spans([span_of(piece) for cell in chain(*lines) for piece in split(cell, is_loose)])]

    def is_border(before: Word, after: Word) -> bool:
        return is_loose(before, after) and any(before.right <= a and b <= after.left for a, b in corridors)

    return [[part for cell in line for part in split(cell, is_border)] for line in lines]


def _columns_of(lines: Sequence[_Line]) -> list[Span]:
    """The extent of each column. Borders lie where no cell does, or between neighbours where few cells span them."""
    spans = [[*map(span_of, line)] for line in lines]
    lefts, rights = map(sorted, zip(*chain(*spans), strict=True))
    borders = [(a + b) / 2 for a, b in free_spans([*chain(*spans)])]

    def covering(x: float) -> int:
        return bisect_right(lefts, x) - bisect_right(rights, x)

    def has_border(left: float, right: float) -> bool:
        return bisect_left(borders, left) < bisect_left(borders, right)

    gaps = [(before[1], after[0]) for line in spans for before, after in pairwise(line)]
    gaps = sorted((gap for gap in gaps if not has_border(*gap)), key=lambda gap: gap[1] - gap[0])
    for left, right in gaps:
        if not has_border(left, right):
            x = min([left, *rights[bisect_left(rights, left) : bisect_left(rights, right)]], key=covering)
            if covering(x) <= max(2 * sum(a <= x < b and not has_border(a, b) for a, b in gaps), len(lines) / 4):
                insort(borders, x)
    columns: dict[int, Span] = {}
    for left, right in chain(*spans):
        if (at := bisect_left(borders, left)) == bisect_left(borders, right):
            begin, end = columns.get(at, (left, right))
            columns[at] = min(begin, left), max(end, right)
    return sorted(columns.values())


def _with_headers_joined(columns: list[Span], lines: Sequence[_Line], text: Callable[[Row], str]) -> list[Span]:
    """Join a header without values to the values beside it. A header may be centred over right-aligned numbers."""
    filled: list[list[int]] = [[] for _ in columns]
    with_numbers: set[int] = set()
    for index, line in enumerate(lines):
        for cell in line:
            filled[at := _column_for(cell, columns)].append(index)
            if index < _HEADER_LINES and NUMBER.fullmatch(text(cell)):
                with_numbers.add(at)
    headers = [at for at, own in enumerate(filled) if own and own[-1] < _HEADER_LINES and at not in with_numbers]

    def neighbours(at: int) -> list[int]:
        return [
            other
            for other in (at - 1, at + 1)
            if 0 <= other < len(columns)
            and min(filled[other], default=0) > filled[at][-1]
            and any(len(lines[index]) > 1 for index in filled[other])  # a blank form has only labels
        ]

    headers = [*filter(neighbours, headers)]
    # A column's text may be nearer to the next header than to its own, so a side that suits all headers wins.
    sides = [side for side in (-1, 1) if all(at + side in neighbours(at) for at in headers)]
    joined = dict(enumerate(columns))
    for at in headers:
        free = [other for other in neighbours(at) if other in joined and (len(sides) != 1 or other == at + sides[0])]
        if free and at in joined:
            other = min(free, key=lambda other: abs(sum(columns[other]) - sum(columns[at])))
            joined[at] = min(columns[at][0], columns[other][0]), max(columns[at][1], joined.pop(other)[1])
    return [*joined.values()]


def _is_aligned(line: _Line, columns: Sequence[Span]) -> bool:
    """Whether each cell is in a column of its own, at its left edge, its right edge or its centre."""
    found = [overlapped(cell, columns) for cell in line]
    if any(len(each) != 1 for each in found) or len({each[0] for each in found}) < len(found):
        return False
    return all(is_flush(span_of(cell), columns[at]) for cell, (at,) in zip(line, found, strict=True))


def _placed(line: _Line, columns: Sequence[Span], is_loose: _IsBorder) -> _Line:
    """The words of each column. A cell that spans several is split where another seems to begin."""

    def is_border(before: Word, after: Word) -> bool:
        are_numbers = all(NUMBER.fullmatch(word.text.strip()) for word in (before, after))
        return (
            is_loose(before, after)
            or any(abs(after.left - left) < _ALIGNED_POINTS for left, _ in columns)
            or (are_numbers and _column_for([before], columns) != _column_for([after], columns))
        )

    placed: _Line = [[] for _ in columns]
    for cell in line:
        pieces = split(cell, is_border) if len(overlapped(cell, columns)) > 1 else [cell]
        is_heading = len(line) == 1 and len(split(cell, is_loose)) == 1 and 2 * len(pieces) < len(columns)
        for piece in [cell] if is_heading else pieces:
            placed[_column_for(piece, columns)] += piece
    return placed


def _column_for(cell: Row, columns: Sequence[Span]) -> int:
    """The first column that the cell overlaps by more than a little, or else the nearest."""
    left, right = span_of(cell)
    overlaps = [min(right, end) - max(left, begin) for begin, end in columns]
    least = min(max(overlaps), max(overlaps) / 3)
    return next(index for index, overlap in enumerate(overlaps) if overlap >= least)
