"""GET /openapi.json: the description of this API. The page at /docs shows it."""

from __future__ import annotations

import trio
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from meshinfer.api.spec.endpoints import JSON
from meshinfer.api.spec.openapi import document
from meshinfer.api.sse import to_json


class DescribingApi:
    """Makes the description at the first request, in a thread, because it takes a tenth of a second."""

    def __init__(self, *, needs_key: bool) -> None:
        self._needs_key = needs_key
        self._document = b""
        self._making = trio.Lock()

    def routes(self) -> list[Route]:
        return [Route("/openapi.json", self._describe)]

    async def _describe(self, request: Request) -> Response:
        """This description of the API."""
        async with self._making:
            if not self._document:
                routes = [route for route in request.app.routes if isinstance(route, Route)]
                self._document = await trio.to_thread.run_sync(self._make, routes)
        return Response(self._document, media_type=JSON, headers={"cache-control": "no-cache"})

    def _make(self, routes: list[Route]) -> bytes:
        return to_json(document(routes, needs_key=self._needs_key))
