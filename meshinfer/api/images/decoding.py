"""Decodes an image file into the form that every vision encoder accepts: upright, opaque, 8-bit sRGB. Pure.

Pixels are altered only where necessary, so that a model receives the same input as from its reference preprocessor. A
JPEG file that needs no change only loses its metadata. Other images become PNG, or JPEG if they are scaled down.
"""

from __future__ import annotations

import hashlib
import importlib
import io
import math
import re
from contextlib import suppress
from importlib import metadata
from typing import cast

from PIL import ExifTags, ImageChops, ImageCms, ImageFilter
from PIL import Image as Pillow

from meshinfer.base.errors import BadInput
from meshinfer.parsers.tiff import page_frames
from meshinfer.wire.images import MAX_IMAGE_BYTES, MAX_IMAGE_PIXELS, Image

MAX_PIXELS = 8192 * 8192
"""Pixel limit for an image. Decoding an image of this size takes up to 600 MB."""
MAX_JPEG_PIXELS = 4 * MAX_PIXELS
"""Pixel limit for a baseline JPEG, high enough for phone photos of 200 megapixels.

Such a file is scaled while it is decoded, so it takes less memory than other formats.
"""
LOW_DETAIL_SIDE = 512
"""The longest side in pixels of an image with `detail: low`, as in OpenAI's API."""
_MAX_SIDE = 16_384

Pillow.init()
Pillow.MAX_IMAGE_PIXELS = None  # `_open` enforces the pixel limits instead
_FORMATS = ("JPEG", "PNG", "WEBP", "GIF", "AVIF", "BMP", "TIFF")
"""The accepted image formats besides HEIF. Pillow supports more, but some of its decoders run external programs."""
_EXPECTED = "PNG, JPEG, WebP, GIF, HEIC, AVIF, BMP or TIFF"
_HEIF_HEADER = re.compile(rb"....ftyp(he[iv][cxms]|m[is]f1)", re.DOTALL)
HEIC_PACKAGE, HEIC_MIN_VERSION = "pillow-heif", "1.9"
"""The lower bound in pyproject.toml. Older versions bundle an older libheif, so they are treated as not installed."""
OUTDATED_DECODER = "outdated_decoder"
"""The `reason` of the error that is raised if libheif is older than `_MIN_LIBHEIF`."""
_MIN_LIBHEIF = "1.23.7"
"""The oldest accepted version of libheif, which is the one in the wheels of pillow-heif 1.9.

Up to 1.23.1, a file can execute code (CVE-2026-84383). 1.23.3 and 1.23.4 fix further security flaws.
"""

_TURNS = {
    2: Pillow.Transpose.FLIP_LEFT_RIGHT,
    3: Pillow.Transpose.ROTATE_180,
    4: Pillow.Transpose.FLIP_TOP_BOTTOM,
    5: Pillow.Transpose.TRANSPOSE,
    6: Pillow.Transpose.ROTATE_270,
    7: Pillow.Transpose.TRANSVERSE,
    8: Pillow.Transpose.ROTATE_90,
}
"""The transposition that makes an image upright, by EXIF orientation."""

_BACKGROUNDS = (255, 0, 128)
"""The grey levels behind transparency, in order of preference. `api/web/images.js` chooses in the same way."""
_LEAST_CONTRAST = 48
"""Content that is nearer to a background's level counts as hidden. Raising it takes more images off white."""
_MOST_HIDDEN_SHARE = 0.02
"""The share of the content's outline that a background may hide. Raising it loses small captions."""

_METADATA_MARKERS = frozenset((*range(0xE1, 0xEE), 0xEF, 0xFE))
"""The markers of the JPEG segments to strip: comments and application data.

The JFIF and Adobe segments are kept, because they define the colour space.
"""


def decode(file: bytes, *, is_low_detail: bool = False) -> Image:
    """Decode the first frame of an image file.

    Raises:
        BadInput: the file is not an image, is damaged, or has several pages or too many pixels. The message has no
            subject, so that the caller can prefix the image's name.
    """
    try:
        return _decode(file, is_low_detail)
    except BadInput:
        raise
    except Pillow.UnidentifiedImageError:
        raise BadInput("is not an image in a known format", expected=_EXPECTED) from None
    except MemoryError:
        raise BadInput("does not fit into this node's free memory", do="send a smaller image") from None
    except Exception as error:  # each decoder has its own errors for a damaged file
        raise BadInput(f"is damaged: {str(error).strip()[:200]}", do="save it again") from error


def _decode(file: bytes, is_low_detail: bool) -> Image:
    picture: Pillow.Image = _open(file)
    is_plain_jpeg = picture.format in ("JPEG", "MPO") and picture.mode == "RGB"
    size = _fitting_size(*picture.size, LOW_DETAIL_SIDE if is_low_detail else _MAX_SIDE)
    if is_scaled := size != picture.size:
        picture.draft(None, size)
    picture.load()
    turn, profile = _turn_of(picture), _profile_of(picture)
    if is_plain_jpeg and not (is_scaled or turn is not None or profile):
        data = _without_metadata(file)
        if 0 < len(data) <= MAX_IMAGE_BYTES:
            return Image(hashlib.sha256(data).digest(), *size, data)
    picture = _with_8_bits(picture)
    if is_scaled:
        picture = picture.resize(size, Pillow.Resampling.LANCZOS, reducing_gap=2.0)
    picture = _as_srgb(picture, profile)
    if turn is not None:
        picture = picture.transpose(turn)
    picture.info = {}
    out = io.BytesIO()
    if is_scaled:
        # JPEG is a fifth of the size of PNG. Disabling chroma subsampling keeps coloured text sharp.
        picture.save(out, "JPEG", quality=95, subsampling=0)
    else:
        picture.save(out, "PNG", compress_level=1)
    return Image(hashlib.sha256(out.getbuffer()).digest(), *picture.size, out.getvalue())


def has_heic_decoder() -> bool:
    """Whether an accepted version of pillow-heif is installed. Not cached, so a new installation is seen at once."""
    with suppress(metadata.PackageNotFoundError):
        return _is_at_least(metadata.version(HEIC_PACKAGE) or "", HEIC_MIN_VERSION)
    return False


def _is_at_least(version: str, minimum: str) -> bool:
    """Compare two versions by their numbers. An empty `version` is older than any other."""
    found, needed = ([int(number) for number in re.findall(r"\d+", each)] for each in (version, minimum))
    return found >= needed


def _load_heif_decoder() -> None:
    """Register pillow-heif with Pillow, in place of any other HEIF plugin.

    Raises:
        BadInput: it is missing, or the libheif that it has loaded is too old.
    """
    importlib.invalidate_caches()
    # Do not import an outdated package: this process could not load its replacement, and Windows would lock its files.
    if has_heic_decoder():
        with suppress(ImportError):
            library = importlib.import_module("pillow_heif")
            # Check the loaded library, because pillow-heif uses the system's libheif if it was built from source.
            version = library.libheif_version()
            if not _is_at_least(version, _MIN_LIBHEIF):
                raise BadInput(
                    f"is a HEIC photo, and this node's libheif {version} lacks security fixes",
                    do=f"update libheif to {_MIN_LIBHEIF} or install the wheel of pillow-heif, or send a JPEG",
                    reason=OUTDATED_DECODER,
                )
            library.register_heif_opener(thumbnails=False, depth_images=False, aux_images=False)
            return
    raise BadInput(
        "is a HEIC photo, and this node has no decoder for that format",
        do=f"install {HEIC_PACKAGE} {HEIC_MIN_VERSION} or later in meshinfer's environment there, or send a JPEG",
    )


def _identified(file: bytes) -> Pillow.Image:
    """Open an image with the Pillow plugin for its format. No other code passes a file to libheif."""
    try:
        return Pillow.open(io.BytesIO(file), formats=[name for name in _FORMATS if name in Pillow.OPEN])
    except Pillow.UnidentifiedImageError:
        # Try HEIF only after the other formats, because AVIF files can also have the brands mif1 and msf1.
        if not _HEIF_HEADER.match(file):
            raise
    _load_heif_decoder()
    return Pillow.open(io.BytesIO(file), formats=["HEIF"])


def _open(file: bytes) -> Pillow.Image:
    """Open an image, reading only its header. Raises BadInput if it has too many pixels."""
    picture = _identified(file)
    is_baseline_jpeg = picture.format in ("JPEG", "MPO") and not picture.info.get("progressive")
    most = MAX_JPEG_PIXELS if is_baseline_jpeg else MAX_PIXELS
    if picture.width * picture.height > most:
        what = f"has {picture.width} x {picture.height} pixels"
        raise BadInput(what, expected=f"at most {most // 10**6} megapixels", do="scale it down")
    if picture.format == "TIFF" and len(page_frames(file)) > 1:
        raise BadInput("is a TIFF with several pages", do="send it as a document, or each page as an image")
    return picture


def _fitting_size(width: int, height: int, max_side: int) -> tuple[int, int]:
    scale = min(1.0, math.sqrt(MAX_IMAGE_PIXELS / (width * height)))
    if scale * max(width, height) > max_side:
        return max(1, width * max_side // max(width, height)), max(1, height * max_side // max(width, height))
    return max(1, int(width * scale)), max(1, int(height * scale))


def _turn_of(picture: Pillow.Image) -> Pillow.Transpose | None:
    with suppress(Exception):  # ignore damaged EXIF data, as image viewers do
        return _TURNS.get(picture.getexif().get(ExifTags.Base.Orientation, 1))
    return None


def _profile_of(picture: Pillow.Image) -> ImageCms.ImageCmsProfile | None:
    """Return the image's colour profile, or None if it is missing, sRGB or damaged."""
    with suppress(OSError, TypeError, ImageCms.PyCMSError):
        if data := picture.info.get("icc_profile"):
            profile = ImageCms.ImageCmsProfile(io.BytesIO(data))
            return None if "srgb" in ImageCms.getProfileDescription(profile).lower() else profile
    return None


def _with_8_bits(picture: Pillow.Image) -> Pillow.Image:
    """Convert the image to 8 bits per channel, in mode L, RGB, RGBA or CMYK."""
    if picture.mode.startswith(("I", "F")):  # scale wide pixel values, which `convert` would clip to white
        numbers = picture.convert("F")
        lowest, highest = cast("tuple[float, float]", numbers.getextrema())
        if picture.mode.startswith("I;16") and highest >= 4096:  # a sensor's 12 bits would be almost black
            highest = 65535
        lowest = min(lowest, 0)
        scale = 255 / (highest - lowest) if highest > lowest else 1
        return numbers.point(lambda value: value * scale + (0.5 - lowest * scale)).convert("L")
    mode = "RGBA" if picture.has_transparency_data else picture.mode if picture.mode in ("L", "CMYK") else "RGB"
    return picture if picture.mode == mode else picture.convert(mode)


def _as_srgb(picture: Pillow.Image, profile: ImageCms.ImageCmsProfile | None) -> Pillow.Image:
    """Convert the image to opaque sRGB, compositing any transparency on a background that shows the content."""
    if profile:
        mode = "RGBA" if picture.mode == "RGBA" else "RGB"
        with suppress(ImageCms.PyCMSError):  # ignore a profile that does not match the image's channels
            picture = (
                ImageCms.profileToProfile(picture, profile, ImageCms.createProfile("sRGB"), outputMode=mode) or picture
            )
    if picture.mode != "RGBA":
        return picture.convert("RGB")
    opaque = Pillow.new("RGB", picture.size, (_background_for(picture),) * 3)
    opaque.paste(picture, mask=picture)
    return opaque


def _background_for(picture: Pillow.Image) -> int:
    """Return the first of `_BACKGROUNDS` against which the outlines of the content stay visible, or else the best.

    Only pixels near transparency count: white inside a dark shape is visible on any background.
    """
    alpha = picture.getchannel("A")
    is_visible = alpha.point([0] * 32 + [255] * 224)
    is_near_transparency = alpha.filter(ImageFilter.BoxBlur(2)).point([255] * 255 + [0])
    levels = picture.convert("L").histogram(ImageChops.darker(is_visible, is_near_transparency))
    hidden = {
        grey: sum(count for level, count in enumerate(levels) if abs(level - grey) < _LEAST_CONTRAST)
        for grey in _BACKGROUNDS
    }
    most = max(_MOST_HIDDEN_SHARE * sum(levels), min(hidden.values()))
    return next(grey for grey in _BACKGROUNDS if hidden[grey] <= most)


def _without_metadata(jpeg: bytes) -> bytes:
    """Strip a JPEG's metadata and trailing data, such as the video of a motion photo.

    Returns empty bytes if the file's structure is unusual.
    """
    kept, at = [jpeg[:2]], 2
    while at + 4 <= len(jpeg) and jpeg[at] == 0xFF and 0xC0 <= (marker := jpeg[at + 1]) < 0xFF:
        if marker == 0xDA:  # start of scan: the image data follows
            end = jpeg.find(b"\xff\xd9", at)
            return b"".join([*kept, jpeg[at : end + 2]]) if end > 0 else b""
        end = at + 2 + int.from_bytes(jpeg[at + 2 : at + 4], "big")
        if marker not in _METADATA_MARKERS:
            kept.append(jpeg[at:end])
        at = end
    return b""
