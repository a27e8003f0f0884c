"""A small model hub on loopback, for tests: the hub's search and file list, its files with ranges, and its errors.

python -m tests.tools.hub_server owner/name=DIRECTORY …     # then pull with HF_ENDPOINT=http://127.0.0.1:PORT
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import json
import ssl
import sys
import threading
from collections.abc import Generator, Mapping
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qs, urlsplit

REVISION = "c0ffee" + "0" * 34
_WEIGHTS = ("model.safetensors", "model.gguf")
_HOLD_SECONDS = 60.0


@dataclass(frozen=True, slots=True)
class Reply:
    """An answer that the hub gives instead of the right one."""

    status: int
    headers: dict[str, str] = field(default_factory=dict[str, str])
    body: bytes = b"{}"


@dataclass(frozen=True, slots=True)
class OnlyHeader:
    """A safetensors file of `size` bytes of which the server has only the beginning."""

    beginning: bytes
    size: int


Content = bytes | Path | OnlyHeader

PAGE = Reply(200, {"Content-Type": "text/html; charset=utf-8"}, b"<html>Please log in to the network</html>")


@dataclass(slots=True)
class HubServer:
    """What the hub has, how it behaves, and what it was asked for. A test may change all of it at any time."""

    repositories: dict[str, dict[str, Content]]
    url: str = ""
    revision: str = REVISION
    """The newest one, and the only one that is served."""
    sizes: bool = True
    """Whether the file list has sizes and digests. Many mirrors give none."""
    lengths: bool = True
    """Whether the answers with files say how long they are. A proxy that compresses or scans them does not."""
    lists: list[Reply] = field(default_factory=list[Reply])
    """The next answers to requests for a file list. The last one stays."""
    files: list[Reply] = field(default_factory=list[Reply])
    """The next answers to requests for files. The last one stays."""
    once: bool = False
    """Whether the last one of `lists` and `files` is given only once, too."""
    token: str = ""
    """If set, files are sent only with this token."""
    cut_at: int = 0
    """Close the connection once, after this many bytes of the weights; 0: never."""
    hold_at: int = 0
    """Wait for `go_on` once, after this many bytes of the weights; 0: never."""
    max_answer_bytes: int = field(default=0, kw_only=True)
    """Answer 400 to a request for more bytes, as the hub does for hundreds of gigabytes; 0: no limit."""
    summaries: dict[str, dict[str, object]] = field(default_factory=dict[str, dict[str, object]], kw_only=True)
    """What a search says about each repository besides its id: `downloads`, `pipeline_tag`, `config`…"""
    go_on: threading.Event = field(default_factory=threading.Event)
    served: list[tuple[str, str, str]] = field(default_factory=list[tuple[str, str, str]])
    """(method, file, Range)"""

    def next_of(self, replies: list[Reply]) -> Reply | None:
        if not replies:
            return None
        return replies.pop(0) if self.once or len(replies) > 1 else replies[0]

    def names_got(self) -> set[str]:
        """The files that were downloaded, at least in part."""
        return {name for method, name, _ in self.served if method == "GET"}


@contextlib.contextmanager
def hub_server(
    repositories: Mapping[str, Path | Mapping[str, Content]], port: int = 0, tls: ssl.SSLContext | None = None
) -> Generator[HubServer]:
    """Serve directories, or files by name, as repositories of a hub. With `tls`, over HTTPS."""
    hub = HubServer(
        {
            name: {path.name: path for path in files.iterdir() if path.is_file()}
            if isinstance(files, Path)
            else {**files}
            for name, files in repositories.items()
        }
    )

    class Handler(_Handler):
        server_state = hub

    server = ThreadingHTTPServer(("127.0.0.1", port), Handler)
    server.daemon_threads = True
    if tls is not None:
        server.socket = tls.wrap_socket(server.socket, server_side=True)
    hub.url = f"{'https' if tls else 'http'}://127.0.0.1:{server.server_port}"
    thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.05}, daemon=True)
    thread.start()
    try:
        yield hub
    finally:
        hub.go_on.set()
        server.shutdown()
        server.server_close()
        thread.join()


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server_state: HubServer

    def log_request(self, code: int | str = "-", size: int | str = "-") -> None:
        """Do not log."""

    def do_HEAD(self) -> None:
        self.do_GET()

    def do_GET(self) -> None:
        hub, path = self.server_state, self.path.partition("?")[0]
        if path == "/api/models":
            return self._reply(hub.next_of(hub.lists) or self._search(parse_qs(urlsplit(self.path).query)))
        for repository, files in hub.repositories.items():
            if path in (f"/api/models/{repository}", f"/api/models/{repository}/revision/{hub.revision}"):
                return self._reply(hub.next_of(hub.lists) or self._list(repository, files))
            for revision in (hub.revision, "main"):
                prefix = f"/{repository}/resolve/{revision}/"
                if path.startswith(prefix):
                    return self._file(files, path.removeprefix(prefix))
        return self._reply(Reply(404, {"X-Error-Code": "RepoNotFound"}))

    def _search(self, query: Mapping[str, list[str]]) -> Reply:
        hub, words = self.server_state, query["search"][0].casefold().split()
        found = [
            {"id": name, **hub.summaries.get(name, {})}
            for name in hub.repositories
            if all(word in name.casefold() for word in (*words, *query.get("filter", ())))
        ]
        return Reply(200, {"Content-Type": "application/json"}, json.dumps(found).encode())

    def _list(self, repository: str, files: Mapping[str, Content]) -> Reply:
        siblings: list[dict[str, object]] = [{"rfilename": name} for name in files]
        if self.server_state.sizes:
            for sibling, content in zip(siblings, files.values(), strict=True):
                size, digest = _size(content), _digest(content)
                sibling |= {"size": size, "blobId": digest[:40]}
                sibling["lfs"] = {"size": size, "sha256": digest, "pointerSize": 1}
        body = json.dumps({"id": repository, "sha": self.server_state.revision, "siblings": siblings}).encode()
        return Reply(200, {"Content-Type": "application/json"}, body)

    def _file(self, files: Mapping[str, Content], name: str) -> None:
        hub = self.server_state
        if name not in files:
            return self._reply(Reply(404, {"X-Error-Code": "EntryNotFound"}))
        if hub.token and self.headers.get("Authorization") != f"Bearer {hub.token}":
            return self._reply(Reply(403, {"X-Error-Code": "GatedRepo"}))
        if reply := hub.next_of(hub.files):
            return self._reply(reply)
        span = self.headers.get("Range", "")
        hub.served.append((self.command, name, span))
        first, _, last = span.removeprefix("bytes=").partition("-") if self.command == "GET" else ("", "", "")
        begin, size = int(first or 0), _size(files[name])
        end = min(int(last) + 1, size) if last else size
        if self.command == "GET" and 0 < hub.max_answer_bytes < end - begin:
            return self._reply(Reply(400))
        headers = {"ETag": f'"{_digest(files[name])}"', "X-Repo-Commit": REVISION, "Accept-Ranges": "bytes"}
        if first:
            headers["Content-Range"] = f"bytes {begin}-{end - 1}/{size}"
        data = _bytes(files[name]) if self.command == "GET" else b""
        if end > len(data) and self.command == "GET":
            return self._reply(Reply(500, {"X-Error-Message": f"{name} has no data here"}))
        rest, status = data[begin:end], 206 if first else 200
        if self.command == "HEAD":
            return self._reply(Reply(status, headers), size)
        if self.command == "GET" and 0 < hub.cut_at < len(rest) and name in _WEIGHTS:
            cut, hub.cut_at = hub.cut_at, 0
            self.close_connection = True
            return self._reply(Reply(status, headers, rest[:cut]), len(rest))
        if self.command == "GET" and 0 < hub.hold_at < len(rest) and name in _WEIGHTS:
            hold, hub.hold_at = hub.hold_at, 0
            self._reply(Reply(status, headers, rest[:hold]), len(rest))
            hub.go_on.wait(_HOLD_SECONDS)
            with contextlib.suppress(OSError):  # the client was killed or has stopped
                self.wfile.write(rest[hold:])
            return None
        return self._reply(Reply(status, headers, rest))

    def _reply(self, reply: Reply, length: int | None = None) -> None:
        self.send_response(reply.status)
        headers = {"Content-Length": str(length or len(reply.body)), **reply.headers}
        if "ETag" in headers and not self.server_state.lengths:
            headers = {"Connection": "close"}  # the end of the connection is the end of the file
        for name, value in headers.items():
            self.send_header(name, value)
        self.end_headers()
        if self.command != "HEAD":
            with contextlib.suppress(OSError):
                self.wfile.write(reply.body)


def _bytes(content: Content) -> bytes:
    if isinstance(content, OnlyHeader):
        return content.beginning
    return content.read_bytes() if isinstance(content, Path) else content


def _size(content: Content) -> int:
    if isinstance(content, Path):
        return content.stat().st_size
    return content.size if isinstance(content, OnlyHeader) else len(content)


def _digest(content: Content) -> str:
    if isinstance(content, Path):
        return _digest_of_file(content, content.stat().st_mtime_ns)
    return hashlib.sha256(_bytes(content)).hexdigest()


@functools.cache
def _digest_of_file(path: Path, _changed: int) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def main() -> None:
    given = dict(argument.split("=", 1) for argument in sys.argv[1:])
    with hub_server({name: Path(directory) for name, directory in given.items()}) as hub:
        sys.stdout.write(f"{hub.url}\n")
        sys.stdout.flush()
        with contextlib.suppress(KeyboardInterrupt):
            threading.Event().wait()


if __name__ == "__main__":
    main()
