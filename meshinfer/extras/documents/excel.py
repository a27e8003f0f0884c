"""Reads an `.xlsx` workbook row by row, with its values as displayed. Pure.

anydoc is not used, because it drops the cells' fonts and holds a whole sheet in memory (at most 660,000 cells).
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import suppress
from datetime import datetime, timedelta

from meshinfer.extras.documents.charts import chart_text
from meshinfer.extras.documents.marks import Look, marked, tick
from meshinfer.extras.documents.number_formats import BUILT_IN_FORMATS, displayed
from meshinfer.extras.documents.office_package import (
    Element,
    OfficePackage,
    attribute,
    choose_alternatives,
    is_on,
    labelled,
    local_name,
    paragraphs,
    text_slots,
)
from meshinfer.extras.documents.sheets import MAX_COLUMNS, SheetCells, WantedRows, all_rows, column_index
from meshinfer.extras.documents.slides import mark_drawing
from meshinfer.extras.documents.symbols import is_symbol_font

_PLAIN = Look()
_TRUE = ("1", "true")
_ESCAPE = re.compile("_x([0-9A-Fa-f]{4})_")
_MARGIN_CODE = re.compile(r'&(?:"[^"]*"|K[0-9A-Fa-f+-]{6}|\d+|[^&])')
_SETTINGS = frozenset(
    ("sheetData", "conditionalFormatting", "dataValidations", "headerFooter", "extLst", "AlternateContent", "anchor")
)
"""The elements of a sheet that are read separately, or whose text is not displayed."""

_Runs = str | list[tuple[str, Look | None]]
"""A cell's plain text, or its runs of rich text, each with its own formatting if it has any."""


def excel_sheets(package: OfficePackage, main: str, name: str, wanted: WantedRows = all_rows) -> Iterator[SheetCells]:
    """Read the sheets of an Excel workbook. Raises BadInput if a size limit is exceeded."""
    return _Workbook(package, main, name).sheets(wanted)


def totals_rows(package: OfficePackage, sheet_path: str) -> set[int]:
    """The indexes of the rows that end a sheet's tables as their totals. Excel allows a table at most one."""
    tables = (
        each for each in map(package.root, package.related(sheet_path, "table")) if each.get("totalsRowCount") == "1"
    )
    return {int(last[1]) - 1 for each in tables if (last := re.search(r"(\d{1,7})\Z", each.get("ref", "")))}


def shown_number(value: float, code: str, *, is_1904: bool) -> str:
    """The number as its format `code` displays it. A number that the format hides is returned as hidden text."""
    text = displayed(value, code, is_1904=is_1904)
    return text if text or not value else marked(displayed(value, "General"), Look(is_hidden=True))


def shown_text(value: str, code: str) -> str:
    return displayed(value, code) or marked(value, Look(is_hidden=True))


class _Workbook:
    def __init__(self, package: OfficePackage, main: str, name: str) -> None:
        self._package, self._main, self._name = package, main, name
        root = package.root(main)
        self._is_1904 = attribute(root.find("{*}workbookPr"), "date1904") in _TRUE
        # Libraries such as XlsxWriter store 0 for each formula, and ask Excel to compute them.
        self._has_placeholders = attribute(root.find("{*}calcPr"), "fullCalcOnLoad") in _TRUE
        styles = package.root(next(iter(package.related(main, "styles")), "xl/styles.xml"))
        choose_alternatives(styles)
        codes = {str(number): code for number, code in BUILT_IN_FORMATS.items()}
        codes |= {each.get("numFmtId"): each.get("formatCode", "") for each in styles.iterfind("{*}numFmts/{*}numFmt")}
        fonts = {str(at): _look(each) for at, each in enumerate(styles.iterfind("{*}fonts/*"))}
        self._styles = {
            str(at): (codes.get(each.get("numFmtId"), "General"), fonts.get(each.get("fontId"), _PLAIN))
            for at, each in enumerate(styles.iterfind("{*}cellXfs/*"))
        }
        changes = enumerate(styles.iterfind("{*}dxfs/*"))
        self._strike_formats = {str(at) for at, each in changes if is_on(each.find("{*}font/{*}strike"))}
        self._strings: list[_Runs] = []
        for path in package.related(main, "sharedStrings") or package.paths(r"xl/sharedStrings\.xml"):
            for each in package.streamed(path, "si") if package.read(path) else ():
                self._strings.append(_runs(each))
                each.clear()

    def sheets(self, wanted: WantedRows) -> Iterator[SheetCells]:
        for entry, path in self._package.listed(self._main, "sheet").items():
            sheet = SheetCells(self._name, entry.get("name", ""), entry.get("state", "visible") != "visible")
            row, most_rows = -1, wanted(sheet.name)
            for each in self._package.streamed(path, "row", "worksheet") if most_rows else ():
                if local_name(each) == "worksheet":
                    _read_layout(each, sheet)
                    sheet.has_strike_rules = any(
                        rule.get("dxfId") in self._strike_formats or is_on(rule.find(".//{*}strike"))
                        for rule in each.iter("{*}cfRule")
                    )
                elif local_name(each.getparent()) == "sheetData":
                    row = int(each.get("r", row + 2)) - 1
                    if row < most_rows:
                        self._read_row(each, row, sheet)
                    each.clear()
            self._read_attached(path, sheet)
            sheet.totals_rows = totals_rows(self._package, path)
            yield sheet

    def _read_row(self, cells: Element, row: int, sheet: SheetCells) -> None:
        if cells.get("hidden") in _TRUE:
            sheet.hidden_rows.add(row)
        column = -1
        for cell in cells:
            column = column_index(place.rstrip("0123456789")) if (place := cell.get("r")) else column + 1
            if not len(cell):
                continue
            if (text := self._text(cell)) is None:
                sheet.add_uncomputed(row, column)
            else:
                sheet.add(row, column, text)

    def _text(self, cell: Element) -> str | None:
        """The cell's displayed text, or None for a formula without a stored result."""
        code, look = self._styles.get(cell.get("s", "0"), ("General", _PLAIN))
        kind, value, has_formula = cell.get("t", "n"), "", False
        runs: _Runs | None = None
        for each in cell:
            if each.tag.endswith("}v"):
                value = each.text or ""
            elif each.tag.endswith("}f"):
                has_formula = True
            elif not each.tag.endswith("}extLst"):
                runs = _runs(each)
        if has_formula and kind != "str" and runs is None and (not value or (self._has_placeholders and value == "0")):
            return None
        if kind == "s" and value.strip():
            runs = self._strings[int(value)]
        elif kind in ("str", "inlineStr") and runs is None:
            runs = _unescaped(value)
        if isinstance(runs, list):
            return shown_text("".join(marked(text, own or look) for text, own in runs), code)
        if runs is not None:
            value = runs and shown_text(runs, code)
        elif kind == "b":
            value = value and str(value in _TRUE).upper()
        elif kind != "e":
            with suppress(ValueError, TypeError):  # a value that is not a number is kept as stored
                if kind == "d" and code != "General":
                    days = (datetime.fromisoformat(value.rstrip("Z")) - datetime(1899, 12, 30)) / timedelta(1)  # noqa: DTZ001
                    value = displayed(days, code)
                else:
                    value = shown_number(float(value), code, is_1904=self._is_1904)
        return value if look is _PLAIN else marked(value, look)

    def _read_attached(self, path: str, sheet: SheetCells) -> None:
        """Read the comments, form controls and drawings of a sheet."""
        package = self._package
        threads = [each for part in package.related(path, "threadedComment") for each in package.root(part)]
        comments = [(each.get("ref"), each.findtext("{*}text") or "") for each in threads]
        # Threaded comments are stored a second time as plain comments, for old programs.
        threaded = {place for place, _ in comments}
        for each in (
            each for part in package.related(path, "comments") for each in package.root(part).iter("{*}comment")
        ):
            comments += [(each.get("ref"), " ".join(paragraphs(each)))] * (each.get("ref") not in threaded)
        for place, text in comments:
            sheet.notes += labelled(f"comment on {sheet.name}!{place}", [" ".join(text.split())])
        for part in package.related(path, "vmlDrawing"):
            for control in package.root(part).iter("{*}ClientData"):
                _read_control(control, sheet)
        for part in package.related(path, "drawing"):
            for root in map(package.root, (part, *package.related(part, "diagramData"))):
                for each in [*root.iter("{*}compatExt")]:  # this shape duplicates a form control
                    next(each.iterancestors("{*}sp"), each).clear()
                for each in [*root.iter("{*}Fallback")]:  # fallback content is only a notice for old programs
                    each.clear()
                mark_drawing(root)
                sheet.notes += labelled(f"text box on {sheet.name}", paragraphs(root))
            if not sheet.rows:  # a chart's values usually repeat the cells, so read charts only on sheets without cells
                sheet.notes += [chart_text(package.root(each)).strip() for each in package.related(part, "chart")]


def _look(font: Element) -> Look:
    found = {local_name(each): each for each in font.iter()}
    position, name = attribute(found.get("vertAlign"), "val"), attribute(found.get("name", found.get("rFont")), "val")
    look = Look(
        is_struck=is_on(found.get("strike")),
        is_raised=position == "superscript",
        is_lowered=position == "subscript",
        font=name if is_symbol_font(name) else "",
    )
    return _PLAIN if look == _PLAIN else look


def _runs(string: Element) -> _Runs:
    if len(string) == 1 and not len(string[0]):
        return _unescaped(string[0].text or "")
    texts = [each for each in string.iter("{*}t") if local_name(each.getparent()) != "rPh"]
    fonts = (each.getparent().find("{*}rPr") for each in texts)
    return [
        (_unescaped(each.text or ""), None if font is None else _look(font))
        for each, font in zip(texts, fonts, strict=True)
    ] or "".join(string.itertext())


def _unescaped(text: str) -> str:
    if "_x" not in text:
        return text
    return (
        _ESCAPE.sub(lambda found: chr(int(found[1], 16)), text)
        .encode("utf-16", "surrogatepass")
        .decode("utf-16", "replace")
    )


def _read_layout(root: Element, sheet: SheetCells) -> None:
    """Read everything in a sheet except its rows, such as hidden columns, merged cells, headers and footers."""
    for each in root.iterfind("{*}cols/{*}col"):
        if each.get("hidden") in _TRUE:
            sheet.hidden_columns.update(
                range(max(int(each.get("min", 1)), 1) - 1, min(int(each.get("max", 0)), MAX_COLUMNS))
            )
    for each in root.iterfind("{*}mergeCells/{*}mergeCell"):
        if found := re.fullmatch(r"([A-Z]+)(\d{1,7}):([A-Z]+)(\d{1,7})", each.get("ref", "").replace("$", "")):
            sheet.merges.append(
                (range(int(found[2]) - 1, int(found[4])), range(column_index(found[1]), column_index(found[3]) + 1))
            )
    for each in root.iterfind("{*}headerFooter/*"):
        text = " ".join(_MARGIN_CODE.sub(" ", (each.text or "").replace("&&", "＆")).replace("＆", "&").split())
        # Skip headers and footers that are only a page number, such as "Page 1 of 2".
        if not re.search("&[PN]", each.text or "") or len(text.split()) > 2:
            lines = labelled("header" if "Header" in each.tag else "footer", [text])
            sheet.notes += [line for line in lines if line not in sheet.notes]
    others = (getattr(*slot).strip() for slot in text_slots(root, _SETTINGS))
    sheet.notes += labelled("other text", (text for text in others if re.search(r"[^\W\d]", text)))


def _read_control(control: Element, sheet: SheetCells) -> None:
    """Write a check box or radio button, with its label, into the cell at its left edge and vertical centre."""
    corners = [int(each) for each in re.findall(r"\d{1,7}", control.findtext("{*}Anchor") or "")]
    if control.get("ObjectType") in ("Checkbox", "Radio") and len(corners) == 8:
        label = " ".join(
            word for box in control.getparent().iter("{*}textbox") for word in "".join(box.itertext()).split()
        )
        text = f"{tick((control.findtext('{*}Checked') or '').strip() == '1')} {label}"
        left, _, top, top_pixels, _, _, bottom, bottom_pixels = corners
        # A row is about 20 pixels high.
        row = top + (bottom > top + 1 or (bottom > top and top_pixels + bottom_pixels > 20))
        sheet.add(row, left, text)
