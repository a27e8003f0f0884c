"""The request and response types of an endpoint, for the OpenAPI document. The rest comes from its route and docstring."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

JSON = "application/json"
EVENTS = "text/event-stream"
LINES = "application/x-ndjson"


@dataclass(frozen=True, slots=True, kw_only=True)
class Description:
    """An endpoint's request and response types for OpenAPI. Each is a type that pydantic can describe, or None."""

    module: str = ""
    """The module name from which the OpenAPI schema names take their prefix. Defaults to the endpoint's module."""
    body: Any = None
    """The type of the request's JSON body."""
    query: Any = None
    """A pydantic model with a field for each query parameter."""
    answer: Any = Any
    """The type of a successful response's JSON."""
    status: int = 200
    media_types: tuple[str, ...] = (JSON,)
    """Media types of a successful response. `answer` describes only the JSON."""
    others: Mapping[int, Any] = field(default_factory=dict[int, Any])
    """The JSON types of other responses by HTTP status, excluding errors in the protocol's format."""
    for_clients: bool = False
    """Whether a client key may use the route.

    Applies only to routes missing from the table in `api.security.access`.
    """


def described[Endpoint: Callable[..., Any]](**facts: Any) -> Callable[[Endpoint], Endpoint]:
    """Return a decorator that attaches an OpenAPI `Description` with the fields `facts` to a function.

    Protocol adapters use this decorator directly. Other endpoints use it through `routing.route`.
    """

    def mark(endpoint: Endpoint) -> Endpoint:
        endpoint.__dict__["description"] = replace(Description(module=endpoint.__module__), **facts)
        return endpoint

    return mark


def description_of(endpoint: Callable[..., Any]) -> Description:
    return getattr(endpoint, "description", Description())
