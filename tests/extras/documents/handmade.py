"""PDF files with features that neither Chromium nor LibreOffice writes, and scans."""

from __future__ import annotations

import io
import struct
from collections.abc import Sequence
from typing import Any

import pypdfium2
from PIL import Image, ImageDraw


def pdf(*contents: str, font: str = "", on_page: str = "", in_catalog: str = "", objects: Sequence[str] = ()) -> bytes:
    """A page for each content stream. /F is Helvetica, /G is `font`, and `objects` are numbered from 3."""
    first = 3 + len(objects)
    resources = f"<</Font<</F<</Type/Font/Subtype/Type1/BaseFont/Helvetica>>{font and '/G' + font}>>>>"
    kids = " ".join(f"{first + 2 * index} 0 R" for index in range(len(contents)))
    parts = [
        f"<</Type/Catalog/Pages 2 0 R{in_catalog}>>",
        f"<</Type/Pages/Count {len(contents)}/Kids[{kids}]>>",
        *objects,
    ]
    for content in contents:
        page = f"/Parent 2 0 R/MediaBox[0 0 595 842]/Resources{resources}/Contents {len(parts) + 2} 0 R{on_page}"
        parts += [f"<</Type/Page{page}>>", f"<</Length {len(content)}>>\nstream\n{content}\nendstream"]
    body = "".join(f"{number} 0 obj\n{part}\nendobj\n" for number, part in enumerate(parts, 1))
    return f"%PDF-1.7\n{body}trailer\n<</Root 1 0 R>>\n%%EOF\n".encode()  # PDFium rebuilds the table of offsets


def at(x: float, y: float, text: str) -> str:
    return f"BT /F 12 Tf {x} {y} Td ({text}) Tj ET "


def scan(pages: int = 1, kind: str = "PDF") -> bytes:
    """Pages that are only images, as a PDF or TIFF file."""
    images = [Image.new("RGB", (300, 420), "white") for _ in range(pages)]
    for number, image in enumerate(images, 1):
        ImageDraw.Draw(image).text((30, 30), f"Receipt {number}", fill="black", font_size=30)
    out = io.BytesIO()
    images[0].save(out, kind, save_all=True, append_images=images[1:])
    return out.getvalue()


def merged(*files: bytes) -> bytes:
    whole, out = pypdfium2.PdfDocument.new(), io.BytesIO()
    for file in files:
        whole.import_pages(pypdfium2.PdfDocument(file))
    whole.save(out)
    return out.getvalue()


def outlook_message(properties: dict[str, Any]) -> bytes:
    """A compound file, as in [MS-CFB]. A key is a property's tag or a storage's name, and a dictionary is a storage."""
    end, nothing, sector, small_sector = 0xFFFFFFFE, 0xFFFFFFFF, 4096, 64
    entries: list[list[Any]] = [
        ["Root Entry", 5, nothing, nothing, 2, sector]
    ]  # name, type, sibling, child, start, size
    streams: list[bytes] = []

    def add(storage: dict[str, Any]) -> int:
        sibling = nothing
        for key, value in storage.items():
            name = key if key.startswith("__") else f"__substg1.0_{key}"
            if isinstance(value, dict):
                entries.append([name, 1, sibling, add(value), 0, 0])
            else:
                streams.append(value.encode("utf-16-le") if isinstance(value, str) else value)
                assert len(streams[-1]) <= small_sector
                entries.append([name, 2, sibling, nothing, len(streams) - 1, len(streams[-1])])
            sibling = len(entries) - 1
        return sibling

    entries[0][3] = add(properties)
    directory = (
        struct.pack("<64sHBB3I36xIQ", name.encode("utf-16-le"), 2 * len(name) + 2, kind, 1, nothing, *links)
        for name, kind, *links in entries
    )
    sectors = (
        struct.pack("<4I", 0xFFFFFFFD, end, end, end).ljust(sector, b"\xff"),
        b"".join(directory),
        b"".join(each.ljust(small_sector, b"\0") for each in streams),
        struct.pack("<I", end) * (sector // 4),
    )
    signature = b"\xd0\xcf\x11\xe0\xa1\xb1\x1a\xe1"
    header = struct.pack("<8s16x5H6x10I", signature, 62, 4, 0xFFFE, 12, 6, 1, 1, 1, 0, sector, 3, 1, end, 0, 0)
    return b"".join(each.ljust(sector, b"\0") for each in (header.ljust(512, b"\xff"), *sectors))
