"""GET /: the web UI, and GET /docs: the API reference.

Their files are in `api/web`; they are plain ES modules and load nothing from elsewhere.

Both HTML documents refer to all other files by a path that contains a digest of the whole page, so a browser caches
those files indefinitely: the next visit costs one request, and a new version of the node never runs with files of an
old one.

The files contain nothing about this node, so they need no API key. The page fetches its data from the API, and prompts
for the key if the API requires one (see `sign_in`).
"""

from __future__ import annotations

import gzip
import hashlib
import re
from dataclasses import dataclass
from functools import cached_property
from importlib import resources
from importlib.resources.abc import Traversable

from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response

from meshinfer.api.backend import Backend
from meshinfer.api.http.routing import Endpoints, route
from meshinfer.api.security.access import ACCESS, ApiRole
from meshinfer.api.security.client_keys import valid_keys
from meshinfer.api.spec.clients import page_module

OLLAMA_GREETING = "Ollama is running"
"""The text that Ollama's clients expect at `/`. Browsers request HTML, and get the web UI instead."""

PREFIX = "/page/"
"""Path of the page's files. They are served without an API key."""

_TYPES = {
    "css": "text/css; charset=utf-8",
    "html": "text/html; charset=utf-8",
    "js": "text/javascript; charset=utf-8",
    "svg": "image/svg+xml",
    "txt": "text/plain; charset=utf-8",
}
_POLICY = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; connect-src {}; "
    "base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types"
)
"""A second line of defence against script injection.

The page inserts untrusted text only as text nodes. Should that fail, this policy blocks inline scripts and, in Chromium,
every assignment of raw HTML.
"""
_FAILOVER_SOURCES = sorted(
    {
        f"*:*{start[0]}"
        for name, role in ACCESS.items()
        if role <= ApiRole.GUEST and (start := re.match(r"/[^/]+/?", name.split()[1]))
    }
)
"""What a page may request from other laptops: a guest's routes, such as `*:*/v1/`, at any host and port.

Laptops open, and change their address or port, after the page has loaded. A policy is fixed by then, and has no syntax
for a subnet.
"""
_HEADERS = {
    "content-security-policy": _POLICY.format("'self'"),
    "referrer-policy": "no-referrer",
    # Browsers must revalidate each time, because the page must match the version of its node.
    "cache-control": "no-cache",
    "vary": "accept, accept-encoding",
}
_IMMUTABLE = "public, max-age=31536000, immutable"


@dataclass(frozen=True)
class _File:
    content: bytes
    media_type: str
    tag: str

    @cached_property
    def compressed(self) -> bytes:
        """The gzipped content. It is computed lazily, because many agents never serve the page."""
        return gzip.compress(self.content, 6)


class PageApi(Endpoints):
    """Serves the web UI and its files. At `/`, clients other than browsers receive Ollama's plain-text greeting."""

    def __init__(self, backend: Backend) -> None:
        """Read the page's files. `backend` shows whether the mesh has clients' keys, whose pages may fail over."""
        self._backend = backend
        self._files = {
            **dict(_read(resources.files("meshinfer.api") / "web")),
            "clients.js": _file(page_module().encode(), "js"),
        }
        tags = "".join(self._files[name].tag for name in sorted(self._files))
        self._folder = f"{hashlib.sha256(tags.encode()).hexdigest()[:16]}/"
        for name in ("index.html", "docs.html"):
            named = self._files[name].content.replace(b'="page/', f'="page/{self._folder}'.encode())
            self._files[name] = _file(named, "html")

    @route("GET", "/", media_types=("text/html", "text/plain"))
    async def _index(self, request: Request) -> Response:
        """The web UI, if the client accepts HTML; a greeting for clients of Ollama otherwise."""
        if "text/html" not in request.headers.get("accept", ""):
            return PlainTextResponse(OLLAMA_GREETING, headers={"cache-control": "no-cache", "vary": "accept"})
        response = self._document(request, "index.html")
        if self._may_fail_over(request):
            response.headers["content-security-policy"] = _POLICY.format(" ".join(("'self'", *_FAILOVER_SOURCES)))
        return response

    @route("GET", "/docs", media_types=("text/html",))
    async def _docs(self, request: Request) -> Response:
        """A page that displays the API reference."""
        return self._document(request, "docs.html")

    @route(
        "GET",
        PREFIX + "{name:path}",
        media_types=("text/html", "text/css", "text/javascript", "image/svg+xml", "text/plain"),
    )
    async def _file(self, request: Request) -> Response:
        """A file of the page."""
        name = request.path_params["name"]
        response = self._respond(request, name.removeprefix(self._folder))
        if name.startswith(self._folder):
            response.headers["cache-control"] = _IMMUTABLE
        return response

    def _may_fail_over(self, request: Request) -> bool:
        """Whether the page's security policy must allow connections to other laptops.

        Only a page with a client's key fails over. The owner's page qualifies once any key exists, because it can sign in
        with that key without being reloaded.
        """
        is_owner = request.scope.get("state", {}).get("role") is ApiRole.OWNER
        return not is_owner or bool(valid_keys(self._backend.registry.records))

    def _document(self, request: Request, name: str) -> Response:
        if "vendor/preact.js" not in self._files:  # the git clone was updated without re-running the installer
            remedy = "Run ./scripts/install in the clone, and restart the agent."
            return PlainTextResponse(f"The page's libraries are missing. {remedy}", status_code=503)
        return self._respond(request, name)

    def _respond(self, request: Request, name: str) -> Response:
        file = self._files.get(name)
        if file is None:
            raise HTTPException(404, "the page has no such file")
        headers = {**_HEADERS, "etag": file.tag}
        if request.headers.get("if-none-match") == file.tag:
            return Response(status_code=304, headers=headers)
        if "gzip" in request.headers.get("accept-encoding", ""):
            return Response(file.compressed, headers=headers | {"content-encoding": "gzip"}, media_type=file.media_type)
        return Response(file.content, headers=headers, media_type=file.media_type)


def _read(directory: Traversable, prefix: str = "") -> list[tuple[str, _File]]:
    """All files below `directory`, by their path."""
    found: list[tuple[str, _File]] = []
    for entry in directory.iterdir():
        if entry.is_dir():
            found += _read(entry, f"{prefix}{entry.name}/")
        elif (ending := entry.name.rpartition(".")[2]) in _TYPES:
            found.append((prefix + entry.name, _file(entry.read_bytes(), ending)))
    return found


def _file(content: bytes, ending: str) -> _File:
    return _File(content, _TYPES[ending], f'W/"{hashlib.sha256(content).hexdigest()[:32]}"')
