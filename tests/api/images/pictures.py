"""Small image files for tests."""

from __future__ import annotations

import base64
import io
from pathlib import Path
from typing import Any

from PIL import Image

RED, BLUE, WHITE = (255, 0, 0), (0, 0, 255), (255, 255, 255)
HEIC_PORTRAIT = Path(__file__).with_name("portrait.heic")
"""`flag`, to be turned clockwise as a phone's portrait is. `record_heic.py` writes it."""


def flag(width: int = 64, height: int = 32) -> Image.Image:
    """Red on the left, blue on the right."""
    image = Image.new("RGB", (width, height), BLUE)
    image.paste(RED, (0, 0, width // 2, height))
    return image


def saved(image: Image.Image, kind: str = "PNG", **options: Any) -> bytes:
    file = io.BytesIO()
    image.save(file, kind, **options)
    return file.getvalue()


def in_base64(width: int = 64, height: int = 32) -> str:
    return base64.b64encode(saved(flag(width, height))).decode()


def data_url(width: int = 64, height: int = 32) -> str:
    return f"data:image/png;base64,{in_base64(width, height)}"
