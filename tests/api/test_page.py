"""The page's files, its events, signing in and the invitation, over HTTP. `tests/api/web` has what a person sees."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

import httpx
import pytest
import trio

from meshinfer.api import page as page_module
from meshinfer.api.backend import MemberEntry
from meshinfer.base.ids import NodeId
from tests.api.api_server import ASK, Server, running


async def test_the_first_view_is_small_and_loads_only_files_of_the_node(tmp_path: Path):
    as_browser = {"accept": "text/html,*/*"}
    async with running(tmp_path) as server, httpx.AsyncClient(base_url=server.url, headers=as_browser) as client:
        page = await client.get("/")
        assert page.headers["content-security-policy"].startswith("default-src 'none'; script-src 'self'")
        size, wanted, seen = len(page.content), re.findall(r'(?:href|src)="([^"]+)"', page.text), set[str]()
        while wanted:
            path = wanted.pop()
            if path in seen:
                continue
            seen.add(path)
            file = await client.get(f"/{path}")
            assert file.status_code == 200, path
            assert "immutable" in file.headers["cache-control"]
            size += file.num_bytes_downloaded
            if path.endswith(".js"):
                assert file.headers["content-type"].startswith("text/javascript"), "or browsers refuse the module"
                folder = path.rpartition("/")[0]
                wanted += [
                    f"{folder}/{name}"
                    for name in re.findall(r'(?:^import|from) ?"\./([^"]+)"', file.text, re.MULTILINE)
                ]
        assert size < 100_000, "with headers and the first events, a first view has less than 150 KB"
        again = await client.get("/", headers={"if-none-match": page.headers["etag"]})
        assert (again.status_code, again.content) == (304, b"")
        assert (await client.get("/page/main.js")).headers["cache-control"] == "no-cache"
        assert (await client.get("/page/nothing.js")).status_code == 404
        assert (await client.get("/page/%2e%2e/app.py")).status_code == 404


def _port(server: Server) -> int:
    return int(server.url.rpartition(":")[2])


class _Events:
    """The events of a response without its HTTP headers and chunk sizes."""

    def __init__(self, stream: trio.SocketStream) -> None:
        self._stream, self._rest = stream, b""

    async def next(self) -> dict[str, Any]:
        while True:
            line, end, rest = self._rest.partition(b"\n\n")
            if end:
                self._rest = rest
                return json.loads(line.partition(b"data: ")[2])
            self._rest += await self._stream.receive_some()


async def test_events_have_the_whole_state_and_then_the_changes_without_any_text(tmp_path: Path):
    async with running(tmp_path) as server, await trio.open_tcp_stream("127.0.0.1", _port(server)) as stream:
        await stream.send_all(b"GET /events HTTP/1.1\r\nHost: localhost\r\n\r\n")
        events = _Events(stream)
        first = await events.next()
        assert set(first["changed"]["nodes"]) == {card.node_id for card in server.backend.topology().nodes}
        await server.http("POST", "/v1/chat/completions", json=ASK)
        lost = MemberEntry(NodeId("12D3KooWGone"), "bob", "dead", "no answer for 5 s", trio.current_time())
        server.backend.missing.append(lost)
        changed: dict[str, Any] = {}
        while "members" not in changed:
            event = await events.next()
            assert ASK["messages"][0]["content"] not in json.dumps(event)
            changed |= event.get("changed", {})
    assert changed["members"]["12D3KooWGone"]["cause"] == "no answer for 5 s"
    assert "nodes" not in changed
    (request,) = changed["requests"].values()
    assert (request["state"], request["output_tokens"]) == ("complete", 25)
    assert request["client"].startswith("python-httpx/")


async def test_a_browser_signs_in_once(tmp_path: Path):
    async with running(tmp_path, api_key="s3cret") as server, httpx.AsyncClient(base_url=server.url) as browser:
        assert (await browser.get("/")).status_code == 200
        assert (await browser.get("/state")).status_code == 401
        wrong = await browser.post("/page/sign-in", json={"key": "guess"})
        assert (wrong.status_code, wrong.json()["error"]["code"]) == (401, "invalid_api_key")
        right = await browser.post("/page/sign-in", json={"key": "s3cret"})
        assert {"HttpOnly", "SameSite=strict"} <= set(right.headers["set-cookie"].split("; "))
        assert (await browser.get("/state")).status_code == 200
        await browser.post("/page/sign-out")
        assert (await browser.get("/state")).status_code == 401


async def test_the_join_code_is_only_for_those_who_may_use_the_api(tmp_path: Path):
    async with running(tmp_path) as server:
        invitation = (await server.http("POST", "/invitation")).json()
        assert invitation["command"] == f"meshinfer join {server.backend.join_code()}"
        assert invitation["invitation"] == f"{server.backend.join_code()}@192.0.2.1:4001"
        assert {len(row) for row in invitation["qr"]} == {len(invitation["qr"])}
    async with running(tmp_path, api_host="0.0.0.0", api_without_key=True) as server:
        local = Server(server.backend, server.url.replace("0.0.0.0", "127.0.0.1"))
        assert (await local.http("POST", "/invitation")).status_code == 403


async def test_a_clone_without_the_pages_libraries_names_the_remedy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    read = page_module._read
    monkeypatch.setattr(page_module, "_read", lambda directory, prefix="": [] if prefix else read(directory))
    async with running(tmp_path) as server:
        page = await server.http("GET", "/", headers={"accept": "text/html"})
    assert page.status_code == 503
    assert "./scripts/install" in page.text
