"""Work that outlives the request that began it, such as loading a tokenizer or placing a model.

A code editor cancels its completion request at each keystroke. If each cancellation also aborted such work, the work
would never finish.
"""

from __future__ import annotations

import contextvars
import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Any

import trio

from meshinfer.base.errors import MeshinferError, NodeLeaving
from meshinfer.base.nurseries import TaskHost

log = logging.getLogger(__name__)


@dataclass(eq=False)
class _Job:
    key: object
    ended: trio.Event = field(default_factory=trio.Event)
    waiters: int = 0
    value: Any = None
    error: Exception | None = None


class SharedWork[K](TaskHost):
    """Runs each job in its own task: in the nursery of `run` if that is active, otherwise as a system task."""

    def __init__(self) -> None:
        self._jobs: list[_Job] = []

    async def result[T](self, key: K, work: Callable[[], Awaitable[T]]) -> T:
        """Wait for the running job with this key and return its result. Start `work` if there is no such job."""
        running = next((job for job in self._jobs if job.key == key), None)
        return await self._wait(running or self._begin(key, work))

    async def own_result[T](self, key: K, work: Callable[[], Awaitable[T]]) -> T:
        """Run `work` as a new job, instead of joining a running one, and return its result.

        The job starts only after all abandoned jobs with this key have finished. A job is abandoned if no caller waits
        for it.
        """
        await trio.lowlevel.checkpoint_if_cancelled()
        while abandoned := next((job for job in self._jobs if job.key == key and not job.waiters), None):
            await abandoned.ended.wait()
        return await self._wait(self._begin(key, work))

    def _begin(self, key: K, work: Callable[[], Awaitable[object]]) -> _Job:
        self._jobs.append(job := _Job(key))
        if self._nursery:
            self._nursery.start_soon(self._run, job, work)
        else:
            trio.lowlevel.spawn_system_task(self._run, job, work, context=contextvars.copy_context())
        return job

    async def _run(self, job: _Job, work: Callable[[], Awaitable[object]]) -> None:
        job.error = NodeLeaving("this node is leaving", do="try again at another node")
        try:
            job.value, job.error = await work(), None
        except Exception as error:  # pass it to the waiters: uncaught in a system task, it would crash the agent
            job.error = error
            if not (job.waiters or isinstance(error, MeshinferError)):
                log.exception("the preparation for a cancelled request failed")
        finally:
            self._jobs.remove(job)
            job.ended.set()

    async def _wait(self, job: _Job) -> Any:
        job.waiters += 1
        try:
            await job.ended.wait()
        finally:
            job.waiters -= 1
        if job.error is not None:
            raise job.error
        return job.value
