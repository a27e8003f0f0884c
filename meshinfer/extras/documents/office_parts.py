"""Rewrites an office file so that anydoc also converts what it would skip, and checks that it does.

Each format's module marks the text and adds what anydoc is known to skip. `recovery` then finds what else is lost.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator

from meshinfer.extras.documents.conversion import raw_markdown
from meshinfer.extras.documents.document import Extracted
from meshinfer.extras.documents.office_package import (
    Element,
    OfficePackage,
    TextSlot,
    choose_alternatives,
    holder_of,
    labelled,
    local_name,
    text_slots,
)
from meshinfer.extras.documents.open_document import amend_open_document, open_text
from meshinfer.extras.documents.open_elements import UNSHOWN
from meshinfer.extras.documents.recovery import missing_words, paragraph_of, recover
from meshinfer.extras.documents.slides import amend_slides, slide_text
from meshinfer.extras.documents.word import amend_word, word_text

_UNSIGNED_RED = re.compile(rb';\[Red\](?=[^-;("\0-\x1f]*[#0][^-;("\0-\x1f]*[;"\0-\x1f])', re.IGNORECASE)
"""A number format in which only the colour shows that a value is negative."""
_SETTINGS = frozenset(
    (
        *("instrText", "delInstrText", "delText", "fldData", "binData", "sdtPr", "oMath", "oMathPara"),
        *("positionH", "positionV", "OLEObject", "ClientData", "tableStyleId", "timing", "extLst"),
    )
)
"""The elements of Office Open XML whose text is not shown, or is converted to TeX."""
_TEMPLATES = frozenset(
    (
        *("glossaryDocument", "customXml", "theme", "styles", "numbering", "slide", "slideLayout", "notesMaster"),
        *("chart", "chartEx", "aFChunk", "diagramLayout", "diagramDrawing"),
    )
)
"""The kinds of parts that are not checked for lost text: they have none, or it is converted in another form."""


def with_signs(xls: bytes) -> bytes:
    """Give red negative numbers their sign. The replacement has the same length, because the file has offsets."""
    return _UNSIGNED_RED.sub(b';"-"""', xls)


def main_part(package: OfficePackage) -> str:
    """The path of the package's main part, such as `word/document.xml`. Empty if it has none."""
    usual = package.paths(r"content\.xml|word/document\.xml|ppt/presentation\.xml|xl/workbook\.(xml|bin)")
    return next(iter(package.related("", "officeDocument") or usual), "")


def with_skipped_content(
    package: OfficePackage, read_part: Callable[[bytes, str], Extracted]
) -> tuple[bytes, list[str], list[str]]:
    """The rewritten archive, further paragraphs to append to its text, and notices for the user.

    `read_part` converts a document that is inserted into this one, given its content and path.
    It raises ValueError if it cannot.
    """
    name, notices = package.name, list[str]()

    def inserted(path: str) -> str:
        try:
            found = read_part(package.read(path), path)
        except ValueError:
            found = None
        if found is None or found.pictures or found.notices:
            notices[:] = [
                f"The model does not see all of a document that is inserted into {name}. Save it again in Word."
            ]
        return found.text if found else ""

    match local_name(package.root(main := main_part(package))):
        case "document":
            (roots, further), wrap = amend_word(package, main, inserted), word_text
        case "presentation":
            (roots, further), wrap = amend_slides(package, main), slide_text
        case "document-content":
            (roots, further), wrap = amend_open_document(package), open_text
        case _:
            return package.saved(), [], []
    recover([slot for root in roots for slot in _content(root)], wrap, lambda: raw_markdown(package.saved(), name))
    return package.saved(), [*dict.fromkeys(further)], notices


def left_out(package: OfficePackage, text: str) -> list[str]:
    """Find the paragraphs with a word that is missing from the converted `text`. Each becomes `[other text: …]`."""
    main = main_part(package)
    found: list[str] = []
    pending = [*package.listed(main, "sldId").values()] if local_name(package.root(main)) == "presentation" else [main]
    seen = set(pending)
    for path in pending:
        root = package.root(path)
        if (body := root.find("{*}body")) is not None and local_name(root) == "document-content":
            root = body
        choose_alternatives(root)
        lines: dict[Element, list[str]] = {}
        for slot in _content(root) if path == main else ((each, "text") for each in root.iter("{*}t") if each.text):
            if path == main or next(holder_of(slot).iterancestors("{*}oMath"), None) is None:
                lines.setdefault(paragraph_of(slot), []).append(getattr(*slot))
        lost = {*missing_words((piece for pieces in lines.values() for piece in pieces), text)}
        found += [" ".join("".join(pieces).split()) for pieces in lines.values() if lost.intersection(pieces)]
        for kind, target in package.relations(path).values():
            if kind not in _TEMPLATES and target not in seen and target.lower().endswith(".xml"):
                seen.add(target)
                pending.append(target)
    return labelled("other text", dict.fromkeys(found))


def _content(root: Element) -> Iterator[TextSlot]:
    """The text slots that a reader of the document can see."""
    if "opendocument" in root.tag:
        return text_slots(root, UNSHOWN)
    # Outside `t` elements, text without letters is usually a measurement, so it is skipped.
    slots = text_slots(root, _SETTINGS)
    return (slot for slot in slots if local_name(holder_of(slot)) == "t" or re.search(r"[^\W\d]", getattr(*slot)))
