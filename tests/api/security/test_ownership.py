"""Each kind of caller against each route that touches files, batches and responses. Two nodes have real APIs."""

from __future__ import annotations

import json
import logging
import re
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest.mock import patch

import httpx
import pytest
import trio

from meshinfer.api.security.access import ACCESS
from meshinfer.base.ids import handle_of
from meshinfer.extras.batches.api import job
from meshinfer.system.network.peer_account import PeerAccount
from tests.api.api_server import ASK, MODEL, Server, running
from tests.api.openai.test_background import room
from tests.extras.batches.api.test_batches import line
from tests.tools.backend import Script

TEXT = "the-salaries"
"""It is the content, the file name, the metadata and the answer."""

BY_ID = {
    "GET /v1/files/{file_id}": ("file", "output"),
    "GET /v1/files/{file_id}/content": ("file", "output"),
    "GET /v1/batches/{batch_id}": ("batch", "running batch"),
    "GET /v1/responses/{response_id}": ("response", "running response"),
    "GET /v1/responses/{response_id}/input_items": ("response", "running response"),
    "GET /v1/chat/completions/{completion_id}": ("chat",),
    "POST /v1/batches/{batch_id}/cancel": ("running batch",),
    "POST /v1/responses/{response_id}/cancel": ("running response",),
    "DELETE /v1/files/{file_id}": ("file", "output"),
    "DELETE /v1/batches/{batch_id}": ("batch", "running batch"),
    "DELETE /v1/responses/{response_id}": ("response", "running response"),
    "DELETE /v1/chat/completions/{completion_id}": ("chat",),
}
"""The routes with an id in their path, and the objects to try. Deletions come last."""
BY_HANDLE = {"GET /v1/batches/{batch_id}", "POST /v1/batches/{batch_id}/cancel"}
REFERRING = {"POST /v1/batches", "POST /v1/chat/completions", "POST /v1/messages", "POST /v1/responses"}
"""The routes with an id in their body. Each has a case in `references`."""
LISTS = {"GET /v1/files", "GET /v1/batches", "GET /stored"}
REPORTS = {"GET /events", "GET /metrics", "GET /state", "GET /instance", "GET /keys", "GET /cache", "GET /api/ps"}
SPARING = {
    "DELETE /cache": None,
    "PUT /cache": {"enabled": False, "scope": "mesh"},
    "DELETE /api/delete": {"model": MODEL},
    "DELETE /models/{model:path}": None,
    "DELETE /loads/{model_id:path}": None,
    "DELETE /pulls/{model:path}": None,
    "DELETE /instance/{instance_id}": None,
    "DELETE /keys/{name}": None,
}
"""The routes that delete something else, with their bodies. They may name running batches."""
OTHERS = {
    "this file has its own check": "POST /v1/files, POST /v1/cancel/{request_id}, DELETE /stored",
    "it reads a file as its protocol's chat route does": "POST /v1/messages/count_tokens, POST /tokenize",
    "test_key_usage.py": "GET /usage, PUT /keys/{name}",
    "tests/api/admin/test_cache.py": "DELETE /cache/chats/{cache_id}",
    "tests/sim/failover/test_stored_files.py": "DELETE /members/{node:path}",
    "tests/node/test_logs.py, and the report in tests/e2e/test_features.py": "GET /logs",
    "saved chats: test_client_keys.py": """GET /api/tags, POST /api/show, POST /api/create, POST /api/copy, GET /models,
        GET /v1/models, GET /v1/models/{model_id:path}""",
    "it computes, and takes no id": """POST /api/chat, POST /api/generate, POST /api/embed, POST /api/embeddings,
        POST /v1/completions, POST /v1/decisions, POST /v1/systemone, POST /v1/embeddings, POST /v1/rerank,
        POST /v2/rerank, POST /detokenize, POST /documents, POST /bench/completions""",
    "it concerns models": """POST /api/pull, POST /models/pull, POST /models/fetch, GET /models/forms, GET /models/found,
        GET /pulls, POST /instance, GET /instance/previews, GET /instance/previews/latest, GET /instance/{instance_id},
        POST /instance/{instance_id}/check, POST /instance/{instance_id}/drop/{node:path}, POST /loads""",
    "it concerns the mesh": """POST /invitation, POST /keys, GET /members, GET /members/{node:path}, GET /name, PUT /name,
        DELETE /name, GET /node_id, GET /pause, PUT /pause, DELETE /pause, GET /topology, GET /topology/losses,
        GET /topology/remarks, GET /topology/versions/{node:path}, GET /topology/wifi, GET /health,
        GET /healthz, GET /readyz, GET /api/version""",
    "it serves the page": """GET /, GET /docs, GET /openapi.json, GET /page/{name:path}, POST /page/sign-in,
        POST /page/sign-out, POST /page/failover""",
}
"""All other routes, by the reason why the tables above lack them."""


async def test_every_route_is_classified(tmp_path: Path) -> None:
    others = [route.strip() for routes in OTHERS.values() for route in routes.split(",")]
    classified = [*BY_ID, *REFERRING, *LISTS, *REPORTS, *SPARING, *others]
    assert sorted(classified) == sorted(ACCESS)
    async with running(tmp_path) as server:  # the app may have a route that `ACCESS` lacks
        paths = (await server.http("GET", "/openapi.json")).json()["paths"]
    served = {f"{method.upper()} {path}" for path, operations in paths.items() for method in operations}
    assert served <= {each.replace(":path", "") for each in classified}


@dataclass
class Caller:
    name: str
    server: Server
    key: str = ""

    async def ask(self, route: str, named: str = "", body: Any = None, **options: Any) -> httpx.Response:
        method, path = re.sub(r"{.+}", named, route).split()
        headers = {"authorization": f"Bearer {self.key}"} if self.key else {}
        if path != "/events":
            return await self.server.http(method, path, json=body, headers=headers, **options)

        def first_event() -> httpx.Response:
            with httpx.stream(method, self.server.url + path, headers=headers, timeout=30) as response:
                return httpx.Response(response.status_code, text=next(response.iter_lines()).removeprefix("data: "))

        return await trio.to_thread.run_sync(first_event)

    async def store(self) -> dict[str, str]:
        """Store one object of each kind, and return their ids."""

        async def upload(name: str, content: str, purpose: str) -> str:
            form = {"data": {"purpose": purpose}, "files": {"file": (name, content.encode())}}
            return (await self.ask("POST /v1/files", **form)).json()["id"]

        async def create(route: str, body: Any) -> Any:
            return (await self.ask(route, body=body)).json()

        backend, ids = self.server.backend, {"file": await upload(f"{TEXT}.txt", TEXT, "user_data")}
        backend.script = Script(TEXT)
        ids["input"] = await upload(f"{TEXT}.jsonl", line(TEXT), "batch")
        order = {"input_file_id": ids["input"], "endpoint": "/v1/chat/completions", "metadata": {"name": TEXT}}
        ids["batch"] = (await create("POST /v1/batches", order))["id"]
        response = await create("POST /v1/responses", {"model": MODEL, "input": TEXT})
        ids["response"], ids["item"] = response["id"], response["output"][0]["id"]
        chat = await self.ask("POST /v1/chat/completions", body={**ASK, "background": True, "stream": True})
        ids["chat"] = f"chatcmpl-{chat.headers['x-request-id']}"
        with trio.fail_after(30):
            while not (output := (await self.ask(f"GET /v1/batches/{ids['batch']}")).json()["output_file_id"]):  # noqa: ASYNC110
                await trio.sleep(0.02)
            ids["output"], backend.script, before = output, Script(TEXT, silent_after_tokens=1), len(backend.running)
            ids["running batch"] = (await create("POST /v1/batches", order))["id"]
            ids["running response"] = (
                await create("POST /v1/responses", {"model": MODEL, "input": TEXT, "background": True})
            )["id"]
            while len(backend.running) < before + 2:  # noqa: ASYNC110
                await trio.sleep(0.02)
        backend.script = Script("Paris.")
        return ids

    async def statuses(self, ids: dict[str, str], method: str, routes: Any = BY_ID) -> set[int]:
        cases = [(route, ids[kind]) for route in routes if route.startswith(method) for kind in BY_ID[route]]
        return {(await self.ask(route, named, params=_query(route))).status_code for route, named in cases}


class OtherAccount(Caller):
    """A local account without a valid key. test_accounts.py has real ones."""

    async def ask(self, route: str, named: str = "", body: Any = None, **options: Any) -> httpx.Response:
        with patch("meshinfer.api.http.server.peer_account", return_value=PeerAccount("1001")):
            return await super().ask(route, named, body, **options)


def _query(route: str) -> dict[str, bool]:
    return {"stream": True} if route.startswith("GET /v1/chat") else {}


def references(ids: dict[str, str]) -> list[tuple[str, Any]]:
    def chat(part: Any) -> Any:
        return {"model": MODEL, "max_tokens": 9, "messages": [{"role": "user", "content": [part]}]}

    response, file_id = {"model": MODEL, "store": False}, ids["file"]
    return [
        ("POST /v1/chat/completions", chat({"type": "file", "file": {"file_id": file_id}})),
        ("POST /v1/messages", chat({"type": "document", "source": {"type": "file", "file_id": file_id}})),
        (
            "POST /v1/responses",
            response | {"input": [{"role": "user", "content": [{"type": "input_file", "file_id": file_id}]}]},
        ),
        ("POST /v1/responses", response | {"input": "?", "previous_response_id": ids["response"]}),
        ("POST /v1/responses", response | {"input": [{"id": ids["item"]}, {"role": "user", "content": "?"}]}),
        ("POST /v1/batches", {"input_file_id": ids["input"], "endpoint": "/v1/chat/completions"}),
    ]


def secrets_in(text: str, ids: dict[str, str]) -> list[str]:
    return [each for each in (TEXT, *re.findall("[0-9a-f]{32}", json.dumps(ids))) if each in text]


def handles_of(ids: dict[str, str]) -> dict[str, str]:
    return {kind: re.sub("[0-9a-f]{32}", lambda found: handle_of(found[0]), named) for kind, named in ids.items()}


@pytest.mark.ci
@pytest.mark.parametrize("sender_name", ["owner", "ann"])
async def test_each_caller_has_its_rights_on_each_route(
    tmp_path: Path, sender_name: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(job, "_COMMIT_SECONDS", 0.02)
    caplog.set_level(logging.DEBUG, "meshinfer")
    async with room(tmp_path) as nodes:
        here, there = nodes.servers
        for server, node in zip(nodes.servers, nodes.cluster.nodes, strict=True):
            server.backend.cache = node.services.cache
        ann, bob = [(await here.http("POST", "/keys", json={"name": name})).json()["key"] for name in ("ann", "bob")]
        owner, other_owner = Caller("owner", here), Caller("other owner", there)
        callers = [owner, other_owner, Caller("ann", here, ann), Caller("ann", there, ann), Caller("bob", there, bob)]
        callers.append(OtherAccount("other account", here, "unused"))
        sender = next(each for each in callers if each.name == sender_name)
        ids = await sender.store()
        handles, others = handles_of(ids), [each for each in callers if each.name != sender_name]
        with_id = [each for each in callers if each.key == sender.key]

        for caller in callers:
            replies = [await caller.ask(route, params={"others": True}) for route in sorted(LISTS)]
            counts, batches, files = (each.json() for each in replies)
            if caller not in others:
                assert counts["own"]["summary"] == "2 files, 2 batches and 3 stored responses"
                assert {each["id"] for each in files["data"]} == {ids[each] for each in ("file", "input", "output")}
                assert {each["id"] for each in batches["data"]} == {ids["batch"], ids["running batch"]}
                continue
            running_work = [] if caller.key else [(handles["running batch"], 1)]
            assert [(each["id"], each["request_counts"]["total"]) for each in batches["data"]] == running_work
            assert (await caller.ask("GET /v1/batches")).json()["data"] == files["data"] == []
            replies += [await caller.ask(route) for route in REPORTS]
            replies += [await caller.ask(route, handles["running batch"]) for route in BY_HANDLE if "GET" in route]
            assert secrets_in("".join(each.text for each in replies), ids) == [], caller.name
            assert (await caller.ask("DELETE /stored")).json()["summary"] == ""
            assert await caller.statuses(handles, "", BY_HANDLE if caller.key else ()) <= {404}
            assert await caller.statuses(handles, "", [each for each in BY_ID if each not in BY_HANDLE]) <= {403, 404}

        assert {route for route, _ in references(ids)} == REFERRING
        for caller in (each for each in callers if each not in with_id):
            assert await caller.statuses(ids, "") == {404}, caller.name
            for route, body in references(ids):
                reply = await caller.ask(route, body=body)
                assert reply.is_client_error or "does not remember" in reply.headers["x-meshinfer-warning"], body
            if caller.key:
                for named in (ids["running response"], handles["running response"]):
                    assert (await caller.ask("POST /v1/cancel/{request_id}", named)).status_code == 404

        for route, body in SPARING.items():
            named = "ann" if "keys" in route and sender.key else "bob" if "keys" in route else MODEL
            reply = await other_owner.ask(route, named, body)
            assert reply.status_code < 500, route
            assert secrets_in(reply.text, ids) == [], route
        assert (await sender.ask("POST /v1/files")).status_code == 409, "the cache is off"
        assert await sender.statuses(ids, "GET") == {200}
        await other_owner.ask("PUT /cache", body={"enabled": True, "scope": "mesh"})

        for caller in with_id:
            assert await caller.statuses(ids, "GET") == {200}, caller.name
            for route, body in references(ids):
                reply = await caller.ask(route, body=body)
                assert (reply.status_code, reply.headers.get("x-meshinfer-warning")) == (200, None), reply.text

        stopped = await other_owner.ask("POST /v1/batches/{batch_id}/cancel", handles["running batch"])
        assert (stopped.json()["status"][:6], secrets_in(stopped.text, ids)) == ("cancel", [])
        events = (await owner.ask("GET /events")).json()["changed"]["requests"]
        assert (handle := handles["running response"].removeprefix("resp_")) in events
        assert (await owner.ask("POST /v1/cancel/{request_id}", handle)).json()["cancelled"]
        assert (await sender.ask("GET /v1/responses/{response_id}", ids["running response"])).json()[
            "status"
        ] == "cancelled"

        assert await with_id[-1].statuses(ids, "POST") == await with_id[-1].statuses(ids, "DELETE") == {200}
        assert await sender.statuses(ids, "GET") == {404}
        assert (await sender.ask("DELETE /stored")).json()["files"] == 1
        assert not any((await sender.ask("GET /stored")).json()["own"].values())
        tombstones = [path.read_text() for node in nodes.cluster.nodes for path in node.home.glob("deleted-*.json")]
        assert tombstones
        logged = [each.getMessage() for each in caplog.records if each.name.startswith("meshinfer")]
        sessions = [each.session_id for server in nodes.servers for each in server.backend.requests]
        assert secrets_in("".join([*tombstones, *logged, *sessions]), ids) == []
