"""The response to a long job: a line of JSON about its progress each second. The job ends if the client disconnects."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import Any

import trio
from starlette.types import Receive, Scope, Send

from meshinfer.api.errors import headers_of, openai_body, status_of
from meshinfer.api.response import cancel_when_client_leaves
from meshinfer.api.sse import to_json
from meshinfer.base.errors import MeshinferError

LINE_SECONDS = 1.0
_LOOK_SECONDS = 0.1


class ProgressLines:
    """An ASGI response."""

    def __init__(
        self,
        job: Callable[[], Awaitable[None]],
        line: Callable[[], Mapping[str, Any]],
        last: Mapping[str, Any],
        *,
        error_body: Callable[[MeshinferError], Mapping[str, Any]] = openai_body,
        status_wait_seconds: float = 0.0,
        has_begun: Callable[[], bool] = lambda: False,
    ) -> None:
        """
        Args:
            job: raises a MeshinferError if it fails.
            line: its progress.
            last: the last line, if it succeeded. Otherwise that is the `error_body`.
            error_body: in the format of the protocol.
            status_wait_seconds: how long the HTTP status waits for an early failure.
            has_begun: whether early failures are over.
        """
        self._job, self._line, self._last, self._error_body = job, line, last, error_body
        self._status_wait_seconds, self._has_begun = status_wait_seconds, has_begun
        self._error: MeshinferError | None = None

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        del scope  # ASGI passes it
        ended = trio.Event()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(cancel_when_client_leaves, receive, nursery.cancel_scope)
            nursery.start_soon(self._run, ended)
            await self._wait_for_status(ended)
            error = self._error
            status, more = (status_of(error), headers_of(error)) if error else (200, {})
            headers = {"content-type": "application/json" if ended.is_set() else "application/x-ndjson", **more}
            pairs = [(name.encode(), value.encode()) for name, value in headers.items()]
            await send({"type": "http.response.start", "status": status, "headers": pairs})
            while not ended.is_set():
                await send(_part(self._line()))
                with trio.move_on_after(LINE_SECONDS):
                    await ended.wait()
            await send(_part(self._error_body(self._error) if self._error else self._last))
            await send({"type": "http.response.body", "body": b"", "more_body": False})
            nursery.cancel_scope.cancel()

    async def _wait_for_status(self, ended: trio.Event) -> None:
        with trio.move_on_after(self._status_wait_seconds):
            while not (ended.is_set() or self._has_begun()):
                with trio.move_on_after(_LOOK_SECONDS):
                    await ended.wait()

    async def _run(self, ended: trio.Event) -> None:
        try:
            await self._job()
        except MeshinferError as error:
            self._error = error
        ended.set()


def _part(line: Mapping[str, Any]) -> dict[str, Any]:
    return {"type": "http.response.body", "body": to_json(line) + b"\n", "more_body": True}
