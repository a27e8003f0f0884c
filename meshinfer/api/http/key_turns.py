"""Fair queueing by client key, for jobs of which a node runs only a few at once, such as reading documents."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable
from contextlib import asynccontextmanager, nullcontext
from weakref import WeakValueDictionary

import trio


class KeyTurns:
    """Runs up to `at_once` jobs of guests at a time, round-robin by key. The owner has `at_once` separate slots."""

    def __init__(self, at_once: int = 1) -> None:
        self._at_once = at_once
        self._guests = trio.Semaphore(at_once)
        self._by_key = WeakValueDictionary[str, trio.Semaphore]()
        """Limits how many jobs each key has in the queue of `_guests`, which makes that queue round-robin."""
        self._threads = trio.CapacityLimiter(at_once), trio.CapacityLimiter(at_once)
        """Thread limits for the owner and for guests. A cancelled job's thread counts until it ends."""

    @asynccontextmanager
    async def turn(self, client_key_id: str) -> AsyncGenerator[None]:
        places = max(1, self._at_once // 2) if client_key_id else self._at_once
        own = self._by_key.setdefault(client_key_id, trio.Semaphore(places))
        async with own, self._guests if client_key_id else nullcontext():
            yield

    async def in_thread[Result](self, client_key_id: str, work: Callable[[], Result]) -> Result:
        """Run `work` in a thread while the caller holds a `turn`. A cancelled caller does not wait for the thread."""
        return await trio.to_thread.run_sync(work, abandon_on_cancel=True, limiter=self._threads[bool(client_key_id)])
