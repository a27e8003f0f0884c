"""Renders tools, tool calls and their results in the way that a model's chat template allows. Pure.

Templates differ in what they support. A probe conversation determines that once per template:

| the template …              | what it gets                                                          |
|-----------------------------|-----------------------------------------------------------------------|
| does not show functions     | a system message that describes them, and how to call them            |
| fails on their schemas      | the same                                                              |
| takes one call per message  | a message for each call, followed by its result (Llama)               |
| wants arguments as text     | JSON text, and null for an empty content (DeepSeek)                   |
| leaves out calls            | assistant messages with the calls as text, as the model writes them   |
| leaves out results          | results as messages of the user, too                                  |

`link_calls` first pairs calls with their results. Clients use ids in any format, and send the results of parallel calls
in any order or without ids. Most templates show neither ids nor names, so only the order pairs a result with its call.
Mistral's templates reject ids that are not nine letters and digits.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property, partial
from itertools import count, takewhile
from typing import Any, Literal

from meshinfer.base.errors import BadInput
from meshinfer.text.chat_template import Template
from meshinfer.text.conversation import Message, render_adapted, system_in_user, with_json_arguments
from meshinfer.text.tool_calls.formats import CallFormat

_Arrange = Callable[[list[Message]], list[Message]]

_DESCRIPTION = """\
You can call functions to help the user. They are defined here:
<tools>
{tools}
</tools>

To call a function, write its name and its arguments in exactly this form:
{example}
The results come in the next message. Without a need for a function, answer as usual."""


class ToolTurns:
    """Prepares conversations for one chat template."""

    def __init__(self, template: Template, form: CallFormat, plain: Template | None = None) -> None:
        """`form`: how the model writes calls. `plain`: its template for conversations without tools, if that is another one."""
        self._plain = plain or template
        self._template = template
        self._form = form

    def render(
        self, messages: list[Message], tools: Sequence[Any] | None, template_arguments: Mapping[str, Any] | None
    ) -> str:
        """The prompt for a conversation. Raises BadInput if the template accepts no form of it."""
        forms, shown = self.prepare(messages, tools)
        try:
            return render_adapted(
                partial(self._template.render, tools=shown, template_arguments=template_arguments), forms
            )
        except BadInput:
            if tools:  # it may fail on their schemas
                with suppress(BadInput):
                    render = partial(self._plain.render, template_arguments=template_arguments)
                    return render_adapted(render, [self._described(self._as_text(messages), tools)])
            raise

    def prepare(
        self, messages: list[Message], tools: Sequence[Any] | None
    ) -> tuple[list[list[Message]], Sequence[Any] | None]:
        """Forms of the conversation, of which the first that the template accepts is to be used, and its functions."""
        choices = [messages]
        if any(message.get("role") == "tool" or message.get("tool_calls") for message in messages):
            messages = _with_ids_of_kimi(messages) if self._form.parser == "kimi_k2" else messages
            choices = [self._arrange(messages), self._as_text(messages)]
        if tools and self._shows_tools == "never":
            return [self._described(each, tools) for each in choices], None
        if tools and self._shows_tools == "in a system message":
            choices = [_with_system_message(each) for each in choices]
        return choices, tools

    @cached_property
    def _shows_tools(self) -> Literal["always", "in a system message", "never"]:
        if "probe_a" in _rendered(self._template, _PROBE[:1]):
            return "always"
        return "in a system message" if "probe_a" in _rendered(self._template, [_NO_TEXT, *_PROBE[:1]]) else "never"

    @cached_property
    def _arrange(self) -> _Arrange:
        expected = ["probe_1", "probe_2", "probe_3", "probe_4"]
        for arrange in (list, _one_call_each, _with_text_arguments, self._with_calls_in_text):
            rendered = _rendered(self._template, arrange(_PROBE))
            if all(part in rendered for part in expected):
                return arrange
        return self._as_text

    def _described(self, messages: list[Message], tools: Sequence[Any]) -> list[Message]:
        """`messages` with the functions in the first system message."""
        lines = "\n".join(json.dumps(tool, ensure_ascii=False) for tool in tools)
        example = self._form.write([("function_name", {"argument": "value"})])
        text = _DESCRIPTION.format(tools=lines, example=example)
        first, *others = _with_system_message(messages)
        described = [{**first, "content": "\n\n".join(filter(None, (first["content"], text)))}, *others]
        return system_in_user(described) if self._drops_system else described

    @cached_property
    def _drops_system(self) -> bool:
        rendered = _rendered(self._plain, [{"role": "system", "content": "probe_0"}, *_PROBE[:1]])
        return "probe" in rendered and "probe_0" not in rendered

    # --- calls and results as text --------------------------------------------------------------

    def _with_calls_in_text(self, messages: list[Message]) -> list[Message]:
        return [self._call_in_text(message) for message in messages]

    def _as_text(self, messages: list[Message]) -> list[Message]:
        return [
            {"role": "user", "content": f"<tool_response>\n{message['content']}\n</tool_response>"}
            if message.get("role") == "tool"
            else self._call_in_text(message)
            for message in messages
        ]

    def _call_in_text(self, message: Message) -> Message:
        if not message.get("tool_calls"):
            return message
        functions = [call.get("function", call) for call in message["tool_calls"]]
        calls = self._form.write((function["name"], _object(function.get("arguments"))) for function in functions)
        plain = {key: value for key, value in message.items() if key != "tool_calls"}
        return {**plain, "content": "\n".join(filter(None, (message.get("content"), calls)))}


_PROBE_TOOL: Mapping[str, Any] = {
    "type": "function",
    "function": {
        "name": "probe_a",
        "description": "probe",
        "parameters": {
            "type": "object",
            "properties": {"probe": {"type": "string", "description": "probe"}},
            "required": ["probe"],
        },
    },
}


def _probe_call(name: str, value: str) -> Mapping[str, Any]:
    # Mistral's templates want ids of nine characters, like those of `link_calls`.
    return {"id": f"{name}00", "type": "function", "function": {"name": name, "arguments": {"probe": value}}}


_PROBE: list[Message] = [
    {"role": "user", "content": "probe"},
    {
        "role": "assistant",
        "content": "",
        "tool_calls": [_probe_call("probe_a", "probe_1"), _probe_call("probe_b", "probe_2")],
    },
    {"role": "tool", "tool_call_id": "probe_a00", "name": "probe_a", "content": "probe_3"},
    {"role": "tool", "tool_call_id": "probe_b00", "name": "probe_b", "content": "probe_4"},
]


def _rendered(template: Template, messages: list[Message]) -> str:
    """The prompt for `messages`; empty if the template rejects them."""
    try:
        return template.render(messages, tools=[_PROBE_TOOL])
    except BadInput:
        return ""


def written_calls(template: Template) -> str:
    """A conversation with calls, as the template writes it; empty if it rejects that."""
    return _rendered(template, _PROBE)


_NO_TEXT: Message = {"role": "system", "content": ""}


def _with_system_message(messages: list[Message]) -> list[Message]:
    return messages if messages and messages[0].get("role") == "system" else [_NO_TEXT, *messages]


# --- arrangements ---------------------------------------------------------------------------------


def _with_ids_of_kimi(messages: list[Message]) -> list[Message]:
    """Kimi K2 was trained on ids such as `functions.search:0`, and reads the name of a result's function in them."""
    ids: dict[str, str] = {}
    out: list[Message] = []
    for message in messages:
        calls = message.get("tool_calls") or ()
        for call in calls:
            ids[call["id"]] = f"functions.{call['function']['name']}:{len(ids)}"
        if calls:
            out.append({**message, "tool_calls": [{**call, "id": ids[call["id"]]} for call in calls]})
        elif message.get("role") == "tool":
            out.append({**message, "tool_call_id": ids.get(message["tool_call_id"], message["tool_call_id"])})
        else:
            out.append(message)
    return out


def _one_call_each(messages: list[Message]) -> list[Message]:
    out: list[Message] = []
    results: dict[str, Message] = {}
    for index, message in enumerate(messages):
        calls = message.get("tool_calls") or ()
        if len(calls) > 1:
            results = {result["tool_call_id"]: result for result in _results_after(messages, index)}
            for number, call in enumerate(calls):
                out.append({**message, "tool_calls": [call], **({"content": ""} if number else {})})
                if call["id"] in results:
                    out.append(results[call["id"]])
        elif message.get("role") != "tool" or results.get(message["tool_call_id"]) is not message:
            out.append(message)
    return out


def _results_after(messages: list[Message], index: int) -> Iterator[Message]:
    return takewhile(lambda message: message.get("role") == "tool", messages[index + 1 :])


def _with_text_arguments(messages: list[Message]) -> list[Message]:
    return [
        {**with_json_arguments(message), "content": message.get("content") or None}
        if message.get("tool_calls")
        else message
        for message in messages
    ]


def _object(arguments: Any) -> Mapping[str, Any]:
    """Arguments that the model wrote in no valid form are kept as the value of `raw`."""
    if isinstance(arguments, Mapping):
        return arguments
    return {"raw": arguments} if arguments else {}


@dataclass(slots=True)
class _Call:
    given_id: str
    name: str
    new_id: str
    is_answered: bool = False


def link_calls(messages: Sequence[Message]) -> list[Message]:
    """The conversation with numbered calls. Their results follow in the same order, each with the name of its function.

    The numbers stay the same as the conversation grows, so that later turns hit the prefix cache.
    """
    out: list[Message] = []
    numbers = count(1)
    calls: list[_Call] = []
    """The calls of the last message that is not a result."""
    results: list[tuple[int, Message]] = []
    for message in messages:
        if message.get("role") == "tool":
            place = _place(message, calls)
            call = calls[place] if place < len(calls) else _Call("", "", _new_id(next(numbers)))
            call.is_answered = True
            name = {"name": call.name} if call.name and "name" not in message else {}
            results.append((place, {**message, "tool_call_id": call.new_id, **name}))
            continue
        out += _in_order(results)
        results = []
        given = message.get("tool_calls") or ()
        calls = [_Call(str(call.get("id") or ""), _name(call), _new_id(next(numbers))) for call in given]
        numbered = [{**_with_object(call), "id": known.new_id} for call, known in zip(given, calls, strict=True)]
        out.append({**message, "tool_calls": numbered} if numbered else message)
    return [*out, *_in_order(results)]


def _with_object(call: Mapping[str, Any]) -> Mapping[str, Any]:
    """`call` with an object as its arguments. Those of a broken call are text, on which many templates fail."""
    if "arguments" not in call.get("function", ()):
        return call
    arguments = call["function"]["arguments"]
    if isinstance(arguments, str):
        with suppress(ValueError, RecursionError):
            arguments = json.loads(arguments)
    return {**call, "function": {**call["function"], "arguments": _object(arguments)}}


def _place(result: Message, calls: Sequence[_Call]) -> int:
    """The index of the call that `result` belongs to; the number of calls if there is none."""
    given_id, name = result.get("tool_call_id"), result.get("name")
    for index, call in enumerate(calls):
        is_same = call.given_id == given_id if given_id else name in (None, call.name)
        if is_same and not call.is_answered:
            return index
    return len(calls)


def _in_order(results: Sequence[tuple[int, Message]]) -> list[Message]:
    return [message for _, message in sorted(results, key=lambda result: result[0])]


def _name(call: Mapping[str, Any]) -> str:
    return str(call.get("function", call).get("name") or "")


def _new_id(number: int) -> str:
    return f"call{number:05}"
