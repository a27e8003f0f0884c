"""Function calls and reasoning over HTTP, with the real client of OpenAI and scripted answers."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import openai
import pytest

from tests.api.api_server import ASK, MODEL, Server, running
from tests.tools.backend import FakeBackend, Script

TOOLS: list[Any] = [
    {"type": "function", "function": {"name": "add", "parameters": {"type": "object", "properties": {}}}},
]
CALL = '<tool_call>\n{"name": "add", "arguments": {"a": 1, "b": "é"}}\n</tool_call>'
ANSWER = f"<think>\nI add.\n</think>\n\nLet me see.\n{CALL}\n{CALL}"


def _server(directory: Path, answer: str) -> Any:
    return running(directory, backend=FakeBackend(directory, script=Script(answer=answer)))


async def _message(server: Server, *, stream: bool, **options: Any) -> Any:
    """The first choice, from a whole response or put together by the client's own accumulation."""

    def ask(client: openai.OpenAI) -> Any:
        if not stream:
            return client.chat.completions.create(**{**ASK, **options}).choices[0]
        with client.chat.completions.stream(**{**ASK, **options}) as events:
            return events.get_final_completion().choices[0]

    return await server.openai(ask)


@pytest.mark.parametrize("stream", [False, True])
async def test_calls_are_parsed(tmp_path: Path, stream: bool):
    async with _server(tmp_path, ANSWER) as server:
        choice = await _message(server, stream=stream, tools=TOOLS, n=2)
    message = choice.message
    assert (choice.finish_reason, message.content) == ("tool_calls", "Let me see.")
    assert [(call.type, call.function.name) for call in message.tool_calls] == [("function", "add")] * 2
    assert [json.loads(call.function.arguments) for call in message.tool_calls] == [{"a": 1, "b": "é"}] * 2
    assert len({call.id for call in message.tool_calls}) == 2


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize("cut", [12, 24, 48])
async def test_a_begun_call_is_returned_whole(tmp_path: Path, stream: bool, cut: int):
    messages = [*ASK["messages"], {"role": "assistant", "content": f"Let me see.\n{CALL[:cut]}", "prefix": True}]
    async with _server(tmp_path, CALL[cut:]) as server:
        choice = await _message(server, stream=stream, tools=TOOLS, messages=messages)
    (call,) = choice.message.tool_calls
    assert not choice.message.content
    assert (call.function.name, json.loads(call.function.arguments)) == ("add", {"a": 1, "b": "é"})


async def test_a_continued_response_is_checked_whole(tmp_path: Path):
    schema = {"type": "array", "uniqueItems": True}
    form = {"type": "json_schema", "json_schema": {"name": "a", "schema": schema, "strict": True}}
    async with _server(tmp_path, " 2]") as server:
        for begun, status, said in (("[1,", 200, " 2]"), ("[2,", 502, "violates"), ("Sure", 400, "goes wrong at")):
            messages = [*ASK["messages"], {"role": "assistant", "content": begun, "prefix": True}]
            body = {**ASK, "messages": messages, "response_format": form}
            response = await server.http("POST", "/v1/chat/completions", json=body)
            assert (response.status_code, said in response.text) == (status, True), response.text


async def test_only_the_first_delta_of_a_call_has_its_name(tmp_path: Path):
    async with _server(tmp_path, CALL * 2) as server:
        chunks = await server.openai(
            lambda client: list(client.chat.completions.create(**ASK, tools=TOOLS, stream=True))
        )
    calls = [call for chunk in chunks for call in chunk.choices[0].delta.tool_calls or ()]
    named = [(call.index, call.function.name) for call in calls if call.function and (call.id or call.function.name)]
    assert named == [(0, "add"), (1, "add")]
    assert [chunk.choices[0].finish_reason for chunk in chunks][-1] == "tool_calls"


async def test_an_answer_with_only_a_call_has_no_content(tmp_path: Path):
    async with _server(tmp_path, CALL) as server:
        choice = await _message(server, stream=False, tools=TOOLS)
    assert choice.message.content is None


@pytest.mark.parametrize("stream", [False, True])
async def test_old_clients_get_a_function_call(tmp_path: Path, stream: bool):
    async with _server(tmp_path, CALL * 2) as server:
        fields: dict[str, Any] = {**ASK, "functions": [{"name": "add"}], "stream": stream}
        response = await server.http("POST", "/v1/chat/completions", json=fields)
    assert response.text.count('"function_call":{"name":"add"') == 1
    assert '"finish_reason":"function_call"' in response.text
    assert "tool_calls" not in response.text


async def test_reasoning_is_kept_apart_and_counted(tmp_path: Path):
    # The tokenizer has a token for each character, and `<think>` is known by its last one.
    async with _server(tmp_path, "<think>hm</think>\nParis") as server:
        whole = await server.openai(lambda client: client.chat.completions.create(**ASK))
    message: Any = whole.choices[0].message
    assert (message.content, message.reasoning_content) == ("Paris", "hm")
    usage = whole.to_dict()["usage"]
    assert usage == {**usage, "completion_tokens_details": {"reasoning_tokens": len(">hm</think>")}}


async def test_a_result_goes_back_to_the_model(tmp_path: Path):
    async with _server(tmp_path, CALL) as server:
        call = (await _message(server, stream=False, tools=TOOLS)).message
        server.backend.script = Script(answer="3")
        result = {"role": "tool", "tool_call_id": call.tool_calls[0].id, "content": "3"}
        messages = [*ASK["messages"], call.model_dump(exclude_none=True), result]
        answer = await _message(server, stream=False, tools=TOOLS, messages=messages, model=MODEL)
    assert answer.message.content == "3"


NO_WEED = {"type": "object", "properties": {"a": {"type": "string", "pattern": "^(?!weed)"}}}
STRICT = {"name": "add", "strict": True}


@pytest.mark.parametrize(
    ("path", "fields"),
    [
        ("chat/completions", {"tools": [{"function": {**STRICT, "parameters": NO_WEED}}]}),
        (
            "chat/completions",
            {"response_format": {"type": "json_schema", "json_schema": {**STRICT, "schema": NO_WEED}}},
        ),
        ("responses", {"tools": [{"type": "function", **STRICT, "parameters": NO_WEED}]}),
        ("responses", {"text": {"format": {"type": "json_schema", **STRICT, "schema": NO_WEED}}}),
        ("messages", {"tools": [{**STRICT, "input_schema": NO_WEED}]}),
        ("messages", {"output_config": {"format": {"type": "json_schema", "schema": NO_WEED}}}),
    ],
)
async def test_a_violation_of_a_strict_schema_is_an_error(tmp_path: Path, path: str, fields: Any):
    body = {**({"model": MODEL, "input": "Q"} if path == "responses" else {**ASK, "max_tokens": 99}), **fields}
    answer = '<tool_call>{"name": "add", "arguments": {"a": "X"}}</tool_call>' if "tools" in fields else '{"a": "X"}'
    async with _server(tmp_path, answer) as server:
        assert (await server.http("POST", f"/v1/{path}", json=body)).status_code == 200
        server.backend.script = Script(answer=answer.replace("X", "weed"))
        assert (await server.http("POST", f"/v1/{path}", json=body)).status_code == 502
        stream = (await server.http("POST", f"/v1/{path}", json={**body, "stream": True})).text
    assert "violates its schema" in stream
    assert not any(end in stream for end in ('"finish_reason":"', "message_stop", "response.completed"))


@pytest.mark.parametrize(
    ("answer", "warning"),
    [
        (CALL, ""),
        (CALL.replace("1", '"weed"'), "violates its schema"),
        (CALL.replace("add", "sub"), "does not define"),
        (CALL.replace("1,", "1"), "malformed"),
        ("<tool_call>add it</tool_call>", "malformed"),
    ],
)
async def test_other_faulty_calls_come_with_a_warning(tmp_path: Path, answer: str, warning: str):
    tools = [{"type": "function", "function": {"name": "add", "parameters": NO_WEED}}]
    async with _server(tmp_path, answer) as server:
        response = await server.http("POST", "/api/chat", json={**ASK, "tools": tools, "stream": False})
    sent = response.headers.get("x-meshinfer-warning", "")
    assert (response.status_code, bool(sent), warning in sent) == (200, bool(warning), True)


async def test_a_strict_call_gets_null_for_an_omitted_optional_argument(tmp_path: Path):
    schema = {"properties": {"c": {"type": ["string", "null"]}}, "required": ["c"]}
    async with _server(tmp_path, CALL) as server:
        choice = await _message(
            server, stream=True, tools=[{"type": "function", "function": {**STRICT, "parameters": schema}}]
        )
    assert json.loads(choice.message.tool_calls[0].function.arguments) == {"a": 1, "b": "é", "c": None}
