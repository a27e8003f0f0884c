"""A stored model stays reachable when the catalogue gets an alias that equals its id."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.api.api_server import ASK, running


@pytest.mark.parametrize("name", ["gpt-oss-20b", "Qwen3.5-9B"])
async def test_a_stored_id_beats_an_alias(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str):
    monkeypatch.setattr("tests.tools.backend.MODEL_ID", name)
    async with running(tmp_path) as server:
        for method, path, body in (
            ("POST", "/v1/chat/completions", ASK | {"model": name}),
            ("POST", "/api/chat", ASK | {"model": f"{name}:latest"}),
            ("POST", "/api/show", {"model": name}),
            ("POST", "/tokenize", {"model": name, "content": "hello"}),
            ("GET", f"/v1/models/{name}", None),
            ("GET", f"/instance/previews?model_id={name}", None),
        ):
            response = await server.http(method, path, json=body)
            assert response.status_code == 200, (path, response.text)
