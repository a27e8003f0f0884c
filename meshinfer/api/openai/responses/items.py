"""Converts the input items of OpenAI's Responses to the messages that chat templates expect. Pure.

One response of a model is several items: its reasoning, its text, and each of its tool calls. Templates expect them in one
message, so items of the assistant are joined until something else follows. `images.parts` decides about unsupported
content and items.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from meshinfer.api.errors import BadParameter, UnsupportedParameter
from meshinfer.api.images.parts import Content, UnreadablePart, attachment, is_image_part, joined, misplaced, with_notes
from meshinfer.api.openai.responses.store import unknown_item
from meshinfer.api.openai.responses.tools import shown_name
from meshinfer.api.request_fields import parsed_arguments, template_call, text_field
from meshinfer.api.validation import shown, what_is

Item = Mapping[str, Any]

_TEXTS = ("input_text", "output_text", "text", "summary_text", "reasoning_text")


def items_of(given: Any) -> tuple[Item, ...]:
    """The items of `input`, which is a text or a list.

    Raises:
        BadParameter: it is neither.
    """
    if isinstance(given, str):
        return ({"role": "user", "content": given},)
    if not isinstance(given, list):
        raise BadParameter("input", f"'input' is {shown(given)}", expected="text or a list of items")
    for index, item in enumerate(given):
        if not isinstance(item, Mapping):
            raise BadParameter(f"input.{index}", f"'input.{index}' is {shown(item)}", expected="an item")
    return tuple(given)


def template_messages(
    instructions: str | None, items: Sequence[Item], warnings: list[str] | None = None
) -> tuple[dict[str, Any], ...]:
    """The conversation, beginning with the instructions if there are any. `warnings`: see `with_notes`.

    Raises:
        BadParameter: an item is malformed, or unsupported.
    """
    turns: list[list[dict[str, Any]]] = [[{"role": "system", "content": instructions}]] if instructions else []
    for index, item in enumerate(items):
        message = _message(item, f"input.{index}")
        if turns and _continues(turns[-1][-1], message):
            turns[-1].append(message)
        else:
            turns.append([message])
    return with_notes([*map(_joined, turns)], warnings)


def without_image_data(item: Item) -> Item:
    """The item with only the types of its image parts. They become notes."""
    lists = {name: parts for name in ("content", "output") if isinstance(parts := item.get(name), list)}
    emptied = {"type": "input_image"}
    return {**item, **{name: [emptied if is_image_part(part) else part for part in lists[name]] for name in lists}}


def _continues(last: Item, message: Item) -> bool:
    """Whether both belong to one response, which has reasoning, then text, then calls."""
    only_calls_follow = "tool_calls" in last or (last["content"] and isinstance(last["content"], str))
    return last["role"] == message["role"] == "assistant" and ("tool_calls" in message or not only_calls_follow)


def _joined(messages: Sequence[Item]) -> dict[str, Any]:
    turn = dict(messages[0])
    for name in ("content", "reasoning_content"):
        if texts := [message[name] for message in messages if name in message]:
            turn[name] = joined(texts)
    if calls := [call for message in messages for call in message.get("tool_calls", ())]:
        turn["tool_calls"] = calls
    return turn


def _message(item: Item, path: str) -> dict[str, Any]:
    """The message for one item."""
    match item.get("type") or "message":
        case "message":
            role = item.get("role")
            if role not in ("system", "developer", "user", "assistant"):
                known = "'system', 'developer', 'user' or 'assistant'"
                raise BadParameter(f"{path}.role", what_is(f"{path}.role", role), expected=known)
            content = _content(item.get("content"), f"{path}.content")
            if isinstance(content, str) and (others := misplaced(item, path)):
                content = joined([others, content])
            return {"role": role, "content": content}
        case "item_reference":  # those that the node remembers are replaced by now
            return _assistant(content=(UnreadablePart("an earlier message", unknown_item(item, path)),))
        case "reasoning":
            given = "content" if item.get("content") else "summary"
            thoughts = _content(item.get(given) or "", f"{path}.{given}", separator="\n")
            if not isinstance(thoughts, str):
                raise BadParameter(f"{path}.{given}", f"'{path}.{given}' has an attachment", expected="text")
            return _assistant(reasoning_content=thoughts)
        case "function_call":
            name = shown_name(text_field(item, "name", path), item.get("namespace"))
            return _call(item, path, name, parsed_arguments(text_field(item, "arguments", path) or "{}"))
        case "custom_tool_call":
            name = shown_name(text_field(item, "name", path), item.get("namespace"))
            return _call(item, path, name, {"input": text_field(item, "input", path)})
        case "function_call_output" | "custom_tool_call_output":
            text = _content(item.get("output"), f"{path}.output", separator="\n", in_result=True)
            if item.get("call_id") is None and item.get("name") is not None:
                # A notification from the client, such as a new goal, sent as a result without a call.
                return {
                    "role": "user",
                    "content": joined([f"{shown_name(item['name'], item.get('namespace'))}: ", text]),
                }
            return {"role": "tool", "tool_call_id": text_field(item, "call_id", path), "content": text}
        case kind:
            what = f"'{path}' is of type {shown(kind)}"
            known = "messages, reasoning, function calls and custom tool calls, with their outputs"
            refusal = UnsupportedParameter(f"{path}.type", what, expected=known, do="leave it out")
            return _assistant(content=(UnreadablePart(f"an item of type {shown(kind)}", refusal),))


def _call(item: Item, path: str, name: str, arguments: Any) -> dict[str, Any]:
    return _assistant(tool_calls=[template_call(text_field(item, "call_id", path), name, arguments)])


def _assistant(**fields: Any) -> dict[str, Any]:
    return {"role": "assistant", "content": "", **fields}


def _content(content: Any, path: str, *, separator: str = "", in_result: bool = False) -> Content:
    if isinstance(content, str):
        return content
    if not isinstance(content, list):
        raise BadParameter(path, what_is(path, content), expected="text or a list of parts")
    return joined(_parts(content, path, in_result=in_result), separator)


def _parts(parts: list[Any], path: str, *, in_result: bool) -> Iterator[Content]:
    for index, part in enumerate(parts):
        where = f"{path}.{index}"
        kind = part.get("type") if isinstance(part, Mapping) else None
        if kind in _TEXTS:
            yield text_field(part, "text", where)
        elif kind == "refusal":
            yield text_field(part, "refusal", where)
        elif not isinstance(kind, str):
            raise BadParameter(where, f"'{where}' is {shown(part)}", expected="a part with a type and a text")
        else:
            yield attachment(part, where, in_result=in_result)
