"""POST /models/fetch: copies a model from other nodes of the mesh to this one.

    {"model": "owner/name"}

The response has a line of JSON each second, `{"done_bytes": 1, "total_bytes": 2}`, and a last one: `{"complete": true}` or
`{"error": {…}}`. What has arrived is kept if the client disconnects, and the next request continues. `POST /models/pull`
also asks the hub (`pulling`). A model that only another program on this node holds is taken from there.
"""

from __future__ import annotations

from starlette.requests import Request
from starlette.routing import Route
from typing_extensions import TypedDict  # pydantic needs this one before Python 3.12

from meshinfer.api.admin.progress_lines import ProgressLines
from meshinfer.api.admin.pulling import take_found_model
from meshinfer.api.backend import Backend
from meshinfer.api.body import read_json_object
from meshinfer.api.errors import BadParameter
from meshinfer.api.model_names import mesh_name
from meshinfer.api.spec.endpoints import JSON, LINES, described
from meshinfer.api.validation import what_is
from meshinfer.models.catalogue import parse_model_name

_MAX_BODY_BYTES = 4096


class _FetchBody(TypedDict):
    model: str


class FetchingApi:
    """The route that copies models between nodes."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend

    def routes(self) -> list[Route]:
        return [Route("/models/fetch", self._fetch, methods=["POST"])]

    @described(body=_FetchBody, media_types=(JSON, LINES))
    async def _fetch(self, request: Request) -> ProgressLines:
        """Copy a model's files from other nodes to this one; the lines show the progress."""
        body = await read_json_object(request, _MAX_BODY_BYTES)
        if not isinstance(name := body.get("model"), str):
            raise BadParameter("model", what_is("model", name), expected="the name of a model")
        await take_found_model(self._backend, name)
        model_id = parse_model_name(mesh_name(name, (entry.model_id for entry in self._backend.models())))
        await self._backend.model_card(model_id)  # an unknown model has a proper status
        line = {"done_bytes": 0, "total_bytes": 0}

        def progress(done_bytes: int, total_bytes: int) -> None:
            line.update(done_bytes=done_bytes, total_bytes=total_bytes)

        return ProgressLines(lambda: self._backend.fetch(model_id, progress), lambda: line, {"complete": True})
