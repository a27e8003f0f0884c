"""Image files as documents, and the encoding of rendered pages."""

from __future__ import annotations

import io
from functools import partial

from PIL import Image as Pillow
from PIL import ImageOps

from meshinfer.extras.documents.document import Extracted, too_large
from meshinfer.parsers.tiff import MAX_FRAMES, page_frames

PAGE_SIDE = 1600
"""The longer side of a page's image, in pixels. That is 137 dpi for A4, at which print of 8 points is legible."""
_LEAST_SIDE = 100
"""Smaller pictures are icons and bullets."""
_FORMATS = ("JPEG", "PNG", "WEBP", "GIF", "BMP", "TIFF")
"""Pillow supports more formats, but some of its decoders run external programs."""


def read_picture(file: bytes, name: str, *, is_tiff: bool) -> Extracted:
    """An image file has one picture, except for a TIFF file, in which scanners and fax programs save many pages."""
    pages = page_frames(file) if is_tiff else [0]
    if len(pages) > MAX_FRAMES:
        raise too_large(name, f"has more than {MAX_FRAMES:,} pages")
    labels = [f"page {number}" for number in range(1, len(pages) + 1)]
    pictures = (partial(rendered, file, frame) if is_tiff else lambda: file for frame in pages)
    return Extracted("", dict(zip(labels, pictures, strict=True)), sections=tuple((label, 0) for label in labels))


def is_icon(file: bytes) -> bool:
    return min(Pillow.open(io.BytesIO(file), formats=_FORMATS).size) < _LEAST_SIDE


def rendered(file: bytes, frame: int = 0) -> bytes:
    """One frame of an image file, upright and no larger than a page's image."""
    picture: Pillow.Image = Pillow.open(io.BytesIO(file), formats=_FORMATS)
    picture.seek(frame)
    picture = ImageOps.exif_transpose(picture)
    if picture.mode.startswith(("I", "F")):  # `convert` would clip wide pixel values to white
        numbers = picture.convert("F")
        highest = numbers.getextrema()[1]
        scale = 255 / highest if isinstance(highest, int | float) and highest > 0 else 1
        picture = numbers.point(lambda value: value * scale).convert("L")
    picture = picture.convert("RGBA" if picture.has_transparency_data else "RGB")
    picture.thumbnail((PAGE_SIDE, PAGE_SIDE), Pillow.Resampling.LANCZOS)
    return encoded(picture)


def encoded(picture: Pillow.Image) -> bytes:
    """JPEG, or PNG for a picture with transparency, whose background the image decoder chooses."""
    out = io.BytesIO()
    picture.save(out, "PNG" if picture.mode == "RGBA" else "JPEG", quality=88)
    return out.getvalue()
