"""Each protocol says how much of a prompt came from caches."""

from __future__ import annotations

from pathlib import Path

from tests.api.api_server import ASK, MODEL, running
from tests.tools.backend import FakeBackend, Script

CACHED = 3


async def test_usage_has_the_cached_tokens(tmp_path: Path):
    async with running(tmp_path, backend=FakeBackend(tmp_path, script=Script(cached_tokens=CACHED))) as server:
        chat = await server.openai(lambda client: client.chat.completions.create(**ASK, n=2))
        response = await server.openai(lambda client: client.responses.create(model=MODEL, input="hello"))
        message = await server.anthropic(lambda client: client.messages.create(**ASK, max_tokens=9))
    assert chat.usage is not None
    assert chat.usage.prompt_tokens_details is not None
    assert chat.usage.prompt_tokens_details.cached_tokens == CACHED  # both answers have the same prompt
    assert response.usage is not None
    assert response.usage.input_tokens_details.cached_tokens == CACHED
    assert message.usage.cache_read_input_tokens == CACHED
    assert message.usage.input_tokens == chat.usage.prompt_tokens - CACHED


async def test_a_request_for_no_tokens_computes_its_prompt_but_counting_does_not(tmp_path: Path):
    async with running(tmp_path) as server:
        await server.anthropic(lambda client: client.messages.count_tokens(**ASK))
        await server.http("POST", "/api/chat", json={**ASK, "_debug_render_only": True})
        assert not server.backend.requests
        message = await server.anthropic(lambda client: client.messages.create(**ASK, max_tokens=0))
        body = {"model": MODEL, "prompt": "a", "max_tokens": 0, "n": 3}
        (text, *_) = (await server.http("POST", "/v1/completions", json=body)).json()["choices"]
        prewarm = {"model": MODEL, "input": "hello", "prompt_cache_options": {"prewarm": True}}
        response = (await server.http("POST", "/v1/responses", json=prewarm)).json()
    assert [each.max_new_tokens for each in server.backend.requests] == [1, 1, 1]
    assert (message.content, message.usage.output_tokens, text["text"]) == ([], 0, "")
    assert response["usage"]["output_tokens"] == 0
