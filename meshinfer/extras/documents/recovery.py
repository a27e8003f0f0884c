"""Finds text that the conversion to Markdown drops, and copies it into an element that the converter keeps.

`recover` edits the document in place. It temporarily replaces each piece of text with a serial number (a *probe*), and
converts the document to see which numbers are lost. `missing_words` finally checks the result word by word.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence

from meshinfer.base.errors import BadInput
from meshinfer.extras.documents.marks import PROBE, without_marks
from meshinfer.extras.documents.office_package import Element, TextSlot, holder_of, local_name

_WORD = re.compile(r"[^\W_]+")
_SERIAL = re.compile(rf"{PROBE}(\d+){PROBE}")
_PARAGRAPHS = frozenset(("p", "h", "li", "td", "th"))

Wrap = Callable[[Element, str], Element | None]
"""Takes a parent and a text.

Returns a new child element that shows the text, or None if the parent cannot show text.
"""


def recover(slots: Sequence[TextSlot], wrap: Wrap, convert: Callable[[], str]) -> None:
    """Find the slots whose text `convert` loses, and repeat that text in the nearest element that is converted."""
    texts: list[str] = [getattr(*slot) for slot in slots]
    owners = [paragraph_of(slot) for slot in slots]
    probes = {each: wrap(each, f"{PROBE}{at}{PROBE}") for at, each in enumerate(dict.fromkeys(owners), len(slots))}
    for at, slot in enumerate(slots):
        setattr(*slot, f"{PROBE}{at}{PROBE}" if texts[at].strip() else texts[at])
    # Probe each paragraph too, because it may survive the conversion even if all its own text is lost.
    for owner, probe in probes.items():
        owner.extend([probe] * (probe is not None))
    try:
        arrived = {int(serial) for serial in _SERIAL.findall(convert())}
    except BadInput:  # the probes can push a valid file over a limit
        return
    finally:
        for slot, text in zip(slots, texts, strict=True):
            setattr(*slot, text)
        for owner, probe in probes.items():
            if probe is not None:
                owner.remove(probe)
    converted: set[Element] = set()
    for at, element in enumerate([*map(holder_of, slots), *probes]):
        while at in arrived and element is not None and element not in converted:
            converted.add(element)
            element = element.getparent()  # noqa: PLW2901
    lost: dict[Element, dict[Element, list[str]]] = {}
    for at, slot in enumerate(slots):
        if at not in arrived and (anchor := _anchor(slot[0], converted, wrap)) is not None:
            lost.setdefault(anchor, {}).setdefault(owners[at], []).append(texts[at])
    for anchor, found in lost.items():
        for owner, pieces in reversed(found.items()):
            text, parent = "".join(pieces), anchor.getparent()
            if text.strip() and (new := wrap(parent, text if owner is parent else f" {text} ")) is not None:
                new.tail, anchor.tail = anchor.tail, None
                anchor.addnext(new)


def paragraph_of(slot: TextSlot) -> Element:
    """The nearest paragraph, list item or cell around a slot, or else the element that holds it."""
    holder = holder_of(slot)
    return next((each for each in (holder, *holder.iterancestors()) if local_name(each) in _PARAGRAPHS), holder)


def _anchor(element: Element, converted: set[Element], wrap: Wrap) -> Element | None:
    """Where to insert lost text: the element or its nearest ancestor whose parent is converted and can hold text."""
    for parent in element.iterancestors():
        if parent in converted and wrap(parent, "") is not None:
            return element
        element = parent
    return None


def missing_words(texts: Iterable[str], result: str) -> list[str]:
    """The texts that have a word which the result lacks."""
    found = _WORD.findall(result)
    # Also search the joined words, because Markdown formatting can split a word in two.
    words, letters = set(found), "".join(found)
    return [
        text
        for text in dict.fromkeys(texts)
        if not all(word in words or word in letters for word in _WORD.findall(without_marks(text)))
    ]
