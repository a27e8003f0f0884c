"""POST /models/fetch: copying a model from other nodes."""

from __future__ import annotations

import json
from pathlib import Path

from meshinfer.base.errors import PeerLost
from tests.api.api_server import MODEL, running
from tests.tools.backend import FakeBackend, Script


async def test_copying_a_model_ends_with_complete(tmp_path: Path):
    async with running(tmp_path) as server:
        answer = await server.http("POST", "/models/fetch", json={"model": MODEL})
    assert answer.status_code == 200
    assert json.loads(answer.text.splitlines()[-1]) == {"complete": True}


async def test_a_failed_copy_says_why(tmp_path: Path):
    backend = FakeBackend(tmp_path, script=Script(fail=PeerLost("the other node left")))
    async with running(tmp_path, backend=backend) as server:
        answer = await server.http("POST", "/models/fetch", json={"model": MODEL})
    assert "the other node left" in json.loads(answer.text.splitlines()[-1])["error"]["message"]


async def test_only_models_of_the_mesh_can_be_copied(tmp_path: Path):
    async with running(tmp_path) as server:
        assert (await server.http("POST", "/models/fetch", json={"model": "owner/none"})).status_code == 404
        assert (await server.http("POST", "/models/fetch", json={})).status_code == 400
