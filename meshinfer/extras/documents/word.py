"""Rewrites a Word document so that anydoc converts all the text that Word displays. Pure."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from functools import cache

from meshinfer.extras.documents.charts import chart_text
from meshinfer.extras.documents.marks import Look, marked, numbered, tick, verbatim
from meshinfer.extras.documents.numbering import ListLevel, next_label
from meshinfer.extras.documents.office_package import (
    Element,
    OfficePackage,
    attribute,
    choose_alternatives,
    is_on,
    labelled,
    local_name,
    nested,
    paragraphs,
    remove,
)
from meshinfer.extras.documents.symbols import symbol_of, tick_of

_DEEPEST = 8
_LONGEST_CHAIN = 32
"""Maximum length of a chain of inherited styles. A damaged file may have a cycle."""


def amend_word(package: OfficePackage, main: str, read_part: Callable[[str], str]) -> tuple[list[Element], list[str]]:
    """Rewrite the document in place. Returns the parts for anydoc, and the paragraphs of the headers and footers.

    `read_part` converts a document that is embedded in this one, given its path in the archive.
    """

    def part(kind: str) -> Element:
        return package.edited(next(iter(package.related(main, kind)), f"word/{kind}.xml"))

    styles, comments, lists = _Styles(part("styles")), part("comments"), part("numbering")
    notes = [*package.related(main, "footnotes", "endnotes")]
    margins = {path: kind for kind, path in package.relations(main).values() if kind in ("header", "footer")}
    for root in (comments, *map(package.edited, (main, *notes, *margins))):
        _accept_changes(root)
    _mark_runs(comments, styles, {})
    said = {attribute(each, "id"): " ".join(paragraphs(each)) for each in comments.iter("{*}comment")}
    for path in (main, *notes, *margins):
        root = package.root(path)
        choose_alternatives(root)
        _mark_runs(root, styles, said)
        _Lists(lists, styles).number(root)
        for chart, target in package.listed(path, "chart").items():
            if (run := next(chart.iterancestors("{*}r"), None)) is not None:
                run.addnext(nested(run, "r/t", verbatim(chart_text(package.root(target)))))
                remove(chart)
        for chunk, target in package.listed(path, "altChunk").items():
            chunk.addnext(nested(chunk, "p/r/t", verbatim(read_part(target))))
    references = package.root(main).iter("{*}footnoteReference", "{*}endnoteReference")
    cited = {(local_name(each).removesuffix("Reference"), attribute(each, "id")) for each in references}
    for note in [each for path in notes for each in package.root(path)]:
        if (local_name(note), attribute(note, "id")) not in cited:
            remove(note)
    roots = [package.root(path) for path in (main, *notes)]
    for each in [each for root in (*roots, styles.root) for each in root.iter("{*}strike", "{*}dstrike")]:
        remove(each)  # struck-out text is now marked in the text itself
    for each in lists.iter("{*}numFmt"):
        # Turn all lists into bullet lists, because their numbers are now written into the text.
        each.attrib.update(dict.fromkeys(each.attrib, "bullet"))
    return roots, [line for path, kind in margins.items() for line in labelled(kind, paragraphs(package.root(path)))]


def word_text(parent: Element, text: str) -> Element | None:
    """Create a Word element that shows `text` in `parent`, or return None. Implements `recovery.Wrap`."""
    if "wordprocessingml" not in parent.tag:
        return None
    if local_name(parent) in ("body", "tc", "txbxContent", "footnote", "endnote"):
        return nested(parent, "p/r/t", text)
    return nested(parent, "r/t", text) if local_name(parent) == "p" else None


def _value(element: Element | None, path: str) -> str:
    return "" if element is None else attribute(element.find("/".join(f"{{*}}{tag}" for tag in path.split("/"))), "val")


def _number(text: str, default: int) -> int:
    return int(text) if text.isdecimal() and len(text) < 10 else default


class _Styles:
    def __init__(self, root: Element) -> None:
        self.root = root
        self._by_id = {attribute(each, "styleId"): each for each in root.iter("{*}style")}
        self.run_properties = cache(self._run_properties)

    def chain(self, name: str) -> list[Element]:
        """A style, and then those that it is based on."""
        found: list[Element] = []
        while name in self._by_id and len(found) < _LONGEST_CHAIN:
            found.append(self._by_id[name])
            name = _value(found[-1], "basedOn")
        return found

    def _run_properties(self, name: str) -> dict[str, Element]:
        return {local_name(each): each for style in reversed(self.chain(name)) for each in style.iterfind("{*}rPr/*")}

    def look(self, paragraph_style: str, properties: Element | None) -> Look:
        own = {} if properties is None else {local_name(each): each for each in properties}
        found = self.run_properties(paragraph_style) | self.run_properties(attribute(own.get("rStyle"), "val")) | own
        position = attribute(found.get("vertAlign"), "val")
        return Look(
            is_struck=is_on(found.get("strike")) or is_on(found.get("dstrike")),
            is_hidden=is_on(found.get("vanish")),
            is_raised=position == "superscript",
            is_lowered=position == "subscript",
            font=attribute(found.get("rFonts"), "ascii"),
        )


def _accept_changes(root: Element) -> None:
    """Remove tracked deletions, and move table rows out of the content controls that wrap them."""
    for each in [*root.iter("{*}del", "{*}moveFrom", "{*}cellDel", "{*}pPrChange", "{*}rPrChange")]:
        owner = each.getparent().getparent()
        if local_name(each.getparent()) in ("trPr", "tcPr"):
            remove(owner)
        elif owner is None or local_name(owner) != "pPr":
            remove(each)
    for each in [*root.iterfind(".//{*}pPr/{*}rPr/{*}del"), *root.iterfind(".//{*}pPr/{*}rPr/{*}moveFrom")]:
        paragraph = each.getparent().getparent().getparent()
        if paragraph.find(".//{*}r") is None:
            remove(paragraph)
    for table in root.iter("{*}tbl"):
        for control in [*table.iterchildren("{*}sdt", "{*}customXml")]:
            for row in [each for each in control.iter("{*}tr") if next(each.iterancestors("{*}tbl")) is table]:
                control.addprevious(row)


def _mark_runs(root: Element, styles: _Styles, comments: Mapping[str, str]) -> None:
    for ruby in [*root.iter("{*}ruby")]:
        base, guide = ("".join(paragraphs(each)) for each in (ruby.find("{*}rubyBase"), ruby.find("{*}rt")))
        ruby.getparent().replace(ruby, nested(ruby, "t", f"{base}({guide})"))
    # For each open field, whether its code has ended and its displayed result has begun.
    fields: list[bool] = []
    for run in [*root.iter("{*}r")]:
        if "wordprocessingml" not in run.tag:
            continue
        style = _value(next(run.iterancestors("{*}p"), None), "pPr/pStyle")
        look = styles.look(style, run.find("{*}rPr"))
        for each in [*run]:
            if (name := local_name(each)) == "t":
                each.text = marked(each.text or "", look) if all(fields) else ""
            elif written := marked(_shown(each, comments), Look() if name == "commentReference" else look):
                if name == "fldChar":  # text inside a field counts as its code
                    run.addprevious(nested(run, "r/t", written))
                else:
                    each.addnext(nested(run, "t", written))
            if name == "fldChar" and attribute(each, "fldCharType") == "begin":
                fields.append(False)
            elif name == "fldChar":
                fields[-1:] = [True] * (attribute(each, "fldCharType") == "separate" and bool(fields))
        if run.getnext() is None and local_name(run.getparent().getparent()) == "body":
            # Close all fields at the end of a top-level paragraph, or an unclosed one would hide the rest of the text.
            fields.clear()


def _shown(element: Element, comments: Mapping[str, str]) -> str:
    """What an element of a run shows."""

    def value(*paths: str) -> str | None:
        found = (element.find(f"{{*}}ffData/{{*}}{path}") for path in paths)
        return next((attribute(each, "val") for each in found if each is not None), None)

    match local_name(element):
        case "noBreakHyphen":
            return "-"
        case "sym":
            return symbol_of(int(attribute(element, "char") or "0", 16), attribute(element, "font"))
        case "commentReference" if comment := comments.get(attribute(element, "id")):
            return f" {verbatim(labelled('comment', [comment])[0])} "
        case "pict":  # WordArt and watermarks
            return " ".join(filter(None, (each.get("string") for each in element.iter("{*}textpath"))))
        case "fldChar" if value("checkBox") is not None:
            return tick(value("checkBox/{*}checked", "checkBox/{*}default") in ("", "1", "true", "on"))
        case "fldChar":
            entries = [attribute(each, "val") for each in element.iter("{*}listEntry")]
            return "".join(entries[int(value("ddList/{*}result", "ddList/{*}default") or 0) :][:1])
        case _:
            return ""


class _Lists:
    """Numbers the paragraphs of one part. Lists with the same definition share their counts, as in Word."""

    def __init__(self, root: Element, styles: _Styles) -> None:
        self._styles = styles
        self._lists = {attribute(each, "numId"): each for each in root.iterchildren("{*}num")}
        self._definitions = {attribute(each, "abstractNumId"): each for each in root.iterchildren("{*}abstractNum")}
        self._counts: dict[Element, dict[int, int]] = {}
        self._started: set[tuple[str, int]] = set()
        self._levels = cache(self._read_levels)

    def number(self, root: Element) -> None:
        for paragraph in root.iter("{*}p"):
            chain = self._styles.chain(style := _value(paragraph, "pPr/pStyle"))
            key = next(_values([paragraph, *chain], "pPr/numPr/numId"), "")
            if key not in self._lists:
                continue
            definition, levels, linked = self._levels(key)
            named = (linked.get(attribute(each, "styleId")) or _value(each, "pPr/numPr/ilvl") for each in chain)
            depth = min(_number(_value(paragraph, "pPr/numPr/ilvl") or next(filter(None, named), ""), 0), _DEEPEST)
            properties = paragraph.find("{*}pPr")
            look = self._styles.look(style, properties.find("{*}rPr"))
            if look.is_hidden and paragraph.find(".//{*}specVanish") is None:  # Word does not number a hidden paragraph
                continue
            label = next_label(self._counts.setdefault(definition, {}), levels, depth, self._restart(key, depth))
            if label:
                properties.addnext(nested(paragraph, "r/t", numbered(label)))
            if (own := properties.find("{*}numPr")) is None:
                properties.append(own := nested(paragraph, "numPr"))
            own.insert(0, level := nested(paragraph, "ilvl"))
            level.set(level.tag.replace("}ilvl", "}val"), str(depth))

    def _restart(self, key: str, depth: int) -> int | None:
        """The start number that list `key` overrides for this level.

        None if it has none, or after the level's first item.
        """
        if (key, depth) in self._started:
            return None
        self._started.add((key, depth))
        overrides = (each for each in self._lists[key].iter("{*}lvlOverride") if attribute(each, "ilvl") == str(depth))
        return next((_number(start, 1) for start in _values([*overrides], "startOverride")), None)

    def _read_levels(self, key: str) -> tuple[Element, dict[int, ListLevel], dict[str, str]]:
        """A list's definition, its levels, and the level of each paragraph style that is linked to one."""
        definition = self._definitions.get(_value(self._lists[key], "abstractNumId"))
        link = next(_values(self._styles.chain(_value(definition, "numStyleLink")), "pPr/numPr/numId"), "")
        definition = self._definitions.get(_value(self._lists.get(link), "abstractNumId"), definition)
        found = [*(() if definition is None else definition.iter("{*}lvl")), *self._lists[key].iter("{*}lvl")]
        levels = {_number(attribute(each, "ilvl"), 0): _level(each) for each in found}
        return definition, levels, {_value(each, "pStyle"): attribute(each, "ilvl") for each in found}


def _values(elements: list[Element], path: str) -> Iterator[str]:
    return filter(None, (_value(each, path) for each in elements))


def _level(level: Element) -> ListLevel:
    style, pattern = attribute(level.find(".//{*}numFmt"), "val") or "decimal", _value(level, "lvlText")
    if style == "bullet":
        pattern = tick_of(pattern, attribute(level.find(".//{*}rFonts"), "ascii"))
    elif level.find("{*}lvlText") is None:
        pattern = f"%{_number(attribute(level, 'ilvl'), 0) + 1}."
    start, restart = _number(_value(level, "start"), 1), _number(_value(level, "lvlRestart"), 99)
    return ListLevel(pattern, style, start, restart, is_on(level.find("{*}isLgl")))
