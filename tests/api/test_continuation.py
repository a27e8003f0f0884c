"""A continued message goes on where it stands: in its reasoning, its text or a tool call."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from tests.api.api_server import ASK, MODEL, running
from tests.api.test_tool_calls import CALL, TOOLS
from tests.tools.backend import FakeBackend, Script

REST = " two.\n</think>\n\n[3]"


async def continued(directory: Path, route: str, message: dict[str, Any], rest: str, **fields: Any) -> Any:
    body = {"model": MODEL, "messages": [*ASK["messages"], {"role": "assistant", **message}], "stream": False, **fields}
    async with running(directory, backend=FakeBackend(directory, script=Script(answer=rest))) as server:
        response = await server.http("POST", route, json=body)
    assert response.status_code == 200, response.text
    return response.json()


@pytest.mark.parametrize(
    ("message", "rest", "fields", "expected"),
    [
        ({"content": "<think>\nOne,"}, REST, {"stop": ["two"]}, (" two.", "[3]", 0)),
        ({"content": "<think>\nOne,"}, REST, {"response_format": {"type": "json_object"}}, (" two.", "[3]", 0)),
        ({"content": "<think>"}, REST, {}, ("two.", "[3]", 0)),
        ({"content": [{"type": "text", "text": "<think>One,"}]}, REST, {}, (" two.", "[3]", 0)),
        ({"content": "", "reasoning_content": "One,"}, REST, {}, (" two.", "[3]", 0)),
        ({"content": "<think>One.</thi"}, "nk>[3]", {}, ("", "[3]", 0)),
        ({"content": "<think>One.</think>It is"}, " three", {}, ("", " three", 0)),
        ({"content": "One.</think>It is"}, " three", {}, ("", " three", 0)),
        ({"content": "The tag is <think>"}, " here", {}, ("", " here", 0)),
        ({"content": "The tag is"}, " <think> here", {}, ("", " <think> here", 0)),
        ({"content": f"<think>One.</think>{CALL[:6]}"}, CALL[6:], {"tools": TOOLS}, ("", "", 1)),
        ({"content": "<think>I may use <tool_call> or"}, REST, {"tools": TOOLS}, (" two.", "[3]", 0)),
    ],
)
async def test_the_rest_is_of_the_kind_in_which_the_message_stands(
    tmp_path: Path, message: dict[str, Any], rest: str, fields: dict[str, Any], expected: tuple[str, str, int]
):
    reply = await continued(tmp_path, "/v1/chat/completions", {**message, "prefix": True}, rest, **fields)
    got = reply["choices"][0]["message"]
    assert (got.get("reasoning_content") or "", got["content"] or "", len(got.get("tool_calls") or ())) == expected


@pytest.mark.parametrize("message", [{"content": "<think>\nOne,"}, {"content": "", "thinking": "One,"}])
async def test_ollamas_api_continues_reasoning_before_a_format(tmp_path: Path, message: dict[str, Any]):
    got = (await continued(tmp_path, "/api/chat", message, REST, format="json", think=True))["message"]
    assert (got["thinking"], got["content"]) == (" two.", "[3]")


async def test_anthropics_api_continues_reasoning(tmp_path: Path):
    reply = await continued(tmp_path, "/v1/messages", {"content": "<think>\nOne,"}, REST, max_tokens=99)
    assert [block["text"] for block in reply["content"] if block["type"] == "text"] == ["[3]"]


async def test_a_budget_closes_continued_reasoning(tmp_path: Path):
    message = {"content": "<think>\nOne,", "prefix": True}
    reply = await continued(tmp_path, "/v1/chat/completions", message, " and" * 20, thinking_budget=4)
    got = reply["choices"][0]["message"]
    assert 0 < got["reasoning_content"].count("a") <= 4
    assert "and" in got["content"]
