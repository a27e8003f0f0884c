"""Anthropic's library for Python."""

from __future__ import annotations

from typing import Any

from anthropic import Anthropic
from kit import ADD, HELLO, City, add, failure, serve

TOOLS: Any = [{"name": "add", "description": ADD["description"], "input_schema": ADD["parameters"]}]


def _messages(url: str) -> Any:
    return Anthropic(base_url=url, api_key="none").messages


def answer(url: str, model: str) -> str:
    return _messages(url).create(model=model, max_tokens=100, messages=HELLO).content[0].text


def stream(url: str, model: str) -> list[str]:
    with _messages(url).stream(model=model, max_tokens=100, messages=HELLO) as events:
        return list(events.text_stream)


def tools(url: str, model: str) -> str:
    first = _messages(url).create(model=model, max_tokens=100, messages=HELLO, tools=TOOLS)
    return _messages(url).create(model=model, max_tokens=100, messages=_continued(first), tools=TOOLS).content[0].text


def streamed_tools(url: str, model: str) -> str:
    with _messages(url).stream(model=model, max_tokens=100, messages=HELLO, tools=TOOLS) as events:
        first = events.get_final_message()
    with _messages(url).stream(model=model, max_tokens=100, messages=_continued(first), tools=TOOLS) as events:
        return events.get_final_text()


def _continued(message: Any) -> list[dict[str, Any]]:
    results = [
        {"type": "tool_result", "tool_use_id": block.id, "content": str(add(**block.input))}
        for block in message.content
        if block.type == "tool_use"
    ]
    return [*HELLO, {"role": "assistant", "content": message.content}, {"role": "user", "content": results}]


def structured(url: str, model: str) -> Any:
    message = _messages(url).parse(model=model, max_tokens=100, messages=HELLO, output_format=City)
    return message.parsed_output.model_dump()


def reasoning(url: str, model: str) -> list[str]:
    thinking = {"type": "enabled", "budget_tokens": 1024}
    thoughts, text = _messages(url).create(model=model, max_tokens=2000, messages=HELLO, thinking=thinking).content
    return [thoughts.thinking, text.text]


def error(url: str, _: str) -> str:
    return failure(lambda: answer(url, "nobody/none"))


def broken_stream(url: str, model: str) -> str:
    return failure(lambda: stream(url, model))


def cancel(url: str, model: str) -> str:
    with _messages(url).stream(model=model, max_tokens=100, messages=HELLO) as events:
        return next(iter(events.text_stream))


serve(globals())
