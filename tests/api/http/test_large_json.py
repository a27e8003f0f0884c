"""`api.http.large_json` reads the same as the parser for small bodies."""

from __future__ import annotations

import json
import math
import re
from typing import Any

import pytest
from hypothesis import assume, example, given
from hypothesis import strategies as st
from pydantic_core import from_json

from meshinfer.api.http import large_json
from meshinfer.api.http.large_json import parse_in_steps, to_json_in_steps
from meshinfer.api.http.sse import to_json

VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False, allow_infinity=False) | st.text(),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text(max_size=4), inner, max_size=4),
    max_leaves=20,
)


@given(value=VALUES, ascii_only=st.booleans(), indent=st.none() | st.integers(0, 2))
def test_every_value_is_read(value: Any, ascii_only: bool, indent: int | None):
    data = json.dumps(value, ensure_ascii=ascii_only, indent=indent).encode()
    assert parse_in_steps(data) == from_json(data) == value
    assert to_json_in_steps(value) == to_json(value)


@pytest.mark.ci
@pytest.mark.parametrize("text", ['"\\' * 500_000, "😀 и\n" * 300_000, "x" * 3_000_000, "x" + "€😀" * 200_000], ids=len)
def test_long_texts_are_read_and_written_in_pieces(text: str):
    assert to_json_in_steps((text,)) == to_json([text])
    for ascii_only in (True, False):
        assert parse_in_steps(json.dumps({"a": [text]}, ensure_ascii=ascii_only).encode()) == {"a": [text]}


def test_token_ids_are_read_in_runs(monkeypatch: pytest.MonkeyPatch):
    ids, calls = list(range(10_000)), list[bytes]()
    monkeypatch.setattr(large_json, "from_json", lambda data, **_: calls.append(data) or from_json(data))
    assert parse_in_steps(json.dumps(ids).encode()) == ids
    assert len(calls) < 10


def _read(parse: Any, data: bytes) -> Any:
    try:
        return parse(data)
    except ValueError:
        return "invalid"


@given(data=st.text(alphabet='[]{}":,\\u0dD8e1-.+ \ntruefalsn', max_size=12).map(str.encode) | st.binary(max_size=6))
@example(b"[1,]")
@example(b"01")
@example(b"[1, 2,]")
@example(b"[1,02,3]")
@example(b"[1,2.5,3,-4,5e1,6]")
@example(b"-")
@example(b"1.")
@example(b"[" * 300 + b"]" * 300)
@example(b"[" * 150 + b"]" * 150)
@example(b'{"a":1,"a":2}')
@example(b"NaN")
@example(b"1e999")
@example(b'"\\x"')
@example(b'"\x7f\n"')
def test_the_same_input_is_invalid(data: bytes):
    assume(not re.search(rb"\\u[dD]8|\xed", data))
    found, expected = _read(parse_in_steps, data), _read(lambda data: from_json(data, allow_inf_nan=False), data)
    assert found == expected or (math.inf in (found, expected))


@pytest.mark.parametrize(
    ("data", "text"),
    [
        (rb"a\ud83d", "a\ufffd"),
        (rb"\ude00\n\ud83d\ud83d\ude00b", "\ufffd\n\ufffd😀b"),
        (rb"\\ud83d\ud83d", "\\ud83d\ufffd"),
        (b"a\xed\xa0\xbd b", "a\ufffd b"),
        (b"\xed\xa0\xbd\xed\xb8\x80", "😀"),
    ],
)
def test_lone_surrogates_are_replaced(data: bytes, text: str):
    assert parse_in_steps(b'{"%b": "%b"}' % (data, data)) == {text: text}


def test_too_many_values_are_refused(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(large_json, "MAX_VALUES", 10)
    assert parse_in_steps(b"[1,1,1,1,1,1,1,1,1]") == [1] * 9
    with pytest.raises(ValueError, match="more than 10 values"):
        parse_in_steps(b"[1,1,1,1,1,1,1,1,1,1]")
    monkeypatch.setattr(large_json, "MAX_CONTAINERS", 3)
    with pytest.raises(ValueError, match="more than 3 lists and objects"):
        parse_in_steps(b"[[],{},[]]")


def test_keys_are_limited_for_each_object(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(large_json, "MAX_KEYS", 2)
    assert parse_in_steps(b'{"a": {"a": 1, "b": 2}, "b": 2}') == {"a": {"a": 1, "b": 2}, "b": 2}
    with pytest.raises(ValueError, match="more than 2 keys"):
        parse_in_steps(b'{"a": 1, "b": 2, "c": 3}')


def test_no_character_splits_a_line_of_json():
    text = "".join(map(chr, range(0x3000)))
    (line,) = to_json({text: text}).decode().splitlines()
    assert json.loads(line) == {text: text}
