"""Asks for tool calls with the official client of each protocol, and describes the responses alike."""

from __future__ import annotations

import json
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import anthropic
import openai

from tests.api.api_server import ASK, MODEL, Server

PROTOCOLS = ("chat", "responses", "custom", "messages")
"""`custom` is Responses with a custom tool."""
NAME = "files__write"
ARGUMENTS = {"input": '  print("é\\n")\n\tend }\n' * 3}
CALL = f"<tool_call>\n{json.dumps({'name': NAME, 'arguments': ARGUMENTS})}\n</tool_call>"
_SCHEMA = {"type": "object", "properties": {"input": {"type": "string"}}}
_ENDS = {
    **dict.fromkeys(("tool_calls", "tool_use", "completed"), "complete"),
    **dict.fromkeys(("length", "max_tokens", "incomplete"), "cut"),
}


@dataclass
class Seen:
    """What a client made of a response."""

    text: str = ""
    calls: list[Any] = field(default_factory=list[Any])
    """The arguments of the calls that the protocol marks as complete."""
    end: str = "failed"
    deltas: list[str] = field(default_factory=list[str], compare=False)
    history: list[Any] = field(default_factory=list[Any], compare=False)
    """The response as the client would send it back, with broken calls."""


async def ask(server: Server, protocol: str, *, stream: bool = True, tokens: int = 900, history: Any = ()) -> Seen:
    messages = [*ASK["messages"], *history, *(ASK["messages"] if history else ())]
    if protocol == "messages":
        seen = await server.anthropic(partial(_messages, messages, stream, tokens))
    elif protocol == "chat":
        seen = await server.openai(partial(_chat, messages, stream, tokens))
    else:
        kind = "custom" if protocol == "custom" else "function"
        seen = await server.openai(partial(_responses, kind, messages, stream, tokens))
    seen.end = _ENDS.get(seen.end, seen.end)
    return seen


def _chat(messages: Any, stream: bool, tokens: int, client: Any) -> Seen:
    tools = [{"type": "function", "function": {"name": NAME, "parameters": _SCHEMA}}]
    seen, fields = Seen(), {"model": MODEL, "messages": messages, "tools": tools, "max_tokens": tokens}
    if stream:
        with client.chat.completions.stream(**fields) as events:
            with suppress(openai.APIError):
                seen.deltas += (each.arguments_delta for each in events if each.type.endswith("arguments.delta"))
            choice = events.current_completion_snapshot.choices[0]
    else:
        choice = client.chat.completions.create(**fields).choices[0]
    for call in choice.message.tool_calls or ():
        assert call.function.name == NAME
        with suppress(ValueError):
            seen.calls.append(json.loads(call.function.arguments or "{}"))
    seen.text, seen.end = choice.message.content or "", choice.finish_reason or "failed"
    seen.history = [choice.message.to_dict()]
    return seen


def _responses(kind: str, messages: Any, stream: bool, tokens: int, client: Any) -> Seen:
    tools = [{"type": "namespace", "name": "files", "tools": [{"type": kind, "name": "write", "parameters": _SCHEMA}]}]
    seen, fields = Seen(), {"model": MODEL, "input": messages, "tools": tools, "max_output_tokens": tokens}
    if stream:
        with client.responses.stream(**fields) as opened:
            events = list(opened)
        for event in events:
            if event.type == "response.output_item.added":
                seen.history.append(event.item.to_dict())
            elif event.type.endswith(("arguments.delta", "input.delta")):
                seen.deltas.append(event.delta)
                seen.history[event.output_index]["input" if kind == "custom" else "arguments"] += event.delta
        response = events[-1].response
        done = [event.item.id for event in events if event.type == "response.output_item.done"]
        assert done == [item.id for item in response.output]
    else:
        response = client.responses.create(**fields)
    for item in response.output:
        if item.type != "message":
            assert (item.namespace, item.name) == ("files", "write")
            seen.calls.append({"input": item.input} if kind == "custom" else json.loads(item.arguments))
    seen.text, seen.end = response.output_text, response.status
    return seen


def _messages(messages: Any, stream: bool, tokens: int, client: Any) -> Seen:
    tools = [{"name": NAME, "input_schema": _SCHEMA}]
    seen, fields = Seen(), {"model": MODEL, "messages": messages, "tools": tools, "max_tokens": tokens}
    blocks: list[Any] = []
    if stream:
        with client.messages.stream(**fields) as events:
            with suppress(anthropic.APIError):
                for event in events:
                    if event.type == "input_json":
                        seen.deltas.append(event.partial_json)
                    elif event.type == "content_block_stop":
                        blocks.append(event.content_block)
            message = events.current_message_snapshot
    else:
        message = client.messages.create(**fields)
        blocks = message.content
    seen.text = "".join(block.text for block in blocks if block.type == "text")
    seen.calls = [block.input for block in blocks if block.type == "tool_use"]
    seen.end, seen.history = message.stop_reason or "failed", [{"role": "assistant", "content": message.content}]
    return seen
