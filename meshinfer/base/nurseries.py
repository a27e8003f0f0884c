"""Two recurring uses of trio's nurseries."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import asynccontextmanager

import trio


class TaskHost:
    """A service whose methods start tasks in `_nursery`. That is None unless `run` is active."""

    _nursery: trio.Nursery | None = None

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run the service's tasks until cancelled."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            task_status.started()
            try:
                await trio.sleep_forever()
            finally:
                self._nursery = None  # the nursery is closing and accepts no more tasks


@asynccontextmanager
async def alongside(task: Callable[[trio.CancelScope], Awaitable[None]]) -> AsyncGenerator[None]:
    """Run `task` while the block runs. It may cancel the block through the scope that it is given."""
    failure: Exception | None = None
    async with trio.open_nursery() as nursery:
        nursery.start_soon(task, nursery.cancel_scope)
        try:
            yield
        except Exception as error:  # noqa: BLE001 - raised below, or the nursery would wrap it in an exception group
            failure = error
        nursery.cancel_scope.cancel()
    if failure:
        raise failure
