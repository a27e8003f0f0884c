"""Gets the characters of a page from PDFium, and joins them into words."""

from __future__ import annotations

import ctypes
import re
import unicodedata
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from itertools import repeat
from typing import Any

import numpy as np
import pypdfium2.raw as pdfium
from numpy.typing import NDArray

from meshinfer.extras.documents.pdf.graphics import Box, Graphics, Rule, address_of, clusters_of
from meshinfer.extras.documents.pdf.right_to_left import RIGHT_TO_LEFT, joined_glyphs
from meshinfer.extras.documents.pdf.words import CJK, Word, gap_ems
from meshinfer.extras.documents.symbols import PRIVATE, symbol_of

_Numbers = NDArray[np.float64]
_Flags = NDArray[np.bool_]
_GAP_EMS = 0.5
"""A gap of this width ends a word even without a space. Letter spacing in headings is narrower."""
_STEP_DEGREES = 15
"""Directions are rounded to this step, so that the text layer of a skewed scan stays together."""
_CURVE_STEPS = 1000
"""The most places along a curve that are compared with characters. They are a point apart on a shorter curve."""
_BLANKS = [code for code in range(0x3001) if chr(code).isspace()]
_UNMAPPED = re.compile("[\0\1\3-\x08\x0e-\x1f\x7f-\x9f\ud800-\uf8ff\ufffd-\uffff]")
_HYPHENS = str.maketrans("\2\xad", "--")
"""PDFium reports a hyphen at the end of a line as U+0002."""
_CLUSTERED = re.compile("[\u0900-\u109f\u1780-\u17ff]")
"""The scripts of South and South-East Asia, in which several glyphs form a syllable."""


def turned(x: Any, y: Any, radians: Any) -> tuple[Any, Any]:
    """Convert page coordinates to those of `Word`, for text in the given direction."""
    cosine, sine = np.cos(radians), np.sin(radians)
    return x * cosine + y * sine, x * sine - y * cosine


def words_of(page: Any, text_page: Any, graphics: Graphics) -> tuple[dict[int, list[Word]], bool]:
    """The words in the visible area of a page. Those that a rule strikes out stand between `~~`.

    Returns:
        The words for each direction of text, in degrees anticlockwise. The direction with the most text is first.
        Also whether a rule or a curve crosses text that is not marked, and may be struck out.
    """
    count = pdfium.FPDFText_CountChars(text_page)
    if count <= 0:
        return {}, False
    calls = _Calls(address_of(text_page.raw), count)
    codes = np.array(calls.values(pdfium.FPDFText_GetUnicode, ctypes.c_uint), "<u4").clip(max=0x10FFFF)
    is_blank = np.isin(codes, _BLANKS)
    x, y = calls.outputs(pdfium.FPDFText_GetCharOrigin, np.float64, 2, pointers=2)
    # The font is looked up only where a word begins or the baseline changes, because each call takes a microsecond.
    is_sampled = np.insert(is_blank[:-1] | (np.diff(y) != 0), 0, True)
    sampled, sample_of = np.flatnonzero(is_sampled).tolist(), np.cumsum(is_sampled) - 1
    text = _without_raw_codes(codes.tobytes().decode("utf-32-le", "surrogatepass"), calls, sampled).translate(_HYPHENS)
    text = PRIVATE.sub(lambda found: symbol_of(ord(found[0]), _font_name(text_page, found.start())), text)
    is_mark = (
        np.zeros(count, bool) if text.isascii() else np.array([unicodedata.category(each) == "Mn" for each in text])
    )
    a, b, c, d, _, _ = calls.outputs(pdfium.FPDFText_GetMatrix, np.float32, 6, indexes=sampled)[:, sample_of]
    sizes = np.array(calls.values(pdfium.FPDFText_GetFontSize, ctypes.c_double, sampled))[sample_of]
    degrees = np.round(np.degrees(np.arctan2(b * sizes, a * sizes)) / _STEP_DEGREES) * _STEP_DEGREES % 360
    box_left, box_top, box_right, box_bottom = calls.outputs(pdfium.FPDFText_GetLooseCharBox, np.float32, 4)
    if _CLUSTERED.search(text):
        text = _with_whole_clusters(text, calls, clusters_of(page), box_left, box_right)
        is_blank = _matches(r"\s", text)
    # Type 3 fonts have units of their own, so the size is believed only if it agrees with the glyph's box.
    # The boxes of Cambria are 5.6 times as high as its size.
    sizes = np.abs(sizes) * np.hypot(c, d)
    extents = np.maximum(box_right - box_left, box_top - box_bottom)
    sizes = np.maximum(np.where((sizes < extents / 6) | (sizes > 20 * extents), extents, sizes), 0.1)
    is_vertical = _is_vertical(text, x, y, sizes, is_blank) & (degrees == 0)
    degrees[is_vertical] = 270
    radians = np.radians(degrees)
    start, baseline = turned(x, y, radians)
    edges = turned(box_left, box_bottom, radians)[0], turned(box_right, box_top, radians)[0]
    is_upright = (degrees % 90 == 0) & ~is_vertical
    left = np.where(is_upright, np.minimum(*edges), start)
    right = np.where(is_upright, np.maximum(*edges), start + sizes)

    bounds = page.get_bbox()
    is_visible = (box_right >= bounds[0]) & (box_top >= bounds[1]) & (box_left <= bounds[2]) & (box_bottom <= bounds[3])
    is_ink = is_visible & ~is_blank
    # PDFium orders right-to-left glyphs erratically, so each is placed on its own.
    is_alone = _matches(RIGHT_TO_LEFT, text)
    continues = is_ink[1:] & is_ink[:-1] & ~is_alone[1:] & ~is_alone[:-1] & (degrees[1:] == degrees[:-1])
    is_struck, is_crossed = np.zeros((2, count), bool)
    for direction in np.unique(degrees[is_ink]) if graphics.rules or graphics.curves else ():
        at = np.flatnonzero(is_ink & (degrees == direction))
        place = direction, left[at], right[at], baseline[at], sizes[at]
        is_struck[at], is_crossed[at] = _strikes(graphics.rules, *place)
        is_crossed[at] |= _under_curves(graphics.curves, *place)
    continues &= is_struck[1:] == is_struck[:-1]
    is_next = (np.abs(np.diff(baseline)) < 0.15 * sizes[1:]) & (np.diff(left) > -0.8 * sizes[1:])
    continues &= (is_next & (left[1:] - right[:-1] < _GAP_EMS * sizes[1:])) | is_mark[1:] | (is_mark[:-1] & is_next)
    continues &= ~_begins_cell(continues, is_ink, start, (left[1:] - right[:-1]) / sizes[1:])
    firsts = np.flatnonzero(is_ink & np.insert(~continues, 0, True))
    lasts = np.flatnonzero(is_ink & np.append(~continues, True))
    if not firsts.size:
        return {}, False
    columns = (
        left[firsts],
        np.maximum.reduceat(np.where(is_ink, right, -np.inf), firsts),
        baseline[firsts],
        sizes[firsts],
    )
    found: dict[int, list[Word]] = {}
    for first, last, direction, *place in zip(
        *(each.tolist() for each in (firsts, lasts, degrees[firsts], *columns)), strict=True
    ):
        letters = _readable(text[first : last + 1])
        letters += " " * (text[last + 1 : last + 2] in (" ", "\xa0"))
        found.setdefault(int(direction), []).append(Word(*place, letters, first))  # pyright: ignore[reportCallIssue]
    found = {direction: _with_scripts_in_line(words) for direction, words in found.items()}
    if (is_marked := is_struck & ~is_alone).any():
        found = {direction: _with_strikes(words, is_marked) for direction, words in found.items()}
    if is_alone.any():
        is_space = is_blank & (right - left > 0.1 * sizes)
        for direction, words in found.items():
            chosen = np.flatnonzero(is_space & (degrees == direction))
            spaces = [Word(left[at], right[at], baseline[at], sizes[at], " ", int(at)) for at in chosen]
            found[direction] = joined_glyphs(words, spaces)
    ordered = sorted(found.items(), key=lambda each: -sum(len(word.text) for word in each[1]))
    return dict(ordered), bool((is_crossed & ~is_marked).any())


def _begins_cell(continues: _Flags, is_ink: _Flags, start: _Numbers, gaps_ems: _Numbers) -> _Flags:
    """Where a full cell meets the next one: the glyphs' spacing jumps, at a place where several other words begin."""
    gaps = np.pad(np.abs(np.where(continues, gaps_ems, 0)), 1)
    is_jump = (gaps[1:-1] > 0.05) & (gaps[1:-1] > 4 * np.maximum(gaps[:-2], gaps[2:]))
    starts = np.sort(start[is_ink & np.insert(~continues, 0, True)])
    return is_jump & (np.searchsorted(starts, start[1:] + 0.01) - np.searchsorted(starts, start[1:] - 0.01) > 2)


def _font_name(text_page: Any, index: int) -> str:
    name = ctypes.create_string_buffer(256)
    pdfium.FPDFText_GetFontInfo(text_page, index, name, len(name), None)
    return name.value.decode(errors="replace")


def _with_whole_clusters(
    text: str, calls: _Calls, clusters: Mapping[int, tuple[int, Box]], left: _Numbers, right: _Numbers
) -> str:
    """Widen each syllable's box to all its glyphs, and blank the spaces and repetitions that PDFium has added.

    PDFium sees only a syllable's first glyph, and takes the others for a gap.
    """
    objects = calls.values(pdfium.FPDFText_GetTextObject, ctypes.c_void_p)
    is_generated = calls.values(pdfium.FPDFText_IsGenerated, ctypes.c_int)
    letters, first_objects, is_after_cluster = [*text], dict[int, int](), False
    for at, address in enumerate(objects):
        if is_generated[at]:
            letters[at] = "\n" if is_after_cluster else letters[at]
        elif is_after_cluster := address in clusters:
            span, (left[at], _, right[at], _) = clusters[address]
            letters[at] = letters[at] if first_objects.setdefault(span, address) == address else "\n"
    return "".join(letters)


def _strikes(
    rules: Sequence[Rule], degrees: float, left: _Numbers, right: _Numbers, baseline: _Numbers, sizes: _Numbers
) -> tuple[_Flags, _Flags]:
    """Which of the characters of one direction are struck out, and which may be.

    A strike runs level through the middle of its text, and ends with it. A longer rule may belong to a table or a chart.
    """
    is_struck, is_crossed = np.zeros((2, len(left)), bool)
    ends = np.array(rules).reshape(-1, 4).T
    x, y = turned(ends[::2], ends[1::2], np.radians(degrees))
    lines = np.stack((x.min(axis=0), x.max(axis=0), y.mean(axis=0), np.ptp(y, axis=0)), axis=1)
    tops, bottoms = np.unique(np.stack((baseline - 0.6 * sizes, baseline - 0.15 * sizes)), axis=1)
    middles = left + np.minimum(right - left, 0.6 * sizes) / 2  # slanted characters are assumed to be square
    for begin, end, height, slant in lines[lines[:, 1] - lines[:, 0] > np.maximum(lines[:, 3], 2.5)].tolist():
        if not ((tops < height) & (height < bottoms)).any():
            continue
        rise, is_along = (baseline - height) / sizes, (begin < middles) & (middles < end)
        touched = is_along & (rise > 0.15) & (rise < 0.6) & (slant < 1.5 * sizes)
        is_crossed |= touched & (touched.sum() > 1)  # one character may be part of a formula, or a chart's marker
        if (hit := touched & (rise < 0.5)).any():
            # With several font sizes, the strike's height suits only one of them.
            hit |= is_along & (np.abs(baseline - baseline[hit.argmax()]) < 0.1 * sizes)
            if abs(left[hit].min() - begin) + abs(end - right[hit].max()) < sizes[hit].max():
                is_struck |= hit
    return is_struck, is_crossed


def _under_curves(
    curves: Sequence[Sequence[Rule]],
    degrees: float,
    left: _Numbers,
    right: _Numbers,
    baseline: _Numbers,
    sizes: _Numbers,
) -> _Flags:
    """The characters through whose middle a curve runs, if it does so for several. A ring around a word does not."""
    found = np.zeros(len(left), bool)
    tops, bottoms = baseline - 0.55 * sizes, baseline - 0.1 * sizes
    for curve in curves:
        ends = np.array(curve).T
        x, y = turned(ends[::2], ends[1::2], np.radians(degrees))
        near = np.flatnonzero((left < x.max()) & (x.min() < right) & (tops < y.max()) & (y.min() < bottoms))
        if len(near) > 1:
            along = np.insert(np.cumsum(np.hypot(x[1] - x[0], y[1] - y[0])), 0, 0)
            steps = np.linspace(0, along[-1], min(int(along[-1]) + 2, _CURVE_STEPS))
            x, y = (np.interp(steps, np.repeat(along, 2)[1:-1], each.T.ravel())[:, None] for each in (x, y))
            hit = near[((left[near] < x) & (x < right[near]) & (tops[near] < y) & (y < bottoms[near])).any(axis=0)]
            found[hit] |= len(hit) > 1
    return found


def _with_strikes(words: list[Word], is_struck: NDArray[np.bool_]) -> list[Word]:
    """Put struck-out words between `~~`. A word with several pieces gets one pair of marks.

    Superscripts are such pieces. PDFium may also put a line break between glyphs that are placed one by one.
    """
    marked: list[Word] = []
    for word in words:
        if not is_struck[word.order]:
            marked.append(word)
            continue
        closed = word.text.rstrip(" ") + "~~" + " " * word.text.endswith(" ")
        if marked and is_struck[marked[-1].order] and _is_same_word(marked[-1], word):
            marked[-1] = marked[-1]._replace(right=word.right, text=marked[-1].text.removesuffix("~~") + closed)
        else:
            marked.append(word._replace(text="~~" + closed))
    return marked


def _is_same_word(before: Word, word: Word) -> bool:
    is_in_line = abs(word.baseline - before.baseline) < 0.15 * word.size
    return is_in_line and abs(gap_ems(before, word)) < 0.1 and not before.text.endswith(" ")


def _with_scripts_in_line(words: list[Word]) -> list[Word]:
    """Move superscripts and subscripts to their line. A raised number gets a `^`, or 10² would be read as 102."""
    for at in range(1, len(words)):
        before, word = words[at - 1], words[at]
        if word.size < 0.9 * before.size and -0.2 < gap_ems(before, word) < 0.4:
            rise = (before.baseline - word.baseline) / before.size
            if 0.1 < abs(rise) < 0.8:
                follows_digit = before.text[-1].isdigit()
                is_exponent = not word.text[0].isalpha() or (follows_digit and word.text in ("n", "x", "k"))
                mark = "^" * (rise > 0.2 and is_exponent and not before.text.startswith("^"))
                mark = mark or "_" * (rise < 0 and follows_digit and word.text[0].isdigit())
                words[at] = word._replace(baseline=before.baseline, size=before.size, text=mark + word.text)
    return words


def _readable(letters: str) -> str:
    """Join surrogate pairs, and replace characters without a meaning by U+FFFD."""
    if letters.isprintable():
        return letters
    return _UNMAPPED.sub("\ufffd", letters.encode("utf-16", "surrogatepass").decode("utf-16", "replace"))


def _matches(ranges: str, text: str) -> NDArray[np.bool_]:
    found = np.zeros(len(text), bool)
    for match in re.finditer(f"[{ranges}]+", text):
        found[match.start() : match.end()] = True
    return found


def _is_vertical(
    text: str, x: _Numbers, y: _Numbers, sizes: _Numbers, is_blank: NDArray[np.bool_]
) -> NDArray[np.bool_]:
    """Mark Chinese and Japanese characters that follow each other downwards, at least three in a row."""
    found = np.zeros(len(text), bool)
    at = np.flatnonzero(~is_blank)
    is_cjk = _matches(CJK, text)[at]
    if is_cjk.sum() >= 3:
        drops = -np.diff(y[at]) / sizes[at[1:]]
        steps = (
            is_cjk[1:] & is_cjk[:-1] & (np.abs(np.diff(x[at])) < 0.6 * sizes[at[1:]]) & (drops > 0.4) & (drops < 1.15)
        )
        middles = np.flatnonzero(steps[1:] & steps[:-1]) + 1
        found[at[np.concatenate((middles - 1, middles, middles + 1))]] = True
    return found


def _without_raw_codes(text: str, calls: _Calls, sampled: Sequence[int]) -> str:
    """Replace the glyphs whose font does not say which characters they are. PDFium returns their codes instead."""
    if 1 not in calls.values(pdfium.FPDFText_HasUnicodeMapError, ctypes.c_int, sampled):
        return text
    errors = calls.values(pdfium.FPDFText_HasUnicodeMapError, ctypes.c_int)
    raw = "".join(each for each, error in zip(text, errors, strict=True) if error == 1)
    if len(raw) > 20 and len(re.findall("[aeiou0-9]", raw)) > 0.25 * len(raw):
        return text  # in TeX's bitmap fonts, the codes are the right letters
    return "".join(
        "\ufffd" if error == 1 and each not in " \2\xad" and not PRIVATE.match(each) else each
        for each, error in zip(text, errors, strict=True)
    )


@dataclass(frozen=True, slots=True)
class _Calls:
    """Calls a function of PDFium for many characters. `map` and plain addresses avoid the cost of a loop in Python."""

    handle: int
    count: int

    def values(self, function: Any, result: Any, indexes: Sequence[int] = ()) -> list[Any]:
        return [*map(self._plain(function, result, 0), repeat(self.handle), indexes or range(self.count))]

    def outputs(
        self, function: Any, kind: type[np.floating], fields: int, pointers: int = 1, indexes: Sequence[int] = ()
    ) -> _Numbers:
        """The numbers that the function writes through its pointers, with a row for each field."""
        indexes = indexes or range(self.count)
        table = np.zeros((len(indexes), fields), kind)
        start, step = table.ctypes.data, table.strides[0]
        addresses = (range(start + at * table.itemsize, start + table.nbytes, step) for at in range(pointers))
        any(map(self._plain(function, None, pointers), repeat(self.handle), indexes, *addresses))
        return np.nan_to_num(table.T.astype(np.float64), posinf=0, neginf=0)

    @staticmethod
    def _plain(function: Any, result: Any, pointers: int) -> Callable[..., Any]:
        return ctypes.cast(
            function, ctypes.PYFUNCTYPE(result, ctypes.c_void_p, ctypes.c_int, *[ctypes.c_void_p] * pointers)
        )
