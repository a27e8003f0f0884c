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
