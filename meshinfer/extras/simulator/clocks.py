"""Separate clocks for simulated nodes: each has a wall clock and a monotonic clock with arbitrary offsets.

    with separate_clocks():
        trio.run(main, clock=later_clock())

    with NodeClocks(monotonic_ahead_seconds=3600.0).worn():
        nursery.start_soon(node.run)

Tasks that are started inside `worn()`, and the tasks that they start, read the node's clocks in `trio.current_time()`,
`time.time()` and `time.time_ns()`. Their absolute deadlines refer to these clocks too. In the example, code that
mistakenly compares two nodes' times is off by an hour, which exposes the bug. Everything that is not a node (network,
runners, clients) uses `shared_time()`.

A node's clocks differ from the shared one by a constant (which can change for the wall clock), and `later_clock()`
starts at a time where adding such a constant needs no rounding. A run must therefore give bit-identical results with
any offsets; `tests/sim/membership/test_clocks.py` checks this.
"""

from __future__ import annotations

import math
import time
from collections.abc import Generator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from unittest import mock

import trio
import trio.testing

START_SECONDS = 49_152.0
"""The virtual start time, halfway between two powers of two.

Within four hours of it all floats have the same precision, so adding or subtracting an offset is exact.
"""
EPOCH_SECONDS = 1_700_000_000.0
"""The time of a correct wall clock at virtual time 0."""

_shared_time = trio.current_time


@dataclass(eq=False)
class NodeClocks:
    """How far the clocks of a node are ahead of the shared time."""

    monotonic_ahead_seconds: float = 0.0
    """The offset of the monotonic clock. It must stay constant, because a monotonic clock cannot be set."""
    wall_ahead_seconds: float = 0.0
    """The offset of the wall clock. It may be changed at any time, to simulate setting the clock."""

    @contextmanager
    def worn(self) -> Generator[None]:
        """Use these clocks in the current task and in the tasks that it starts."""
        token = _active_clocks.set(self)
        try:
            yield
        finally:
            _active_clocks.reset(token)


_SHARED = NodeClocks()
_active_clocks: ContextVar[NodeClocks] = ContextVar("node_clocks", default=_SHARED)


def shared_time() -> float:
    """The virtual time, independent of the current task's clocks."""
    return _shared_time()


async def sleep_until_shared(deadline: float) -> None:
    """Sleep until `shared_time()` is `deadline`."""
    await trio.sleep_until(deadline + trio.current_time() - shared_time())


def later_clock() -> trio.testing.MockClock:
    """A virtual clock that starts at START_SECONDS."""
    clock = trio.testing.MockClock(autojump_threshold=0)
    clock.jump(START_SECONDS)
    return clock


@contextmanager
def separate_clocks() -> Generator[None]:
    """Enable `NodeClocks`. Without this, all nodes read the shared time."""
    scope, wall = trio.CancelScope, time.time

    def own_time() -> float:
        return _shared_time() + _active_clocks.get().monotonic_ahead_seconds

    # Convert absolute deadlines from the node's clock to the shared clock. trio's move_on_at, fail_at and sleep_until
    # all create such a scope. Relative deadlines need no conversion.
    def own_scope(*, deadline: float = math.inf, relative_deadline: float = math.inf, shield: bool = False) -> object:
        shared = deadline - _active_clocks.get().monotonic_ahead_seconds
        return scope(deadline=shared, relative_deadline=relative_deadline, shield=shield)

    def own_wall() -> float:
        clocks = _active_clocks.get()
        return wall() if clocks is _SHARED else EPOCH_SECONDS + _shared_time() + clocks.wall_ahead_seconds

    def own_wall_ns() -> int:
        return int(own_wall() * 1e9)

    with (
        mock.patch.multiple(trio, current_time=own_time, CancelScope=own_scope),
        mock.patch.multiple(time, time=own_wall, time_ns=own_wall_ns),
    ):
        yield
