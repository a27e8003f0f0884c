"""Images as people have them become upright, opaque RGB."""

from __future__ import annotations

import base64
import hashlib
import io
import random
import struct
import sys
import zlib
from collections.abc import Iterator
from typing import Any
from unittest.mock import Mock
from urllib.parse import quote, quote_from_bytes

import pillow_heif
import pytest
from PIL import ExifTags, Image, ImageCms, ImageOps

from meshinfer.api.images.decoding import decode
from meshinfer.base.errors import BadInput
from meshinfer.parsers.formats import file_in
from meshinfer.wire.images import MAX_IMAGE_PIXELS
from tests.api.images.pictures import BLUE, HEIC_PORTRAIT, RED, WHITE, flag, saved


def _pixels(file: bytes, **options: Any) -> Image.Image:
    image = decode(file, **options)
    picture = Image.open(io.BytesIO(image.data), formats=["PNG", "JPEG"])
    assert (picture.mode, picture.size) == ("RGB", (image.width, image.height))
    assert image.digest == hashlib.sha256(image.data).digest()
    assert not picture.getexif()
    assert "icc_profile" not in picture.info
    return picture


def _corners(picture: Image.Image) -> list[Any]:
    return [pytest.approx(picture.getpixel(at), abs=12) for at in ((1, 1), (-2, -2))]


def _exif(orientation: int) -> bytes:
    exif = Image.Exif()
    exif[ExifTags.Base.Orientation], exif[ExifTags.Base.Artist] = orientation, "private"
    return exif.tobytes()


def _noise() -> Image.Image:
    return Image.frombytes("RGB", (40, 24), random.Random(0).randbytes(40 * 24 * 3))


@pytest.mark.parametrize("kind", ["PNG", "JPEG", "WEBP", "GIF", "AVIF", "BMP", "TIFF"])
def test_every_format_keeps_its_pixels(kind: str):
    file = saved(_noise(), kind)
    assert _pixels(file).tobytes() == Image.open(io.BytesIO(file)).convert("RGB").tobytes()


@pytest.mark.parametrize("progressive", [False, True])
def test_a_jpeg_only_loses_its_metadata_and_what_follows_it(progressive: bool):
    plain = saved(_noise(), "JPEG", progressive=progressive)
    photo = saved(_noise(), "JPEG", progressive=progressive, exif=_exif(1), comment="private") + b"a video"
    assert decode(photo).data == plain


@pytest.mark.parametrize("kind", ["JPEG", "PNG", "WEBP", "TIFF"])
def test_exif_orientation_is_applied_once(kind: str):
    for orientation in range(1, 9):
        file = saved(_noise(), kind, exif=_exif(orientation))
        expected = ImageOps.exif_transpose(Image.open(io.BytesIO(file)))
        assert (_pixels(file).size, _pixels(file).tobytes()) == (expected.size, expected.tobytes())
        assert expected.size == ((40, 24) if orientation < 5 else (24, 40))


def _with_brand(file: bytes, brand: bytes) -> bytes:
    return file[:8] + brand + file[12:]


@pytest.fixture
def other_plugin(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """pi-heif is installed, and a plugin that accepts every file is registered for HEIF. Neither may be used."""
    pi_heif, plugin = Mock(), Mock(side_effect=SyntaxError)
    monkeypatch.setitem(sys.modules, "pi_heif", pi_heif)
    monkeypatch.setitem(Image.OPEN, "HEIF", (plugin, None))
    yield
    assert not pi_heif.mock_calls + plugin.mock_calls


@pytest.mark.usefixtures("other_plugin")
@pytest.mark.parametrize("version", ["", "1.5.0", "1.9.0"], ids=["missing", "outdated", "broken"])
def test_without_a_decoder_only_heic_is_refused_until_one_is_installed(monkeypatch: pytest.MonkeyPatch, version: str):
    with monkeypatch.context() as missing:
        missing.setattr("importlib.metadata.version", lambda _: version)
        if version == "1.9.0":
            missing.setitem(sys.modules, "pillow_heif", None)
        for brand in (b"avif", b"mif1"):
            assert decode(_with_brand(saved(flag(), "AVIF"), brand)).width == flag().width
        with pytest.raises(BadInput, match=r"no decoder.*Install pillow-heif 1\.9 or later"):
            decode(HEIC_PORTRAIT.read_bytes())
    assert decode(HEIC_PORTRAIT.read_bytes()).width == flag().height


@pytest.mark.usefixtures("other_plugin")
@pytest.mark.parametrize("version", ["1.9.1", "1.23.1", "1.23.6"])
def test_an_old_libheif_gets_no_file_of_any_brand(monkeypatch: pytest.MonkeyPatch, version: str):
    monkeypatch.setattr(pillow_heif, "libheif_version", lambda: version)
    with pytest.raises(BadInput, match=f"libheif {version} lacks security fixes"):
        decode(HEIC_PORTRAIT.read_bytes())
    for brand in (b"heix", b"hevs", b"mif1", b"msf1", b"mif2", b"avif", b"avis", b"isom"):
        with pytest.raises(BadInput):
            decode(_with_brand(HEIC_PORTRAIT.read_bytes(), brand))


def test_a_heic_portrait_is_upright():
    picture = _pixels(HEIC_PORTRAIT.read_bytes())
    assert (picture.size, _corners(picture)) == ((32, 64), [RED, BLUE])


def test_damaged_metadata_is_ignored():
    file = saved(flag(), "JPEG", exif=b"Exif\0\0nonsense", icc_profile=b"nonsense")
    assert _corners(_pixels(file)) == [RED, BLUE]


@pytest.mark.parametrize(
    ("mode", "kind"), [("RGBA", "PNG"), ("RGBA", "WEBP"), ("P", "PNG"), ("RGBA", "GIF"), ("LA", "PNG")]
)
def test_transparency_becomes_white(mode: str, kind: str):
    image = Image.new("RGBA", (64, 32), (0, 0, 0, 0))
    image.paste((0, 0, 0, 255), (0, 0, 32, 32))
    assert _corners(_pixels(saved(image.convert(mode), kind))) == [(0, 0, 0), WHITE]


@pytest.mark.parametrize(
    ("shapes", "background"),
    [
        ({"white": (8, 8, 56, 24)}, 0),
        ({"#ffe": (8, 8, 56, 24)}, 0),
        ({"#ffffff60": (0, 8, 64, 24)}, 0),
        ({"black": (4, 4, 44, 28), "white": (50, 12, 54, 16)}, 128),
        ({"black": (4, 4, 60, 28), "white": (8, 8, 56, 24)}, 255),
        ({}, 255),
    ],
    ids=["white", "light", "translucent", "dark with a white caption", "white inside dark", "empty"],
)
def test_the_background_hides_no_content(shapes: dict[str, tuple[int, int, int, int]], background: int):
    image = Image.new("RGBA", (64, 32))
    for colour, box in shapes.items():
        image.paste(colour, box)
    assert _pixels(saved(image)).getpixel((0, 0)) == (background,) * 3


def test_a_tiff_may_have_a_thumbnail_but_no_second_page():
    with pytest.raises(BadInput, match="several pages"):
        decode(saved(flag(), "TIFF", save_all=True, append_images=[flag()]))
    thumbnail = flag().resize((8, 4))
    thumbnail.encoderinfo = {"tiffinfo": {ExifTags.Base.NewSubfileType: 1}}
    assert _pixels(saved(flag(), "TIFF", save_all=True, append_images=[thumbnail])).size == flag().size


@pytest.mark.parametrize(("mode", "values"), [("I;16", (0, 1000)), ("F", (-5, -1))])
def test_dim_measurements_are_not_black(mode: str, values: tuple[int, int]):
    image = Image.new(mode, (2, 1), values[0])
    image.putpixel((1, 0), values[1])
    assert _pixels(saved(image, "TIFF")).tobytes() == bytes([0] * 3 + [255] * 3)


def test_an_animation_gives_its_first_frame():
    file = saved(flag(), "GIF", save_all=True, append_images=[Image.new("RGB", (64, 32), "green")])
    assert _corners(_pixels(file)) == [RED, BLUE]


@pytest.mark.parametrize("kind", ["JPEG", "TIFF"])
def test_cmyk_keeps_its_colours(kind: str):
    assert _corners(_pixels(saved(flag().convert("CMYK"), kind))) == [RED, BLUE]


@pytest.mark.parametrize(("mode", "kind"), [("I;16", "PNG"), ("I;16", "TIFF"), ("I;16B", "TIFF")])
def test_16_bits_are_scaled_and_not_clipped(mode: str, kind: str):
    image = Image.frombytes(mode, (8, 8), b"\x40\x40" * 64)
    assert _pixels(saved(image, kind)).getpixel((0, 0)) == (64, 64, 64)


def test_a_colour_profile_is_applied():
    srgb = ImageCms.ImageCmsProfile(ImageCms.createProfile("sRGB")).tobytes()
    swapped = srgb.replace(b"rXYZ", b"????").replace(b"bXYZ", b"rXYZ").replace(b"????", b"bXYZ")
    swapped = swapped.replace("sRGB".encode("utf-16-be"), "sBGR".encode("utf-16-be"))
    assert _corners(_pixels(saved(flag(), icc_profile=srgb))) == [RED, BLUE]
    for kind, mode in (("JPEG", "RGB"), ("PNG", "RGBA")):
        assert _corners(_pixels(saved(flag().convert(mode), kind, icc_profile=swapped))) == [BLUE, RED]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["JPEG", "PNG"])
def test_50_megapixels_are_scaled_down(kind: str):
    picture = _pixels(saved(flag(8160, 6144), kind, exif=_exif(6)))
    assert 0.99 * MAX_IMAGE_PIXELS < picture.width * picture.height <= MAX_IMAGE_PIXELS
    assert picture.width / picture.height == pytest.approx(6144 / 8160, abs=0.001)
    assert _corners(picture) == [RED, BLUE]


def test_low_detail_and_long_strips_keep_their_shape():
    assert _pixels(saved(flag(1000, 500)), is_low_detail=True).size == (512, 256)
    assert _pixels(saved(flag(100, 50)), is_low_detail=True).size == (100, 50)
    assert _pixels(saved(flag(70_000, 1))).size == (16_384, 1)


def test_too_many_pixels_are_refused_by_the_header():
    file = bytearray(saved(flag()))
    file[16:24] = struct.pack(">II", 10_000, 9_000)
    file[29:33] = struct.pack(">I", zlib.crc32(file[12:29]))
    with pytest.raises(BadInput, match="has 10000 x 9000 pixels; expected at most 67 megapixels"):
        decode(bytes(file))


@pytest.mark.parametrize("file", [b"", b"%PDF-1.7", b"<svg/>", b"%!PS-Adobe-3.0 EPSF-3.0\n%%BoundingBox: 0 0 8 8\n"])
def test_other_files_are_refused(file: bytes):
    with pytest.raises(BadInput, match="not an image in a known format; expected PNG"):
        decode(file)


@pytest.mark.parametrize("kind", ["PNG", "JPEG", "WEBP", "GIF", "HEIC"])
def test_a_truncated_file_is_refused(kind: str):
    file = HEIC_PORTRAIT.read_bytes() if kind == "HEIC" else saved(_noise(), kind)
    with pytest.raises(BadInput, match=r"is damaged|not an image"):
        decode(file[: len(file) * 9 // 10])


def test_base64_is_read_as_people_send_it():
    file = saved(_noise()) + b"\xff" * 4
    plain = base64.b64encode(file).decode()
    forms = [
        plain,
        base64.encodebytes(file).decode().replace("\n", "\r\n"),
        base64.urlsafe_b64encode(file).decode().rstrip("="),
        f"data:image/jpeg;base64,{plain}",
        f" DATA:;charset=utf-8;BASE64, {quote(plain, safe='')}\n",
        f"data:image/png,{plain}",
        f"data:image/png,{quote_from_bytes(file)}",
    ]
    assert [file_in(form) for form in forms] == [file] * len(forms)


@pytest.mark.parametrize("text", ["/home/ada/cat.png", r"C:\cat.png", "data:image/png;base64,ä\ud83d", "a"])
def test_other_text_is_not_base64(text: str):
    with pytest.raises(BadInput, match="not valid base64"):
        file_in(text)
