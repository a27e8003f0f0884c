"""Reads tool calls from the text between a model's markers, with mlx-lm's parsers. Pure."""

from __future__ import annotations

import json
import re
from collections import defaultdict, deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal

from meshinfer.text.encoding import without_lone_surrogates
from meshinfer.text.mlx_lm_files import call_parser
from meshinfer.text.tool_calls.formats import CallFormat, ParameterForm
from meshinfer.text.tool_calls.own_formats import OWN_PARSERS

Definitions = Sequence[Mapping[str, Any]]
"""The functions of a request in OpenAI's format."""


_CALL_ID = re.compile(r"\[CALL_ID\][^\[]*")


_STRIPPING = ("glm47", "laguna", "longcat", "minimax_m2", "muse_spark", "qwen3_coder", "tagged")
"""Parsers that strip strings or read them as JSON. That would change the indentation of code, or the content of a file."""

_MOST_NESTED = 8
"""How many places are tried as the beginning of a call: in some forms, its arguments may contain the same text, such as `{"`."""


@dataclass(frozen=True, slots=True)
class ToolCall:
    """A tool call that the model asks for."""

    name: str
    arguments: str
    """A JSON object, as text."""


@dataclass(frozen=True, slots=True)
class CallDelta:
    """The next piece of a tool call that is being generated. Calls follow each other, and each ends before the next."""

    name: str = ""
    """Only in a call's first delta."""
    arguments: str = ""
    """More of the JSON object. Its last brace comes only with the end `complete`."""
    end: Literal["", "complete", "broken"] = ""
    """Only in a call's last delta. `broken`: it was cut off or is malformed, and must not be run."""


def parse_calls(form: CallFormat, text: str, tools: Definitions) -> tuple[ToolCall, ...]:
    """The calls in `text`, which stands between the markers of `form`. Empty if it is something else."""
    parse = OWN_PARSERS.get(form.parser) or call_parser(form.parser)
    if parse is None:
        return ()
    if form.parser == "mistral":  # it takes the id of a call for its name
        text = _CALL_ID.sub("", text)
    try:
        parsed = parse(text, list(tools))
    except Exception:  # noqa: BLE001 - the parsers raise any kind of error for text that is no call
        return ()
    entries = parsed if isinstance(parsed, list) else [parsed]
    if form.parameters and form.parameters.quote == "" and form.parser in _STRIPPING:
        _restore_texts(entries, form.parameters, text, tools)
    calls = [_call(entry, tools, has_types=form.parameters is None) for entry in entries]
    return tuple(call for call in calls if call) if all(calls) else ()


def calls_before_last(form: CallFormat, text: str, tools: Definitions) -> tuple[ToolCall, ...]:
    """The calls in `text` before the last one, which is cut off. Some forms have all calls between two markers."""
    marker, skipped = form.before_name.strip(), 0
    if not marker:
        marker, skipped = form.after_arguments + form.between, len(form.after_arguments)
    last = len(text)
    for _ in range(_MOST_NESTED):
        last = text.rfind(marker, 0, last)
        if last <= 0:
            break
        before = text[: last + skipped].rstrip().removesuffix(form.between.strip())
        if calls := parse_calls(form, before + form.closing.removesuffix(form.end), tools):
            return calls
    return ()


def is_cut(form: CallFormat, text: str) -> bool:
    """Whether `text` ends inside a value, so that the marker after it belongs to the value."""
    if form.parameters is not None:
        end = form.parameters.after_value.strip()
        return bool(end) and "{name}" not in end and text.count(form.parameters.before_name) > text.count(end)
    whole = f"{form.start}{text}{form.end}" if form.is_first else text.strip()
    try:
        json.loads(whole)
    except json.JSONDecodeError as error:
        return error.msg.startswith("Unterminated string") or (form.is_first and error.pos >= len(whole))
    except RecursionError:
        pass
    return False


def arguments_text(arguments: Any) -> str | None:
    """Arguments as the text of a JSON object; None if they are something else."""
    if isinstance(arguments, str):  # some models write JSON inside JSON
        try:
            arguments = json.loads(arguments) if arguments.strip() else {}
        except (ValueError, RecursionError):
            return None
    if arguments is None:
        arguments = {}
    if not isinstance(arguments, dict):
        return None
    try:
        return without_lone_surrogates(json.dumps(arguments, ensure_ascii=False, allow_nan=False))
    except (TypeError, ValueError):  # some parsers read any literal of Python, such as `[...]`
        return None


def _restore_texts(entries: Sequence[Any], form: ParameterForm, text: str, tools: Definitions) -> None:
    """Set the arguments that are declared as strings to exactly what stands in `text`."""
    before, between, after = (
        r"\s*".join(map(re.escape, re.findall(r"[^\s>]*>|[^\s>]+", part)))
        for part in (form.before_name, form.after_name, form.after_value)
    )
    first, last = ("\n?" if has_line else "" for has_line in (form.after_name[-1] == "\n", form.after_value[0] == "\n"))
    written: defaultdict[str, deque[str]] = defaultdict(deque)
    for key, value in re.findall(rf"{before}([^<>]*?){between}{first}(.*?){last}{after}", text, re.DOTALL):
        written[key.strip()].append(value)
    given = [entry["arguments"] for entry in entries if isinstance(entry.get("arguments"), dict)]
    if sum(map(len, given)) != sum(map(len, written.values())):  # the parser has read another form, or a key twice
        return
    known = {tool["function"]["name"]: tool["function"] for tool in tools}
    for entry in entries:
        arguments, function = entry.get("arguments"), known.get(str(entry.get("name")), {})
        for key in arguments if isinstance(arguments, dict) else ():
            exact = written[key].popleft() if written[key] else None
            schema = _properties(function).get(key)
            is_text = isinstance(schema, dict) and schema.get("type") == "string" and "enum" not in schema
            if not is_text or exact is None:
                continue
            required = function["parameters"].get("required")
            # Models write `null` for an optional argument that they leave out.
            if arguments[key] is not None or (isinstance(required, list) and key in required):
                arguments[key] = exact


def _call(entry: Any, tools: Definitions, *, has_types: bool) -> ToolCall | None:
    if not isinstance(entry, dict):
        return None
    name = entry.get("name")
    if not isinstance(name, str) or not name.strip():
        return None
    given = next((entry[key] for key in ("arguments", "parameters") if key in entry), None)
    known = {tool["function"]["name"]: tool["function"] for tool in tools}
    name = name.strip()
    if name not in known and name.removeprefix("functions.") in known:
        name = name.removeprefix("functions.")
    properties = _properties(known.get(name, {}))
    if isinstance(given, dict):
        if set(given) == {"raw"} and "raw" not in properties:  # GLM's parser did not understand the text
            return None
        if not has_types:
            given = {key: _typed(value, properties.get(key)) for key, value in given.items()}
    text = arguments_text(given)
    return ToolCall(name, text) if text is not None else None


def _properties(function: Mapping[str, Any]) -> Mapping[str, Any]:
    parameters = function.get("parameters")
    properties = parameters.get("properties") if isinstance(parameters, dict) else None
    return properties if isinstance(properties, dict) else {}


def _typed(value: Any, schema: Any) -> Any:
    """`value`, as text if the function declares it so: forms without types leave open whether 5 is a number."""
    is_text = isinstance(schema, dict) and schema.get("type") == "string"
    return json.dumps(value) if is_text and isinstance(value, (int, float)) else value
