"""Joins a page's rules into frames. A frame is a set of level and upright rules that touch each other. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import compress
from typing import NamedTuple

import numpy as np

from meshinfer.extras.documents.pdf.words import Word

Rules = Sequence[Sequence[float]]
"""x and y of both ends of each line, in the coordinates of `Word`."""

SNAP_POINTS = 3.0
"""Rules that are nearer are one, such as a double line, and smaller gaps are closed. Raising it joins narrow rows."""
_MOST_RULES = 1000
"""A page with more rules in one direction is a map. Joining them takes quadratic time."""


class Stretch(NamedTuple):
    """A level or upright rule, in the coordinates of `Word`."""

    at: float
    start: float
    end: float


@dataclass(frozen=True, slots=True)
class TableFrame:
    levels: Sequence[Stretch]
    uprights: Sequence[Stretch]
    xs: Sequence[float]
    """The borders of its columns. Like `ys`, they include the sides that have no rule."""
    ys: Sequence[float]

    def holds(self, word: Word) -> bool:
        x, y = word.centre
        return self.ys[0] < y < self.ys[-1] and self.xs[0] < x < self.xs[-1]


def stretches_of(rules: Iterable[Sequence[float]]) -> tuple[list[Stretch], list[Stretch]]:
    """The level and the upright ones among `rules`, which have x and y of both ends. Pieces of a line are joined."""
    levels, uprights = list[Stretch](), list[Stretch]()
    for x, y, other_x, other_y in rules:
        if abs(y - other_y) < min(1, abs(x - other_x)):
            levels.append(Stretch(y, *sorted((x, other_x))))
        elif abs(x - other_x) < 1:
            uprights.append(Stretch(x, *sorted((y, other_y))))
    return _joined(levels), _joined(uprights)


def _joined(pieces: Sequence[Stretch]) -> list[Stretch]:
    snapped: list[Stretch] = []
    for piece in sorted(pieces):
        is_near = snapped and piece.at - snapped[-1].at < SNAP_POINTS
        snapped.append(piece._replace(at=snapped[-1].at) if is_near else piece)
    found: list[Stretch] = []
    for piece in sorted(snapped):
        if found and found[-1].at == piece.at and piece.start < found[-1].end + SNAP_POINTS:
            found[-1] = found[-1]._replace(end=max(found[-1].end, piece.end))
        else:
            found.append(piece)
    return [each for each in found if each.end - each.start > 2 * SNAP_POINTS]


def frames_of(levels: Sequence[Stretch], uprights: Sequence[Stretch]) -> list[TableFrame]:
    """The frames, smallest first, so that a table comes before the frame around it."""
    if not (0 < len(levels) <= _MOST_RULES and 0 < len(uprights) <= _MOST_RULES):
        return []
    found = [
        TableFrame(across, down, _borders(down, across), _borders(across, down))
        for across, down in _sets(levels, uprights)
    ]
    return sorted(found, key=lambda frame: (frame.xs[-1] - frame.xs[0]) * (frame.ys[-1] - frame.ys[0]))


def _sets(levels: Sequence[Stretch], uprights: Sequence[Stretch]) -> Iterator[tuple[list[Stretch], list[Stretch]]]:
    (y, left, right), (x, top, bottom) = np.array(levels).T[:, :, None], np.array(uprights).T[:, None, :]
    touches = np.maximum(np.maximum(left - x, x - right), np.maximum(top - y, y - bottom)) <= SNAP_POINTS
    is_left = touches.any(axis=1)
    while is_left.any():
        across = np.arange(len(levels)) == is_left.argmax()
        while ((more := touches[:, down := touches[across].any(axis=0)].any(axis=1)) != across).any():
            across = more
        is_left &= ~across
        yield [*compress(levels, across.tolist())], [*compress(uprights, down.tolist())]


def _borders(rules: Sequence[Stretch], crossing: Sequence[Stretch]) -> list[float]:
    places = sorted({rule.at for rule in rules})
    start, end = min(rule.start for rule in crossing), max(rule.end for rule in crossing)
    return [start] * (start < places[0] - SNAP_POINTS) + places + [end] * (end > places[-1] + SNAP_POINTS)
