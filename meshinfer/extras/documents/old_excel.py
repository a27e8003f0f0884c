"""Reads a workbook of Excel 97 with xlrd, which also gives fonts, merged cells and hidden parts. Pure."""

from __future__ import annotations

import io
import re
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import xlrd

from meshinfer.extras.documents.document import Extracted
from meshinfer.extras.documents.excel import shown_number, shown_text
from meshinfer.extras.documents.marks import Look, marked
from meshinfer.extras.documents.number_formats import BUILT_IN_FORMATS
from meshinfer.extras.documents.office_package import labelled
from meshinfer.extras.documents.sheets import SheetCells, cell_name, workbook_text

_OBJECT = re.compile(rb"\x5d\0..\x15\0\x12\0(.)\0", re.DOTALL)
"""The start of an OBJ record, up to the kind of the object."""
_SHAPES, _CHECK_BOX = b"\x02\x06\x08\x0c\x1e", b"\x0b"
"""The object types of an OBJ record that xlrd does not read.

`_SHAPES` are rectangles, text boxes, pictures, radio buttons and other shapes, which cause a notice. A `_CHECK_BOX`
makes `read_old_excel` return None.
"""


def read_old_excel(file: bytes, name: str) -> Extracted | None:
    """Read an `.xls` workbook. Returns None if xlrd cannot read it, or would lose its check boxes.

    Raises BadInput if a size limit is exceeded.
    """
    objects = set(_OBJECT.findall(file))
    if _CHECK_BOX in objects:
        return None
    try:
        book = xlrd.open_workbook(file_contents=file, formatting_info=True, ragged_rows=True, logfile=io.StringIO())
    except MemoryError:
        raise
    except Exception:  # noqa: BLE001 - xlrd has no common class of errors, and anydoc tolerates more
        return None
    found = workbook_text(_sheets(book, name))
    notice = f"{name} is in an old format, so the model does not see its text boxes and pictures. Save it as .xlsx."
    return replace(found, notices=(*found.notices, *[notice] * any(kind in _SHAPES for kind in objects)))


def _sheets(book: Any, name: str) -> Iterator[SheetCells]:
    looks = {
        at: Look(bool(font.struck_out), is_raised=font.escapement == 1, is_lowered=font.escapement == 2, font=font.name)
        for at, font in enumerate(book.font_list)
    }
    codes = {key: each.format_str or "General" for key, each in book.format_map.items()}
    # Use our own built-in formats, except for currencies: the file stores those with its region's symbol.
    if book.biff_version >= 50:
        codes |= {key: code for key, code in BUILT_IN_FORMATS.items() if key not in (*range(5, 9), *range(41, 45))}
    for source in book.sheets():
        sheet = SheetCells(name, source.name, bool(source.visibility))
        for row in range(source.nrows):
            for column, cell in enumerate(source.row(row)):
                if cell.ctype not in (xlrd.XL_CELL_EMPTY, xlrd.XL_CELL_BLANK):
                    style = book.xf_list[cell.xf_index]
                    runs = [(0, style.font_index), *source.rich_text_runlist_map.get((row, column), ())]
                    pieces = [(start, looks.get(font, Look())) for start, font in runs]
                    sheet.add(
                        row, column, _text(cell, codes.get(style.format_key, "General"), pieces, book.datemode == 1)
                    )
        sheet.merges = [(range(top, bottom), range(left, right)) for top, bottom, left, right in source.merged_cells]
        sheet.hidden_rows = {at for at, each in source.rowinfo_map.items() if each.hidden}
        sheet.hidden_columns = {at for at, each in source.colinfo_map.items() if each.hidden}
        for place, note in sorted(source.cell_note_map.items()):
            sheet.notes += labelled(f"comment on {sheet.name}!{cell_name(*place)}", [" ".join(note.text.split())])
        yield sheet


def _text(cell: Any, code: str, runs: list[tuple[int, Look]], is_1904: bool) -> str:
    """The cell's displayed text. `runs` has the offset at which each run of formatting starts, and its look."""
    match cell.ctype:
        case xlrd.XL_CELL_TEXT:
            ends = [*(start for start, _ in runs[1:]), None]
            text = "".join(marked(cell.value[start:end], look) for (start, look), end in zip(runs, ends, strict=True))
            return shown_text(text, code)
        case xlrd.XL_CELL_BOOLEAN:
            text = str(bool(cell.value)).upper()
        case xlrd.XL_CELL_ERROR:
            text = xlrd.error_text_from_code.get(cell.value, "#N/A")
        case _:
            text = shown_number(cell.value, code, is_1904=is_1904)
    return marked(text, runs[0][1])
