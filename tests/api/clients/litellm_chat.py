"""LiteLLM with its provider `openai`."""

from __future__ import annotations

import json
from typing import Any

import litellm
from kit import ADD, HELLO, City, add, failure, serve

TOOLS: Any = [{"type": "function", "function": ADD}]


def _ask(url: str, model: str, messages: Any = HELLO, **options: Any) -> Any:
    return litellm.completion(f"openai/{model}", messages, api_base=f"{url}/v1", api_key="none", **options)


def _text(chunk: Any) -> str:
    return chunk.choices[0].delta.content or ""


def answer(url: str, model: str) -> str:
    return _ask(url, model).choices[0].message.content


def stream(url: str, model: str) -> list[str]:
    return [text for chunk in _ask(url, model, stream=True) if (text := _text(chunk))]


def tools(url: str, model: str) -> str:
    first = _ask(url, model, tools=TOOLS).choices[0].message
    return _ask(url, model, [*HELLO, first, *_results(first)], tools=TOOLS).choices[0].message.content


def streamed_tools(url: str, model: str) -> str:
    chunks = list(_ask(url, model, tools=TOOLS, stream=True))
    first = litellm.stream_chunk_builder(chunks, messages=HELLO).choices[0].message
    return "".join(map(_text, _ask(url, model, [*HELLO, first, *_results(first)], tools=TOOLS, stream=True)))


def _results(message: Any) -> list[dict[str, str]]:
    return [
        {"role": "tool", "tool_call_id": call.id, "content": str(add(**json.loads(call.function.arguments)))}
        for call in message.tool_calls
    ]


def structured(url: str, model: str) -> Any:
    content = _ask(url, model, response_format=City).choices[0].message.content
    return City.model_validate_json(content).model_dump()


def reasoning(url: str, model: str) -> list[str]:
    message = _ask(url, model).choices[0].message
    return [message.reasoning_content, message.content]


def error(url: str, _: str) -> str:
    return failure(lambda: answer(url, "nobody/none"))


def broken_stream(url: str, model: str) -> str:
    return failure(lambda: stream(url, model))


def cancel(url: str, model: str) -> str:
    chunks = _ask(url, model, stream=True)
    first = next(text for chunk in chunks if (text := _text(chunk)))
    chunks.completion_stream.close()
    return first


serve(globals())
