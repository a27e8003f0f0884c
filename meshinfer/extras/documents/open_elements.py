"""The text, styles and form fields of OpenDocument elements, which documents and workbooks have in common. Pure."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import replace
from functools import cache

from meshinfer.extras.documents.marks import Look, marked, tick
from meshinfer.extras.documents.numbering import ListLevel, style_like
from meshinfer.extras.documents.office_package import Element, attribute, local_name
from meshinfer.extras.documents.symbols import is_symbol_font, tick_of

OFFICE, TABLE, TEXT = (f"{{urn:oasis:names:tc:opendocument:xmlns:{name}:1.0}}" for name in ("office", "table", "text"))
PLAIN = Look()
UNSHOWN = frozenset(("binary-data", "note-citation", "forms", "desc", "title", "math", "table-of-content-source"))
"""The elements whose text is not expected in the Markdown, and so does not count as lost."""
_LONGEST_CHAIN = 32
"""Maximum length of a chain of inherited styles. A damaged file may have a cycle."""
_MOST_SPACES = 1000


def paragraph_texts(root: Element) -> list[str]:
    return [text for each in root.iter("{*}p", "{*}h") if (text := " ".join(paragraph_text(each).split()))]


def paragraph_text(element: Element) -> str:
    """The text of a paragraph, without that of the paragraphs in its frames."""
    parts = [element.text or ""]
    for each in element:
        name = local_name(each)
        inner = paragraph_text(each) if isinstance(each.tag, str) and name not in ("p", "h", *UNSHOWN) else ""
        if name == "s":
            inner = " " * min(count_in(attribute(each, "c")), _MOST_SPACES)
        parts += [{"tab": "\t", "line-break": "\n"}.get(name, inner), each.tail or ""]
    return "".join(parts)


class OpenStyles:
    def __init__(self, *roots: Element) -> None:
        """Collect the styles in `roots`. Later roots override the styles of earlier ones."""
        groups = [group for root in roots for group in root.iterchildren("{*}styles", "{*}automatic-styles")]
        found = [each for group in groups for each in group]
        self._styles = {(attribute(each, "family"), attribute(each, "name")): each for each in found}
        self.lists = {attribute(each, "name"): _levels(each) for each in found if local_name(each) == "list-style"}
        self.outline = next((_levels(each) for each in found if local_name(each) == "outline-style"), {})
        self.properties = cache(self._properties)
        self.look = cache(self._look)

    def is_struck_cell(self, shown_name: str) -> bool:
        """Whether the cell style with this display name strikes out its text.

        Conditional formats use display names. The stored name escapes special characters, such as a space as `_20_`.
        """
        return self.look(
            "table-cell", re.sub(r"[^\w.-]", lambda each: f"_{ord(each[0]):x}_", shown_name), PLAIN
        ).is_struck

    def _properties(self, family: str, name: str) -> dict[str, str]:
        """The attributes of a style and of its properties, with those that it inherits."""
        found: dict[str, str] = {}
        for _ in range(_LONGEST_CHAIN):
            if not name or (style := self._styles.get((family, name))) is None:
                break
            found = {key.rpartition("}")[2]: value for each in (style, *style) for key, value in each.items()} | found
            name = attribute(style, "parent-style-name")
        return found

    def _look(self, family: str, name: str, outer: Look) -> Look:
        own, look = self.properties(family, name), outer
        # Check both attributes: if only part of a cell is struck out, LibreOffice writes only the `-type` one.
        if strikes := [own[key] for key in ("text-line-through-style", "text-line-through-type") if key in own]:
            look = replace(look, is_struck="none" not in strikes)
        if position := own.get("text-position"):
            is_raised, is_lowered = bool(re.match("super|[1-9]", position)), position.startswith(("sub", "-"))
            look = replace(look, is_raised=is_raised, is_lowered=is_lowered)
        if font := own.get("font-family", "").strip("'") or own.get("font-name"):
            # Strip the digit that is appended to the name when a file declares the same font a second time.
            font = re.sub(r"(?<! )\d$", "", font)
            look = replace(look, font=font if is_symbol_font(font) else "")
        look = replace(look, is_hidden=True) if own.get("display") == "none" else look
        return PLAIN if look == PLAIN else look


def mark_text(element: Element, styles: OpenStyles, look: Look) -> None:
    """Put markers around the text in `element` that is struck out, raised, lowered or hidden. `look` is its parent's."""
    name = local_name(element)
    if name in ("note", "annotation", "frame"):
        look = Look(is_hidden=look.is_hidden)
    if family := {"span": "text", "p": "paragraph", "h": "paragraph"}.get(name):
        look = styles.look(family, element.get(f"{TEXT}style-name", ""), look)
    elif name in UNSHOWN:
        return
    elif name == "table-cell" and attribute(element, "value").startswith("-"):
        restore_sign(element)
    elif element.get(f"{TEXT}display") == "none" or element.get(f"{TEXT}is-hidden") == "true":
        look = replace(look, is_hidden=True)
    if name in ("p", "h") and any(
        attribute(each, "is-hidden") == "true" for each in element.iter("{*}hidden-paragraph")
    ):
        look = replace(look, is_hidden=True)
    if look is not PLAIN and element.text:
        element.text = marked(element.text, look)
    for each in element:
        mark_text(each, styles, look)
        if look is not PLAIN and each.tail:
            each.tail = marked(each.tail, look)


def restore_sign(cell: Element) -> None:
    """Give a negative number its sign if only its colour shows it."""
    shown = cell.find("{*}p")
    if (
        shown is not None
        and re.search("[1-9]", text := paragraph_text(shown))
        and not re.search("[-−(▲△▼]|CR|DR", text.upper())
    ):
        shown.text = f"-{shown.text or ''}"


def _levels(style: Element) -> dict[int, ListLevel]:
    levels: dict[int, ListLevel] = {}
    for each in style:
        depth, start = count_in(attribute(each, "level")), count_in(attribute(each, "start-value"))
        if local_name(each).endswith("bullet"):
            face = each.find("{*}text-properties")
            font = attribute(face, "font-family").strip("'") or attribute(face, "font-name")
            levels[depth - 1] = ListLevel(tick_of(attribute(each, "bullet-char"), font), "bullet")
        elif not local_name(each).endswith("image"):
            first = max(depth - count_in(attribute(each, "display-levels")), 0) + 1
            numbers = ".".join(
                f"%{at}" for at in range(first, min(depth, 9) + 1) if at == depth or _is_counted(levels, at)
            )
            pattern = (
                attribute(each, "num-prefix")
                + numbers * bool(attribute(each, "num-format"))
                + attribute(each, "num-suffix")
            )
            pattern = re.sub(r"(%\d)%", r"\1", attribute(each, "num-list-format")) or pattern
            is_legal = attribute(each, "is-legal") == "true"
            levels[depth - 1] = ListLevel(pattern, style_like(attribute(each, "num-format")), start, is_legal=is_legal)
    return levels


def _is_counted(levels: Mapping[int, ListLevel], number: int) -> bool:
    return number - 1 in levels and levels[number - 1].style not in ("none", "bullet")


def count_in(text: str | None) -> int:
    """The count in an attribute. It is 1 if the attribute is missing or damaged."""
    return int(text) if text and text.isdecimal() and len(text) < 10 else 1


def form_controls(root: Element) -> dict[str, Element]:
    return {attribute(each, "id"): each for form in root.iter("{*}forms") for each in form.iter("{*}*")}


def field_text(field: Element, controls: Mapping[str, Element]) -> str:
    """What a form field shows."""
    if (control := controls.get(attribute(field, "control") or "-")) is not None:
        if local_name(control) in ("checkbox", "radio"):
            state = attribute(control, "current-state") or attribute(control, "state")
            return f"{tick(state == 'checked' or attribute(control, 'current-selected') == 'true')} {attribute(control, 'label')}"
        chosen = (
            attribute(each, "label")
            for each in control.iter("{*}option")
            if attribute(each, "current-selected") == "true"
        )
        return ", ".join(chosen) or attribute(control, "current-value") or attribute(control, "label")
    values = [(attribute(each, "name"), attribute(each, "value")) for each in field.iter("{*}param")]
    if attribute(field, "type").endswith("FORMCHECKBOX"):
        return tick(("Checkbox_Checked", "true") in values)
    entries = [value for name, value in values if name == "Dropdown_ListEntry"]
    return "".join(entries[int(dict(values).get("Dropdown_Selected") or 0) :][:1])
