"""Unwraps a file from base64, and detects its format without the libraries that read it. Pure."""

from __future__ import annotations

import binascii
import re
from urllib.parse import unquote_to_bytes

from meshinfer.base.decoding import narrowed
from meshinfer.base.errors import BadInput

_SIGNATURES = {
    "office": (b"PK\x03\x04", b"\xd0\xcf\x11\xe0", b"{\\rtf"),
    "pdf": (b"%PDF-", b"\xef\xbb\xbf%PDF-"),
    "tiff": (b"II*\0", b"MM\0*"),
}
_BINARY_STARTS = (b"%PDF-", b"PK\x03\x04", b"\xd0\xcf\x11\xe0", b"\x1f\x8b", b"\x7fELF", b"PAR1\x15", b"\x89PNG", b"\xff\xd8\xff")  # fmt: skip
_CONTROL = re.compile(rb"[\x00-\x06\x10-\x19\x1c\x1d]")
"""Control characters that neither terminals nor text formats use."""
_IMAGE = re.compile(
    rb"\x89PNG|\xff\xd8\xff|GIF8[79]a|RIFF....WEBP|....ftyp(he[iv]|m[is]f1|avi[fs])|BM....\0\0\0\0", re.DOTALL
)
_HTML = re.compile(r"<(!doctype html|html|head|body|table|meta)\b", re.IGNORECASE)
_TEMPLATE = re.compile(r"\{[%{]|<[%]|<\?php")
_SCRIPTS = re.compile(r"<(script|style|pre|code|textarea)\b.*?(</\1\s*>|\Z)|<!--.*?(-->|\Z)", re.IGNORECASE | re.DOTALL)
"""Scripts, styles, code and comments: the parts in which even a rendered page may contain template syntax."""
_OUTLOOK = "__substg1.0_".encode("utf-16-le")
_HEADERS = re.compile(r"\s*(?:\d+ *\n|From .*\n)?((?:[!-9;-~]+:.*\n(?:[ \t].*\n)*)+)")
"""Matches a message's headers, optionally after the `From ` line of an mbox or the length line of an `.emlx` file."""
_PATCH = re.compile(r"From [0-9a-f]{40,64} Mon Sep 17")
"""The start of `git format-patch`, whose output is a mailbox."""
_HEADER_BYTES = 65_536
_DATA_URL = re.compile(r"\s*data:([^,]{0,256}),", re.IGNORECASE)
_URL_SAFE = bytes.maketrans(b"-_", b"+/")


def file_in(text: str) -> bytes:
    """Return the file bytes in a data URL or in base64, which may be wrapped, URL-safe or unpadded.

    The media type is ignored, because it is often wrong.

    Raises:
        BadInput: `text` is neither a data URL nor valid base64.
    """
    url = _DATA_URL.match(text)
    data = text[url.end() if url else 0 :].encode(errors="replace")
    data = unquote_to_bytes(data) if b"%" in data else data
    digits = data.translate(_URL_SAFE, b" \t\r\n").rstrip(b"=")
    try:
        return binascii.a2b_base64(digits + b"=" * (-len(digits) % 4), strict_mode=True)
    except binascii.Error:
        if url and "base64" not in url[1].lower():
            return data
        raise BadInput("is not valid base64", do="send the file's content as base64, not its name") from None


def format_of(file: bytes, name: str) -> str:
    """The format of a document, such as `pdf`, `office` or `mail`, or else `image`, `text` or `binary`.

    HTML may also be source code, so the file's name decides whether it counts as a document. An HTML file with
    unrendered template syntax, such as `{{ name }}` or `<?php`, has the format `template`.
    """
    head, extension = file[:4096], name.lower().rpartition(".")[2] if "." in name else ""
    if head.startswith(b"\xd0\xcf\x11\xe0") and extension in ("msg", "oft", "") and _OUTLOOK in file:
        return "outlook"
    if head.startswith((b"bplist", b"<?xml")) and extension in ("webarchive", "") and b"WebMainResource" in file:
        return "webarchive"
    if extension in ("fodt", "fods", "fodp") and b"<office:document" in head:
        return "flat"
    for found, signatures in _SIGNATURES.items():
        if head.startswith(signatures):
            return found
    start = narrowed(file[:_HEADER_BYTES]).decode("latin-1")
    if extension != "pdf" and (wrapper := _mime_format(start, extension)):
        return wrapper
    if b"%PDF-" in head[:1024] and (
        extension == "pdf" or is_binary(file)
    ):  # readers accept a prefix, such as a mail gateway's headers
        return "pdf"
    if _IMAGE.match(head):
        return "image"
    if is_binary(file):
        return "binary"
    start = start[: len(head)]
    if extension in ("html", "htm", "xhtml"):
        return "template" if _TEMPLATE.search(_SCRIPTS.sub("", start)) else "html"
    if extension == "ipynb" or (not extension and re.match(r'\s*\{\s*"cells":', start)):
        return "notebook"
    # Banks and web shops export HTML under the extensions of Excel and Word.
    return "html" if extension in ("xls", "doc") and _HTML.search(start) else "text"


def is_binary(content: bytes) -> bool:
    """Whether `content`, or the start of it, is not text. Logs with a terminal's control characters are text."""
    if content.startswith(_BINARY_STARTS):
        return True
    head = narrowed(content[:8192])
    controls = len(_CONTROL.findall(head))
    return b"\0" in head or (controls > 2 and 50 * controls > len(head))  # compressed data has 7 %


def _mime_format(start: str, extension: str) -> str:
    """Return `mail`, `mhtml`, or "" for neither. A file without an e-mail extension must have MIME headers to count."""
    if not (headers := _HEADERS.match(start)) or _PATCH.match(start):
        return ""
    names = set(re.findall(r"(?m)^([\w-]+):", headers[1].lower()))
    is_mime = "content-type" in names and bool(names & {"mime-version", "message-id", "received"})
    is_page = is_mime and "multipart/related" in headers[1].lower() and not names & {"to", "message-id", "received"}
    # Word, Excel and Confluence export MHTML under the extensions of Office.
    if extension in ("mht", "mhtml") or (is_mime and extension in ("doc", "xls")) or (is_page and not extension):
        return "mail" if "to" in names else "mhtml"
    is_named = extension in ("eml", "emlx", "mbox", "mbx", "msg")
    # The file names in a Maildir contain dots, but what follows the last dot is not an extension.
    has_extension = extension.isalnum() and len(extension) < 5 and extension != "txt"
    return "mail" if is_named or (is_mime and ("received" in names or not has_extension)) else ""
