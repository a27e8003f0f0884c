"""Writes rows as text that keeps their positions, as `pdftotext -layout` does. Pure.

One monotonic scale converts the edges of all cells to character columns. It is proportional, and is stretched where a
text needs more room. So a cell that is left of another on the page is left of it in the text, whatever their rows.
"""

from __future__ import annotations

from bisect import bisect
from collections.abc import Callable, Sequence
from itertools import chain

from meshinfer.extras.documents.pdf.words import Row, Span, lower_quartile, span_of

_GAP_CHARACTERS = 2
_MOST_CHARACTERS = 240
"""The width of the scale before it is stretched. It bounds the spaces that tiny text takes."""
_ALIGNED_POINTS = 0.5


def laid_out(rows: Sequence[Sequence[Row]], text: Callable[[Row], str]) -> list[str]:
    """A line for each row of cells."""
    cells = [[(span_of(cell), text(cell)) for cell in row] for row in rows]
    columns = _scale(cells)
    lefts, rights = (sorted(edges) for edges in zip(*(span for span, _ in chain(*cells)), strict=True))
    lines: list[str] = []
    for row in cells:
        line = ""
        for (left, right), own in row:
            slack = max(0, columns[right] - columns[left] - len(own))
            at_left, at_right = _count_near(lefts, left), _count_near(rights, right)
            share = 1 if at_right > at_left else 0 if at_left > 1 or left == lefts[0] else 0.5
            line = (line + " " * _GAP_CHARACTERS * bool(line)).ljust(round(columns[left] + share * slack)) + own
        lines.append(line)
    return lines


def _count_near(edges: Sequence[float], edge: float) -> int:
    return bisect(edges, edge + _ALIGNED_POINTS) - bisect(edges, edge - _ALIGNED_POINTS)


def _scale(rows: Sequence[Sequence[tuple[Span, str]]]) -> dict[float, float]:
    """The character column of each edge."""
    # For each edge: earlier edges, and the number of characters that must lie in between.
    needs: dict[float, list[tuple[float, int]]] = {edge: [] for span, _ in chain(*rows) for edge in span}
    for row in rows:
        for at, ((left, right), own) in enumerate(row):
            needs[right].append((left, len(own)))
            needs[left] += [(row[at - 1][0][1], _GAP_CHARACTERS)] if at else []
    edges = sorted(needs)
    narrow = lower_quartile([(right - left) / len(own) for (left, right), own in chain(*rows) if len(own) > 1])
    points = max(narrow or 5.0, (edges[-1] - edges[0]) / _MOST_CHARACTERS)
    columns: dict[float, float] = {}
    start, column = edges[0], 0.0
    for edge in edges:
        least = max((columns[other] + count for other, count in needs[edge] if other in columns), default=0)
        # Edges that are nearly equal share a column, so that rounding does not shift aligned cells.
        if edge - start > _ALIGNED_POINTS:
            start, column = edge, column + (edge - start) / points
        columns[edge] = column = max(column, least)
    return columns
