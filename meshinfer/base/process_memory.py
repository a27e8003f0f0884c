"""The memory of a process, as the kernel counts it.

On macOS that is the physical footprint, which Activity Monitor shows. The resident set there can lack Metal's buffers, and
lacks compressed pages.
"""

from __future__ import annotations

import ctypes
import os
import resource
import sys
from pathlib import Path

import psutil

_STATUS = Path("/proc/self/status")
_RUSAGE_INFO_V4, _RUSAGE_WORDS = 4, 37
_FOOTPRINT, _PEAK_FOOTPRINT = 9, 30
"""Positions among the 64-bit words of `rusage_info_v4` (sys/resource.h)."""


def resident_bytes() -> int:
    """Memory that this process holds now."""
    return footprint_bytes(os.getpid()) or psutil.Process().memory_info().rss


def peak_resident_bytes() -> int:
    """The maximum of `resident_bytes` since the process started.

    Linux reports it as VmHWM. Its `ru_maxrss` is no substitute: a child inherits the parent's value across exec.
    """
    if footprint := _usage(os.getpid(), _PEAK_FOOTPRINT):
        return footprint
    try:
        for line in _STATUS.read_text().splitlines():
            if line.startswith("VmHWM:"):
                return int(line.split()[1]) * 1024
    except OSError:  # no /proc: macOS
        pass
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    return peak if sys.platform == "darwin" else peak * 1024


def footprint_bytes(pid: int) -> int:
    """The physical footprint of a process on macOS; 0 on other systems, or if the process has ended."""
    return _usage(pid, _FOOTPRINT)


def _usage(pid: int, word: int) -> int:
    if sys.platform != "darwin":
        return 0
    words = (ctypes.c_uint64 * _RUSAGE_WORDS)()
    try:
        failed = ctypes.CDLL(None).proc_pid_rusage(pid, _RUSAGE_INFO_V4, words)
    except (OSError, AttributeError):
        return 0
    return 0 if failed else words[word]
