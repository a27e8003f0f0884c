"""Scheduling priority and time slices, so that background work yields the processor to inference at once."""

from __future__ import annotations

import ctypes
import os
import platform
import struct
import sys
from contextlib import suppress
from pathlib import Path

_SCHED_SETATTR = {"x86_64": 314, "aarch64": 274}
"""Number of the system call, which Python does not offer."""
_ATTRIBUTES = struct.Struct("=IIQiIQQQ")
"""`struct sched_attr`: size, policy, flags, nice, priority, runtime, deadline, period."""
_SLICE_NANOSECONDS = 100_000
"""The least that Linux grants. The usual slice has 3 ms, and a thread that wakes up may have to wait for its end, whatever the
priorities are. During a transfer, that would delay each token several times."""


def take_short_slices() -> bool:
    """Take short slices in this thread and those that it starts. Linux before 6.12 accepts that without an effect.

    Returns:
        Whether the system has accepted it.
    """
    number = _SCHED_SETATTR.get(platform.machine())
    if number is None or not sys.platform.startswith("linux"):
        return False
    nice = os.getpriority(os.PRIO_PROCESS, 0)
    attributes = _ATTRIBUTES.pack(_ATTRIBUTES.size, 0, 0, nice, 0, _SLICE_NANOSECONDS, 0, 0)
    return ctypes.CDLL(None).syscall(number, 0, attributes, 0) == 0


def set_session_nice(pid: int, nice: int) -> bool:
    """Set the priority of a process's session. Returns whether that worked.

    Linux gives each session the same share of the processor, whatever the priorities of its processes. Unlike the priority of a
    process, that of a session can be raised again. Without root, Linux accepts ten changes a second from all programs together.
    """
    try:
        Path(f"/proc/{pid}/autogroup").write_text(str(nice), encoding="ascii")
    except OSError:
        return False
    return True


def has_low_priority() -> bool:
    """Whether `set_session_nice` has lowered the priority of this process."""
    try:
        return int(Path("/proc/self/autogroup").read_bytes().rpartition(b"nice")[2]) > 0
    except (OSError, ValueError):
        return False


def lower_priority(nice: int) -> None:
    """Add `nice` to this process's nice value, if the system allows it. That cannot be undone."""
    with suppress(OSError):
        os.nice(nice)


def yield_processor() -> None:
    """Let other threads that are ready run first."""
    os.sched_yield()
