"""Prepares text from a model, a file, a peer or a user for display: without control characters and passwords."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

CONTROL = re.compile("[\x00-\x08\x0b-\x1f\x7f-\x9f\u202d\u202e\ud800-\udfff]")
"""Matches terminal control characters, bidirectional overrides, and surrogates, which cannot be encoded.

`str.isprintable` is too strict: it rejects most spaces, joiners, and every character that is newer than this Python.
"""
_BREAK = re.compile("[\t\n\u2028\u2029]")


def printable(text: str) -> str:
    """`text` without control characters, which a terminal would execute. Newlines and tabs stay."""
    # Drop a trailing CR, because a stream can split CRLF across two chunks.
    return CONTROL.sub("\ufffd", text.replace("\r\n", "\n").removesuffix("\r"))


def printable_line(text: str, replacement: str = "\ufffd") -> str:
    """`text` with `replacement` for each control character, line break and tab."""
    return _BREAK.sub(replacement, CONTROL.sub(replacement, text))


def is_printable_line(text: str) -> bool:
    return printable_line(text) == text


def batch_name(batch: Mapping[str, Any]) -> str:
    """What users call a batch object: the name of its input, which `meshinfer batch` sends, or else its id."""
    return printable_line((batch.get("metadata") or {}).get("name") or batch["id"])


def with_masked_login(address: str) -> str:
    """Replace the credentials in `address` with `***@`, for an error message.

    They are masked rather than removed, because their presence may be the cause of the error.
    """
    return without_login(address, "***@")


def without_login(url: str, replacement: str = "") -> str:
    """Remove `name:password@` from a possibly malformed URL, or from a message that contains one.

    Call this before truncating the text, because credentials are not recognised once their `@` is cut off.
    """
    return re.sub(r"^([^@]*?://)?.*@", rf"\g<1>{replacement}", url, flags=re.DOTALL)
