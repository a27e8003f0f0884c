"""Reads and checks the value of `--schema`."""

from __future__ import annotations

import json
from typing import Any

from meshinfer.base.errors import BadInput
from meshinfer.cli.schemas import STRUCTURE, check_schema, given_schema
from meshinfer.text.grammar.validation import require_checkable

_EXAMPLE = '{"type": "object", "properties": {"topic": {"type": "string"}}, "required": ["topic"]}'


def read_schema(given: str) -> dict[str, Any]:
    """The JSON schema in this text or file. Raises BadInput if the agent would refuse it, or if it describes nothing."""
    schema = given_schema(given, "pass a file, or the text of a JSON schema")
    if not schema.keys() & STRUCTURE:
        raise BadInput("the JSON schema has neither a type nor properties", do=f"write it like {_EXAMPLE}")
    if properties := properties_of(schema):
        schema.setdefault("type", "object")
        schema.setdefault("required", [*properties])  # otherwise a model may leave all columns empty
    if unknown := [name for name in _required(schema) if name not in properties_of(schema)]:
        raise BadInput(f"the JSON schema requires {unknown[0]!r}, which is not a property", do="correct its spelling")
    check_schema(schema)
    try:
        require_checkable(json.dumps(schema), "--schema")
    except BadInput as error:
        raise BadInput(error.what, do="correct that keyword, or remove it") from error
    return schema


def properties_of(schema: dict[str, Any]) -> tuple[str, ...]:
    properties = schema.get("properties")
    return tuple(properties) if isinstance(properties, dict) else ()


def _required(schema: dict[str, Any]) -> list[Any]:
    required = schema.get("required")
    return required if isinstance(required, list) and properties_of(schema) else []
