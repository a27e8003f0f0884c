"""Converts the input items of OpenAI's Responses to the messages that chat templates expect. Pure.

One response of a model is several items: its reasoning, its text, and each of its tool calls. Chat templates expect a
single message, so consecutive assistant items are merged. `images.parts` rejects or replaces unsupported content.

| item                                                  | what the model sees                                   |
|-------------------------------------------------------|-------------------------------------------------------|
| messages, also between agents; reasoning              | the same                                              |
| calls and outputs of tools that the client runs       | calls of functions, and their results                 |
| records of tools that OpenAI ran                      | their fields, as text of the assistant                |
| `additional_tools`, `configuration_update`            | the changed tools and effort, at that place           |
| `compaction_trigger`, `compaction`                    | a request for a summary, and that summary             |
| what only OpenAI can decrypt; generated images        | a note, and the client gets a warning                 |
| `reasoning_deadline`                                  | nothing: no model here supports such a deadline.      |

Other types are refused.
"""

from __future__ import annotations

import base64
import json
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any

from meshinfer.api.errors import BadParameter, UnsupportedParameter
from meshinfer.api.http.validation import shown, what_is
from meshinfer.api.images.parts import (
    Content,
    attachment,
    document_part,
    is_file_part,
    is_image_part,
    joined,
    left_out,
    misplaced,
    with_notes,
)
from meshinfer.api.openai.responses.tools import InputTools, found_names, shown_name
from meshinfer.api.parameters.request_fields import parsed_arguments, template_call, text_field
from meshinfer.api.prompting.billing_line import with_ended_line
from meshinfer.api.prompting.changes import ConversationChanges

Item = Mapping[str, Any]

_TEXTS = ("input_text", "output_text", "text", "summary_text", "reasoning_text")
_WITHOUT_MESSAGE = ("additional_tools", "configuration_update", "reasoning_deadline")
_CALLS = (
    *("tool_search_call", "local_shell_call", "shell_call", "apply_patch_call", "computer_call"),
    *("clock_call", "multi_agent_call", "program"),
)
_OUTPUTS = tuple(f"{kind}_output" for kind in _CALLS)
_RECORDS = (
    *("web_search_call", "file_search_call", "code_interpreter_call"),
    *("mcp_call", "mcp_list_tools", "mcp_approval_request", "mcp_approval_response"),
)
_BOOKKEEPING = (
    *("type", "id", "call_id", "caller", "agent", "execution", "fingerprint", "container_id"),
    *("metadata", "internal_chat_message_metadata_passthrough"),
)

_OPENAI_CIPHERTEXT = "gAAAA"
"""The prefix of a Fernet token, which identifies content that OpenAI has encrypted."""
_OWN_SUMMARY = "meshinfer."
_SUMMARY_REQUEST = (
    "Summarise this conversation, so that the work can continue from the summary alone. Include the task, the user's "
    "constraints, what is done, what remains, and the names and data that are still needed. Write only the summary."
)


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
    instructions: str | None,
    items: Sequence[Item],
    tools: InputTools,
    changes: ConversationChanges,
    reasoning: Sequence[Mapping[str, Any]],
    warnings: list[str],
) -> tuple[dict[str, Any], ...]:
    """Convert the instructions and the items to chat template messages, and report their `changes`.

    `reasoning` has the template arguments that apply from each item on. Warnings about content that the model does not
    get are appended to `warnings` (see `with_notes`).

    Raises:
        BadParameter: an item is malformed, or unsupported.
    """
    turns: list[list[dict[str, Any]]] = [[{"role": "system", "content": instructions}]] if instructions else []
    for index, item in enumerate(items):
        if message := _message(item, f"input.{index}", warnings):
            message = changes.turn(message)
            if turns and _continues(turns[-1][-1], message):
                turns[-1].append(message)
            else:
                turns.append([message])
        tools.apply(item, f"input.{index}")
        changes.reasoning = reasoning[index]
        turns += ([each] for each in changes.messages())
    return with_notes([*map(_joined, turns)], warnings)


def without_image_data(item: Item) -> Item:
    """Return the item without the data of its images and documents. The emptied parts later become placeholder texts."""
    lists = {name: parts for name in ("content", "output") if isinstance(parts := item.get(name), list)}
    emptied = {"type": "input_image"}
    if item.get("type") == "computer_call_output":
        return {**item, "output": emptied}

    def without_data(part: Any) -> Any:
        return emptied if is_image_part(part) else {"type": "input_file"} if is_file_part(part) else part

    return {**item, **{name: [*map(without_data, parts)] for name, parts in lists.items()}}


def packed_summary(summary: str) -> str:
    """Encode a summary as the `encrypted_content` of a `compaction` item.

    Nodes do not store summaries, so the field contains the summary itself, in base64.
    """
    return _OWN_SUMMARY + base64.b64encode(summary.encode()).decode()


def _continues(last: Item, message: Item) -> bool:
    """Whether `message` continues the assistant turn of `last`. A turn has reasoning, then text, then tool calls."""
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


def _message(item: Item, path: str, warnings: list[str]) -> dict[str, Any] | None:
    """Convert one input item to a chat message. Returns None for an item that only changes settings or tools."""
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
        case "agent_message":
            return _from_agent(item, path, warnings)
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
        case _:
            return _built_in_message(item, path, warnings)


def _built_in_message(item: Item, path: str, warnings: list[str]) -> dict[str, Any] | None:
    """Convert an item of one of OpenAI's built-in tools or features, such as compaction, to a chat message."""
    kind = item["type"]
    call_id = str(item.get("id" if kind == "local_shell_call_output" else "call_id") or "")
    match kind:
        case "current_time_reminder":
            return {"role": "system", "content": f"The time is {text_field(item, 'current_time', path)}."}
        case "compaction_trigger":
            return {"role": "user", "content": _SUMMARY_REQUEST}
        case "compaction" | "compaction_summary" | "context_compaction":
            return {"role": "user", "content": _summary(item, path, warnings)}
        case "image_generation_call":
            warnings.append(left_out(f"{path}.result", "no model reads the image of an 'image_generation_call'"))
            return _assistant(content=f"[{kind}: {_json(_fields(item, 'result'))}]")
        case "tool_search_output":
            names = ", ".join(found_names(item, path))
            text = f"These tools can be called now: {names}" if names else "No tools were found."
            return {"role": "tool", "tool_call_id": call_id, "content": text}
        case _ if kind in _CALLS:
            return _assistant(tool_calls=[template_call(call_id, kind.removesuffix("_call"), _arguments(item))])
        case _ if kind in _OUTPUTS:
            return {"role": "tool", "tool_call_id": call_id, "content": _output(item, path)}
        case _ if kind in _RECORDS:
            return _assistant(content=f"[{kind}: {_json(_fields(item))}]")
        case _ if kind in _WITHOUT_MESSAGE:
            return None
        case _:
            what = f"'{path}' is of type {shown(kind)}, which is not supported"
            raise UnsupportedParameter(f"{path}.type", what, do="leave it out, or send its content as a message")


def _from_agent(item: Item, path: str, warnings: list[str]) -> dict[str, Any]:
    content = item.get("content")
    if isinstance(content, list) and any(map(_is_ciphertext, content)):
        note = {"type": "text", "text": _encrypted("a message", path, warnings)}
        content = [note if _is_ciphertext(part) else part for part in content]
    sender = f"Message from {text_field(item, 'author', path)}:\n"
    return {"role": "user", "content": joined([sender, _content(content, f"{path}.content")])}


def _is_ciphertext(part: Any) -> bool:
    return isinstance(part, Mapping) and str(part.get("encrypted_content")).startswith(_OPENAI_CIPHERTEXT)


def _encrypted(kind: str, path: str, warnings: list[str]) -> str:
    """Add a warning, and return a placeholder text for content that only OpenAI can decrypt.

    This is never an error, because Codex resumes conversations that began with OpenAI.
    """
    warnings.append(left_out(path, f"it has {kind} that only OpenAI can decrypt"))
    return f"[{kind}, which you cannot read]"


def _summary(item: Item, path: str, warnings: list[str]) -> str:
    packed = str(item.get("encrypted_content"))
    if packed.startswith(_OWN_SUMMARY):
        with suppress(ValueError):
            summary = base64.b64decode(packed.removeprefix(_OWN_SUMMARY), validate=True).decode()
            return f"This summary replaces the earlier conversation:\n\n{summary}"
    return _encrypted("a compaction of earlier turns", path, warnings)


def _fields(item: Item, *without: str) -> dict[str, Any]:
    """Return the item's fields to show to the model, without ids, other bookkeeping and empty values."""
    fields = {name: value for name, value in item.items() if name not in (*_BOOKKEEPING, *without)}
    return {name: value for name, value in fields.items() if value not in (None, [], "completed")}


def _arguments(item: Item) -> Any:
    fields = _fields(item, "status")
    if item["type"] == "local_shell_call" and isinstance(action := fields.get("action"), Mapping):
        # Unwrap `action` and drop its `type` and empty fields, to recover the arguments that the model generated.
        return {name: value for name, value in action.items() if value and name != "type"}
    return fields.get("arguments", {}) if item["type"] == "tool_search_call" else fields


def _output(item: Item, path: str) -> Content:
    fields = _fields(item)
    output = fields.get("output")
    if item["type"] == "computer_call_output" and isinstance(output, Mapping):
        return attachment({**output, "type": "input_image"}, f"{path}.output", in_result=True)
    return output if isinstance(output, str) and len(fields) == 1 else _json(fields or {"status": "completed"})


def _json(value: Any) -> str:
    return json.dumps(value, ensure_ascii=False)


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
            yield with_ended_line(text_field(part, "text", where))
        elif kind == "encrypted_content" and not _is_ciphertext(part):
            # Codex passes a sub-agent's task as plain text in an `encrypted_content` part.
            yield text_field(part, "encrypted_content", where)
        elif kind == "refusal":
            yield text_field(part, "refusal", where)
        elif not isinstance(kind, str):
            raise BadParameter(where, f"'{where}' is {shown(part)}", expected="a part with a type and a text")
        elif is_file_part(part):
            yield document_part(part, where, in_result=in_result)
        else:
            yield attachment(part, where, in_result=in_result)
