"""Converts files to Markdown with the anydoc library, and fills the gaps that it leaves for merged table cells."""

from __future__ import annotations

import re
from collections.abc import Generator, Iterable, Iterator
from contextlib import contextmanager
from typing import Any, cast

import anydoc

from meshinfer.extras.documents.document import damaged, protected, too_large
from meshinfer.extras.documents.marks import finished, merged

_TABLE = re.compile(r"^.*\|\n[ >]*\|(?: --- \|)+(?:\n[ >]*\|.*)*", re.MULTILINE)
_BORDER = re.compile(r"(?<!\\)\|")
_LOOKAHEAD = 8
"""How many of the next Markdown tables are searched for the one that matches a table of anydoc's document model.

The very next one may not match, because a code block can contain text that looks like a table.
"""
_OTHER_OPEN_TEXT = re.compile(rb"PK.{28}mimetypeapplication/vnd\.oasis\.opendocument\.text-", re.DOTALL)


def anydoc_format(file: bytes) -> str | None:
    """The format of a file, as anydoc names it. anydoc does not recognise LibreOffice's web and master documents."""
    return anydoc.format_from_bytes(file) or ("odt" if _OTHER_OPEN_TEXT.match(file) else None)


def raw_markdown(file: bytes, name: str, kind: str | None = None) -> str:
    """Convert a file to Markdown, without resolving the formatting markers in it (`extras.documents.marks`).

    Raises BadInput if anydoc cannot convert it.
    """
    kind = kind or anydoc_format(file)
    with _refusals(name):
        return anydoc.to_markdown_bytes(file, cast("Any", kind), ocr="reject")  # "hosted" would upload the file


def converted(file: bytes, name: str, kind: str | None = None) -> tuple[str, list[anydoc.Asset]]:
    """Like `raw_markdown`, but fills in merged cells, and also returns the pictures and embedded objects."""
    kind = kind or anydoc_format(file)
    text = raw_markdown(file, name, kind)
    with _refusals(name):
        document = anydoc.to_document(file, cast("Any", kind))
    blocks = [*document.blocks, *(block for note in document.notes for block in note.blocks)]
    written, parts, end, first = [*_TABLE.finditer(text)], list[str](), 0, 0
    for table in _tables(blocks):
        for index, found in enumerate(written[first : first + _LOOKAHEAD], first):
            if filled := _filled(found[0], table):
                parts += [text[end : found.start()], filled]
                end, first = found.end(), index + 1
                break
    return "".join([*parts, text[end:]]), document.assets


@contextmanager
def _refusals(name: str) -> Generator[None]:
    try:
        yield
    except anydoc.EncryptedError:
        raise protected(name) from None
    except anydoc.ResourceLimitError:
        raise too_large(name, "has too many cells or elements") from None
    except anydoc.ConvertError:
        raise damaged(name) from None


def _tables(blocks: Iterable[anydoc.Block]) -> Iterator[anydoc.Table]:
    for block in blocks:
        if (table := block.table) is None:
            yield from _tables(block.blocks or ())
            for item in block.list.items if block.list else ():
                yield from _tables(item.blocks)
        elif table.kind == "layout" and [*map(len, table.grid)] == [1] and (cell := table.grid[0][0].cell):
            yield from _tables(cell.blocks)  # for a one-cell layout table, anydoc writes only the content
        else:
            yield table


def _filled(markdown: str, table: anydoc.Table) -> str | None:
    """Fill in the positions that merged cells cover in `markdown`. None if that is not the rendering of `table`."""
    lines = [_BORDER.split(line) for line in markdown.split("\n")]
    rows, grid = [lines[0], *lines[2:]][not table.header_rows :], table.grid
    if len(rows) > len(grid):
        return None
    for y, slots in enumerate(grid):
        row = rows[y] if y < len(rows) else []
        for x, slot in enumerate(slots):
            text = row[x + 1].strip() if x + 2 < len(row) else ""
            if slot.cell is not None:
                if bool(text) != bool(slot.cell.blocks) and (text or _has_text(slot.cell)):
                    return None
            elif text or x + 2 >= len(row):
                return None
            elif (top := slot.origin_row) is not None and (left := slot.origin_col) is not None:
                origin = grid[top][left].cell
                # A cell that spans the whole table is a title, so it is not repeated.
                if origin and origin.col_span < len(row) - 2:
                    row[x + 1] = f" {merged(finished(rows[top][left + 1].strip()))} "
    return "\n".join(map("|".join, lines))


def _has_text(cell: anydoc.Cell) -> bool:
    return any((inline.text or "").strip() for block in cell.blocks for inline in block.content or ())
