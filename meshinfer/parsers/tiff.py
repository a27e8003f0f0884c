"""Finds the pages of a TIFF file. Call it only in a confined process."""

from __future__ import annotations

import io
from itertools import islice

from PIL import ExifTags, ImageSequence
from PIL import Image as Pillow

MAX_FRAMES = 5000
"""Page limit for a TIFF file. One more frame is read, so that a caller can tell that a file exceeds it."""


def page_frames(tiff: bytes) -> list[int]:
    """The indexes of a TIFF file's frames, without thumbnails and masks."""
    frames = islice(ImageSequence.Iterator(Pillow.open(io.BytesIO(tiff), formats=["TIFF"])), MAX_FRAMES + 1)
    return [index for index, frame in enumerate(frames) if not index or _is_page(frame.getexif())]


def _is_page(tags: Pillow.Exif) -> bool:
    is_reduced_or_mask = tags.get(ExifTags.Base.NewSubfileType, 0) & 0b101
    return not is_reduced_or_mask and tags.get(ExifTags.Base.SubfileType) != 2  # the older tag for a thumbnail
