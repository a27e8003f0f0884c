"""The XML parts of a ZIP archive, and helpers for their elements. Pure.

Elements and attributes are found by their local names, because strict and transitional Office Open XML have different
namespaces.
"""

from __future__ import annotations

import io
import posixpath
import re
import zipfile
from collections.abc import Collection, Iterable, Iterator
from typing import Any
from urllib.parse import unquote

from lxml import etree  # pyright: ignore[reportAttributeAccessIssue] - lxml has no types

from meshinfer.documents.marks import finished

Element = Any
TextSlot = tuple[Element, str]
"""A place where lxml keeps text: an element, and the name of its attribute, `text` or `tail`."""

_OPTIONS: dict[str, Any] = {
    "resolve_entities": False,
    "no_network": True,
    "huge_tree": True,
    "remove_comments": True,
    "remove_pis": True,
}
_PARSER = etree.XMLParser(recover=True, **_OPTIONS)


class OfficePackage:
    """The parts of a ZIP archive, with the changes that are made to them."""

    _compression = zipfile.ZIP_STORED

    def __init__(self, archive: zipfile.ZipFile) -> None:
        self._archive = archive
        self._names = {_key(name): name for name in archive.namelist()}
        self._edited: dict[str, Element] = {}

    def paths(self, pattern: str) -> list[str]:
        return sorted(path for path in self._names.values() if re.fullmatch(pattern, path))

    def has(self, path: str) -> bool:
        return _key(path) in self._names

    def read(self, path: str) -> bytes:
        """The content of the part at `path`. Empty if the part is missing."""
        return self._archive.read(self._names[_key(path)]) if self.has(path) else b""

    def root(self, path: str) -> Element:
        """The root element of a part, including any edits. A part that is missing or not XML gives an empty element."""
        if _key(path) in self._edited:
            return self._edited[_key(path)]
        root = self._parsed(self.read(path)) if self.has(path) else None
        return etree.Element("empty") if root is None else root

    def _parsed(self, xml: bytes) -> Element | None:
        return etree.fromstring(xml, _PARSER) if xml.strip() else None

    def edited(self, path: str) -> Element:
        """Like `root`, but changes to the returned element are included when the package is saved."""
        return self.replaced(path, self.root(path))

    def replaced(self, path: str, root: Element) -> Element:
        self._edited[_key(path)] = root
        return root

    def streamed(self, path: str, *tags: str) -> Iterator[Element]:
        """Parse a part incrementally, and yield each completed element that has one of the `tags`.

        Raises XMLSyntaxError if the part is damaged, and KeyError if it is missing.
        """
        with self._archive.open(self._names[_key(path)]) as part:
            for _, element in etree.iterparse(part, tag=[f"{{*}}{tag}" for tag in tags], **_OPTIONS):
                yield element

    def relations(self, path: str) -> dict[str, tuple[str, str]]:
        """The kind and path of each part that the part at `path` refers to, by relationship id.

        An empty `path` gives the relationships of the package itself.
        """
        folder, name = posixpath.split(path)
        return {
            each.get("Id"): (each.get("Type", "").rpartition("/")[2], resolved(path, each.get("Target", "")))
            for each in self.root(posixpath.join(folder, "_rels", f"{name}.rels")).iter("{*}Relationship")
            if each.get("TargetMode") != "External"
        }

    def related(self, path: str, *kinds: str) -> list[str]:
        return [target for kind, target in self.relations(path).values() if kind in kinds]

    def listed(self, path: str, tag: str) -> dict[Element, str]:
        """Map each `tag` element at `path` that refers to another part to that part's path, in document order."""
        targets = self.relations(path)
        found = (
            (each, value)
            for each in self.root(path).iter(f"{{*}}{tag}")
            for key, value in each.items()
            if key.endswith("}id")
        )
        return {each: targets[key][1] for each, key in found if key in targets}

    def saved(self) -> bytes:
        out = io.BytesIO()
        with zipfile.ZipFile(out, "w") as archive:
            for path in dict.fromkeys(self._archive.namelist()):
                if (key := _key(path)) in self._edited:
                    data = etree.tostring(self._edited[key], encoding="UTF-8", xml_declaration=True, standalone=True)
                else:
                    data = self._archive.read(path)
                # OpenDocument requires an uncompressed `mimetype`.
                archive.writestr(path, data, zipfile.ZIP_STORED if key == "mimetype" else self._compression)
        return out.getvalue()


def _key(path: str) -> str:
    return unquote(path).replace("\\", "/").lower()


def resolved(path: str, target: str) -> str:
    """Resolve `target`, a link in the part at `path`, to a path within the archive."""
    return posixpath.normpath(posixpath.join(posixpath.dirname(path), target)).lstrip("/")


def local_name(element: Element) -> str:
    return element.tag.rpartition("}")[2] if isinstance(element.tag, str) else ""


def attribute(element: Element | None, name: str) -> str:
    """An attribute's value in any namespace, or "" if it or the element is missing."""
    items = () if element is None else element.items()
    return next((value for key, value in items if key.rpartition("}")[2] == name), "")


def is_on(element: Element | None) -> bool:
    """Whether a switch such as `<strike/>` is there, and not turned off by its value."""
    return element is not None and attribute(element, "val") not in ("0", "false", "off")


def nested(like: Element, path: str, text: str | None = None) -> Element:
    """Create a chain of nested elements from a path such as `r/t`, in the namespace of `like`.

    The innermost gets `text`.
    """
    tag, _, rest = path.partition("/")
    new = etree.Element(etree.QName(etree.QName(like).namespace, tag))
    if rest:
        new.append(nested(like, rest, text))
    else:
        new.text = text
    return new


def remove(element: Element) -> None:
    """Remove an element, but not the text after it."""
    if (parent := element.getparent()) is None:
        return
    before = element.getprevious()
    holder, place = (parent, "text") if before is None else (before, "tail")
    setattr(holder, place, (getattr(holder, place) or "") + (element.tail or "") or None)
    parent.remove(element)


def choose_alternatives(root: Element) -> None:
    """Replace each `AlternateContent` element with its first branch that has text.

    The branches hold the same content, for newer and for older programs.
    """
    for each in reversed([*root.iter("{*}AlternateContent")]):
        chosen = next((branch for branch in each if branch.find(".//{*}t") is not None), None)
        if chosen is not None and each.getparent() is not None:
            for child in [*chosen]:
                each.addprevious(child)
            remove(each)


def text_slots(element: Element, skipped: Collection[str] = ()) -> Iterator[TextSlot]:
    """Yield the slots that have text, in document order, except within the elements that `skipped` names."""
    walk = etree.iterwalk(element, events=("start", "end"))
    for event, each in walk:
        if event == "end":
            if each.tail and each is not element:
                yield each, "tail"
        elif local_name(each) in skipped or not isinstance(each.tag, str):
            walk.skip_subtree()
        elif each.text:
            yield each, "text"


def holder_of(slot: TextSlot) -> Element:
    return slot[0] if slot[1] == "text" else slot[0].getparent()


def paragraphs(root: Element) -> list[str]:
    """The text of each paragraph of Office Open XML, without field codes and deleted text."""
    found: dict[Element, list[str]] = {}
    for each in root.iter("{*}t", "{*}tab", "{*}ptab", "{*}br"):
        text = (each.text or "") if local_name(each) == "t" else " "
        found.setdefault(next(each.iterancestors("{*}p"), root), []).append(text)
    return [text for texts in found.values() if (text := " ".join("".join(texts).split()))]


def labelled(label: str, texts: Iterable[str]) -> list[str]:
    """Format each non-empty text as `[label: text]`. In headers and footers, bare page numbers are dropped."""
    is_margin = label in ("header", "footer")
    return [f"[{label}: {finished(text)}]" for text in texts if text and not (is_margin and text.isdigit())]
