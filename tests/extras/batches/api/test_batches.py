"""Files and Batches, through OpenAI's client. The nodes have real APIs, on a simulated mesh."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

import openai
import pytest
import trio
from openai.types import Batch

from meshinfer.api.http import budget
from meshinfer.api.obstacles import CONTEXT_CUT
from meshinfer.base.backoff import Backoff
from meshinfer.base.errors import MeshinferError, NoRoom
from meshinfer.base.polling import wait_until
from meshinfer.base.units import MIB
from meshinfer.extras.batches.api import job, routes, upload
from meshinfer.extras.batches.api.worker import BatchWorker
from meshinfer.jobs import shares
from meshinfer.jobs.requests import DetachedRequests
from meshinfer.wire.records import BATCH_PRIORITY
from tests.api.api_server import ASK, MODEL, Server, running
from tests.api.embeddings.backend import EMBEDDER, EmbeddingBackend
from tests.api.openai.test_background import CHAT, Room, room
from tests.tools.backend import FakeBackend, Script

ENDED = ("completed", "failed", "expired", "cancelled")


@pytest.fixture(autouse=True)
def _short_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(job, "_COMMIT_SECONDS", 0.05)
    monkeypatch.setattr(job, "_RETRIES", Backoff(0.05, 0.1))
    monkeypatch.setattr(job, "_WATCH_SECONDS", 0.05)


def line(custom_id: str, body: Any = ASK, url: str = CHAT) -> str:
    return json.dumps({"custom_id": custom_id, "method": "POST", "url": url, "body": body}, ensure_ascii=False)


def lines(count: int) -> bytes:
    return "".join(f"{line(f'row-{each}')}\n" for each in range(count)).encode()


async def submit(server: Server, content: bytes, endpoint: Any = CHAT, **options: Any) -> Batch:
    def send(client: openai.OpenAI) -> Batch:
        file = client.files.create(file=("requests.jsonl", content), purpose="batch")
        return client.batches.create(input_file_id=file.id, endpoint=endpoint, completion_window="24h")

    return await server.openai(send, **options)


async def when(server: Server, batch: Batch, is_so: Any = lambda now: now.status in ENDED, **options: Any) -> Batch:
    with trio.fail_after(60):
        while not is_so(now := await server.openai(lambda client: client.batches.retrieve(batch.id), **options)):  # noqa: ASYNC110
            await trio.sleep(0.05)
    return now


async def results(server: Server, file_id: str | None, **options: Any) -> list[Any]:
    assert file_id is not None
    content = await server.openai(lambda client: client.files.content(file_id).content, **options)
    assert len(content) == (await server.openai(lambda client: client.files.retrieve(file_id), **options)).bytes
    return [json.loads(each) for each in content.splitlines()]


def copies(nodes: Room) -> int:
    return sum(len(node.services.batches.store) for node in nodes.cluster.nodes)


@pytest.mark.parametrize(
    ("endpoint", "body", "kind"),
    [
        (CHAT, ASK | {"stream": True}, "chat.completion"),
        ("/v1/completions", {"model": MODEL, "prompt": "hello"}, "text_completion"),
        ("/v1/responses", {"model": MODEL, "input": "hello", "background": True}, "response"),
    ],
)
async def test_each_request_has_one_result(tmp_path: Path, endpoint: str, body: Any, kind: str):
    async with running(tmp_path) as server:
        server.backend.script = Script("Paris.")
        content = "\n".join(line(name, body, endpoint) for name in "abc").encode()
        done = await when(server, await submit(server, content, endpoint))
        assert Batch.model_validate(done.to_dict()).status == "completed"
        assert (done.request_counts.to_dict(), done.error_file_id) == ({"total": 3, "completed": 3, "failed": 0}, None)
        assert done.usage.output_tokens >= 3 * len("Paris.")
        output = await results(server, done.output_file_id)
        assert sorted(each["custom_id"] for each in output) == [*"abc"]
        assert {each["response"]["body"]["object"] for each in output} == {kind}
        assert {each.priority for each in server.backend.requests} == {BATCH_PRIORITY}


async def test_embeddings_outwait_a_short_queue(tmp_path: Path):
    body = {"model": EMBEDDER, "input": ["cat", "The dog"]}
    async with running(tmp_path, backend=EmbeddingBackend(tmp_path), request_queue_limit=1) as server:
        content = "\n".join(line(str(each), body, "/v1/embeddings") for each in range(30)).encode()
        done = await when(server, await submit(server, content, "/v1/embeddings"))
        assert (done.request_counts.completed, done.usage.input_tokens) == (30, 30 * 7)
        for each in await results(server, done.output_file_id):
            assert [one["embedding"] for one in each["response"]["body"]["data"]] == [[3, 4, 3, 0.5], [3, 4, 4, 0.5]]


@pytest.mark.ci
async def test_long_lines_of_many_batches_are_read_in_turn(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(budget, "_POOL_BYTES", 4 * MIB)
    monkeypatch.setattr(job, "LINES_AT_ONCE", 4)
    sent = list[int]()

    async def send(*_: Any) -> tuple[int, bytes]:
        sent.append(0)
        await answered.wait()
        return 200, b"{}"

    monkeypatch.setattr(BatchWorker, "_send", send)
    content, answered = "\n".join(line(name, ASK | {"user": "a" * 3 * MIB}) for name in "ab").encode(), trio.Event()
    async with running(tmp_path) as server:
        batches = [await submit(server, content) for _ in range(3)]
        await wait_until(lambda: bool(sent), 0.01)
        assert len(sent) == 1
        answered.set()
        assert [(await when(server, each)).request_counts.completed for each in batches] == [2] * 3


async def test_a_bad_line_fails_alone(tmp_path: Path):
    cases = {
        "{": "invalid_json_line",
        "[]": "invalid_custom_id",
        line("good"): "duplicate_custom_id",
        line("url", url="/v1/embeddings"): "invalid_url",
        line("body", "text"): "invalid_body",
        '{"custom_id": "method", "method": "GET"}': "invalid_method",
        line("long", {**ASK, "messages": [{"role": "user", "content": "x y " * 999}]}): "context_length_exceeded",
    }
    async with running(tmp_path) as server:
        content = "\n".join((line("good"), *cases, r'{"custom_id": "\ud800", "body": 1}', line("last"))).encode()
        done = await when(server, await submit(server, content + b"\n\xff\xfe{"))
        assert sorted(each["custom_id"] for each in await results(server, done.output_file_id)) == ["good", "last"]
        errors = [
            each["error"] or each["response"]["body"]["error"] for each in await results(server, done.error_file_id)
        ]
        assert len(errors) == done.request_counts.failed == len(cases) + 2
        assert {each["code"] for each in errors} == {*cases.values()}


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
async def test_files_are_read_as_editors_save_them(tmp_path: Path, encoding: str):
    names = ["größe", "a\u2028b", "表"]
    async with running(tmp_path) as server:
        done = await when(server, await submit(server, "\r\n\r\n".join(map(line, names)).encode(encoding)))
        assert {each["custom_id"] for each in await results(server, done.output_file_id)} == {*names}


async def test_limits_are_enforced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(job, "_MAX_LINES", 2)
    monkeypatch.setattr(upload, "_MAX_FILE_BYTES", 1000)
    async with room(tmp_path, 1) as nodes:
        server, store = nodes.servers[0], nodes.cluster.nodes[0].services.batches.store
        with pytest.raises(openai.APIStatusError, match="Split it"):
            await submit(server, lines(100))
        with pytest.raises(openai.BadRequestError, match="purpose"):
            await server.openai(lambda client: client.files.create(file=b"text", purpose="fine-tune"))
        assert (await server.http("POST", "/v1/files", json={})).status_code == 400
        assert store.pool.size_bytes == 0
        with pytest.raises(openai.BadRequestError, match="endpoint"):
            await submit(server, lines(1), "/v1/moderations")
        for content, code in ((lines(3), "too_many_requests"), (b"\n", "empty_file"), (b"", "empty_file")):
            failed = await when(server, await submit(server, content))
            assert (failed.status, failed.errors.data[0].code) == ("failed", code)
        store.limit_bytes = store.pool.size_bytes
        with pytest.raises(openai.APIStatusError, match="files and batches"):
            await submit(server, lines(2))


async def test_a_batch_outwaits_a_mesh_without_room_until_it_expires(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    async with running(tmp_path) as server:
        server.backend.script = Script(fail=NoRoom("the model does not fit"))
        batch = await submit(server, lines(2))
        await when(server, batch, lambda now: "does not fit" in (now.waiting_for or ""))
        server.backend.script = Script()
        assert (await when(server, batch)).request_counts.completed == 2

        server.backend.script = Script(fail=NoRoom("the model does not fit"))
        batch = await submit(server, lines(30))
        monkeypatch.setattr(job, "WINDOW_SECONDS", 0)
        expired = await when(server, batch)
        errors = await results(server, expired.error_file_id)
        assert (expired.status, [each["error"]["code"] for each in errors]) == ("expired", ["batch_expired"] * 30)


async def test_a_batch_waits_while_its_laptop_is_on_battery(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(job, "_BATTERY_SECONDS", 0)
    async with running(tmp_path) as server:
        backend = server.backend
        for node in backend.topology().by_id:
            backend.set_card(node, on_battery=True)
        batch = await submit(server, lines(2))
        await when(server, batch, lambda now: "battery" in (now.waiting_for or ""))
        assert backend.requests == []
        backend.set_card(backend.node_id, on_battery=False)
        assert (await when(server, batch)).request_counts.completed == 2


@pytest.mark.ci
async def test_one_line_waits_for_all_and_commands_name_its_batch(tmp_path: Path):
    backend: Any = FakeBackend(tmp_path)
    backend.batches = DetachedRequests()
    async with running(tmp_path, backend=backend) as server:
        await when(server, await submit(server, lines(1)))
        backend.script = Script(fail=NoRoom("the model needs ben", reason="node_away"))
        batch = await submit(server, lines(200))
        await when(server, batch, lambda now: "needs ben" in (now.waiting_for or ""))
        command = f"meshinfer batch cancel {batch.id}"

        refused = await server.http("DELETE", f"/models/{MODEL}")
        assert (refused.status_code, refused.json()["error"]["command"]) == (409, command)
        refused = await server.http("POST", "/api/generate", json={"model": MODEL, "keep_alive": 0, "stream": False})
        assert (refused.status_code, refused.json()["command"]) == (409, command)
        for path in (f"/instance/{backend.instances()[0].instance_id}", f"/loads/{MODEL}"):
            answer = (await server.http("DELETE", path)).json()
            assert answer["needed_by"] == [{"batch_id": batch.id, "name": batch.id, "command": command}]

        assert len({each.session_id for each in backend.requests}) <= 1 + 2 * job.LINES_AT_ONCE
        backend.script = Script()
        assert (await when(server, batch)).request_counts.completed == 200
        assert "needed_by" not in (await server.http("DELETE", f"/loads/{MODEL}")).json()


async def test_a_lasting_server_error_fails_its_line(tmp_path: Path):
    async with running(tmp_path) as server:
        server.backend.script = Script(fail=MeshinferError("the engine has failed"))
        done = await when(server, await submit(server, lines(1)))
        assert [each["response"]["status_code"] for each in await results(server, done.error_file_id)] == [500]
        assert len(server.backend.requests) > job._TRIES


async def test_a_line_that_is_too_long_for_its_loaded_model_fails(tmp_path: Path):
    async with running(tmp_path) as server:
        await when(server, await submit(server, lines(1)))
        server.backend.script = Script(fail=NoRoom("the context does not fit"))
        done = await when(server, await submit(server, lines(1)))
        assert [each["response"]["status_code"] for each in await results(server, done.error_file_id)] == [503]


async def test_an_aborted_batch_keeps_its_finished_results(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    def fail(*_: object) -> None:
        raise MeshinferError("the disk cannot be read")

    monkeypatch.setattr(job.BatchJob, "_end", fail)
    async with running(tmp_path) as server:
        failed = await when(server, await submit(server, lines(3)))
        assert (failed.status, len(await results(server, failed.output_file_id))) == ("failed", 3)


async def test_a_batch_without_room_computes_no_further_lines_and_can_be_cancelled(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(shares, "_RESULTS_SHARE", 0)
    monkeypatch.setattr(job, "LINES_AT_ONCE", 2)
    async with running(tmp_path) as server:
        batch = await submit(server, lines(5))
        await when(server, batch, lambda now: "would exceed" in (now.waiting_for or ""))
        await server.http("POST", f"/v1/batches/{batch.id}/cancel")
        assert len(await results(server, (await when(server, batch)).error_file_id)) == 5
        assert len(server.backend.requests) <= 2


@pytest.mark.ci
async def test_another_node_completes_the_batch_of_a_killed_one(tmp_path: Path):
    async with room(tmp_path, 3) as nodes:
        origin, *others = nodes.servers
        origin.backend.script = Script(silent_after_tokens=1)
        batch = await submit(origin, b"{\n" + lines(40))
        await when(others[0], batch, lambda now: now.request_counts.failed)
        nodes.kill(0)
        for server in others:
            done = await when(server, batch)
            names = [each["custom_id"] for each in await results(server, done.output_file_id)]
            assert sorted(names) == sorted(f"row-{each}" for each in range(40))
            assert len(await results(server, done.error_file_id)) == 1
        assert sum(len(each.backend.requests) for each in others) == 40


@pytest.mark.ci
async def test_any_node_lists_cancels_and_deletes_for_the_key_that_asked(tmp_path: Path):
    async with room(tmp_path, 3) as nodes:
        origin, *others = nodes.servers
        own = {"authorization": f"Bearer {(await origin.http('POST', '/keys', json={'name': 'own'})).json()['key']}"}
        options = {"default_headers": {"Authorization": own["authorization"]}}
        origin.backend.script = Script(silent_after_tokens=1)
        for server in others:
            batch = await submit(origin, lines(30), **options)
            url, file = f"/v1/batches/{batch.id}", f"/v1/files/{batch.input_file_id}"
            for path in ("/v1/batches", "/v1/files"):
                assert len((await server.http("GET", path, headers=own)).json()["data"]) == 1
            assert (await server.http("GET", f"{file}/content", headers=own)).content == lines(30)

            assert (await server.http("POST", f"{url}/cancel", headers=own)).json()["status"].startswith("cancel")
            done = await when(server, batch, **options)
            assert (done.status, len(await results(server, done.error_file_id, **options))) == ("cancelled", 30)
            assert not origin.backend.running
            for path in (file, f"/v1/files/{done.error_file_id}", url):  # the batch outlasts its last result file
                assert (await server.http("DELETE", path, headers=own)).json()["deleted"]
            await nodes.cluster.until(lambda: copies(nodes) == 0)
        await submit(origin, lines(1), **options)
        refused = (await others[0].http("DELETE", "/keys/own")).json()["error"]
        assert (refused["reason"], refused["summary"]) == (
            "has_data",
            "removing the key own deletes its 1 file and 1 batch",
        )
        await others[0].http("DELETE", "/keys/own?delete_data=true")
        await nodes.cluster.until(lambda: copies(nodes) == 0)


async def test_paging_while_deleting_yields_each_entry_once(tmp_path: Path):
    def with_deletions(entries: Iterable[Any], delete: Callable[[str], object]) -> list[str]:
        """List the ids, and delete every second entry, which ends a page."""
        seen = list[str]()
        for entry in entries:
            seen.append(entry.id)
            if len(seen) % 2 == 0:
                delete(entry.id)
        return seen

    async def ids(path: str) -> list[str]:
        return [each["id"] for each in (await server.http("GET", path)).json()["data"]]

    async with running(tmp_path) as server:
        for _ in range(5):
            await when(server, await submit(server, lines(1)))
        newest, second, *_ = files = await ids("/v1/files")
        assert files == await server.anthropic(lambda it: with_deletions(it.files.list(limit=2), it.files.delete))
        back = await server.http("GET", f"/v1/files?before_id={second}", headers={"anthropic-version": "1"})
        assert (back.json()["last_id"], back.json()["has_more"]) == (newest, False)
        assert files[::2][::-1] == await server.openai(
            lambda it: with_deletions(it.files.list(limit=2, order="asc"), it.files.delete)
        )
        assert await ids("/v1/batches") == await server.openai(
            lambda it: with_deletions(
                it.batches.list(limit=2), lambda one: it.delete(f"/batches/{one}", cast_to=object)
            )
        )
        assert (await server.http("GET", "/v1/files?after=file-unknown")).status_code == 400


async def test_lists_have_pages_and_running_batches_a_limit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(routes, "_MAX_RUNNING", 3)
    async with running(tmp_path) as server:
        server.backend.script = Script(silent_after_tokens=1)
        made = {(await submit(server, lines(1))).id for _ in range(3)}
        with pytest.raises(openai.APIStatusError, match="too many running"):
            await submit(server, lines(1))
        listed = await server.openai(lambda client: [each.id for each in client.batches.list(limit=2)])
        assert sorted(listed) == sorted(made)
        await when(server, await server.openai(lambda client: client.batches.cancel(listed[0])))
        page = (await server.http("GET", "/v1/batches?limit=2&max_ended=0")).json()
        assert [each["id"] for each in page["data"]] == listed[1:]
        for batch_id in made:
            await server.http("DELETE", f"/v1/batches/{batch_id}")
        await server.backend.wait_idle()


async def test_a_refused_upload_leaves_no_bytes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(upload, "_MAX_FILE_BYTES", MIB + 1)
    async with room(tmp_path, 1) as nodes:
        await nodes.servers[0].http("POST", "/v1/files", files={"file": b"kept"}, data={"purpose": "batch"})
        response = await nodes.servers[0].http("POST", "/v1/files", files={"file": b"private!" * (MIB // 4)})
        assert response.status_code == 413
        path = nodes.cluster.nodes[0].services.batches.store.database.path
        await nodes.cluster.until(lambda: b"private!" not in path.read_bytes())


@pytest.mark.parametrize("reason", [CONTEXT_CUT, "node_away"])
async def test_waiting_lines_delay_no_other_result(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, reason: str):
    monkeypatch.setattr(job, "LINES_AT_ONCE", 2)
    returned = trio.Event()

    async def send(*arguments: Any) -> tuple[int, bytes]:
        if b"too long" in arguments[-1]:
            return 400, b"{}"
        error = {"code": NoRoom.code, "reason": reason, "message": "ben is away"}
        return (200, b"{}") if returned.is_set() else (503, json.dumps({"error": error}).encode())

    monkeypatch.setattr(BatchWorker, "_send", send)
    async with running(tmp_path) as server:
        batch = await submit(server, lines(5) + line("last", ASK | {"user": "too long"}).encode())
        await when(server, batch, lambda now: now.request_counts.failed and now.waiting_for == "ben is away")
        returned.set()
        assert (await when(server, batch)).request_counts.completed == 5


@pytest.mark.ci
@pytest.mark.parametrize("name", ["Clerk:latest", MODEL])
async def test_a_name_that_a_batch_uses_is_not_deleted(tmp_path: Path, name: str):
    async with room(tmp_path, 1) as nodes:
        server = nodes.servers[0]
        server.backend.script = Script(silent_after_tokens=1)
        for copy in ("clerk", "spare"):
            await server.http("POST", "/api/copy", json={"source": MODEL, "destination": copy})
        batch = await submit(server, line("row", ASK | {"model": name}).encode())
        refusal = await server.http("DELETE", f"/models/{name}")
        assert (refusal.status_code, batch.id in refusal.text) == (409, True)
        assert (await server.http("DELETE", "/models/spare")).status_code == 200
        await server.http("DELETE", f"/v1/batches/{batch.id}")
        assert (await server.http("DELETE", f"/models/{name}")).status_code == 200


@pytest.mark.ci
async def test_a_batch_of_a_private_model_waits_for_its_sender_and_uses_no_namesake(tmp_path: Path):
    async with room(tmp_path) as nodes:
        (sender, other), network = nodes.servers, nodes.cluster.network
        for server, is_private in ((other, False), (sender, True)):
            made = {"model": "diary", "from": MODEL, "private": is_private, "stream": False}
            assert (await server.http("POST", "/api/create", json=made)).status_code == 200
        sender.backend.script = Script("Paris.", silent_after_tokens=1)
        batch = await submit(sender, f"{line('first')}\n{line('second', ASK | {'model': 'diary'})}".encode())
        await when(other, batch, lambda now: now.status == "in_progress")
        network.cut(*([each.node_id] for each in nodes.cluster.nodes))
        await when(other, batch, lambda now: "private model" in (now.to_dict()["waiting_for"] or ""))
        sender.backend.script = Script("Paris.")
        network.heal()
        assert (await when(sender, batch)).request_counts.completed == 2
        assert not other.backend.requests
