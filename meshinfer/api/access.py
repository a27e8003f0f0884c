"""The access table: the lowest role that may use each route. `auth` determines the role of a request."""

from __future__ import annotations

from collections.abc import Mapping
from enum import IntEnum

from starlette.routing import Route
from starlette.types import ASGIApp, Receive, Scope, Send

from meshinfer.api.client_keys import needs_owner
from meshinfer.api.errors import NotAllowed
from meshinfer.api.protocols import KEY_HEADERS
from meshinfer.api.spec.endpoints import description_of


class Role(IntEnum):
    """Each role has the rights of those before it."""

    STRANGER = 0
    """Gets health checks, which load balancers need, and static files: the page contains the form for the key."""
    GUEST = 1
    OWNER = 2


ACCESS: Mapping[str, Role] = {
    "GET /": Role.STRANGER,
    "GET /docs": Role.STRANGER,
    "GET /healthz": Role.STRANGER,
    "GET /openapi.json": Role.STRANGER,
    "POST /page/sign-in": Role.STRANGER,
    "POST /page/sign-out": Role.STRANGER,
    "GET /page/{name:path}": Role.STRANGER,
    "GET /readyz": Role.STRANGER,
    "POST /api/chat": Role.GUEST,
    "POST /api/embed": Role.GUEST,
    "POST /api/embeddings": Role.GUEST,
    "POST /api/generate": Role.GUEST,
    "GET /api/ps": Role.GUEST,
    "POST /api/show": Role.GUEST,
    "GET /api/tags": Role.GUEST,
    "GET /api/version": Role.GUEST,
    "POST /detokenize": Role.GUEST,
    "GET /events": Role.GUEST,
    "GET /instance": Role.GUEST,
    "GET /models": Role.GUEST,
    "POST /tokenize": Role.GUEST,
    "POST /v1/cancel/{request_id}": Role.GUEST,
    "POST /v1/chat/completions": Role.GUEST,
    "POST /v1/completions": Role.GUEST,
    "POST /v1/embeddings": Role.GUEST,
    "POST /v1/messages": Role.GUEST,
    "POST /v1/messages/count_tokens": Role.GUEST,
    "GET /v1/models": Role.GUEST,
    "GET /v1/models/{model_id:path}": Role.GUEST,
    "POST /v1/rerank": Role.GUEST,
    "POST /v1/responses": Role.GUEST,
    "DELETE /v1/responses/{response_id}": Role.GUEST,
    "GET /v1/responses/{response_id}": Role.GUEST,
    "POST /v2/rerank": Role.GUEST,
    "POST /api/copy": Role.OWNER,
    "POST /api/create": Role.OWNER,
    "DELETE /api/delete": Role.OWNER,
    "POST /api/pull": Role.OWNER,
    "POST /bench/completions": Role.OWNER,
    "DELETE /cache": Role.OWNER,
    "GET /cache": Role.OWNER,
    "PUT /cache": Role.OWNER,
    "POST /instance": Role.OWNER,
    "GET /instance/previews": Role.OWNER,
    "GET /instance/previews/latest": Role.OWNER,
    "DELETE /instance/{instance_id}": Role.OWNER,
    "GET /instance/{instance_id}": Role.OWNER,
    "POST /invitation": Role.OWNER,
    "GET /keys": Role.OWNER,
    "POST /keys": Role.OWNER,
    "DELETE /keys/{name}": Role.OWNER,
    "DELETE /loads/{model_id:path}": Role.OWNER,
    "GET /members": Role.OWNER,
    "DELETE /members/{node:path}": Role.OWNER,
    "GET /members/{node:path}": Role.OWNER,
    "GET /metrics": Role.OWNER,
    "POST /models/fetch": Role.OWNER,
    "GET /models/forms": Role.OWNER,
    "GET /models/found": Role.OWNER,
    "POST /models/pull": Role.OWNER,
    "DELETE /models/{model:path}": Role.OWNER,
    "GET /node_id": Role.OWNER,
    "DELETE /pause": Role.OWNER,
    "GET /pause": Role.OWNER,
    "PUT /pause": Role.OWNER,
    "GET /pulls": Role.OWNER,
    "DELETE /pulls/{model:path}": Role.OWNER,
    "GET /state": Role.OWNER,
    "GET /topology": Role.OWNER,
    "GET /topology/losses": Role.OWNER,
    "GET /topology/remarks": Role.OWNER,
}


def required_role(route: Route) -> Role:
    """A route that is not in the table is the owner's, unless its description has `for_clients`."""
    unlisted = Role.GUEST if description_of(route.endpoint).for_clients else Role.OWNER
    methods = (route.methods or set()) - {"HEAD"}
    return max((ACCESS.get(f"{method} {route.path}", unlisted) for method in methods), default=unlisted)


def restricted(app: ASGIApp, required: Role) -> ASGIApp:
    """Wrap a route so that it refuses lower roles."""

    async def checked(scope: Scope, receive: Receive, send: Send) -> None:
        role = scope["state"]["role"]
        if role < required:
            raise needs_owner(f"use {scope['method']} {scope['path'][:128]}") if role is Role.GUEST else missing_key()
        await app(scope, receive, send)

    return checked


def missing_key() -> NotAllowed:
    return NotAllowed(
        "the API key is missing or wrong",
        expected=" or ".join(("`Authorization: Bearer KEY`", *(f"`{name}: KEY`" for name in KEY_HEADERS))),
        do="ask the node's operator for the key",
    )
