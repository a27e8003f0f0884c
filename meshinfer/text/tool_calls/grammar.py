"""The grammar of a completion that must call functions, in the form in which its model writes calls.

It follows the fields of `CallFormat`. Arguments match the function's parameters, or are any JSON object if their schema
cannot be compiled: only few clients ask for strict tools, and many have schemas of unknown origin.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from typing import Any

from meshinfer.base.errors import BadInput
from meshinfer.text.grammar.compiler import Lark, closed, grammar_of, json_value
from meshinfer.text.tool_calls.formats import CallFormat, ParameterForm

MOST_CALLS = 32
"""Maximum number of calls in one completion. Small models repeat a call until their last token otherwise."""
_ANY_OBJECT: Mapping[str, Any] = {"type": "object"}
_OTHER_TYPES = ("number", "boolean", "null", "array", "object")


def call_rules(form: CallFormat, tools: Iterable[Mapping[str, Any]], lark: Lark, *, parallel: bool) -> list[str]:
    """Rules in Lark for calls of `tools`, of which the first is `calls`.

    Args:
        form: how the model writes calls.
        tools: the functions, in OpenAI's format.
        lark: knows the model's special tokens.
        parallel: allow several calls.
    """
    functions = [tool["function"] for tool in tools]
    # A text is read as the longest literal that it begins, so "\n" must not compete with "\n</calls>".
    space = "\n" if form.between.startswith("\n") and form.closing.startswith("\n") else ""
    after, between, closing = map(
        lark.literal, (space, form.between.removeprefix(space), form.closing.removeprefix(space))
    )
    if form.between == "\n" and not space:
        between += "?"  # the models of one form differ in this
    more = f"({between} call {after}){{0,{MOST_CALLS - 1}}}" if parallel else ""
    rules = [
        f"calls: {lark.literal(form.opening)} call {after} {more} {closing}",
        "call: " + " | ".join(f"call_{index}" for index in range(len(functions))),
    ]
    for index, function in enumerate(functions):
        begin = lark.literal(form.before_arguments(function["name"]))
        rules.append(f"call_{index}: {begin} arguments_{index} {lark.literal(form.after_arguments)}")
        schema = _parameters(function)
        if isinstance(properties := schema.get("properties"), dict):
            schema = {**schema, "properties": form.in_order(properties)}
        if form.parameters is None:
            rules.append(f"arguments_{index}: {json_value(schema)}")
        else:
            rules += _one_by_one(f"arguments_{index}", schema, form.parameters, lark)
    return rules


def _parameters(function: Mapping[str, Any]) -> Mapping[str, Any]:
    given = function.get("parameters")
    schema = {**_ANY_OBJECT, **given} if isinstance(given, dict) else _ANY_OBJECT
    try:
        grammar_of("json_schema", json.dumps(schema))
    except BadInput:
        return _ANY_OBJECT
    return closed(schema)


def _one_by_one(rule: str, schema: Mapping[str, Any], form: ParameterForm, lark: Lark) -> list[str]:
    """Rules for arguments that are written one by one, in the order of the schema.

    `RULE_0` and so on stand for the arguments from that one on; with `_more`, another one precedes them.
    """
    properties = schema.get("properties")
    between = lark.literal(form.between)
    if not isinstance(properties, dict) or not properties:
        if "{name}" in form.after_value:  # no grammar can repeat an arbitrary name
            return [f'{rule}: ""']
        form = form.for_value("", is_text=True)
        name = f"{lark.literal(form.before_name)} /[A-Za-z0-9_.-]+/ {lark.literal(form.after_name)}"
        return [
            f"{rule}: ({rule}_any ({between} {rule}_any)*)?",
            f"{rule}_any: {name} {rule}_value",
            *_value(f"{rule}_value", {}, form, lark),
        ]
    listed = schema.get("required")
    required = listed if isinstance(listed, list) else []
    definitions = {name: schema[name] for name in ("$defs", "definitions") if name in schema}
    entries = list(properties.items())
    rules = [f"{rule}: {rule}_0"]
    for index, (key, described) in enumerate(entries):
        own = f"{rule}_{index}"
        value = described if isinstance(described, dict) else {}
        written = form.for_value(key, is_text="string" in _kinds(value))
        name = lark.literal(f"{written.before_name}{key}{written.after_name}")
        rules.append(f"{own}_one: {name} {own}_value")
        rules += _value(f"{own}_value", value, written, lark, definitions)
        skip = f"{rule}_{index + 1}"
        rules.append(f"{own}: {own}_one {skip}_more" + ("" if key in required else f" | {skip}"))
        rules.append(f"{own}_more: {between} {own}_one {skip}_more" + ("" if key in required else f" | {skip}_more"))
    return [*rules, f'{rule}_{len(entries)}: ""', f'{rule}_{len(entries)}_more: ""']


def _kinds(schema: Mapping[str, Any]) -> set[str]:
    kinds = schema.get("type", () if schema else ("string", *_OTHER_TYPES))
    return {kinds} if isinstance(kinds, str) else set(kinds)


def _value(
    rule: str,
    schema: Mapping[str, Any],
    form: ParameterForm,
    lark: Lark,
    definitions: Mapping[str, Any] | None = None,
) -> list[str]:
    """Rules for the value of one argument and the text after it."""
    after = lark.literal(form.after_value)
    as_json = f"{json_value({**(definitions or {}), **schema})} {after}"
    kinds = _kinds(schema)
    if form.quote is None or "string" not in kinds:
        return [f"{rule}: {as_json}"]
    quote = lark.literal(form.quote)
    options = schema.get("enum")
    if isinstance(options, list) and all(isinstance(option, str) for option in options):
        texts = " | ".join(map(lark.literal, options))
        return [f"{rule}: {quote} ({texts}) {quote} {after}"]
    others = [kind for kind in _OTHER_TYPES if kind in kinds]
    # Without quotes, any value looks like a text.
    otherwise = f" | {json_value({**schema, 'type': others})} {after}" if form.quote and others else ""
    return [f"{rule}: {quote} {rule}_text{otherwise}", lark.until(f"{rule}_text", form.quote + form.after_value)]
