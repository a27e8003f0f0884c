"""Checks whether a client may use the API, before anything else handles the request.

| address and key                  | who may use the API                                           |
|----------------------------------|---------------------------------------------------------------|
| loopback without a key           | programs on this machine; no web pages of other origins       |
| any address with a key           | clients that send it (`Authorization: Bearer`, `KEY_HEADERS`)  |
| other addresses without a key    | nobody: the agent does not start                              |
| any address, `api_without_key`   | everyone who can reach it; no web pages of other origins      |

Any web page can make its visitor's browser send requests to `http://127.0.0.1:52415`. There are three defences:

- CORS headers are only sent to origins that the operator allowed (`cors`), so that other pages cannot read
  responses.
- Requests with the `Origin` of another site are rejected, because forms can send requests without CORS.
- On loopback, the `Host` header must name this machine or be allowed by the operator. Otherwise a page could point its
  own domain to 127.0.0.1 (DNS rebinding) and have the same origin.

A client's key (`client_keys`) is a right key on every node, with fewer rights. A removed one is refused everywhere.

A request with the right key in a header passes all three: no page can make a browser add it. A browser does add the cookie,
so that only counts for this machine's own addresses and for the one at which the browser signed in (`sign_in`).
"""

from __future__ import annotations

import hmac
import ipaddress
import logging
from collections.abc import Callable

from starlette.datastructures import Headers, MutableHeaders
from starlette.responses import Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from meshinfer.api.client_keys import KEY_PREFIX, ClientKey, hash_of, valid_keys
from meshinfer.api.cors import (
    AllowedOrigins,
    forwarded,
    host_name,
    is_preflight,
    option_for,
    own_origins,
    parse_host,
)
from meshinfer.api.errors import Forbidden, NotAllowed
from meshinfer.api.page import PREFIX
from meshinfer.api.protocols import KEY_HEADERS
from meshinfer.api.routing import error_response
from meshinfer.api.sign_in import SignInCookies
from meshinfer.base.errors import BadInput, MeshinferError
from meshinfer.config import Settings
from meshinfer.serving.model_files.registry import ModelRegistry
from meshinfer.wire.model_records import CLIENT_KEY

_log = logging.getLogger("meshinfer.http")

# Load balancers have no key, and only learn whether the node works. The page and the description of the API are the same
# on every node, and the page contains the form for the key.
OPEN_PATHS = frozenset(("/healthz", "/readyz", "/", "/docs", "/openapi.json"))
MOST_TOLD = 20
"""Maximum number of rejections to log. Any web page can cause them, with any name."""


def is_loopback(host: str) -> bool:
    """Whether `host`, a name or an address, always means this machine."""
    if host.lower() == "localhost":
        return True
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


def require_key(settings: Settings) -> None:
    """Check that an API which other machines can reach has a key.

    Raises:
        BadInput: it has none, and `api_without_key` is not set.
    """
    if not (settings.api_key or settings.api_without_key or is_loopback(settings.api_host)):
        raise BadInput(
            f"the HTTP API on {settings.api_host} has no key",
            expected="an API key, because other machines can reach it",
            do="set one with --api-key or MESHINFER_API_KEY, use 127.0.0.1, or allow everyone with --api-without-key",
        )


class Guard:
    """ASGI middleware that assigns request ids and rejects clients that may not use the API."""

    def __init__(
        self, app: ASGIApp, settings: Settings, new_request_id: Callable[[], str], registry: ModelRegistry | None = None
    ) -> None:
        """`registry` has the keys of clients.

        Raises:
            BadInput: the API needs a key (see `require_key`), or an allowed origin or host is invalid.
        """
        require_key(settings)
        self._registry = registry or ModelRegistry()
        self._app = app
        self._loopback = is_loopback(settings.api_host)
        self._key = settings.api_key.encode()
        self._needs_key = bool(self._key) and not settings.api_without_key
        self._origins = AllowedOrigins(settings.allow_origins)
        self._hosts = frozenset(map(parse_host, settings.allow_hosts))
        self._cookies = SignInCookies(settings.api_key)
        self._new_request_id = new_request_id
        self._logged: set[str] = set()
        """The rejections that were already logged."""

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "lifespan":
            return await self._app(scope, receive, send)
        request_id = self._new_request_id()
        request = Headers(scope=scope)
        client = self._client(request)
        # A copy, because the requests of one connection share the state.
        scope["state"] = {
            **scope.get("state", {}),
            "request_id": request_id,
            "client_key_id": client.key_id if client else "",
        }
        method = scope.get("method", "")
        # A preflight never has the key. An app with a wrong key may read that it is wrong.
        any_origin = bool(self._key) and (is_preflight(method, request) or self._is_judged_by_key(request))
        extra = {
            "x-request-id": request_id,
            "request-id": request_id,  # Anthropic's clients read this one
            "x-content-type-options": "nosniff",
            **self._origins.cors_headers(request, any_origin=any_origin),
        }

        async def send_with_id(message: Message) -> None:
            if message["type"] == "http.response.start":
                MutableHeaders(scope=message).update(extra)
            await send(message)

        preflight = self._origins.preflight_headers(method, request, any_origin=any_origin)
        if preflight is not None and (any_origin or self._wrong_host(request) is None):
            return await Response(status_code=204, headers=preflight)(scope, receive, send_with_id)
        error = self.objection(request, scope["path"])
        if error is None:
            return await self._app(scope, receive, send_with_id)
        if isinstance(error, Forbidden):
            self._log_once(str(error))
        return await error_response(scope["path"], error)(scope, receive, send_with_id)

    def objection(self, headers: Headers, path: str) -> MeshinferError | None:
        """The error for a request that is rejected; None if it is allowed."""
        if self._has_key(headers):
            return None
        if client := self._offered_client(headers):
            return None if client.name or is_open(path) else _no_key()
        if not self._needs_key:
            return self._wrong_host(headers) or self._wrong_origin(headers)
        if is_open(path):  # under any name, because a proxy may serve the form for the key
            return None if _is_same_origin(headers) else self._wrong_origin(headers)
        client = self._client(headers)
        if not self._cookies.is_signed_in(headers) or (client and not client.name):
            lacks_only_key = _offered_keys(headers) or _is_same_origin(headers)
            return _no_key() if lacks_only_key else self._wrong_origin(headers) or _no_key()
        host, origin = host_name(headers.get("host", "")), headers.get("origin", "").lower()
        if not self._cookies.is_signed_in(headers, at=host) and (error := self._wrong_host(headers)):
            return error
        return None if self._cookies.is_signed_in(headers, at=origin) else self._wrong_origin(headers)

    def _client(self, headers: Headers) -> ClientKey | None:
        """The client's key in the headers or behind the cookie. None if there is none, or the owner's key too."""
        if self._has_key(headers):
            return None
        if (offered := self._offered_client(headers)) or not self._needs_key:
            return offered
        if not (key_id := self._cookies.client_key_id(headers)):
            return None
        keys = map(ClientKey.of, valid_keys(self._registry.records))
        return next((each for each in keys if each.key_id == key_id), ClientKey(key_id, ""))

    def _offered_client(self, headers: Headers) -> ClientKey | None:
        hashes = (hash_of(key) for key in _offered_keys(headers) if key.startswith(KEY_PREFIX))
        found = (ClientKey.of(record) for each in hashes if (record := self._registry.find(CLIENT_KEY, each)))
        return max(found, key=lambda each: bool(each.name), default=None)

    def _log_once(self, refusal: str) -> None:
        """Log a rejection, once: browsers and desktop apps do not show its text to their users."""
        if refusal not in self._logged and len(self._logged) < MOST_TOLD:
            self._logged.add(refusal)
            _log.warning("refused a request: %s", refusal)

    def _wrong_host(self, headers: Headers) -> MeshinferError | None:
        """The error for a Host header that is not this machine; None if it is, or if it does not matter."""
        host = headers.get("host", "")
        name = host_name(host)
        if not self._loopback or is_loopback(name) or name in self._hosts:
            return None
        return Forbidden(
            f"the Host {host[:128]!r} is not this machine",
            expected="127.0.0.1 or localhost, since the API is bound to loopback",
            do=option_for("--allow-host", name) or "use one of these, or start the agent with --api-host and --api-key",
        )

    def _wrong_origin(self, headers: Headers) -> MeshinferError | None:
        """The error for a request from a page that is neither this node's nor allowed; None for other requests."""
        origin, public_host = headers.get("origin"), forwarded(headers, "host")
        own = own_origins(headers.get("host", ""))
        if host_name(public_host) in self._hosts:
            own += own_origins(public_host)
        if origin is None or origin in self._origins or origin.lower() in own:
            return None
        return Forbidden(
            f"a web page or app of {origin[:128]!r} sent this request",
            expected="the API key in a header"
            if self._key
            else "only requests from this origin, and from allowed ones",
            do="" if self._needs_key else option_for("--allow-origin", origin),
        )

    def _has_key(self, headers: Headers) -> bool:
        # Headers are Latin-1. The comparison takes constant time, so that its duration does not reveal parts of the
        # key.
        return any(hmac.compare_digest(key.encode("latin-1", "replace"), self._key) for key in _offered_keys(headers))

    def _is_judged_by_key(self, headers: Headers) -> bool:
        if self._needs_key:
            return bool(_offered_keys(headers))
        return self._has_key(headers) or self._offered_client(headers) is not None


def _offered_keys(headers: Headers) -> list[str]:
    """The keys in all headers, none of them empty. Some clients send a placeholder in one and the key in another."""
    scheme, _, bearer = headers.get("authorization", "").partition(" ")
    keys = (bearer.strip() if scheme.lower() == "bearer" else "", *(headers.get(name, "") for name in KEY_HEADERS))
    return [key for key in keys if key]


def _is_same_origin(headers: Headers) -> bool:
    """Whether the browser or a proxy reports that the page has the address of the request. That may be any address."""
    public = own_origins(forwarded(headers, "host"))
    return headers.get("sec-fetch-site") == "same-origin" or headers.get("origin", "").lower() in public


def _no_key() -> NotAllowed:
    return NotAllowed(
        "the API key is missing or wrong",
        expected=" or ".join(("`Authorization: Bearer KEY`", *(f"`{name}: KEY`" for name in KEY_HEADERS))),
        do="ask the node's operator for the key",
    )


def is_open(path: str) -> bool:
    """Whether `path` needs no key."""
    return path in OPEN_PATHS or path.startswith(PREFIX)
