"""Reads calls that look like Python, as LFM writes them: `[read-file(path='a.txt', lines=3), …]`. Pure.

They are often not Python: names have hyphens or are keywords, and the models' templates escape nothing in strings.
"""

from __future__ import annotations

import ast
import json
import re
import warnings
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from typing import Any

_CALL = re.compile(r"\s*([\w.:/-]+)\(\s*")
_KEY = re.compile(r"([\w.$@-]+)\s*=\s*")
_NEXT_CALL = r"\)\s*(?:,\s*(?=[\w.:/-]+\()|,?\s*\Z)"
_AFTER_VALUE = re.compile(rf",\s*(?=[\w.$@-]+\s*=)|(?:,\s*)?(?={_NEXT_CALL})")
_AFTER_CALL = re.compile(_NEXT_CALL)
_STRING = re.compile(r"""(?s)"(?:\\.|[^"\\])*+"|'(?:\\.|[^'\\])*+\'""")
_JSON_NAMES = {"true": True, "false": False, "null": None}

_MOST_ENDS = 64
"""Maximum number of positions to try as the end of a value. Each attempt parses the value again."""


def pythonic_calls(text: str, _: Any, *, is_cut_off: bool) -> list[Any]:
    """Parse the calls in `text`, or raise ValueError. With `is_cut_off`, the last call is dropped."""
    text = text.strip().removeprefix("[")
    if not is_cut_off:
        return list(_calls(text.removesuffix("]")))
    calls: list[Any] = []
    with suppress(ValueError):
        # Append "x(" so that a truncated function name still looks like the start of a call. Only the last, incomplete
        # call then fails to parse.
        calls.extend(_calls(f"{text}x("))
    return calls


def _calls(text: str) -> Iterator[Any]:
    position = 0
    while call := _CALL.match(text, position):
        arguments: dict[str, Any] = {}
        position = call.end()
        while key := _KEY.match(text, position):
            arguments[key[1]], position = _value(text, key.end())
        if (end := _AFTER_CALL.match(text, position)) is None:
            raise ValueError("an argument without a name")
        yield {"name": call[1], "arguments": arguments}
        position = end.end()
    if position < len(text):
        raise ValueError("no call")


def _value(text: str, start: int) -> tuple[Any, int]:
    """The value that begins at `start`, and the position after its comma."""
    quote = text[start : start + 1]
    is_text = quote in ("'", '"')
    closer = quote if is_text else {"[": "]", "{": "}"}.get(quote, "")
    ends = (end for end in _AFTER_VALUE.finditer(text, start + 1) if _ends_with(text, end.start(), closer))
    escaped = _STRING.match(text, start)
    first = escaped and _AFTER_VALUE.match(text, escaped.end())
    tried = [first] if first else list(islice(ends, _MOST_ENDS))
    for end in tried:
        try:
            return _literal(text[start : end.start()].rstrip(), is_text), end.end()
        except ValueError, SyntaxError, TypeError:
            continue
    if not tried:
        raise ValueError("a value without an end")
    raw = text[start : tried[0].start()].rstrip()
    return raw[1:-1] if is_text else raw, tried[0].end()


def _ends_with(text: str, position: int, closer: str) -> bool:
    """Whether the text before `position` ends with `closer`, ignoring trailing whitespace."""
    return text[max(0, position - 32) : position].rstrip().endswith(closer)


def _literal(source: str, is_text: bool) -> Any:
    if is_text and "\n" in source and not source.startswith(3 * source[0]):
        raise ValueError("a string with a line break has no escapes")
    try:
        return json.loads(source, strict=False)
    except ValueError:
        pass
    with warnings.catch_warnings(action="ignore"):  # Python warns about unknown escape sequences.
        tree = ast.parse(source, mode="eval")
    value = ast.literal_eval(_JsonNames().visit(tree))
    if is_text and not isinstance(value, str):
        raise ValueError("a string with quotes in it")
    return value


class _JsonNames(ast.NodeTransformer):
    def visit_Name(self, node: ast.Name) -> ast.expr:
        return ast.Constant(_JSON_NAMES[node.id]) if node.id in _JSON_NAMES else node
