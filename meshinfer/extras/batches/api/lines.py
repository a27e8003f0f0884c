"""Reads the requests of a batch's input file, and writes its result lines. Pure."""

from __future__ import annotations

import codecs
import json
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from msgspec import Raw

from meshinfer.api.http.large_json import parse_in_steps, to_json_in_steps
from meshinfer.api.http.sse import to_json
from meshinfer.api.http.validation import shown
from meshinfer.api.openai.responses.store import RESPONSES
from meshinfer.base.ids import digest_hex
from meshinfer.base.units import MIB, format_bytes

ENDPOINTS = ("/v1/chat/completions", "/v1/completions", RESPONSES, "/v1/embeddings")
_MAX_LINE_BYTES = 32 * MIB
"""Size limit for one request, which is enough for several photos."""
_MAX_ID_CHARACTERS = 512
_DROPPED = ("stream", "stream_options", "background")


class LineSplitter:
    """Splits a file into its lines that are not blank, as UTF-8. A line that is too long is cut after the limit."""

    def __init__(self) -> None:
        self._decoder: codecs.IncrementalDecoder | None = None
        self._is_first = True
        self._line = bytearray()
        self._number = 0

    @property
    def pending_bytes(self) -> int:
        """The size of the line that has not ended yet."""
        return len(self._line)

    def push(self, data: bytes, *, is_last: bool = False) -> Iterator[tuple[int, bytes]]:
        """Yield the lines that end in `data`, each with its number in the file."""
        if self._is_first and not (codec := json.detect_encoding(data)).startswith("utf-8"):  # PowerShell writes UTF-16
            self._decoder = codecs.getincrementaldecoder(codec)("replace")
        data = self._decoder.decode(data, is_last).encode() if self._decoder else data
        *ended, rest = (data + b"\n" if is_last else data).split(b"\n")
        self._is_first = False
        for piece in ended:
            self._extend(piece)
            line, self._line, self._number = bytes(self._line), bytearray(), self._number + 1
            if line := line.removeprefix(codecs.BOM_UTF8).strip():  # joined files have a mark in the middle
                yield self._number, line
        self._extend(rest)

    def _extend(self, piece: bytes) -> None:
        self._line += piece[: max(0, _MAX_LINE_BYTES + 8 - len(self._line))]


@dataclass(frozen=True, slots=True)
class BatchLine:
    """One request of a batch."""

    number: int
    custom_id: str | None = None
    model: str = ""
    body: bytes = b""
    error: tuple[str, str] | None = None
    """The code and the message, if the line cannot run."""


class LineParser:
    """Parses the lines of one file, in order. Call it in a thread."""

    def __init__(self, endpoint: str) -> None:
        self._endpoint = endpoint
        self._seen: set[str] = set()

    def parse(self, number: int, data: bytes) -> BatchLine:
        def wrong(code: str, what: str, custom_id: str | None = None) -> BatchLine:
            return BatchLine(number, custom_id, error=(code, f"line {number} {what}"))

        if len(data) > _MAX_LINE_BYTES:
            return wrong("line_too_large", f"has more than {format_bytes(_MAX_LINE_BYTES)}")
        try:
            line = parse_in_steps(data)
        except ValueError as error:
            return wrong("invalid_json_line", f"is not valid JSON: {error}")
        custom_id = line.get("custom_id") if isinstance(line, dict) else None
        if not isinstance(custom_id, str) or len(custom_id) > _MAX_ID_CHARACTERS:
            return wrong("invalid_custom_id", f"needs a 'custom_id': a text of at most {_MAX_ID_CHARACTERS} characters")
        if (digest := digest_hex(custom_id.encode(), length_bytes=12)) in self._seen:
            return wrong("duplicate_custom_id", "repeats an earlier 'custom_id'", custom_id)
        self._seen.add(digest)
        if str(line.get("method") or "POST").upper() != "POST":
            return wrong("invalid_method", f"has the method {shown(line['method'])}; expected POST", custom_id)
        if endpoint_of(str(line.get("url") or self._endpoint)) != self._endpoint:
            return wrong("invalid_url", f"has the url {shown(line['url'])}; expected {self._endpoint}", custom_id)
        if not isinstance(given := line.get("body"), dict):
            return wrong("invalid_body", "needs a 'body' that is an object", custom_id)
        body = {name: value for name, value in given.items() if name not in _DROPPED}
        if self._endpoint == RESPONSES:  # 50,000 stored responses would evict everybody's conversations
            body["store"] = False
        model = body.get("model")
        return BatchLine(number, custom_id, model if isinstance(model, str) else "", bytes(to_json_in_steps(body)))


def endpoint_of(url: str) -> str:
    """The route that `url` names. Azure's clients leave out the version."""
    return url if url.startswith("/v1/") else f"/v1{url}"


def result_line(request_id: str, line: BatchLine, status: int = 0, body: bytes = b"") -> bytes:
    """The line of the output or the error file. Without a `status`, it has the error of `line`."""
    result: dict[str, Any] = {
        "id": f"batch_req_{request_id}",
        "custom_id": line.custom_id,
        "response": None,
        "error": None,
    }
    if status:
        result["response"] = {"status_code": status, "request_id": request_id, "body": Raw(body)}
    elif line.error:
        result["error"] = {"code": line.error[0], "message": line.error[1], "line": line.number}
    return to_json(result) + b"\n"
