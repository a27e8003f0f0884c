"""Libraries and frameworks that people use with a node: each does everything that it can do, with scripted answers.

The programs and the packages of JavaScript are in `clients/`:

    pip install '.[clients]'
    ./scripts/test -m slow tests/api/spec/test_clients.py
    python -m tests.api.spec.test_clients       # writes the table of docs/reference/clients.md

`test_api_….py` have the quick tests of each protocol.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import AsyncGenerator, Callable, Iterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest
import trio

from meshinfer.base.errors import PeerLost
from meshinfer.wire.requests import GenerateRequest
from tests.api.api_server import MODEL, OFFLINE, Server, running
from tests.tools.backend import FakeBackend, Script

PROGRAMS = Path(__file__).parents[1] / "clients"
EXTRA_LIBRARIES = {
    "litellm_chat.py": "litellm",
    "langchain_chat.py": "langchain_ollama",
    "pydantic_ai_agent.py": "pydantic_ai",
}
"""By program, a library that the lock file lacks."""
PAGE = Path(__file__).parents[3] / "docs" / "reference" / "clients.md"
FEATURES = {
    "answer": "answer",
    "stream": "stream",
    "tools": "functions",
    "streamed_tools": "functions, streamed",
    "structured": "structured answer",
    "reasoning": "reasoning",
    "error": "error",
    "broken_stream": "error in a stream",
    "cancel": "cancel",
}


@dataclass(frozen=True)
class Client:
    title: str
    protocol: str
    program: str
    """A file of `clients/`, and its argument."""
    lacks: frozenset[str] = field(default=frozenset())
    """Features that the library does not have."""


CLIENTS = (
    Client("OpenAI (Python)", "OpenAI chat", "openai_chat.py"),
    Client("OpenAI (Python)", "OpenAI Responses", "openai_responses.py"),
    Client("OpenAI (JavaScript)", "OpenAI chat", "openai_chat.mjs"),
    Client("OpenAI (JavaScript)", "OpenAI Responses", "openai_responses.mjs"),
    Client("Anthropic (Python)", "Anthropic", "anthropic_messages.py"),
    Client("Anthropic (JavaScript)", "Anthropic", "anthropic_messages.mjs"),
    Client("Ollama (Python)", "Ollama", "ollama_chat.py"),
    Client("Ollama (JavaScript)", "Ollama", "ollama_chat.mjs"),
    Client("LiteLLM", "OpenAI chat", "litellm_chat.py"),
    Client("LangChain, `ChatOpenAI`", "OpenAI chat", "langchain_chat.py openai", frozenset({"reasoning"})),
    Client("LangChain, `ChatOllama`", "Ollama", "langchain_chat.py ollama"),
    Client("Pydantic AI", "OpenAI chat", "pydantic_ai_agent.py"),
    Client("Vercel AI SDK, `openai`", "OpenAI Responses", "ai_sdk.mjs openai"),
    Client("Vercel AI SDK, `openai-compatible`", "OpenAI chat", "ai_sdk.mjs openai-compatible"),
    Client("Vercel AI SDK, `anthropic`", "Anthropic", "ai_sdk.mjs anthropic"),
)


def table() -> str:
    """Clients and features in Markdown."""
    titles = ["client", "protocol"]
    by_protocol: dict[str, list[str]] = {}
    for client in CLIENTS:
        lacks = "".join(f" (has no {FEATURES[feature]})" for feature in client.lacks)
        by_protocol.setdefault(client.protocol, []).append(client.title + lacks)
    rows = [["; ".join(names), protocol] for protocol, names in by_protocol.items()]
    first, *others = (f"| {' | '.join(row)} |\n" for row in (titles, *rows))
    return "".join([first, f"|{'---|' * len(titles)}\n", *others])


def test_the_page_has_the_table_of_clients():
    assert table() in PAGE.read_text(encoding="utf-8"), "run: python -m tests.api.spec.test_clients"


# --- the programs ---------------------------------------------------------------------------------


class Answers(FakeBackend):
    """Each request gets the next script, and those after the last one get that again."""

    def __init__(self, directory: Path, *scripts: Script) -> None:
        super().__init__(directory)
        self._scripts = scripts

    @asynccontextmanager
    async def generate(self, request: GenerateRequest) -> AsyncGenerator[Any]:
        self.script = self._scripts[min(len(self.requests), len(self._scripts) - 1)]
        async with super().generate(request) as events:
            yield events


class Program:
    """A running client program, which does one thing after the other."""

    def __init__(self, client: Client) -> None:
        name, *arguments = client.program.split()
        interpreter = "node" if name.endswith(".mjs") else sys.executable
        self._process = subprocess.Popen(
            [interpreter, name, *arguments],
            cwd=PROGRAMS,
            env={**os.environ, **OFFLINE},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )

    async def run(self, feature: str, server: Server) -> Any:
        return await trio.to_thread.run_sync(self._run, {"do": feature, "url": server.url, "model": MODEL})

    def _run(self, wanted: dict[str, str]) -> Any:
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        print(json.dumps(wanted), file=self._process.stdin, flush=True)
        return json.loads(self._process.stdout.readline())

    def stop(self) -> None:
        self._process.kill()
        self._process.communicate()


def install_npm_packages() -> None:
    if not (PROGRAMS / "node_modules").exists():
        subprocess.run(["npm", "install", "--no-audit", "--no-fund", "--no-package-lock"], cwd=PROGRAMS, check=True)


@pytest.fixture(scope="module")
def program(request: pytest.FixtureRequest) -> Iterator[Program]:
    name = request.param.program.split()[0]
    if name.endswith(".mjs"):
        install_npm_packages()
    elif name in EXTRA_LIBRARIES and not find_spec(EXTRA_LIBRARIES[name]):
        pytest.skip("it needs the extra `clients`")
    started = Program(request.param)
    yield started
    started.stop()


CALL = '<tool_call>\n{"name": "add", "arguments": {"a": 1, "b": 2}}\n</tool_call>'
CITY = {"name": "Paris", "people": 2000000}
LOST = PeerLost("ada is gone")
SCRIPTS: dict[str, tuple[Script, ...]] = {
    "answer": (Script(answer="Paris."),),
    "stream": (Script(answer="Paris."),),
    "tools": (Script(answer=CALL), Script(answer="It is 3.")),
    "streamed_tools": (Script(answer=CALL), Script(answer="It is 3.")),
    "structured": (Script(answer=json.dumps(CITY)),),
    "reasoning": (Script(answer="<think>hm</think>Paris."),),
    "error": (Script(),),
    "broken_stream": (Script(answer="Paris.", fail=LOST, fail_after_tokens=4),),
    "cancel": (Script(answer="Paris.", silent_after_tokens=4),),
}
IS_RIGHT: dict[str, Callable[[Any], bool]] = {
    "answer": lambda text: text == "Paris.",
    "stream": lambda pieces: "".join(pieces) == "Paris." and len(pieces) > 1,
    "tools": lambda text: text == "It is 3.",
    "streamed_tools": lambda text: text == "It is 3.",
    "structured": lambda city: city == CITY,
    "reasoning": lambda found: found == ["hm", "Paris."],
    "error": lambda text: "no exception" not in text and MODEL in text,  # it names the models that there are
    "broken_stream": lambda text: "no exception" not in text and LOST.what in text,
    "cancel": "Paris.".startswith,
}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("program", "feature"),
    [
        pytest.param(client, feature, id=f"{client.program}-{feature}")
        for client in CLIENTS
        for feature in FEATURES
        if feature not in client.lacks
    ],
    indirect=["program"],
)
async def test_client_can_do_it(tmp_path: Path, program: Program, feature: str):
    backend = Answers(tmp_path, *SCRIPTS[feature])
    async with running(tmp_path, backend=backend, context_tokens=4096) as server:
        result = await program.run(feature, server)
        assert IS_RIGHT[feature](result), result
        if feature == "structured":
            assert backend.requests[0].grammar
        if feature == "cancel":  # also while the program lives on
            with trio.fail_after(10):
                await backend.wait_idle()
        assert len(backend.requests) == (0 if feature == "error" else len(SCRIPTS[feature]))


def _write_table() -> None:
    """Replace the table whose first column is `client` and whose second is `protocol`."""
    lines = PAGE.read_text(encoding="utf-8").splitlines(keepends=True)
    first = next(index for index, line in enumerate(lines) if line.startswith("| client | protocol |"))
    last = next(index for index, line in enumerate(lines) if index > first and not line.startswith("|"))
    PAGE.write_text("".join([*lines[:first], table(), *lines[last:]]), encoding="utf-8")


if __name__ == "__main__":
    _write_table()
