"""Parses and writes large JSON in a thread, in small steps that let the event loop run in between. Pure.

A parser in C holds the GIL until it returns: parsing 32 MiB takes 20 ms for one string, but 2 s for many small values.
Meanwhile no other thread runs. Here the structure is parsed in Python, which releases the GIL every few milliseconds,
and only strings are parsed in C, in chunks. That is slower by a factor of 5 to 10.

Results and rules match `pydantic_core.from_json`: at most 200 levels, no NaN. The exception is that lone surrogates are
replaced with U+FFFD. JavaScript and Java clients produce them when they cut a string in the middle of an emoji.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from typing import Any

from pydantic_core import from_json

from meshinfer.api.http.sse import to_json
from meshinfer.base.long_text import STEP_CHARACTERS, join_in_steps, pieces_of
from meshinfer.text.tokens.encoding import without_lone_surrogates

MAX_VALUES = 1_000_000
"""Maximum number of values in a body. Parsing this many takes 1 to 2 s and 100 MB.

The longest conversations have about 50,000 values.
"""
MAX_DEPTH = 200
MAX_KEYS = 100_000
"""Maximum number of keys in one object.

Python holds the GIL while it grows, copies or frees a dictionary: up to 60 ms with 500,000 keys.
"""

MAX_CONTAINERS = 60_000
"""Maximum number of lists and objects in a body: enough for 10,000 messages with parts and tool calls.

With this many containers, a garbage collection pauses all threads for 40 ms. Each converted copy of the request adds
another 40 ms.
"""

_SPACE = re.compile(rb"[ \t\n\r]*+")
_SIMPLE = re.compile(rb"-?[0-9][0-9.eE+-]*+|true|false|null")
# Token ids are parsed in runs, because 100,000 single ones would delay the first token by 0.3 s.
_INTEGERS = re.compile(rb"(?: ?+(?:0|[1-9][0-9]{0,9}+),){1,4096}+")
# `_TEXT` matches up to about 256 KiB of a JSON string, without splitting a character, escape or surrogate pair.
_HEX = "[0-9a-fA-F]"
_TEXT = re.compile(
    rf"""(?: [^"\\\x00-\x1f]{{1,256}}+ [\x80-\xbf]{{0,3}}+
    | \\u [dD] [89abAB] {_HEX}{{2}} \\u [dD] [c-fC-F] {_HEX}{{2}}
    | \\u {_HEX}{{4}}
    | \\ [^u]
    ){{0,1024}}+""".encode(),
    re.VERBOSE | re.DOTALL,
)


class TooManyValues(ValueError):
    """The JSON exceeds a size limit, although its syntax may be valid."""


def parse_in_steps(data: bytes | bytearray) -> Any:
    """Parse the JSON in `data`, releasing the GIL regularly.

    Raises:
        ValueError: it is not valid JSON, nested too deeply, or has too many values.
    """
    try:
        return _Parser(data).whole()
    except ValueError as error:
        # Drop the traceback, which references all parsed values, so that they are freed in this thread.
        raise error.with_traceback(None) from None


def to_json_in_steps(value: Any) -> bytearray:
    """Encode a client-supplied value as JSON. This is slower than `to_json`, but lets other threads run."""
    out = bytearray()
    _append(out, value)
    return out


def _append(out: bytearray, value: Any) -> None:
    if isinstance(value, dict) and value:
        for index, (key, item) in enumerate(value.items()):
            out += (b"," if index else b"{") + to_json(key) + b":"
            _append(out, item)
        out += b"}"
    elif isinstance(value, list | tuple) and value:
        for index, item in enumerate(value):
            out += b"," if index else b"["
            _append(out, item)
        out += b"]"
    elif isinstance(value, str) and len(value) > STEP_CHARACTERS:
        out += b'"'
        for piece in pieces_of(value):
            out += to_json(piece)[1:-1]
        out += b'"'
    else:
        out += to_json(value)


def _unescaped(piece: bytes | bytearray) -> str:
    """Decode a chunk of a JSON string. Surrogate pairs are combined, and lone surrogates are replaced."""
    try:
        return from_json(b'"%b"' % piece) if b"\\" in piece else piece.decode()
    except ValueError:
        return without_lone_surrogates(json.loads(f'"{piece.decode(errors="surrogatepass")}"'))


class _Parser:
    """A JSON parser that reads its input in place, since copying 30 MB takes 90 ms on a slow machine."""

    def __init__(self, source: bytes | bytearray) -> None:
        self._source = source
        self._at = 0
        self._values = 0
        self._containers = 0

    def whole(self) -> Any:
        value = self._value(0)
        if self._next():
            raise self._error("trailing characters")
        return value

    def _next(self) -> str:
        """The next character that is not whitespace; empty at the end."""
        match = _SPACE.match(self._source, self._at)
        assert match is not None, "the pattern also matches the empty string"
        self._at = match.end()
        return self._source[self._at : self._at + 1].decode("latin-1")

    def _value(self, depth: int) -> Any:
        self._values += 1
        if self._values > MAX_VALUES:
            raise TooManyValues(f"more than {MAX_VALUES} values")
        if depth > MAX_DEPTH:
            raise self._error("recursion limit exceeded")
        match self._next():
            case '"':
                return self._text()
            case "{":
                return self._object(depth)
            case "[":
                return self._list(depth)
            case _:
                return self._simple()

    def _list(self, depth: int) -> list[Any]:
        values: list[Any] = []
        for _ in self._entries("]"):
            if (run := _INTEGERS.match(self._source, self._at)) and depth < MAX_DEPTH:
                integers = from_json(b"[%b]" % run[0][:-1])
                self._at, self._values = run.end(), self._values + len(integers)
                values += integers
            values.append(self._value(depth + 1))
        return values

    def _simple(self) -> Any:
        match = _SIMPLE.match(self._source, self._at)
        if match is None:
            raise self._error("expected value")
        self._at = match.end()
        return from_json(match[0], allow_inf_nan=False)

    def _text(self) -> str:
        pieces: list[str] = []
        self._at += 1
        while True:
            match = _TEXT.match(self._source, self._at)
            assert match is not None, "the pattern also matches the empty string"
            if match.end() == self._at:
                break
            pieces.append(_unescaped(match[0]))
            self._at = match.end()
        if self._source[self._at : self._at + 1] != b'"':
            raise self._error("control character or end inside a string")
        self._at += 1
        return join_in_steps(pieces)

    def _object(self, depth: int) -> dict[str, Any]:
        values: dict[str, Any] = {}
        for _ in self._entries("}"):
            if self._next() != '"':
                raise self._error("key must be a string")
            key = self._text()
            if self._next() != ":":
                raise self._error("expected `:`")
            self._at += 1
            values[key] = self._value(depth + 1)
            if len(values) > MAX_KEYS:
                raise TooManyValues(f"more than {MAX_KEYS} keys in one object")
        return values

    def _entries(self, closing: str) -> Iterator[None]:
        """Read the brackets and commas of a list or an object. Yields at each entry, which the caller reads."""
        self._containers += 1
        if self._containers > MAX_CONTAINERS:
            raise TooManyValues(f"more than {MAX_CONTAINERS} lists and objects")
        self._at += 1
        if self._next() != closing:
            yield
            while (found := self._next()) != closing:
                if found != ",":
                    raise self._error(f"expected `,` or `{closing}`")
                self._at += 1
                yield
        self._at += 1

    def _error(self, what: str) -> ValueError:
        return ValueError(f"{what} at byte {self._at + 1}")
