"""An answer ends when its client leaves or takes nothing, whatever the client speaks; connections outlast refusals."""

from __future__ import annotations

import json
import socket
from contextlib import AsyncExitStack
from pathlib import Path

import h2.config
import h2.connection
import h2.events
import h2.settings
import httpx
import pytest
import trio
import trio.testing

from meshinfer.api.app import listen, make_app, serve
from meshinfer.api.http import server as http_server
from meshinfer.config import Settings
from meshinfer.system.network import async_sockets
from tests.api.api_server import ASK, Server, running
from tests.tools.backend import FakeBackend, Script

CHAT = "/v1/chat/completions"
BODY = json.dumps(ASK).encode()
UPGRADE = "Connection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\nHTTP2-Settings: AAMAAABkAAQCAAAAAAIAAAAA\r\n"


def _address(server: Server) -> tuple[str, int]:
    return "127.0.0.1", int(server.url.rsplit(":", maxsplit=1)[1])


def _post(headers: str = "") -> bytes:
    return f"POST {CHAT} HTTP/1.1\r\nHost: localhost\r\n{headers}Content-Length: {len(BODY)}\r\n\r\n".encode() + BODY


class Http2Client:
    """A client that decides itself how much of a response it takes."""

    def __init__(self, stream: trio.SocketStream, window_bytes: int = 65535) -> None:
        self._stream = stream
        self._connection = h2.connection.H2Connection(h2.config.H2Configuration(header_encoding="utf-8"))
        window = {h2.settings.SettingCodes.INITIAL_WINDOW_SIZE: window_bytes}
        self._connection.local_settings = h2.settings.Settings(client=True, initial_values=window)
        self._connection.initiate_connection()

    async def post(self, path: str, body: bytes) -> int:
        """Send a request and return its stream's id."""
        stream_id = self._connection.get_next_available_stream_id()
        headers = [(":method", "POST"), (":path", path), (":scheme", "http"), (":authority", "localhost")]
        self._connection.send_headers(stream_id, headers)
        self._connection.send_data(stream_id, body, end_stream=True)
        await self._stream.send_all(self._connection.data_to_send())
        return stream_id

    async def until(self, kind: type[h2.events.Event]) -> h2.events.Event:
        """The next event of this kind."""
        with trio.fail_after(20):
            while True:
                data = await self._stream.receive_some()
                assert data, "the server closed the connection"
                for event in self._connection.receive_data(data):
                    if isinstance(event, kind):
                        return event
                await self._stream.send_all(self._connection.data_to_send())


async def _runs(backend: FakeBackend) -> None:
    with trio.fail_after(20):
        while not backend.running:  # noqa: ASYNC110
            await trio.sleep(0.01)


@pytest.mark.parametrize(
    "request_bytes",
    [_post(), _post(UPGRADE), _post() + b"\r\n", _post() + _post()],
    ids=["plain", "offers HTTP/2", "sends a line more", "sends the next request"],
)
async def test_an_answer_ends_when_its_client_leaves(tmp_path: Path, request_bytes: bytes):
    backend = FakeBackend(tmp_path, script=Script(answer="one two three", pace=trio.Event()))
    async with running(tmp_path, backend=backend) as server:
        client = await trio.open_tcp_stream(*_address(server))
        await client.send_all(request_bytes)
        await _runs(backend)
        await client.aclose()
        with trio.fail_after(10):
            await backend.wait_idle()


@pytest.mark.parametrize(("size", "status"), [(65_000, b"200"), (66_000, b"431"), (90_000, b"431")])
async def test_the_size_of_headers_is_limited(tmp_path: Path, size: int, status: bytes):
    async with running(tmp_path) as server, await trio.open_tcp_stream(*_address(server)) as client:
        await client.send_all(_post(f"a: {'b' * size}\r\n"))
        assert (await client.receive_some()).split()[1] == status


@pytest.mark.parametrize(("headers", "status"), [(1000, b"200"), (2000, b"431")])
async def test_the_number_of_headers_is_limited(tmp_path: Path, headers: int, status: bytes):
    async with running(tmp_path) as server, await trio.open_tcp_stream(*_address(server)) as client:
        await client.send_all(_post("a: b\r\n" * headers))
        assert (await client.receive_some()).split()[1] == status


async def test_an_answer_over_http2_ends_when_its_client_leaves(tmp_path: Path):
    backend = FakeBackend(tmp_path, script=Script(answer="one two three", pace=trio.Event()))
    async with running(tmp_path, backend=backend) as server:
        stream = await trio.open_tcp_stream(*_address(server))
        await Http2Client(stream).post(CHAT, BODY)
        await _runs(backend)
        await stream.aclose()
        with trio.fail_after(10):
            await backend.wait_idle()


async def test_a_response_that_an_http2_client_does_not_take_is_closed(tmp_path: Path):
    """Other requests of the same connection are still answered."""
    backend = FakeBackend(tmp_path, script=Script(answer="hi"))
    listener = listen(Settings(home=tmp_path, api_port=0))
    app = make_app(backend, Settings(home=tmp_path))

    async def run(task_status: trio.TaskStatus[object]) -> None:
        await serve(app, listener, patience_seconds=0.3, task_status=task_status)

    async with trio.open_nursery() as nursery:
        address = await nursery.start(run)
        async with await trio.open_tcp_stream(address.host, address.port) as stream:
            client = Http2Client(stream, window_bytes=0)
            first = await client.post(CHAT, BODY)
            reset = await client.until(h2.events.StreamReset)
            assert isinstance(reset, h2.events.StreamReset)
            assert reset.stream_id == first
            await client.post(CHAT, BODY)
            await client.until(h2.events.ResponseReceived)
        nursery.cancel_scope.cancel()


async def test_an_http2_connection_outlasts_a_refusal_before_the_body(tmp_path: Path):
    async with running(tmp_path) as server, httpx.AsyncClient(base_url=server.url, http1=False, http2=True) as client:
        for _ in range(3):
            assert (await client.post("/v1/nothing", content=b"x" * 300_000)).status_code == 404
            assert (await client.post(CHAT, json=ASK)).status_code == 200


async def test_a_client_may_close_its_side_after_a_request(tmp_path: Path):
    async with running(tmp_path) as server, await trio.open_tcp_stream(*_address(server)) as client:
        await client.send_all(b"GET /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n")
        client.socket.shutdown(socket.SHUT_WR)
        assert (await client.receive_some()).startswith(b"HTTP/1.1 200")


async def test_an_idle_connection_stays_open_for_longer_than_clients_reuse_theirs(
    tmp_path: Path, autojump_clock: trio.testing.MockClock
):
    autojump_clock.autojump_threshold = 0.05  # the client and the server are in this process
    async with running(tmp_path) as server, await trio.open_tcp_stream(*_address(server)) as client:
        for idle_seconds in (0, 6, 61, 91):
            await trio.sleep(idle_seconds)
            await client.send_all(b"GET /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n")
            answer = b""
            while not answer.endswith(b"}"):
                answer += (received := bytes(await client.receive_some()))
                assert received, f"closed within {idle_seconds} s"


async def test_localhost_is_served_over_ipv6_where_refusals_are_slow(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        pytest.skip("no IPv6 here")
    monkeypatch.setattr(async_sockets, "REFUSALS_ARE_SLOW", True)
    async with running(tmp_path) as server:
        port = _address(server)[1]
        for host, status in (("localhost", 200), ("example.com", 403)):
            response = await server.http("GET", f"http://[::1]:{port}/v1/models", headers={"Host": host})
            assert response.status_code == status
    socket.create_server(("::1", port), family=socket.AF_INET6).close()  # the server has released it


async def test_another_machine_has_a_limited_number_of_connections(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    addresses = iter(["ann", "ann", "bob", "", ""])
    monkeypatch.setattr(http_server, "_remote_address", lambda _: next(addresses))
    monkeypatch.setattr(http_server, "_MOST_OF_ADDRESS", 1)
    async with running(tmp_path) as server, AsyncExitStack() as connections:
        is_served = list[bool]()
        for _ in range(5):
            stream = await connections.enter_async_context(await trio.open_tcp_stream(*_address(server)))
            try:
                await stream.send_all(b"GET /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n")
                is_served.append(b" 200" in await stream.receive_some())
            except trio.BrokenResourceError:
                is_served.append(False)
        assert is_served == [True, False, True, True, True]
