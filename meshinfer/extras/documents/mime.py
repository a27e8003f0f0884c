"""Parses MIME files: e-mail, mailboxes, and web pages that were saved as one file."""

from __future__ import annotations

import binascii
import email.policy
import plistlib
import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from email.headerregistry import HeaderRegistry
from email.message import Message
from functools import partial
from typing import Any, cast

from meshinfer.base.decoding import decode_with_guess, guess_notice, narrowed
from meshinfer.extras.documents.document import Extracted
from meshinfer.extras.documents.html import html_text
from meshinfer.extras.documents.mail import HEADERS, SavedMail

# All headers are read as plain text, because the parsers for addresses and dates drop or reject what is malformed.
_POLICY = email.policy.default.clone(header_factory=HeaderRegistry(use_default_map=False))
_HEADER_LINES = rb"(?:[!-9;-~]+:.*\n|[ \t].*\n)*?"
_SEPARATOR = re.compile(
    rb"\AFrom .*\n|\r?\nFrom (?:(?=.*\d\d:\d\d).*|\S*+[ \r]*+)\n"
    rb"(?=%b(?i:from|to|date|subject|received|message-id|content-type):)|\r?\nFrom .*\n(?=%b(?i:from):)"
    % (_HEADER_LINES, _HEADER_LINES)
)
"""The line before each message of an mbox file. It has a time or at most one word, or else a sender's header follows it.

That and the headers after it exclude ordinary sentences that start with `From`. A missed separator can hide the next
messages in an encoded body, or in a part that is not shown.
"""
_ESCAPED_FROM = re.compile(rb"^>(>*From )", re.MULTILINE)
_APPLE_LENGTH = re.compile(rb"(\d+) *\n")
"""The first line of Apple Mail's `.emlx`, which gives the message's length. A property list follows the message."""
_SIGNATURES = ("pgp-signature", "pkcs7-signature", "x-pkcs7-signature", "applefile")
"""Subtypes of parts that mail programs do not list as attachments."""
_SUPERSETS = {
    **dict.fromkeys(("iso-8859-1", "latin1"), "cp1252"),
    **dict.fromkeys(("gb2312", "gbk"), "gb18030"),
    **dict.fromkeys(("euc-kr", "ks_c_5601-1987"), "cp949"),
    "shift_jis": "cp932",
    "iso-8859-8-i": "iso-8859-8",
}
"""For each declared charset, the encoding that mail programs really use under that name, usually a superset."""


def mails_in(file: bytes, name: str) -> list[Callable[[], SavedMail]]:
    """Return a function that parses each message: one for an `.eml` or `.emlx` file, several for a mailbox."""
    file = narrowed(file).lstrip()
    if length := _APPLE_LENGTH.match(file):
        file = file[length.end() : length.end() + int(length[1])]
    if not _SEPARATOR.match(file):
        return [lambda: _mail(_parsed(file), name)]
    return [
        lambda message=message: _mail(_parsed(_ESCAPED_FROM.sub(rb"\1", message)), name)
        for message in _SEPARATOR.split(file)[1:]
    ]


def read_saved_page(file: bytes, name: str) -> Extracted:
    """The text of an MHTML file or of Safari's web archive, followed by that of its frames."""
    if file.startswith((b"bplist", b"<?xml")):
        pages = [*_archived_pages(archive := plistlib.loads(file))]
        others = {
            each.get("WebResourceURL", ""): each["WebResourceData"] for each in archive.get("WebSubresources", ())
        }
    else:
        parts = [*_parsed(narrowed(file).lstrip()).walk()]
        pages = [(_content(each), each.get_content_charset()) for each in parts if each.get_content_subtype() == "html"]
        sheets = (each for each in parts if each.get_content_subtype() == "css")
        others = {"".join(str(each["content-location"]).split()): _content(each) for each in sheets}

    def linked(target: str) -> str:
        """Return the saved style sheet whose address ends in `target`.

        Chromium also saves `<style>` elements this way.
        """
        found = (content for address, content in others.items() if address.endswith(target.lstrip("./")))
        return next(found, b"").decode(errors="replace") if target else ""

    notices = [f"The model sees the text of {name}, without its markup and pictures."]
    texts = [html_text(_as_utf8(page, charset), name, notices, linked) for page, charset in pages]
    return Extracted("\n\n".join(text.strip("\n") for text in texts if text.strip()), notices=tuple(notices))


def body_text(content: bytes, charset: str | None, name: str, notices: list[str], *, is_html: bool) -> str:
    """Decode the body of a message. If its declared `charset` is missing or wrong, a notice names the guess."""
    if is_html:
        return html_text(_as_utf8(content, charset), name, notices)
    text, guess = _decoded(content, charset)
    notices += [guess_notice(name, guess)] * bool(guess)
    return text.removeprefix("\ufeff").replace("\r\n", "\n").replace("\r", "\n")


def _decoded(content: bytes, charset: str | None) -> tuple[str, str]:
    """Like `decode_with_guess`, but a declared `charset` comes first: ISO-2022-JP looks like ASCII."""
    with suppress(LookupError, ValueError):
        return content.decode(_SUPERSETS.get((charset or "").lower(), charset or "utf-8")), ""
    return decode_with_guess(content)


def _as_utf8(content: bytes, charset: str | None) -> bytes:
    """Convert `content` from `charset`. If it is not valid in `charset`, it stays, so that its reader makes the guess."""
    text, guess = _decoded(content, charset)
    return content if guess else text.encode(errors="replace")


def _archived_pages(archive: dict[str, Any]) -> Iterator[tuple[bytes, str | None]]:
    if "html" in (page := archive["WebMainResource"]).get("WebResourceMIMEType", "html"):
        yield page["WebResourceData"], page.get("WebResourceTextEncodingName")
    for frame in archive.get("WebSubframeArchives", ()):
        yield from _archived_pages(frame)


def _parsed(file: bytes) -> Message:
    return email.message_from_bytes(file, policy=_POLICY)


def _content(part: Message) -> bytes:
    return cast("bytes | None", part.get_payload(decode=True)) or b""


def _mail(message: Message, name: str) -> SavedMail:
    mail = SavedMail({})
    for each in HEADERS:
        values = (_header(raw, name, mail.notices) for key, raw in message.raw_items() if key.title() == each)
        mail.headers[each] = ", ".join(values)
    _add_part(mail, message, name)
    return mail


def _header(raw: str, name: str, notices: list[str]) -> str:
    """Decode a header's encoded words, and the bytes that older programs wrote without declaring their encoding."""
    text = body_text(raw.encode(errors="surrogateescape"), "utf-8", name, notices, is_html=False)
    return str(_POLICY.header_factory("subject", " ".join(text.split())))


def _add_part(mail: SavedMail, part: Message, name: str) -> None:
    kind, subtype, filename = part.get_content_maintype(), part.get_content_subtype(), part.get_filename() or ""
    children = cast("list[Message]", part.get_payload()) if part.is_multipart() else []
    if subtype == "encrypted" or (subtype.endswith("pkcs7-mime") and part.get_param("smime-type") != "certs-only"):
        mail.bodies.append("[encrypted or signed content, not readable]")
        mail.notices.append(f"{name} has encrypted or signed content. Open it in your mail program, and copy its text.")
    elif kind == "message" and children:
        # MIME forbids base64 for an attached message, but GroupWise uses it.
        if str(part["content-transfer-encoding"]).strip().lower() == "base64":
            decoded = binascii.a2b_base64(_content(children[0]) + b"==")
            mail.attachments.append((filename, lambda: _mail(_parsed(decoded), name)))
        elif subtype in ("rfc822", "global", "news"):
            mail.attachments.append((filename, partial(_mail, children[0], name)))
        else:  # a delivery report consists of headers
            mail.bodies += ("\n".join(f"{key}: {value}" for key, value in each.items()) for each in children)
    elif subtype == "alternative" and children:
        _add_alternatives(mail, children, name)
    elif children:
        for child in children:
            _add_part(mail, child, name)
    elif _is_body(part):
        charset, is_html = part.get_content_charset(), subtype == "html"
        text = body_text(_content(part), charset, name, mail.notices, is_html=is_html)
        mail.bodies.append(_unflowed(text, part))
    elif subtype not in _SIGNATURES:
        content = _as_utf8(_content(part), part.get_content_charset()) if kind == "text" else _content(part)
        mail.attachments.append((filename or "page.html" * (subtype == "html"), content))
    # Mail programs hide this text, but it may be a mailbox's next message, or a footer that a server has added.
    if rest := (part.epilogue or "").encode(errors="surrogateescape").strip():
        mail.bodies.append(body_text(rest, None, name, mail.notices, is_html=False))
        mail.notices.append(f"{name} has text after the end of a message. The model gets it as it is stored.")


def _is_body(part: Message) -> bool:
    is_attached = part.get_content_disposition() == "attachment" or part.get_filename()
    is_text = part.get_content_type() in ("text/plain", "text/html", "text/enriched")
    # A multipart part gets here only if its boundary is missing, and is then read as text.
    return part.get_content_maintype() == "multipart" or (is_text and not is_attached)


def _add_alternatives(mail: SavedMail, versions: list[Message], name: str) -> None:
    """Add the last version of a `multipart/alternative` that has text, as mail programs do.

    That is usually the HTML version, the only one with tables and struck-out text.
    """
    bodies: list[str] = []
    for version in reversed(versions):
        _add_part(found := SavedMail({}), version, name)
        mail.attachments += found.attachments
        if not any(map(str.strip, bodies)):
            bodies = found.bodies
            mail.notices += found.notices
    mail.bodies += bodies


def _unflowed(text: str, part: Message) -> str:
    """Join the lines that the sender has wrapped, by RFC 3676. Quoted lines stay as they are."""
    if str(part.get_param("format")).lower() != "flowed":
        return text
    space = "" if str(part.get_param("delsp")).lower() == "yes" else " "
    return re.sub(r"(?m)^(?!>|-- $)(.*) \n(?!>)", rf"\1{space}", re.sub(r"(?m)^ ", "", text))
