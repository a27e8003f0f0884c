"""`text.grammar.compiler`: what JSON schemas, regular expressions and Lark grammars allow, and which are refused."""

from __future__ import annotations

import json
from typing import Any

import pytest
from llguidance import LLMatcher, LLTokenizer

from meshinfer.base.errors import BadInput
from meshinfer.text.grammar.compiler import MAX_SOURCE_CHARS, grammar_of, with_deep_stack

PERSON = {
    "type": "object",
    "properties": {"name": {"type": "string"}, "age": {"type": "integer"}},
    "required": ["name"],
}


def accepts(grammar: str, text: str) -> bool:
    matcher = with_deep_stack(lambda: LLMatcher(LLTokenizer("byte", slices=[]), grammar, log_level=0))
    data = list(text.encode())
    return matcher.try_consume_tokens(data) == len(data) and matcher.is_accepting()


def by_schema(schema: Any, value: Any) -> bool:
    return accepts(grammar_of("json_schema", json.dumps(schema)), json.dumps(value))


def test_json_is_accepted_in_the_usual_layouts_without_endless_spaces():
    grammar = grammar_of("json_schema", json.dumps(PERSON))
    value = {"name": "Ada", "age": 36}
    assert accepts(grammar, json.dumps(value))
    assert accepts(grammar, json.dumps(value, indent=4))
    assert accepts(grammar, json.dumps(value, indent="\t"))
    assert accepts(grammar, json.dumps(value, separators=(",", ":")))
    assert not accepts(grammar, '{"name":  "Ada"}')
    assert accepts(grammar_of("json_object", ""), '{"anything": [1, null]}')
    assert not accepts(grammar_of("json_object", ""), "[1]")


def test_objects_have_no_properties_that_the_schema_does_not_name():
    assert not by_schema(PERSON, {"name": "Ada", "height": 1})
    assert by_schema(PERSON | {"additionalProperties": True}, {"name": "Ada", "height": 1})
    assert by_schema({"type": "object"}, {"height": 1})
    listed = {"type": "array", "items": {"$ref": "#/$defs/P"}, "$defs": {"P": PERSON}}
    assert by_schema(listed, [{"name": "Ada"}])
    assert not by_schema(listed, [{"name": "Ada", "height": 1}])
    combined = {"allOf": [PERSON, {"type": "object", "properties": {"height": {"type": "integer"}}}]}
    assert by_schema(combined, {"name": "Ada", "height": 1})
    assert by_schema(PERSON | {"required": ["name", "height"]}, {"name": "Ada", "height": 1})


def test_keywords_that_cannot_be_enforced_are_left_out():
    unique = {"type": "array", "uniqueItems": True, "items": {"type": "integer"}}
    assert by_schema(unique, [1, 2])
    assert by_schema({"type": "string", "format": "password"}, "x")


def test_regular_expressions_and_lark():
    assert accepts(grammar_of("regex", "[0-9]{3}/a"), "123/a")
    assert not accepts(grammar_of("regex", "[0-9]{3}"), "12")
    assert accepts(grammar_of("lark", 'start: "a" | "b" start'), "bba")
    assert accepts(grammar_of("lark", 'root ::= "a" | "b" root'), "bba")


@pytest.mark.parametrize(
    ("kind", "source", "reason"),
    [
        ("json_schema", "{", "not JSON"),
        ("json_schema", "3", "expected an object"),
        ("json_schema", '{"type": "strin"}', "Invalid type: strin"),
        ("json_schema", '{"type": "string", "enum": ["a"], "minLength": 5}', "length"),
        ("json_schema", '{"properties": {"a": {}}, "required": [["a"]]}', "required"),
        ("regex", "a(", "unclosed group"),
        ("lark", "start: b", "unknown name"),
        ("lark", "root ::= (", "GBNF"),
        ("regex", "a" * (MAX_SOURCE_CHARS + 1), "at most"),
    ],
)
def test_what_cannot_be_compiled_is_refused_with_the_reason(kind: Any, source: str, reason: str):
    with pytest.raises(BadInput, match=reason):
        grammar_of(kind, source)


@pytest.mark.ci
def test_deep_schema_does_not_end_the_process():
    chain = {f"d{index}": {"items": {"$ref": f"#/$defs/d{index + 1}"}} for index in range(2500)}
    schema = {"$ref": "#/$defs/d0", "$defs": chain | {"d2500": {}}}
    assert by_schema(schema, [])


def test_an_error_on_the_thread_with_the_large_stack_reaches_the_caller():
    with pytest.raises(ZeroDivisionError):
        with_deep_stack(lambda: 1 // 0)
