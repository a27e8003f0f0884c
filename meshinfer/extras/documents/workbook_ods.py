"""Adds columns to a sheet of an OpenDocument workbook. Pure.

The format is run-length encoded: one element can stand for many identical rows, columns or cells.
"""

from __future__ import annotations

import re
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from copy import deepcopy

from meshinfer.extras.documents.office_package import Element, OfficePackage, appended
from meshinfer.extras.documents.open_elements import OFFICE, TABLE, TEXT
from meshinfer.extras.documents.sheets import column_index, column_name
from meshinfer.extras.documents.workbook import (
    ADDED_COLUMN_CHARACTERS,
    AddedRows,
    CellValue,
    other_format,
)

_STYLE, _FO = (f"{{urn:oasis:names:tc:opendocument:xmlns:{name}:1.0}}" for name in ("style", "xsl-fo-compatible"))
_ROWS, _COLUMNS = f"{TABLE}number-rows-repeated", f"{TABLE}number-columns-repeated"
_CELL, _COLUMN, _STYLE_NAME = f"{TABLE}table-cell", f"{TABLE}table-column", f"{TABLE}style-name"
_ADDED_CELL, _ADDED_COLUMN = "meshinfer-cell", "meshinfer-column"
_FILTER = re.compile(r"(.*\.\$?[A-Z]+\$?(\d+):.*\.\$?)([A-Z]+)(\$?\d+)")


class OpenWorkbook:
    """An OpenDocument workbook to which columns can be added. Raises BadInput if the package has another format."""

    def __init__(self, package: OfficePackage) -> None:
        self._package, self._root = package, package.root("content.xml")
        tables = self._root.iterfind(f"{OFFICE}body/{OFFICE}spreadsheet/{TABLE}table")
        self._tables = {each.get(f"{TABLE}name") or f"Sheet{number}": each for number, each in enumerate(tables, 1)}
        if not self._tables:
            raise other_format(package.name)

    def add_columns(self, name: str, width: int, header: int, added: AddedRows) -> None:
        """Add cells to the sheet `name`, from column `width` on.

        `header` is the header row's index, or -1 without one.
        """
        table, values = self._tables[name], dict(added)
        indexes, count = sorted(values), max(map(len, values.values()))
        self._package.replaced("content.xml", self._root)
        self._add_styles()
        for rows, element in [*_spans(table.iter(f"{TABLE}table-row"), _ROWS)]:
            rest, start = element, rows.start
            for index in indexes[bisect_left(indexes, rows.start) : bisect_left(indexes, rows.stop)]:
                row = _split(rest, _ROWS, index - start)
                rest, start = _split(row, _ROWS, 1), index + 1
                named = (
                    [cell.get(_STYLE_NAME) for cell in row.iterchildren(_CELL) if len(cell)] if index == header else []
                )
                style = (named[-1] if named else None) or _ADDED_CELL
                old = _cells(row)
                _overwrite(old, width, [_new_cell(row, value, style) for value in values[index]])
        if old := [*table.iter(_COLUMN)]:
            _overwrite(old, width, [appended(table, _COLUMN, {_STYLE_NAME: _ADDED_COLUMN}) for _ in range(count)])
        # Extend a filter range that ends just before the new columns, or sorting it would not move the results with
        # their rows.
        for each in self._root.iterfind(f"{OFFICE}body/*/{TABLE}database-ranges/*"):
            address = each.get(key := f"{TABLE}target-range-address", "")
            found = _FILTER.fullmatch(address)
            is_here = address.lstrip("$").startswith((f"{name}.", "'{}'.".format(name.replace("'", "''"))))
            if found and is_here and (int(found[2]) - 1, column_index(found[3]) + 1) == (header, width):
                each.set(key, f"{found[1]}{column_name(width + count - 1)}{found[4]}")

    def _add_styles(self) -> None:
        if (styles := self._root.find(f"{OFFICE}automatic-styles")) is None:
            self._root.find(f"{OFFICE}body").addprevious(styles := appended(self._root, "automatic-styles"))
        for name, family, properties in (
            (_ADDED_CELL, "table-cell", {f"{_FO}wrap-option": "wrap"}),
            (_ADDED_COLUMN, "table-column", {f"{_STYLE}column-width": f"{2 * ADDED_COLUMN_CHARACTERS}mm"}),
        ):
            if all(each.get(f"{_STYLE}name") != name for each in styles):
                style = appended(styles, f"{_STYLE}style", {f"{_STYLE}name": name, f"{_STYLE}family": family})
                appended(style, f"{family}-properties", properties)


def _cells(row: Element) -> list[Element]:
    return [*row.iterchildren(_CELL, f"{TABLE}covered-table-cell")]


def _spans(elements: Iterable[Element], repeated: str) -> Iterator[tuple[range, Element]]:
    """Yield each element with the row or column indexes that it covers, according to its `repeated` attribute."""
    start = 0
    for element in elements:
        end = start + max(1, int(element.get(repeated, 1)))
        yield range(start, end), element
        start = end


def _split(element: Element, repeated: str, count: int) -> Element:
    """Split a repeated row or cell after `count` repetitions.

    Returns the element with the rest, or `element` if unsplit.
    """
    total = int(element.get(repeated, 1))
    if not 0 < count < total:
        return element
    element.addnext(rest := deepcopy(element))
    element.set(repeated, str(count))
    rest.set(repeated, str(total - count))
    return rest


def _overwrite(old: Sequence[Element], start: int, new: Sequence[Element]) -> None:
    """Replace the cells or columns from index `start` on with `new`. `start` must be above 0."""
    spans, end = [*_spans(old, _COLUMNS)], start + len(new)
    last = old[-1]
    if (gap := start - spans[-1][0].stop) > 0:
        last.addnext(last := appended(last.getparent(), new[0].tag, {_COLUMNS: str(gap)}))
    for span, element in spans:
        if span.start < start <= span.stop:
            last = element
        if span.start < end and span.stop > start:
            _split(element, _COLUMNS, end - span.start)
            replaced = _split(element, _COLUMNS, start - span.start)
            replaced.getparent().remove(replaced)
    for element in reversed(new):
        last.addnext(element)


def _new_cell(row: Element, value: CellValue, style: str) -> Element:
    cell = appended(row, _CELL, {_STYLE_NAME: style})
    if isinstance(value, bool):
        cell.attrib.update({f"{OFFICE}value-type": "boolean", f"{OFFICE}boolean-value": str(value).lower()})
        value = str(value).upper()
    elif not isinstance(value, str):
        cell.attrib.update({f"{OFFICE}value-type": "float", f"{OFFICE}value": (value := repr(value))})
    elif value:
        cell.set(f"{OFFICE}value-type", "string")
    for line in value.split("\n") if value else ():
        paragraph = appended(cell, f"{TEXT}p")
        # Write tabs, leading spaces and runs of spaces as elements, because a program may otherwise collapse them.
        paragraph.text, *parts = re.split(r"(\t|^ +|  +)", line)
        for space, text in zip(parts[::2], parts[1::2], strict=True):
            mark = (
                appended(paragraph, "tab") if space == "\t" else appended(paragraph, "s", {f"{TEXT}c": str(len(space))})
            )
            mark.tail = text
    return cell
