"""Decodes text files as editors and shells save them."""

from __future__ import annotations

import codecs

_MARKS = (
    (codecs.BOM_UTF32_LE, "utf-32"),  # before UTF-16, whose mark it starts with
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)


def decode_text(content: bytes) -> str:
    """`content` without a byte order mark and with LF as its line end.

    Reads UTF-8, UTF-16 and UTF-32. Anything else is read as Windows-1252, which has a character for almost every byte.
    """
    try:
        text = content.decode(wide_encoding(content) or "utf-8-sig")
    except UnicodeDecodeError:
        text = content.decode(wide_encoding(content) or "cp1252", errors="replace")
    return text.replace("\r\n", "\n").replace("\r", "\n")


def wide_encoding(content: bytes) -> str | None:
    """The codec of UTF-16 or UTF-32 text, else None. Without a mark, UTF-16 is recognised if it starts in Latin letters."""
    for mark, codec in _MARKS:
        if content.startswith(mark):
            return codec
    even, odd = content[:64:2], content[1:64:2]
    if even and len(content) % 2 == 0:
        for letters, zeros, codec in ((even, odd, "utf-16-le"), (odd, even, "utf-16-be")):
            if zeros.count(0) > 0.75 * len(zeros) and all(byte >= 9 for byte in letters):
                return codec
    return None
