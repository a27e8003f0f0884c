"""Measures how much memory the engine can allocate, by allocating it.

The available memory that the operating system reports is an estimate, and a process may have limits of its own. So the
engine allocates blocks and writes to them, in large steps, until it has the requested amount or an allocation fails.
Agents request this trial only on CPUs, because GPUs report their own limits.

The trial must do no harm. It stops before the machine runs out of memory, when the machine begins to swap, and after a
limited time, since writing 20 GB takes seconds. The caller must not request more than the control group allows, because
a group over its limit is killed instead of getting an error.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass

import mlx.core as mx
import psutil

from meshinfer.engine.repeat import Clock
from meshinfer.system.hardware.memory import swap_used_bytes
from meshinfer.wire.speed_probe import MemoryTrial, StoppedBy

STEPS = 64
"""Number of blocks that a memory trial allocates. The stop conditions are checked before each block.

With 20 GB free, a block is 300 MB. Writing it takes 0.1 s of page faults, or 0.5 s on a slow virtual machine.
"""
TRIAL_SECONDS = 1.0
LEFT_SHARE = 0.05
"""Share of the machine's memory that must stay available. With less, systems start to kill processes."""
SWAPPED_BYTES = 64 * 2**20
"""The memory trial stops once swap usage has grown by more than this since the trial began."""


@dataclass(frozen=True, slots=True)
class Pressure:
    """Memory of the machine as the operating system reports it, in bytes."""

    total: int
    available: int
    swapped: int

    @classmethod
    def now(cls) -> Pressure:
        memory = psutil.virtual_memory()
        return cls(memory.total, memory.available, swap_used_bytes())


def try_memory(
    asked_bytes: int,
    allocate: Callable[[int], object] | None = None,
    pressure: Callable[[], Pressure] = Pressure.now,
    now: Clock = time.monotonic,
) -> MemoryTrial:
    """Allocate up to `asked_bytes` like the engine, and free it again."""
    before = pressure()
    end = now() + TRIAL_SECONDS
    step = max(1, asked_bytes // STEPS)
    blocks: list[object] = []
    stopped_by: StoppedBy = ""
    got = 0
    while got < asked_bytes:
        size = min(step, asked_bytes - got)
        machine = pressure()
        if machine.available - size < LEFT_SHARE * machine.total or machine.swapped > before.swapped + SWAPPED_BYTES:
            stopped_by = "pressure"
            break
        if now() >= end:
            stopped_by = "time"
            break
        try:
            blocks.append((allocate or _block)(size))
        except MemoryError, RuntimeError:  # MLX raises RuntimeError
            stopped_by = "refused"
            break
        got += size
    blocks.clear()
    mx.clear_cache()
    return MemoryTrial(asked_bytes, got, stopped_by)


def _block(size_bytes: int) -> mx.array:
    """Allocate a block and write to it, because the system only provides memory for pages that are written to."""
    # Fill with ones, because an operating system may optimise pages of zeros away.
    block = mx.ones((size_bytes // 8,), mx.int64)
    mx.eval(block)
    return block
