"""Ollama's library for Python."""

from __future__ import annotations

from typing import Any

from kit import HELLO, City, add, failure, serve
from ollama import Client


def answer(url: str, model: str) -> str:
    return Client(url).chat(model, HELLO).message.content or ""


def stream(url: str, model: str) -> list[str]:
    return [text for part in Client(url).chat(model, HELLO, stream=True) if (text := part.message.content)]


def tools(url: str, model: str) -> str:
    first = Client(url).chat(model, HELLO, tools=[add]).message
    return Client(url).chat(model, [*HELLO, first, *_results(first.tool_calls)], tools=[add]).message.content or ""


def streamed_tools(url: str, model: str) -> str:
    parts = list(Client(url).chat(model, HELLO, tools=[add], stream=True))
    calls = [call for part in parts for call in part.message.tool_calls or ()]
    messages = [*HELLO, {"role": "assistant", "tool_calls": calls}, *_results(calls)]
    return "".join(part.message.content or "" for part in Client(url).chat(model, messages, tools=[add], stream=True))


def _results(calls: Any) -> list[dict[str, str]]:
    return [
        {"role": "tool", "tool_name": call.function.name, "content": str(add(**call.function.arguments))}
        for call in calls
    ]


def structured(url: str, model: str) -> Any:
    content = Client(url).chat(model, HELLO, format=City.model_json_schema()).message.content
    return City.model_validate_json(content or "").model_dump()


def reasoning(url: str, model: str) -> list[str | None]:
    message = Client(url).chat(model, HELLO, think=True).message
    return [message.thinking, message.content]


def error(url: str, _: str) -> str:
    return failure(lambda: answer(url, "nobody/none"))


def broken_stream(url: str, model: str) -> str:
    return failure(lambda: stream(url, model))


def cancel(url: str, model: str) -> str:
    parts: Any = Client(url).chat(model, HELLO, stream=True)
    first = next(text for part in parts if (text := part.message.content))
    parts.close()
    return first


serve(globals())
