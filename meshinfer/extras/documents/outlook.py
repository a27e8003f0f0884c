"""Parses Outlook's `.msg` files: compound files whose streams hold a message's properties, as in [MS-OXMSG]."""

from __future__ import annotations

import io
import struct
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from email.utils import format_datetime
from functools import partial
from typing import Any

import compressed_rtf
import olefile

from meshinfer.base.decoding import decode_with_guess, guess_notice
from meshinfer.base.errors import BadInput
from meshinfer.extras.documents.mail import SavedMail
from meshinfer.extras.documents.mime import body_text
from meshinfer.extras.documents.office import read_office

# The ids of properties, by their names in [MS-OXPROPS].
_MESSAGE_CLASS, _SUBJECT, _CLIENT_SUBMIT_TIME, _MESSAGE_DELIVERY_TIME = 0x001A, 0x0037, 0x0039, 0x0E06
_START_DATE, _END_DATE = 0x0060, 0x0061
_SENDER_NAME, _SENDER_EMAIL_ADDRESS, _SENDER_SMTP_ADDRESS = 0x0C1A, 0x0C1F, 0x5D01
_DISPLAY_NAME, _EMAIL_ADDRESS, _SMTP_ADDRESS, _RECIPIENT_TYPE = 0x3001, 0x3003, 0x39FE, 0x0C15
_BODY, _RTF_COMPRESSED, _HTML = 0x1000, 0x1009, 0x1013
_ATTACH_DATA, _ATTACH_FILENAME, _ATTACH_LONG_FILENAME = 0x3701, 0x3704, 0x3707
_INTERNET_CODEPAGE, _MESSAGE_CODEPAGE = 0x3FDE, 0x3FFD
_UNICODE, _STRING8, _BINARY, _OBJECT = 0x001F, 0x001E, 0x0102, 0x000D

_RECIPIENTS = {1: "To", 2: "Cc", 3: "Bcc"}
_CODECS = {20866: "koi8-r", 21866: "koi8-u", 50220: "iso2022_jp", 51932: "euc_jp", 54936: "gb18030", 65001: "utf-8"}
"""Python's codecs for the code pages whose name is not simply `cp` and the number. ISO 8859 is handled separately."""
_TOP_HEADER_BYTES, _EMBEDDED_HEADER_BYTES, _PART_HEADER_BYTES = 32, 24, 8
"""The header size of the fixed-length property stream: in the main message, an embedded one, and other storages."""
_EPOCH = datetime(1601, 1, 1, tzinfo=UTC)


class _Storage:
    """The properties of a message, a recipient or an attachment."""

    def __init__(
        self, file: Any, entry: Any, path: list[str], header_bytes: int, parent: _Storage | None = None
    ) -> None:
        self._file, self._path = file, path
        self._entries: dict[str, Any] = {each.name.lower(): each for each in entry.kids}
        table = self._stream("__properties_version1.0")[header_bytes:]
        rows = struct.iter_unpack("<HHIQ", table[: len(table) // 16 * 16])
        self.numbers: dict[int, int] = {
            key: value if kind == 0x40 else value & 0xFFFFFFFF for kind, key, _, value in rows
        }
        self.codec: str = _codec(self.numbers.get(_MESSAGE_CODEPAGE)) or (parent.codec if parent else "")
        self.guesses: list[str] = parent.guesses if parent else []
        """The encodings that were guessed for the file's texts."""

    def data(self, key: int, kind: int = _BINARY) -> bytes:
        return self._stream(f"__substg1.0_{key:04x}{kind:04x}")

    def text(self, key: int) -> str:
        if wide := self.data(key, _UNICODE):
            return wide.decode("utf-16-le", errors="replace").rstrip("\0")
        text, guess = decode_with_guess(self.data(key, _STRING8).rstrip(b"\0"), self.codec)
        self.guesses += [guess] * bool(guess)
        return text

    def children(self, prefix: str, header_bytes: int = _PART_HEADER_BYTES) -> list[_Storage]:
        found = (entry for name, entry in sorted(self._entries.items()) if name.startswith(prefix))
        return [_Storage(self._file, each, [*self._path, each.name], header_bytes, self) for each in found]

    def _stream(self, name: str) -> bytes:
        entry = self._entries.get(name)
        is_stream = entry is not None and entry.entry_type == olefile.STGTY_STREAM
        return self._file.openstream([*self._path, name]).read() if is_stream else b""


def outlook_mail(file: bytes, name: str) -> SavedMail:
    opened = olefile.OleFileIO(io.BytesIO(file))
    return _mail(_Storage(opened, opened.root, [], _TOP_HEADER_BYTES), name)


def _mail(message: _Storage, name: str) -> SavedMail:
    headers = {"From": _address(message, _SENDER_NAME, _SENDER_SMTP_ADDRESS, _SENDER_EMAIL_ADDRESS)}
    recipients = message.children("__recip_version1.0_")
    for kind, header in _RECIPIENTS.items():
        listed = (each for each in recipients if each.numbers.get(_RECIPIENT_TYPE, 1) & 3 == kind)
        headers[header] = ", ".join(_address(each, _DISPLAY_NAME, _SMTP_ADDRESS, _EMAIL_ADDRESS) for each in listed)
    headers["Date"] = _time(message, _CLIENT_SUBMIT_TIME) or _time(message, _MESSAGE_DELIVERY_TIME)
    headers["Subject"] = message.text(_SUBJECT)
    mail, kind = SavedMail(headers), message.text(_MESSAGE_CLASS).lower()
    if kind.startswith(("ipm.appointment", "ipm.schedule", "ipm.contact", "ipm.task", "ipm.distlist")):
        headers |= {"Start": _time(message, _START_DATE), "End": _time(message, _END_DATE)}
        mail.notices.append(f"{name} is an appointment, a contact or a task. The model may not see all of its fields.")
    mail.bodies.append(_body(message, name, mail.notices))
    for each in message.children("__attach_version1.0_"):
        label = each.text(_ATTACH_LONG_FILENAME) or each.text(_ATTACH_FILENAME) or each.text(_DISPLAY_NAME)
        objects = each.children(f"__substg1.0_{_ATTACH_DATA:04x}{_OBJECT:04x}", _EMBEDDED_HEADER_BYTES)
        if objects and objects[0].text(_MESSAGE_CLASS):
            mail.attachments.append((label, partial(_mail, objects[0], name)))
        elif content := each.data(_ATTACH_DATA):
            mail.attachments.append((label, content))
        else:
            mail.notices.append(f"The model does not see the embedded or linked object {label!r} in {name}.")
    mail.notices += (guess_notice(name, each) for each in message.guesses[:1])
    return mail


def _body(message: _Storage, name: str, notices: list[str]) -> str:
    """The message's text. HTML and RTF are preferred to plain text where they can add tables or struck-out text."""
    html, codec = message.data(_HTML), _codec(message.numbers.get(_INTERNET_CODEPAGE))
    if not html:
        html, codec = message.text(_HTML).encode(), "utf-8"
    if html and (text := body_text(html, codec, name, notices, is_html=True)).strip():
        return text
    plain = message.text(_BODY).replace("\r\n", "\n")
    try:
        rtf = compressed_rtf.decompress(packed) if (packed := message.data(_RTF_COMPRESSED)) else b""
    except Exception as error:
        # compressed_rtf has no specific exception class.
        if plain.strip():
            return plain
        raise BadInput(f"the text of {name} is damaged", do="save it again in Outlook") from error
    has_marks = any(mark in rtf for mark in (b"\\strike", b"\\trowd", b"\\super"))
    return read_office(rtf.rstrip(b"\0"), name, "rtf").text if rtf and (has_marks or not plain.strip()) else plain


def _address(storage: _Storage, name_key: int, *address_keys: int) -> str:
    """Format a person as `name <address>`.

    Exchange's internal addresses are omitted, as they mean nothing to a reader.
    """
    addresses = (each for each in map(storage.text, address_keys) if "@" in each and not each.startswith("/"))
    name, address = storage.text(name_key), next(addresses, "")
    return f"{name} <{address}>" if name and address and address not in name else name or address


def _time(storage: _Storage, key: int) -> str:
    with suppress(KeyError, OverflowError):
        return format_datetime(_EPOCH + timedelta(microseconds=storage.numbers[key] // 10))
    return ""


def _codec(code_page: int | None) -> str:
    if not code_page:
        return ""
    return f"iso-8859-{code_page - 28590}" if 28590 < code_page < 28606 else _CODECS.get(code_page, f"cp{code_page}")
