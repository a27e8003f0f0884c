"""Writes the parts of a grammar in llguidance's variant of Lark."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from typing import Any

from meshinfer.text.grammar.compiler import JSON_OPTIONS

ANYTHING = r"/(.|\n)*/"
_MEANINGFUL = re.compile(r"[\\.+*?()|\[\]{}^$/\n]")
"""Characters that are not themselves between the slashes of a regular expression."""


def _escape(found: re.Match[str]) -> str:
    return r"\n" if found[0] == "\n" else f"\\{found[0]}"


class Lark:
    """Writes texts in which special tokens may occur.

    A special token is not the text of its name: a grammar must name it by its id, outside terminals.
    """

    def __init__(self, special_ids: Mapping[str, int]) -> None:
        """`special_ids`: the special tokens by name."""
        self._ids = special_ids
        names = sorted(special_ids, key=len, reverse=True)
        self._names = re.compile(f"({'|'.join(map(re.escape, names))})" if names else r"(?!)()")

    def literal(self, text: str) -> str:
        """An expression that matches exactly `text`."""
        parts = [part for part in self._names.split(text) if part]
        return " ".join(self._token(part) or json.dumps(part, ensure_ascii=False) for part in parts) or '""'

    def until(self, rule: str, end: str) -> str:
        """The definition of `rule`: any text up to the first `end`, which belongs to it."""
        found = self._names.search(end)
        if found is None:
            return rf"{rule}[lazy]: /(.|\n)*{_MEANINGFUL.sub(_escape, end)}/"
        # What precedes the token in `end` is whitespace, which may just as well belong to the text.
        return f"{rule}: {ANYTHING} {self.literal(end[found.start() :])}"

    def _token(self, name: str) -> str:
        return f"<[{self._ids[name]}]>" if name in self._ids else ""


def json_value(schema: Mapping[str, Any]) -> str:
    """An expression that matches the JSON values of a schema."""
    return f"%json {json.dumps({**schema, 'x-guidance': JSON_OPTIONS}, ensure_ascii=False)}"
