"""Memory of the machine and of a process, as the kernel counts it, and settings of the allocator.

In a container or a systemd unit with a limit, `/proc/meminfo` shows the whole machine; the real limit comes from the
process's control group and its ancestors. A group over its limit kills processes instead of refusing memory, or
throttles them until they stall (systemd's MemoryHigh), so the limit must be known before anything is allocated.

On macOS, the whole file cache counts as available. A process's memory there is its physical footprint, as Activity
Monitor shows it. The resident set size is unsuitable, because it omits compressed pages and can omit Metal's buffers.

Windows does not overcommit: an allocation fails at the commit limit, which is RAM plus page files, even while RAM is
free.
"""

from __future__ import annotations

import ctypes
import mmap
import os
import sys
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from pathlib import Path

import psutil

from meshinfer.base.units import MIB
from meshinfer.system.hardware.control_groups import MOUNTS, OWN_GROUPS, levels, own_paths

_UNLIMITED = 2**60
"""A memory limit of this size or more means "no limit", which cgroup v1 reports as a number near 2**63."""
_HOST_VM_INFO64, _HOST_VM_INFO64_COUNT = 4, 38
_FREE, _PURGEABLE, _SPECULATIVE, _FILE_BACKED = 0, 22, 23, 34
"""Positions of page counts among the 32-bit words of `vm_statistics64` (mach/vm_statistics.h)."""
_STATUS = Path("/proc/self/status")
_RUSAGE_INFO_V4, _RUSAGE_WORDS = 4, 37
_FOOTPRINT, _PEAK_FOOTPRINT = 9, 30
"""Indices of the current and peak footprint among the 64-bit words of `rusage_info_v4` (sys/resource.h)."""
_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD = -1, -3
_MAPS = Path("/proc/self/maps")
_MADV_HUGEPAGE = 14


def available_bytes() -> int:
    """Memory that can be allocated without swapping or being killed, as far as the system knows."""
    headroom = commit_headroom_bytes() if sys.platform == "win32" else group_headroom_bytes()
    available = psutil.virtual_memory().available
    if sys.platform == "darwin":
        available = max(available, reclaimable_on_macos(_mach_statistics(), mmap.PAGESIZE))
    return available if headroom is None else min(available, headroom)


def commit_headroom_bytes() -> int | None:
    """The bytes left below Windows' commit limit, which also counts untouched pages. None on other systems."""
    if sys.platform != "win32":
        return None
    import win32api  # noqa: PLC0415 - only on Windows

    return win32api.GlobalMemoryStatusEx()["AvailPageFile"]


def is_commit_limited() -> bool:
    """Whether the commit limit makes more than half of the free RAM unusable."""
    headroom = commit_headroom_bytes()
    return headroom is not None and 2 * headroom < psutil.virtual_memory().available


def swap_used_bytes() -> int:
    """The swap space in use, or 0 if unknown: Windows reports it by a performance counter, which may be disabled."""
    try:
        return psutil.swap_memory().used
    except OSError, RuntimeError:
        return 0


def reclaimable_on_macos(statistics: Sequence[int], page_bytes: int) -> int:
    """Return the sum of free, purgeable and file-backed memory on macOS.

    psutil reports less, because it counts the active half of the file cache as used.
    """
    # Speculative pages are in both the free and the file-backed count, so subtract them once.
    free = statistics[_FREE] - statistics[_SPECULATIVE]
    return (free + statistics[_PURGEABLE] + statistics[_FILE_BACKED]) * page_bytes


def _mach_statistics() -> list[int]:
    """The words of `vm_statistics64`; zeros if the call fails."""
    words, count = (ctypes.c_uint32 * _HOST_VM_INFO64_COUNT)(), ctypes.c_uint32(_HOST_VM_INFO64_COUNT)
    with suppress(OSError, AttributeError):
        system, host = _mach_host()
        system.host_statistics64(host, _HOST_VM_INFO64, words, ctypes.byref(count))
    return list(words)


def wired_limit_bytes() -> int:
    """Return a Mac's GPU memory limit if it was set with `sysctl iogpu.wired_limit_mb`, otherwise 0."""
    return sysctl_number("iogpu.wired_limit_mb") * MIB


def sysctl_number(name: str) -> int:
    """The integer value of a macOS sysctl; 0 if there is none of that name, and on other systems."""
    # A 32-bit sysctl works too, because it fills the low half of this zeroed buffer.
    value, size = (ctypes.c_int64 * 1)(), ctypes.c_size_t(8)
    if sys.platform == "darwin":
        with suppress(OSError, AttributeError):
            system = ctypes.CDLL(None)
            system.sysctlbyname(name.encode(), value, ctypes.byref(size), None, ctypes.c_size_t(0))
    return max(0, value[0])


@cache
def _mach_host() -> tuple[ctypes.CDLL, int]:
    system = ctypes.CDLL(None)
    return system, system.mach_host_self()


def total_bytes() -> int:
    """The machine's memory, or the limit of the control groups if that is smaller."""
    total = psutil.virtual_memory().total
    return min([total, *(group.allowed for group in _limited_groups())])


def group_headroom_bytes(own_groups: Path = OWN_GROUPS, mounts: Path = MOUNTS) -> int | None:
    """The memory left below the tightest limit of this process's control groups; None if none has a limit."""
    return min((max(0, group.allowed - group.used) for group in _limited_groups(own_groups, mounts)), default=None)


@dataclass(frozen=True, slots=True)
class _ControlGroup:
    allowed: int
    used: int


def _limited_groups(own_groups: Path = OWN_GROUPS, mounts: Path = MOUNTS) -> list[_ControlGroup]:
    found: list[_ControlGroup] = []
    for controllers, path in own_paths(own_groups):
        if controllers is None:
            names = (("memory.max", "memory.high"), "memory.current", ("inactive_file", "active_file", "file_mapped"))
            found += [group for level in levels(mounts, path) if (group := _read(level, *names))]
        elif "memory" in controllers:
            pages = ("total_inactive_file", "total_active_file", "total_mapped_file")
            names = (("memory.limit_in_bytes",), "memory.usage_in_bytes", pages)
            found += [group for level in levels(mounts / "memory", path) if (group := _read(level, *names))]
    return found


def _read(group: Path, limits: tuple[str, ...], usage: str, pages: tuple[str, str, str]) -> _ControlGroup | None:
    allowed = min((limit for name in limits if (limit := _number(group / name)) is not None), default=_UNLIMITED)
    if allowed >= _UNLIMITED:
        return None
    try:
        used = int((group / usage).read_text(encoding="utf-8"))
        stat = dict(line.split() for line in (group / "memory.stat").read_text(encoding="utf-8").splitlines())
        # Count the page cache as free, because the kernel reclaims it before it refuses memory or kills. That includes
        # active pages (files read twice, such as a model's), but not mapped pages, which are running code.
        inactive, active, mapped = (int(stat.get(name, 0)) for name in pages)
        return _ControlGroup(allowed, used - inactive - max(0, active - mapped))
    except OSError, ValueError:
        return None  # this container does not see the group


def _number(path: Path) -> int | None:
    try:
        return int(path.read_text(encoding="utf-8"))
    except OSError, ValueError:
        return None  # "max", or there is no such file


def resident_bytes() -> int:
    """Memory that this process holds now."""
    return footprint_bytes(os.getpid()) or psutil.Process().memory_info().rss


def peak_resident_bytes() -> int:
    """The maximum of `resident_bytes` since the process started.

    Linux reports it as VmHWM. Its `ru_maxrss` is no substitute: a child inherits the parent's value across exec.
    """
    if sys.platform == "win32":
        return psutil.Process().memory_info().peak_wset
    if footprint := _usage(os.getpid(), _PEAK_FOOTPRINT):
        return footprint
    try:
        for line in _STATUS.read_text(encoding="utf-8").splitlines():
            if line.startswith("VmHWM:"):
                return int(line.split()[1]) * 1024
    except OSError:  # no /proc: macOS
        pass
    import resource  # noqa: PLC0415 - not on Windows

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
    except OSError, AttributeError:
        return 0
    return 0 if failed else words[word]


def map_large_blocks(least_bytes: int = 512 * 1024, kept_bytes: int = 8 * 1024**2) -> None:
    """Make glibc use mmap for large allocations, so that they grow without copying and are released when freed.

    By default, glibc raises its mmap threshold until allocations of up to 32 MiB come from its heaps. A runner with
    four sessions then wastes 20 to 50 MiB on fragmentation, and an agent copies a growing request body in its event
    loop. `kept_bytes` is the trim threshold: the free memory that may remain at the end of a heap.
    """
    if sys.platform == "win32":  # the Windows heap already maps large blocks separately
        return
    with suppress(AttributeError):  # a libc other than glibc may lack `mallopt`
        ctypes.CDLL(None).mallopt(_M_MMAP_THRESHOLD, least_bytes)
        ctypes.CDLL(None).mallopt(_M_TRIM_THRESHOLD, kept_bytes)


def release_freed_memory() -> None:
    """Return the free pages of glibc's heaps to the system.

    Each thread's heap otherwise retains the memory of its largest job.
    """
    if sys.platform == "linux":
        with suppress(AttributeError):  # a libc other than glibc may lack `malloc_trim`
            ctypes.CDLL(None).malloc_trim(0)


def anonymous_mappings() -> set[tuple[int, int]]:
    """Start and end of this process's writable mappings that have no file. Empty except on Linux."""
    try:
        lines = [line.split() for line in _MAPS.read_text(encoding="utf-8").splitlines()]
    except OSError:
        return set()
    spans = (fields[0].split("-") for fields in lines if len(fields) == 5 and fields[1] == "rw-p")
    return {(int(start, 16), int(end, 16)) for start, end in spans}


def advise_huge_pages(mappings: Iterable[tuple[int, int]], least_bytes: int = 16 * MIB) -> None:
    """Request transparent huge pages for the `mappings` of at least `least_bytes`.

    Only unwritten pages are affected.
    """
    for start, end in mappings:
        if end - start >= least_bytes:
            ctypes.CDLL(None).madvise(ctypes.c_void_p(start), ctypes.c_size_t(end - start), _MADV_HUGEPAGE)
