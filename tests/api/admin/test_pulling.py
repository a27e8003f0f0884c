"""Pulling and deleting models over HTTP."""

from __future__ import annotations

import json
from contextlib import aclosing
from pathlib import Path
from typing import Any

import httpx
import pytest
import trio
import trio.lowlevel

from meshinfer.base.errors import BadInput, PeerLost
from meshinfer.base.ids import ModelId
from meshinfer.base.units import MIB
from meshinfer.config import Settings
from meshinfer.models.store import ModelStore
from meshinfer.topology.card import TransferReport
from tests.api.api_server import MODEL, Server, running
from tests.tools.backend import FakeBackend, Script

OTHER = "owner/other"


async def _pulls(server: Server) -> list[dict[str, Any]]:
    return (await server.http("GET", "/pulls")).json()["pulls"]


async def _models(server: Server) -> set[str]:
    return {model["model_id"] for model in (await server.http("GET", "/models")).json()["models"]}


async def test_pull_shows_its_progress_and_ends_with_complete(tmp_path: Path):
    load = trio.Event()
    backend = FakeBackend(tmp_path, script=Script(load=load))
    async with (
        running(tmp_path, backend=backend) as server,
        httpx.AsyncClient(base_url=server.url) as client,
        client.stream("POST", "/models/pull", json={"model": OTHER}) as response,
        aclosing(response.aiter_lines()) as lines,
    ):
        first = json.loads(await anext(lines))
        assert first == {**first, "model_id": OTHER, "done_bytes": 6 * MIB, "total_bytes": 12 * MIB, "failure": None}
        assert await _pulls(server) == [first]
        load.set()
        assert [json.loads(line) async for line in lines][-1] == {"complete": True}
        assert await _pulls(server) == []
        assert await _models(server) == {MODEL, OTHER}


async def test_pull_ends_when_its_last_client_leaves(tmp_path: Path):
    backend = FakeBackend(tmp_path, script=Script(load=trio.Event()))
    async with running(tmp_path, backend=backend) as server, httpx.AsyncClient(base_url=server.url) as client:
        async with client.stream("POST", "/models/pull", json={"model": OTHER}):
            async with client.stream("POST", "/models/pull", json={"model": OTHER}):
                pass
            (pull,) = backend.pulls.all()
            assert not pull.ended.is_set()
        await pull.ended.wait()
        assert await _models(server) == {MODEL}


async def test_pull_in_the_background_goes_on_until_it_is_cancelled(tmp_path: Path):
    backend = FakeBackend(tmp_path, script=Script(load=trio.Event()))
    async with running(tmp_path, backend=backend) as server:
        begun = await server.http("POST", "/models/pull", json={"model": OTHER, "background": True})
        assert (begun.status_code, begun.json()["model_id"]) == (202, OTHER)
        assert [pull["model_id"] for pull in await _pulls(server)] == [OTHER]
        assert (await server.http("DELETE", f"/pulls/{OTHER}")).status_code == 200
        assert await _pulls(server) == []
        assert (await server.http("DELETE", f"/pulls/{OTHER}")).status_code == 404


async def test_discarding_a_download_leaves_the_model_and_its_instance(tmp_path: Path):
    (partial := ModelStore(Settings(tmp_path).models_path).partial(ModelId(MODEL)).root).mkdir(parents=True)
    async with running(tmp_path) as server:
        await server.http("POST", "/instance", json={"model_id": MODEL})
        assert (await server.http("DELETE", f"/pulls/{MODEL}?discard=true&node=laptop-1")).status_code == 400
        assert (await server.http("DELETE", f"/pulls/{MODEL}?discard=true")).status_code == 200
        assert (partial.exists(), len(server.backend.instances()), await _models(server)) == (False, 1, {MODEL})


async def test_a_model_is_not_pulled_in_two_ways_at_once(tmp_path: Path):
    backend = FakeBackend(tmp_path, script=Script(load=trio.Event()))
    async with running(tmp_path, backend=backend) as server:
        body = {"model": OTHER, "background": True}
        assert (await server.http("POST", "/models/pull", json={**body, "spread": True})).status_code == 202
        refused = await server.http("POST", "/models/pull", json=body)
        assert (refused.status_code, "over the mesh" in refused.text) == (409, True)


async def test_a_pull_of_another_node_is_shown_and_cancelled(tmp_path: Path):
    async with running(tmp_path) as server:
        other = server.backend.topology().nodes[1]
        server.backend.set_card(other.node_id, transfers=(TransferReport(ModelId(OTHER), "downloading", 1, 4, 1),))
        (transfer,) = (await server.http("GET", "/models")).json()["transfers"]
        assert (transfer["node_name"], transfer["done_bytes"], transfer["total_bytes"]) == (other.name, 1, 4)
        assert (await server.http("DELETE", f"/pulls/{OTHER}")).status_code == 404
        assert (await server.http("DELETE", f"/pulls/{OTHER}?node=nobody")).status_code == 400
        assert (await server.http("DELETE", f"/pulls/{OTHER}?node={other.name}")).status_code == 200
        assert (await server.http("GET", "/models")).json()["transfers"] == []


async def test_failure_in_the_background_stays_visible(tmp_path: Path):
    backend = FakeBackend(tmp_path, script=Script(fail=PeerLost("the hub does not answer")))
    async with running(tmp_path, backend=backend) as server:
        await server.http("POST", "/models/pull", json={"model": OTHER, "background": True})
        (pull,) = backend.pulls.all()
        await pull.ended.wait()
        assert [one["failure"] for one in await _pulls(server)] == ["the hub does not answer"]


@pytest.mark.parametrize(
    ("body", "status"),
    [
        ({"model": "lama-3.2-1b"}, 404),
        ({"model": "/etc/passwd"}, 400),
        ({"model": "../models"}, 400),
        ({}, 400),
        ({"model": OTHER, "background": "yes"}, 400),
    ],
)
async def test_wrong_requests_are_refused(tmp_path: Path, body: dict[str, Any], status: int):
    async with running(tmp_path) as server:
        assert (await server.http("POST", "/models/pull", json=body)).status_code == status


async def test_deleting_frees_an_idle_model_and_removes_its_files(tmp_path: Path):
    async with running(tmp_path) as server:
        await server.http("POST", "/instance", json={"model_id": MODEL})
        assert (await server.http("DELETE", f"/models/{MODEL}")).json() == {"model_id": MODEL, "deleted": True}
        assert server.backend.instances() == ()
        assert await _models(server) == set()
        assert (await server.http("DELETE", f"/models/{MODEL}")).status_code == 404


async def test_early_failure_has_its_status(tmp_path: Path):
    class Gated(FakeBackend):
        async def _get(self, model_id: Any, progress: Any) -> None:
            await trio.lowlevel.checkpoint()
            raise BadInput("the repository is gated")

    async with running(tmp_path, backend=Gated(tmp_path)) as server:
        answer = await server.http("POST", "/models/pull", json={"model": OTHER})
    assert (answer.status_code, answer.json()["error"]["code"]) == (400, "bad_input")
