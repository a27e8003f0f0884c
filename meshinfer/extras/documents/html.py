"""Converts a web page or an EPUB to Markdown.

lxml repairs the markup. A web page is then wrapped as an EPUB with one chapter, which anydoc converts.
"""

from __future__ import annotations

import io
import re
import zipfile
from collections.abc import Callable
from dataclasses import replace

from lxml import etree  # pyright: ignore[reportAttributeAccessIssue] - lxml has no types

from meshinfer.base.decoding import decode_with_guess, guess_notice
from meshinfer.extras.documents.conversion import converted, raw_markdown
from meshinfer.extras.documents.css import StyleRules
from meshinfer.extras.documents.document import Extracted
from meshinfer.extras.documents.marks import Look, finished, marked
from meshinfer.extras.documents.office_package import Element, OfficePackage, resolved, text_slots
from meshinfer.extras.documents.recovery import recover

_BOOK = {
    "mimetype": "application/epub+zip",
    "META-INF/container.xml": '<container xmlns="urn:oasis:names:tc:opendocument:xmlns:container"><rootfiles>'
    '<rootfile full-path="book.opf" media-type="application/oebps-package+xml"/></rootfiles></container>',
    "book.opf": '<package xmlns="http://www.idpf.org/2007/opf"><manifest>'
    '<item id="page" href="page.xhtml" media-type="application/xhtml+xml"/></manifest>'
    '<spine><itemref idref="page"/></spine></package>',
}
_CHARSET = re.compile(rb"""<(?:meta[^>]+charset|\?xml[^>]+encoding)\s*=\s*["']?([\w-]+)""", re.IGNORECASE)
_CONTROLS = re.compile("[\0-\x08\x0b\x0c\x0e-\x1f\ufffe\uffff]")
_SELF_CLOSED = re.compile(r"<(title|script|style|textarea|iframe)\b([^<>]*)/>", re.IGNORECASE)
"""Self-closing XHTML tags that an HTML parser treats as unclosed, so that the rest of the page becomes raw text."""
_BLOCKS = (
    *("div", "dl", "dt", "dd", "details", "summary", "fieldset", "legend", "address", "form", "textarea", "figcaption"),
    *("section", "article", "aside", "main", "nav", "header", "footer", "figure", "center"),
)
"""Elements on lines of their own that anydoc would join to their neighbours."""
_HEADINGS = ("h1", "h2", "h3", "h4", "h5", "h6")
_CONTAINERS = ("p", "table", "ul", "ol", "pre", "blockquote", *_HEADINGS)
_ROW_GROUPS = ("thead", "tbody", "tfoot")
_KEPT = ("colspan", "rowspan", "alt", "start", "type", "checked", "value", "reversed", "display")
"""The attributes that affect the text. Addresses are dropped, because they take more tokens than most pages' text."""
_IN_FORMULA = Look()
"""Text inside `<math>` gets no formatting marks, because a formula is converted to TeX, which cannot hold them."""
_SMALL, _SHIFT = re.compile(r"0?\.[4-8]\d*em|[4-8]\d%|smaller"), re.compile(r"(-?)0?\.[2-9]\d*em")
"""Match a small font size and a vertical offset. LibreOffice's EPUB files use both for superscripts and subscripts."""
_LIST_TYPES = {"lower-(alpha|latin)": "a", "upper-(alpha|latin)": "A", "lower-roman": "i", "upper-roman": "I"}


def read_html(file: bytes, name: str) -> Extracted:
    notices = [f"The model sees the text of {name}, without its markup and pictures. To send the source, name it .txt."]
    text = html_text(file, name, notices)
    return Extracted(text, notices=tuple(notices))


def html_text(file: bytes, name: str, notices: list[str], linked: Callable[[str], str] = lambda _: "") -> str:
    """Convert a web page to Markdown. `linked` takes the address of a style sheet, and returns its content."""
    if (root := _parsed(file, name, notices)) is None:
        return ""
    _simplify(root, linked, _KEPT)

    def book() -> bytes:
        out = io.BytesIO()
        with zipfile.ZipFile(out, "w") as archive:
            for path, content in {**_BOOK, "page.xhtml": etree.tostring(root, encoding="utf-8")}.items():
                archive.writestr(path, content)
        return out.getvalue()

    if not "".join(root.xpath("//body//text()")).strip():
        return ""
    _recover([root], lambda: raw_markdown(book(), name, "epub"))
    return finished(converted(book(), name, "epub")[0])


def with_simple_chapters(package: OfficePackage, notices: list[str]) -> bytes:
    """Rewrite an EPUB so that anydoc converts all the visible text of its chapters."""
    roots: list[Element] = []
    for index in (each.get("full-path", "") for each in package.root("META-INF/container.xml").iter("{*}rootfile")):
        listing = package.root(index)
        chapters = {each.get("idref") for each in listing.iter("{*}itemref")}
        for item in listing.iter("{*}item"):
            path = resolved(index, item.get("href", ""))
            is_chapter = item.get("id") in chapters and "html" in item.get("media-type", "html")
            if is_chapter and (root := _parsed(package.read(path), package.name, notices)) is not None:

                def linked(target: str, path: str = path) -> str:
                    return package.read(resolved(path, target)).decode(errors="replace")

                _simplify(root, linked, (*_KEPT, "src", "href", "id"))
                roots.append(package.replaced(path, root))
    _recover(roots, lambda: raw_markdown(package.saved(), package.name, "epub"))
    return package.saved()


def _parsed(file: bytes, name: str, notices: list[str]) -> Element | None:
    """The root of a page, or None if it is empty. A guessed encoding is added to `notices`."""
    declared = found[1].decode().lower() if (found := _CHARSET.search(file, 0, 4096)) else ""
    # Browsers read Latin-1 as Windows-1252.
    source, guess = decode_with_guess(file, "cp1252" if declared == "iso-8859-1" else declared)
    notices += [guess_notice(name, guess)] * bool(guess)
    source = _SELF_CLOSED.sub(r"<\1\2></\1>", _CONTROLS.sub(" ", source))
    source = re.sub(r"(?i)</(body|html)\s*>", "", source)  # browsers also show the content after these closing tags
    parser = etree.HTMLParser(encoding="utf-8", remove_comments=True, remove_pis=True, no_network=True, huge_tree=True)
    return etree.fromstring(source.encode(), parser) if source.strip() else None


def _recover(roots: list[Element], convert: Callable[[], str]) -> None:
    def wrap(parent: Element, text: str) -> Element | None:
        if parent.tag not in ("p", "body", "div", "li", "td", "th", "blockquote"):
            return None
        new = etree.Element("span" if parent.tag == "p" else "p")
        new.text = text
        return new

    recover([slot for root in roots for slot in text_slots(root, ("head", "math"))], wrap, convert)


def _simplify(root: Element, linked: Callable[[str], str], kept: tuple[str, ...]) -> None:
    """Add marks for styles such as hidden or struck-out text, and reduce the page to elements that anydoc knows.

    `linked` reads a style sheet. `kept` names the attributes to keep.
    """
    sheets = (each for each in root.iter("style", "link") if each.get("media") != "print")
    rules = StyleRules(
        each.text or linked(each.get("href", ""))
        for each in sheets
        if each.tag == "style" or each.get("rel") == "stylesheet"
    )
    etree.strip_elements(root, "script", "style", "link", "template", "noscript", "iframe", "datalist", with_tail=False)
    styles = {each: rules.properties(each) for each in root.iter(etree.Element)}
    roles = {each: each.get("role", "").lower() for each in root.iter("table")}
    looks: dict[Element, Look] = {}
    for element, style in styles.items():
        look = looks[element] = _look(element, style, looks.get(element.getparent(), Look()))
        _simplify_element(element, style)
        if "tick" in style:
            element.text = f"{style['tick']} {element.text or ''}"
        element.text = element.text and marked(_CONTROLS.sub(" ", element.text), look)
        for child in element:
            child.tail = child.tail and marked(_CONTROLS.sub(" ", child.tail), look)
        attributes = {name: _CONTROLS.sub(" ", element.get(name)) for name in kept if name in element.attrib}
        if emphasis := [
            f"{key}:{style[key]}" for key in ("font-weight", "font-style") if key in style and "id" in kept
        ]:
            attributes["style"] = ";".join(emphasis)
        # An EPUB often wraps its cover picture in SVG, whose `<image>` has `xlink:href` instead of `src`.
        if element.tag == "image":
            attributes["src"] = element.get("xlink:href", "") * ("src" in kept)
        element.attrib.clear()
        element.attrib.update(attributes)
    frames = {outer for each in roles for outer in each.iterancestors("table")}
    for table, role in reversed(roles.items()):
        rows = _rows(table)
        if _is_layout(table, rows, is_declared=role in ("presentation", "none"), is_frame=table in frames):
            _unwrap(table, rows)
    # Browsers show a list that is a direct child of another list as part of the preceding item.
    for inner in root.xpath("//ul/ul | //ul/ol | //ol/ul | //ol/ol"):
        if (item := inner.getprevious()) is not None and item.tag == "li":
            item.append(inner)
        else:
            inner.getparent().tag = "div" if inner.getparent().find("li") is None else inner.getparent().tag


def _look(element: Element, style: dict[str, str], outer: Look) -> Look:
    position = {"sup": "super", "sub": "sub"}.get(element.tag) or style.get("vertical-align")
    is_small = element.tag == "span" and _SMALL.fullmatch(style.get("font-size", ""))
    if is_small and style.get("position") == "relative" and (shift := _SHIFT.fullmatch(style.get("top", ""))):
        position = "super" if shift[1] else "sub"
    is_hidden = (
        style.get("display", "none" * ("hidden" in element.attrib)) == "none" or style.get("visibility") == "hidden"
    )
    if element.tag == "math" or outer is _IN_FORMULA:
        return _IN_FORMULA
    return replace(
        outer,
        is_struck=outer.is_struck
        or element.tag in ("s", "del", "strike")
        or "line-through" in style.get("text-decoration", ""),
        # Ignore a hidden <html> or <body>, because a script normally reveals it.
        is_hidden=outer.is_hidden or (is_hidden and element.tag not in ("html", "body")),
        is_raised=outer.is_raised or (position == "super" and element.tag not in ("td", "th")),
        is_lowered=outer.is_lowered or position == "sub",
        font=(style.get("font-family") or element.get("face") or outer.font).partition(",")[0].strip("'\" "),
    )


def _simplify_element(element: Element, style: dict[str, str]) -> None:
    display = style.get("display")
    if element.tag in _BLOCKS or (display in ("none", "block", "flex", "grid") and element.tag in ("span", "label")):
        if _has(element, *_BLOCKS, *_CONTAINERS):
            element.tag = "div"
        elif display in ("inline", "inline-block") or (display == "none" and element.tag == "span"):
            element.tag, element.tail = "span", f"{' ' * (display != 'inline')}{element.tail or ''}"
        else:
            element.tag = "p"
    elif element.tag in ("button", "label"):
        element.tail = f" {element.tail or ''}"
    elif not element.tag.isalnum() or element.tag in ("s", "del", "strike"):
        # Turn unknown tags (Word's <o:p>, custom elements) into spans, and strike tags too: marks replace those.
        element.tag = "span"
    elif element.tag == "ol":
        for pattern, kind in _LIST_TYPES.items():
            if re.search(pattern, style.get("list-style", "")):
                element.set("type", kind)
    elif element.tag == "input" and element.get("type", "text").lower() not in ("hidden", "password"):
        is_box = element.get("type", "").lower() in ("checkbox", "radio")
        entry = ("[x]" if "checked" in element.attrib else "[ ]") if is_box else element.get("value", "")
        element.tag, element.text = "span", f" {_CONTROLS.sub(' ', entry)} "
    elif element.tag == "select":
        chosen = element.xpath(".//option[@selected]") or element.xpath(".//option")[:1]
        element.tag, element.text, element[:] = "span", f" {', '.join(each.text or '' for each in chosen)} ", []


def _rows(table: Element) -> list[list[Element]]:
    """The cells of each row, without those of nested tables.

    Rows and cells are moved out of wrappers such as `<form>`.
    """
    parts = [each for each in table.iter("tr", "td", "th") if _owner(each) is table]
    rows: dict[Element, list[Element]] = {}
    for part in parts:
        expected = ("table", *_ROW_GROUPS) if part.tag == "tr" else ("tr",)
        home = next(part.iterancestors("table", *expected))
        while home.tag in expected and part.getparent() is not home:
            part.getparent().addprevious(part)
        if part.tag != "tr":
            rows.setdefault(home, []).append(part)
    return [*rows.values()]


def _is_layout(table: Element, rows: list[list[Element]], *, is_declared: bool, is_frame: bool) -> bool:
    """Whether a table only positions its content, instead of holding tabular data.

    `is_frame` says that it originally contained other tables, and `is_declared` that it has the role `presentation` or
    `none`. That role is not conclusive, because e-mail templates also give it to the table of a receipt's items.
    """
    filled = [places for row in rows if (places := [at for at, cell in enumerate(row) if _is_filled(cell)])]
    is_grid = sum(len(places) > 1 for places in filled) > 1
    has_header = any(cell.tag == "th" and _is_filled(cell) and not _has(cell, "div") for row in rows for cell in row)
    if has_header and len(filled) > 1 and not is_declared:
        return False
    if is_frame and _has(table, "table", *_HEADINGS):
        return True
    if is_declared or is_frame or next(table.iterancestors("table"), None) is not None:
        return not is_grid or (not has_header and _has(table, *_HEADINGS[:2]))
    return len({at for places in filled for at in places}) < 2 or (not is_grid and _has(table, *_HEADINGS))


def _unwrap(table: Element, rows: list[list[Element]]) -> None:
    """Turn a table into paragraphs. Short cells of a row stay on one line, because they are often a label and its value."""
    for row in rows:
        cells = [*filter(_is_filled, row)]
        if len(cells) > 1 and all(map(_is_one_line, cells)) and row[0].getparent().tag == "tr":
            for each in (each for cell in row for each in cell.iter("td", "th", "p", "div")):
                each.tag = "span"
            for cell in cells[:-1]:
                cell.tail = f"{cell.tail or ''} | "
    parts = [each for each in table.iter("caption", *_ROW_GROUPS, "tr", "td", "th") if _owner(each) is table]
    for each in (*reversed(parts), table):
        each.tag = "div" if _has(each, *_BLOCKS, *_CONTAINERS) else "p"


def _owner(part: Element) -> Element:
    return next(part.iterancestors("table"))


def _has(element: Element, *tags: str) -> bool:
    return next(element.iterdescendants(*tags), None) is not None


def _is_filled(cell: Element) -> bool:
    return any(text.strip() for text in cell.itertext()) or any(each.get("alt") for each in cell.iter("img"))


def _is_one_line(cell: Element) -> bool:
    return not _has(cell, "br", *_CONTAINERS[1:]) and sum(map(_is_filled, cell.iter("p"))) < 2
