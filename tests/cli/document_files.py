"""Files that users attach in the terminal."""

from __future__ import annotations

import io
from collections.abc import Mapping
from pathlib import Path

import PIL.Image
import PIL.ImageDraw

LETTER = "The rent is 950 EUR."


def letter(extension: str) -> bytes:
    """A document with the text `LETTER`, as LibreOffice has saved it."""
    return (Path(__file__).with_name("letters") / f"letter.{extension}").read_bytes()


def pages(image_format: str, count: int = 1) -> bytes:
    """Scanned pages as `png`, `tiff` or `pdf`."""
    first, *others = images = [PIL.Image.new("RGB", (200, 200), "white") for _ in range(count)]
    for number, image in enumerate(images, 1):
        PIL.ImageDraw.Draw(image).text((20, 20), f"Page {number}", "black", font_size=40)
    first.save(file := io.BytesIO(), image_format, save_all=bool(others), append_images=others)
    return file.getvalue()


def write_files(folder: Path, files: Mapping[str, bytes]) -> Path:
    for name, content in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(content)
    return folder
