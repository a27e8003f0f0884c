"""The HTTP API of a node on a real port, with a fake agent behind it and real clients in threads."""

from __future__ import annotations

import ssl
import threading
from collections.abc import AsyncGenerator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import anthropic
import httpx
import httpx2
import openai
import trio

from meshinfer.api.app import listen, make_app, serve
from meshinfer.config import Settings
from tests.tools.backend import FakeBackend

_TLS = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
"""Never used. Without it, httpx loads all root certificates for each client."""

OFFLINE = {"LITELLM_LOCAL_MODEL_COST_MAP": "True", "LANGSMITH_TRACING": "false", "NO_PROXY": "*"}
"""An environment in which client libraries ask no server on the internet."""


@dataclass
class Server:
    backend: FakeBackend
    url: str

    async def openai[T](self, ask: Callable[[openai.OpenAI], T], **options: Any) -> T:
        """Run `ask` with a real client in a thread, and return its result."""

        def call() -> T:
            client = openai.OpenAI(base_url=f"{self.url}/v1", api_key="none", max_retries=0, timeout=30, **options)
            with client:
                return ask(client)

        return await trio.to_thread.run_sync(call)

    async def anthropic[T](self, ask: Callable[[anthropic.Anthropic], T]) -> T:
        """Run `ask` with a real client in a thread, and return its result."""

        def call() -> T:
            plain = httpx2.Client(verify=_TLS)  # the default one sets options of TCP keep-alive that Wine lacks
            with anthropic.Anthropic(
                base_url=self.url, api_key="none", max_retries=0, timeout=30, http_client=plain
            ) as client:
                return ask(client)

        return await trio.to_thread.run_sync(call)

    async def http(self, method: str, path: str, **options: Any) -> httpx.Response:
        async with httpx.AsyncClient(base_url=self.url, timeout=30, verify=_TLS) as client:
            return await client.request(method, path, **options)

    @asynccontextmanager
    async def stream(self, body: dict[str, Any], path: str = "/v1/chat/completions") -> AsyncGenerator[httpx.Response]:
        """The response to a request, for reading raw lines."""
        async with (
            httpx.AsyncClient(base_url=self.url, timeout=30) as client,
            client.stream("POST", path, json=body) as response,
        ):
            yield response

    async def wait_in_thread(self, event: threading.Event) -> None:
        """Wait until a client in its thread sets `event`."""
        assert await trio.to_thread.run_sync(event.wait, 30)


@asynccontextmanager
async def running(directory: Path, *, backend: FakeBackend | None = None, **dials: Any) -> AsyncGenerator[Server]:
    """A server that runs until the block ends."""
    backend = backend or FakeBackend(directory)
    settings = Settings(home=directory, **{"api_port": 0, "context_tokens": 512, **dials})
    backend.context_tokens = backend.context_tokens or settings.context_tokens
    async with trio.open_nursery() as nursery:
        nursery.start_soon(backend.pulls.run)
        address = await nursery.start(partial(serve, make_app(backend, settings), listen(settings)))
        yield Server(backend, address.url)
        nursery.cancel_scope.cancel()


MODEL = "fake/tiny"
ASK: dict[str, Any] = {"model": MODEL, "messages": [{"role": "user", "content": "hello"}]}
