"""The confined process that decodes images, and its handle in the agent.

Decoders are C libraries that read untrusted files. In a process of their own they cannot crash the agent or hold its GIL,
and their memory is freed when the process ends.
"""

from __future__ import annotations

import hashlib
from typing import Annotated

from meshinfer.base.bounds import sized
from meshinfer.base.errors import BadInput
from meshinfer.base.units import GIB, format_bytes
from meshinfer.parsers.formats import file_in
from meshinfer.parsers.process import (
    Confinement,
    Parser,
    ParserEnded,
    ParserLimits,
    ParserTooLarge,
    ParserTooSlow,
    serve_parser,
)
from meshinfer.wire.images import MAX_IMAGE_BYTES, MAX_IMAGE_PIXELS, Image, Side

DECODE_SECONDS = 60.0
"""Time limit for decoding one image. A HEIC photo of 50 megapixels takes a few seconds."""
IDLE_SECONDS = 120.0
"""Idle time after which the decoder process is ended. Restarting it delays the next image by 0.3 s."""
_MAX_MEMORY_BYTES = 2 * GIB
"""Memory limit of the process. The largest permitted image takes about half of it."""

_Reply = tuple[Side, Side, Annotated[bytes, sized(1, MAX_IMAGE_BYTES)]]
"""The decoder's reply: an image's width, height and file.

It has no digest. The digest is a cache key, so the agent computes it instead of trusting the decoder.
"""


class ImageProcess:
    """The agent's handle for the decoder's processes, one for each client key, which it starts on demand. Not thread-safe."""

    def __init__(self) -> None:
        self._parser = Parser[_Reply](__name__, "decode images", _Reply, IDLE_SECONDS)

    def decode(self, given: str | bytes, is_low_detail: bool, client_key_id: str = "") -> Image:
        """Decode base64, a data URL or a file. Blocks. Raises BadInput for the reasons of `decoding.decode`, or beyond a limit."""
        limits = ParserLimits(DECODE_SECONDS, _MAX_MEMORY_BYTES, MAX_IMAGE_BYTES)
        try:
            return self._parser.parse(client_key_id, (given, is_low_detail), limits, _image)
        except ParserTooSlow:
            raise BadInput(f"was not decoded within {DECODE_SECONDS:.0f} s", do="send a smaller image") from None
        except ParserTooLarge:
            what = f"needs more than {format_bytes(_MAX_MEMORY_BYTES)} of memory"
            raise BadInput(what, do="send a smaller image") from None
        except ParserEnded:
            do = "save it again, or check this node's free memory"
            raise BadInput("ended the process that decodes images", do=do) from None

    def confinement(self) -> Confinement:
        """See `Parser.confinement`."""
        return self._parser.confinement()


def _image(reply: _Reply) -> Image:
    width, height, data = reply
    if width * height > MAX_IMAGE_PIXELS or not data.startswith((b"\x89PNG", b"\xff\xd8")):
        raise ValueError("not a decoded image")
    return Image(hashlib.sha256(data).digest(), width, height, data)


def main() -> None:
    from meshinfer.api.images.decoding import decode  # noqa: PLC0415 - the agent does not load Pillow
    from meshinfer.api.images.trial import decode_trial_files  # noqa: PLC0415

    def parse(given: str | bytes, is_low_detail: bool) -> _Reply:
        image = decode(file_in(given) if isinstance(given, str) else given, is_low_detail=is_low_detail)
        return image.width, image.height, image.data

    serve_parser(parse, decode_trial_files)


if __name__ == "__main__":
    main()
