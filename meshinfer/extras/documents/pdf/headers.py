"""Reads the header of a table that has rules above and below it, but none between its columns. Pure.

The columns come from the body. A name belongs to each column along the short rule below it, or to the group above
which it is centred.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from itertools import chain, takewhile
from math import inf

from meshinfer.extras.documents.pdf.frames import Stretch
from meshinfer.extras.documents.pdf.tables import PageTable, Span, TableText, is_flush, overlapped, span_of
from meshinfer.extras.documents.pdf.words import Row, Word, split


def with_header(
    body: PageTable,
    lines: Sequence[list[Row]],
    levels: Sequence[Stretch],
    uprights: Sequence[Stretch],
    is_loose: Callable[[Word, Word], bool],
    *,
    is_ruled: bool,
) -> TableText | None:
    """The table below the header's `lines`. None if a name has no column, or a column has two names side by side.

    Unless a rule sets the header off, its first line must name every column of values.
    """
    columns, names = body.columns, [list[Row]() for _ in body.columns]
    inner = [rule for rule in levels if lines[0][0][0].baseline < rule.at < lines[-1][0][0].baseline]
    walls = [rule for rule in uprights if rule.start < lines[-1][0][0].centre[1] < rule.end]
    is_doubtful, lone = False, dict[int, Row]()
    for index, line in enumerate(lines):
        taken: set[int] = set()
        walls = walls if line is not lines[-1] else []
        groups = [_walled(cell, line, walls, columns) or _group(cell, line, inner, columns) for cell in line]
        if not any(groups):
            below = [*chain(*lines[index + 1 :])]
            skipped = int(_columns_for(line[0], columns) == [0])
            # Names above the first of those below them head single columns.
            single = max(skipped, sum(cell[-1].right < min(below, default=cell)[0].left for cell in line))
            if below and (found := _repeating_groups(line[single:], lines[-1], body)):
                groups = groups[:single] + found
            elif found := _centred_groups(line[skipped:], below, columns):
                groups = groups[:skipped] + found
        for cell, group in zip(line, groups, strict=True):
            for piece in [cell] if group else _pieces(cell, columns, is_loose):
                own = group or _columns_for(piece, columns)
                if taken.intersection(own):
                    return None
                taken.update(own)
                is_doubtful |= len(own) > 1 and not group
                for above in filter(None, map(lone.get, own)):  # it may name a group, unless it is set as this line is
                    is_doubtful |= len(own) > 1 or not is_flush(span_of(above), span_of(piece), 0.6 * piece[0].size)
                lone |= dict.fromkeys(own, [] if group else piece)
                for at in own:
                    names[at].append(piece)
        if not (is_ruled or all(names[1:])):
            return None
    table = body.read()
    header = [" ".join(map(body.text, pieces)) for pieces in names]
    words = [*chain(*chain(*lines)), *table.words]
    return replace(table, rows=[header, *table.rows], words=words, is_doubtful=table.is_doubtful or is_doubtful)


def _middle(span: Span) -> float:
    return (span[0] + span[1]) / 2


def _group(cell: Row, line: Sequence[Row], rules: Sequence[Stretch], columns: Sequence[Span]) -> list[int]:
    """The columns along the nearest rule below a cell. Several names on one rule must share it evenly."""
    below = (rule for rule in rules if rule.at > cell[0].baseline and rule.start < _middle(span_of(cell)) < rule.end)
    if not (rule := min(below, default=None)):
        return []
    along = [at for at, column in enumerate(columns) if rule.start < _middle(column) < rule.end]
    names = [each for each in line if rule.start < _middle(span_of(each)) < rule.end]
    along = along[len(along) % len(names) == 1 and along[0] == 0 :]  # the rows' labels belong to no group
    width, rest = divmod(len(along), len(names))
    group = along[names.index(cell) * width :][:width]
    if rest or not group or not set(overlapped(cell, columns)) <= set(group):
        return []
    spans = (columns[group[0]][0], columns[group[-1]][1]), (rule.start, rule.end)
    own, size = span_of(cell), cell[0].size
    slack = 3 * size if rule.at < cell[0].baseline + 1.2 * size else 1  # another name may stand in between
    return group * any(is_flush(own, span, slack) or abs(_middle(own) - _middle(span)) < size / 2 for span in spans)


def _walled(cell: Row, line: Sequence[Row], walls: Sequence[Stretch], columns: Sequence[Span]) -> list[int]:
    """The columns between the upright rules beside a lone name, if it is centred or more rules begin below it."""
    xs = [rule.at for rule in walls if rule.start < cell[0].centre[1]]
    wall = max([-inf, *(x for x in xs if x < cell[0].left)])
    left = max(columns[0][1], wall)
    right = min([inf, *(x for x in xs if x > cell[0].left)])
    is_alone = [each for each in line if left < each[0].left < right] == [cell]
    has_inner = any(left < rule.at < min(right, columns[-1][0]) for rule in walls)
    is_centred = abs(_middle((wall, right)) - _middle(span_of(cell))) < cell[0].size / 2
    is_group = has_inner or (is_centred and any(len(overlapped(each, columns)) != 1 for each in line))
    return [at for at, column in enumerate(columns) if is_alone and is_group and left < _middle(column) < right]


def _repeating_groups(line: Sequence[Row], below: Sequence[Row], body: PageTable) -> list[list[int]]:
    """The columns of each name, if the same names stand `below` each, and it is centred on them or begins with them."""
    names = {at: cell for cell in below for at in _columns_for(cell, body.columns)}

    def fits(cell: Row, group: Sequence[int]) -> bool:
        left, right = names[group[0]][0].left, names[group[-1]][-1].right
        return abs(cell[0].left - left) < 1 or abs(_middle(span_of(cell)) - _middle((left, right))) < 2 * cell[0].size

    if not 1 < (count := len(line)) == len({*map(body.text, line)}):
        return []
    for width in range(len(names) // count, 1, -1):
        for first in names:
            groups = [[*range(at, at + width)] for at in range(first, first + width * count, width)]
            if names.keys() >= {*chain(*groups)} and all(map(fits, line, groups, strict=True)):
                run, *others = {tuple(body.text(names[at]) for at in group) for group in groups}
                if not others and len(set(run)) > 1:
                    return groups
    return []


def _centred_groups(line: Sequence[Row], below: Sequence[Row], columns: Sequence[Span]) -> list[list[int]]:
    """The columns of names that are centred above adjacent groups. They must fit in only one way."""
    spans: dict[int, Span] = {}
    for cell in below:
        if len(own := _columns_for(cell, columns)) == 1:
            edges = *span_of(cell), *spans.get(own[0], columns[own[0]])
            spans[own[0]] = min(edges), max(edges)
    if not spans or all(len(overlapped(cell, [*spans.values()])) == 1 for cell in line):
        return []
    if len(line) == 1 and any(abs(line[0][0].left - left) < 1 for left, _ in spans.values()):
        return []  # it is left-aligned, so its length says nothing
    found = [groups for last in spans if (groups := _groups_up_to(last, line, spans))]
    # Evenly spaced columns fit in several ways. Groups usually have the same width.
    found = [groups for groups in found if len(found) == 1 or len({*map(len, groups)}) == 1]
    return found[0] if len(found) == 1 else []


def _groups_up_to(last: int, line: Sequence[Row], spans: Mapping[int, Span]) -> list[list[int]]:
    """The groups, if the last one ends with that column. The rows' labels belong to none."""
    groups: list[list[int]] = []
    for cell in reversed(line):
        run = takewhile(spans.__contains__, range(last, 0 if last else -1, -1))
        shifts = {at: abs(_middle((spans[at][0], spans[last][1])) - _middle(span_of(cell))) for at in run}
        if min(shifts.values(), default=inf) > cell[0].size:
            return []
        first = min(shifts, key=shifts.__getitem__)
        groups.insert(0, [*range(first, last + 1)])
        last = first - 1
    return groups


def _pieces(cell: Row, columns: Sequence[Span], is_loose: Callable[[Word, Word], bool]) -> list[Row]:
    """A cell's names, if narrow columns have brought several close together."""

    def is_edge(before: Word, after: Word) -> bool:
        return any(min(abs(before.right - right), abs(after.left - left)) < 0.5 for left, right in columns)

    if len(under := overlapped(cell, columns)) > 1:
        for pieces in (split(cell, is_loose), [[word] for word in cell], split(cell, is_edge)):
            if [_columns_for(piece, columns) for piece in pieces] == [[at] for at in under]:
                return pieces
    return [cell]


def _columns_for(cell: Row, columns: Sequence[Span]) -> list[int]:
    """The columns that a name mostly covers, or else the nearest. It may be centred over right-aligned numbers."""
    left, right = span_of(cell)
    overlaps = [min(right, end) - max(left, begin) for begin, end in columns]
    best = max(overlaps)
    return [at for at, overlap in enumerate(overlaps) if overlap >= min(best, best / 2)]
