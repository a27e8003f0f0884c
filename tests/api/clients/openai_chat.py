"""OpenAI's library for Python, chat completions."""

from __future__ import annotations

import json
from typing import Any

from kit import ADD, HELLO, City, add, failure, serve
from openai import OpenAI

TOOLS: Any = [{"type": "function", "function": ADD}]


def _chat(url: str) -> Any:
    return OpenAI(base_url=f"{url}/v1", api_key="none").chat.completions


def _text(chunk: Any) -> str:
    return chunk.choices[0].delta.content or "" if chunk.choices else ""


def answer(url: str, model: str) -> str:
    return _chat(url).create(model=model, messages=HELLO).choices[0].message.content


def stream(url: str, model: str) -> list[str]:
    return [text for chunk in _chat(url).create(model=model, messages=HELLO, stream=True) if (text := _text(chunk))]


def tools(url: str, model: str) -> str:
    first = _chat(url).create(model=model, messages=HELLO, tools=TOOLS).choices[0].message
    return (
        _chat(url)
        .create(model=model, messages=[*HELLO, first, *_results(first)], tools=TOOLS)
        .choices[0]
        .message.content
    )


def streamed_tools(url: str, model: str) -> str:
    with _chat(url).stream(model=model, messages=HELLO, tools=TOOLS) as events:
        first = events.get_final_completion().choices[0].message
    with _chat(url).stream(model=model, messages=[*HELLO, first, *_results(first)], tools=TOOLS) as events:
        return events.get_final_completion().choices[0].message.content


def _results(message: Any) -> list[dict[str, str]]:
    return [
        {"role": "tool", "tool_call_id": call.id, "content": str(add(**json.loads(call.function.arguments)))}
        for call in message.tool_calls
    ]


def structured(url: str, model: str) -> Any:
    return _chat(url).parse(model=model, messages=HELLO, response_format=City).choices[0].message.parsed.model_dump()


def reasoning(url: str, model: str) -> list[str]:
    message = _chat(url).create(model=model, messages=HELLO).choices[0].message
    return [message.reasoning_content, message.content]


def error(url: str, _: str) -> str:
    return failure(lambda: answer(url, "nobody/none"))


def broken_stream(url: str, model: str) -> str:
    return failure(lambda: stream(url, model))


def cancel(url: str, model: str) -> str:
    with _chat(url).create(model=model, messages=HELLO, stream=True) as chunks:
        return next(text for chunk in chunks if (text := _text(chunk)))


serve(globals())
