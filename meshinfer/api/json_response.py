"""Large JSON responses, encoded in a thread so that the event loop goes on."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import trio
from starlette.responses import Response

from meshinfer.api.spec.endpoints import JSON
from meshinfer.api.sse import to_json


async def json_made_in_thread(
    make: Callable[[], Any], status: int = 200, headers: Mapping[str, str] | None = None
) -> Response:
    """A response with the value that `make` returns. With hundreds of nodes, that takes a tenth of a second."""
    body = await trio.to_thread.run_sync(lambda: to_json(make()))
    return Response(body, status, headers, media_type=JSON)
