"""Keys for clients: what they may do, and what they may not."""

from __future__ import annotations

import json
import re
import zlib
from collections.abc import AsyncGenerator
from contextlib import ExitStack, asynccontextmanager
from itertools import permutations
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import httpx
import pytest
import trio
from starlette.responses import Response

from meshinfer.api.admin import events
from meshinfer.api.admin.health import HealthApi
from meshinfer.api.admin.recent_requests import RequestProgress
from meshinfer.api.http.routing import route
from meshinfer.api.in_flight import InFlight
from meshinfer.api.preparation import RequestContext
from meshinfer.base.errors import QueueFull
from meshinfer.base.polling import wait_until
from meshinfer.prefix_cache.blocks import chat_salt, chat_tag, key_id_of, without_chat
from meshinfer.wire.records import BATCH_PRIORITY
from tests.api.api_server import ASK, MODEL, Server, running
from tests.tools.backend import NODE_IDS, Script
from tests.tools.text import CHAT_TEMPLATE, tiny_tokenizer, write_tiny_text

OWNER = "the-owners-key"
OPEN = {"GET /", "GET /docs", "GET /openapi.json", "GET /health", "GET /healthz", "GET /readyz"}
FOR_CLIENTS = {
    "DELETE /cache/chats/{cache_id}",
    *(f"POST /v1/{path}" for path in ("chat/completions", "completions", "messages", "messages/count_tokens")),
    *(f"POST /api/{path}" for path in ("chat", "generate", "embed", "embeddings", "show")),
    *(f"POST {path}" for path in ("/v1/embeddings", "/v1/rerank", "/v2/rerank", "/tokenize", "/detokenize")),
    *(f"GET {path}" for path in ("/v1/models", "/v1/models/{model_id}", "/models", "/instance", "/events")),
    *(f"GET /api/{path}" for path in ("tags", "ps", "version")),
    *(f"POST /v1/{path}" for path in ("decisions", "systemone", "files", "batches", "batches/{batch_id}/cancel")),
    *(f"GET /v1/{path}" for path in ("files", "files/{file_id}/content", "batches")),
    *(f"{method} /v1/{path}" for method in ("GET", "DELETE") for path in ("files/{file_id}", "batches/{batch_id}")),
    "POST /v1/responses",
    "GET /v1/responses/{response_id}",
    "GET /v1/responses/{response_id}/input_items",
    "DELETE /v1/responses/{response_id}",
    "POST /v1/responses/{response_id}/cancel",
    "GET /v1/chat/completions/{completion_id}",
    "DELETE /v1/chat/completions/{completion_id}",
    "POST /v1/cancel/{request_id}",
    "POST /page/failover",
    "POST /documents",
    "GET /name",
    "GET /usage",
    "GET /stored",
    "DELETE /stored",
}


def bearer(key: str) -> dict[str, str]:
    return {"authorization": f"Bearer {key}"} if key else {}


class Keyed:
    """A server with the owner's key, and the keys of two clients."""

    def __init__(self, server: Server, client: httpx.AsyncClient) -> None:
        self.server, self.backend, self.client = server, server.backend, client
        self.ann = self.bob = ""

    async def ask(self, key: str, method: str, path: str, body: Any = None) -> httpx.Response:
        return await self.client.request(method, path, json=body, headers=bearer(key))

    async def add(self, name: str) -> str:
        return (await self.ask(OWNER, "POST", "/keys", {"name": name})).json()["key"]

    async def first_event(self, key: str) -> Any:
        def read() -> Any:
            with httpx.stream("GET", f"{self.server.url}/events", headers=bearer(key), timeout=30) as response:
                return json.loads(next(response.iter_lines()).removeprefix("data: "))

        return await trio.to_thread.run_sync(read)

    async def running(self, count: int) -> None:
        with trio.fail_after(30):
            await wait_until(lambda: len(self.backend.running) == count, 0.01)


@asynccontextmanager
async def keyed(directory: Path, **settings: Any) -> AsyncGenerator[Keyed]:
    async with (
        running(directory, **{"api_key": OWNER, **settings}) as server,
        httpx.AsyncClient(base_url=server.url, timeout=30) as client,
    ):
        node = Keyed(server, client)
        node.ann, node.bob = await node.add("ann"), await node.add("bob")
        yield node


async def test_every_route_judges_no_key_a_clients_a_removed_one_and_the_owners(tmp_path: Path) -> None:
    async with keyed(tmp_path) as node:
        assert (await node.ask(OWNER, "DELETE", "/keys/bob")).status_code == 200
        expired = (await node.ask(OWNER, "POST", "/keys", {"name": "cleo", "expires_in": 0})).json()["key"]
        paths, seen = (await node.ask("", "GET", "/openapi.json")).json()["paths"], set[str]()

        async def refusal(key: str, method: str, path: str) -> int:
            url = re.sub(r"{\w+}", "unknown", path)
            url += "?model=smollm2-135m" * (path == "/models/forms")  # planning the whole catalogue takes long
            async with node.client.stream(method, url, json={}, headers=bearer(key)) as response:
                node.client.cookies.clear()
                assert response.status_code < 500, (method, path)
                return response.status_code if response.status_code in {401, 403} else 0

        for path, operations in paths.items():
            for method, operation in operations.items():
                seen.add(name := f"{method.upper()} {path}")
                found = [await refusal(key, method, path) for key in ("", node.bob, node.ann, OWNER)]
                assert await refusal(expired, method, path) == found[1], name
                is_open = name in OPEN or (path.startswith("/page/") and name not in FOR_CLIENTS)
                if path == "/page/sign-in":
                    assert found == [401] * 4, "it takes the key from its body"
                else:
                    assert found == ([0] * 4 if is_open else [401, 401, 0 if name in FOR_CLIENTS else 403, 0]), name
                assert operation["x-client-keys"] == (is_open or name in FOR_CLIENTS), name
        assert seen > OPEN | FOR_CLIENTS | {"POST /invitation", "POST /keys", "DELETE /members/{node}", "PUT /pause"}


async def test_a_private_model_exists_only_for_the_owner_until_it_is_shared(tmp_path: Path) -> None:
    async with keyed(tmp_path) as node:
        chat = {"from": MODEL, "messages": [{"role": "user", "content": "my diagnosis"}], "stream": False}
        for path, body in (
            ("/api/create", {"model": "diary", "private": True, **chat}),
            ("/api/copy", {"source": "diary", "destination": "diary-copy"}),
            ("/api/create", {"model": "diary-child", "from": "diary", "stream": False}),
        ):
            assert (await node.ask(OWNER, "POST", path, body)).status_code == 200

        async def seen_by(key: str) -> set[tuple[bool, int, int]]:
            lists = [(await node.ask(key, "GET", path)).text for path in ("/api/tags", "/v1/models")]
            lists.append(json.dumps((await node.first_event(key))["changed"]["own_models"]))
            found = set[tuple[bool, int, int]]()
            for name in ("diary", "diary-copy", "diary-child"):
                shown = await node.ask(key, "POST", "/api/show", {"model": name})
                assert ("my diagnosis" in shown.text) == (key == OWNER)
                answer = await node.ask(key, "POST", "/v1/chat/completions", {**ASK, "model": name})
                found.add((any(name in each for each in lists), shown.status_code, answer.status_code))
            return found

        assert await seen_by(OWNER) == {(True, 200, 200)}
        assert "diary" not in json.dumps(await node.first_event(node.ann))
        assert await seen_by(node.ann) == {(False, 404, 404)}
        assert "diary" not in "".join(
            [(await node.ask(node.ann, "GET", path)).text for path in ("/api/ps", "/instance")]
        )
        await node.ask(OWNER, "POST", "/api/copy", {"source": "diary", "destination": "diary", "private": False})
        assert await seen_by(node.ann) == {(True, 200, 200), (False, 404, 404)}
        await node.ask(OWNER, "DELETE", "/api/delete", {"model": "diary"})
        assert "diary" not in (await node.ask(node.ann, "GET", "/models")).text


SAVED = [{"role": "user", "content": "Quillfeather"}, {"role": "assistant", "content": "Noted"}]


@pytest.mark.parametrize("is_from_ollama", [False, True])
async def test_only_the_owner_reads_the_messages_of_a_shared_model(tmp_path: Path, is_from_ollama: bool) -> None:
    async with keyed(tmp_path, context_tokens=2048) as node:
        stored = {"messages": [list(each.values()) for each in SAVED]} if is_from_ollama else {}
        (tmp_path / "tiny" / "generation_config.json").write_text(json.dumps({"modelfile": stored}))
        made = {"from": MODEL, "system": "CLERK", "messages": [] if is_from_ollama else SAVED}

        async def post(key: str, path: str, **body: Any) -> httpx.Response:
            response = await node.ask(key, "POST", path, {"model": "clerk", "stream": False, **body})
            assert response.status_code == 200, response.text
            return response

        def last_prompt() -> str:
            return tiny_tokenizer().decode(list(node.backend.requests[-1].prompt_ids))

        await post(OWNER, "/api/create", **made)
        chat, text = {"messages": [{"role": "user", "content": "hello"}]}, {"prompt": "hello"}
        for key in (OWNER, node.ann):
            rendered = await post(key, "/api/chat", **chat, _debug_render_only=True)
            assert ("only the owner may read them" in f"{rendered.headers}") == (key != OWNER)
            await post(key, "/api/generate", **text, template="{{ range .Messages }}{{ .Content }}{{ end }}")
            for shown in (
                last_prompt(),
                rendered.text,
                (await post(key, "/api/generate", **text, _debug_render_only=True)).text,
                (await post(key, "/api/show")).text,
                tiny_tokenizer().decode((await post(key, "/tokenize", **chat)).json()["tokens"]),
            ):
                assert ("CLERK" in shown, "Quillfeather" in shown) == (True, key == OWNER)

        context = (await post(node.ann, "/api/generate", **text)).json()["context"]
        assert "Quillfeather" in last_prompt(), "the model still reads them"
        assert b"Quillfeather" not in zlib.decompress(bytes(context))
        await post(node.ann, "/v1/completions", **text, echo=True, logprobs=1, max_tokens=1)
        assert last_prompt() == "hello"


async def test_a_templates_error_quotes_no_saved_message_to_a_client(tmp_path: Path) -> None:
    async with keyed(tmp_path) as node:
        refusal = "{% if messages[-1].role == 'assistant' or messages | length > 3 %}{{ raise_exception(messages) }}"
        write_tiny_text(tmp_path / "tiny", chat_template=refusal + "{% endif %}" + CHAT_TEMPLATE)
        await node.ask(OWNER, "POST", "/api/create", {"model": "clerk", "from": MODEL, "messages": SAVED})
        mine, other = {"role": "user", "content": "mine"}, {"role": "assistant", "content": "other"}
        for key, messages, quoted in (
            (OWNER, [mine, other, mine], (True, True)),
            (node.ann, [mine, other, mine], (False, False)),
            (node.ann, [mine, other, mine, other, mine], (False, True)),
        ):
            for path in ("/api/chat", "/v1/chat/completions", "/v1/messages/count_tokens"):
                response = await node.ask(key, "POST", path, {"model": "clerk", "messages": messages})
                assert response.status_code == 400
                assert ("Quillfeather" in response.text, "mine" in response.text) == quoted


async def test_a_new_route_is_closed_to_clients(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    @route("GET", "/new")
    async def new(_self: object, _request: object) -> Response:
        return Response()

    monkeypatch.setattr(HealthApi, "new", new, raising=False)
    async with keyed(tmp_path) as node:
        for path in ("/new", "/new/", f"{node.server.url}//new"):
            assert [(await node.ask(key, "GET", path)).status_code for key in (node.ann, OWNER)] == [403, 200]


async def test_only_the_hash_is_kept_and_no_list_has_it(tmp_path: Path) -> None:
    async with keyed(tmp_path) as node:
        first, _ = records = node.backend.registry.records
        assert all(node.ann.encode() not in each.to_json() for each in records)
        assert [each["name"] for each in (await node.ask(OWNER, "GET", "/keys")).json()["keys"]] == ["ann", "bob"]
        assert first.key not in (await node.ask(node.bob, "GET", "/models")).text
        assert (await node.ask(first.key, "GET", "/v1/models")).status_code == 401


@pytest.mark.parametrize(
    ("name", "status"),
    [
        ("ANN", 409),
        ("", 400),
        (" ", 400),
        ("..", 400),
        ("a/b", 400),
        ("a\nb", 400),
        ("x" * 65, 400),
        ("Zoë's 50% #1?", 201),
    ],
)
async def test_names_of_keys(tmp_path: Path, name: str, status: int) -> None:
    async with keyed(tmp_path) as node:
        assert (await node.ask(OWNER, "POST", "/keys", {"name": name})).status_code == status
        if status == 201:
            assert (await node.ask(OWNER, "DELETE", "/keys/Zo%C3%AB's%2050%25%20%231%3F")).json()["name"] == name


async def test_the_link_names_a_node_that_other_machines_reach(tmp_path: Path) -> None:
    async with keyed(tmp_path) as node:
        for node_id in NODE_IDS:
            node.backend.set_card(node_id, api_url="https://ben.example:52415" if node_id == NODE_IDS[1] else "")
        made = (await node.ask(OWNER, "POST", "/keys", {"name": "phone"})).json()
        assert made["link"] == f"https://ben.example:52415/#key={made['key']}"
        assert len(made["qr"]) == len(made["qr"][0]) > 20


async def test_a_client_neither_unloads_nor_keeps_a_model_loaded(tmp_path: Path) -> None:
    async with keyed(tmp_path) as node:
        for path in ("/api/generate", "/api/chat", "/api/embed", "/api/embeddings"):
            assert (await node.ask(node.ann, "POST", path, {"model": MODEL, "keep_alive": 0})).status_code == 403
        for keep_alive in (0, -1):
            body = {**ASK, "stream": False, "keep_alive": keep_alive}
            assert (await node.ask(node.ann, "POST", "/api/chat", body)).status_code == 200
        assert node.backend.keep_alive == {}


async def test_a_client_takes_no_model_from_another_program(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    found = SimpleNamespace(model_id="only/there", name="only/there")
    monkeypatch.setattr("meshinfer.api.naming.model_lookup.find_model", lambda _name: found)
    async with keyed(tmp_path) as node:
        for path, body in (("/v1/chat/completions", ASK), ("/v1/embeddings", {"input": "text"})):
            response = await node.ask(node.ann, "POST", path, {**body, "model": "only/there"})
            assert (response.status_code, "add only/there to the mesh" in response.text) == (403, True)


async def test_each_key_has_its_own_salt_whatever_its_program(tmp_path: Path) -> None:
    async with keyed(tmp_path) as node:
        for index, key in enumerate((node.ann, node.ann, node.bob, OWNER)):
            await node.client.post(
                "/v1/chat/completions", json=ASK, headers={"x-api-key": key, "user-agent": f"{index}"}
            )
        first, second, other, owners = ((each.cache_salt, each.client) for each in node.backend.requests)
        assert first == second
        assert len({first[0], other[0], ""}) == 3
        assert owners[0] == ""


async def test_a_requests_salt_is_combined_with_its_keys(tmp_path: Path) -> None:
    bodies = {
        "/v1/chat/completions": ASK,
        "/v1/completions": {"model": ASK["model"], "prompt": "hello"},
        "/v1/responses": {"model": ASK["model"], "input": "hello"},
        "/v1/messages": {**ASK, "max_tokens": 0},
        "/api/chat": ASK,
    }
    users = [(key, salt) for key in ("ann", "owner") for salt in ("", "secret/1", "secret/2")]
    async with keyed(tmp_path) as node:
        for path, body in bodies.items():
            for key, salt in users:
                await node.ask(node.ann if key == "ann" else OWNER, "POST", path, {**body, "cache_salt": salt})
        for key, salt in users:
            body = {**ASK, "options": {"cache_salt": salt}}
            await node.ask(node.ann if key == "ann" else OWNER, "POST", "/api/chat", body)
        salts = [each.cache_salt for each in node.backend.requests]
    assert salts == salts[:6] * (len(bodies) + 1)
    assert len({*map(without_chat, salts)}) == 6
    assert [*map(key_id_of, salts[:6])] == [salts[0]] * 3 + [""] * 3
    assert chat_tag(chat_salt(salts[1], "chat")) == chat_tag(chat_salt(salts[0], "chat"))
    assert "secret" not in str(salts)


async def test_a_client_sees_and_cancels_only_its_own_requests(tmp_path: Path) -> None:
    async with keyed(tmp_path) as node, trio.open_nursery() as nursery:
        node.backend.script = Script(load=trio.Event())
        nursery.start_soon(node.ask, node.ann, "POST", "/v1/chat/completions", ASK)
        await node.running(1)
        (request_id,) = (each[:16] for each in node.backend.running)  # a session's id begins with the handle
        own, others = await node.first_event(node.ann), await node.first_event(node.bob)
        assert (list(own["changed"]["requests"]), others["changed"]["requests"]) == ([request_id], {})
        assert own["changed"].keys() == {"nodes", "instances", "models", "own_models", "requests", "interruptions"}
        assert all(each.keys() == {"name"} for each in own["changed"]["nodes"].values())
        assert (await node.ask(node.bob, "POST", f"/v1/cancel/{request_id}")).status_code == 404
        assert (await node.ask(node.ann, "POST", f"/v1/cancel/{request_id}")).status_code == 200


async def test_one_key_cannot_fill_the_queue(tmp_path: Path) -> None:
    async with keyed(tmp_path, request_queue_limit=6) as node, trio.open_nursery() as nursery:
        node.backend.script = Script(load=(loaded := trio.Event()))
        for _ in range(3):
            nursery.start_soon(node.ask, node.ann, "POST", "/v1/chat/completions", ASK)
        await node.running(3)
        assert (await node.ask(node.ann, "POST", "/v1/chat/completions", ASK)).status_code == 429
        for key in (node.bob, OWNER, OWNER):
            nursery.start_soon(node.ask, key, "POST", "/v1/chat/completions", ASK)
        await node.running(6)
        loaded.set()


PRIORITIES = (-100, 0, 100, BATCH_PRIORITY)


@pytest.mark.parametrize("sessions", [1, 8])
async def test_a_keys_share_holds_in_any_order_and_leaves_room_for_its_own_chat(sessions: int) -> None:
    for order in permutations(PRIORITIES):
        in_flight = InFlight(64)
        with ExitStack() as held:
            for priority in order:
                is_most_urgent = priority == min(order[: order.index(priority) + 1])
                assert _admits(in_flight, held, "ann", priority, 1) or not is_most_urgent, order
                while _admits(in_flight, held, "ann", priority, sessions):
                    assert in_flight.sessions <= 32, order
            assert all(_admits(in_flight, held, key_id, each, 1) for key_id in ("", "bob") for each in PRIORITIES)


def _admits(in_flight: InFlight, held: ExitStack, key_id: str, priority: int, sessions: int) -> bool:
    request_id = str(in_flight.sessions)
    generation: Any = SimpleNamespace(
        client_key_id=key_id,
        concurrent_sessions=sessions,
        context=RequestContext(priority=priority),
        progress=RequestProgress(request_id, MODEL, 0.0),
    )
    try:
        held.enter_context(in_flight.hold(request_id, generation))
    except QueueFull:
        return False
    return True


async def test_a_key_has_a_limited_number_of_event_streams(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(events, "_MOST_STREAMS_OF_KEY", 1)
    async with keyed(tmp_path) as node, node.client.stream("GET", "/events", headers=bearer(node.ann)):
        assert (await node.ask(node.ann, "GET", "/events")).status_code == 429
        assert (await node.first_event(node.bob))["is_client"]


async def test_a_browser_has_the_rights_of_its_key_until_that_is_removed(tmp_path: Path) -> None:
    async with keyed(tmp_path) as node:
        assert (await node.ask("", "POST", "/page/sign-in", {"key": node.ann})).status_code == 204
        assert (await node.ask("", "GET", "/v1/models")).status_code == 200
        assert (await node.ask("", "POST", "/invitation")).status_code == 403
        async with node.client.stream("GET", "/events") as events:
            await node.ask(OWNER, "DELETE", "/keys/ann")
            await events.aread()
        assert (await node.ask("", "GET", "/v1/models")).status_code == 401
        assert (await node.ask("", "POST", "/page/sign-in", {"key": node.ann})).status_code == 401


async def test_a_node_without_a_key_still_limits_clients_and_refuses_removed_ones(tmp_path: Path) -> None:
    async with keyed(tmp_path, api_key="") as node:
        await node.ask("", "DELETE", "/keys/bob")
        statuses = [
            (await node.ask(key, "GET", "/keys")).status_code for key in ("", "placeholder", node.ann, node.bob)
        ]
        assert statuses == [200, 200, 403, 401]
