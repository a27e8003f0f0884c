"""Tools of OpenAI's Responses as functions, and calls of these functions as the items that the client expects. Pure.

| tool                          | what the model sees                                     | item of a call     |
|-------------------------------|---------------------------------------------------------|--------------------|
| `function`                    | the function                                            | `function_call`    |
| `custom`                      | a function with one text, `input`                       | `custom_tool_call` |
| `namespace`                   | its tools, each named `NAMESPACE__TOOL`                 | as above           |
| run by OpenAI: `web_search` … | nothing: a model may always do without them             |                    |
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from meshinfer.api.dialect import Tools
from meshinfer.api.errors import BadParameter, UnsupportedParameter
from meshinfer.api.images.parts import left_out
from meshinfer.api.openai.tools import FunctionDefinition, chosen
from meshinfer.api.request_fields import parsed_arguments
from meshinfer.api.validation import shown, validated
from meshinfer.text.encoding import without_lone_surrogates
from meshinfer.text.tool_calls.parser import CallDelta, ToolCall

_HOSTED = ("web_search", "file_search", "code_interpreter", "image_generation", "mcp", "tool_search")
_INPUT = {"type": "object", "properties": {"input": {"type": "string"}}, "required": ["input"]}
_INPUT_START = re.compile(r'\s*\{\s*"input"\s*:\s*"')
_CHARACTERS = re.compile(
    r'(?:[^"\\]+|\\["\\/bfnrt]|\\u(?i:d[89ab][0-9a-f]{2})\\u[0-9a-fA-F]{4}|\\u(?i:(?!d[89ab])[0-9a-f]{4}))*'
)
"""The whole characters at the start of a JSON string's content. A surrogate pair is one character."""
_MOST_UNDECODED = 64
"""More characters than this are neither the start of `input` nor a part of an escape."""


@dataclass(frozen=True, slots=True)
class Offered:
    """A tool of the client that the model may call."""

    name: str
    namespace: str | None
    is_custom: bool
    function: FunctionDefinition
    """As the model sees it."""


def shown_name(name: str, namespace: Any) -> str:
    """The name of a tool for the model."""
    return f"{namespace}__{name}" if isinstance(namespace, str) and namespace else name


def offered_tools(tools: Sequence[Any]) -> dict[str, Offered]:
    """The tools that the client runs, by the name that the model sees.

    Raises:
        BadParameter: a definition is malformed.
        UnsupportedParameter: a tool cannot be offered, or OpenAI would run all of them.
    """
    hosted = [tool for tool in tools if _is_hosted(tool)]
    if hosted and len(hosted) == len(tools):
        what = f"{shown(hosted[0]['type'])} is a tool hosted by OpenAI, which is not supported"
        raise UnsupportedParameter("tools", what, do="define a function that your program runs")
    found = (
        offered
        for index, tool in enumerate(tools)
        if tool not in hosted
        for offered in _offered(tool, f"tools.{index}", None)
    )
    return {offered.function.name: offered for offered in found}


def hosted_tool_warnings(tools: Sequence[Any]) -> list[str]:
    """A warning for each tool that OpenAI would run."""
    return [left_out(f"tools.{at}", "only OpenAI runs this tool") for at, tool in enumerate(tools) if _is_hosted(tool)]


def _is_hosted(tool: Any) -> bool:
    return isinstance(tool, Mapping) and str(tool.get("type")).startswith(_HOSTED)


def _offered(tool: Any, path: str, namespace: str | None) -> Iterator[Offered]:
    if not isinstance(tool, Mapping):
        raise BadParameter(path, f"'{path}' is {shown(tool)}", expected="a tool")
    kind = tool.get("type")
    if kind == "namespace" and namespace is None and isinstance(tool.get("tools"), list):
        for index, inner in enumerate(tool["tools"]):
            yield from _offered(inner, f"{path}.tools.{index}", str(tool.get("name")))
        return
    if kind not in ("function", "custom"):
        raise UnsupportedParameter(
            f"{path}.type",
            f"'{path}' is of type {shown(kind)}",
            expected="'function', 'custom' or 'namespace'",
            do="define it as a function that your program runs",
        )
    given = validated(FunctionDefinition, tool, path)
    changed: dict[str, Any] = {"name": shown_name(given.name, namespace)}
    if kind == "custom":
        changed |= {"parameters": _INPUT, "description": _with_grammar(given.description or "", tool.get("format"))}
    yield Offered(given.name, namespace, kind == "custom", given.model_copy(update=changed))


def _with_grammar(description: str, text_format: Any) -> str:
    """The description of a custom tool, which names the grammar of its input."""
    if not isinstance(text_format, Mapping) or text_format.get("type") != "grammar":
        return description
    grammar = f"`input` matches this {text_format.get('syntax')} grammar:\n{text_format.get('definition')}"
    return f"{description}\n\n{grammar}".strip()


def callable_tools(offered: Mapping[str, Offered], choice: Any, *, parallel: bool) -> Tools | None:
    """The tools that the model may call, in the format that chat templates expect. Raises BadParameter."""
    if isinstance(choice, Mapping) and choice.get("type") == "allowed_tools":
        # Those that OpenAI runs are not offered.
        wanted = [{"name": name} for tool in choice.get("tools") or () if (name := _chosen_name(tool)) in offered]
        choice = {"allowed_tools": {"mode": choice.get("mode"), "tools": wanted}}
    elif isinstance(choice, Mapping):
        choice = {"name": _chosen_name(choice)}
    return chosen([tool.function for tool in offered.values()], choice, "tool_choice", parallel=parallel)


def _chosen_name(tool: Any) -> str:
    return shown_name(str(tool.get("name")), tool.get("namespace")) if isinstance(tool, Mapping) else ""


def call_item(call: ToolCall, offered: Mapping[str, Offered]) -> dict[str, Any]:
    """The item for a call, without ids."""
    tool = offered.get(call.name)
    if tool is None:
        return {"type": "function_call", "name": call.name, "arguments": call.arguments}
    item = {"name": tool.name, **({"namespace": tool.namespace} if tool.namespace else {})}
    if not tool.is_custom:
        return {"type": "function_call", **item, "arguments": call.arguments}
    arguments = parsed_arguments(call.arguments)
    text = arguments.get("input") if isinstance(arguments, dict) else None
    return {"type": "custom_tool_call", **item, "input": text if isinstance(text, str) else call.arguments}


class OpenCall:
    """A call that is being generated. Its text is the arguments of a function, or the decoded `input` of a custom tool."""

    def __init__(self, name: str, offered: Mapping[str, Offered]) -> None:
        self._name, self._offered = name, offered
        self._is_custom = name in offered and offered[name].is_custom
        self.prefix, self.field, self.event = (
            ("ctc", "input", "response.custom_tool_call_input")
            if self._is_custom
            else ("fc", "arguments", "response.function_call_arguments")
        )
        self._arguments: list[str] = []
        self._texts: list[str] = []
        self._undecoded = ""
        self._is_in_input = False

    def item(self) -> dict[str, Any]:
        """The item with the text so far, without ids."""
        return {**call_item(ToolCall(self._name, ""), self._offered), self.field: "".join(self._texts)}

    def push(self, delta: CallDelta) -> str:
        """The text that `delta` adds."""
        self._arguments.append(delta.arguments)
        if delta.end == "complete":
            whole = call_item(ToolCall(self._name, "".join(self._arguments)), self._offered)[self.field]
            sent, self._texts = sum(map(len, self._texts)), [whole]
            return whole[sent:]
        self._texts.append(self._input(delta.arguments) if self._is_custom else delta.arguments)
        return self._texts[-1]

    def _input(self, arguments: str) -> str:
        """More of `input`, if it is the first argument. Anything else waits for the end of the call."""
        if len(self._undecoded) > _MOST_UNDECODED:
            return ""
        self._undecoded += arguments
        if not self._is_in_input and (start := _INPUT_START.match(self._undecoded)):
            self._is_in_input, self._undecoded = True, self._undecoded[start.end() :]
        if not (self._is_in_input and (found := _CHARACTERS.match(self._undecoded))):
            return ""
        self._undecoded = self._undecoded[found.end() :]
        return without_lone_surrogates(json.loads(f'"{found[0]}"', strict=False))
