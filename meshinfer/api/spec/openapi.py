"""GET /openapi.json: the HTTP API as an OpenAPI 3.1 document, which the page at /docs displays.

Everything comes from what serves the requests:

| part                     | source                                        |
|--------------------------|-----------------------------------------------|
| paths and methods        | the routes                                    |
| summaries                | the first paragraphs of endpoints' docstrings |
| bodies, queries, answers | the types in `endpoints.described`            |
| errors, sections         | `protocols.PROTOCOLS`                         |
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping
from http import HTTPStatus
from typing import Any

import trio
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

import meshinfer
from meshinfer.api.auth import is_open
from meshinfer.api.protocols import KEY_HEADERS, PROTOCOLS, protocol_of
from meshinfer.api.routing import Endpoints, route
from meshinfer.api.spec.endpoints import JSON, Description, description_of
from meshinfer.api.spec.schemas import REFERENCE, Schemas
from meshinfer.api.sse import to_json

_PARAMETER = re.compile(r"{(\w+)(?::\w+)?}")

_ABOUT = """Every node of a mesh serves this API, and answers for any model of the mesh.

In bodies, `null` means that a field is not given. Every GET route answers HEAD, too."""

_TAGS: Mapping[str, str] = {
    **{protocol.name: protocol.about for protocol in reversed(PROTOCOLS)},
    "mesh": "Models, instances and nodes.",
    "page": "The web UI.",
}


def document(routes: Iterable[Route], *, needs_key: bool) -> dict[str, Any]:
    """The OpenAPI document of these routes. This takes a tenth of a second."""
    schemas = Schemas()
    errors = {protocol.name: schemas.describe(protocol.error_type, "errors") for protocol in PROTOCOLS}
    paths: dict[str, dict[str, Any]] = {}
    for each in routes:
        path = _PARAMETER.sub(r"{\1}", each.path)
        for method in sorted((each.methods or set()) - {"HEAD"}):
            operation = _operation(each, path, schemas, errors[protocol_of(path).name])
            operation["operationId"] = "_".join((method.lower(), *re.findall(r"\w+", path)))
            paths.setdefault(path, {})[method.lower()] = operation
    return {
        "openapi": "3.1.0",
        "info": {"title": "meshinfer", "version": meshinfer.__version__, "description": _ABOUT},
        "tags": [{"name": name, "description": about} for name, about in _TAGS.items()],
        "paths": paths,
        "components": {
            "schemas": schemas.by_name,
            "securitySchemes": {
                "bearer": {"type": "http", "scheme": "bearer"},
                **{name: {"type": "apiKey", "in": "header", "name": name} for name in KEY_HEADERS},
            },
        },
        "security": [{name: []} for name in ("bearer", *KEY_HEADERS)] if needs_key else [],
    }


def _operation(route: Route, path: str, schemas: Schemas, error: dict[str, Any]) -> dict[str, Any]:
    about = description_of(route.endpoint)
    operation: dict[str, Any] = {"summary": _summary(route.endpoint), "tags": [_tag(path)]}
    names = _PARAMETER.findall(route.path)
    parameters = [{"name": name, "in": "path", "required": True, "schema": {"type": "string"}} for name in names]
    if about.query is not None:
        parameters += _query_parameters(about, schemas)
    if parameters:
        operation["parameters"] = parameters
    if about.body is not None:
        operation["requestBody"] = {"required": True, "content": _json(schemas.describe(about.body, about.module))}
    others = {
        str(status): {"description": HTTPStatus(status).phrase, "content": _json(schemas.describe(kind, about.module))}
        for status, kind in about.others.items()
    }
    operation["responses"] = {
        str(about.status): _success(about, schemas),
        **others,
        "default": {"description": "An error", "content": _json(error)},
    }
    if is_open(path):
        operation["security"] = []
    return operation


def _summary(endpoint: Callable[..., Any]) -> str:
    """The first paragraph of its docstring."""
    return " ".join((endpoint.__doc__ or "").strip().split("\n\n")[0].split())


def _success(about: Description, schemas: Schemas) -> dict[str, Any]:
    response: dict[str, Any] = {"description": HTTPStatus(about.status).phrase}
    if about.media_types:
        response["content"] = {kind: {} for kind in about.media_types}
    if JSON in about.media_types:
        response["content"] |= _json(schemas.describe(about.answer, about.module))
    return response


def _json(schema: dict[str, Any]) -> dict[str, Any]:
    return {JSON: {"schema": schema}}


def _query_parameters(about: Description, schemas: Schemas) -> list[dict[str, Any]]:
    name = schemas.describe(about.query, about.module)["$ref"].removeprefix(REFERENCE)
    schema = schemas.by_name.pop(name)
    return [
        {"name": name, "in": "query", "required": name in schema.get("required", ()), "schema": field}
        for name, field in schema["properties"].items()
    ]


def _tag(path: str) -> str:
    if path == "/" or path.startswith("/page/"):
        return "page"
    protocol = protocol_of(path).name
    return protocol if protocol != "OpenAI" or path.startswith("/v1/") else "mesh"


class DescribingApi(Endpoints):
    """Builds the OpenAPI document at the first request, in a thread, because it takes a tenth of a second."""

    def __init__(self, *, needs_key: bool) -> None:
        self._needs_key = needs_key
        self._document = b""
        self._making = trio.Lock()

    @route("GET", "/openapi.json")
    async def _describe(self, request: Request) -> Response:
        """The OpenAPI document of this API."""
        async with self._making:
            if not self._document:
                self._document = await trio.to_thread.run_sync(self._make, request.app.routes)
        return Response(self._document, media_type=JSON, headers={"cache-control": "no-cache"})

    def _make(self, routes: list[Route]) -> bytes:
        return to_json(document(routes, needs_key=self._needs_key))
