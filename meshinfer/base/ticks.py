"""The ticks on which a node's polling loops run. They are aligned, and they slow down while the node is dormant.

Waking a sleeping process costs more than the work of most loops (0.3 ms or more, because caches are cold). All loops of
a node therefore count their periods from the same start time. For example, a 1 s loop wakes together with every fourth
iteration of a 0.25 s loop.

While the node is dormant, a loop runs only every `_DORMANT_SECONDS`. When it wakes, all loops run at once.
`node.dormancy` decides when that happens.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Generator
from contextlib import contextmanager
from contextvars import ContextVar

import trio

from meshinfer.base.change_signal import ChangeSignal

_DORMANT_SECONDS = 120.0
"""Polling interval of a dormant (long idle) node.

One round of polls costs about 40 context switches, because many of them run in a thread.
"""
PULSE_SECONDS = 5.0
"""Interval at which a dormant node checks for urgent events, such as a lost neighbour or a resume from suspend."""


class Dormancy:
    """Whether a node is dormant, and when it was last active."""

    def __init__(self) -> None:
        self.is_dormant = False
        self.active_at = self.woke_at = -math.inf
        self.on_activity: Callable[[], None] = lambda: None
        self.await_mesh: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint
        """Waits until the published state (`NodeCard`) of every node is up to date after dormancy."""
        self.changes = ChangeSignal()
        """Notified when `is_dormant` changes."""
        self._sleeps: set[trio.CancelScope] = set()
        self._stale: set[trio.lowlevel.Task] = set()
        """The loops that have not yet refreshed their figures in the node's published state since it was dormant."""

    @property
    def is_fresh(self) -> bool:
        """Whether this node is awake, and the figures on its card are up to date."""
        return not self.is_dormant and not self._stale

    def note_activity(self) -> None:
        """Wake this node, and keep it awake for a while."""
        self.active_at = trio.current_time()
        self.wake()
        self.on_activity()

    def begin(self) -> None:
        """Become dormant. Each loop slows down from its next sleep."""
        if not self.is_dormant:
            self.is_dormant = True
            self.changes.notify()

    def wake(self) -> None:
        """End the dormancy, and with it every dormant sleep."""
        if self.is_dormant:
            self.is_dormant, self.woke_at = False, trio.current_time()
            self.changes.notify()
            for sleep in self._sleeps:
                sleep.cancel()

    @contextmanager
    def move_on_at(self, deadline: float) -> Generator[trio.CancelScope]:
        """Like `trio.move_on_at`, but a wait that begins while this node is dormant also ends when it wakes."""
        with trio.move_on_at(deadline) as scope:
            if self.is_dormant:
                self._sleeps.add(scope)
            try:
                yield scope
            finally:
                self._sleeps.discard(scope)

    async def sleep_to_refresh(self, seconds: float, dormant_seconds: float = _DORMANT_SECONDS) -> bool:
        """`sleep_to_tick` for a loop whose figures planners use. Returns whether the sleep was a dormant one.

        After such a sleep, this node is not fresh until the loop sleeps again.
        """
        task, was_dormant = trio.lowlevel.current_task(), self.is_dormant
        (self._stale.add if was_dormant else self._stale.discard)(task)
        try:
            await sleep_to_tick(seconds, dormant_seconds)
        except trio.Cancelled:
            self._stale.discard(task)
            raise
        return was_dormant


_started_at: ContextVar[float] = ContextVar("ticks_started_at", default=0.0)
_dormancy: ContextVar[Dormancy] = ContextVar("dormancy", default=Dormancy())  # noqa: B039 - nothing makes it dormant


def begin_ticks(dormancy: Dormancy | None = None) -> None:
    """Make the current time the origin of the ticks for this task and for all tasks that it starts.

    Each simulated node calls this, so that the loops of different nodes do not wake up together. Without `dormancy`,
    the ticks never slow down.
    """
    _started_at.set(trio.current_time())
    _dormancy.set(dormancy or Dormancy())


def own_dormancy() -> Dormancy:
    """The dormancy of the node to which the current task belongs, for code that has no `ThisNode`."""
    return _dormancy.get()


def tick_seconds(seconds: float, dormant_seconds: float = _DORMANT_SECONDS) -> float:
    """The current period of a loop that runs every `seconds` while its node is awake."""
    return max(seconds, dormant_seconds) if own_dormancy().is_dormant else seconds


def next_tick(seconds: float) -> float:
    """Time of the next tick with a period of `seconds` on trio's clock.

    Ticks are whole multiples of `seconds` after `begin_ticks`. Use multiples of 0.25 s, so that the ticks of different
    loops coincide.
    """
    started_at, now = _started_at.get(), trio.current_time()
    tick = started_at + (math.floor((now - started_at) / seconds) + 1) * seconds
    return tick if tick > now else tick + seconds  # floating-point rounding can yield the current tick


@contextmanager
def move_on_at_tick(
    seconds: float, dormant_seconds: float = _DORMANT_SECONDS, *, deadline: float = math.inf
) -> Generator[trio.CancelScope]:
    """Cancel the block at the next tick of the period `tick_seconds`, at `deadline`, or when the node wakes."""
    with own_dormancy().move_on_at(min(deadline, next_tick(tick_seconds(seconds, dormant_seconds)))) as scope:
        yield scope


async def sleep_to_tick(
    seconds: float, dormant_seconds: float = _DORMANT_SECONDS, *, deadline: float = math.inf
) -> None:
    """Sleep until the next tick of the period `tick_seconds`. A loop's first sleep may be shorter than the period.

    A loop that must act at a certain time passes it as `deadline`, because a dormant node's next tick would be late.
    """
    with move_on_at_tick(seconds, dormant_seconds, deadline=deadline):
        await trio.sleep_forever()


async def limit_dormant_threads(limiter: trio.CapacityLimiter) -> None:
    """Run the jobs of `limiter` in one thread while this node is dormant, until cancelled.

    All polls are due at the same tick, and in separate threads they would contend for the GIL at every system call. The
    limit is lifted while a job is still running at two successive checks, so a hanging disk delays the other polls by
    at most twice `PULSE_SECONDS`.
    """
    dormancy, awake_tokens = own_dormancy(), limiter.total_tokens
    running: set[object] = set()
    try:
        while True:
            before, running = running, set(limiter.statistics().borrowers)
            limiter.total_tokens = 1 if dormancy.is_dormant and before.isdisjoint(running) else awake_tokens
            await (sleep_to_tick(PULSE_SECONDS, PULSE_SECONDS) if dormancy.is_dormant else dormancy.changes.wait())
    finally:
        limiter.total_tokens = awake_tokens
