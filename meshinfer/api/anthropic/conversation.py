"""Converts the system prompt and the messages of Anthropic's API to the form that chat templates expect. Pure.

One Anthropic message can become several: a user message with tool results yields one message per result, and one for
its text. `images.parts` decides whether an unsupported block is rejected or replaced with a note.
"""

from __future__ import annotations

import base64
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from meshinfer.api.anthropic.tools import DeclaredTools
from meshinfer.api.errors import BadParameter, UnsupportedParameter
from meshinfer.api.http.validation import shown, what_is
from meshinfer.api.images.parts import Content, attachment, document_part, joined, misplaced, unsupported, with_notes
from meshinfer.api.parameters.request_fields import template_call, text_field
from meshinfer.api.prompting.billing_line import has_billing_line, without_billing_line
from meshinfer.api.prompting.changes import ConversationChanges
from meshinfer.base.long_text import join_in_steps

Block = Mapping[str, Any]
_Blocks = list[tuple[str, Block]]

SIGNATURE = "meshinfer"
"""Placeholder for Anthropic's signature of thinking blocks. Some clients drop blocks without a signature."""


def template_messages(
    system: Any,
    messages: Sequence[Mapping[str, Any]],
    tools: DeclaredTools,
    changes: ConversationChanges,
    reasoning: Sequence[Mapping[str, Any]],
    warnings: list[str],
) -> tuple[dict[str, Any], ...]:
    """Convert the system prompt and the messages to chat template messages, and report their `changes`.

    `reasoning` has the template arguments that apply from each message on. Warnings about content that the model does
    not get are appended to `warnings` (see `with_notes`).

    Raises:
        BadParameter: a part is malformed, or unsupported.
    """
    out: list[dict[str, Any]] = []

    def add(converted: Sequence[dict[str, Any]], blocks: _Blocks) -> None:
        out.extend(map(changes.turn, converted))
        for path, block in _tool_changes(blocks):
            tools.apply(block, path)
        out.extend(changes.messages())

    if text := system_text(system):
        out.append({"role": "system", "content": text})
    last_user = max((index for index, message in enumerate(messages) if message.get("role") == "user"), default=-1)
    for index, message in enumerate(messages):
        path, role = f"messages.{index}", message.get("role")
        changes.reasoning = reasoning[index]
        add([], [])
        if role == "system" and message.get("content") is None and message.get("output_config"):
            continue
        content = list(blocks_of(message.get("content"), f"{path}.content"))
        if role == "user":
            converted = _user(content)
            if isinstance(converted[-1]["content"], str) and (others := misplaced(message, path)):
                converted[-1]["content"] = joined([others, converted[-1]["content"]])
            add(converted, content)
        elif role == "assistant":
            _add_assistant(content, add)
        elif role != "system":
            raise BadParameter(f"{path}.role", what_is(f"{path}.role", role), expected="'user' or 'assistant'")
        else:
            is_cleared = message.get("clear_at") == "next_user_message" and index < last_user
            texts = [_text(block, where) for where, block in content if not (is_cleared or _changes_tools(block))]
            text = join_in_steps(texts, "\n\n")
            add([{"role": "system", "content": text}] if text else [], content)
    return with_notes(out, warnings)


def system_text(system: Any) -> str:
    """Return the text of the system prompt, which is given as a string or as a list of blocks."""
    texts = [without_billing_line(_text(block, path)) for path, block in blocks_of(system or "", "system")]
    return join_in_steps([*filter(None, texts)], "\n\n")


def is_from_claude_code(system: Any) -> bool:
    """Whether this is a system prompt of Claude Code."""
    return any(has_billing_line(_text(block, path)) for path, block in blocks_of(system or "", "system"))


def blocks_of(content: Any, path: str) -> Iterator[tuple[str, Block]]:
    """The blocks of a content field, each with its path. A string is shorthand for one block."""
    if isinstance(content, str):
        if content:
            yield path, {"type": "text", "text": content}
        return
    if not isinstance(content, list):
        raise BadParameter(path, what_is(path, content), expected="text or a list of blocks")
    for index, block in enumerate(content):
        if not isinstance(block, Mapping):
            raise BadParameter(f"{path}.{index}", f"'{path}.{index}' is {shown(block)}", expected="a block")
        yield f"{path}.{index}", block


# --- roles ----------------------------------------------------------------------------------------


def _user(content: _Blocks) -> list[dict[str, Any]]:
    """Split a user message into one message per tool result, and user messages for the content around them."""
    out: list[dict[str, Any]] = []
    texts: list[Content] = []
    for path, block in content:
        if block.get("type") != "tool_result":
            texts.append(_content(block, path))
            continue
        if texts:
            out.append({"role": "user", "content": joined(texts, "\n")})
            texts = []
        call_id = text_field(block, "tool_use_id", path)
        out.append({"role": "tool", "tool_call_id": call_id, "content": _result(block, path)})
    if texts or not out:
        out.append({"role": "user", "content": joined(texts, "\n")})
    return out


def _result(block: Block, path: str) -> Content:
    parts = blocks_of(block.get("content") or "", f"{path}.content")
    content = joined([_content(part, where, in_result=True) for where, part in parts], "\n")
    return joined(["Error: ", content]) if block.get("is_error") else content


def _add_assistant(content: _Blocks, add: Callable[[Sequence[dict[str, Any]], _Blocks], None]) -> None:
    """Split an assistant message at each result of a tool search that Anthropic ran, as if the client had run it."""
    start = 0
    for index, (path, block) in enumerate(content):
        if block.get("type") == "tool_search_tool_result":
            found = joined([_content(each, where) for where, each in _tool_changes([(path, block)])], "\n")
            result = {"role": "tool", "tool_call_id": text_field(block, "tool_use_id", path)}
            call = [_assistant(content[start:index])] if start < index else []
            add([*call, {**result, "content": found or "No tools were found."}], [(path, block)])
            start = index + 1
    if start < len(content) or not content:
        add([_assistant(content[start:])], content[start:])


def _assistant(content: _Blocks) -> dict[str, Any]:
    texts: list[Content] = []
    thoughts: list[str] = []
    calls: list[dict[str, Any]] = []
    for path, block in content:
        match block.get("type"):
            case "thinking":
                thoughts.append(text_field(block, "thinking", path) or hidden_thoughts(block.get("signature")))
            case "redacted_thinking":
                pass  # only Anthropic can read redacted reasoning
            case kind if kind == "tool_use" or _is_tool_search(block):
                name = text_field(block, "name", path)
                calls.append(template_call(text_field(block, "id", path), name, block.get("input") or {}))
            case _:
                texts.append(_content(block, path))
    out: dict[str, Any] = {"role": "assistant", "content": joined(texts)}
    if any(thoughts):
        out["reasoning_content"] = join_in_steps(thoughts, "\n")
    return {**out, "tool_calls": calls} if calls else out


# --- blocks ---------------------------------------------------------------------------------------


def _given(block: Block, path: str, *names: str) -> list[str]:
    """The block's text fields with these names, without missing and empty ones."""
    return [text_field(block, name, path) for name in names if block.get(name)]


def _text(block: Block, path: str) -> str:
    """Return the text of a block in a system message. Raises an error for any other content."""
    content = _content(block, path)
    if not isinstance(content, str):
        with_notes([{"role": "system", "content": content}])  # called only to raise the error for an unsupported part
        raise UnsupportedParameter(
            path, f"'{path}' has an image or a file", expected="text", do="move it to a user message"
        )
    return content


def _content(block: Block, path: str, *, in_result: bool = False) -> Content:
    """Convert a block to the content that the model receives."""
    match block.get("type"):
        case "text":
            return text_field(block, "text", path)
        case "document":
            source = block.get("source")
            kind = source.get("type") if isinstance(source, Mapping) else None
            if isinstance(source, Mapping) and kind in ("text", "content"):
                inner = blocks_of(source.get("data" if kind == "text" else "content"), f"{path}.source")
                texts = (_content(part, where, in_result=in_result) for where, part in inner)
                return joined([*_given(block, path, "title", "context"), *filter(None, texts)], "\n")
            return joined([*_given(block, path, "context"), document_part(block, path, in_result=in_result)], "\n")
        case "search_result":
            inner = blocks_of(block.get("content"), f"{path}.content")
            texts = (_content(part, where, in_result=in_result) for where, part in inner)
            return joined([*_given(block, path, "title", "source"), *filter(None, texts)], "\n")
        case "tool_reference":
            return f"The tool {text_field(block, 'tool_name', path)} can be called now."
        case "image":
            return attachment(block, path, in_result=in_result)
        case str(kind):
            what = f"a block of type {shown(kind)}"
        case _:
            raise BadParameter(f"{path}.type", f"'{path}' has no type", expected="a block with a type, such as 'text'")
    return unsupported(what, path)


def _changes_tools(block: Block) -> bool:
    return block.get("type") in ("tool_addition", "tool_removal")


def _is_tool_search(block: Block) -> bool:
    return block.get("type") == "server_tool_use" and str(block.get("name")).startswith("tool_search")


def _tool_changes(content: _Blocks) -> Iterator[tuple[str, Block]]:
    """Yield the blocks that make a tool available to the model or remove it, with their paths."""
    for path, block in content:
        inner, where = block.get("content"), f"{path}.content"
        if block.get("type") == "tool_search_tool_result" and isinstance(inner, Mapping):
            inner, where = inner.get("tool_references"), f"{where}.tool_references"
        if _changes_tools(block):
            yield path, block
        elif block.get("type") in ("tool_result", "tool_search_tool_result") and isinstance(inner, list):
            yield from (each for each in blocks_of(inner, where) if each[1].get("type") == "tool_reference")


# --- omitted reasoning ------------------------------------------------------------------------------


def signature_with(thoughts: str) -> str:
    """Encode the reasoning in a thinking block's signature, for clients that do not want it displayed.

    The client returns the signature in its next request, so the reasoning can be restored to the prompt.
    """
    return f"{SIGNATURE}.{base64.b64encode(thoughts.encode()).decode()}"


def hidden_thoughts(signature: Any) -> str:
    """The reasoning in a signature from `signature_with`. Empty for other signatures."""
    name, _, data = signature.partition(".") if isinstance(signature, str) else ("", "", "")
    if name != SIGNATURE:
        return ""
    try:
        return base64.b64decode(data, validate=True).decode()
    except ValueError:
        return ""
