"""The real `openai` client gets responses from a node."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import openai
import pytest
import trio

from meshinfer.base.errors import PeerLost
from tests.api.api_server import MODEL, Server, running
from tests.tools.backend import FakeBackend, Script

ASK: dict[str, Any] = {"model": MODEL, "input": "hello", "temperature": 0}


async def _whole(server: Server, **options: Any) -> Any:
    return await server.openai(lambda client: client.responses.create(**{**ASK, **options}))


async def _events(server: Server, **options: Any) -> list[Any]:
    return await server.openai(lambda client: list(client.responses.create(**{**ASK, **options}, stream=True)))


@pytest.mark.parametrize(("options", "status"), [({}, "completed"), ({"max_output_tokens": 5}, "incomplete")])
async def test_streamed_and_whole_answers_are_equal(tmp_path: Path, options: dict[str, Any], status: str):
    async with running(tmp_path) as server:
        whole, events = await _whole(server, **options), await _events(server, **options)
    last = events[-1]
    assert last.type == f"response.{status}"
    assert last.response.output_text == whole.output_text
    assert "".join(event.delta for event in events if event.type == "response.output_text.delta") == whole.output_text
    assert (last.response.status, last.response.usage) == (whole.status, whole.usage)


async def test_response_is_continued_retrieved_and_deleted(tmp_path: Path):
    async with running(tmp_path) as server:
        first = await _whole(server)
        second = await _whole(server, previous_response_id=first.id)
        assert second.usage.input_tokens > first.usage.total_tokens
        found = await server.openai(lambda client: client.responses.retrieve(second.id))
        assert found.output_text == second.output_text
        items = await server.openai(lambda client: [*client.responses.input_items.list(second.id, limit=2)])
        assert [(each.role, each.content[0].text) for each in items] == [
            ("user", "hello"),
            ("assistant", first.output_text),
            ("user", "hello"),
        ]
        assert items[1].id == first.output[0].id
        await server.openai(lambda client: client.responses.delete(second.id))
        with pytest.raises(openai.NotFoundError):
            await server.openai(lambda client: client.responses.retrieve(second.id))
        with pytest.raises(openai.BadRequestError) as caught:
            await _whole(server, previous_response_id=second.id)
    assert caught.value.code == "previous_response_not_found"


async def _streamed(server: Server, **options: Any) -> Any:
    def ask(client: openai.OpenAI) -> Any:
        with client.responses.stream(**{**ASK, **options}) as stream:
            return stream.get_final_response()

    return await server.openai(ask)


@pytest.mark.parametrize("ask", [_streamed, _whole])
async def test_agent_calls_a_tool_and_returns_its_result(tmp_path: Path, ask: Any):
    call = '<tool_call>{"name": "weather", "arguments": {"city": "Rome"}}</tool_call>'
    backend = FakeBackend(tmp_path, script=Script(answer=f"<think>Hm</think>\n\nLook:\n{call}\n{call}"))
    tools = [{"type": "function", "name": "weather", "parameters": {"type": "object"}}]
    async with running(tmp_path, backend=backend) as server:
        response = await ask(server, tools=tools)
        reasoning, message, first, second = response.output
        assert (reasoning.content[0].text, message.content[0].text) == ("Hm", "Look:")
        assert (first.name, json.loads(first.arguments)) == ("weather", {"city": "Rome"})
        assert first.call_id != second.call_id
        backend.script = Script(answer="Sunny")
        results = [
            {"type": "function_call_output", "call_id": each.call_id, "output": "sun"} for each in (first, second)
        ]
        answer = await ask(server, tools=tools, input=results, previous_response_id=response.id)
    assert answer.output_text == "Sunny"


async def test_failure_before_the_stream_is_a_status_and_later_an_event(tmp_path: Path):
    backend = FakeBackend(tmp_path, script=Script(fail=PeerLost("a node left")))
    async with running(tmp_path, backend=backend) as server:
        with pytest.raises(openai.APIStatusError, match="a node left") as caught:
            await _events(server)
        assert caught.value.status_code == 503
        backend.script = Script(fail=PeerLost("a node left"), fail_after_tokens=3)
        events = await _events(server)
    assert (events[-1].type, events[-1].response.error.message) == ("response.failed", "a node left")


async def test_client_that_closes_the_stream_cancels_the_session(tmp_path: Path):
    def ask(client: openai.OpenAI) -> None:
        with client.responses.create(**ASK, stream=True) as stream:
            next(iter(stream))

    backend = FakeBackend(tmp_path, script=Script(answer="one two three", pace=trio.Event()))
    async with running(tmp_path, backend=backend) as server:
        await server.openai(ask)
        await backend.wait_idle()
        assert not backend.running
