"""How long this process has waited for cores that other programs had."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path


def waited_seconds() -> float:
    """Time that its living threads have spent in a run queue, all together. 0 where the system does not tell (not Linux)."""
    nanoseconds = 0
    for statistics in Path("/proc/self/task").glob("*/schedstat"):
        with suppress(OSError, IndexError, ValueError):  # the thread has just ended
            nanoseconds += int(statistics.read_bytes().split()[1])
    return nanoseconds / 1e9
