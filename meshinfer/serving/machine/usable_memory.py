"""Keeps the usable memory on this node's card true while other programs take and free memory.

    usable = (available now + held by this agent's child processes) × (1 − reserve)

That is what runners could have if all were unloaded, so loading and unloading a model do not change it. The ledger
subtracts its promises from it, whether or not runners have touched that memory yet. A fall ends no seat: it only refuses
new leases.
"""

from __future__ import annotations

import logging
import math
import sys
from collections.abc import Callable, Iterable
from dataclasses import dataclass

import psutil
import trio

from meshinfer.base.ticks import sleep_to_tick
from meshinfer.base.units import MIB, format_bytes
from meshinfer.config import Settings
from meshinfer.serving.machine.available_memory import available_bytes
from meshinfer.topology.card import NodeCard
from meshinfer.wire.runner_control import Heartbeat

log = logging.getLogger(__name__)

LOOK_SECONDS = 2.0
CONFIRM_SECONDS = 0.5
"""Between readings while a change waits for its confirmation."""
RISE_SECONDS = 1.0
FALL_SECONDS = 3.0
"""How long a change must last. The memory of a process that ends is counted nowhere for a moment, and the memory trial of
another agent on this machine takes a second. Raising it loads models into memory that has just been taken."""
NEWS_SHARE = 0.05
"""Smaller changes are not announced. The default reserve is twice as large, so it covers them."""
NEWS_BYTES = 32 * MIB
CHILDREN_SECONDS = 20.0
"""Interval for listing the child processes while the available memory is steady. It takes 5 ms where 300 processes run."""


@dataclass(slots=True)
class SteadyBytes:
    """Follows readings, but ignores small and brief changes. Pure."""

    value: int
    _since: float | None = None
    _nearest: int = 0
    """Of the readings since `_since`, the one nearest to `value`."""

    @property
    def is_changing(self) -> bool:
        return self._since is not None

    def read(self, reading: int, now: float) -> int:
        """Record a reading, and return the value."""
        rises = reading > self.value
        if abs(reading - self.value) <= max(NEWS_BYTES, NEWS_SHARE * self.value):
            self._since = None
        elif self._since is None or rises != (self._nearest > self.value):
            self._since, self._nearest = now, reading
        else:
            self._nearest = min(self._nearest, reading) if rises else max(self._nearest, reading)
            if now >= self._since + (RISE_SECONDS if rises else FALL_SECONDS):
                self.value, self._since = self._nearest, None
        return self.value


def children_bytes() -> int:
    """Memory that the system would get back if all processes below this one ended."""
    held = 0
    for child in psutil.Process().children(recursive=True):
        try:
            memory = child.memory_info()
        except psutil.Error:  # it ended meanwhile
            continue
        held += memory.rss - getattr(memory, "shared", 0)  # Linux counts pages of files as available already
    return held


def unlisted_bytes(heartbeats: Iterable[Heartbeat], platform: str = sys.platform) -> int:
    """Arrays of runners that their resident set lacks: Metal's buffers take main memory, but need not count in it."""
    if platform != "darwin":
        return 0
    return sum(max(0, each.active_bytes - each.resident_bytes) for each in heartbeats)


def offered_bytes(
    room_bytes: int, total_bytes: int, limit_bytes: int, reserve: float, ceiling_bytes: float, *, follows: bool
) -> int:
    """Usable memory, if the system has `room_bytes` for runners and the engine can get `ceiling_bytes`.

    The operator's `limit_bytes` (0: none) is offered in any case, unless it `follows`: then it is an upper bound.
    """
    if limit_bytes and not follows:
        return min(limit_bytes, total_bytes)
    return int(min(min(room_bytes, total_bytes) * (1 - reserve), ceiling_bytes, limit_bytes or math.inf))


class UsableMemory:
    """Writes `memory_usable_bytes` to this node's card; `run` starts it.

    Args:
        settings: of this agent.
        card: returns this node's card.
        announce: sets fields of the card.
        heartbeats: returns the last heartbeat of each runner.
        device_bytes: memory of the engine's device, if it has a limit of its own.
        available: returns what the system and the control groups have available.
        held: returns what this agent's child processes hold. It blocks for a moment.
    """

    def __init__(
        self,
        settings: Settings,
        card: Callable[[], NodeCard],
        announce: Callable[..., object],
        heartbeats: Callable[[], Iterable[Heartbeat]],
        device_bytes: int | None = None,
        *,
        available: Callable[[], int] = available_bytes,
        held: Callable[[], int] = children_bytes,
    ) -> None:
        self._settings = settings
        self._card = card
        self._announce = announce
        self._heartbeats = heartbeats
        self._available, self._held = available, held
        self._ceiling_bytes = math.inf if device_bytes is None else device_bytes * (1 - settings.memory_reserve)
        self._is_short = False

    def limit(self, ceiling_bytes: int) -> None:
        """Never offer more than this: the engine was refused more."""
        self._ceiling_bytes = min(self._ceiling_bytes, ceiling_bytes)

    async def run(self) -> None:
        """Follow the available memory until cancelled. Returns at once if the operator has set a fixed size."""
        settings = self._settings
        if settings.memory_limit_bytes and not settings.memory_limit_follows:
            return
        usable = SteadyBytes(self._card().memory_usable_bytes)
        available, held, listed_at = 0, 0, -math.inf
        while True:
            await sleep_to_tick(CONFIRM_SECONDS if usable.is_changing else LOOK_SECONDS)
            now = trio.current_time()
            if (
                usable.is_changing
                or now >= listed_at + CHILDREN_SECONDS
                or abs(self._available() - available) > NEWS_BYTES
            ):
                held = await trio.to_thread.run_sync(self._held) + unlisted_bytes(self._heartbeats())
                available, listed_at = self._available(), now
            card = self._card()
            reading = offered_bytes(
                available + held,
                card.memory_total_bytes,
                settings.memory_limit_bytes,
                settings.memory_reserve,
                self._ceiling_bytes,
                follows=True,
            )
            if usable.read(reading, now) != card.memory_usable_bytes:
                self._announce(memory_usable_bytes=usable.value)
                log.debug("this node now offers %s of memory", format_bytes(usable.value))
            self._warn_if_short(card.memory_promised_bytes, usable.value)

    def _warn_if_short(self, promised_bytes: int, usable_bytes: int) -> None:
        """Warn once when even the reserve does not cover what is promised."""
        if promised_bytes <= usable_bytes:
            self._is_short = False
        elif not self._is_short and promised_bytes * (1 - self._settings.memory_reserve) > usable_bytes:
            self._is_short = True
            log.warning(
                "other programs have taken memory that the loaded models need, so this machine may swap. "
                "Close programs, or unload a model"
            )
