"""Checks whether a client may use the API, before anything else handles the request.

The first row that applies gives the role of a request. `access` has the routes of each role.

| the request                                                               | role                    |
|---------------------------------------------------------------------------|-------------------------|
| has the owner's key: as Bearer or Basic, in `KEY_HEADERS`, or as a cookie | owner                   |
| has a client's key (`client_keys`) or its `page_tokens` token, likewise   | guest                   |
| has a removed, expired or mistyped client key, or the node requires a key | stranger                |
| comes from another address than loopback, and `api_open` is set           | stranger                |
| was not forwarded, and `api_without_key` is set                           | owner                   |
| was not forwarded, and comes from the agent's account, not a container    | owner                   |
| was not forwarded                                                         | guest, by its account   |
| was forwarded, and `api_without_key` is set                               | guest, as `ANONYMOUS`   |
| was forwarded for an allowed host, and the mesh has no clients' keys      | guest, as `ANONYMOUS`   |
| was forwarded                                                             | stranger                |

The owner's key is `api_key`, or else the home's secret, which commands send in case their account cannot be determined.

A request counts as forwarded if it has a proxy's headers. On loopback and with `api_open`, it also does so if its `Host`
is not local. So an open API treats its own machine as an API on loopback does, and requires a key from everyone else.

Any web page can make its visitor's browser send requests to `http://127.0.0.1:52415`. There are three defences:

- CORS headers are only sent to origins that the operator allowed (`cors`), so that other pages cannot read
  responses.
- Requests with the `Origin` of another site are rejected, because forms can send requests without CORS.
- On loopback and with `api_open`, the `Host` header must name this machine or be allowed by the operator. Otherwise a
  page could point its own domain to 127.0.0.1 (DNS rebinding) and have the same origin.

A request with a valid key in a header is exempt from these defences, because a hostile page cannot make the browser add
the key. Browsers do add cookies automatically. The cookie is therefore accepted only at this machine's own addresses
and at the address where the browser signed in (`sign_in`).
"""

from __future__ import annotations

import base64
import hmac
import ipaddress
import logging
import re
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace

from starlette.datastructures import Headers, MutableHeaders
from starlette.responses import Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from meshinfer.api.errors import NotAllowed
from meshinfer.api.http.protocols import KEY_HEADERS
from meshinfer.api.http.routing import corrected, error_response
from meshinfer.api.page import PREFIX
from meshinfer.api.security.access import ACCESS, ApiRole, missing_key
from meshinfer.api.security.client_keys import KEY_PREFIX, ClientKey, hash_by_id, hash_of, key_by_id, refusal_of
from meshinfer.api.security.cors import (
    AllowedOrigins,
    forwarded,
    has_proxy_headers,
    host_name,
    is_preflight,
    option_for,
    own_origins,
    parse_host,
)
from meshinfer.api.security.page_tokens import FailoverTokens, claimed_key_id
from meshinfer.api.security.sign_in import CookieSigners, owners_key_at_mesh_name
from meshinfer.api.security.sign_outs import SignIn, is_signed_out
from meshinfer.base.errors import BadInput, Forbidden, MeshinferError
from meshinfer.base.pasted import bare_key
from meshinfer.config import Settings
from meshinfer.jobs.ownership import ANONYMOUS, OwnerKeys, account_id
from meshinfer.node.records.registry import ModelRegistry
from meshinfer.system.network.peer_account import UNKNOWN_ACCOUNT, PeerAccount
from meshinfer.system.network.sockets import unmapped
from meshinfer.transport.mesh_key import MeshKey
from meshinfer.wire.model_records import CLIENT_KEY

_log = logging.getLogger("meshinfer.http")

OPEN_PATHS = frozenset(
    name.split()[1] for name, role in ACCESS.items() if role is ApiRole.STRANGER and PREFIX not in name
)
_GUARDED_PATHS = frozenset(name.split()[1] for name, role in ACCESS.items() if role > ApiRole.STRANGER)
MOST_TOLD = 20
"""Maximum number of distinct rejections to log, since a web page can trigger any number with different host names."""

_KEY_START = re.compile(rf"(?<![\w-]){KEY_PREFIX}|^[0-9a-f]{{41,47}}$", re.IGNORECASE)
"""Matches text that looks like a client key: the key prefix, or 41 to 47 hex digits.

The latter is a key that was copied without its start. No common hash or token has such a length.
"""
_KEY_DIGITS = re.compile(r"[0-9a-f]{48}")
# Matches the host names by which Docker, Podman, Lima, OrbStack and QEMU guests reach this machine.
_CONTAINERS_HOST = re.compile(r"(host|gateway)\.([\w-]+\.)?internal|docker\.for\.\w+\.localhost|10\.0\.2\.2")


@dataclass(frozen=True, slots=True)
class _Caller:
    role: ApiRole
    key_id: str
    """The id of the caller's client key or account, or `ANONYMOUS`. Empty only for the owner."""
    sign_in: SignIn | None = None
    """What the caller's cookie or failover token stands for."""


_OWNER = _Caller(ApiRole.OWNER, "")
_STRANGER = _Caller(ApiRole.STRANGER, ANONYMOUS)


def is_loopback(host: str) -> bool:
    """Whether `host`, a name or an address, always means this machine."""
    if host.lower() == "localhost":
        return True
    try:
        return ipaddress.ip_address(unmapped(host)).is_loopback
    except ValueError:
        return False


def require_key(settings: Settings) -> None:
    """Check that an API which other machines can reach has a key.

    Raises:
        BadInput: the API has no key, and neither `api_open` nor `api_without_key` is set.
    """
    if not (settings.api_key or settings.api_open or settings.api_without_key or is_loopback(settings.api_host)):
        raise BadInput(
            f"the HTTP API on {settings.api_host} has no key",
            expected="an API key, because other machines can reach it",
            do="run `meshinfer open`, set one with --api-key or MESHINFER_API_KEY, use 127.0.0.1, or allow everyone with "
            "--api-without-key",
        )


class Guard:
    """ASGI middleware that assigns request ids and rejects clients that may not use the API."""

    def __init__(
        self,
        app: ASGIApp,
        settings: Settings,
        new_request_id: Callable[[], str],
        registry: ModelRegistry | None = None,
        signers: CookieSigners | None = None,
        tokens: FailoverTokens | None = None,
        owners: OwnerKeys | None = None,
        on_call: Callable[[str], None] = lambda _key_id: None,
    ) -> None:
        """Wrap `app` with the access checks. `registry` holds the client keys' hashes, and `owners` learns the keys.

        `on_call` gets the id of each client's key that is accepted, also by its cookie or token.

        Raises:
            BadInput: the API needs a key (see `require_key`), or an allowed origin or host is invalid.
        """
        require_key(settings)
        self._registry = registry or ModelRegistry()
        self._app, self._owners, self._on_call = app, owners or OwnerKeys(), on_call
        self._is_open = settings.api_open
        self._checks_host = settings.api_open or is_loopback(settings.api_host)
        self._has_api_key = bool(settings.api_key)
        self._needs_key = self._has_api_key and not settings.api_without_key
        self._admits_all = settings.api_without_key
        self._origins = AllowedOrigins(settings.allow_origins)
        self._hosts = frozenset(map(parse_host, settings.allow_hosts))
        self._signers = signers or CookieSigners(settings, self._registry)
        self._tokens = tokens or FailoverTokens(self._registry, MeshKey.open_mesh)
        # A page may fail over to any API that other machines can reach.
        self._has_cors_for_keys = self._has_api_key or settings.api_open or not is_loopback(settings.api_host)
        self._new_request_id = new_request_id
        self._logged: set[str] = set()
        """The rejections that were already logged."""

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "lifespan":
            return await self._app(scope, receive, send)
        request_id = self._new_request_id()
        request, peer = Headers(scope=scope), (scope.get("client") or ("",))[0]
        state = scope.get("state", {})
        keyless = self._without_credential(request, peer, state.get("peer_account", UNKNOWN_ACCOUNT))
        by_cookie = self._by_cookie(request)
        caller = self._by_key(request) or by_cookie or keyless
        needs_key = self._requires_key(request, peer)
        # Copy the state, because all requests of a connection share the original.
        scope["state"] = {
            **state,
            "request_id": request_id,
            "client_key_id": caller.key_id,
            "role": caller.role,
            "keyless_role": keyless.role,
            "has_cookie": by_cookie is not None,
            "sign_in": caller.sign_in or (by_cookie and by_cookie.sign_in),
        }
        method = scope.get("method", "")
        # Allow any origin in two cases. A preflight never carries the key, so it cannot be authenticated. A request
        # with a key needs CORS headers even if the key is wrong, so that the app can read the error.
        is_judged_by_key = bool(_offered_keys(request) if needs_key else self._by_key(request))
        any_origin = self._has_cors_for_keys and (is_preflight(method, request) or is_judged_by_key)
        extra = {
            "x-request-id": request_id,
            "request-id": request_id,  # the header name that Anthropic's clients read
            "x-content-type-options": "nosniff",
            **self._origins.cors_headers(request, any_origin=any_origin),
        }
        if scope["path"] == "/" and not needs_key and by_cookie is _STRANGER:
            # Clear a revoked guest cookie, which would lock out an owner who has no `api_key` to sign in with.
            extra["set-cookie"] = f"{self._signers.of(request).cookie_name}=; Max-Age=0; Path=/"

        async def send_with_id(message: Message) -> None:
            if message["type"] == "http.response.start":
                MutableHeaders(scope=message).update(extra)
            await send(message)

        preflight = self._origins.preflight_headers(method, request, any_origin=any_origin)
        if preflight is not None and (any_origin or self._wrong_host(request) is None):
            return await Response(status_code=204, headers=preflight)(scope, receive, send_with_id)
        error = self.objection(request, scope["path"], peer)
        if error is None:
            if caller.key_id and not caller.key_id.startswith(ANONYMOUS):
                self._on_call(caller.key_id)
            return await self._app(scope, receive, send_with_id)
        if isinstance(error, Forbidden):
            self._log_once(str(error))
        elif isinstance(error, NotAllowed):
            error = self._ended_key(request) or error
        return await error_response(scope["path"], error)(scope, receive, send_with_id)

    def objection(self, headers: Headers, path: str, peer: str = "") -> MeshinferError | None:
        """The error for a request from the address `peer` that is rejected; None if it is allowed."""
        by_key = self._by_key(headers)
        if by_key is _OWNER and self._signers.is_at_mesh_name(headers):
            return owners_key_at_mesh_name()
        if by_key and by_key is not _STRANGER:
            return self._wrong_origin(headers) if _may_be_replayed(headers) else None
        caller = by_key or self._by_cookie(headers) or self._without_credential(headers, peer)
        if by_key and not is_open(path):
            return missing_key()
        if not self._requires_key(headers, peer):
            error = self._wrong_host(headers) or self._wrong_origin(headers)
            if error or caller is not _STRANGER or is_open(path):
                return error
            return _no_key_behind_proxy() if self._is_forwarded(headers) else missing_key()
        if is_open(path):  # accept any Host, because a proxy may serve the sign-in form
            return None if _is_same_origin(headers) else self._wrong_origin(headers)
        if caller is _STRANGER:
            lacks_only_key = _offered_keys(headers) or _is_same_origin(headers)
            return missing_key() if lacks_only_key else self._wrong_origin(headers) or missing_key()
        host, origin = host_name(headers.get("host", "")), headers.get("origin", "").lower()
        cookies = self._signers.of(headers)
        if not cookies.is_signed_in(headers, at=host) and (error := self._wrong_host(headers)):
            return error
        return None if cookies.is_signed_in(headers, at=origin) else self._wrong_origin(headers)

    def _by_key(self, headers: Headers) -> _Caller | None:
        """Identify the caller by the key in the headers. Returns None if there is no key, or only a placeholder."""
        if self._has_key(headers):
            return _OWNER
        keys = _offered_keys(headers)
        for key in keys:
            if (record := self._registry.find(CLIENT_KEY, hash_of(key))) and not refusal_of(self._registry, record):
                self._owners.learn(key_id := ClientKey.of(record).key_id, key)
                return _Caller(ApiRole.GUEST, key_id)
            if sign_in := self._tokens.sign_in_of(key):
                return _Caller(ApiRole.GUEST, sign_in.key_id, sign_in)
        misplaced = (value for name, value in headers.items() if name.endswith(("authorization", "api-key", "apikey")))
        return _STRANGER if any(map(self._resembles_client_key, (*keys, *misplaced))) else None

    def _ended_key(self, headers: Headers) -> NotAllowed | None:
        """The error for a key that has expired or was removed, or for its cookie or token."""
        keys = _offered_keys(headers)
        key_ids = (*map(claimed_key_id, keys), self._signers.of(headers).client_key_id(headers))
        records = [self._registry.find(CLIENT_KEY, hash_of(key)) for key in keys]
        records += (key_by_id(self._registry, key_id) for key_id in key_ids if key_id)
        return next(filter(None, (refusal_of(self._registry, each) for each in records if each)), None)

    def _resembles_client_key(self, text: str) -> bool:
        """Whether `text` looks like a mistyped client key. A typo leaves either the prefix or the digits intact."""
        digits = _KEY_DIGITS.search(text.lower())
        return bool(
            _KEY_START.search(text) or (digits and self._registry.find(CLIENT_KEY, hash_of(KEY_PREFIX + digits[0])))
        )

    def _by_cookie(self, headers: Headers) -> _Caller | None:
        """Identify the caller by the sign-in cookie. Returns None if there is no cookie.

        Only a cookie that is signed with the owner's key can be the owner's. Any other must also prove possession of
        a client key, because its secret may be public.
        """
        cookies = self._signers.of(headers)
        if not cookies.has_cookie(headers):
            return None
        is_by_owners_key = not self._signers.is_at_mesh_name(headers)
        if key_id := cookies.client_key_id(headers):
            key_hash = hash_by_id(self._registry, key_id)
            is_valid = key_hash and cookies.is_signed_in(headers, at=None if is_by_owners_key else key_hash)
        else:
            is_valid = is_by_owners_key and cookies.is_signed_in(headers)
        if not is_valid or is_signed_out(self._registry, sign_in := cookies.sign_in_of(headers)):
            return _STRANGER
        return _Caller(ApiRole.GUEST if key_id else ApiRole.OWNER, key_id, sign_in)

    def _requires_key(self, headers: Headers, peer: str) -> bool:
        """Whether the request is judged as on a node with an API key, which serves its sign-in form at any host."""
        return self._needs_key or (self._is_open and self._without_credential(headers, peer) is _STRANGER)

    def _without_credential(self, headers: Headers, peer: str, account: PeerAccount = UNKNOWN_ACCOUNT) -> _Caller:
        """The caller if it had no key. `account` only decides between the owner and a guest."""
        if self._needs_key or (self._is_open and not is_loopback(peer)):
            return _STRANGER
        if not self._is_forwarded(headers):
            if _CONTAINERS_HOST.fullmatch(host_name(headers.get("host", ""))):
                account = replace(account, is_container=True)
            is_owner = self._admits_all or (account.is_own and not account.is_container)
            key_id = account_id(self._owners.laptop_id, account.name, account.is_container)
            return _OWNER if is_owner else _Caller(ApiRole.GUEST, key_id)
        is_named = any(host_name(each) in self._hosts for each in (headers.get("host", ""), forwarded(headers, "host")))
        # Any client key, even a revoked one, disables anonymous access through an allowed host. Otherwise the holder of
        # a revoked key could get in by omitting it.
        has_keys = any(each.kind == CLIENT_KEY for each in self._registry.records)
        return _Caller(ApiRole.GUEST, ANONYMOUS) if self._admits_all or (is_named and not has_keys) else _STRANGER

    def _is_forwarded(self, headers: Headers) -> bool:
        """Whether the request came through a proxy: it has proxy headers, or a public Host where that is checked."""
        name = host_name(headers.get("host", ""))
        is_local = is_loopback(name) or name.endswith(".localhost") or _CONTAINERS_HOST.fullmatch(name)
        return has_proxy_headers(headers) or (self._checks_host and not is_local)

    def _log_once(self, refusal: str) -> None:
        """Log each distinct rejection once, because browsers and desktop apps hide the error text from their users."""
        if refusal not in self._logged and len(self._logged) < MOST_TOLD:
            self._logged.add(refusal)
            _log.warning("refused a request: %s", refusal)

    def _wrong_host(self, headers: Headers) -> MeshinferError | None:
        """Return an error if the Host header is checked, and is neither local nor allowed."""
        host = headers.get("host", "")
        name = host_name(host)
        if not self._checks_host or is_loopback(name) or name in self._hosts:
            return None
        why = "or a key" if self._is_open else "since the API is bound to loopback"
        return Forbidden(
            f"the Host {host[:128]!r} is not this machine",
            expected=f"127.0.0.1 or localhost, {why}",
            do=option_for("--allow-host", name) or "use one of these, or run `meshinfer open` and send a client's key",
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
            if self._has_api_key or self._is_open
            else "only requests from this origin, and from allowed ones",
            do="" if self._needs_key else option_for("--allow-origin", origin),
        )

    def _has_key(self, headers: Headers) -> bool:
        # Headers are Latin-1. The comparison takes constant time, so that its duration does not reveal parts of the
        # key.
        keys = [key.encode("latin-1", "replace") for key in _offered_keys(headers)]
        # A client may send the quotes of its `.env` file, which this node has removed from its own key.
        keys += [bare_key(key.decode(errors="replace")).encode() for key in keys]
        return any(key and hmac.compare_digest(key, self._signers.owners_key) for key in keys)


def _offered_keys(headers: Headers) -> list[str]:
    """Return the non-empty keys from all authentication headers.

    Every header is read, because some clients send a placeholder in one header and the real key in another.
    """
    keys = [*_authorizations(headers, "bearer"), *(key for name in KEY_HEADERS for key in headers.getlist(name))]
    for encoded in _authorizations(headers, "basic"):  # from `http://name:KEY@host` or `http://KEY@host`
        with suppress(ValueError):
            keys += base64.b64decode(encoded).decode("latin-1").split(":", 1)
    return [key for key in keys if key]


def _authorizations(headers: Headers, scheme: str) -> list[str]:
    parts = (each.partition(" ") for each in headers.getlist("authorization"))
    return [value.strip() for name, _, value in parts if name.lower() == scheme]


def _may_be_replayed(headers: Headers) -> bool:
    """Whether this is a cross-site request with Basic credentials, which the browser may have added from its cache."""
    is_foreign = headers.get("origin", "").startswith(("http", "null")) and not _is_same_origin(headers)
    return is_foreign and bool(_authorizations(headers, "basic")) and not any(map(headers.get, KEY_HEADERS))


def _is_same_origin(headers: Headers) -> bool:
    """Whether the browser or a proxy reports a same-origin request. This does not show that the origin is trusted."""
    public = own_origins(forwarded(headers, "host"))
    return headers.get("sec-fetch-site") == "same-origin" or headers.get("origin", "").lower() in public


def _no_key_behind_proxy() -> NotAllowed:
    return NotAllowed(
        "this request came through a proxy, and its API key is missing or wrong",
        do="ask the node's operator for a key from `meshinfer keys add`; the owner needs `meshinfer config set api_key`",
    )


def is_open(path: str) -> bool:
    """Whether `path` needs no key."""
    return path in OPEN_PATHS or (path.startswith(PREFIX) and corrected(path) not in _GUARDED_PATHS)
