"""Fetching the URLs of images, from a server on loopback."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from meshinfer.api.images import urls
from meshinfer.api.images.urls import fetch, is_allowed_address
from meshinfer.base.errors import BadInput
from tests.api.api_server import MODEL, running
from tests.api.images.pictures import flag, saved

FILE = saved(flag())
_REDIRECTS = {"/moved": "flag.png", "/loop": "/loop", "/file": "file:///flag.png"}


class _Site(ThreadingHTTPServer):
    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://localhost:{self.server_port}"
        self.hosts: list[str] = []
        """The header of each request."""
        self.closing = threading.Event()


class _Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        assert isinstance(self.server, _Site)
        self.server.hosts.append(self.headers["host"])
        self.send_response_only(302 if self.path in _REDIRECTS else 404 if self.path == "/missing" else 200)
        self.send_header("location", _REDIRECTS.get(self.path, ""))
        self.end_headers()
        with suppress(OSError):
            self.wfile.write(FILE)
            while self.path == "/endless":
                self.wfile.write(bytes(4096))
        if self.path == "/slow":
            self.server.closing.wait()


@pytest.fixture
def site() -> Iterator[_Site]:
    with _Site() as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield server
        server.closing.set()
        server.shutdown()


@pytest.mark.parametrize("is_allowed", [False, True])
async def test_a_url_is_fetched_only_if_the_operator_allows_it(tmp_path: Path, site: _Site, is_allowed: bool):
    message = {"role": "user", "content": [{"type": "image", "source": {"type": "url", "url": f"{site.url}/moved"}}]}
    async with running(tmp_path, fetch_image_urls=is_allowed) as server:
        server.backend.take_images()
        response = await server.http("POST", "/v1/messages", json={"model": MODEL, "messages": [message]})
    assert response.status_code == (200 if is_allowed else 400), response.text
    assert site.hosts == [f"localhost:{site.server_port}"] * 2 * is_allowed
    assert [request.image_files[0].width for request in server.backend.requests] == [64] * is_allowed


@pytest.mark.parametrize(
    ("path", "error"),
    [
        ("/missing", "status 404"),
        ("/loop", "more than 5 redirects"),
        ("/file", "invalid URL"),
        ("/endless", "more than"),
    ],
)
async def test_failures_are_bad_input(site: _Site, path: str, error: str):
    with pytest.raises(BadInput, match=error):
        await fetch(site.url + path, 100_000)


async def test_a_slow_server_is_given_up(site: _Site, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(urls, "FETCH_SECONDS", 0.1)
    with pytest.raises(BadInput, match="not fetched within"):
        await fetch(f"{site.url}/slow", 100_000)


async def test_the_address_is_checked_again_after_a_redirect(site: _Site, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(urls, "is_allowed_address", lambda _: not site.hosts)
    with pytest.raises(BadInput, match="link-local or reserved"):
        await fetch(f"{site.url}/moved", 100_000)
    assert len(site.hosts) == 1


def test_link_local_and_reserved_addresses_are_refused():
    link_local = ["169.254.1.2", "fe80::1%eth0", "::ffff:169.254.1.2", "64:ff9b::a9fe:102", "2002:a9fe:102::"]
    others = ["0.0.0.0", "::", "224.0.0.1", "255.255.255.255", "100.100.100.200", "fd00:ec2::1"]
    assert not any(map(is_allowed_address, link_local + others))
    assert all(
        map(is_allowed_address, ["192.0.2.1", "192.168.1.2", "127.0.0.1", "::1", "2001:db8::1", "64:ff9b::c000:201"])
    )
