"""Input that a model does not get is refused in the question, and reported elsewhere. No history ends a chat."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from tests.api.api_server import MODEL, Server, running
from tests.tools.text import tiny_tokenizer

CHAT, RESPONSES, MESSAGES, OLLAMA = "/v1/chat/completions", "/v1/responses", "/v1/messages", "/api/chat"
WARNING = "x-meshinfer-warning"
ANSWER, QUESTION = {"role": "assistant", "content": "ok"}, {"role": "user", "content": "and?"}
BASE64 = {"type": "base64", "data": "aGk="}


def _user(kind: str, **fields: Any) -> dict[str, Any]:
    return {"role": "user", "content": [{"type": kind, **fields}]}


UNREADABLE = [
    (CHAT, _user("image_url", image_url="aGk=")),
    (CHAT, _user("input_audio", input_audio=BASE64)),
    (CHAT, _user("fïle\n", file={"file_id": "f"})),
    (RESPONSES, _user("input_image", image_url="aGk=")),
    (MESSAGES, _user("image", source=BASE64)),
    (MESSAGES, _user("document", source={**BASE64, "data": "AAECAwAAAAE="})),
    (MESSAGES, {"role": "assistant", "content": [{"type": "server_tool_use"}]}),
    (OLLAMA, {**QUESTION, "audios": ["aGk="]}),
    *((path, {**QUESTION, "images": ["aGk="]}) for path in (CHAT, RESPONSES, MESSAGES, OLLAMA)),
]


async def _ask(server: Server, path: str, messages: list[Any], **more: Any) -> Any:
    body = {"model": MODEL, "stream": False, "input" if path == RESPONSES else "messages": messages}
    return await server.http("POST", path, json=body | more)


@pytest.mark.ci
async def test_only_the_question_must_be_readable(tmp_path: Path):
    async with running(tmp_path) as server:
        for path, message in UNREADABLE:
            assert (await _ask(server, path, [QUESTION, ANSWER, message])).status_code == 400, message
            # Some clients keep a refused message, without a response.
            for stream, later in ((False, [ANSWER, QUESTION]), (True, [QUESTION])):
                response = await _ask(server, path, [message, *later], stream=stream)
                assert response.status_code == 200, response.text
                assert ("'input.0" if path == RESPONSES else "'messages.0") in response.headers[WARNING]
                assert ('"warnings"' in response.text) == (path == CHAT)
                assert "which you cannot read" in tiny_tokenizer().decode(list(server.backend.requests[-1].prompt_ids))
        assert WARNING not in (await _ask(server, CHAT, [QUESTION])).headers


async def test_what_the_mesh_has_forgotten_is_refused_in_any_turn(tmp_path: Path):
    reference = {"type": "item_reference", "id": "msg_before_a_restart"}
    async with running(tmp_path) as server:
        for item in (reference, {"id": "rs_1"}, _user("input_image", file_id="f"), _user("input_file", file_id="f")):
            response = await _ask(server, RESPONSES, [item, ANSWER, QUESTION])
            assert (response.status_code, response.json()["error"]["param"][:7]) == (400, "input.0")


async def test_an_agent_may_pass_on_a_file_of_a_tool_as_a_user_message(tmp_path: Path):
    call = {"role": "assistant", "tool_calls": [{"id": "a", "function": {"name": "f", "arguments": "{}"}}]}
    result = {"role": "tool", "tool_call_id": "a", "content": [{"type": "file"}] * 9}
    async with running(tmp_path, context_tokens=2048) as server:
        response = await _ask(server, CHAT, [QUESTION, call, result, _user("image_url", image_url="aGk=")])
    image = f"left out 'messages.3.content.0': {MODEL} does not accept images"
    assert response.json()["warnings"][-2:] == [image, "and 2 more"]


async def test_input_in_a_field_of_another_route_is_named(tmp_path: Path):
    async with running(tmp_path) as server:
        for path, messages, more, name in (
            (OLLAMA, [], {"prompt": "hi"}, "prompt"),
            (OLLAMA, [QUESTION], {"images": ["aGk="]}, "images"),
            ("/api/generate", [QUESTION], {}, "messages"),
        ):
            assert f"does not read '{name}'" in (await _ask(server, path, messages, **more)).json()["error"]
        assert "'system'" in (await _ask(server, OLLAMA, [QUESTION], system="Be brief.")).headers[WARNING]


async def test_the_error_for_a_long_chat_names_the_setting_that_continues_it(tmp_path: Path):
    long = [*[QUESTION, ANSWER] * 40, QUESTION]
    async with running(tmp_path, context_tokens=200) as server:
        for path in (CHAT, RESPONSES, MESSAGES):
            assert "meshinfer config set truncate_chats true" in (await _ask(server, path, long)).text
    async with running(tmp_path, context_tokens=200, truncate_chats=True) as server:
        for path in (CHAT, RESPONSES, MESSAGES):
            assert int((await _ask(server, path, long)).headers["x-meshinfer-dropped-messages"]) > 0
        assert (await _ask(server, f"{MESSAGES}/count_tokens", long)).json()["input_tokens"] > 200
        refused = await _ask(server, CHAT, long, truncation="disabled")
        assert (refused.status_code, "truncate_chats" in refused.text) == (400, False)
