"""GET /logs: the log of any laptop, without people's texts, ids and paths."""

from __future__ import annotations

from dataclasses import asdict
from typing import Annotated

from pydantic import BaseModel, ConfigDict, Field
from starlette.requests import Request
from starlette.responses import JSONResponse, Response

from meshinfer.api.backend import Backend
from meshinfer.api.http.routing import Endpoints, route
from meshinfer.api.http.validation import validated
from meshinfer.api.parameters.node_names import node_named
from meshinfer.wire.logs import LogPage, LogQuery

_Count = Annotated[int, Field(ge=0, le=2**53)]


class _Query(BaseModel):
    model_config = ConfigDict(extra="forbid")

    node: str | None = None
    """The laptop's name or id. By default, this one."""
    after: _Count = 0
    """Only entries after this one: the `last` of the previous reply."""
    since: Annotated[float, Field(ge=0, allow_inf_nan=False)] = 0.0
    """Only entries from this Unix time on."""
    tail: _Count | None = None
    """Only this many of the latest entries."""
    details: bool = False
    """Also the entries that `meshinfer logs` shows only with `--verbose`."""


class LogsApi(Endpoints):
    """The route /logs."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend

    @route("GET", "/logs", answer=LogPage, query=_Query)
    async def _read(self, request: Request) -> Response:
        """A laptop's log, without people's texts, ids and paths."""
        query = validated(_Query, dict(request.query_params))
        node_id = self._backend.node_id if query.node is None else node_named(self._backend, query.node, "node")
        page = await self._backend.read_log(node_id, LogQuery(query.after, query.since, query.tail, query.details))
        return JSONResponse(asdict(page))
