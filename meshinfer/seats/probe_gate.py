"""Keeps speed probes and starting runners apart, since each would slow the other down. Runners have priority."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable

import trio

NEXT_PROBE_SECONDS = 3.0
"""How long after a speed probe the node still counts as measuring its speed, which holds back standbys.

This bridges the gap between the speed probes of a node's devices.
"""


class ProbeGate:
    """Runs one speed probe at a time, and none while a runner is being started.

    The gate does not track runners once they have started. The caller of `probe` must first check that no runner has
    work. The caller of `start` must register its runner for that check as soon as `start` returns.
    """

    def __init__(self) -> None:
        self._starting = 0
        self._probing: trio.CancelScope | None = None
        self._idle = trio.Event()
        """Set while no speed probe runs. A starting runner waits for this event."""
        self._idle.set()
        self._ended_at = -math.inf

    @property
    def is_measuring(self) -> bool:
        """Whether a speed probe is running, or has ended so recently that the next device's probe may follow."""
        return self._probing is not None or trio.current_time() < self._ended_at + NEXT_PROBE_SECONDS

    async def start[T](self, start: Callable[[], Awaitable[T]]) -> T:
        """Call `start` to start a runner, after a running probe has been cancelled and has ended."""
        self._starting += 1
        try:
            self.cancel_probe()
            await self._idle.wait()
            return await start()
        finally:
            self._starting -= 1

    def cancel_probe(self) -> None:
        """Cancel the running probe, if any, because a runner is about to compute."""
        if self._probing is not None:
            self._probing.cancel()

    async def probe[T](self, probe: Callable[[], Awaitable[T]]) -> T | None:
        """Run `probe` and return its result.

        Returns None if a starting runner pre-empts it, or another probe is running.
        """
        if self._starting or self._probing is not None:
            return None
        self._idle = trio.Event()
        try:
            with trio.CancelScope() as self._probing:
                return await probe()
        finally:
            self._probing, self._ended_at = None, trio.current_time()
            self._idle.set()
        return None
