"""What a page has besides characters: images, drawings, and the marks that group glyphs."""

from __future__ import annotations

import ctypes
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from itertools import compress, pairwise
from typing import Any

import numpy as np
import pypdfium2.raw as pdfium
from pypdfium2 import PdfMatrix

Box = tuple[float, float, float, float]
"""Left, bottom, right and top, in page coordinates."""
Rule = tuple[float, float, float, float]
"""A straight line: x and y of one end, then of the other, in page coordinates."""
_Point = tuple[float, float]

_MOST_PATHS = 3000
"""Number of a page's wide paths that are examined. A map has hundreds of thousands."""
_MOST_SEGMENTS = 20_000
"""Number of their points that are searched for rules. Each takes about 4 µs."""
_STRIKE_POINTS = 5.0
"""A thicker line is a bar behind the text. The strike of a heading of 72 points is thinner."""
_RULE_POINTS = 2.5
"""Thinner paths are rules."""
_TICK_BOX_POINTS = (6, 18)
_DRAWING_POINTS = 5000
"""Shapes with this area in all, and no text in them, are a chart or a drawing. That is 1 % of an A4 page."""
_BEZIER = np.array([[math.comb(3, k) * (t / 6) ** k * (1 - t / 6) ** (3 - k) for k in range(4)] for t in range(1, 7)])
"""The weights of a curve's control points at six places along it."""


@dataclass(slots=True)
class Graphics:
    image_area: float = 0.0
    path_count: int = 0
    line_count: int = 0
    """How many of the paths are thin, like the rules of a table."""
    rules: list[Rule] = field(default_factory=list[Rule])
    """Lines in any direction, which may strike text out."""
    shapes: list[Box] = field(default_factory=list[Box])
    """Visible paths that are not lines."""
    sides: list[Rule] = field(default_factory=list[Rule])
    """The level and upright sides of stroked shapes, such as a table's frame."""
    curves: list[list[Rule]] = field(default_factory=list[list[Rule]])
    """The slanted pieces of each curve or zigzag, which may cross text out."""
    _shades: list[tuple[float, ...]] = field(default_factory=list[tuple[float, ...]])
    """The box and the colour of each filled rectangle."""
    _segments: int = 0

    @classmethod
    def of(cls, page: Any) -> Graphics:
        found = cls()
        found._add(page.raw, pdfium.FPDFPage_CountObjects, pdfium.FPDFPage_GetObject, PdfMatrix())
        return found

    def _add(self, holder: Any, count: Callable[..., int], get: Callable[..., Any], to_page: Any) -> None:
        """Add the objects of the page or of a form XObject. The matrix `to_page` converts their coordinates."""
        for index in range(count(holder)):
            kind = pdfium.FPDFPageObj_GetType(each := get(holder, index))
            if kind == pdfium.FPDF_PAGEOBJ_PATH:
                self._add_path(each, to_page)
            elif kind == pdfium.FPDF_PAGEOBJ_IMAGE:
                matrix = _matrix(each, to_page)  # an image fills the unit square
                self.image_area += _area_scale(matrix)
                axis, thickness = _axis_of(matrix.on_rect(0, 0, 1, 1))
                if thickness < _RULE_POINTS and math.dist(axis[:2], axis[2:]) > 4 * thickness:  # as dvips draws rules
                    self.sides.append(axis)
            elif kind == pdfium.FPDF_PAGEOBJ_FORM:
                self._add(each, pdfium.FPDFFormObj_CountObjects, pdfium.FPDFFormObj_GetObject, _matrix(each, to_page))

    def _add_path(self, path: Any, to_page: Any) -> None:
        axis, thickness = _axis_of(box := to_page.on_rect(*_bounds(path)))
        self.path_count += 1
        self.sides += [axis] * (_RULE_POINTS <= thickness < _STRIKE_POINTS)  # also white ones, between shaded cells
        if thickness < _RULE_POINTS:
            self.line_count += 1
            self.rules.append(axis)
        elif self.path_count - self.line_count <= _MOST_PATHS and any(paint := _paint_of(path)):
            self.shapes += [box] * (thickness >= _TICK_BOX_POINTS[0])
            if self._segments + (count := pdfium.FPDFPath_CountSegments(path)) <= _MOST_SEGMENTS:
                self._segments += count
                matrix = _matrix(path, to_page)
                pdfium.FPDFPageObj_GetStrokeWidth(path, width := ctypes.c_float())
                for points in _parts_of(path, count, matrix):
                    self._add_part(points, width.value * math.sqrt(_area_scale(matrix)), *paint)

    def _add_part(self, points: Sequence[_Point], width: float, is_stroked: bool, colour: int) -> None:
        lines = [(*a, *b) for a, b in pairwise(points) if a != b]
        slanted = [line for line in lines if not _is_square(line)]
        if rule := _rule_of(points, width):
            self.rules.append(rule)
        elif is_stroked:
            self.sides += filter(_is_square, lines)
        elif lines and not slanted and len(lines) <= 4 and len(self._shades) < _MOST_PATHS:
            xs, ys = zip(*points, strict=True)
            self._shades.append((min(xs), min(ys), max(xs), max(ys), colour))
        if slanted and (width < _STRIKE_POINTS if is_stroked else _is_thin(lines)):
            self.curves.append(slanted)

    def shade_sides(self) -> list[Rule]:
        """The sides of filled rectangles at which the colour changes. Word shades each line of a cell once more."""
        left, bottom, right, top, colours = np.array(self._shades).reshape(-1, 5).T
        found: list[Rule] = []
        for a, b, c, d, colour in self._shades:
            x, y = np.array([[a - 0.2, c + 0.2, *[(a + c) / 2] * 2], [*[(b + d) / 2] * 2, b - 0.2, d + 0.2]])[..., None]
            goes_on = ((colours == colour) & (left < x) & (x < right) & (bottom < y) & (y < top)).any(axis=1)
            found += compress([(a, b, a, d), (c, b, c, d), (a, b, c, b), (a, d, c, d)], np.ravel(~goes_on))
        return found

    def has_drawing(self, points: Sequence[tuple[float, float]]) -> bool:
        """Whether there is a chart, or printed check boxes. A shape around one of the words' `points` is only a frame."""
        x, y = np.array(points).reshape(-1, 2).T
        sizes = [(c - a, d - b) for a, b, c, d in self.shapes if not ((a < x) & (x < c) & (b < y) & (y < d)).any()]
        tick_boxes = sum(width < _TICK_BOX_POINTS[1] and abs(width - height) < 1 for width, height in sizes)
        # Empty cells of a table are shapes too, but they are wider than high.
        return tick_boxes > 1 or sum(width * height for width, height in sizes if height > 30) > _DRAWING_POINTS


def _axis_of(box: Box) -> tuple[Rule, float]:
    """The line along the middle of a box, and the box's thickness."""
    left, bottom, right, top = box
    x, y = (left + right) / 2, (bottom + top) / 2
    return ((left, y, right, y), top - bottom) if right - left > top - bottom else ((x, bottom, x, top), right - left)


def _matrix(page_object: Any, to_page: Any) -> Any:
    pdfium.FPDFPageObj_GetMatrix(page_object, own := pdfium.FS_MATRIX())
    return PdfMatrix.from_raw(own).multiply(to_page)


def _area_scale(matrix: Any) -> float:
    return abs(matrix.a * matrix.d - matrix.b * matrix.c)


def _parts_of(path: Any, count: int, matrix: Any) -> list[list[_Point]]:
    """The points of each part of a path. A Bézier curve becomes short straight lines."""
    parts: list[list[_Point]] = []
    controls: list[_Point] = []
    x, y = ctypes.c_float(), ctypes.c_float()
    for index in range(count):
        kind = pdfium.FPDFPathSegment_GetType(segment := pdfium.FPDFPath_GetPathSegment(path, index))
        if kind == pdfium.FPDF_SEGMENT_MOVETO or not parts:
            parts.append([])
        pdfium.FPDFPathSegment_GetPoint(segment, x, y)
        point = matrix.on_point(x.value, y.value)
        if kind != pdfium.FPDF_SEGMENT_BEZIERTO or not parts[-1]:
            parts[-1].append(point)
        elif len(controls := [*controls, point]) == 3:
            parts[-1] += map(tuple, (_BEZIER @ [parts[-1][-1], *controls]).tolist())
            controls = []
    return parts


def _rule_of(points: Sequence[_Point], width: float) -> Rule | None:
    """The rule that a part of a path is, if it is one line or a thin rectangle."""
    points = [*dict.fromkeys(points)]
    if len(points) == 2 and width < _STRIKE_POINTS:
        return (*points[0], *points[1])
    if len(points) == 4:
        a, b, c, d = sorted(points, key=lambda point: math.dist(point, points[0]))
        if max(math.dist(a, b), math.dist(c, d)) < min(_STRIKE_POINTS, math.dist(a, c) / 4):
            return (a[0] + b[0]) / 2, (a[1] + b[1]) / 2, (c[0] + d[0]) / 2, (c[1] + d[1]) / 2
    return None


def _is_square(line: Rule) -> bool:
    return min(abs(line[0] - line[2]), abs(line[1] - line[3])) < 0.01


def _is_thin(outline: Sequence[Rule]) -> bool:
    """Whether a filled outline is as thin as a pen's stroke, which is how tablets save handwriting."""
    closed = [*outline, (*outline[-1][2:], *outline[0][:2])]
    double_area = abs(sum(a * d - b * c for a, b, c, d in closed))
    return double_area < _STRIKE_POINTS * sum(math.dist(line[:2], line[2:]) for line in closed)


def _bounds(page_object: Any) -> Box:
    left, bottom, right, top = (ctypes.c_float() for _ in range(4))
    pdfium.FPDFPageObj_GetBounds(page_object, left, bottom, right, top)
    return left.value, bottom.value, right.value, top.value


def _paint_of(path: Any) -> tuple[bool, int]:
    """Whether a path is stroked, and the colour of its filling. That is 0 if it is white, or there is none."""
    is_filled, is_stroked, channels = ctypes.c_int(), ctypes.c_int(), [ctypes.c_uint() for _ in range(4)]
    pdfium.FPDFPath_GetDrawMode(path, is_filled, is_stroked)
    pdfium.FPDFPageObj_GetFillColor(path, *channels)
    colour = bytes(each.value for each in channels)
    return bool(is_stroked.value), int.from_bytes(colour) * (bool(is_filled.value) and min(colour[:3]) < 240)


def clusters_of(page: Any) -> dict[int, tuple[int, Box]]:
    """For the address of each text object in a marked span: an id of the span, and the box around all its glyphs.

    Chromium writes a syllable of Hindi or Thai as several glyphs in a span, which has the text.
    """
    spans: dict[int, list[tuple[int, Box]]] = {}
    for index in range(pdfium.FPDFPage_CountObjects(page)):
        each = pdfium.FPDFPage_GetObject(page, index)
        if (
            pdfium.FPDFPageObj_GetType(each) == pdfium.FPDF_PAGEOBJ_TEXT
            and (marks := pdfium.FPDFPageObj_CountMarks(each)) > 0
        ):
            mark = pdfium.FPDFPageObj_GetMark(each, marks - 1)
            if pdfium.FPDFPageObjMark_GetParamValueType(mark, b"ActualText") == pdfium.FPDF_OBJECT_STRING:
                spans.setdefault(address_of(mark), []).append((address_of(each), _bounds(each)))
    found: dict[int, tuple[int, Box]] = {}
    for span, glyphs in spans.items():
        lefts, bottoms, rights, tops = zip(*(box for _, box in glyphs), strict=True)
        found |= dict.fromkeys(
            (address for address, _ in glyphs), (span, (min(lefts), min(bottoms), max(rights), max(tops)))
        )
    return found


def address_of(pointer: Any) -> int:
    return ctypes.cast(pointer, ctypes.c_void_p).value or 0
