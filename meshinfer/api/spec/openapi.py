"""GET /openapi.json: the HTTP API as an OpenAPI 3.1 document, which the page at /docs displays.

The document is generated from the code that serves the requests:

| part                     | source                                        |
|--------------------------|-----------------------------------------------|
| paths and methods        | the routes                                    |
| summaries                | the first paragraphs of endpoints' docstrings |
| bodies and queries       | the types in `@route` and `@described`        |
| errors, sections         | `protocols.PROTOCOLS`                         |
"""

from __future__ import annotations

import ast
import inspect
import re
import sys
from collections.abc import Callable, Iterable, Mapping
from functools import cache
from http import HTTPStatus
from typing import Any

import trio
from pydantic import BaseModel, TypeAdapter
from pydantic.json_schema import GenerateJsonSchema, JsonSchemaValue
from pydantic_core import core_schema
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

import meshinfer
from meshinfer.api.http.protocols import KEY_HEADERS, PROTOCOLS, protocol_of
from meshinfer.api.http.routing import Endpoints, route
from meshinfer.api.http.sse import to_json
from meshinfer.api.security.access import ApiRole, required_role
from meshinfer.api.spec.endpoints import JSON, Description, description_of

REFERENCE = "#/components/schemas/"

# Schema names are prefixed with their module's name. These two tables keep the prefixes stable when a module moves,
# because generated clients name their types after the schemas.
_UNNAMED_FOLDERS = {"admin", "http", "naming", "parameters", "prompting", "security"}
_RELEASED_PREFIXES = {
    "admin.instances": "control",
    "admin.models": "pulling",
    "openai.responses.request": "openai_responses",
}
# Maps pydantic's constraint names to JSON Schema's. pydantic does not translate them if a validator runs before the
# constraint.
_LIMITS = {"ge": "minimum", "gt": "exclusiveMinimum", "le": "maximum", "lt": "exclusiveMaximum"}
_PARAMETER = re.compile(r"{(\w+)(?::\w+)?}")

_ABOUT = """Every node of a mesh serves this API for every model of the mesh.

In bodies, `null` means that a field is not given. Every GET route supports HEAD, too. A client's key may use the
routes with `x-client-keys`."""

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
    if required_role(route) is ApiRole.STRANGER:
        operation["security"] = []
    operation["x-client-keys"] = required_role(route) <= ApiRole.GUEST
    return operation


def _summary(endpoint: Callable[..., Any]) -> str:
    """Return the first paragraph of the endpoint's docstring, on one line."""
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
    return protocol if protocol != "OpenAI" or path.startswith(("/v1/", "/v2/")) else "mesh"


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


class Schemas:
    """Collects pydantic's JSON schemas of all described classes, with prefixed names and field descriptions."""

    def __init__(self) -> None:
        self.by_name: dict[str, Any] = {}

    def describe(self, kind: Any, module: str) -> dict[str, Any]:
        """Return the JSON schema of a type. A class is registered in `by_name`, and returned as a `$ref`.

        Args:
            kind: anything that pydantic can validate.
            module: determines the prefix of class names, because several protocols have a `ChatBody`.
        """
        module = module.removeprefix("meshinfer.api.")
        folder, _, name = module.partition(".")
        prefix = _RELEASED_PREFIXES.get(module, name if folder in _UNNAMED_FOLDERS else module.replace(".", "_")) + "."
        schema = TypeAdapter(kind).json_schema(
            ref_template=f"{REFERENCE}{prefix}{{model}}", schema_generator=_WithDocstrings
        )
        found = schema.pop("$defs", {})
        if isinstance(kind, type) and "properties" in schema:
            found[kind.__name__] = schema
            schema = {"$ref": f"{REFERENCE}{prefix}{kind.__name__}"}
        for name, definition in found.items():
            self.by_name[prefix + name.lstrip("_")] = _tidy(definition)
        return _tidy(schema)


class _WithDocstrings(GenerateJsonSchema):
    """Uses field docstrings as descriptions. pydantic's own option for this would add 70 ms to each agent start."""

    def model_schema(self, schema: core_schema.ModelSchema) -> JsonSchemaValue:
        made = super().model_schema(schema)
        for name, text in _docstrings(schema["cls"]).items():
            if name in made.get("properties", {}):
                made["properties"][name]["description"] = text
        return made

    def field_title_should_be_set(self, schema: Any) -> bool:
        del schema
        return False


def _docstrings(model: type[Any]) -> dict[str, str]:
    """The docstrings of a class's fields, by field."""
    found: dict[str, str] = {}
    for base in reversed(model.__mro__):
        if issubclass(base, BaseModel) and base is not BaseModel:
            found |= _docstrings_in(base.__module__).get(base.__name__, {})
    return found


@cache
def _docstrings_in(module: str) -> dict[str, dict[str, str]]:
    """The field docstrings of each class in a module."""
    classes = [
        node for node in ast.parse(inspect.getsource(sys.modules[module])).body if isinstance(node, ast.ClassDef)
    ]
    found: dict[str, dict[str, str]] = {}
    for one in classes:
        for field, below in zip(one.body, one.body[1:], strict=False):
            match field, below:
                case ast.AnnAssign(target=ast.Name(id=name)), ast.Expr(value=ast.Constant(value=str(text))):
                    found.setdefault(one.name, {})[name] = inspect.cleandoc(text)
                case _:
                    pass
    return found


def _tidy(schema: Any) -> Any:
    if isinstance(schema, list):
        return [_tidy(each) for each in schema]
    if not isinstance(schema, dict):
        return schema
    tidy = {_LIMITS.get(key, key): _tidy(value) for key, value in schema.items() if key not in ("properties", "title")}
    if "properties" in schema:
        tidy["properties"] = {name: _tidy(field) for name, field in schema["properties"].items()}
    if "$ref" in tidy:
        tidy["$ref"] = tidy["$ref"].replace("._", ".")  # strip the underscore of private class names
    return tidy
