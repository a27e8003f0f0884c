"""Converts Word, Excel, PowerPoint, OpenDocument, RTF and EPUB files to Markdown.

Workbooks are read cell by cell (`extras.documents.sheets`). Other files get formatting markers (`extras.documents.marks`), are
converted by anydoc, and are then checked for lost text (`extras.documents.recovery`).
"""

from __future__ import annotations

import io
import re
import zipfile
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from functools import partial

import anydoc

from meshinfer.base.errors import BadInput
from meshinfer.extras.documents.conversion import anydoc_format, converted, raw_markdown
from meshinfer.extras.documents.document import (
    LITTLE_CHARACTERS,
    Extracted,
    damaged,
    has_document_extension,
    protected,
)
from meshinfer.extras.documents.excel import excel_sheets
from meshinfer.extras.documents.html import with_simple_chapters
from meshinfer.extras.documents.marks import finished, finished_slides
from meshinfer.extras.documents.mime import body_text, read_saved_page
from meshinfer.extras.documents.office_package import OfficePackage
from meshinfer.extras.documents.office_parts import left_out, main_part, with_signs, with_skipped_content
from meshinfer.extras.documents.old_excel import read_old_excel
from meshinfer.extras.documents.open_sheets import open_sheets
from meshinfer.extras.documents.pictures import is_icon, rendered
from meshinfer.extras.documents.rtf import with_skipped_rtf
from meshinfer.extras.documents.sheets import workbook_text
from meshinfer.parsers.formats import format_of

_COMPOUND_FILE = b"\xd0\xcf\x11\xe0"
_ESCAPED_LABEL = re.compile(r"\\(\[(?:comment|header|footer)\b)")
"""Matches a label that we inserted into an RTF file, such as `[comment`, after anydoc has escaped its bracket."""
_IN_CELLS = "its strikes, raised digits, comments, and hidden rows, columns and sheets"
_BINARY_FORMATS = {
    "doc": (
        "its headers, footers, text boxes, form fields, comments, ticks and double strikes, nor which text is hidden, deleted or raised",
        "docx",
    ),
    "ppt": ("the columns of its tables, its comments and raised digits, nor which slides are hidden", "pptx"),
    "xls": (_IN_CELLS, "xlsx"),
    "xlsb": (_IN_CELLS, "xlsx"),
}
"""What anydoc skips in the binary formats, and the format to use instead."""
_SHEET_RECORD = re.compile(rb"\x85\0.\0....\0\0([\x01-\x1f])([\0\x01])", re.DOTALL)
"""Matches the record of a visible sheet in an `.xls` file. It captures the name's length, and whether it is UTF-16."""
_BINARY_SHEET_RECORD = re.compile(rb"\x9c\x01.{1,2}\0{4}.{4}.\0\0\0(?:\w\0)+?([\x01-\x1f])\0\0\0()", re.DOTALL)
"""Like `_SHEET_RECORD`, for an `.xlsb` file, whose sheet names are always in UTF-16."""
_DEEPEST_INSERT = 3
"""Maximum nesting depth of documents that are inserted into other documents."""


def office_format(file: bytes, name: str) -> str:
    """The format of a ZIP, compound or RTF file, or "" if it is none of the office formats.

    Raises:
        BadInput: the file is protected, is cut off, or has the name of an office file but not its content.
    """
    is_compound = file.startswith(_COMPOUND_FILE)
    if is_compound and "EncryptedPackage".encode("utf-16-le") in file:
        raise protected(name)
    kind = anydoc_format(file) or ""
    is_cut_off = file.startswith(b"PK") and not zipfile.is_zipfile(io.BytesIO(file))
    if not kind and (is_cut_off or has_document_extension(name)):
        raise damaged(name)
    return "xls" if is_compound and kind == "xlsx" else kind


def read_office(file: bytes, name: str, kind: str) -> Extracted:
    """Read an office file of the format `kind`.

    Raises BadInput if the file is damaged, protected or too large, or has only content that cannot be read.
    """
    found = _read(file, name, kind, 0)
    # The file may have content that was skipped, so do not report it as empty.
    if not (found.text.strip() or found.pictures) and found.notices:
        do = "save it in the newer format" if kind in _BINARY_FORMATS else "export it as PDF"
        raise BadInput(f"{name} has nothing that can be read in this format", do=do)
    if "\ufffd" in found.text:
        notice = f"Some characters of {name} could not be read, and appear as \ufffd."
        return replace(found, notices=(*found.notices, notice))
    return found


def read_flat_office(file: bytes, name: str) -> tuple[str, Extracted]:
    """Read a flat OpenDocument file, which is a single XML file instead of an archive.

    Returns its format and content.
    """
    media_type = re.search(rb"""mimetype=["']([\w./-]+)""", file)
    with zipfile.ZipFile(packed := io.BytesIO(), "w") as archive:
        archive.writestr("mimetype", media_type[1] if media_type else b"")
        archive.writestr("content.xml", re.sub(rb"(</?office:document)(?=[\s>])", rb"\1-content", file))
        archive.writestr("styles.xml", re.sub(rb"(?s)<office:body>.*</office:body>", b"", file))
    kind = office_format(packed.getvalue(), name)
    found = read_office(packed.getvalue(), name, kind)
    notice = f"The model does not see the pictures or embedded objects in {name}."
    return kind, replace(found, notices=found.notices or (notice,) * (b"<office:binary-data" in file))


def _read(file: bytes, name: str, kind: str, depth: int) -> Extracted:
    if kind == "xls":
        return read_old_excel(file, name) or _binary_workbook(with_signs(file), name, kind, file)
    if kind in _BINARY_FORMATS:
        return _converted(file, name, [_binary_notice(name, kind)])
    if kind == "rtf":
        found = _converted(with_skipped_rtf(file), name, [])
        return replace(found, text=_ESCAPED_LABEL.sub(r"\1", found.text))
    package = OfficePackage(file, name)
    if kind == "epub":
        guesses: list[str] = []
        return _converted(with_simple_chapters(package, guesses), name, guesses)
    if kind in ("xlsx", "ods"):
        return _workbook(file, package, name, kind)
    file, further, notices = with_skipped_content(package, partial(_inserted, depth=depth + 1))
    return _converted(
        file,
        name,
        notices,
        lambda text: [*further, *left_out(OfficePackage(file, name), "\n".join([text, *further]))],
    )


def _converted(
    file: bytes, name: str, notices: list[str], further: Callable[[str], list[str]] = lambda _: []
) -> Extracted:
    """Convert a file with anydoc. `further` returns the paragraphs to append to its text."""
    markdown, assets = converted(file, name)
    text, sections = finished_slides(markdown)
    text = "\n".join([text, *further(text)])
    readable = dict(_readable_pictures(assets))
    count = sum(asset.id not in readable or readable[asset.id] is not None for asset in assets)
    pictures = [each for each in readable.values() if each] if len(text) < LITTLE_CHARACTERS * count else []
    if others := count - len(pictures):
        notices.append(
            f"The model does not see {others} picture{'s' * (others > 1)} or embedded object{'s' * (others > 1)} in {name}."
        )
    labelled = {f"picture {number}": each for number, each in enumerate(pictures, 1)}
    return Extracted(text, labelled, tuple(notices), sections)


def _workbook(file: bytes, package: OfficePackage, name: str, kind: str) -> Extracted:
    main = main_part(package)
    if main.endswith(".bin"):
        return _binary_workbook(file, name, "xlsb", package.read(main))
    found = workbook_text(excel_sheets(package, main, name) if kind == "xlsx" else open_sheets(package, name))
    if package.paths("(xl/(media|embeddings)|Pictures)/.+"):
        return replace(found, notices=(*found.notices, f"The model does not see the pictures in {name}."))
    return found


def _binary_workbook(file: bytes, name: str, kind: str, records: bytes) -> Extracted:
    text = raw_markdown(file, name)
    # Fill in merged cells only for smaller workbooks, because anydoc's grid takes about 1 KB for each cell.
    if text.count("|") < 500_000:
        text = converted(file, name)[0]
    text = finished(text)
    if text.startswith("|") and (only := (_SHEET_RECORD if kind == "xls" else _BINARY_SHEET_RECORD).search(records)):
        encoding, width = ("latin-1", 1) if only[2] == b"\0" else ("utf-16-le", 2)
        title = records[only.end() : only.end() + only[1][0] * width].decode(encoding, errors="replace")
        text = f"## {' '.join(title.split())}\n\n{text}"
    headings = re.finditer("^## (.*)", text, re.MULTILINE)
    sections = tuple((" ".join(("sheet", re.sub(r"\\(.)", r"\1", each[1]))), each.start()) for each in headings)
    return Extracted(text, notices=(_binary_notice(name, kind),), sections=sections)


def _binary_notice(name: str, kind: str) -> str:
    skipped, newer = _BINARY_FORMATS[kind]
    age = "a binary" if kind == "xlsb" else "an old"
    return f"{name} is in {age} format, so the model does not see {skipped}. Save it as .{newer} for those."


def _inserted(file: bytes, path: str, depth: int) -> Extracted:
    """Read a document that Word shows as part of another. Raises ValueError if it cannot be read."""
    # A part can have any extension. Under `.doc`, its content alone decides between Office, MHTML and HTML.
    kind = format_of(file, path if path.lower().endswith((".mht", ".mhtml")) else "inserted.doc")
    try:
        if kind == "office" and depth <= _DEEPEST_INSERT:
            return _read(file, path, office_format(file, path), depth)
        if kind in ("mhtml", "mail") and (text := read_saved_page(file, path).text):
            return Extracted(text)
        if not file or kind not in ("html", "text"):
            raise damaged(path)
        guesses: list[str] = []
        text = body_text(file, None, path, guesses, is_html=not path.lower().endswith(".txt"))
        return Extracted(text, notices=tuple(guesses))
    except (BadInput, zipfile.BadZipFile) as error:
        raise ValueError(path) from error


def _readable_pictures(assets: list[anydoc.Asset]) -> Iterator[tuple[int, Callable[[], bytes] | None]]:
    """The id of each asset that Pillow can decode, and a function that renders it. Icons have None instead."""
    for asset in assets:
        with suppress(OSError, ValueError):
            yield asset.id, None if is_icon(asset.data) else partial(rendered, asset.data)
