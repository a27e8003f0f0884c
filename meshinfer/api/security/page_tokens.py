"""POST /page/failover: where an open page can continue if this node is lost, and the token that admits it there.

The page does not keep a client's key, and a browser sends its cookie to one host only. So the page gets a token:

    mi-page.KEY_ID.BEGAN.DIGEST.EXPIRY.SIGNATURE

Every member treats the token as that client's key. It is signed with the current mesh key, so nodes store nothing, and
a removed laptop can neither make nor check one. It ends when it expires, when its key ends, when the mesh key
changes, or when its browser signs out. For that it names the `SignIn` of the cookie or token that asked for it. The owner's
key belongs to one node, and gets no token.
"""

from __future__ import annotations

import hmac
import re
import secrets
import time
from collections.abc import Callable
from typing import TypedDict

from starlette.requests import Request
from starlette.responses import JSONResponse, Response

from meshinfer.api.backend import Backend
from meshinfer.api.http.routing import Endpoints, route
from meshinfer.api.security.client_keys import ID_DIGITS, KEY_PREFIX, client_key_id, hash_by_id
from meshinfer.api.security.sign_outs import SignIn, is_signed_out
from meshinfer.base.errors import NodeLeaving
from meshinfer.node.records.registry import ModelRegistry
from meshinfer.transport.mesh_key import MeshKey

_TOKEN_SECONDS = 7 * 86400
"""Covers a phone that is locked for a weekend, and clocks that differ by days. Raising it prolongs an unused token."""

_PREFIX = f"{KEY_PREFIX}page."
"""Starts like a client's key, so that an invalid token is rejected instead of being ignored as a placeholder."""
_TIME = "([0-9]{1,16})"
_TOKEN = re.compile(rf"{re.escape(_PREFIX)}([0-9a-f]{{{ID_DIGITS}}})\.{_TIME}\.([0-9a-f]{{16}})\.{_TIME}\.[0-9a-f]+")


def claimed_key_id(token: str) -> str:
    """The id of the key that `token` claims to stand for. Empty if it is no token."""
    return parts[1] if (parts := _TOKEN.fullmatch(token)) else ""


class FailoverTokens:
    """Makes and checks failover tokens."""

    def __init__(
        self, registry: ModelRegistry, mesh_key: Callable[[], MeshKey], now: Callable[[], float] = time.time
    ) -> None:
        """`registry` holds the client keys, `mesh_key` returns the current mesh key, and `now` the Unix time."""
        self._registry, self._mesh_key, self._now = registry, mesh_key, now

    def new_token(self, key_id: str, sign_in: SignIn | None = None) -> str | None:
        """Create a token for a client's key, which ends with `sign_in`. Returns None if no valid key has this id."""
        now = int(self._now())
        if sign_in is None or sign_in.key_id != key_id:
            sign_in = SignIn(key_id, now, secrets.token_hex(8))
        return self._token(sign_in, now + _TOKEN_SECONDS)

    def sign_in_of(self, token: str) -> SignIn | None:
        """The sign-in that `token` stands for. None unless the token is valid."""
        parts = _TOKEN.fullmatch(token)
        if parts is None or self._now() >= int(parts[4]):
            return None
        sign_in = SignIn(parts[1], int(parts[2]), parts[3])
        is_genuine = hmac.compare_digest(token, self._token(sign_in, int(parts[4])) or "")
        return sign_in if is_genuine and not is_signed_out(self._registry, sign_in) else None

    def _token(self, sign_in: SignIn, expiry: int) -> str | None:
        if not (key_hash := hash_by_id(self._registry, sign_in.key_id)):
            return None
        facts = f"{sign_in.key_id}.{sign_in.began}.{sign_in.digest}.{expiry}"
        # Sign the key's full hash, because the key of an open mesh is public.
        signature = self._mesh_key().mac(b"page failover", key_hash.encode(), facts.encode())
        return f"{_PREFIX}{facts}.{signature[:16].hex()}"


class FailoverNode(TypedDict):
    node_id: str
    name: str


class FailoverTarget(FailoverNode):
    url: str


class PageFailover(TypedDict):
    """This `node`, and the `others` whose API is open.

    They accept `token` as the caller's key for `expires_in` seconds. It is null unless the caller used a client's key.
    """

    node: FailoverNode
    token: str | None
    expires_in: int
    others: list[FailoverTarget]


class FailoverApi(Endpoints):
    """Serves POST /page/failover."""

    def __init__(self, backend: Backend, tokens: FailoverTokens) -> None:
        self._backend, self._tokens = backend, tokens

    @route("POST", "/page/failover", answer=PageFailover)
    async def _failover(self, request: Request) -> Response:
        """The other nodes at which the page can continue, and a token that they accept in place of a client's key."""
        own, topology = self._backend.node_id, self._backend.topology()
        own_card = topology.by_id.get(own)
        if own_card is None or own_card.leaving:  # the page must not choose this node
            raise NodeLeaving("this node is leaving", do="ask another node")
        answer: PageFailover = {
            "node": {"node_id": own, "name": own_card.name},
            "token": self._tokens.new_token(client_key_id(request), request.state.sign_in),
            "expires_in": _TOKEN_SECONDS,
            "others": [
                {"node_id": card.node_id, "name": card.name, "url": card.api_url}
                for card in topology.nodes
                if card.node_id != own and card.api_url and not card.leaving
            ],
        }
        return JSONResponse(answer, headers={"cache-control": "no-store"})
