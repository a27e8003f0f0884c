"""Keeps the usable memory on this node's card up to date while other programs take and free memory.

    usable = (available now + held by this agent's child processes) × (1 − reserve)

That is what runners could have if all were unloaded, so loading and unloading a model do not change it. Free memory is
this figure minus all leases, whether or not runners have allocated their memory yet. A decrease unloads no seat, and
only blocks new leases.

On a Mac, usable memory is capped at Metal's limit. With a discrete GPU, the formula applies to the GPU's memory instead
of the RAM. This module covers only the node's main memory pool; `machine.devices` tracks the other pools. After
a failed allocation, the node temporarily offers only as much as its runners managed to allocate.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass

import psutil
import trio

from meshinfer.base.ticks import PULSE_SECONDS, own_dormancy
from meshinfer.base.units import MIB, format_bytes, format_wait
from meshinfer.config import Settings
from meshinfer.system.hardware.cpu import descendants
from meshinfer.system.hardware.memory import available_bytes, footprint_bytes, wired_limit_bytes
from meshinfer.system.host import has_unified_memory, system_name
from meshinfer.topology.card import NodeCard
from meshinfer.topology.card_changes import CardUpdate
from meshinfer.topology.engines import profile_of
from meshinfer.wire.runner_control import Heartbeat

log = logging.getLogger(__name__)

LOOK_SECONDS = 2.0
CONFIRM_SECONDS = 0.5
"""Shorter polling interval that applies while a change in available memory awaits confirmation."""
RISE_SECONDS = 1.0
FALL_SECONDS = 3.0
"""How long a drop in usable memory must last before it is announced.

The delay filters out brief dips. An exiting process's memory is briefly neither held nor available, and another local
agent's allocation test takes a second. A longer delay risks loading a model into memory that another program has just
taken.
"""
NEWS_SHARE = 0.05
"""Smallest relative change of usable memory that is announced.

The default reserve is twice as large, so it covers smaller changes.
"""
NEWS_BYTES = 32 * MIB
CHILDREN_SECONDS = 20.0
"""How often the child processes' memory is read while the available memory is steady.

Listing them takes 5 ms on a machine with 300 processes.
"""
GPU_SECONDS = 20.0
"""Interval for querying a discrete GPU's free memory, which starts a process."""
OUT_OF_MEMORY_SECONDS = 300.0
"""How long the node offers less memory after a failed allocation.

A longer time keeps refusing models after the cause has gone. A shorter time repeats the failure sooner.
"""


@dataclass(slots=True)
class SteadyBytes:
    """A memory size that tracks readings, but ignores small or brief changes. Pure."""

    value: int
    _since: float | None = None
    _nearest: int = 0
    """Of the readings during a pending change, the closest to `value`. It becomes `value` if the change lasts."""

    @property
    def is_changing(self) -> bool:
        return self._since is not None

    def _is_near(self, reading: int) -> bool:
        return abs(reading - self.value) <= max(NEWS_BYTES, NEWS_SHARE * self.value)

    def take(self, reading: int) -> int:
        """Record a reading and return the value, accepting a large change at once because a planner is waiting."""
        self.value, self._since = self.value if self._is_near(reading) else reading, None
        return self.value

    def read(self, reading: int, now: float) -> int:
        """Record a reading, and return the filtered value."""
        rises = reading > self.value
        if self._is_near(reading):
            self._since = None
        elif self._since is None or rises != (self._nearest > self.value):
            self._since, self._nearest = now, reading
        else:
            self._nearest = min(self._nearest, reading) if rises else max(self._nearest, reading)
            if now >= self._since + (RISE_SECONDS if rises else FALL_SECONDS):
                self.value, self._since = self._nearest, None
        return self.value


def children_bytes() -> int:
    """Memory that would be freed if all descendants of this process exited."""
    held = 0
    for child in descendants():
        try:
            memory = child.memory_info()
        except psutil.Error:  # the child has exited meanwhile
            continue
        # Exclude file-backed pages, which already count as available.
        held += footprint_bytes(child.pid) or memory.rss - getattr(memory, "shared", 0)
    return held


def unlisted_bytes(heartbeats: Iterable[Heartbeat], platform: str = system_name()) -> int:
    """Return the bytes of the runners' arrays that the kernel's per-process figures miss.

    When no memory footprint is available, the resident set is used, which may omit Metal's buffers.
    """
    return _beyond_resident(heartbeats) if has_unified_memory(platform) else 0


def _beyond_resident(heartbeats: Iterable[Heartbeat]) -> int:
    return sum(max(0, each.active_bytes - each.resident_bytes) for each in heartbeats)


def _in_further_pools(card: NodeCard) -> int:
    return sum(size for seat in card.seats for _, size in seat.pool_bytes)


def offered_bytes(
    room_bytes: int,
    total_bytes: int,
    limit_bytes: int,
    reserve: float,
    ceiling_bytes: float = math.inf,
    *,
    follows: bool,
    device_bytes: int | None = None,
) -> int:
    """Compute the memory that this node offers for models.

    Normally this is `room_bytes`, the memory available to runners, minus the `reserve` fraction. It is capped at
    `ceiling_bytes`, the most that the engine could allocate.

    A non-zero `limit_bytes` from the operator replaces that figure or, with `follows`, only caps it. The result never
    exceeds `total_bytes`, or `device_bytes`, which is the memory that a Mac's GPU may use.
    """
    total_bytes = min(total_bytes, device_bytes or total_bytes)
    if limit_bytes and not follows:
        return min(limit_bytes, total_bytes)
    return int(min(min(room_bytes, total_bytes) * (1 - reserve), ceiling_bytes, limit_bytes or math.inf))


class UsableMemory:
    """Writes `memory_usable_bytes` to this node's card; `run` starts it.

    Args:
        settings: this agent's settings.
        card: returns this node's card.
        announce: sets fields of the card.
        heartbeats: returns the last heartbeat of each runner.
        device_bytes: Metal's limit, or the free memory of a discrete GPU, at the start. None on a CPU.
        available: returns the available RAM, respecting cgroup limits.
        held: returns the memory used by this agent's child processes. It blocks for a moment.
        gpu_free: only for a discrete GPU: returns its free memory, or None if that is not known. It blocks for a moment.
        wired_limit: returns Metal's limit if the operator has set one, else 0.
    """

    def __init__(
        self,
        settings: Settings,
        card: Callable[[], NodeCard],
        announce: CardUpdate,
        heartbeats: Callable[[], Iterable[Heartbeat]],
        device_bytes: int | None = None,
        *,
        available: Callable[[], int] = available_bytes,
        held: Callable[[], int] = children_bytes,
        gpu_free: Callable[[], int | None] | None = None,
        wired_limit: Callable[[], int] = wired_limit_bytes,
    ) -> None:
        self._settings = settings
        self._card = card
        self._announce = announce
        self._heartbeats = heartbeats
        self._available, self._held, self._gpu_free, self._wired_limit = available, held, gpu_free, wired_limit
        # While the operator has set a wired limit, Metal does not report its default limit. In case the wired limit is
        # removed later, assume the lowest default: two thirds of the RAM.
        self._metal_bytes = card().memory_total_bytes * 2 // 3 if wired_limit() else device_bytes
        self._ceiling_bytes = math.inf
        self._got_bytes, self._got_until = 0, -math.inf
        """The temporary cap on offered memory after a failed allocation, and the time at which the cap expires."""
        self._usable = SteadyBytes(card().memory_usable_bytes)
        self._room_bytes = (device_bytes or 0) if gpu_free else 0
        self._available_bytes, self._read_at = 0, -math.inf
        self._is_short = False

    def limit(self, ceiling_bytes: int) -> None:
        """Permanently cap the offered memory at `ceiling_bytes`, beyond which the engine's allocations were refused."""
        self._ceiling_bytes = min(self._ceiling_bytes, ceiling_bytes)

    def ran_out(self, got_bytes: int) -> None:
        """An allocation has failed: offer at most `got_bytes`, at once and for `OUT_OF_MEMORY_SECONDS`."""
        self._got_bytes = min(got_bytes, self._usable.value)
        self._got_until = trio.current_time() + OUT_OF_MEMORY_SECONDS
        self._usable = SteadyBytes(self._got_bytes)
        self._announce(memory_usable_bytes=self._got_bytes)
        log.warning(
            "a model ran out of memory, so this node offers at most %s for %s",
            format_bytes(self._got_bytes),
            format_wait(OUT_OF_MEMORY_SECONDS),
        )

    async def run(self) -> None:
        """Track the available memory until cancelled.

        If the operator has fixed the memory size, the offer changes only with the device's limit or a failed
        allocation.
        """
        settings = self._settings
        follows = settings.memory_limit_follows or not settings.memory_limit_bytes
        while True:
            dormancy = own_dormancy()
            was_dormant = dormancy.is_dormant
            if self._usable.is_changing:
                await dormancy.sleep_to_refresh(CONFIRM_SECONDS, CONFIRM_SECONDS)
            elif self._has_standby():  # poll often even if dormant: a standby must yield memory to other programs
                await dormancy.sleep_to_refresh(LOOK_SECONDS, PULSE_SECONDS)
            else:
                await dormancy.sleep_to_refresh(LOOK_SECONDS)
            now = trio.current_time()
            if has_woken := was_dormant and not dormancy.is_dormant:
                self._read_at = -math.inf
            elif was_dormant and self._gpu_free and not (self._has_standby() or self._usable.is_changing):
                continue  # skip the GPU query: it starts a process, and keeps the GPU from powering down
            if follows:
                await (self._read_gpu(self._gpu_free, now) if self._gpu_free else self._read_main_memory(now))
            card = self._card()
            reading = self._offered_bytes(self._room_bytes, follows=follows)
            most = self._offered_bytes(card.memory_total_bytes, follows=follows)
            reading = min(reading, self._got_bytes) if now < self._got_until else reading
            usable = self._usable.take(reading) if has_woken else self._usable.read(reading, now)
            if usable != card.memory_usable_bytes:
                self._announce(memory_usable_bytes=usable)
                log.debug("this node now offers %s of memory", format_bytes(usable))
            if most != card.memory_ceiling_bytes and (most > usable or card.memory_ceiling_bytes):
                self._announce(memory_ceiling_bytes=most)
            if not self._gpu_free:
                # Blame other programs only if no fixed size, device limit or failed allocation explains the shortage.
                is_taken = reading < most and now >= self._got_until
                self._warn_if_short(card.memory_promised_bytes if is_taken else 0, usable)

    def _offered_bytes(self, room_bytes: int, *, follows: bool) -> int:
        return offered_bytes(
            room_bytes,
            self._card().memory_total_bytes,
            self._settings.memory_limit_bytes,
            self._settings.memory_reserve,
            self._ceiling_bytes,
            follows=follows,
            device_bytes=None if self._gpu_free else self._wired_limit() or self._metal_bytes,
        )

    def _has_standby(self) -> bool:
        card = self._card()
        return any(each.standby for each in (*card.backups, *(card.helps or ())))

    async def _read_main_memory(self, now: float) -> None:
        is_due = self._usable.is_changing or now >= self._read_at + CHILDREN_SECONDS
        if is_due or abs(self._available() - self._available_bytes) > NEWS_BYTES:
            held = await trio.to_thread.run_sync(self._held) + self._unlisted_bytes()
            self._available_bytes, self._read_at = self._available(), now
            self._room_bytes = self._available_bytes + held

    def _unlisted_bytes(self) -> int:
        card = self._card()
        gpus = (each for each in card.engine_devices if profile_of(each.engine).offloads and not each.is_cpu)
        if not has_unified_memory() and any(each.shares_ram for each in gpus):
            # An integrated GPU's buffers take RAM outside the resident set.
            return max(0, _beyond_resident(self._heartbeats()) - _in_further_pools(card))
        return unlisted_bytes(self._heartbeats())

    async def _read_gpu(self, gpu_free: Callable[[], int | None], now: float) -> None:
        """Update the GPU memory available to runners: the free memory plus what they hold.

        The runners' own figures are used, because drivers in containers and WSL do not report usage per process.
        """
        if not self._usable.is_changing and now < self._read_at + GPU_SECONDS:
            return
        free, self._read_at = await trio.to_thread.run_sync(gpu_free), now
        card = self._card()
        # Skip the reading unless all seats are ready, because a loading seat under-reports its memory.
        if free is not None and all(seat.state == "ready" for seat in card.seats):
            held = sum(each.active_bytes + card.runner_overhead_bytes for each in self._heartbeats())
            self._room_bytes = free + max(0, held - _in_further_pools(card))

    def _warn_if_short(self, promised_bytes: int, usable_bytes: int) -> None:
        """Warn once when the memory promised to seats exceeds the usable memory plus the reserve."""
        if promised_bytes <= usable_bytes:
            self._is_short = False
        elif not self._is_short and promised_bytes * (1 - self._settings.memory_reserve) > usable_bytes:
            self._is_short = True
            log.warning(
                "other programs have taken memory that the loaded models need, so this machine may swap. "
                "Close programs, or unload a model"
            )
