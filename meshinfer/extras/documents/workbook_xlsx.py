"""Adds columns to a sheet of an Excel workbook (ECMA-376, part 1, chapter 18). Pure."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from copy import deepcopy

from meshinfer.extras.documents.excel import totals_rows
from meshinfer.extras.documents.office_package import Element, OfficePackage, appended
from meshinfer.extras.documents.sheets import column_index, column_name
from meshinfer.extras.documents.workbook import (
    ADDED_COLUMN_CHARACTERS,
    AddedRows,
    CellValue,
    other_format,
)

_PLACE = re.compile(r"([A-Z]{1,3})\$?([0-9]+)")


class ExcelWorkbook:
    """An Excel workbook to which columns can be added. Raises BadInput if the package has another format."""

    def __init__(self, package: OfficePackage) -> None:
        self._package = package
        self._path = self._related("", "officeDocument")
        self._book = package.root(self._path if self._path.endswith(".xml") else "")
        paths = {key: path for key, (kind, path) in package.relations(self._path).items() if kind == "worksheet"}
        self._sheets = {
            each.get("name"): (paths[value], each)
            for each in self._book.iterfind("{*}sheets/{*}sheet")
            for key, value in each.items()
            if key.endswith("}id") and value in paths
        }
        if not self._sheets:
            raise other_format(package.name)
        self._styles = package.root(self._related(self._path, "styles"))

    def add_columns(self, name: str, width: int, header: int, added: AddedRows) -> None:
        """Add cells to the sheet `name`, from column `width` on.

        `header` is the header row's index, or -1 without one.
        """
        path, values = self._sheets[name][0], dict(added)
        root = self._package.edited(path)
        columns = range(width, width + max(map(len, values.values())))
        style, totals = self._text_style(), totals_rows(self._package, path)
        for index, row in _rows(root):
            # The table's definition describes each cell of its totals, and Excel rejects a cell that differs from it.
            if index not in values or index in totals:
                continue
            row.attrib.pop("spans", None)
            cells = dict(_cells(row))
            named = [cell.get("s", "0") for column, cell in cells.items() if column < width and len(cell)]
            for column, value in zip(columns, values[index], strict=True):
                cells[column] = _new_cell(row, value, named[-1] if index == header and named else style)
            for column, cell in cells.items():
                cell.set("r", f"{column_name(column)}{index + 1}")
            row[:] = [*(cells[column] for column in sorted(cells)), *row.iterfind("{*}extLst")]
        # Remove the optional `dimension`, because some programs would ignore the new columns outside that range.
        for each in root.findall("{*}dimension"):
            root.remove(each)
        _set_widths(root, columns)
        if header >= 0:
            self._extend_filters(name, root, header, columns, [str(each) for each in values[header]])

    def _text_style(self) -> str:
        """Add a style that wraps a text, and keeps it from becoming a formula when its cell is edited."""
        styles = self._styles.find("{*}cellXfs")
        if styles is None or not len(styles):
            return "0"
        self._package.replaced(self._related(self._path, "styles"), self._styles)
        plain = dict.fromkeys(("numFmtId", "fontId", "fillId", "borderId"), "0")
        style = appended(styles, "xf", plain | {"quotePrefix": "1", "applyAlignment": "1"})
        appended(style, "alignment", {"wrapText": "1"})
        styles.set("count", str(count := len(styles.findall("{*}xf"))))
        return str(count - 1)

    def _extend_filters(self, name: str, root: Element, header: int, columns: range, names: Sequence[str]) -> None:
        """Extend a filter or table that ends just before the new columns, so that sorting also moves the results."""

        def extend(element: Element) -> bool:
            rows, old = _area(element.get("ref") or "A1")
            if is_beside := rows.start == header and old.stop == columns.start:
                element.set("ref", f"{column_name(old.start)}{header + 1}:{column_name(columns[-1])}{rows.stop}")
            return is_beside

        if any(map(extend, root.iterfind("{*}autoFilter"))):
            sheet = self._sheets[name][1]
            number = str(sheet.getparent().index(sheet))
            for each in self._package.replaced(self._path, self._book).iterfind("{*}definedNames/{*}definedName"):
                if (each.get("name"), each.get("localSheetId")) == ("_xlnm._FilterDatabase", number):
                    each.text = re.sub(r"[A-Z]+(?=\$\d+\Z)", column_name(columns[-1]), each.text or "")
        for path in self._package.related(self._sheets[name][0], "table"):
            table = self._package.root(path)
            listed = table.find("{*}tableColumns")
            is_plain = table.get("tableType", "worksheet") == "worksheet" and table.get("headerRowCount") != "0"
            if listed is not None and is_plain and extend(table):
                any(map(extend, self._package.replaced(path, table).iterfind("{*}autoFilter")))
                last = max(int(each.get("id")) for each in listed.iterfind("{*}tableColumn"))
                for number, each in enumerate(names, last + 1):
                    appended(listed, "tableColumn", {"id": str(number), "name": _escaped(each)})
                listed.set("count", str(len(listed)))

    def _related(self, path: str, kind: str) -> str:
        return next(iter(self._package.related(path, kind)), "")


def _rows(root: Element) -> Iterator[tuple[int, Element]]:
    index = -1
    for row in root.iterfind("{*}sheetData/{*}row"):
        index = int(row.get("r") or index + 2) - 1
        yield index, row


def _cells(row: Element) -> Iterator[tuple[int, Element]]:
    index = -1
    for cell in row.iterchildren("{*}c"):
        place = cell.get("r")
        index = column_index(place.rstrip("0123456789")) if place else index + 1
        yield index, cell


def _area(reference: str) -> tuple[range, range]:
    """The rows and columns of a reference such as `A1:C4`."""
    places = _PLACE.findall(reference) or [("A", "1")]
    (left, top), (right, bottom) = places[0], places[-1]
    return range(int(top) - 1, int(bottom)), range(column_index(left), column_index(right) + 1)


def _escaped(text: str) -> str:
    return re.sub(r"_(?=x[0-9A-Fa-f]{4}_)", "_x005F_", text)


def _new_cell(row: Element, value: CellValue, style: str) -> Element:
    cell = appended(row, "c")
    if not isinstance(value, str):
        cell.set("t", "b" if isinstance(value, bool) else "n")
        appended(cell, "v").text = repr(int(value) if isinstance(value, bool) else value)
    elif value:
        cell.attrib.update({"s": style, "t": "inlineStr"})
        text = appended(appended(cell, "is"), "t", {"{http://www.w3.org/XML/1998/namespace}space": "preserve"})
        text.text = _escaped(value)
    return cell


def _set_widths(root: Element, columns: range) -> None:
    """Make these columns wide and visible. The other columns' settings stay."""
    if (settings := root.find("{*}cols")) is None:
        root.find("{*}sheetData").addprevious(settings := appended(root, "cols"))
    first, last = columns.start + 1, columns.stop
    for each in settings.findall("{*}col"):
        low, high = int(each.get("min")), int(each.get("max"))
        settings.remove(each)
        for start, end in ((low, min(high, first - 1)), (max(low, last + 1), high)):
            if start <= end:
                settings.append(rest := deepcopy(each))
                rest.attrib.update({"min": str(start), "max": str(end)})
    width = {"width": str(ADDED_COLUMN_CHARACTERS), "customWidth": "1"}
    appended(settings, "col", {"min": str(first), "max": str(last), **width})
    settings[:] = sorted(settings.iterfind("{*}col"), key=lambda each: int(each.get("min")))
