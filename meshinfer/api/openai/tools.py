"""The tools of a chat completion: parses `tools`, `tool_choice` and their legacy forms, and writes calls. Pure.

`functions` and `function_call` are the legacy forms. Responses to them have `message.function_call` instead of `tool_calls`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Annotated, Any, Literal

from pydantic import BaseModel, ConfigDict, Field

from meshinfer.api.dialect import Tools
from meshinfer.api.errors import BadParameter, UnsupportedParameter
from meshinfer.api.http.validation import shown
from meshinfer.base.ids import digest_hex
from meshinfer.text.completion import ToolCall

# Maximum number of tools in a request. OpenAI allows 128, but coding agents with many tool servers send hundreds.
MAX_TOOLS = 1024


class _Definition(BaseModel):
    """Base class of tool definitions. It ignores extra fields such as `cache_control`, which have no effect."""

    model_config = ConfigDict(extra="ignore", strict=True, frozen=True, hide_input_in_errors=True)


class FunctionDefinition(_Definition):
    """A function that the model may call."""

    name: Annotated[str, Field(min_length=1, max_length=256)]
    description: str | None = None
    parameters: dict[str, Any] | None = None
    strict: bool | None = None


class ToolDefinition(_Definition):
    """An entry of `tools`."""

    type: str = "function"
    function: FunctionDefinition | None = None


@dataclass(frozen=True, slots=True)
class _Choice:
    """What `tool_choice` or `function_call` requires."""

    mode: Literal["none", "auto", "required"] = "auto"
    only: str | None = None
    allowed: tuple[str, ...] | None = None
    """The names of the functions that the model may call, or None for all."""


def tools_of(tools: Sequence[ToolDefinition], choice: Any, *, parallel: bool) -> Tools | None:
    """The tools of a request; None if it has none.

    Raises:
        UnsupportedParameter: a tool is not a function.
        BadParameter: the choice is malformed, names an unknown function, or demands a call without any tool.
    """
    for index, tool in enumerate(tools):
        if tool.type != "function":
            what = f"'tools.{index}' is of type {shown(tool.type)}"
            raise UnsupportedParameter(f"tools.{index}.type", what, expected="functions, which the client runs")
        if tool.function is None:
            raise BadParameter(f"tools.{index}.function", f"'tools.{index}.function' is missing", do="add it")
    return chosen([tool.function for tool in tools if tool.function], choice, "tool_choice", parallel=parallel)


def functions_of(functions: Sequence[FunctionDefinition], choice: Any) -> Tools | None:
    """Convert the legacy `functions` and `function_call` fields, which allow at most one call per response."""
    return chosen(functions, choice, "function_call", parallel=False)


def chosen(functions: Sequence[FunctionDefinition], given: Any, param: str, *, parallel: bool) -> Tools | None:
    """Apply the tool choice `given`, from the request field `param`, to the functions. Raises BadParameter."""
    choice = _parse_choice(given, param)
    names = {function.name for function in functions}
    for name in (*(choice.allowed or ()), *([choice.only] if choice.only else ())):
        if name not in names:
            raise BadParameter(param, f"'{param}' names {shown(name)}", expected="a function that the request defines")
    if choice.mode == "required" and not (names if choice.allowed is None else choice.allowed):
        raise BadParameter(param, f"'{param}' requires a tool call, but no function is defined", do="add 'tools'")
    if not functions:
        return None
    definitions, limit = tuple(map(for_template, functions)), () if choice.mode == "none" else choice.allowed
    return Tools(definitions, required=choice.mode == "required", only=choice.only, parallel=parallel, allowed=limit)


def _parse_choice(given: Any, param: str) -> _Choice:
    if given in (None, "auto"):
        return _Choice()
    if given == "none":
        return _Choice("none")
    if given in ("required", "any"):  # Mistral's API calls it `any`
        return _Choice("required")
    if (name := _name_in(given)) is not None:
        return _Choice("required", only=name)
    limit = given.get("allowed_tools") if isinstance(given, dict) else None
    if isinstance(limit, dict) and isinstance(limit.get("tools"), list):
        names = [_name_in(tool) for tool in limit["tools"]]
        if None not in names:
            mode = "required" if limit.get("mode") == "required" else "auto"
            return _Choice(mode, allowed=tuple(name for name in names if name))
    raise BadParameter(
        param, f"'{param}' is {shown(given)}", expected="'none', 'auto', 'required', or a function that must be called"
    )


def _name_in(given: Any) -> str | None:
    """The name in {"type": "function", "function": {"name": …}} or {"name": …}."""
    if not isinstance(given, dict):
        return None
    inner = given.get("function", given)
    name = inner.get("name") if isinstance(inner, dict) else None
    return name if isinstance(name, str) and name else None


def for_template(function: FunctionDefinition) -> Mapping[str, Any]:
    """A definition with the fields that chat templates read. Many of them fail if one is missing."""
    defined: dict[str, Any] = {
        "name": function.name,
        "description": function.description or "",
        "parameters": function.parameters or {"type": "object", "properties": {}},
    }
    if function.strict is not None:
        defined["strict"] = function.strict
    return {"type": "function", "function": defined}


def call_json(call: ToolCall, response_id: str, answer: int, number: int) -> dict[str, Any]:
    """An entry of `tool_calls` in a message.

    Args:
        call: a call, or its start in a stream.
        response_id: the id of the response.
        answer: index of the choice.
        number: index of the call in the choice.
    """
    call_id = digest_hex(f"{response_id} {answer} {number}".encode(), length_bytes=12)
    return {"id": f"call_{call_id}", "type": "function", "function": function_json(call)}


def function_json(call: ToolCall) -> dict[str, Any]:
    """Return a call's name and arguments, for a `tool_calls` entry or the legacy `function_call` field."""
    return {"name": call.name, "arguments": call.arguments}
