"""Rewrites an OpenDocument text or presentation so that anydoc converts all its visible text. Pure."""

from __future__ import annotations

import re
from collections.abc import Mapping
from contextlib import suppress

from lxml import etree  # pyright: ignore[reportAttributeAccessIssue] - lxml has no types

from meshinfer.extras.documents.marks import numbered, slide_start, verbatim
from meshinfer.extras.documents.number_formats import displayed
from meshinfer.extras.documents.numbering import ListLevel, next_label
from meshinfer.extras.documents.office_package import (
    Element,
    OfficePackage,
    attribute,
    labelled,
    local_name,
    nested,
    remove,
    resolved,
)
from meshinfer.extras.documents.open_elements import (
    OFFICE,
    PLAIN,
    TABLE,
    TEXT,
    OpenStyles,
    count_in,
    field_text,
    form_controls,
    mark_text,
    paragraph_text,
    paragraph_texts,
)
from meshinfer.extras.documents.sheets import markdown_table

_IN_TEXT = etree.Element(f"{TEXT}p")
_SETTINGS = (
    *(f"{OFFICE}{name}" for name in ("binary-data", "scripts", "event-listeners")),
    *(f"{TEXT}{name}" for name in ("tracked-changes", "number", "index-title-template", "script")),
    f"{TABLE}tracked-changes",
)
_MARGINS = ("page-number", "date-time", "header", "footer")


def amend_open_document(package: OfficePackage) -> tuple[list[Element], list[str]]:
    """Rewrite the document in place for anydoc. Returns its body, and the paragraphs of its headers and footers."""
    root, common = package.edited("content.xml"), package.edited("styles.xml")
    styles, body = OpenStyles(common, root), root.find("{*}body")
    etree.strip_elements(body, *_SETTINGS[1:], with_tail=False)
    # Read headers and footers only for text documents: the master pages of other types hold only placeholders.
    pages = [*common.iter("{*}master-page")] if body.find("{*}text") is not None else []
    margins = [part for page in pages for part in page if re.match("header|footer", local_name(part))]
    for part, own in ((body, styles), *((each, OpenStyles(common)) for each in margins)):
        mark_text(part, own, PLAIN)
    further = [line for each in margins for line in labelled(local_name(each).partition("-")[0], paragraph_texts(each))]
    _number(body, styles)
    for each in [*common.iter("{*}outline-style")]:
        remove(each)  # the heading numbers are now written into the text
    for each in (*root.iter("{*}text-properties"), *common.iter("{*}text-properties")):
        for key in [key for key in each.attrib if "line-through" in key]:
            del each.attrib[key]  # struck-out text is now marked in the text itself
    controls = form_controls(body)
    for each in [*body.iter("{*}fieldmark", "{*}control")]:
        _write_after(each, field_text(each, controls))
    for each in [*body.iter("{*}annotation")]:
        _write_after(each, f" {verbatim(''.join(labelled('comment', [' '.join(paragraph_texts(each))])))} ")
        remove(each)
    for each in [*body.iter("{*}object")]:
        if text := _object_text(package.root(resolved("", f"{attribute(each, 'href')}/content.xml"))):
            _write_after(each.getparent(), verbatim(text))
            remove(each.getparent())
    for each in [*body.iter("{*}footer-decl", "{*}header-decl", "{*}date-time-decl")]:
        further += labelled("footer", [(each.text or "").strip()])
        remove(each)
    # An image beside a table in the same frame is only a preview of that table.
    for each in body.findall(".//{*}frame/{*}table/../{*}image"):
        remove(each)
    masters = {attribute(each, "name"): each for each in common.iter("{*}master-page")}
    for number, slide in enumerate(body.iterfind("{*}presentation/{*}page"), 1):
        for frame in [each for each in slide.iter("{*}frame") if attribute(each, "class") in _MARGINS]:
            further += labelled("footer", paragraph_texts(frame)) * (attribute(frame, "class") == "footer")
            remove(frame)
        shown = styles.properties("drawing-page", attribute(slide, "style-name"))
        further += _template_text(masters.get(attribute(slide, "master-page-name")), shown)
        is_hidden = shown.get("visibility") == "hidden"
        slide.insert(0, frame := _frame(slide, slide_start(number, is_hidden=is_hidden)))
        # Make the slide's mark a title, so that anydoc writes it before the slide's other text.
        frame.set("{urn:oasis:names:tc:opendocument:xmlns:presentation:1.0}class", "title")
    return [body], further


def _template_text(master: Element | None, shown: Mapping[str, str]) -> list[str]:
    """The text of a master page that is visible on a slide whose style properties are `shown`."""
    found: list[str] = []
    for each in () if master is None or shown.get("background-objects-visible") == "false" else master:
        if (kind := attribute(each, "class")) == "footer" and shown.get("display-footer") == "true":
            found += labelled("footer", paragraph_texts(each))
        elif not kind and local_name(each) != "notes":
            found += labelled("slide template", (text for text in paragraph_texts(each) if not text.startswith("<")))
    return found


def open_text(parent: Element, text: str) -> Element | None:
    """Create an OpenDocument element that shows `text` in `parent`, or return None. Implements `recovery.Wrap`."""
    match local_name(parent):
        case "p" | "h":
            return nested(_IN_TEXT, "span", text)
        case "text" | "section" | "table-cell" | "text-box" | "list-item" | "note-body":
            return nested(_IN_TEXT, "p", text)
        case name:
            return _frame(parent, text) if name == "page" else None


def _frame(slide: Element, text: str) -> Element:
    frame = nested(slide, "frame/text-box")
    frame[0].append(nested(_IN_TEXT, "p", text))
    return frame


def _write_after(element: Element, text: str) -> None:
    for parent in element.iterancestors() if text else ():
        if (new := open_text(parent, text)) is not None:
            new.tail, element.tail = element.tail, None
            element.addnext(new)
            return
        element = parent


def _number(body: Element, styles: OpenStyles) -> None:
    """Write the numbers of list items and headings into their text."""
    outline: dict[int, int] = {}
    # The item counts that a later list may continue: by list id, and by style for each style's latest list.
    earlier: dict[str, dict[int, int]] = {}

    def label(paragraph: Element, text: str) -> None:
        paragraph.text = (numbered(text) if text else "") + (paragraph.text or "")

    def start_of(element: Element) -> int | None:
        return count_in(start) if (start := attribute(element, "start-value")) else None

    def count(items: Element, levels: Mapping[int, ListLevel], counts: dict[int, int], depth: int) -> None:
        for item in items:
            first = next((each for each in item if local_name(each) != "soft-page-break"), None)
            if local_name(item) == "list-item" and first is not None and local_name(first) in ("p", "h"):
                text = next_label(counts, levels, depth, start_of(item))
                label(first, text if paragraph_text(first).strip() or body.find("{*}text") is not None else "")
            for inner in item.iterchildren("{*}list"):
                count(inner, styles.lists.get(inner.attrib.pop(f"{TEXT}style-name", ""), levels), counts, depth + 1)

    for each in body.iter("{*}list", "{*}h"):
        if local_name(each.getparent()) in ("list-item", "list-header"):
            continue
        if local_name(each) == "h":
            is_exempt = styles.properties("paragraph", attribute(each, "style-name")).get("list-style-name") == ""
            if attribute(each, "is-list-header") != "true" and not is_exempt:
                depth = min(count_in(attribute(each, "outline-level")), 10) - 1
                label(each, next_label(outline, styles.outline, depth, start_of(each)))
            continue
        own = styles.properties("paragraph", attribute(each.find(".//{*}p"), "style-name")).get("list-style-name", "")
        name = each.attrib.pop(f"{TEXT}style-name", own)
        is_continued = attribute(each, "continue-numbering") == "true"
        counts = earlier.get(attribute(each, "continue-list") or f" {name}" * is_continued or "?", {})
        counts = outline if name == "Outline" else counts
        earlier[attribute(each, "id")] = earlier[f" {name}"] = counts
        count(each, styles.outline if name == "Outline" else styles.lists.get(name, {}), counts, 0)


def _object_text(root: Element) -> str:
    """The titles and the values of an embedded chart, or "" for another object."""
    if (chart := root.find("{*}body/{*}chart")) is None:
        return ""
    has_dates = chart.find(".//{*}date-scale") is not None

    def shown(cell: Element, is_first: bool) -> str:
        with suppress(ValueError):
            value = float(attribute(cell, "value"))
            return "" if value != value else displayed(value, "yyyy-mm-dd" if has_dates and is_first else "General")  # noqa: PLR0124
        return " ".join(paragraph_texts(cell))

    rows = [[shown(cell, not at) for at, cell in enumerate(row)] for row in chart.iter("{*}table-row")]
    titles = "; ".join(text for each in chart.iter("{*}title", "{*}subtitle") for text in paragraph_texts(each))
    return f"[chart: {titles}]".replace(": ]", "]") + (f"\n\n{markdown_table(rows)}\n" if rows else "\n")
