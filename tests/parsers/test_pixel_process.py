"""A runner gets an image's pixels from a confined process."""

from __future__ import annotations

import hashlib
import io
from dataclasses import replace

import PIL.Image
import pytest

from meshinfer.base.errors import BadInput
from meshinfer.parsers import pixel_process
from meshinfer.parsers.pixel_process import pixels_in_slices, pixels_of
from meshinfer.wire.images import Image


def image(kind: str) -> Image:
    PIL.Image.effect_mandelbrot((30, 20), (-2, -1, 1, 1), 50).convert("RGB").save(file := io.BytesIO(), kind)
    return Image(hashlib.sha256(file.getvalue()).digest(), 30, 20, file.getvalue())


@pytest.mark.parametrize("kind", ["PNG", "JPEG"])
def test_the_pixels_are_those_of_pillow(kind: str):
    assert pixels_of(image(kind), "") == PIL.Image.open(io.BytesIO(image(kind).data)).tobytes()


def test_another_size_or_format_is_refused():
    for wrong in (replace(image("PNG"), width=31), replace(image("PNG"), width=60_000, height=60_000), image("TIFF")):
        with pytest.raises(BadInput, match=r"^an image"):
            pixels_of(wrong, "")


def test_the_runner_continues_while_the_decoder_is_busy():
    with pixel_process._lock:
        slices = pixels_in_slices(image("PNG"), "")
        next(slices)
    with pytest.raises(StopIteration) as end:  # noqa: PT012
        while True:
            next(slices)
    assert len(end.value.value) == 30 * 20 * 3
