"""GET /events: the state of the mesh, and then each change, as server-sent events.

The first event has the full state. Later ones have the changes (`live_state`) and messages that explain them (`notices`):

    data: {"node_id": "…", "version": "…", "time": 1797966405.5, "key_needed": false,
           "changed": {"nodes": {…}, "instances": {…}, …}, "gone": {}, "news": []}
    data: {"changed": {"members": {"12D3…": {"state": "dead", …}}}, "gone": {"nodes": ["12D3…"]},
           "news": ["bob no longer responds. …"]}

Without changes, an empty event is sent every HEARTBEAT_SECONDS, so that a page notices when the node is lost.
"""

from __future__ import annotations

import time
from collections.abc import AsyncGenerator

import trio
from starlette.requests import Request
from starlette.responses import Response, StreamingResponse

import meshinfer
from meshinfer.api.admin.live_state import State, difference, live_state
from meshinfer.api.admin.notices import News
from meshinfer.api.admin.recent_requests import RecentRequests
from meshinfer.api.backend import Backend
from meshinfer.api.routing import Endpoints, route
from meshinfer.api.spec.endpoints import EVENTS
from meshinfer.api.sse import CONTENT_TYPE, data_event

LOOK_SECONDS = 0.5
"""Polling interval while a client is connected. Tokens per second and loading progress change all the
time, so waiting for a change signal would not reduce the work."""
HEARTBEAT_SECONDS = 5.0


class EventsApi(Endpoints):
    """GET /events."""

    def __init__(self, backend: Backend, requests: RecentRequests, *, key_needed: bool) -> None:
        self._backend, self._requests, self._key_needed = backend, requests, key_needed

    @route("GET", "/events", media_types=(EVENTS,))
    async def _events(self, request: Request) -> Response:
        """The state of the mesh, then each change with its reason."""
        del request
        headers = {"cache-control": "no-cache, no-transform", "x-accel-buffering": "no"}
        return StreamingResponse(self._stream(), media_type=CONTENT_TYPE, headers=headers)

    async def _stream(self) -> AsyncGenerator[bytes]:
        clock_offset = time.time() - trio.current_time()
        own, news = self._backend.node_id, News()
        news.own = own
        news.update(self._backend.topology(), (), trio.current_time())  # the initial state produces no notices
        state: State = live_state(self._backend, self._requests, clock_offset)
        yield data_event(
            {
                "node_id": own,
                "version": meshinfer.__version__,
                "time": time.time(),
                "key_needed": self._key_needed,
                "changed": state,
                "gone": {},
                "news": [],
            }
        )
        told = trio.current_time()
        while not self._is_leaving():  # an open response would delay the agent's shutdown
            await trio.sleep(LOOK_SECONDS)
            before, state = state, live_state(self._backend, self._requests, clock_offset)
            left = [one.node_id for one in self._backend.members() if one.state == "left"]
            sentences = news.update(self._backend.topology(), left, trio.current_time())
            changes = difference(before, state)
            if changes or sentences or trio.current_time() >= told + HEARTBEAT_SECONDS:
                told = trio.current_time()
                yield data_event({**changes, "news": sentences} if changes or sentences else {})

    def _is_leaving(self) -> bool:
        card = self._backend.topology().by_id.get(self._backend.node_id)
        return card is None or card.leaving
