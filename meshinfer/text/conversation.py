"""Adapts a conversation to what a chat template can render. Pure.

A conversation is rendered as it was sent. Templates reject what their model was not trained on, although agents and chat
programs send it: a system message in mid-conversation, two user messages in a row, an assistant message first, tool calls. Then the
same texts are arranged in a way that the template knows, with the smallest change that works:

| step            | change                                                                                    |
|-----------------|-------------------------------------------------------------------------------------------|
| `system_first`  | system messages are joined to one at the start                                            |
| `alternating`   | also, messages of one role in a row are joined, a user begins, and what a user adds to a  |
|                 | function's result becomes a part of it                                                    |
| `system_in_user`| also, the system text begins the first user message                                       |

Then the same steps are tried with the text before a call as a part of the reasoning, because gpt-oss writes only one of
them. Conversations with tools have a further form, in which calls and results are text (`tool_calls.rendering`).

Many templates drop a later system message without an error. That counts as a rejection too.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from meshinfer.base.errors import BadInput

Message = dict[str, Any]
"""With its content as a string."""

_SEPARATOR = "\n\n"
_SYSTEM_ROLES = ("system", "developer")
_REASONING_FIELDS = ("reasoning_content", "thinking", "reasoning")


def render_adapted(render: Callable[[list[Message]], str], forms: Sequence[list[Message]]) -> str:
    """What `render` returns for a conversation, or for the first arrangement of it that it accepts.

    Args:
        render: the chat template.
        forms: the conversation. Further forms of it are tried if no arrangement of those before is accepted.

    Raises:
        BadInput: it accepts none. This is its error for the conversation as it is.
    """
    refusal: BadInput | None = None
    incomplete: str | None = None
    for arranged in _arrangements(forms):
        try:
            rendered = render(arranged)
        except BadInput as error:
            refusal = refusal or error
            continue
        if not _drops_later_system(render, arranged):
            return rendered
        incomplete = incomplete or rendered
    if incomplete is not None:
        return incomplete
    assert refusal is not None, "there is at least one arrangement"
    raise refusal


def _drops_later_system(render: Callable[[list[Message]], str], messages: Sequence[Message]) -> bool:
    """Whether the template leaves out a system message after the first message.

    A first one that it drops stays dropped, as in all programs that use the template.
    """
    later = [index for index, message in enumerate(messages) if index and message.get("role") == "system"]
    if not later:
        return False
    probes = {index: f"\U0010f000{index}\U0010f001" for index in later}
    probed = [{**message, "content": probes.get(index, message["content"])} for index, message in enumerate(messages)]
    try:
        rendered = render(probed)
    except BadInput:  # it reads the text
        return False
    return not all(probe in rendered for probe in probes.values())


def for_template(message: Mapping[str, Any], *, knows_developer: bool) -> Message:
    """A message in the format that templates read, with its content as a string.

    Args:
        message: with the role and the fields of OpenAI's API; content may be null or in parts.
        knows_developer: the template has a `developer` role. Others get its messages as `system`.
    """
    out = {key: value for key, value in message.items() if value is not None}
    role = out.get("role")
    if role == "function" or (role == "developer" and not knows_developer):
        out["role"] = "tool" if role == "function" else "system"
    out["content"] = text_of(out.get("content"))
    reasoning = next((out[name] for name in _REASONING_FIELDS if name in out), None)
    if reasoning is not None:  # gpt-oss reads `thinking`
        out = {"thinking": reasoning, **out, "reasoning_content": reasoning}
    return out


def with_json_arguments(message: Mapping[str, Any]) -> Message:
    """`message` with the arguments of its tool calls as JSON text. Most templates get them as objects."""
    out = dict(message)
    if out.get("tool_calls"):
        out["tool_calls"] = [
            {**call, "function": {**function, "arguments": _json(function.get("arguments", {}))}}
            for call in out["tool_calls"]
            if (function := call["function"])
        ]
    return out


def _json(arguments: Any) -> str:
    return arguments if isinstance(arguments, str) else json.dumps(arguments, ensure_ascii=False)


def text_of(content: Any) -> str:
    """The text of a message's content: a string, a list of parts, or null."""
    if isinstance(content, str):
        return content
    if isinstance(content, (list, tuple)):
        return "".join(map(_part_text, content))
    return "" if content is None else str(content)


def _part_text(part: Any) -> str:
    if isinstance(part, Mapping):
        found = part.get("text", part.get("refusal", ""))
        return found if isinstance(found, str) else ""
    return part if isinstance(part, str) else ""


# --- arrangements ---------------------------------------------------------------------------------


def _arrangements(forms: Sequence[list[Message]]) -> Iterator[list[Message]]:
    seen: list[list[Message]] = []
    for start in (start for form in forms for start in (form, _one_text_before_calls(form))):
        for arrange in (list, _system_first, _alternating, system_in_user):
            arranged = arrange(start)
            if arranged not in seen:
                seen.append(arranged)
                yield arranged


def _system_first(messages: list[Message]) -> list[Message]:
    system = [message for message in messages if message.get("role") in _SYSTEM_ROLES]
    others = [message for message in messages if message.get("role") not in _SYSTEM_ROLES]
    return [{**_joined(system), "role": "system"}, *others] if system else others


def _alternating(messages: list[Message]) -> list[Message]:
    out: list[Message] = []
    for message in _system_first(messages):
        role = message.get("role")
        if role == "assistant" and (not out or out[-1].get("role") == "system"):
            out.append({"role": "user", "content": ""})
        previous = out[-1] if out else {}
        if role == "user" and previous.get("role") == "tool":
            out[-1] = {**previous, "content": _joined([previous, message])["content"]}
        elif role in ("user", "assistant") and previous.get("role") == role and "tool_calls" not in previous:
            out[-1] = _joined([previous, message])
        else:
            out.append(message)
    return out


def system_in_user(messages: list[Message]) -> list[Message]:
    """Alternating messages, of which the first begins with the system text."""
    first, *others = _system_first(messages) or [{}]
    if first.get("role") != "system":
        return _alternating(messages)
    return _alternating([{"role": "user", "content": first["content"]}, *others])


def _one_text_before_calls(messages: list[Message]) -> list[Message]:
    out: list[Message] = []
    for message in messages:
        if message.get("tool_calls") and message.get("content") and message.get("thinking"):
            thoughts = _SEPARATOR.join((message["thinking"], message["content"]))
            out.append({**message, "thinking": thoughts, "reasoning_content": thoughts, "content": ""})
        else:
            out.append(message)
    return out


def _joined(messages: Sequence[Message]) -> Message:
    """One message with the fields of the last one and the texts of all."""
    return {**messages[-1], "content": _SEPARATOR.join(filter(None, (message["content"] for message in messages)))}
