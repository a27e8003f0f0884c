"""Decides which tools of a request in Anthropic's format the model may call. Pure.

A tool with `defer_loading` is not shown to the model until the conversation refers to it: in the result of a search for
tools, or in a `tool_addition` of a system message. Claude Code keeps its prompts short in this way.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any, Literal

from meshinfer.api.dialect import Tools
from meshinfer.api.errors import BadParameter, UnsupportedParameter
from meshinfer.api.http.sse import to_json
from meshinfer.api.http.validation import shown, what_is
from meshinfer.api.images.parts import left_out
from meshinfer.api.parameters.request_fields import Tolerant
from meshinfer.api.prompting.changes import ConversationChanges

# Matches the types of the tools that run on Anthropic's servers. They are dropped if the request also has other tools,
# and rejected otherwise.
_HOSTED = re.compile(r"(web_search|web_fetch|code_execution|tool_search_tool|advisor)_.*")


class ToolChoice(Tolerant):
    type: Literal["auto", "any", "tool", "none"] = "auto"
    name: str | None = None
    disable_parallel_tool_use: bool | None = None


class DeclaredTools:
    """The tools that a request declares. It reports to `changes` which of them the model may call.

    Its methods raise BadParameter if a definition is malformed or not supported.
    """

    def __init__(self, tools: Sequence[Mapping[str, Any]], changes: ConversationChanges) -> None:
        self._definitions, self._changes = _definitions(tools), changes
        self._removed: set[str] = set()
        for tool in tools:
            if not (_HOSTED.fullmatch(str(tool.get("type"))) or tool.get("defer_loading")):
                self._offer(tool["name"])

    def apply(self, block: Mapping[str, Any], path: str) -> None:
        """Follow a `tool_reference`, `tool_addition` or `tool_removal`."""
        tool = block.get("tool")
        name = str(tool.get("name") if isinstance(tool, Mapping) else block.get("tool_name"))
        if isinstance(tool, Mapping) and isinstance(definition := tool.get("definition"), Mapping):
            name = str(definition.get("name"))
            self._definitions[name] = _definition(definition, f"{path}.tool.definition")
        if block["type"] == "tool_removal":
            self._removed.add(name)
            self._changes.remove(name)
        else:
            self._offer(name)

    def _offer(self, name: str) -> None:
        if name in self._definitions:
            self._removed.discard(name)
            self._changes.offer(self._definitions[name])

    def chosen(self, choice: ToolChoice) -> Tools | None:
        """Apply `choice` to the available tools, after the last message. A deferred tool that it names is offered."""
        only, required = choice.name if choice.type == "tool" else None, choice.type in ("any", "tool")
        if only is not None and only not in self._removed:
            self._offer(only)
        available = self._changes.available
        if choice.type == "tool" and self._definitions and only not in available:
            expected = "a name from 'tools' that no message removes"
            raise BadParameter("tool_choice.name", what_is("tool_choice.name", only), expected=expected)
        if required and not available:
            what = "'tool_choice' requires a tool call, but no tool is available"
            raise BadParameter("tool_choice", what, do="add 'tools'")
        if not available:
            return None
        allowed, parallel = () if choice.type == "none" else None, not choice.disable_parallel_tool_use
        return Tools(tuple(available.values()), required=required, only=only, parallel=parallel, allowed=allowed)


def hosted_tool_warnings(tools: Sequence[Mapping[str, Any]]) -> list[str]:
    """A warning for each server tool."""
    hosted = (index for index, tool in enumerate(tools) if _HOSTED.fullmatch(str(tool.get("type"))))
    return [left_out(f"tools.{index}", "only Anthropic runs this tool") for index in hosted]


def _definitions(tools: Sequence[Mapping[str, Any]]) -> dict[str, dict[str, Any]]:
    """The tools that the client runs, by name, in the format that chat templates expect."""
    out: dict[str, dict[str, Any]] = {}
    for index, tool in enumerate(tools):
        if not _HOSTED.fullmatch(str(tool.get("type"))):
            definition = _definition(tool, f"tools.{index}")
            out[tool["name"]] = definition
    if tools and not out:
        raise UnsupportedParameter(
            "tools",
            f"{shown(tools[0]['type'])} is an Anthropic server tool, which is not supported",
            do="define a tool that your program runs",
        )
    return out


def _definition(tool: Mapping[str, Any], path: str) -> dict[str, Any]:
    kind, name, schema = tool.get("type"), tool.get("name"), tool.get("input_schema")
    if kind not in (None, "custom"):
        raise UnsupportedParameter(
            f"{path}.type",
            f"'{path}' has the type {shown(kind)}, which is not supported",
            do="define it as a tool of your own, with an 'input_schema'",
        )
    if not isinstance(name, str) or not name:
        raise BadParameter(f"{path}.name", what_is(f"{path}.name", name), expected="a name")
    if not isinstance(schema, Mapping):
        where = f"{path}.input_schema"
        raise BadParameter(where, what_is(where, schema), expected="a JSON schema")
    function = {"name": name, "description": _description(tool), "parameters": schema}
    return {"type": "function", "function": function | ({"strict": True} if tool.get("strict") is True else {})}


def _description(tool: Mapping[str, Any]) -> str:
    """Return the tool's description with its input examples appended, since chat templates have no field for them."""
    text, examples = tool.get("description") or "", tool.get("input_examples")
    return f"{text}\n\nExample inputs: {to_json(examples).decode()}".lstrip() if examples else text
