"""Reads the pages of a PDF file with PDFium: their text, form entries and annotations, and which of them are scans."""

from __future__ import annotations

import ctypes
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from itertools import accumulate, chain
from typing import Any

import numpy as np
import pypdfium2
import pypdfium2.raw as pdfium

from meshinfer.base.errors import BadInput
from meshinfer.extras.documents.document import (
    LITTLE_CHARACTERS,
    MAX_PAGES,
    Extracted,
    damaged,
    format_labels,
    protected,
    too_large,
)
from meshinfer.extras.documents.pdf.glyphs import turned, words_of
from meshinfer.extras.documents.pdf.graphics import Graphics
from meshinfer.extras.documents.pdf.lines import PageWriter, text_of
from meshinfer.extras.documents.pdf.right_to_left import logical
from meshinfer.extras.documents.pdf.words import UNORDERED, Row, Word, cells_of, rows_of
from meshinfer.extras.documents.pictures import PAGE_SIDE, encoded

_SCAN_SHARE = 0.8
"""Images that cover this share of a page are a scan. Its text is then a stamp, unless there is a lot of it."""
_STAMP_CHARACTERS = 500
_PICTURE_SHARE = 0.04
"""Images that cover less of a page are logos."""
_DRAWING_PATHS = 100
"""With this many paths besides lines, a page is a drawing, or its text has been converted to outlines."""
_UNREADABLE_SHARE = 0.05
"""With this share of unknown characters, a page needs an image. A smaller share is bullets and ligatures."""
_GARBLED_SHARE = 0.7
"""Above this share of unknown characters, a page's text is dropped, because its other characters are useless too."""
_ENTRY_POINTS = 10.0
"""The font size that form entries and annotations are assumed to have."""
_MARKS = {
    pdfium.FPDF_ANNOT_INK: "[handwriting]",
    pdfium.FPDF_ANNOT_STAMP: "[stamp]",
    pdfium.FPDF_ANNOT_STRIKEOUT: "[struck out]",
}


@dataclass(frozen=True, slots=True)
class _Page:
    text: str
    needs_image: bool = False
    has_pictures: bool = False
    has_crossed_text: bool = False


def read_pdf(file: bytes, name: str) -> Extracted:
    """Raises BadInput if the file is damaged, protected or too long."""
    try:
        pdf = pypdfium2.PdfDocument(file)
    except pypdfium2.PdfiumError as error:
        is_locked = error.err_code in (pdfium.FPDF_ERR_PASSWORD, pdfium.FPDF_ERR_SECURITY)
        raise (protected if is_locked else damaged)(name) from None
    if len(pdf) > MAX_PAGES:
        raise too_large(name, f"has more than {MAX_PAGES:,} pages")
    if pdf.get_formtype() == pdfium.FORMTYPE_XFA_FULL:  # its pages only say "Please wait"
        raise BadInput(f"{name} is an XFA form", do="open it in Adobe Reader and print it to a new PDF file")
    pdf.init_forms()
    writer = PageWriter()
    read = {f"page {index + 1}": _read_page(pdf, index, writer) for index in range(len(pdf))}
    pages = {label: page for label, page in read.items() if page}
    if not pages:
        raise damaged(name)
    findings = {
        "{name} is damaged, so the model does not see {pages}.": [label for label in read if label not in pages],
        "Some characters on {pages} of {name} could not be read, and appear as \ufffd.": [
            label for label, page in pages.items() if "\ufffd" in page.text
        ],
        "The model does not see the pictures or drawings on {pages} of {name}.": [
            label for label, page in pages.items() if page.has_pictures and not page.needs_image
        ],
        "A line crosses text on {pages} of {name}. If it strikes that text out, the model does not know.": [
            label for label, page in pages.items() if page.has_crossed_text
        ],
    }
    notices = [notice.format(name=name, pages=format_labels(labels)) for notice, labels in findings.items() if labels]
    if pdf.count_attachments():
        notices.append(f"The model does not see the files that are attached to {name}.")
    pictures: dict[str, Callable[[], bytes]] = {
        label: partial(_rendered, pdf, index)
        for index, (label, page) in enumerate(read.items())
        if page and page.needs_image
    }
    texts = [
        f"[{label}{', not readable as text' * page.needs_image}]\n{page.text}".strip()
        if len(read) > 1 or page.needs_image
        else page.text
        for label, page in pages.items()
    ]
    if not any(page.text for page in pages.values()):
        return Extracted("", pictures, tuple(notices), tuple((label, 0) for label in pages))
    starts = accumulate((len(text) + 2 for text in texts), initial=0)
    return Extracted("\n\n".join(texts), pictures, tuple(notices), tuple(zip(pages, starts, strict=False)))


def _read_page(pdf: Any, index: int, writer: PageWriter) -> _Page | None:
    """None if the page is damaged."""
    try:
        with closing(pdf[index]) as page, closing(page.get_textpage()) as text_page:
            graphics = Graphics.of(page)
            directions, has_crossed_text = words_of(page, text_page, graphics)
            directions = directions or {page.get_rotation(): []}
            direction = next(iter(directions))
            entries, comments = _annotations(pdf, page, math.radians(direction), directions[direction])
            directions[direction] += entries
            letters = "".join(word.text for words in directions.values() for word in words)
            unreadable = letters.count("\ufffd") / max(1, len(letters))
            if unreadable > _GARBLED_SHARE:
                return _Page("", needs_image=True)
            text = "\n\n".join(filter(None, [*_written(directions, graphics, writer), *comments]))
            share = graphics.image_area / max(1.0, math.prod(page.get_size()))
            has_pictures = share >= _PICTURE_SHARE
            needs_image = (
                unreadable > _UNREADABLE_SHARE
                or (share >= _SCAN_SHARE and len(letters) < _STAMP_CHARACTERS)
                or (
                    len(letters) < LITTLE_CHARACTERS
                    and (has_pictures or graphics.path_count - graphics.line_count >= _DRAWING_PATHS)
                )
                or (not letters and not _is_blank(page))
            )
            return _Page(
                text,
                needs_image,
                has_pictures or (bool(graphics.shapes) and graphics.has_drawing(_centres(directions))),
                has_crossed_text,
            )
    except pypdfium2.PdfiumError:
        return None


def _written(directions: Mapping[int, Sequence[Word]], graphics: Graphics, writer: PageWriter) -> Iterator[str]:
    """The text of a page in each direction."""
    drawn = [np.array(each).reshape(-1, 2).T for each in (graphics.rules + graphics.sides, graphics.shade_sides())]
    placed: set[int] = set()
    for index, (direction, words) in enumerate(directions.items()):
        if not (words := [word for word in words if word.order not in placed]):
            continue
        radians = math.radians(direction)
        rules, shades = (np.stack(turned(x, y, radians), axis=1).reshape(-1, 4).tolist() for x, y in drawn)
        across = {} if index else _lines_across(directions, direction)
        text, orders = writer.write(words, rules, shades, [*across])
        placed |= {word.order for line, own in across.items() if line.order in orders for word in own}
        yield text


def _lines_across(directions: Mapping[int, Sequence[Word]], direction: int) -> dict[Word, Row]:
    """Each line at right angles to `direction`, as a word without width at its centre. Tables have such names."""
    found: dict[Word, Row] = {}
    for other in ((direction + 90) % 360, (direction + 270) % 360):
        for line in chain(*map(cells_of, rows_of(directions.get(other, ())))):
            first = line[0]
            centre = turned((first.left + line[-1].right) / 2, first.centre[1], math.radians(other))
            x, y = map(float, turned(*centre, math.radians(direction)))
            found[Word(x, x, y + 0.3 * first.size, first.size, text_of(line) + " ", first.order)] = line
    return found


def _centres(directions: Mapping[int, Sequence[Word]]) -> list[tuple[float, float]]:
    """The centre of each word, in page coordinates. `turned` is its own inverse."""
    points: list[tuple[float, float]] = []
    for direction, words in directions.items():
        x, y = np.array([word.centre for word in words]).reshape(-1, 2).T
        points += zip(*turned(x, y, math.radians(direction)), strict=True)
    return points


def _image(page: Any, side: int) -> Any:
    return page.render(scale=side / max(page.get_size()), may_draw_forms=True).to_pil().convert("RGB")


def _is_blank(page: Any) -> bool:
    darkest, lightest = _image(page, 200).convert("L").getextrema()
    return lightest - darkest < 16


def _rendered(pdf: Any, index: int) -> bytes:
    with closing(pdf[index]) as page:
        return encoded(_image(page, PAGE_SIDE))


def _annotations(pdf: Any, page: Any, radians: float, printed: Sequence[Word]) -> tuple[list[Word], list[str]]:
    """The form entries and typed text as words in their places, and the comments."""
    words: list[Word] = []
    comments: list[str] = []
    for annotation in _visible_annotations(page):
        kind = pdfium.FPDFAnnot_GetSubtype(annotation)
        contents = _string(pdfium.FPDFAnnot_GetStringValue, annotation, b"Contents")
        if kind == pdfium.FPDF_ANNOT_WIDGET:
            text = _entry(pdf.formenv, annotation)
        elif kind == pdfium.FPDF_ANNOT_FREETEXT:
            text = contents
        else:
            text = _MARKS.get(kind, "")
            comments += [f"[comment: {contents}]"] * (
                bool(contents) and kind not in (pdfium.FPDF_ANNOT_LINK, pdfium.FPDF_ANNOT_POPUP)
            )
        if text and pdfium.FPDFAnnot_GetRect(annotation, box := pdfium.FS_RECTF()):
            corners = turned(box.left, box.bottom, radians), turned(box.right, box.top, radians)
            (left, right), (top, bottom) = (sorted(map(float, each)) for each in zip(*corners, strict=True))
            baseline = _baseline_beside(printed, left, top, bottom)
            right = min(right, left + len(text) * _ENTRY_POINTS / 2)
            # Reordering is its own inverse, so `logical` also gives the visual order that a `Word` has.
            words.append(Word(left, right, baseline, _ENTRY_POINTS, f"{logical(text)} ", UNORDERED))
    return words, comments


def _baseline_beside(printed: Sequence[Word], left: float, top: float, bottom: float) -> float:
    """The baseline for the text of a box: that of its label, which is the nearest word at its height."""
    own = min((top + bottom) / 2 + 0.3 * _ENTRY_POINTS, top + 1.4 * _ENTRY_POINTS)
    beside = (word for word in printed if abs(word.baseline - own) < 0.9 * _ENTRY_POINTS)
    label = min(
        beside, key=lambda word: max(word.left - left, left - word.right) + abs(word.baseline - own), default=None
    )
    # A word at the box's own left edge is a caption, which stays above the text.
    return (
        own
        if label is None or (abs(label.left - left) < _ENTRY_POINTS and label.baseline < own - 3)
        else label.baseline
    )


def _visible_annotations(page: Any) -> Iterator[Any]:
    for index in range(pdfium.FPDFPage_GetAnnotCount(page)):
        if annotation := pdfium.FPDFPage_GetAnnot(page, index):
            if not pdfium.FPDFAnnot_GetFlags(annotation) & pdfium.FPDF_ANNOT_FLAG_HIDDEN:
                yield annotation
            pdfium.FPDFPage_CloseAnnot(annotation)


def _entry(form: Any, widget: Any) -> str:
    """What a form field shows."""
    kind = pdfium.FPDFAnnot_GetFormFieldType(form, widget) if form else -1
    is_box = kind in (pdfium.FPDF_FORMFIELD_CHECKBOX, pdfium.FPDF_FORMFIELD_RADIOBUTTON)
    if (state := _string(pdfium.FPDFAnnot_GetStringValue, widget, b"AS")) and (is_box or kind < 0):
        return "[ ]" if state == "Off" else "[x]"
    if kind < 0:  # programs that merge or split files drop the form's list of fields, but keep its widgets
        return _string(pdfium.FPDFAnnot_GetStringValue, widget, b"V")
    if is_box:
        return "[ ]" if _string(pdfium.FPDFAnnot_GetFormFieldValue, form, widget) in ("", "Off") else "[x]"
    if kind == pdfium.FPDF_FORMFIELD_SIGNATURE:
        return "[signature]" * bool(pdfium.FPDFAnnot_HasKey(widget, b"V"))
    options = range(pdfium.FPDFAnnot_GetOptionCount(form, widget))
    chosen = (option for option in options if pdfium.FPDFAnnot_IsOptionSelected(form, widget, option))
    labels = ", ".join(_string(pdfium.FPDFAnnot_GetOptionLabel, form, widget, option) for option in chosen)
    return labels or _string(pdfium.FPDFAnnot_GetFormFieldValue, form, widget)


def _string(function: Callable[..., int], *arguments: Any) -> str:
    """Call a function of PDFium that writes UTF-16 into a buffer. Returns the text on one line."""
    size_bytes = function(*arguments, None, 0)
    buffer = (ctypes.c_ushort * (size_bytes // 2))()
    function(*arguments, buffer, size_bytes)
    return " ".join(bytes(buffer).decode("utf-16-le", "replace").rstrip("\0").split())
