"""Keeps one idle runner process ready for the next seat.

Starting a runner takes about 2 s, nearly all of it Python importing MLX and mlx-lm. A spare has done that already. It
is kept while there is free memory for it, until the node becomes dormant. It is not a seat: the mesh does not see it,
and it is stopped as soon as its memory is reserved for a seat.

The spare imports the engine that this node's latest seat used. A seat with a different engine starts a new runner,
because the spare cannot unload its engine to release that memory and GPU.
"""

from __future__ import annotations

import contextlib
import logging
import math
from collections.abc import Awaitable, Callable

import trio

from meshinfer.base.ticks import sleep_to_tick
from meshinfer.node.runner import Runner
from meshinfer.topology.engines import DEFAULT_ENGINE
from meshinfer.wire.runner_control import PrepareEngine

log = logging.getLogger(__name__)

LOOK_SECONDS = 1.0
"""Interval between checks of whether a spare (pre-started, idle) runner process may be started or kept.

A new seat does not wait for a check to free the spare's memory, because it takes over the spare.
"""
REFILL_SECONDS = 4.0
"""Delay between using the spare runner and starting a new spare.

Starting a spare occupies a core for 2 s. After a failure, the replacement runner needs that core to prefill all prompts
again, so a shorter delay lengthens the failover pause by 0.5 to 1 s on two cores. A longer delay risks having no spare
for a second failure on this node, which costs 1 s.
"""


class SpareRunner:
    """Holds at most one idle runner process, ready for the next seat.

    Args:
        start: starts a runner process.
        may_start: whether a spare may be started now.
        may_keep: whether the present spare may stay.
    """

    def __init__(
        self, start: Callable[[], Awaitable[Runner]], may_start: Callable[[], bool], may_keep: Callable[[], bool]
    ) -> None:
        self._start = start
        self._may_start = may_start
        self._may_keep = may_keep
        self._spare: Runner | None = None
        self._not_before = -math.inf
        self._engine = self._prepared = DEFAULT_ENGINE
        """The engine that the next spare runner will import, and the one that the current spare has imported."""

    async def take(self, engine: str = DEFAULT_ENGINE) -> Runner:
        """Return the pre-started runner if it has imported `engine`, or else start a new one. May raise OSError."""
        spare, self._spare, self._engine = self._spare, None, engine
        self._not_before = trio.current_time() + REFILL_SECONDS
        if spare is not None and spare.is_alive and self._prepared == engine:
            return spare
        if spare is not None:
            await spare.stop()
        log.debug("no spare runner is at hand; starting one takes about 2 s")
        return await self._start()

    def discard(self) -> None:
        """Mark the pre-started runner as unusable, so that it gets no seat and the next check stops it."""
        self._prepared = ""

    async def run(self) -> None:
        """Keep one idle runner process started whenever `may_start` and `may_keep` allow it, until cancelled."""
        try:
            while True:
                await sleep_to_tick(LOOK_SECONDS)
                await self._check()
        finally:
            if self._spare is not None:
                await self._spare.stop()

    async def _check(self) -> None:
        spare = self._spare
        if spare is not None and not (spare.is_alive and self._prepared and self._may_keep()):
            self._spare = None
            log.debug("the spare runner ends: %s", "it is no longer wanted" if spare.is_alive else "it crashed")
            await spare.stop()
        elif spare is None and trio.current_time() >= self._not_before and self._may_start():
            try:
                started = await self._start()
            except OSError as error:
                log.warning("cannot start a spare runner: %s", error)
                return
            self._spare, self._prepared = started, self._engine
            # If the new spare has already exited, the next check removes it.
            with contextlib.suppress(trio.BrokenResourceError, trio.ClosedResourceError):
                await started.send(PrepareEngine(self._prepared))
