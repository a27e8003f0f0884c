"""Adapts a conversation to what a chat template can render. Pure.

A conversation is first rendered unchanged. Templates reject what their model was not trained on, although agents and
chat programs send it: a system message in mid-conversation, two user messages in a row, an assistant message first,
tool calls. After a rejection, the messages are rearranged into a form that the template accepts, with the smallest
change that works:

| step            | change                                                                                    |
|-----------------|-------------------------------------------------------------------------------------------|
| `system_first`  | leading system messages are joined; later ones become text where they stand, so that the  |
|                 | prompt before them stays in the prefix cache                                              |
| `alternating`   | also, messages of one role in a row are joined, a user begins, and what a user adds to a  |
|                 | function's result becomes a part of it                                                    |
| `system_in_user`| also, the system text begins the first user message                                       |

If these steps fail, they are repeated with the text before each tool call moved into the reasoning, because gpt-oss's
template cannot render both. Conversations with tools have a further form, in which calls and results are text
(`tool_calls.rendering`).

Many templates drop a message or a call without an error, or move a later system message to the start. That counts as a
rejection too. If every arrangement loses something, the one that loses least is used.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import takewhile
from typing import Any

from meshinfer.base.errors import BadInput

Message = dict[str, Any]
"""A chat message whose `content` is a string."""

_SEPARATOR = "\n\n"
_SYSTEM_ROLES = ("system", "developer")
_PROBE_WORD = re.compile(r"probe\d+x\d*x")
_REASONING_FIELDS = ("reasoning_content", "thinking", "reasoning")


def render_adapted(render: Callable[[list[Message]], str], forms: Sequence[list[Message]]) -> str:
    """Render a conversation, rearranging it if the template rejects it or drops parts of it.

    Args:
        render: the chat template.
        forms: versions of the conversation, in order of preference. Each is tried in every arrangement.

    Raises:
        BadInput: the template rejects every arrangement. The error is that for the original conversation.
    """
    refusal: BadInput | None = None
    best: tuple[int, str] | None = None
    for arranged in _arrangements(forms):
        try:
            rendered = render(arranged)
        except BadInput as error:
            refusal = refusal or error
            continue
        if not (loss := _loss(render, arranged)):
            return rendered
        if best is None or loss < best[0]:
            best = loss, rendered
    if best is not None:
        return best[1]
    assert refusal is not None, "there is at least one arrangement"
    raise refusal


def _loss(render: Callable[[list[Message]], str], messages: Sequence[Message]) -> int:
    """The number of characters that the template leaves out, plus one if it moves a system message.

    Templates trim and escape texts, so this renders a copy with a unique placeholder for each text and call, and
    searches for the placeholders. For 400 messages, that takes 10 to 60 ms with most templates.
    """
    if len(messages) < 2:
        return 0
    originals: dict[str, Any] = {}
    probed = [_probed(message, index, originals) for index, message in enumerate(messages)]
    try:
        places = {word[0]: word.start() for word in _PROBE_WORD.finditer(render(probed))}
    except BadInput:  # The template inspects the texts and rejects the placeholders, so assume no loss.
        return 0
    return _moves_system(probed, places) + sum(len(str(originals[word])) for word in originals.keys() - places.keys())


def _moves_system(probed: Sequence[Message], places: Mapping[str, int]) -> bool:
    """Whether the template reorders a system message and a turn, which defeats the prefix cache.

    Mistral Nemo moves the first system message to the last question. That is accepted in chats without tool calls.
    """
    if probed[0].get("role") in _SYSTEM_ROLES and not any(message.get("tool_calls") for message in probed):
        probed = probed[1:]
    shown = [message for message in probed if message["content"] in places]
    is_system = [(places[message["content"]], message.get("role") in _SYSTEM_ROLES) for message in shown]
    return [each for _, each in is_system] != [each for _, each in sorted(is_system)]


def _probed(message: Message, index: int, originals: dict[str, Any]) -> Message:
    """A copy of `message` with placeholders for its text and call arguments, which are saved in `originals`."""
    out = dict(message)
    if message["content"]:
        out["content"] = f"probe{index}xx"
        originals[out["content"]] = message["content"]
    if calls := message.get("tool_calls"):
        out["tool_calls"] = []
        for number, call in enumerate(calls):
            word, function = f"probe{index}x{number}x", call.get("function", call)
            originals[word] = function
            arguments = as_text({"probe": word}) if isinstance(function.get("arguments"), str) else {"probe": word}
            out["tool_calls"].append({**call, "function": {**function, "arguments": arguments}})
    return out


def for_template(message: Mapping[str, Any], *, knows_developer: bool) -> Message:
    """A message in the format that templates read, with its content as a string.

    Args:
        message: with the role and the fields of OpenAI's API; content may be null or in parts.
        knows_developer: the template has a `developer` role. If False, developer messages become `system` messages.
    """
    out = {key: value for key, value in message.items() if value is not None}
    role = out.get("role")
    if role == "function" or (role == "developer" and not knows_developer):
        out["role"] = "tool" if role == "function" else "system"
    out["content"] = text_of(out.get("content"))
    reasoning = next((out[name] for name in _REASONING_FIELDS if name in out), None)
    # Provide the reasoning under both field names, because gpt-oss's template reads `thinking`.
    if reasoning is not None:
        out = {"thinking": reasoning, **out, "reasoning_content": reasoning}
    return out


def with_json_arguments(message: Mapping[str, Any]) -> Message:
    """`message` with the arguments of its tool calls as JSON text. Most templates get them as objects."""
    out = dict(message)
    if out.get("tool_calls"):
        out["tool_calls"] = [
            {**call, "function": {**function, "arguments": as_text(function.get("arguments", {}))}}
            for call in out["tool_calls"]
            if (function := call["function"])
        ]
    return out


def as_text(value: Any) -> str:
    """A text as it is, and any other JSON value as JSON."""
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)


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
    system = list(takewhile(lambda message: message.get("role") in _SYSTEM_ROLES, messages))
    others: list[Message] = []
    for message in messages[len(system) :]:
        if message.get("role") not in _SYSTEM_ROLES:
            others.append(message)
        elif others[-1].get("role") in ("user", "tool"):  # a new user turn would make templates drop earlier reasoning
            others[-1] = {**others[-1], "content": _joined([others[-1], message])["content"]}
        else:
            others.append({"role": "user", "content": message["content"]})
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
    """Move the system prompt into the first user message, and make the roles alternate."""
    first, *others = _system_first(messages) or [{}]
    if first.get("role") != "system":
        return _alternating(messages)
    return _alternating([{"role": "user", "content": first["content"]}, *others])


def _one_text_before_calls(messages: list[Message]) -> list[Message]:
    return [with_text_as_reasoning(message) if message.get("thinking") else message for message in messages]


def with_text_as_reasoning(message: Message) -> Message:
    """Move the text beside a message's tool calls to the end of its reasoning (Command R7B's `tool_plan`)."""
    if not (message.get("tool_calls") and message.get("content")):
        return message
    thoughts = _SEPARATOR.join(filter(None, (message.get("thinking"), message["content"])))
    return {**message, **dict.fromkeys((*_REASONING_FIELDS, "tool_plan"), thoughts), "content": ""}


def _joined(messages: Sequence[Message]) -> Message:
    """Merge `messages` into one: join their texts, and take all other fields from the last message."""
    return {**messages[-1], "content": _SEPARATOR.join(filter(None, (message["content"] for message in messages)))}
