"""The access table: the lowest role that may use each route. `auth` determines the role of a request."""

from __future__ import annotations

from collections.abc import Mapping
from contextvars import ContextVar
from enum import IntEnum

from starlette.routing import Route
from starlette.types import ASGIApp, Receive, Scope, Send

from meshinfer.api.errors import NotAllowed
from meshinfer.api.http.protocols import KEY_HEADERS
from meshinfer.api.security.client_keys import needs_owner
from meshinfer.api.spec.endpoints import description_of


class ApiRole(IntEnum):
    """A caller's access level. Each role includes the rights of the lower ones."""

    STRANGER = 0
    """An unauthenticated caller.

    It may access only the health checks (for load balancers) and the static files (for the sign-in form).
    """
    GUEST = 1
    OWNER = 2


IS_OWNER_CALLING = ContextVar("is_owner_calling", default=False)
"""Whether the present task serves this laptop's owner. Only then do private models exist (`naming.model_lookup`)."""

ACCESS: Mapping[str, ApiRole] = {
    "GET /": ApiRole.STRANGER,
    "GET /docs": ApiRole.STRANGER,
    "GET /health": ApiRole.STRANGER,
    "GET /healthz": ApiRole.STRANGER,
    "GET /openapi.json": ApiRole.STRANGER,
    "POST /page/sign-in": ApiRole.STRANGER,
    "POST /page/sign-out": ApiRole.STRANGER,
    "GET /page/{name:path}": ApiRole.STRANGER,
    "GET /readyz": ApiRole.STRANGER,
    "POST /api/chat": ApiRole.GUEST,
    "POST /api/embed": ApiRole.GUEST,
    "POST /api/embeddings": ApiRole.GUEST,
    "POST /api/generate": ApiRole.GUEST,
    "GET /api/ps": ApiRole.GUEST,
    "POST /api/show": ApiRole.GUEST,
    "GET /api/tags": ApiRole.GUEST,
    "GET /api/version": ApiRole.GUEST,
    "DELETE /cache/chats/{cache_id}": ApiRole.GUEST,
    "POST /detokenize": ApiRole.GUEST,
    "POST /documents": ApiRole.GUEST,
    "GET /events": ApiRole.GUEST,
    "GET /instance": ApiRole.GUEST,
    "GET /models": ApiRole.GUEST,
    "GET /name": ApiRole.GUEST,
    "POST /page/failover": ApiRole.GUEST,
    "DELETE /stored": ApiRole.GUEST,
    "GET /stored": ApiRole.GUEST,
    "POST /tokenize": ApiRole.GUEST,
    "GET /usage": ApiRole.GUEST,
    "GET /v1/batches": ApiRole.GUEST,
    "POST /v1/batches": ApiRole.GUEST,
    "DELETE /v1/batches/{batch_id}": ApiRole.GUEST,
    "GET /v1/batches/{batch_id}": ApiRole.GUEST,
    "POST /v1/batches/{batch_id}/cancel": ApiRole.GUEST,
    "POST /v1/cancel/{request_id}": ApiRole.GUEST,
    "POST /v1/chat/completions": ApiRole.GUEST,
    "DELETE /v1/chat/completions/{completion_id}": ApiRole.GUEST,
    "GET /v1/chat/completions/{completion_id}": ApiRole.GUEST,
    "POST /v1/completions": ApiRole.GUEST,
    "POST /v1/decisions": ApiRole.GUEST,
    "POST /v1/embeddings": ApiRole.GUEST,
    "GET /v1/files": ApiRole.GUEST,
    "POST /v1/files": ApiRole.GUEST,
    "DELETE /v1/files/{file_id}": ApiRole.GUEST,
    "GET /v1/files/{file_id}": ApiRole.GUEST,
    "GET /v1/files/{file_id}/content": ApiRole.GUEST,
    "POST /v1/messages": ApiRole.GUEST,
    "POST /v1/messages/count_tokens": ApiRole.GUEST,
    "GET /v1/models": ApiRole.GUEST,
    "GET /v1/models/{model_id:path}": ApiRole.GUEST,
    "POST /v1/rerank": ApiRole.GUEST,
    "POST /v1/responses": ApiRole.GUEST,
    "DELETE /v1/responses/{response_id}": ApiRole.GUEST,
    "GET /v1/responses/{response_id}": ApiRole.GUEST,
    "GET /v1/responses/{response_id}/input_items": ApiRole.GUEST,
    "POST /v1/responses/{response_id}/cancel": ApiRole.GUEST,
    "POST /v1/systemone": ApiRole.GUEST,
    "POST /v2/rerank": ApiRole.GUEST,
    "POST /api/copy": ApiRole.OWNER,
    "POST /api/create": ApiRole.OWNER,
    "DELETE /api/delete": ApiRole.OWNER,
    "POST /api/pull": ApiRole.OWNER,
    "POST /bench/completions": ApiRole.OWNER,
    "DELETE /cache": ApiRole.OWNER,
    "GET /cache": ApiRole.OWNER,
    "PUT /cache": ApiRole.OWNER,
    "POST /instance": ApiRole.OWNER,
    "GET /instance/previews": ApiRole.OWNER,
    "GET /instance/previews/latest": ApiRole.OWNER,
    "DELETE /instance/{instance_id}": ApiRole.OWNER,
    "GET /instance/{instance_id}": ApiRole.OWNER,
    "POST /instance/{instance_id}/check": ApiRole.OWNER,
    "POST /instance/{instance_id}/drop/{node:path}": ApiRole.OWNER,
    "POST /invitation": ApiRole.OWNER,
    "GET /keys": ApiRole.OWNER,
    "POST /keys": ApiRole.OWNER,
    "DELETE /keys/{name}": ApiRole.OWNER,
    "PUT /keys/{name}": ApiRole.OWNER,
    "POST /loads": ApiRole.OWNER,
    "DELETE /loads/{model_id:path}": ApiRole.OWNER,
    "GET /logs": ApiRole.OWNER,
    "GET /members": ApiRole.OWNER,
    "DELETE /members/{node:path}": ApiRole.OWNER,
    "GET /members/{node:path}": ApiRole.OWNER,
    "GET /metrics": ApiRole.OWNER,
    "POST /models/fetch": ApiRole.OWNER,
    "GET /models/forms": ApiRole.OWNER,
    "GET /models/found": ApiRole.OWNER,
    "POST /models/pull": ApiRole.OWNER,
    "DELETE /models/{model:path}": ApiRole.OWNER,
    "DELETE /name": ApiRole.OWNER,
    "PUT /name": ApiRole.OWNER,
    "GET /node_id": ApiRole.OWNER,
    "DELETE /pause": ApiRole.OWNER,
    "GET /pause": ApiRole.OWNER,
    "PUT /pause": ApiRole.OWNER,
    "GET /pulls": ApiRole.OWNER,
    "DELETE /pulls/{model:path}": ApiRole.OWNER,
    "GET /state": ApiRole.OWNER,
    "GET /topology": ApiRole.OWNER,
    "GET /topology/losses": ApiRole.OWNER,
    "GET /topology/remarks": ApiRole.OWNER,
    "GET /topology/versions/{node:path}": ApiRole.OWNER,
    "GET /topology/wifi": ApiRole.OWNER,
}


def required_role(route: Route) -> ApiRole:
    """Return the lowest role that may use a route.

    A route that is not in `ACCESS` requires the owner, unless its description sets `for_clients`.
    """
    unlisted = ApiRole.GUEST if description_of(route.endpoint).for_clients else ApiRole.OWNER
    methods = (route.methods or set()) - {"HEAD"}
    return max((ACCESS.get(f"{method} {route.path}", unlisted) for method in methods), default=unlisted)


def restricted(app: ASGIApp, required: ApiRole) -> ASGIApp:
    """Wrap a route so that it refuses lower roles."""

    async def checked(scope: Scope, receive: Receive, send: Send) -> None:
        role = scope["state"]["role"]
        if role < required:
            action = "see this part of the mesh" if scope["method"] in {"GET", "HEAD"} else "do this"
            raise needs_owner(action, scope["state"]["client_key_id"]) if role is ApiRole.GUEST else missing_key()
        token = IS_OWNER_CALLING.set(role is ApiRole.OWNER and not scope["state"].get("is_of_other_laptop"))
        try:
            await app(scope, receive, send)
        finally:
            IS_OWNER_CALLING.reset(token)

    return checked


def missing_key() -> NotAllowed:
    return NotAllowed(
        "the API key is missing or wrong",
        expected=" or ".join(("`Authorization: Bearer KEY`", *(f"`{name}: KEY`" for name in KEY_HEADERS))),
        do="ask the node's operator for the key",
    )
