"""Scheduling priority and time slices, so that background work yields the processor to inference at once.

A low priority starves on a busy machine, so it suits only work that nothing depends on.
"""

from __future__ import annotations

import ctypes
import os
import platform
import struct
import sys
import time
from contextlib import suppress
from pathlib import Path

if sys.platform == "win32":
    from meshinfer.system.windows import priority as windows

_SCHED_SETATTR = {"x86_64": 314, "aarch64": 274}
"""The number of the `sched_setattr` system call for each architecture. Python has no wrapper for it."""
_ATTRIBUTES = struct.Struct("=IIQiIQQQ")
"""`struct sched_attr`: size, policy, flags, nice, priority, runtime, deadline, period."""
_SLICE_NANOSECONDS = 100_000
"""The shortest scheduler time slice that Linux grants.

The default slice is 3 ms. A waking inference thread may have to wait for a background thread's slice to end, regardless
of priorities. During a file transfer, that would delay each token several times.
"""


def take_short_slices() -> bool:
    """Request short scheduler time slices for this thread and those that it starts.

    Linux before 6.12 accepts the request but ignores it.

    Returns:
        Whether the system has accepted it.
    """
    if sys.platform != "linux" or (number := _SCHED_SETATTR.get(platform.machine())) is None:
        return False
    nice = os.getpriority(os.PRIO_PROCESS, 0)
    attributes = _ATTRIBUTES.pack(_ATTRIBUTES.size, 0, 0, nice, 0, _SLICE_NANOSECONDS, 0, 0)
    return ctypes.CDLL(None).syscall(number, 0, attributes, 0) == 0


def set_session_nice(pid: int, nice: int) -> bool:
    """Set the nice value of a process's POSIX session (its Linux autogroup). Returns whether that worked.

    Linux gives each session the same share of the processor, whatever the priorities of its processes. Unlike the
    priority of a process, that of a session can be raised again. Without root, Linux accepts ten changes a second from
    all programs together. On Windows, this sets the priority class of the process.
    """
    if sys.platform == "win32":
        return windows.set_low_priority(pid, nice > 0)
    try:
        Path(f"/proc/{pid}/autogroup").write_text(str(nice), encoding="ascii")
    except OSError:
        return False
    return True


def has_low_priority() -> bool:
    """Whether `set_session_nice` has lowered the priority of this process."""
    if sys.platform == "win32":
        return windows.has_low_priority()
    try:
        return int(Path("/proc/self/autogroup").read_bytes().rpartition(b"nice")[2]) > 0
    except OSError, ValueError:
        return False


def lower_priority(nice: int) -> None:
    """Add `nice` to this process's nice value, if the system allows it. That cannot be undone."""
    if sys.platform == "win32":
        windows.set_low_priority(os.getpid(), nice > 0)
    else:
        with suppress(OSError):
            os.nice(nice)


def prefer_low_latency() -> None:
    """Request precise timers and disable power throttling for this process. Only Windows needs this.

    Windows timers normally tick every 15.6 ms, which also delays GIL switches between threads. Windows may also
    throttle a process that has no window, and confine it to efficiency cores.
    """
    if sys.platform == "win32":
        windows.prefer_low_latency()


def yield_processor() -> None:
    """Let other threads that are ready run first."""
    if sys.platform == "win32":
        time.sleep(0)
    else:
        os.sched_yield()
