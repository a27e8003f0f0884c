"""One lock for each key, such as a model, so that only tasks with the same key wait for each other."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager

import trio


class Locks[K]:
    """One lock per key, created on demand and dropped when no task holds it or waits for it."""

    def __init__(self) -> None:
        self._locks: dict[K, trio.Lock] = {}

    def is_held(self, key: K) -> bool:
        return key in self._locks

    @asynccontextmanager
    async def hold(self, key: K) -> AsyncGenerator[None]:
        """Hold the lock of `key` while this context is open."""
        lock = self._locks.setdefault(key, trio.Lock())
        try:
            async with lock:
                yield
        finally:
            if not lock.locked():  # still locked if the release handed it to a waiting task
                self._locks.pop(key, None)
