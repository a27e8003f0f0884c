"""Background and stored responses, through OpenAI's client. The nodes have real APIs, on a simulated mesh."""

from __future__ import annotations

import json
import random
from collections.abc import AsyncGenerator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from itertools import takewhile
from pathlib import Path
from typing import Any

import httpx
import openai
import pytest
import trio

from meshinfer.api.detached import routes
from meshinfer.base.errors import NoRoom
from meshinfer.base.ids import handle_of, session_id_for
from meshinfer.base.polling import wait_until
from meshinfer.extras.simulator.cluster import Cluster
from meshinfer.jobs.requests import DetachedRequests
from meshinfer.jobs.store import CopyTable
from tests.api.api_server import ASK, MODEL, Server, running
from tests.api.images.pictures import data_url
from tests.tools.backend import FakeBackend, Script
from tests.tools.stored_copies import responses_in_memory

RESPONSES, CHAT = "/v1/responses", "/v1/chat/completions"
HELLO: dict[str, Any] = {"model": MODEL, "input": "hello"}
WEATHER = {"type": "function", "name": "weather", "parameters": {"type": "object", "properties": {"city": {}}}}
CALL = '<think>Where is it?</think>One moment.<tool_call>{"name": "weather", "arguments": {"city": "Oslo"}}</tool_call>'


@dataclass
class Room:
    cluster: Cluster
    servers: list[Server]

    def kill(self, index: int) -> None:
        self.cluster.kill(self.cluster.nodes[index])

    def copies(self) -> list[int]:
        return [len(node.services.detached.store) for node in self.cluster.nodes]


@asynccontextmanager
async def room(directory: Path, count: int = 2) -> AsyncGenerator[Room]:
    async with Cluster(random.Random(1)).running(count) as cluster, AsyncExitStack() as stack:
        # A node's ledger learns of a peer up to 50 ms after its view. Until then, a new request gets no second holder.
        await cluster.until(
            lambda: all(len(each.services.detached._ledger.peers) == count - 1 for each in cluster.nodes)
        )
        servers = []
        for node in cluster.nodes:
            backend = FakeBackend(directory / node.name)
            backend.detached, backend.registry = node.services.detached, node.services.registry
            backend.batches = node.services.batches
            backend.take_images()
            servers.append(await stack.enter_async_context(running(directory / node.name, backend=backend)))
        yield Room(cluster, servers)


async def create(server: Server, headers: dict[str, str] | None = None, **fields: Any) -> str:
    response = await server.http("POST", RESPONSES, json={**HELLO, **fields}, headers=headers)
    assert response.status_code == 200, response.text
    return response.json()["id"]


async def events_of(server: Server, response_id: str, after: int = -1, count: int | None = None) -> list[Any]:
    def read(client: openai.OpenAI) -> list[Any]:
        events = []
        with client.responses.retrieve(response_id, stream=True, starting_after=after) as stream:
            for event in stream:
                events.append(event.to_dict(warnings=False))
                if len(events) == count:
                    break
        return events

    return await server.openai(read)


def session_of(response_id: str) -> str:
    return session_id_for(handle_of(response_id.removeprefix("resp_")))


def comparable(events: list[Any], response_id: str) -> Any:
    """The events without their request's id and times."""
    times = {"created_at": 0, "completed_at": 0}
    events = [each | {"response": each["response"] | times} if "response" in each else each for each in events]
    return json.loads(json.dumps(events).replace(response_id.removeprefix("resp_"), "ID"))


async def test_a_background_response_is_polled_and_streamed_from_any_event(tmp_path: Path):
    async with running(tmp_path) as server:
        server.backend.script = Script("Paris.", load=(load := trio.Event()))
        created = await server.openai(lambda client: client.responses.create(**HELLO, background=True))
        assert (created.status, created.background, created.output) == ("queued", True, [])
        early = await server.http("POST", RESPONSES, json={**HELLO, "previous_response_id": created.id})
        assert "has not ended" in early.json()["error"]["message"]
        load.set()
        events = await events_of(server, created.id)
        assert [each["sequence_number"] for each in events] == list(range(len(events)))
        assert [each["type"] for each in events[:3]] == ["response.created", "response.queued", "response.in_progress"]
        assert await events_of(server, created.id, 4) == events[5:]
        assert await events_of(server, created.id, len(events) - 1) == []
        with pytest.raises(openai.BadRequestError, match="no event"):
            await events_of(server, created.id, len(events))
        done = await server.openai(lambda client: client.responses.retrieve(created.id))
        assert (done.status, done.output_text) == ("completed", "Paris.")
        assert (await server.openai(lambda client: client.responses.cancel(created.id))).status == "completed"


async def test_the_clients_stream_helper_follows_a_background_response(tmp_path: Path):
    def ask(client: openai.OpenAI) -> tuple[str, str]:
        with client.responses.stream(**HELLO, background=True) as stream:
            first = stream.get_final_response()
        with client.responses.stream(response_id=first.id, starting_after=5) as stream:
            return first.output_text, stream.get_final_response().output_text

    async with running(tmp_path) as server:
        server.backend.script = Script("Paris.")
        assert await server.openai(ask) == ("Paris.", "Paris.")


async def test_early_errors_get_a_status_and_later_ones_fail_the_response(tmp_path: Path):
    async with running(tmp_path) as server:
        long = await server.http("POST", RESPONSES, json={**HELLO, "input": "x y " * 999, "background": True})
        assert (long.status_code, long.json()["error"]["code"]) == (400, "context_length_exceeded")
        plain = await create(server)
        assert (await server.http("POST", f"{RESPONSES}/{plain}/cancel")).status_code == 400
        assert (await server.http("GET", f"{RESPONSES}/{plain}?stream=true")).status_code == 400
        assert (await server.http("GET", f"{RESPONSES}/{plain}?starting_after=x")).status_code == 400
        assert (await server.http("POST", CHAT, json={**ASK, "background": True})).status_code == 400
        server.backend.script = Script(fail=NoRoom("no memory"), fail_after_tokens=3)
        failed = await create(server, background=True)
        assert (await events_of(server, failed))[-1]["type"] == "response.failed"
        assert "no memory" in (await server.http("GET", f"{RESPONSES}/{failed}")).json()["error"]["message"]


@pytest.mark.ci
async def test_a_new_origin_writes_the_events_of_the_undisturbed_response(tmp_path: Path):
    image = [{"role": "user", "content": [{"type": "input_image", "image_url": data_url()}]}]
    schema = {"type": "json_schema", "name": "city", "schema": {"type": "object"}, "strict": True}
    cases: list[tuple[str | None, dict[str, Any], int]] = [
        *((CALL, {"tools": [WEATHER]}, tokens) for tokens in (0, 9, 30, 70)),
        (CALL, {"tools": [WEATHER], "reasoning": {"max_tokens": 8}}, 5),
        (CALL, {"tools": [WEATHER], "reasoning": {"max_tokens": 8}}, 25),
        ('{"city": "Oslo"}', {"text": {"format": schema}}, 7),
        ("One. Two. Three.", {"stop": ["Two. T"]}, 7),
        (None, {"input": image, "temperature": 1, "seed": 3}, 11),
    ]
    async with room(tmp_path) as nodes:
        origin, other = nodes.servers
        begun = []
        for answer, fields, tokens in cases:
            origin.backend.script = Script(answer)
            whole = await create(origin, background=True, **fields)
            expected = comparable(await events_of(origin, whole), whole)
            assert expected[-1]["type"] == "response.completed"
            origin.backend.script = Script(answer, silent_after_tokens=tokens)
            begun.append((await create(origin, background=True, **fields), expected))
        await trio.sleep(0.3)  # the copies get the last tokens
        scripts = {session_of(each): Script(case[0]) for (each, _), case in zip(begun, cases, strict=True)}
        generate = other.backend.generate

        def scripted(request: Any) -> Any:
            other.backend.script = scripts.get(request.session_id, Script(CALL))
            return generate(request)

        other.backend.generate = scripted
        seen = [await events_of(origin, each, count=2) for each, _ in begun]
        nodes.kill(0)
        for (response_id, expected), first in zip(begun, seen, strict=True):
            assert comparable(first + await events_of(other, response_id, 1), response_id) == expected
        resumed = {each.session_id: each for each in other.backend.requests}
        last = resumed[session_of(begun[-1][0])]
        assert (len(last.emitted_ids), len(last.image_files), last.takeover.epoch) == (11, 1, 2)
        await create(other, previous_response_id=begun[-1][0])
        assert other.backend.requests[-1].images


async def test_a_chat_completion_is_resumed_and_deleted_at_another_node(tmp_path: Path):
    async with room(tmp_path) as nodes:
        origin, other = nodes.servers
        origin.backend.script, other.backend.script = Script("Paris!", silent_after_tokens=3), Script("Paris!")

        def begin() -> tuple[str, list[str]]:
            with httpx.stream("POST", origin.url + CHAT, json={**ASK, "stream": True, "background": True}) as response:
                before = takewhile(lambda line: line != "id: 3", response.iter_lines())
                return f"{CHAT}/chatcmpl-{response.headers['x-request-id']}", list(before)

        url, lines = await trio.to_thread.run_sync(begin)
        nodes.kill(0)
        lines += (await other.http("GET", url, params={"stream": True, "starting_after": 2})).text.splitlines()
        *chunks, done = (line.removeprefix("data: ") for line in lines if line.startswith("data: "))
        assert [line for line in lines if line.startswith("id: ")] == [f"id: {n}" for n in range(len(chunks) + 1)]
        assert "".join(json.loads(each)["choices"][0]["delta"].get("content", "") for each in chunks) == "Paris!"
        assert done == "[DONE]"
        assert (await other.http("DELETE", url)).json()["deleted"]
        assert (await other.http("GET", url, params={"stream": True})).status_code == 404


@pytest.mark.ci
async def test_any_node_cancels_continues_and_deletes_for_the_key_that_asked(tmp_path: Path):
    async with room(tmp_path, 3) as nodes:
        origin, *others = nodes.servers
        keys = [(await origin.http("POST", "/keys", json={"name": name})).json()["key"] for name in ("own", "other")]
        own, foreign = ({"authorization": f"Bearer {key}"} for key in keys)
        for server in others:
            origin.backend.script = Script("Paris.", silent_after_tokens=3)
            response_id = await create(origin, own, background=True)
            url = f"{RESPONSES}/{response_id}"
            for method, path in (
                ("GET", url),
                ("POST", f"{url}/cancel"),
                ("DELETE", url),
                ("POST", f"/v1/cancel/{response_id}"),
            ):
                assert (await server.http(method, path, headers=foreign)).status_code == 404
            cancelled = (await server.http("POST", f"{url}/cancel", headers=own)).json()
            assert (cancelled["status"], cancelled["output"][0]["content"][0]["text"]) == ("cancelled", "Par")
            assert not origin.backend.running
            assert (await server.http("DELETE", url, headers=own)).json()["deleted"]
            await nodes.cluster.until(lambda: nodes.copies() == [0, 0, 0])

            origin.backend.script = Script("Paris.")
            stored = (await origin.http("POST", RESPONSES, json=HELLO, headers=own)).json()
            reference = [{"type": "item_reference", "id": stored["output"][0]["id"]}, {"role": "user", "content": "?"}]
            for fields in ({"input": reference}, {"previous_response_id": stored["id"]}):
                body = {**HELLO, **fields, "store": False}
                refused = await server.http("POST", RESPONSES, json=body, headers=foreign)
                assert "does not remember" in refused.headers.get("x-meshinfer-warning", refused.text)
                served = await server.http("POST", RESPONSES, json=body, headers=own)
                assert (served.status_code, served.headers.get("x-meshinfer-warning")) == (200, None)
            await server.http("DELETE", f"{RESPONSES}/{stored['id']}", headers=own)
        await create(origin, own)
        await nodes.cluster.until(lambda: sum(nodes.copies()) == 2)
        await others[0].http("DELETE", "/keys/own?delete_data=true")
        await nodes.cluster.until(lambda: nodes.copies() == [0, 0, 0])


@pytest.mark.ci
async def test_what_must_not_be_stored_stays_on_its_node(tmp_path: Path):
    cases: list[tuple[dict[str, Any], dict[str, str]]] = [
        ({"prompt_cache_retention": "in_memory"}, {}),
        ({"cache_prompt": False, "background": True}, {}),
        ({}, {"cache-control": "no-store"}),
        ({"store": False, "background": True}, {}),
    ]
    async with room(tmp_path) as nodes:
        origin, other = nodes.servers
        for fields, headers in cases:
            url = f"{RESPONSES}/{await create(origin, headers, **fields)}"
            assert [(await each.http("GET", url)).status_code for each in (origin, other)] == [200, 404]
        await origin.http("POST", CHAT, json={**ASK, "background": True, "stream": True, "store": False})
        assert nodes.copies() == [len(cases) + 1, 0]


async def test_a_response_that_nobody_reads_is_cancelled(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(routes, "_UNREAD_CHAT_SECONDS", 0.2)
    async with running(tmp_path) as server:
        server.backend.script = Script(silent_after_tokens=3)
        async with server.stream({**ASK, "stream": True, "background": True}) as response:
            url = f"{CHAT}/chatcmpl-{response.headers['x-request-id']}"
        await server.backend.wait_idle()
        assert "cancelled" in (await server.http("GET", url, params={"stream": True})).text


async def test_a_request_whose_client_never_learns_its_id_is_deleted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(routes, "_PREPARE_SECONDS", 60)
    backend = FakeBackend(tmp_path)
    backend.detached = DetachedRequests()
    backend.text_directory = lambda _: trio.Event().wait()
    async with running(tmp_path, backend=backend) as server:
        with pytest.raises(httpx.ReadTimeout):
            await server.http("POST", RESPONSES, json={**HELLO, "background": True}, timeout=0.2)
        await wait_until(lambda: not len(backend.detached.store), 0.01)


async def test_memory_is_limited_and_running_responses_come_first(tmp_path: Path):
    backend = FakeBackend(tmp_path)
    backend.detached = DetachedRequests(responses_in_memory(tmp_path, 1_200_000))
    backend.detached.store.limit_bytes = 40_000
    async with running(tmp_path, backend=backend) as server:
        stored = [await create(server, metadata={"note": str(number) * 9000}) for number in range(5)]
        statuses = [(await server.http("GET", f"{RESPONSES}/{each}")).status_code for each in stored]
        assert (statuses[0], statuses[-1]) == (404, 200)

        backend.script = Script("Paris.", pace=(pace := trio.Event()))
        small = await create(server, background=True)
        body = {**HELLO, "background": True, "stream": False, "user": "x" * 15_000}
        replies = [await server.http("POST", RESPONSES, json=body) for _ in range(2)]
        assert [each.status_code for each in replies] == [200, 503]
        pace.set()
        for each in (small, replies[0].json()["id"]):
            assert (await events_of(server, each))[-1]["type"] == "response.completed"

        backend.script = Script("long " * 80)
        with pytest.raises(openai.APIError, match=r"would exceed|no memory"):
            await events_of(server, await create(server, background=True))
        assert backend.detached.store.pool.size_bytes < 120_000


async def test_a_full_laptop_answers_without_storing_and_refuses_only_background_work(tmp_path: Path):
    backend = FakeBackend(tmp_path)
    backend.detached = DetachedRequests(responses_in_memory(tmp_path, 500_000))
    async with running(tmp_path, backend=backend) as server:
        keys = [(await server.http("POST", "/keys", json={"name": name})).json()["key"] for name in "abcd"]
        *others, last = ({"authorization": f"Bearer {key}"} for key in keys)
        stored = [(await create(server, each), each) for each in (*others, {})]

        reply = await server.http("POST", RESPONSES, json={**HELLO, "stream": False}, headers=last)
        assert (reply.json()["status"], reply.json()["store"]) == ("completed", False)
        assert "the response is not stored" in reply.headers["x-meshinfer-warning"]
        assert (await server.http("GET", f"{RESPONSES}/{reply.json()['id']}", headers=last)).status_code == 404
        assert (
            await server.http("POST", RESPONSES, json={**HELLO, "background": True}, headers=last)
        ).status_code == 503
        for response_id, headers in stored:
            assert (await server.http("GET", f"{RESPONSES}/{response_id}", headers=headers)).json()["store"] is True


async def test_a_guests_large_background_response_leaves_room_for_the_owners(tmp_path: Path):
    backend = FakeBackend(tmp_path, script=Script("Paris.", pace=trio.Event()))
    backend.detached = DetachedRequests(CopyTable(limit_bytes=120_000))
    async with running(tmp_path, backend=backend) as server:
        key = (await server.http("POST", "/keys", json={"name": "guest"})).json()["key"]
        for headers, size_bytes in (({"authorization": f"Bearer {key}"}, 70_000), ({}, 20_000)):
            body = {**HELLO, "background": True, "user": "x" * size_bytes}
            assert (await server.http("POST", RESPONSES, json=body, headers=headers)).status_code == 200


@pytest.mark.ci
@pytest.mark.parametrize("background", [False, True])
async def test_removing_a_key_at_another_node_stops_its_response_and_stores_nothing(tmp_path: Path, background: bool):
    async with room(tmp_path) as nodes:
        origin, other = nodes.servers
        key = (await origin.http("POST", "/keys", json={"name": "guest"})).json()["key"]
        origin.backend.script = Script("Paris.", pace=trio.Event())

        async def ask() -> None:
            body = {**HELLO, "stream": True, "background": background}
            reply = await origin.http("POST", RESPONSES, json=body, headers={"authorization": f"Bearer {key}"})
            assert ("this key was removed" in reply.text, "key_removed" in reply.text) == (True, True)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(ask)
            await nodes.cluster.until(lambda: bool(origin.backend.running))
            await other.http("DELETE", "/keys/guest?delete_data=true")
        await nodes.cluster.until(lambda: not (origin.backend.running or any(nodes.copies())))
        assert nodes.copies() == [0, 0]
