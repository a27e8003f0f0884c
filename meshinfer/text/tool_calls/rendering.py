"""Renders tools, tool calls and their results in the way that a model's chat template allows. Pure.

Templates differ in what they support. A probe conversation determines that once per template:

| the template …              | what it gets                                                          |
|-----------------------------|-----------------------------------------------------------------------|
| does not show functions     | a system message that describes them, and how to call them            |
| has an unknown call format  | that system message, and calls and results as text                    |
| fails on their schemas      | simpler schemas (`definitions`), or else that system message          |
| drops text beside calls     | that text as reasoning, inserted afterwards, or as a separate message |
| takes one call per message  | a message for each call, followed by its result (Llama)               |
| wants arguments as text     | JSON text, and null for an empty content (DeepSeek)                   |
| leaves out calls            | assistant messages with the calls as text, as the model writes them   |
| leaves out results          | results as messages of the user, too                                  |

`link_calls` first pairs calls with their results. Clients use ids in any format, and send the results of parallel calls
in any order, without ids, or with other messages between them. Most templates show neither ids nor names, so only the
order pairs a result with its call.
Mistral's templates reject ids that are not nine letters and digits.
"""

from __future__ import annotations

import json
import re
import secrets
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cached_property, lru_cache, partial
from itertools import accumulate, count, groupby, takewhile
from typing import Any, Literal

from meshinfer.base.errors import BadInput
from meshinfer.text.templates.chat_template import Template
from meshinfer.text.templates.conversation import Message, render_adapted, with_json_arguments, with_text_as_reasoning
from meshinfer.text.tool_calls.definitions import adapted_tool
from meshinfer.text.tool_calls.formats import CallFormat
from meshinfer.text.tool_calls.pairing import PairedCall, call_name, paired_calls

_Arrange = Callable[[list[Message]], list[Message]]

_DESCRIPTION = """\
You can call functions to help the user. They are defined here:
<tools>
{tools}
</tools>

To call a function, write its name and its arguments in exactly this form:
{example}
The results come in the next message. Without a need for a function, answer as usual."""

_ADDITION = """\
<tools>
{tools}
</tools>
Call these functions in the same way as the others."""

_CACHED_TOOLS = 512
"""Number of adapted tools to cache. Clients resend their tools, and adapting one takes up to four renderings."""

_TEXT_MESSAGES = {
    "<|channel|>": ("<|start|>", "<|start|>assistant<|channel|>commentary<|message|>{}<|end|>"),
    "<|content|>": ("<|begin|>", "<|begin|>assistant<|content|>{}<|end|>"),
}
"""Message formats for gpt-oss and Solar, which write text and tool calls as separate messages.

Each key is a token that identifies the template. Its value is (message start marker, format of a text message).
"""


class ToolTurns:
    """Prepares conversations for one chat template."""

    def __init__(
        self, template: Template, form: CallFormat, plain: Template | None = None, *, is_native: bool = True
    ) -> None:
        """Wrap `template`.

        `form` is the tool call format, and `plain` is a separate template for chats without tools.

        If `is_native` is False, the template's own call format cannot be parsed, and the model is prompted to use
        `form`.
        """
        self._plain = plain or template
        self._template = template
        self._form = form
        self._is_native = is_native
        self._cached_tool = lru_cache(maxsize=_CACHED_TOOLS)(self._adapted_tool)

    def render(
        self, messages: list[Message], tools: Sequence[Any] | None, template_arguments: Mapping[str, Any] | None
    ) -> str:
        """The prompt for a conversation. Raises BadInput if the template accepts no form of it."""
        plain = partial(self._plain.render, template_arguments=template_arguments)
        if tools and not self._is_native:
            return render_adapted(plain, [self._described(self.as_text(messages), tools)])
        forms, shown = self.prepare(messages, tools)
        template = self._call_style[0] if len(forms) > 1 else self._template
        try:
            return render_adapted(partial(template.render, tools=shown, template_arguments=template_arguments), forms)
        except BadInput:
            if tools:  # The template may have failed on the tools' schemas, so describe the tools in text instead.
                with suppress(BadInput):
                    return render_adapted(plain, [self._described(self.as_text(messages), tools)])
            raise

    def prepare(
        self, messages: list[Message], tools: Sequence[Any] | None
    ) -> tuple[list[list[Message]], Sequence[Any] | None]:
        """Versions of the conversation in order of preference, and the tools to pass to the template."""
        choices = [messages]
        if any(message.get("role") == "tool" or message.get("tool_calls") for message in messages):
            messages = _with_ids_of_kimi(messages) if self._form.parser == "kimi_k2" else messages
            arrange = self._call_style[1]
            choices = [arrange(messages), arrange(_orphans_as_text(messages)), self.as_text(messages)]
        if tools and self._shows_tools == "never":
            return [self._described(each, tools) for each in choices], None
        if tools and self._shows_tools == "in a system message":
            choices = [_with_system_message(each) for each in choices]
        # A schema that is nested too deeply stays unchanged, and the template rejects it.
        with suppress(RecursionError):
            tools = tools and [self._cached_tool(json.dumps(tool)) for tool in tools]
        return choices, tools

    def _adapted_tool(self, definition: str) -> Any:
        chat = _PROBE[:1] if self._shows_tools == "always" else [_NO_TEXT, *_PROBE[:1]]
        return adapted_tool(json.loads(definition), partial(_rendered, self._template, chat))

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
        return self.as_text

    @cached_property
    def _call_style(self) -> tuple[Template, _Arrange]:
        """The template and message arrangement that preserve the text which accompanies tool calls.

        The text must survive both in the current turn and in the history of later turns.
        """
        plain, arrange = self._template, self._arrange
        in_one_turn = [(_TextInserter(plain, self._form), arrange), (plain, self._with_calls_in_text)]
        styles: list[tuple[Template, _Arrange]] = [
            (plain, arrange),
            (plain, lambda messages: arrange(list(map(with_text_as_reasoning, messages)))),
            *([] if self._form.is_first else in_one_turn),  # A format with `is_first` allows no text before a call.
            # A separate text message is the last resort: it shows the model a turn that ends before its calls.
            (plain, lambda messages: arrange(_text_apart(messages))),
        ]
        turn = [_PROBE[0], {**_PROBE[1], "content": "probe_5"}, *_PROBE[2:]]
        later = [*turn, {"role": "assistant", "content": "probe"}, _PROBE[0]]
        for template, style in styles:
            prompts = (_rendered(template, style(chat)) for chat in (turn, later))
            if all(f"probe_{number}" in prompt for prompt in prompts for number in range(1, 6)):
                return template, style
        return plain, arrange

    def description(self, tools: Sequence[Any], *, has_others: bool = False) -> str:
        """A text that defines `tools`. It also says how to call them, unless the prompt begins with other tools."""
        lines = "\n".join(json.dumps(tool, ensure_ascii=False) for tool in tools)
        example = self._form.write([("function_name", {"argument": "value"})])
        return (_ADDITION if has_others else _DESCRIPTION).format(tools=lines, example=example)

    def _described(self, messages: list[Message], tools: Sequence[Any]) -> list[Message]:
        """Return `messages` with a description of the tools in the system message."""
        text = self.description(tools)
        first, *others = _with_system_message(messages)
        return [{**first, "content": "\n\n".join(filter(None, (first["content"], text)))}, *others]

    # --- calls and results as text --------------------------------------------------------------

    def _with_calls_in_text(self, messages: list[Message]) -> list[Message]:
        return [self._call_in_text(message) for message in messages]

    def as_text(self, messages: list[Message]) -> list[Message]:
        return [
            _result_as_text(message) if message.get("role") == "tool" else self._call_in_text(message)
            for message in messages
        ]

    def _call_in_text(self, message: Message) -> Message:
        if not message.get("tool_calls"):
            return message
        functions = [call.get("function", call) for call in message["tool_calls"]]
        calls = self._form.write((function["name"], _object(function.get("arguments"))) for function in functions)
        # Only formats with JSON strings support escapes.
        if self._form.parameters is None or self._form.parameters.quote is None:
            # Escape `</think>`, because templates drop all text before that tag.
            calls = calls.replace("</think>", r"<\u002fthink>")
        plain = {key: value for key, value in message.items() if key != "tool_calls"}
        return {**plain, "content": "\n".join(filter(None, (message.get("content"), calls)))}


class _TextInserter:
    """Wraps a template that drops the text beside calls, and inserts it where the model wrote it."""

    def __init__(self, template: Template, form: CallFormat) -> None:
        self.source = template.source
        self._template = template
        known = (entry for sign, entry in _TEXT_MESSAGES.items() if sign in self.source)
        self._start, self._message = next(known, (form.start, "{}"))
        # A temporary prefix for a call's function name, which locates the call in the rendered prompt. It must be
        # secret: the prefix is removed afterwards, so a client could use it to disguise a special token.
        self._mark = f"x{secrets.token_hex(16)}x"

    def render(
        self,
        messages: Sequence[Mapping[str, Any]],
        *,
        tools: Sequence[Any] | None = None,
        template_arguments: Mapping[str, Any] | None = None,
    ) -> str:
        marked, texts = list(messages), dict[str, str]()
        for index, message in enumerate(messages):
            if message.get("tool_calls") and message["content"]:
                first, *others = message["tool_calls"]
                function = {**first.get("function", first), "name": f"{self._mark}{index}x{call_name(first)}"}
                marked[index] = {**message, "content": "", "tool_calls": [{**first, "function": function}, *others]}
                texts[str(index)] = self._message.format(message["content"])
        rendered = self._template.render(marked, tools=tools, template_arguments=template_arguments)
        parts = re.split(rf"{self._mark}(\d+)x", rendered)
        for at in range(1, len(parts), 2):
            before, start, after = parts[at - 1].rpartition(self._start)
            text = texts.pop(parts[at], "")  # Insert the text only once: tool results may repeat the marked name.
            parts[at - 1] = before + (text if start else "") + start + after
        return "".join(parts[::2])


PROBE_TOOL: Mapping[str, Any] = {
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


def _rendered(template: Template, messages: list[Message], tool: Any = PROBE_TOOL) -> str:
    """The prompt for `messages`; empty if the template rejects them."""
    try:
        return template.render(messages, tools=[tool])
    except BadInput:
        return ""


def written_calls(template: Template) -> str:
    """Render a sample conversation with tool calls; return an empty string if the template rejects it."""
    return _rendered(template, _PROBE)


def shows_whole_turn(template: Template) -> bool:
    """Whether the prompt after a tool call still contains the calls, their results and the tool definitions."""
    marked = {**PROBE_TOOL, "function": {**PROBE_TOOL["function"], "description": "probe_5"}}
    prompt = _rendered(template, _PROBE, marked)
    return all(f"probe_{number}" in prompt for number in range(1, 6))


def probe_calls(template: Template, form: CallFormat) -> list[tuple[str, str, str]]:
    """Render sample calls of `PROBE_TOOL`, and split each prompt into (text before, argument value, text after).

    The list is empty if the template does not render calls.
    """
    chat = _with_ids_of_kimi(_PROBE) if form.parser == "kimi_k2" else _PROBE
    chats = (chat, _one_call_each(chat), _with_text_arguments(chat))
    return [prompt.partition("probe_1") for each in chats if "probe_1" in (prompt := _rendered(template, each))]


_NO_TEXT: Message = {"role": "system", "content": ""}


def _with_system_message(messages: list[Message]) -> list[Message]:
    return messages if messages and messages[0].get("role") == "system" else [_NO_TEXT, *messages]


# --- arrangements ---------------------------------------------------------------------------------


def _with_ids_of_kimi(messages: list[Message]) -> list[Message]:
    """Rewrite call ids in the form `functions.search:0`, from which Kimi K2 reads a result's function name."""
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


def _result_as_text(message: Message) -> Message:
    return {"role": "user", "content": f"<tool_response>\n{message['content']}\n</tool_response>"}


def _orphans_as_text(messages: list[Message]) -> list[Message]:
    """Turn tool results without a call into user text. Clients that truncate a conversation may leave them."""
    ids = {call.get("id") for message in messages for call in message.get("tool_calls") or ()}
    return [
        _result_as_text(message)
        if message.get("role") == "tool" and message.get("tool_call_id") not in ids
        else message
        for message in messages
    ]


def _text_apart(messages: list[Message]) -> list[Message]:
    out: list[Message] = []
    for message in messages:
        if message.get("tool_calls") and message["content"]:
            out += {"role": "assistant", "content": message["content"]}, {**message, "content": ""}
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
                out.append({**({"role": "assistant", "content": ""} if number else message), "tool_calls": [call]})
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
    """`arguments` as an object. Malformed arguments are kept under the key `raw`."""
    if isinstance(arguments, Mapping):
        return arguments
    return {"raw": arguments} if arguments else {}


# --- calls and their results ------------------------------------------------------------------------

_NO_RESULT = "[no result]"
"""Placeholder for a missing tool result, without which later results would pair with the wrong calls."""
_LATE_RESULT = "[The result of {name} has arrived. It follows its call above.]"
_FURTHER_RESULT = "[More from an earlier call of {name}]\n{text}"


def link_calls(messages: Sequence[Message]) -> list[Message]:
    """Give the tool calls sequential ids, and move their results directly behind them, in the same order.

    Each result also receives its function's name. The ids stay the same as the conversation grows, so that later turns
    hit the prefix cache. For the same reason, a call's additional result is not moved once the model has responded to
    its first result.
    """
    calls = paired_calls(messages)
    responses = [*accumulate(message.get("role") == "assistant" for message in messages)]
    by_message = {index: [*group] for index, group in groupby(calls, lambda call: call.index)}
    owners = {result: call for call in calls for result in call.results}
    ids = map(_new_id, count(1))

    def moved(call: PairedCall) -> list[int]:
        return [result for result in call.results if responses[result] == responses[call.results[0]]]

    moving = {result for call in calls for result in moved(call)}
    out: list[Message] = []
    turn = 0  # the index in `out` of the latest message with calls
    for index, message in enumerate(messages):
        if own := by_message.get(index):
            numbered = [{**_with_object(call), "id": next(ids)} for call in message["tool_calls"]]
            turn = len(out)
            out.append({**message, "tool_calls": numbered})
            answered = max((at + 1 for at, call in enumerate(own) if call.results), default=0)
            for call, new in zip(own[:answered], numbered, strict=False):
                results = [messages[at] for at in moved(call)] or [{"role": "tool", "content": _NO_RESULT}]
                text = "\n".join(result["content"] for result in results)
                name = {"name": call.name} if call.name else {}
                out.append({**name, **results[0], "content": text, "tool_call_id": new["id"]})
        elif index in moving:
            call = owners[index]
            if index < call.index or out[-1].get("role") != "assistant" or out[-1].get("tool_calls"):
                continue
            # An assistant message directly after the tool calls is part of the same response, so merge the two
            # messages.
            if index - 2 in by_message and out[-1] is messages[index - 1]:
                text = "\n\n".join(filter(None, (out[turn]["content"], out[-1]["content"])))
                out[turn] = {**out.pop(), **out[turn], "content": text}
            else:  # The model has responded since the call, so add a user message for it to respond to.
                out.append({"role": "user", "content": _LATE_RESULT.format(name=call.name)})
        elif message.get("role") == "tool":
            text = message["content"]
            text = _FURTHER_RESULT.format(name=owners[index].name, text=text) if index in owners else text
            out.append({**message, "content": text, "tool_call_id": next(ids)})
        else:
            out.append(message)
    return out


def _with_object(call: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return `call` with its arguments as an object.

    A malformed call has a string there, which breaks many templates.
    """
    if "arguments" not in call.get("function", ()):
        return call
    arguments = call["function"]["arguments"]
    if isinstance(arguments, str):
        with suppress(ValueError, RecursionError):
            arguments = json.loads(arguments)
    return {**call, "function": {**call["function"], "arguments": _object(arguments)}}


def _new_id(number: int) -> str:
    return f"call{number:05}"
