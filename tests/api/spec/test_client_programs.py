"""The lines that `meshinfer connect` prints, run as a user runs them. `pip install '.[clients]'` has the libraries."""

import os
import shutil
import sys
from pathlib import Path

import pytest
import trio

from meshinfer.api.spec.clients import CLIENTS, Client
from tests.api.api_server import MODEL, OFFLINE, running
from tests.api.spec.test_clients import install_npm_packages
from tests.tools.backend import FakeBackend, Script

ANSWER = "Paris."
CHAT_OLLAMA = """from langchain_ollama import ChatOllama

model = ChatOllama(model="{model}", base_url="{address}")
print("".join(part.content for part in model.stream("What is the capital of France?")))"""
PROGRAMS = {
    "curl": ("", CLIENTS["curl"]),
    "openai": ("openai", CLIENTS["openai"]),
    "anthropic": ("anthropic", CLIENTS["anthropic"]),
    "ollama": ("ollama", CLIENTS["ollama"]),
    "litellm": ("litellm", CLIENTS["litellm"]),
    "ChatOpenAI": ("langchain_openai", CLIENTS["langchain"]),
    "ChatOllama": ("langchain_ollama", Client("ChatOllama", "python", CHAT_OLLAMA)),
    "pydantic-ai": ("pydantic_ai", CLIENTS["pydantic-ai"]),
    "openai-js": ("", CLIENTS["openai-js"]),
    "ai-sdk": ("", CLIENTS["ai-sdk"]),
}
INTERPRETERS = {
    "sh": ("sh", "-c"),
    "python": (sys.executable, "-c"),
    "js": ("node", "--input-type=module", "-e"),
}
PACKAGES = Path(__file__).parents[1] / "clients"
"""Those of JavaScript are found from here."""


@pytest.mark.slow
@pytest.mark.parametrize("name", PROGRAMS)
async def test_the_printed_lines_get_an_answer(name: str, tmp_path: Path):
    library, client = PROGRAMS[name]
    if library:
        pytest.importorskip(library)
    if client.language == "sh" and not shutil.which("sh"):
        pytest.skip("these lines are for a POSIX shell")
    if client.language == "js":
        install_npm_packages()
    async with running(tmp_path, backend=FakeBackend(tmp_path, script=Script(answer=ANSWER))) as server:
        lines = client.lines({"address": server.url, "model": MODEL, "key": "unused", "context": "4096"})
        command = [*INTERPRETERS[client.language], lines]
        done = await trio.run_process(command, cwd=PACKAGES, env={**os.environ, **OFFLINE}, capture_stdout=True)
    assert ANSWER in done.stdout.decode()
