"""Tools of OpenAI's Responses as functions, and calls of these functions as the items that the client expects. Pure.

| tool                          | what the model sees                                     | item of a call     |
|-------------------------------|---------------------------------------------------------|--------------------|
| `function`                    | the function                                            | `function_call`    |
| `custom`                      | a function with one text, `input`                       | `custom_tool_call` |
| `namespace`                   | its tools, each named `NAMESPACE__TOOL`                 | as above           |
| the client's `tool_search`    | a function of that name, and then the tools it finds    | `tool_search_call` |
| `local_shell`                 | a function of that name                                 | `local_shell_call` |
| run by OpenAI: `web_search` … | nothing: a model may always do without them             |                    |

Others are refused. Tools are declared in `tools`, or in items of the input. One with `defer_loading` is shown at
once: the model may always call it, and a later search that finds it changes nothing in the earlier prompt.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Literal

from meshinfer.api.dialect import Tools
from meshinfer.api.errors import BadParameter, UnsupportedParameter
from meshinfer.api.http.validation import shown, validated, what_is
from meshinfer.api.images.parts import left_out
from meshinfer.api.openai.tools import MAX_TOOLS, FunctionDefinition, chosen, for_template
from meshinfer.api.parameters.request_fields import parsed_arguments, without_nulls
from meshinfer.api.prompting.changes import ConversationChanges
from meshinfer.text.tokens.encoding import without_lone_surrogates
from meshinfer.text.tool_calls.parser import CallDelta, ToolCall

_HOSTED = (
    *("web_search", "file_search", "code_interpreter", "image_generation", "mcp", "tool_search"),
    *("clock", "programmatic_tool_calling"),
)
_BUILT_IN: Mapping[str, Mapping[str, Any]] = {
    "tool_search": {
        "description": "Searches for further tools, which can then be called.",
        "parameters": {"type": "object", "properties": {"query": {"type": "string"}}, "required": ["query"]},
    },
    "local_shell": {
        "description": "Runs a command, given as a program and its arguments.",
        "parameters": {
            "type": "object",
            "properties": {
                "command": {"type": "array", "items": {"type": "string"}},
                "working_directory": {"type": "string"},
                "timeout_ms": {"type": "integer"},
            },
            "required": ["command"],
        },
    },
}
"""Definitions of the built-in tools that the client runs.

Requests carry no schema for them, because OpenAI's models were trained on these tools.
"""
_INPUT = {"type": "object", "properties": {"input": {"type": "string"}}, "required": ["input"]}
_INPUT_START = re.compile(r'\s*\{\s*"input"\s*:\s*"')
_CHARACTERS = re.compile(
    r'(?:[^"\\]+|\\["\\/bfnrt]|\\u(?i:d[89ab][0-9a-f]{2})\\u[0-9a-fA-F]{4}|\\u(?i:(?!d[89ab])[0-9a-f]{4}))*'
)
"""Matches the complete characters at the start of a partial JSON string. A surrogate pair is one character."""
_MOST_UNDECODED = 64
"""Maximum number of undecoded characters to buffer while streaming a custom tool call.

The buffer normally holds only the JSON before the `input` string, or an incomplete escape. A longer buffer means that
the arguments have another shape, so the rest is sent when the call ends.
"""


@dataclass(frozen=True, slots=True)
class Offered:
    """A tool of the client that the model may call."""

    name: str
    namespace: str | None
    is_custom: bool
    function: FunctionDefinition
    """The function definition that the model sees."""
    is_built_in: bool = False


def shown_name(name: str, namespace: Any) -> str:
    """Return the tool name that the model sees, prefixed with the tool's namespace if it has one."""
    return f"{namespace}__{name}" if isinstance(namespace, str) and namespace else name


class InputTools:
    """The tools that a request and its items declare. It reports to `changes` which of them the model may call.

    Its methods raise BadParameter if a definition is malformed, or of an unsupported type. Each tool that OpenAI hosts,
    such as web search, is left out and adds to `warnings`.
    """

    def __init__(self, tools: Sequence[Any], changes: ConversationChanges, warnings: list[str]) -> None:
        self._tools, self._changes, self._warnings = tools, changes, warnings
        self._known: dict[str, Offered] = {}
        self._has_items = False
        for index, tool in enumerate(tools):
            self._define(tool, f"tools.{index}")

    def apply(self, item: Mapping[str, Any], path: str) -> None:
        """Follow an item of the input, if it changes the tools."""
        for change, tool, where in _changes(item, path):
            self._has_items = True
            if change == "define":
                self._define(tool, where)
                continue
            for name in [*self._changes.available] if change == "clear" else _referred(tool, where, self._known):
                if change == "restore":
                    self._changes.offer(for_template(self._known[name].function))
                else:
                    self._changes.remove(name)

    def _define(self, tool: Any, path: str) -> None:
        if _is_hosted(tool):
            self._warnings.append(left_out(path, f"only OpenAI runs {shown(tool['type'])}"))
        for name, offered in offered_tools(tool, path).items():
            self._known[name] = offered
            self._changes.offer(for_template(offered.function))

    def offered(self) -> dict[str, Offered]:
        """Return the available tools by their name in the prompt, after the last item.

        Raises:
            BadParameter: there are too many, or all are hosted by OpenAI.
        """
        names = self._changes.available
        if self._tools and not self._has_items and all(map(_is_hosted, self._tools)):
            what = f"{shown(self._tools[0]['type'])} is a tool hosted by OpenAI, which is not supported"
            raise UnsupportedParameter("tools", what, do="define a function that your program runs")
        if len(names) > MAX_TOOLS and self._has_items:
            raise BadParameter("input", f"'input' declares {len(names)} tools", expected=f"at most {MAX_TOOLS}")
        return {name: self._known[name] for name in names}


def offered_tools(tool: Any, path: str) -> dict[str, Offered]:
    """The functions that one tool of a request stands for, by their name in the prompt. Raises BadParameter."""
    return {} if _is_hosted(tool) else {each.function.name: each for each in _offered(tool, path, None)}


def found_names(item: Mapping[str, Any], path: str) -> list[str]:
    """The names of the functions in a `tool_search_output`."""
    return [name for tool, where in _entries(item, "tools", path) for name in offered_tools(tool, where)]


def _is_hosted(tool: Any) -> bool:
    return isinstance(tool, Mapping) and str(tool.get("type")).startswith(_HOSTED) and tool.get("execution") != "client"


_Change = tuple[Literal["define", "restore", "remove", "clear"], Any, str]
"""A change to the set of tools: the action, the tool or a reference to it, and its path in the request."""


def _changes(item: Mapping[str, Any], path: str) -> Iterator[_Change]:
    if item.get("type") in ("additional_tools", "tool_search_output"):
        for tool, where in _entries(item, "tools", path):
            yield "define", tool, where
    elif item.get("type") == "configuration_update" and item.get("tools") is not None:
        yield from _update(item["tools"], f"{path}.tools")


def _update(update: Any, path: str) -> Iterator[_Change]:
    if not isinstance(update, Mapping):
        raise BadParameter(path, what_is(path, update), expected="an object with 'add', 'remove' or 'replace'")
    if update.get("replace") is not None:
        yield "clear", None, path
    for reference, where in _entries(update, "remove", path):
        yield "remove", reference, where
    for entry, where in (*_entries(update, "replace", path), *_entries(update, "add", path)):
        if "reference" in entry:
            yield "restore", entry["reference"], f"{where}.reference"
        else:
            yield "define", entry.get("definition"), f"{where}.definition"


def _entries(parent: Mapping[str, Any], name: str, path: str) -> list[tuple[Mapping[str, Any], str]]:
    """The objects in the list `name`, with their paths."""
    entries = parent.get(name) or []
    if not isinstance(entries, list) or not all(isinstance(entry, Mapping) for entry in entries):
        raise BadParameter(f"{path}.{name}", what_is(f"{path}.{name}", entries), expected="a list of objects")
    return [(entry, f"{path}.{name}.{index}") for index, entry in enumerate(entries)]


def _referred(reference: Any, path: str, known: Mapping[str, Offered]) -> list[str]:
    """The names of the tools that `reference` selects."""
    if not isinstance(reference, Mapping):
        raise BadParameter(path, what_is(path, reference), expected="a reference to a tool")
    if reference.get("type") == "namespace":
        return [name for name, tool in known.items() if tool.namespace == reference.get("name")]
    name = shown_name(str(reference.get("name") or reference.get("type")), reference.get("namespace"))
    return [name] if name in known else []


def _offered(tool: Any, path: str, namespace: str | None) -> Iterator[Offered]:
    if not isinstance(tool, Mapping):
        raise BadParameter(path, f"'{path}' is {shown(tool)}", expected="a tool")
    kind = tool.get("type")
    if kind == "namespace" and namespace is None and isinstance(tool.get("tools"), list):
        for index, inner in enumerate(tool["tools"]):
            for offered in _offered(inner, f"{path}.tools.{index}", str(tool.get("name"))):
                yield offered if index else _introduced(offered, tool.get("description"))
        return
    if isinstance(kind, str) and kind in _BUILT_IN:
        function = validated(FunctionDefinition, {**_BUILT_IN[kind], **without_nulls(tool), "name": kind}, path)
        yield Offered(kind, None, is_custom=False, function=function, is_built_in=True)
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


def _introduced(first: Offered, about_namespace: Any) -> Offered:
    """Append a namespace's description to its first tool, because chat templates have no field for it."""
    if not about_namespace:
        return first
    text = f"{first.function.description or ''}\n\nAbout all {first.namespace} tools: {about_namespace}".lstrip()
    return replace(first, function=first.function.model_copy(update={"description": text}))


def _with_grammar(description: str, text_format: Any) -> str:
    """Append the input grammar of a custom tool, if it has one, to the tool's description."""
    if not isinstance(text_format, Mapping) or text_format.get("type") != "grammar":
        return description
    grammar = f"`input` matches this {text_format.get('syntax')} grammar:\n{text_format.get('definition')}"
    return f"{description}\n\n{grammar}".strip()


def callable_tools(offered: Mapping[str, Offered], choice: Any, *, parallel: bool) -> Tools | None:
    """The tools that the model may call, in the format that chat templates expect. Raises BadParameter."""
    if isinstance(choice, Mapping) and choice.get("type") == "allowed_tools":
        # Skip the tools that OpenAI hosts, since they are not offered to the model.
        wanted = [{"name": name} for tool in choice.get("tools") or () if (name := _chosen_name(tool)) in offered]
        choice = {"allowed_tools": {"mode": choice.get("mode"), "tools": wanted}}
    elif isinstance(choice, Mapping):
        choice = {"name": _chosen_name(choice)}
    return chosen([tool.function for tool in offered.values()], choice, "tool_choice", parallel=parallel)


def _chosen_name(tool: Any) -> str:
    if not isinstance(tool, Mapping):
        return ""
    return shown_name(str(tool.get("name") or tool.get("type")), tool.get("namespace"))


def call_item(call: ToolCall, offered: Mapping[str, Offered]) -> dict[str, Any]:
    """Convert the model's tool call to a Responses output item. The caller adds the ids."""
    tool = offered.get(call.name)
    if tool is None:
        return {"type": "function_call", "name": call.name, "arguments": call.arguments}
    if tool.is_built_in:
        return _built_in_item(tool.name, parsed_arguments(call.arguments or "{}"))
    item = {"name": tool.name, **({"namespace": tool.namespace} if tool.namespace else {})}
    if not tool.is_custom:
        return {"type": "function_call", **item, "arguments": call.arguments}
    arguments = parsed_arguments(call.arguments)
    text = arguments.get("input") if isinstance(arguments, dict) else None
    return {"type": "custom_tool_call", **item, "input": text if isinstance(text, str) else call.arguments}


def _built_in_item(name: str, arguments: Any) -> dict[str, Any]:
    if name == "tool_search":
        return {"type": "tool_search_call", "execution": "client", "arguments": arguments}
    given = arguments if isinstance(arguments, dict) else {}
    command = given.get("command") or []
    words = ["sh", "-c", command] if isinstance(command, str) else command
    return {"type": "local_shell_call", "action": {"env": {}, **given, "type": "exec", "command": words}}


class OpenCall:
    """A call that is being generated. Its text is the arguments of a function, or the decoded `input` of a custom tool."""

    def __init__(self, name: str, offered: Mapping[str, Offered]) -> None:
        self._name, self._offered = name, offered
        self._is_custom = name in offered and offered[name].is_custom
        self.has_text = not (name in offered and offered[name].is_built_in)
        """Whether the arguments are streamed as text.

        False for a built-in tool, whose arguments are sent as one object.
        """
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
        """Return the call's output item with the text generated so far. The caller adds the ids."""
        if not self.has_text:
            return call_item(ToolCall(self._name, "".join(self._texts)), self._offered)
        return {**call_item(ToolCall(self._name, ""), self._offered), self.field: "".join(self._texts)}

    def push(self, delta: CallDelta) -> str:
        """Append `delta` to the call, and return the new text to stream to the client."""
        self._arguments.append(delta.arguments)
        if not self.has_text:
            self._texts = self._arguments if delta.end == "complete" else []
            return ""
        if delta.end == "complete":
            whole = call_item(ToolCall(self._name, "".join(self._arguments)), self._offered)[self.field]
            sent, self._texts = sum(map(len, self._texts)), [whole]
            return whole[sent:]
        self._texts.append(self._input(delta.arguments) if self._is_custom else delta.arguments)
        return self._texts[-1]

    def _input(self, arguments: str) -> str:
        """Decode and return the next part of a custom tool's `input` string.

        This works only if `input` is the first argument. Otherwise the text is sent when the call is complete.
        """
        if len(self._undecoded) > _MOST_UNDECODED:
            return ""
        self._undecoded += arguments
        if not self._is_in_input and (start := _INPUT_START.match(self._undecoded)):
            self._is_in_input, self._undecoded = True, self._undecoded[start.end() :]
        if not (self._is_in_input and (found := _CHARACTERS.match(self._undecoded))):
            return ""
        self._undecoded = self._undecoded[found.end() :]
        return without_lone_surrogates(json.loads(f'"{found[0]}"', strict=False))
