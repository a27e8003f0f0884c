"""Rewrites a PowerPoint presentation so that anydoc converts all the visible text of its slides. Pure."""

from __future__ import annotations

from lxml import etree  # pyright: ignore[reportAttributeAccessIssue] - lxml has no types

from meshinfer.extras.documents.charts import chart_text
from meshinfer.extras.documents.marks import Look, marked, slide_start, verbatim
from meshinfer.extras.documents.office_package import (
    Element,
    OfficePackage,
    attribute,
    choose_alternatives,
    labelled,
    local_name,
    nested,
    paragraphs,
    remove,
)
from meshinfer.extras.documents.symbols import tick_of

_DRAWING = etree.Element("{http://schemas.openxmlformats.org/drawingml/2006/main}p")
_FALSE = ("0", "false")
_MARGINS = ("sldNum", "dt", "hdr", "ftr")
"""The placeholder types that repeat on every slide: slide number, date, header and footer."""


def amend_slides(package: OfficePackage, main: str) -> tuple[list[Element], list[str]]:
    """Rewrite the slides in place for anydoc.

    Returns their roots, and the paragraphs of their footers and templates.
    """
    roots: list[Element] = []
    footers: list[str] = []
    templates: dict[str, None] = {}
    for number, path in enumerate(package.listed(main, "sldId").values(), 1):
        roots.append(root := package.edited(path))
        if (shapes := root.find(".//{*}spTree")) is None:
            continue
        if root.get("showMasterSp") not in _FALSE:
            templates |= dict.fromkeys(package.related(path, "slideLayout"))
        for chart, target in package.listed(path, "chart").items():
            if frames := [*chart.iterancestors("{*}graphicFrame", "{*}AlternateContent")]:
                frames[-1].addnext(slide_text(shapes, verbatim(chart_text(package.root(target)))))
                remove(frames[-1])
        for part in (root, *map(package.edited, package.related(path, "notesSlide", "diagramData"))):
            choose_alternatives(part)
            mark_drawing(part)
            for shape in [*part.iter("{*}sp")]:
                if (kind := attribute(shape.find(".//{*}ph"), "type")) in _MARGINS:
                    footers += labelled("footer", paragraphs(shape)) * (kind != "sldNum" and part is root)
                    remove(shape)
        shapes.insert(0, slide_text(shapes, slide_start(number, is_hidden=root.get("show") in _FALSE)))
        for comments in map(package.root, package.related(path, "comments")):
            texts = [*paragraphs(comments), *(" ".join((each.text or "").split()) for each in comments.iter("{*}text"))]
            shapes.extend(slide_text(shapes, verbatim(each)) for each in labelled("comment", texts))
    return roots, [*footers, *_template_text(package, [*templates])]


def _template_text(package: OfficePackage, layouts: list[str]) -> list[str]:
    """The fixed text that these layouts and their masters put on slides, such as "Confidential".

    The text of their placeholders is left out, because slides do not show it.
    """
    shown = (each for each in layouts if package.root(each).get("showMasterSp") not in _FALSE)
    masters = dict.fromkeys(master for each in shown for master in package.related(each, "slideMaster"))
    found: list[str] = []
    for root in map(package.root, (*layouts, *masters)):
        choose_alternatives(root)
        for each in [*root.iter("{*}fld"), *root.iterfind(".//{*}ph/../../..")]:
            remove(each)
        mark_drawing(root)
        found += labelled("slide template", paragraphs(root))
    return found


def slide_text(parent: Element, text: str) -> Element | None:
    """Create a PowerPoint element that shows `text` in `parent`, or return None. Implements `recovery.Wrap`."""
    if local_name(parent) not in ("spTree", "grpSp"):
        return nested(parent, "r/t", text) if local_name(parent) == "p" else None
    shape = nested(parent, "sp/txBody")
    shape[0].append(nested(_DRAWING, "p/r/t", text))
    return shape


def mark_drawing(root: Element) -> None:
    """Add the marks for struck-out, hidden, raised and lowered text to the DrawingML shapes in `root`.

    Slides, diagrams and the text boxes of sheets all use such shapes. See `marks`.
    """
    hidden = {
        text
        for each in root.iter("{*}cNvPr")
        if each.get("hidden") in ("1", "true")
        for text in each.getparent().getparent().iter("{*}t")
    }
    for text in root.iter("{*}t"):
        if not text.text or len(text):
            continue
        style = text.getparent().find("{*}rPr")
        style = nested(text, "rPr") if style is None else style
        baseline = style.get("baseline", "0")
        is_private = "\uf000" <= text.text.strip()[:1] <= "\uf0ff"
        look = Look(
            is_struck=style.get("strike") in ("sngStrike", "dblStrike"),
            is_hidden=text in hidden,
            is_raised=baseline[:1] not in "-0",
            is_lowered=baseline.startswith("-"),
            font=attribute(style.find("{*}sym" if is_private else "{*}latin"), "typeface")
            or attribute(style.find("{*}latin"), "typeface"),
        )
        text.text = marked(text.text, look)
        if look.is_struck:
            style.set("strike", "noStrike")
    for bullet in root.iterfind(".//{*}p/{*}pPr/{*}buChar"):
        font = attribute(bullet.getparent().find("{*}buFont"), "typeface")
        first = bullet.getparent().getparent().find("{*}r/{*}t")
        if first is not None and (shown := tick_of(bullet.get("char", ""), font)):
            first.text = f"{shown} {first.text or ''}"
