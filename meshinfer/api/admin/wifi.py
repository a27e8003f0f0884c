"""GET /topology/wifi: checks the Wi-Fi links of this node."""

from __future__ import annotations

from dataclasses import asdict
from typing import TypedDict

from starlette.requests import Request
from starlette.responses import JSONResponse, Response

from meshinfer.api.backend import Backend
from meshinfer.api.http.routing import Endpoints, route


class RadioRow(TypedDict):
    """One end of a link.

    `adapter` is its Wi-Fi adapter, or empty for a cable. `doze_seconds` is the delay of frames that waited for the radio
    to wake, or 0 if it does not doze.
    """

    node_id: str
    adapter: str
    doze_seconds: float


class WifiRow(TypedDict):
    """The link to one neighbour.

    `is_measured` is false if the mesh was busy, or the neighbour stopped replying. The link pauses for `pause_seconds`
    once in `period_seconds`; both are 0 if it has no periodic pauses.
    """

    own: RadioRow
    peer: RadioRow
    is_measured: bool
    pause_seconds: float
    period_seconds: float


class WifiAnswer(TypedDict):
    links: list[WifiRow]


class WifiApi(Endpoints):
    """The route /topology/wifi."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend

    @route("GET", "/topology/wifi", answer=WifiAnswer)
    async def _check(self, request: Request) -> Response:
        """Check whether this node's Wi-Fi links doze or pause periodically. Takes 8 to 30 s if it has any."""
        del request
        return JSONResponse({"links": [asdict(each) for each in await self._backend.check_wifi()]})
