"""Agents of Pydantic AI, with chat completions."""

from __future__ import annotations

import asyncio
from typing import Any

from kit import QUESTION, City, add, failure, serve
from pydantic_ai import Agent, NativeOutput
from pydantic_ai.messages import ThinkingPart
from pydantic_ai.models.openai import OpenAIChatModel
from pydantic_ai.providers.openai import OpenAIProvider


def _agent(url: str, model: str, **options: Any) -> Agent[None, Any]:
    provider = OpenAIProvider(base_url=f"{url}/v1", api_key="none")
    return Agent(OpenAIChatModel(model, provider=provider), **options)


def answer(url: str, model: str) -> str:
    return _agent(url, model).run_sync(QUESTION).output


def stream(url: str, model: str) -> list[str]:
    return asyncio.run(_streamed(_agent(url, model)))


async def _streamed(agent: Agent[None, Any], most: int = 1000) -> list[str]:
    found: list[str] = []
    async with agent.run_stream(QUESTION) as run:
        async for text in run.stream_text(delta=True, debounce_by=None):
            found.append(text)
            if len(found) == most:
                break
    return found


def tools(url: str, model: str) -> str:
    return _agent(url, model, tools=[add]).run_sync(QUESTION).output


def streamed_tools(url: str, model: str) -> str:
    return "".join(asyncio.run(_streamed(_agent(url, model, tools=[add]))))


def structured(url: str, model: str) -> Any:
    return _agent(url, model, output_type=NativeOutput(City)).run_sync(QUESTION).output.model_dump()


def reasoning(url: str, model: str) -> list[str]:
    run = _agent(url, model).run_sync(QUESTION)
    (thoughts,) = [part for part in run.all_messages()[-1].parts if isinstance(part, ThinkingPart)]
    return [thoughts.content, run.output]


def error(url: str, _: str) -> str:
    return failure(lambda: answer(url, "nobody/none"))


def broken_stream(url: str, model: str) -> str:
    return failure(lambda: stream(url, model))


def cancel(url: str, model: str) -> str:
    return asyncio.run(_streamed(_agent(url, model), 1))[0]


serve(globals())
