"""Signing in to the page: a browser sends the API key once and then holds a cookie.

    POST /page/sign-in  {"key": "…"}     the API key or a client's key, from the form or from a QR code
    POST /page/sign-in  {"link": "…"}    the secret of the one-time link that `meshinfer page` prints
    POST /page/sign-out

Cookies and links are signed, so nodes store only which browsers have signed out (`sign_outs`). A cookie stays valid when
the node restarts, and becomes invalid when its secret changes. The first row that applies gives the secret:

| where the browser signs in   | secret                                        | who may sign in    |
|------------------------------|-----------------------------------------------|--------------------|
| at the mesh's `.local` name  | the mesh key, so that every member accepts it | clients            |
| at a node with an API key    | that key                                      | clients, the owner |
| at any other node            | the home's secret                             | clients, the owner |

Scripts cannot read the cookie (HttpOnly), and requests that come from other sites do not carry it (SameSite=Strict).
SameSite treats all ports of a host as one site, so `Guard` also checks `Sec-Fetch-Site`.

Behind a proxy, `Host` and `Origin` name an address that the node does not know. The cookie therefore carries signatures
of the host and origin at which the browser signed in, and is valid for no other foreign address:

    TOKEN~SIGNATURE_OF_HOST~SIGNATURE_OF_ORIGIN

After a sign-in with a client key, the token contains that key's id. Its signature uses a different purpose label from
the owner's. The cookie also carries a signature of the client key's full hash, because the key of an open mesh is public.
"""

from __future__ import annotations

import hashlib
import hmac
import re
import secrets
import time
from collections.abc import Callable
from typing import TypedDict

from starlette.datastructures import Headers
from starlette.requests import Request, cookie_parser
from starlette.responses import Response

from meshinfer.api.errors import NotAllowed
from meshinfer.api.http.body import read_json_object
from meshinfer.api.http.routing import Endpoints, route
from meshinfer.api.security.access import ApiRole
from meshinfer.api.security.client_keys import ClientKey, hash_of, refusal_of
from meshinfer.api.security.cors import forwarded, host_name, own_origins
from meshinfer.api.security.sign_outs import SignIn, SignOuts
from meshinfer.base.errors import Forbidden
from meshinfer.base.ids import digest_hex
from meshinfer.base.pasted import bare_key
from meshinfer.config import Settings
from meshinfer.node.records.registry import ModelRegistry
from meshinfer.transport.home_secret import provide_secret
from meshinfer.transport.mesh_key import MeshKey
from meshinfer.wire.model_records import CLIENT_KEY

SIGN_IN_PATH = "/page/sign-in"
COOKIE_SECONDS = 30 * 86400
LINK_SECONDS = 3600
_MAX_BODY_BYTES = 4096


class SignInCookies:
    """Makes and checks cookies and one-time links."""

    def __init__(self, api_key: str, now: Callable[[], float] = time.time) -> None:
        """Derive the signing secret from `api_key`, or another secret in its place. `now` returns the current Unix time."""
        self._secret = hashlib.sha256(b"meshinfer browser sessions\0" + api_key.encode()).digest()
        self._now = now
        self._started = now()
        self._used_links: set[str] = set()
        # Derive the cookie's name from the API key. Browsers share cookies between all ports of a host, so nodes with
        # different keys would otherwise overwrite each other's cookie.
        self.cookie_name = f"meshinfer-{self._sign('name')[:8]}"

    def new_cookie(self, *addresses: str, client_key_id: str = "") -> str:
        """Create a signed cookie, bound to `addresses`: the host name and origin at which the browser signs in."""
        token = self._make("client cookie" if client_key_id else "cookie", COOKIE_SECONDS, client_key_id)
        return "~".join((token, *(self._sign(f"address {token} {address}") for address in addresses)))

    def is_signed_in(self, headers: Headers, at: str | None = None) -> bool:
        """Whether this request carries a valid cookie and comes from the page itself.

        With `at`, a host name or an origin, the browser must have signed in there.
        """
        if headers.get("sec-fetch-site", "same-origin") not in {"same-origin", "none"}:
            return False
        token, *addresses = self._cookie(headers)
        if not (self._is_valid("cookie", token) or self._is_valid("client cookie", token)):
            return False
        wanted = self._sign(f"address {token} {at}").encode()
        return at is None or any(hmac.compare_digest(address.encode(), wanted) for address in addresses)

    def has_cookie(self, headers: Headers) -> bool:
        """Whether the request has this node's cookie, valid or not."""
        return any(self._cookie(headers))

    def client_key_id(self, headers: Headers) -> str:
        """Return the id of the client key in the request's cookie. Empty unless it is a valid client cookie."""
        token, *_ = self._cookie(headers)
        return token.split(".")[3] if self._is_valid("client cookie", token) else ""

    def sign_in_of(self, headers: Headers) -> SignIn:
        """The sign-in that the request's cookie stands for. The cookie must be valid."""
        token, *_ = self._cookie(headers)
        return SignIn(self.client_key_id(headers), int(token.split(".")[0]), digest_hex(token.encode(), length_bytes=8))

    def _cookie(self, headers: Headers) -> list[str]:
        # Avoid `http.cookies`, which drops all cookies if another app on this host has set one that contains JSON.
        return cookie_parser(headers.get("cookie", "")).get(self.cookie_name, "").split("~")

    def new_link(self) -> str:
        """The secret of a link that signs one browser in."""
        return self._make("link", LINK_SECONDS)

    def use_link(self, link: str) -> bool:
        """Consume a one-time link. Returns False if it is invalid, expired or already used."""
        # Reject links created before the agent started, because the set of used links does not survive a restart.
        if not self._is_valid("link", link, since=self._started) or link in self._used_links:
            return False
        self._used_links.add(link)
        return True

    def _make(self, purpose: str, seconds: int, client_key_id: str = "") -> str:
        facts = f"{int(self._now())}.{seconds}.{secrets.token_hex(8)}.{client_key_id}".removesuffix(".")
        return f"{facts}.{self._sign(f'{purpose} {facts}')}"

    def _is_valid(self, purpose: str, token: str, since: float = 0.0) -> bool:
        facts, _, signature = token.rpartition(".")
        # Check the format before parsing the numbers. At the name of an open mesh, anybody can sign malformed text.
        if not re.match(r"([0-9]{1,16}\.){2}", facts):
            return False
        if not hmac.compare_digest(signature.encode(), self._sign(f"{purpose} {facts}").encode()):
            return False
        made, seconds = (int(part) for part in facts.split(".")[:2])
        return int(since) <= made and self._now() < made + seconds

    def _sign(self, text: str) -> str:
        return hmac.new(self._secret, text.encode(), hashlib.sha256).hexdigest()[:32]


class CookieSigners:
    """Chooses the secret for a request's cookie."""

    def __init__(
        self, settings: Settings, registry: ModelRegistry, mesh_key: Callable[[], MeshKey] = MeshKey.open_mesh
    ) -> None:
        """`registry` holds the mesh's name, and `mesh_key` returns its current key."""
        self.owners_key = (settings.api_key or provide_secret(settings.home)).encode()
        self._own = SignInCookies(self.owners_key.decode())
        self._registry, self._mesh_key = registry, mesh_key

    def is_at_mesh_name(self, headers: Headers) -> bool:
        """Whether the request was sent to the name that all open laptops answer."""
        host = host_name(headers.get("host", "")).removesuffix(".")
        return host.endswith(".local") and (name := self._registry.mesh_name) is not None and host == name.host

    def of(self, headers: Headers) -> SignInCookies:
        """The signer of cookies for this request's host."""
        if self.is_at_mesh_name(headers):
            return SignInCookies(self._mesh_key().mac(b"browser cookies").hex())
        return self._own


def owners_key_at_mesh_name() -> Forbidden:
    return Forbidden(
        "the owner's key is not accepted at the mesh's name, because any host in the network can claim that name",
        do="use this laptop's own address, or a key from `meshinfer keys add`",
    )


class _SignInBody(TypedDict, total=False):
    key: str
    link: str


class SignInApi(Endpoints):
    """The routes with which a browser signs in and out."""

    def __init__(self, registry: ModelRegistry, signers: CookieSigners, node_id: str) -> None:
        self._registry = registry
        self._signers = signers
        self._sign_outs = SignOuts(registry, node_id)

    @route("POST", SIGN_IN_PATH, body=_SignInBody, status=204, media_types=())
    async def _sign_in(self, request: Request) -> Response:
        """Sign a browser in, with the API key, a client's key or the secret of a one-time link."""
        body = await read_json_object(request, _MAX_BODY_BYTES)
        key, link = str(body.get("key", "")), str(body.get("link", ""))
        cookies = self._signers.of(request.headers)
        is_key = any(hmac.compare_digest(each.encode(), self._signers.owners_key) for each in (key, bare_key(key)))
        is_owner = bool(link or is_key)
        if is_owner and self._signers.is_at_mesh_name(request.headers):
            raise owners_key_at_mesh_name()
        if link and not cookies.use_link(link):
            raise NotAllowed(
                "this link was already used, or has expired",
                expected="a link that was printed less than an hour ago",
                do="run `meshinfer page` for a new one",
            )
        if link and request.state.keyless_role is ApiRole.OWNER:
            # This browser needs no cookie, and would send it to other accounts' servers on this host too.
            return await self._with_cookie(request, "", 0)
        key_id, signed = "", [host_name(request.headers.get("host", "")), _page_origin(request)]
        if not is_owner:
            record = self._registry.find(CLIENT_KEY, hash_of(bare_key(key)))
            if record is None:
                raise NotAllowed("this is not the API key of this node, nor a client's key", do="ask its owner for one")
            if refusal := refusal_of(self._registry, record):
                raise refusal
            key_id = ClientKey.of(record).key_id
            signed.append(record.key)
        cookie = cookies.new_cookie(*signed, client_key_id=key_id)
        return await self._with_cookie(request, cookie, COOKIE_SECONDS)

    @route("POST", "/page/sign-out", status=204, media_types=())
    async def _sign_out(self, request: Request) -> Response:
        """Sign a browser out. No node accepts its cookie or its failover tokens any more."""
        return await self._with_cookie(request, "", 0)

    async def _with_cookie(self, request: Request, value: str, seconds: int) -> Response:
        """Replace the browser's cookie. The earlier one is revoked, because no later sign-out could name it."""
        if request.state.sign_in:
            await self._sign_outs.add(request.state.sign_in)
        response = Response(status_code=204)
        response.set_cookie(
            self._signers.of(request.headers).cookie_name,
            value,
            max_age=seconds,
            httponly=True,
            samesite="strict",
            secure=_is_https(request),
        )
        return response


def _is_https(request: Request) -> bool:
    """Whether the browser uses HTTPS. The `Origin` header reveals this even behind a proxy that adds no headers."""
    origin_scheme = request.headers.get("origin", "").partition(":")[0]
    return "https" in (request.scope["scheme"], forwarded(request.headers, "proto"), origin_scheme)


def _page_origin(request: Request) -> str:
    """The origin of the page as the browser sees it."""
    headers = request.headers
    origins = own_origins(forwarded(headers, "host") or headers.get("host", "")) or ("", "")
    return headers.get("origin", origins[_is_https(request)]).lower()
