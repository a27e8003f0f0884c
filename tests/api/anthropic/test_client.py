"""The real `anthropic` client gets messages from a node."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import anthropic
import pytest
import trio

from meshinfer.base.errors import PeerLost
from tests.api.api_server import MODEL, Server, running
from tests.tools.backend import FakeBackend, Script
from tests.tools.text import tiny_tokenizer

ASK: dict[str, Any] = {"model": MODEL, "max_tokens": 50, "messages": [{"role": "user", "content": "hello"}]}


async def _streamed(server: Server, **options: Any) -> Any:
    def ask(client: anthropic.Anthropic) -> Any:
        with client.messages.stream(**{**ASK, **options}) as stream:
            return stream.get_final_message()

    return await server.anthropic(ask)


async def _whole(server: Server, **options: Any) -> Any:
    return await server.anthropic(lambda client: client.messages.create(**{**ASK, **options}))


@pytest.mark.parametrize("options", [{}, {"stop_sequences": ["e", "a"]}, {"max_tokens": 5}, {"system": "Be brief."}])
async def test_streamed_and_whole_answers_are_equal(tmp_path: Path, options: dict[str, Any]):
    async with running(tmp_path) as server:
        exact = {**options, "extra_body": {"temperature": 0}}
        whole, streamed = await _whole(server, **exact), await _streamed(server, **exact)
    assert whole.content[0].text == streamed.content[0].text
    assert (whole.stop_reason, whole.stop_sequence) == (streamed.stop_reason, streamed.stop_sequence)
    assert whole.usage == streamed.usage
    assert whole.usage.input_tokens > 0
    assert whole.id == f"msg_{whole._request_id}"


@pytest.mark.parametrize("ask", [_streamed, _whole])
async def test_agent_calls_a_tool_and_returns_its_result(tmp_path: Path, ask: Any):
    call = '<tool_call>{"name": "weather", "arguments": {"city": "Rome"}}</tool_call>'
    backend = FakeBackend(tmp_path, script=Script(answer=f"<think>Hm</think>\n\nLook:\n{call}\n{call}"))
    tools = [{"name": "weather", "input_schema": {"type": "object"}}]
    options = {"tools": tools, "thinking": {"type": "adaptive"}, "max_tokens": 400}
    async with running(tmp_path, backend=backend) as server:
        message = await ask(server, **options)
        thinking, text, first, second = message.content
        assert (thinking.thinking, text.text) == ("Hm", "Look:")
        assert (first.name, first.input, second.input) == ("weather", {"city": "Rome"}, {"city": "Rome"})
        assert (message.stop_reason, first.id != second.id) == ("tool_use", True)
        backend.script = Script(answer="Sunny")
        results = [{"type": "tool_result", "tool_use_id": each.id, "content": "sun"} for each in (first, second)]
        turn = [{"role": "assistant", "content": message.content}, {"role": "user", "content": results}]
        answer = await ask(server, **options, messages=[*ASK["messages"], *turn])
    assert (answer.content[0].text, answer.stop_reason) == ("Sunny", "end_turn")


@pytest.mark.ci
async def test_hidden_thoughts_do_not_stop_the_pings(tmp_path: Path):
    pace = trio.Event()
    backend = FakeBackend(tmp_path, script=Script(answer="<think>Hm" + "m" * 50, pace=pace))
    async with (
        running(tmp_path, backend=backend, api_heartbeat_seconds=0.01) as server,
        server.stream({**ASK, "stream": True}, "/v1/messages") as response,
    ):
        async for line in response.aiter_lines():
            if line == "event: ping":
                pace.set()
    assert pace.is_set()


async def test_answer_that_the_client_began_is_continued(tmp_path: Path):
    async with running(tmp_path) as server:
        await _whole(server, messages=[*ASK["messages"], {"role": "assistant", "content": "The best is ("}])
        (request,) = server.backend.requests
    assert tiny_tokenizer().decode(list(request.prompt_ids)).endswith("assistant\nThe best is (")


async def test_models_are_listed(tmp_path: Path):
    async with running(tmp_path) as server:
        page = await server.anthropic(lambda client: client.models.list())
        one = await server.anthropic(lambda client: client.models.retrieve(MODEL))
    assert [model.display_name for model in page] == [one.display_name] == [MODEL]
    assert not page.has_next_page()


async def test_tokens_are_counted_without_an_answer(tmp_path: Path):
    async with running(tmp_path) as server:
        whole = await _whole(server)
        asked = {"model": MODEL, "messages": ASK["messages"]}
        count = await server.anthropic(lambda client: client.messages.count_tokens(**asked))
        long = [{"role": "user", "content": "x" * 2000}]
        longer = await server.anthropic(lambda client: client.messages.count_tokens(model=MODEL, messages=long))
        assert len(server.backend.requests) == 1
    assert count.input_tokens == whole.usage.input_tokens
    assert longer.input_tokens >= 2000


@pytest.mark.parametrize(
    ("options", "status", "text"),
    [
        ({"model": "claude-opus-5-6"}, 404, "ANTHROPIC_MODEL"),
        ({"messages": [{"role": "user", "content": "x" * 600}]}, 400, r"prompt is too long: \d+ tokens > 511 maximum"),
        ({"messages": [{"role": "user", "content": [{"type": "document"}]}]}, 400, "has no file"),
    ],
)
@pytest.mark.parametrize("stream", [False, True])
async def test_refusals_raise_the_clients_own_exceptions(
    tmp_path: Path, options: dict[str, Any], status: int, text: str, stream: bool
):
    async with running(tmp_path) as server:
        with pytest.raises(anthropic.APIStatusError, match=text) as caught:
            await _whole(server, **options, stream=stream)
    assert caught.value.status_code == status


@pytest.mark.parametrize("after", [0, 3])
async def test_failure_raises_an_exception_before_and_during_a_stream(tmp_path: Path, after: int):
    backend = FakeBackend(tmp_path, script=Script(fail=PeerLost("a node left"), fail_after_tokens=after))
    async with running(tmp_path, backend=backend) as server:
        with pytest.raises(anthropic.APIStatusError, match="a node left") as caught:
            await _streamed(server)
    assert caught.value.status_code == (200 if after else 503)
    assert caught.value.type == "overloaded_error"


async def test_client_that_closes_the_stream_cancels_the_session(tmp_path: Path):
    def ask(client: anthropic.Anthropic) -> None:
        with client.messages.stream(**ASK) as stream:
            next(iter(stream))

    backend = FakeBackend(tmp_path, script=Script(answer="one two three", pace=trio.Event()))
    async with running(tmp_path, backend=backend) as server:
        await server.anthropic(ask)
        await backend.wait_idle()
        assert not backend.running


async def test_pings_show_that_a_model_is_loading(tmp_path: Path):
    load = trio.Event()
    backend = FakeBackend(tmp_path, script=Script(load=load))
    async with (
        running(tmp_path, backend=backend, api_first_token_wait_seconds=0.01, api_heartbeat_seconds=0.01) as server,
        server.stream({**ASK, "stream": True}, "/v1/messages") as response,
    ):
        lines: list[str] = []
        async for line in response.aiter_lines():
            lines.append(line)
            load.set()
    assert lines[0] == "event: ping"
    assert lines[-3] == "event: message_stop"
