"""Runs blocking code in trio's virtual time, deterministically.

The code runs in a greenlet, inside one trio task. Where it would block, it hands control back to that task, which waits in
its place. A real thread would not do: virtual time does not wait for threads, and their order differs between runs.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial

import trio
from greenlet import getcurrent, greenlet


class VirtualThread:
    """A simulated thread. After each wait it also awaits `may_run`, so that it can be stopped like a process."""

    def __init__(self, may_run: Callable[[], Awaitable[None]]) -> None:
        self._may_run = may_run
        self._waiting = trio.lowlevel.ParkingLot()
        self._caller = getcurrent()

    async def run(self, work: Callable[[], None]) -> None:
        """Call `work`, which may use `sleep` and `wait`. A cancellation raises GreenletExit in it."""
        self._caller, thread = getcurrent(), greenlet(work)
        thread.gr_context = self._caller.gr_context  # inherit the node's simulated clocks
        try:
            while wait := thread.switch():
                await wait()
                await self._may_run()
        finally:
            thread.throw()

    def sleep(self, seconds: float) -> None:
        self._caller.switch(partial(trio.sleep, seconds))

    def wait(self, seconds: float) -> None:
        """Block until `wake` is called, or for at most `seconds`."""
        self._caller.switch(partial(self._park, seconds))

    def wake(self) -> None:
        self._waiting.unpark()

    async def _park(self, seconds: float) -> None:
        with trio.move_on_after(seconds):
            await self._waiting.park()
