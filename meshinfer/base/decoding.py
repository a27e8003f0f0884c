"""Decodes the text files that users write. chardet chooses the encoding."""

from __future__ import annotations

import codecs
import io
import re
from contextlib import suppress
from dataclasses import dataclass
from typing import BinaryIO

_UNICODE = ("ascii", "utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32")
_CODE_PAGES = {
    **{f"cp{number}": f"Windows-{number}" for number in (1252, 1250, 1251, 1253, 1254, 1255, 1256, 1257, 1258, 874)},
    **{f"cp{number}": f"CP{number}" for number in (850, 852, 866)},
    **{f"iso8859-{number}": f"ISO-8859-{number}" for number in (2, 5, 7, 15)},
    "mac-roman": "Mac Roman",
    "koi8-r": "KOI8-R",
    "koi8-u": "KOI8-U",
    "cp932": "Shift JIS",
    "euc_jis_2004": "EUC-JP",
    "cp949": "Windows-949",
    "gb18030": "GB18030",
    "big5hkscs": "Big5",
}
"""The candidates, with their names for users. Each further one makes short texts more ambiguous."""
_SAMPLE_BYTES = 16 * 1024
"""How much text chardet gets. Its statistics use no more."""
_SURE_CONFIDENCE = 0.1
"""For short texts, a third of right guesses and nine in ten wrong ones have a lower confidence."""
_BLOCK_BYTES = 8192
_LONG_ASCII = re.compile(rb"([\x01-\x7f]{20})(?:[\x01-\x7f]{4})+([\x01-\x7f]{20})")
"""Matches ASCII far from other letters. It is cut in multiples of four bytes, so that UTF-16 stays aligned."""


@dataclass(frozen=True, slots=True)
class DetectedEncoding:
    codec: str
    is_unsure: bool
    """Whether it is a guess that a person should check before much work rests on it."""
    sample: str
    """The decoded text on which the choice rests. A user can judge a guess by it."""

    @property
    def is_guess(self) -> bool:
        """Whether it is a legacy code page. Those are told apart only by the frequencies of letters."""
        return self.codec in _CODE_PAGES


def detect_encoding(file: BinaryIO) -> DetectedEncoding:
    """The encoding of the rest of `file`. ASCII and binary data count as UTF-8."""
    import chardet  # noqa: PLC0415 - many processes import this module, and never read a user's file

    sample, candidates = _sample(file), (*_UNICODE, *_CODE_PAGES)
    found = chardet.detect(sample, max_bytes=_SAMPLE_BYTES, include_encodings=candidates, compat_names=False)
    codec = "utf-8-sig" if found["encoding"] in (None, "ascii", "utf-8") else found["encoding"]
    is_unsure = codec in _CODE_PAGES and (found["confidence"] < _SURE_CONFIDENCE or _is_mostly_utf8(sample))
    return DetectedEncoding(codec, is_unsure, sample.decode(codec, errors="replace"))


def _is_mostly_utf8(sample: bytes) -> bool:
    """UTF-8 with a stray byte is taken for a code page, and in 4 % of such files with enough confidence."""
    valid = sample.decode(errors="ignore")
    return len(valid) - len(valid.encode("ascii", "ignore")) >= len(sample) - len(valid.encode())


def _sample(file: BinaryIO) -> bytes:
    """The first bytes that are not plain ASCII, with the text around them.

    Given the start of a file instead, chardet misreads half of the English tables that have a few foreign names.
    """
    sample = b""
    while len(sample) < _SAMPLE_BYTES and (block := file.read(_BLOCK_BYTES) + file.readline(_SAMPLE_BYTES)):
        if not block.isascii() or b"\0" in block:
            sample += _LONG_ASCII.sub(rb"\1\2", block)
    # chardet would ignore the byte order mark because of a single invalid byte after it.
    return codecs.BOM_UTF8 if sample.startswith(codecs.BOM_UTF8) else sample


def decode_text(content: bytes) -> str:
    """The text of `decode_with_guess`, for callers that need not report a guess."""
    return decode_with_guess(content)[0]


def decode_with_guess(content: bytes, declared: str = "") -> tuple[str, str]:
    """Decode `content`, remove any byte order mark, and normalise line endings to LF.

    `declared` is the code page that the file names for itself. It replaces a guess, but not UTF-8, because programs
    that convert a file often leave its declaration.

    Returns:
        The text, and the encoding's name for `guess_notice` if letters may be wrong, otherwise "". They may be wrong in
        a legacy code page, and in UTF-8, UTF-16 or UTF-32 with invalid bytes, which are replaced.
    """
    codec = detect_encoding(io.BytesIO(content)).codec
    try:
        text, guess = content.decode(codec), _CODE_PAGES.get(codec, "")
    except UnicodeDecodeError:
        text, guess = content.decode(codec, errors="replace"), _CODE_PAGES.get(codec) or codec[:6].upper().rstrip("-")
    if guess and declared:
        with suppress(LookupError, ValueError):
            text, guess = content.decode(declared), ""
    if "\r" in text:  # much faster than a replacement that finds nothing
        text = text.replace("\r\n", "\n").replace("\r", "\n")
    return text, guess


def narrowed(content: bytes) -> bytes:
    """Convert UTF-16 and UTF-32 to UTF-8, and remove a byte order mark. Code pages and line endings stay."""
    codec = detect_encoding(io.BytesIO(content[:_BLOCK_BYTES])).codec
    if codec.startswith(("utf-16", "utf-32")):
        content = content.decode(codec, errors="replace").encode()
    return content.removeprefix(codecs.BOM_UTF8)


def guess_notice(name: str, encoding: str) -> str:
    """Tell the user that the file `name` was read in `encoding`, which `decode_with_guess` returned."""
    if encoding.startswith("UTF-"):
        return f"Some bytes of {name} are invalid in its encoding, {encoding}, and were replaced: check the file."
    return f"The encoding of {name} was guessed as {encoding}: if letters are wrong, save it as UTF-8."
