"""Decodes an `Image` to pixels for a vision encoder, in a confined process. Both ends are in this module.

The node that received the request has already decoded the image, but the file is still untrusted: that node forwards a
plain JPEG almost unchanged, and a compromised decoder there could have produced any bytes.
"""

from __future__ import annotations

import io
import threading
from collections.abc import Generator
from concurrent.futures import Future, wait

from meshinfer.base.errors import BadInput
from meshinfer.base.units import GIB
from meshinfer.parsers.process import (
    Confinement,
    Parser,
    ParserEnded,
    ParserLimits,
    ParserTooLarge,
    ParserTooSlow,
    serve_parser,
)
from meshinfer.wire.images import MAX_IMAGE_PIXELS, Image

_LIMITS = ParserLimits(30.0, GIB // 2, 3 * MAX_IMAGE_PIXELS)
"""The limits for decoding one image. The largest permitted image takes 0.3 s and 100 MB."""
_IDLE_SECONDS = 120.0
"""Idle time after which the process is ended. Restarting it delays the next image by 0.3 s."""
_SLICE_SECONDS = 0.01
"""How long `pixels_in_slices` waits at a time. Each wait delays other sessions' steps."""
_FORMATS = ("PNG", "JPEG")


def _new_parser() -> Parser[bytes]:
    return Parser(__name__, "decode images for a model", bytes, _IDLE_SECONDS)


_parser, _lock = _new_parser(), threading.RLock()


def pixels_of(image: Image, cache_salt: str) -> bytes:
    """Decode an image to rows of 8-bit RGB. Each `cache_salt` has its own decoder process. Blocks.

    Raises:
        BadInput: the file cannot be decoded, or does not have the declared width and height.
    """
    if image.width * image.height > MAX_IMAGE_PIXELS:
        raise BadInput(f"an image has {image.width}×{image.height} pixels", expected=f"at most {MAX_IMAGE_PIXELS:,}")

    def checked(pixels: bytes) -> bytes:
        if len(pixels) != 3 * image.width * image.height:
            raise ValueError("not this image's pixels")
        return pixels

    try:
        with _lock:
            return _parser.parse(cache_salt, (image.data, image.width, image.height), _LIMITS, checked)
    except ParserEnded, ParserTooLarge, ParserTooSlow:
        raise BadInput("an image cannot be decoded", do="save it again, or free some memory") from None


def pixels_in_slices(image: Image, cache_salt: str) -> Generator[None, None, bytes]:
    """Like `pixels_of`, but yields while it waits, so that other sessions' steps can run."""
    result = Future[bytes]()

    def work() -> None:
        try:
            with _lock:
                # Skip the image if its session has ended, so that it does not delay other images.
                if result.set_running_or_notify_cancel():
                    result.set_result(pixels_of(image, cache_salt))
        except Exception as error:  # noqa: BLE001 - the generator raises it
            result.set_exception(error)

    threading.Thread(target=work, name="pixels", daemon=True).start()
    try:
        while not wait([result], _SLICE_SECONDS).done:
            yield
    finally:
        result.cancel()
    return result.result()


def pixel_confinement() -> Confinement:
    """See `Parser.confinement`."""
    return _new_parser().confinement()


def main() -> None:
    from PIL import Image as Pillow  # noqa: PLC0415 - only this process parses the file

    def parse(file: bytes, width: int, height: int) -> bytes:
        try:
            with Pillow.open(io.BytesIO(file), formats=_FORMATS) as picture:
                if picture.size == (width, height):
                    return picture.convert("RGB").tobytes()
        except Exception as error:  # each decoder has its own errors for a damaged file
            raise BadInput(f"an image cannot be decoded: {str(error)[:200]}") from error
        raise BadInput(f"an image has {picture.width}×{picture.height} pixels", expected=f"{width}×{height}")

    def trial() -> None:
        for kind in _FORMATS:
            Pillow.new("RGB", (16, 16), "red").save(file := io.BytesIO(), kind)
            parse(file.getvalue(), 16, 16)

    Pillow.preinit()
    serve_parser(parse, trial)


if __name__ == "__main__":
    main()
