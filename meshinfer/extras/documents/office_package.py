"""The XML parts of a ZIP archive, and helpers for their elements. Pure.

Elements and attributes are found by their local names, because strict and transitional Office Open XML have different
namespaces.
"""

from __future__ import annotations

import io
import posixpath
import re
import zipfile
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import Any
from urllib.parse import unquote

from lxml import etree  # pyright: ignore[reportAttributeAccessIssue] - lxml has no types

from meshinfer.base.errors import BadInput
from meshinfer.base.units import format_bytes
from meshinfer.extras.documents.document import MAX_UNPACKED_BYTES, protected, too_large
from meshinfer.extras.documents.marks import finished

Element = Any
TextSlot = tuple[Element, str]
"""A place where lxml keeps text: an element, and the name of its attribute, `text` or `tail`."""

_OPTIONS: dict[str, Any] = {"resolve_entities": False, "no_network": True, "huge_tree": True}
_WITHOUT_COMMENTS: dict[str, Any] = {**_OPTIONS, "remove_comments": True, "remove_pis": True}
_STRICT_PARSER = etree.XMLParser(**_OPTIONS)
_REPAIRING_PARSER = etree.XMLParser(recover=True, **_WITHOUT_COMMENTS)


class OfficePackage:
    """The parts of a ZIP archive. Saving it changes only the edited parts.

    `is_for_user` says that the user gets the saved copy. It is then compressed, and a damaged part raises
    XMLSyntaxError, because a repair could drop the user's cells.

    Raises:
        BadInput: the file is protected, or too large. `refusal` makes the error for the latter.
    """

    def __init__(
        self, file: bytes, name: str, *, is_for_user: bool = False, refusal: Callable[[str, str], BadInput] = too_large
    ) -> None:
        self.name, self._is_for_user = name, is_for_user
        self._archive = zipfile.ZipFile(io.BytesIO(file))
        self._names = {_key(path): path for path in self._archive.namelist()}
        self._edited: dict[str, Element] = {}
        if sum(part.file_size for part in self._archive.infolist()) > MAX_UNPACKED_BYTES:
            raise refusal(name, f"has more than {format_bytes(MAX_UNPACKED_BYTES)} when unpacked")
        if re.search(rb"[<:]encryption-data", self.read("META-INF/manifest.xml")):
            raise protected(name)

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
        xml, parser = self.read(path), _STRICT_PARSER if self._is_for_user else _REPAIRING_PARSER
        root = etree.fromstring(xml, parser) if xml.strip() else None
        return etree.Element("empty") if root is None else root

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
            for _, element in etree.iterparse(part, tag=[f"{{*}}{tag}" for tag in tags], **_WITHOUT_COMMENTS):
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
                is_compressed = self._is_for_user and key != "mimetype"
                archive.writestr(path, data, zipfile.ZIP_DEFLATED if is_compressed else zipfile.ZIP_STORED)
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


def appended(parent: Element, tag: str, attributes: dict[str, str] | None = None) -> Element:
    """Append a new child to `parent`, and return it. A tag without a namespace gets that of the parent."""
    name = tag if tag.startswith("{") else etree.QName(etree.QName(parent).namespace, tag)
    return etree.SubElement(parent, name, attributes)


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


def text_slots(element: Element, skipped: Collection[str]) -> Iterator[TextSlot]:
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
