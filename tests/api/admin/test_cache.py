"""The routes of the prefix cache, and the ways in which a request keeps its cache off disks."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from meshinfer.api.backend import MemberEntry
from meshinfer.base.errors import DeadlineExceeded, Refused
from meshinfer.base.ids import ModelId, NodeId
from meshinfer.base.units import MIB
from tests.api.api_server import ASK, MODEL, Server, running
from tests.tools.backend import NODE_IDS

OTHER = ModelId("fake/other")


async def cached(server: Server) -> list[list[str]]:
    nodes = (await server.http("GET", "/cache")).json()["nodes"]
    return [sorted(model["model_id"] for model in node["models"]) for node in nodes]


async def test_a_clear_takes_one_node_one_model_or_everything(tmp_path: Path) -> None:
    async with running(tmp_path) as server:
        for node in NODE_IDS:
            server.backend.cache.fill(node)
            server.backend.cache.fill(node, OTHER)
        for bad in ("modle=tiny", "model=", "node=", "node=nobody", "model=nothing", "model=../x"):
            assert (await server.http("DELETE", f"/cache?{bad}")).status_code in {400, 404}, bad
        (node,) = (await server.http("DELETE", "/cache?node=laptop-1")).json()["nodes"]
        assert node["freed_bytes"] >= 2 * MIB
        assert await cached(server) == [[OTHER, MODEL], [], [OTHER, MODEL]]
        await server.http("DELETE", "/cache?model=other")
        assert await cached(server) == [[MODEL], [], [MODEL]]
        await server.http("DELETE", "/cache")
        assert await cached(server) == [[], [], []]


async def test_a_client_clears_only_its_own_chat(tmp_path: Path) -> None:
    async with running(tmp_path) as server:
        keys = [(await server.http("POST", "/keys", json={"name": name})).json()["key"] for name in ("ann", "bob")]
        ann, bob = ({"authorization": f"Bearer {key}"} for key in keys)
        for node, headers in zip(NODE_IDS, (ann, bob, {}), strict=True):
            await server.http("POST", "/v1/chat/completions", json={**ASK, "cache_id": "one"}, headers=headers)
            server.backend.cache.fill(node, salt=server.backend.requests[-1].cache_salt)
        for cache_id, status, first in (("x" * 65, 400, [MODEL]), ("two", 204, [MODEL]), ("one", 204, [])):
            assert (await server.http("DELETE", f"/cache/chats/{cache_id}", headers=ann)).status_code == status
            assert await cached(server) == [first, [MODEL], [MODEL]]
        assert (
            "A-Za-z0-9_-" in (await server.http("DELETE", "/cache/chats/a.b", headers=ann)).json()["error"]["message"]
        )


async def test_nodes_that_were_not_reached_are_named(tmp_path: Path) -> None:
    async with running(tmp_path) as server:
        server.backend.cache.failures = {NODE_IDS[1]: DeadlineExceeded("late"), NODE_IDS[2]: Refused("it is leaving")}
        server.backend.missing.append(MemberEntry(NodeId("away"), "asleep", "dead", "silent", 0.0))
        answer = (await server.http("DELETE", "/cache")).json()
        assert [node["state"] for node in answer["nodes"]] == ["on"]
        assert [node["name"] for node in answer["unreached"]] == ["asleep", "laptop-1", "laptop-2"]


async def test_the_switches_of_node_and_mesh_are_separate(tmp_path: Path) -> None:
    async with running(tmp_path) as server:

        async def states(**body: Any) -> list[str]:
            return [node["state"] for node in (await server.http("PUT", "/cache", json=body)).json()["nodes"]]

        assert (await server.http("PUT", "/cache", json={"enabled": "no"})).status_code == 400
        assert await states(enabled=False) == ["off_for_node"]
        assert await states(enabled=False, scope="mesh") == ["off_for_node", "off_for_mesh", "off_for_mesh"]
        assert await states(enabled=True, scope="mesh") == ["off_for_node", "on", "on"]


async def test_other_sites_and_clients_without_the_key_cannot_use_the_routes(tmp_path: Path) -> None:
    for settings, headers, status in (({"api_key": "secret"}, {}, 401), ({}, {"origin": "https://site.example"}, 403)):
        async with running(tmp_path, **settings) as server:
            for method in ("GET", "DELETE", "PUT"):
                assert (await server.http(method, "/cache", headers=headers)).status_code == status


@pytest.mark.parametrize("holders", [1, 2])
async def test_the_last_whole_copy_of_a_model_takes_its_replicas_along(tmp_path: Path, holders: int) -> None:
    async with running(tmp_path) as server:
        model = OTHER if holders == 1 else ModelId(MODEL)
        await server.http("POST", "/models/pull", json={"model": model})
        server.backend.cache.fill(NODE_IDS[2], model)
        assert (await server.http("DELETE", f"/models/{model}")).status_code == 200
        assert (await cached(server))[2] == [model] * (holders - 1)


async def test_a_request_of_any_protocol_can_keep_its_cache_off_disks(tmp_path: Path) -> None:
    bodies = {
        "/v1/chat/completions": ASK,
        "/v1/completions": {"model": MODEL, "prompt": "hello"},
        "/v1/responses": {"model": MODEL, "input": "hello"},
        "/v1/messages": ASK,
        "/api/chat": ASK,
        "/api/generate": {"model": MODEL, "prompt": "hello"},
    }
    ways: list[tuple[dict[str, Any], dict[str, str], bool]] = [
        ({"store": False, "prompt_cache_retention": "24h"}, {"cache-control": "no-cache"}, True),
        ({}, {"cache-control": "no-cache, No-Store"}, False),
        ({"prompt_cache_retention": "in_memory"}, {}, False),
        ({"cache_prompt": False}, {}, False),
    ]
    async with running(tmp_path) as server:
        for path, body in bodies.items():
            for fields, headers, is_stored in ways:
                assert (await server.http("POST", path, json=body | fields, headers=headers)).status_code == 200
                assert server.backend.requests.pop().stores_cache == is_stored, (path, fields, headers)
