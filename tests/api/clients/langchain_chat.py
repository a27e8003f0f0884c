"""LangChain's chat models. The argument says which: `openai` or `ollama`."""

from __future__ import annotations

import sys
from typing import Any

from kit import QUESTION, City, add, failure, serve
from langchain_core.messages import HumanMessage, ToolMessage
from langchain_ollama import ChatOllama
from langchain_openai import ChatOpenAI


def _model(url: str, model: str, **options: Any) -> Any:
    if sys.argv[1] == "ollama":
        return ChatOllama(model=model, base_url=url, **options)
    return ChatOpenAI(model=model, base_url=f"{url}/v1", api_key="none", **options)


def answer(url: str, model: str) -> str:
    return _model(url, model).invoke(QUESTION).content


def stream(url: str, model: str) -> list[str]:
    return [chunk.content for chunk in _model(url, model).stream(QUESTION) if chunk.content]


def tools(url: str, model: str) -> str:
    with_tools = _model(url, model).bind_tools([add])
    first = with_tools.invoke(QUESTION)
    return with_tools.invoke([HumanMessage(QUESTION), first, *_results(first)]).content


def streamed_tools(url: str, model: str) -> str:
    with_tools = _model(url, model).bind_tools([add])
    first: Any = None
    for chunk in with_tools.stream(QUESTION):
        first = chunk if first is None else first + chunk
    return "".join(chunk.content for chunk in with_tools.stream([HumanMessage(QUESTION), first, *_results(first)]))


def _results(message: Any) -> list[ToolMessage]:
    return [ToolMessage(str(add(**call["args"])), tool_call_id=call["id"]) for call in message.tool_calls]


def structured(url: str, model: str) -> Any:
    return _model(url, model).with_structured_output(City).invoke(QUESTION).model_dump()


def reasoning(url: str, model: str) -> list[str]:
    message = _model(url, model, reasoning=True).invoke(QUESTION)
    return [message.additional_kwargs["reasoning_content"], message.content]


def error(url: str, _: str) -> str:
    return failure(lambda: answer(url, "nobody/none"))


def broken_stream(url: str, model: str) -> str:
    return failure(lambda: stream(url, model))


def cancel(url: str, model: str) -> str:
    chunks = _model(url, model).stream(QUESTION)
    first = next(chunk.content for chunk in chunks if chunk.content)
    chunks.close()
    return first


serve(globals())
