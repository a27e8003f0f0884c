"""Prepares JSON schemas for the compiler of grammars. Pure.

`process.py` then constrains completions to the grammar.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from typing import Any, cast

from meshinfer.base.errors import BadInput
from meshinfer.text.encoding import without_lone_surrogates

_BY_NAME = ("properties", "patternProperties", "$defs", "definitions")
_SINGLE = ("items", "additionalProperties", "additionalItems")
_LISTS = ("anyOf", "oneOf", "allOf", "prefixItems", "items")
_COMBINING = ("anyOf", "oneOf", "allOf", "$ref")
_OPEN = ("additionalProperties", "patternProperties", "unevaluatedProperties")
"""Keywords that say which other properties an object may have."""


def parse_schema(source: str) -> dict[str, Any]:
    """The schema in `source`. Raises BadInput if it is not one."""
    try:
        schema: Any = json.loads(without_lone_surrogates(json.dumps(json.loads(source), ensure_ascii=False)))
    except (ValueError, RecursionError) as error:
        raise BadInput(f"the JSON schema is not JSON: {error}") from error
    if schema is True:  # everything is valid
        return {}
    if not isinstance(schema, dict):
        raise BadInput(f"the JSON schema is {json.dumps(schema)[:100]}", expected="an object")
    return cast("dict[str, Any]", schema)


def closed(schema: Mapping[str, Any]) -> Mapping[str, Any]:
    """The schema without properties that it does not name, unless it allows them explicitly.

    By the standard, an object may have further properties. Models go on to invent some until their last token, and no
    client expects them. Schemas that combine objects stay as they are: there, a part may name what another one lacks.
    """
    copy: dict[str, Any] = json.loads(json.dumps(schema))
    parts = list(_parts(copy))
    if any(_combines(part) for part in parts):
        return schema
    for part in parts:
        properties, required = part.get("properties"), part.get("required", [])
        is_complete = isinstance(properties, dict) and isinstance(required, list) and properties.keys() >= set(required)
        if properties and is_complete and not any(key in part for key in _OPEN):
            part["additionalProperties"] = False
    return copy


def _parts(schema: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """The schema and all schemas in it."""
    left: list[Any] = [schema]
    while left:
        part = left.pop()
        if not isinstance(part, dict):
            continue
        part = cast("dict[str, Any]", part)
        yield part
        for keyword in _BY_NAME:
            if isinstance(named := part.get(keyword), dict):
                left += cast("dict[str, Any]", named).values()
        left += [part.get(keyword) for keyword in _SINGLE]
        for keyword in _LISTS:
            if isinstance(listed := part.get(keyword), list):
                left += cast("list[Any]", listed)


def _combines(part: Mapping[str, Any]) -> bool:
    """Whether an object has to match several schemas."""
    combining = [keyword for keyword in _COMBINING if keyword in part]
    all_of = part.get("allOf")
    several = isinstance(all_of, list) and len(cast("list[Any]", all_of)) > 1
    return several or len(combining) > 1 or (bool(combining) and "properties" in part)
