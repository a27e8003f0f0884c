"""Declares routes, normalises request paths, and suggests a similar route if none matches.

Users type a base URL and their client appends a path. Both or neither may contain `/v1`, so a route is requested in
several spellings:

| asked for                                              | served as              |
|--------------------------------------------------------|------------------------|
| `/v1/chat/completions/`, `//v1/chat/completions`       | `/v1/chat/completions` |
| `/v1/v1/chat/completions`, since both had the `/v1`    | `/v1/chat/completions` |
| `/chat/completions`, since neither had it              | `/v1/chat/completions` |
| `/v1/api/chat`, `/api/api/chat`                        | `/api/chat`            |
| `/v1/tokenize`, since the base URL had the `/v1`       | `/tokenize`            |
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from difflib import get_close_matches
from fnmatch import fnmatchcase
from typing import Any

from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Match, Route
from starlette.types import ASGIApp, Receive, Scope, Send

from meshinfer.api.errors import MethodNotAllowed, headers_of, status_of
from meshinfer.api.http.protocols import error_body
from meshinfer.api.http.sse import to_json
from meshinfer.api.spec.endpoints import JSON, described
from meshinfer.base.errors import MeshinferError, NotFound

_WITHOUT_VERSION = frozenset(
    (
        "/chat/completions",
        "/completions",
        "/messages",
        "/messages/count_tokens",
        "/responses",
        "/embeddings",
        "/rerank",
        "/files",
        "/batches",
        "/decisions",
        "/systemone",
    )
)


_PREFIXES = frozenset(("v1", "api"))


def route[Endpoint: Callable[..., Any]](method: str, *paths: str, **facts: Any) -> Callable[[Endpoint], Endpoint]:
    """Decorate a method of `Endpoints` that serves these paths. `facts` are the fields of its `Description`."""

    def mark(endpoint: Endpoint) -> Endpoint:
        endpoint.__dict__["served"] = [(method, path) for path in paths]
        return described(**facts)(endpoint)

    return mark


class Endpoints:
    """A group of endpoints."""

    def routes(self) -> list[Route]:
        """The routes of the methods with `@route`, in the order of their definition. The first one that matches wins."""
        return [
            Route(path, getattr(self, name), methods=[method])
            for owner in reversed(type(self).__mro__)
            for name, member in vars(owner).items()
            for method, path in getattr(member, "served", ())
        ]


class Paths:
    """ASGI middleware that corrects the path of a request."""

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "http":
            scope = {**scope, "path": corrected(scope["path"])}
        await self._app(scope, receive, send)


def corrected(path: str) -> str:
    """The path without extra slashes, and with exactly one `/v1` or `/api`."""
    if path == "*":  # `OPTIONS *` addresses the whole server
        return "/"
    parts = [part for part in path.split("/") if part]
    while len(parts) > 1 and _PREFIXES.issuperset(parts[:2]):
        parts.pop(0)
    clean = "/" + "/".join(parts)
    if clean in ("/v1/tokenize", "/v1/detokenize", "/v1/v2/rerank"):
        return clean.removeprefix("/v1")
    if clean in ("/reranking", "/v1/reranking"):  # llama.cpp's aliases for this route
        return "/v1/rerank"
    return f"/v1{clean}" if clean in _WITHOUT_VERSION else clean


def error_response(path: str, error: MeshinferError, status: int | None = None) -> Response:
    """The response for an error, in the format of the protocol that `path` belongs to."""
    return Response(to_json(error_body(path, error)), status or status_of(error), headers_of(error), JSON)


_OLLAMA_ONLY = {
    **dict.fromkeys(("web_search", "web_fetch", "experimental"), ("does not use the internet", "")),
    "blobs": ("takes no uploads of files", "run `meshinfer create NAME -f Modelfile` on the laptop that has them"),
    **dict.fromkeys(
        ("push", "me", "signout", "user"),
        ("has no account at ollama.com", "unset OLLAMA_HOST for that; `meshinfer invite` shares models with a laptop"),
    ),
}
"""The error text and remedy for each unsupported `/api` route that the `ollama` command calls."""
_LACKING = {
    "messages/batches": ("Anthropic's Message Batches", "use OpenAI's /v1/batches, or `meshinfer batch`"),
    "complete": ("Anthropic's Text Completions", "use /v1/messages"),
    "conversations": ("OpenAI's Conversations", "send the whole history, or `previous_response_id`"),
    **dict.fromkeys(("assistants", "threads"), ("OpenAI's Assistants", "use /v1/responses")),
    "uploads": ("uploads in parts", "upload the whole file to /v1/files"),
    "vector_stores": ("vector stores", "attach the documents, or search them with /v1/embeddings"),
    "responses/compact": ("this form of compaction", "end the input of /v1/responses with a `compaction_trigger` item"),
    "responses/input_tokens": ("this form of counting", "use /v1/messages/count_tokens or /tokenize"),
    "chat/completions/*/messages": ("stored chat completions", "use /v1/responses"),
    **dict.fromkeys(("audio", "realtime", "live"), ("speech", "")),
    **dict.fromkeys(("images", "videos", "content_provenance_checks"), ("generating images or videos", "")),
    **dict.fromkeys(("moderations", "safety"), ("moderation", "classify the text with /v1/decisions")),
    "fine_tuning": ("fine-tuning", ""),
    **dict.fromkeys(
        [
            "agents",
            "chatkit",
            "containers",
            "deployment_runs",
            "deployments",
            "dreams",
            "environments",
            "evals",
            "memory_stores",
            "sessions",
            "skills",
            "tunnels",
            "vaults",
        ],
        ("hosted agents and evaluations", ""),
    ),
    **dict.fromkeys(
        [
            "compliance",
            "organization",
            "organizations",
            "projects",
            "user_profiles",
            "webhook_endpoints",
            "webhook_event_types",
        ],
        ("a provider's accounts", "`meshinfer keys` manages clients"),
    ),
}
"""OpenAI's and Anthropic's routes under `/v1` that we lack: each one's feature, and an alternative for the client."""


def unsupported(request: Request) -> NotFound | None:
    """The error for a route of one of our protocols that we lack. None for any other path."""
    if refusal := _OLLAMA_ONLY.get(request.url.path.removeprefix("/api/").partition("/")[0]):
        return NotFound(f"this is meshinfer, which {refusal[0]}", do=refusal[1])
    for path, (feature, do) in _LACKING.items():
        if fnmatchcase(f"{request.url.path}/", f"/v1/{path}/*"):
            return NotFound(f"this is meshinfer, which does not support {feature} (/v1/{path})", do=do)
    return None


def not_found(request: Request, error: HTTPException) -> NotFound:
    """The error for an unknown path."""
    routes = [route for route in request.app.routes if isinstance(route, Route)]
    methods = {route.path_format: _methods([route])[0] for route in reversed(routes)}
    similar = get_close_matches(request.url.path[:128], methods, n=1, cutoff=0.8)
    base = str(request.base_url)[:256].rstrip("/")
    return NotFound(
        f"{request.method} {request.url.path[:128]}: {error.detail}",
        expected=f"a route from {base}/docs" + "".join(f", such as {methods[path]} {path}" for path in similar),
        do=f"give clients of Anthropic and Ollama the base URL {base}, and OpenAI's {base}/v1",
    )


def wrong_method(request: Request) -> tuple[MethodNotAllowed | None, str]:
    """Return the error for an unsupported HTTP method, and the value of the `Allow` header.

    The error is None for an OPTIONS request, which only queries that header. No CORS headers are added here (see
    `auth`).
    """
    # Collect the methods of all routes with this path. Starlette's own `Allow` header covers only the first such route.
    matching = [route for route in request.app.routes if route.matches(request.scope)[0] is Match.PARTIAL]
    allowed = ", ".join(_methods(matching))
    if request.method == "OPTIONS":
        return None, allowed
    what = f"{request.url.path[:128]} has no method {request.method[:16]}"
    return MethodNotAllowed(what, expected=allowed), allowed


def options_response(allowed: str) -> Response:
    return Response(status_code=204, headers={"allow": f"{allowed}, OPTIONS"})


def _methods(routes: Iterable[Route]) -> list[str]:
    return sorted({method for route in routes for method in route.methods or ()})
