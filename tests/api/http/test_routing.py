"""Each route is found in the spellings that clients use for it, and an error says which routes exist."""

from __future__ import annotations

import re
from pathlib import Path

import anthropic
import httpx
import openai
import pytest

from tests.api.api_server import ASK, MODEL, Server, running


@pytest.mark.parametrize("suffix", ["", "/", "/v1", "/v1/", "/v1/v1", "//v1"])
async def test_openai_client_works_with_any_spelling_of_the_base_url(tmp_path: Path, suffix: str):
    def ask(client: openai.OpenAI) -> tuple[str | None, list[str]]:
        answer = client.chat.completions.create(**ASK)
        return answer.choices[0].finish_reason, [model.id for model in client.models.list()]

    async with running(tmp_path) as server:
        url = server.url + suffix
        found = await server.openai(lambda client: ask(client.with_options(base_url=url)))
    assert found == ("stop", [MODEL])


@pytest.mark.parametrize("suffix", ["/", "/v1", "/v1/"])
async def test_anthropic_client_works_with_any_spelling_of_the_base_url(tmp_path: Path, suffix: str):
    async with running(tmp_path) as server:
        found = await server.anthropic(
            lambda client: client.with_options(base_url=server.url + suffix).messages.create(**ASK, max_tokens=5)
        )
    assert found.stop_reason == "max_tokens"


async def _status_and_text(server: Server, method: str, path: str) -> tuple[int, str]:
    answer = await server.http(method, path)
    return answer.status_code, answer.text


async def test_unknown_path_names_the_base_url_and_the_routes(tmp_path: Path):
    async with running(tmp_path) as server:
        answer = await server.http("POST", "/v2/chat/completions", json=ASK)
        error = answer.json()["error"]
        assert (answer.status_code, error["code"]) == (404, "not_found")
        for part in (f"{server.url}/v1.", "POST /v1/chat/completions", f"{server.url}/docs"):
            assert part in error["message"]
        assert len(error["message"]) < 300


def _official_paths() -> set[str]:
    """The paths under `/v1` in the official clients. Of a resource that we lack, only its root."""
    sources = (file for each in (openai, anthropic) for file in Path(each.__path__[0], "resources").rglob("*.py"))
    found = (path for file in sources for path in re.findall(r'"(/[a-z][^" ?]*)', file.read_text(encoding="utf-8")))
    paths = {"/".join(re.sub(r"{.*?}", "a", path.removeprefix("/v1")).split("/")[:5]) for path in found}
    ours = "responses", "chat", "files", "batches", "models", "messages"
    return {path if path.split("/")[1] in ours else "/" + path.split("/")[1] for path in paths}


async def test_no_route_of_the_official_clients_blames_the_base_url(tmp_path: Path):
    paths = _official_paths()
    async with running(tmp_path) as server, httpx.AsyncClient(base_url=server.url) as client:
        assert [path for path in paths if "base URL" in (await client.put(f"/v1{path}")).text] == []
        assert "does not support" in (await client.post("/v1/responses/compact")).text


async def test_methods_of_a_path(tmp_path: Path):
    async with running(tmp_path) as server:
        wrong = await server.http("GET", "/v1/chat/completions")
        assert (wrong.status_code, wrong.headers["allow"]) == (405, "POST")
        assert (await server.http("DELETE", "/instance")).headers["allow"] == "GET, HEAD, POST"
        options = await server.http("OPTIONS", "/v1/chat/completions")
        assert (options.status_code, options.headers["allow"]) == (204, "POST, OPTIONS")
        assert await _status_and_text(server, "OPTIONS", "/nothing") != (204, "")
        for path in ("/", "/v1/models", "/healthz"):
            assert await _status_and_text(server, "HEAD", path) == (200, "")
