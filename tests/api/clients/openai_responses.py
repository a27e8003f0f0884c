"""OpenAI's library for Python, Responses."""

from __future__ import annotations

import json
from typing import Any

from kit import ADD, QUESTION, City, add, failure, serve
from openai import OpenAI

TOOLS: Any = [{"type": "function", "strict": False, **ADD}]


def _responses(url: str) -> Any:
    return OpenAI(base_url=f"{url}/v1", api_key="none").responses


def answer(url: str, model: str) -> str:
    return _responses(url).create(model=model, input=QUESTION).output_text


def stream(url: str, model: str) -> list[str]:
    events = _responses(url).create(model=model, input=QUESTION, stream=True)
    return [event.delta for event in events if event.type == "response.output_text.delta"]


def tools(url: str, model: str) -> str:
    first = _responses(url).create(model=model, input=QUESTION, tools=TOOLS)
    return _responses(url).create(model=model, input=_results(first), previous_response_id=first.id).output_text


def streamed_tools(url: str, model: str) -> str:
    with _responses(url).stream(model=model, input=QUESTION, tools=TOOLS) as events:
        first = events.get_final_response()
    with _responses(url).stream(model=model, input=_results(first), previous_response_id=first.id) as events:
        return events.get_final_response().output_text


def _results(response: Any) -> list[dict[str, str]]:
    return [
        {"type": "function_call_output", "call_id": item.call_id, "output": str(add(**json.loads(item.arguments)))}
        for item in response.output
        if item.type == "function_call"
    ]


def structured(url: str, model: str) -> Any:
    return _responses(url).parse(model=model, input=QUESTION, text_format=City).output_parsed.model_dump()


def reasoning(url: str, model: str) -> list[str]:
    response = _responses(url).create(model=model, input=QUESTION, reasoning={"summary": "auto"})
    (thoughts,) = [item for item in response.output if item.type == "reasoning"]
    return [thoughts.summary[0].text, response.output_text]


def error(url: str, _: str) -> str:
    return failure(lambda: answer(url, "nobody/none"))


def broken_stream(url: str, model: str) -> str:
    def read() -> None:
        for event in _responses(url).create(model=model, input=QUESTION, stream=True):
            if event.type == "response.failed":  # the library leaves this to its user
                raise RuntimeError(event.response.error.message)

    return failure(read)


def cancel(url: str, model: str) -> str:
    with _responses(url).create(model=model, input=QUESTION, stream=True) as events:
        return next(event.delta for event in events if event.type == "response.output_text.delta")


serve(globals())
