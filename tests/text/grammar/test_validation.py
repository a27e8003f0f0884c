"""A keyword that no grammar expresses costs only itself, and is checked afterwards."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from meshinfer.base.errors import BadInput
from meshinfer.text.grammar.validation import require_checkable, violation
from tests.text.grammar.test_compiler import by_schema


@pytest.mark.parametrize(
    ("part", "valid", "invalid"),
    [
        ({"pattern": r"^(?!^[-+.]*$)[+-]?0*\d*\.?\d*$"}, "1.5", "+"),
        ({"pattern": r"^(.)\1$"}, "aa", "ab"),
        ({"pattern": r"\bcat\b"}, "a cat", "cats"),
        ({"patternProperties": {"^(?!_)": {"type": "integer"}}, "additionalProperties": False}, {"a": 1}, {"_": 1}),
        ({"pattern": r"\A[\w-.\_]+\Z"}, "a-b", "a b"),
        ({"type": "array", "prefixItems": [{"$ref": "#/properties/pattern"}] * 2}, [[]], [[1]]),
        ({"minimum": 1e300}, 1e301, 1),
        ({"uniqueItems": True}, [1, 2], [1, 1]),
        ({"items": [{"not": {"const": 1}}]}, [2], [1]),
        ({"oneOf": [{"type": "integer"}, {"type": "number"}]}, 1.5, 1),
    ],
)
def test_the_rest_is_enforced_and_the_keyword_checked(part: Any, valid: Any, invalid: Any):
    schema = {"properties": {"pattern": part, "n": {"maximum": 3}}, "required": ["n"]}
    assert by_schema(schema, {"pattern": valid, "n": 3})
    assert not by_schema(schema, {"pattern": valid, "n": 4})
    assert not violation(json.dumps(schema), json.dumps({"pattern": valid, "n": 3}))
    assert "/pattern" in violation(json.dumps(schema), json.dumps({"pattern": invalid, "n": 3}))


@pytest.mark.parametrize("extra", [{"description": None}, {"examples": "a"}, {"$id": "#/a"}, {"required": None}])
def test_a_keyword_that_constrains_nothing_may_be_invalid(extra: Any):
    source = json.dumps({"properties": {"title": {"type": "string", **extra}}, "additionalProperties": False})
    require_checkable(source, "f")
    assert not violation(source, '{"title": "a"}')
    assert violation(source, '{"title": 1}')


def test_a_reference_reads_no_file_and_costs_only_itself(tmp_path: Path):
    (file := tmp_path / "schema.json").write_text("false", encoding="utf-8")
    source = json.dumps({"properties": {"a": {"$ref": file.as_uri()}, "b": {"type": "string", "nullable": True}}})
    assert not violation(source, '{"a": 1, "b": null}')
    assert violation(source, '{"b": 1}')
    with pytest.raises(BadInput, match="strict"):
        require_checkable(source, "f")


@pytest.mark.ci
@pytest.mark.parametrize("count", [20, 900])
def test_errors_that_multiply_stay_out_of_this_process(count: int):
    branches = {"anyOf": [{"type": "boolean", "not": {}}] * count}
    source = json.dumps({"$defs": {"a": branches}, "anyOf": [*[{"$ref": "#/$defs/a"}] * count, {"type": "integer"}]})
    assert not violation(source, "1")
    assert ("could not be checked" in violation(source, "true")) == (count == 900), "its errors would take 1.5 GB"
