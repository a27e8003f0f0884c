"""The processor: its description, the cores that this process may use, and the time it has waited for them."""

from __future__ import annotations

import io
import os
import re
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

import psutil

from meshinfer.system.files import entries_of
from meshinfer.system.hardware.control_groups import MOUNTS, OWN_GROUPS, levels, own_paths
from meshinfer.system.hardware.memory import sysctl_number

if sys.platform == "win32":
    from meshinfer.system.windows import cpu as windows

LEAST_PERFORMANCE_CORES = 4
"""With fewer performance cores than this, the efficiency cores compute too.

The threshold is meant for thin laptops, which have two performance cores and eight efficiency cores.
"""
PREFILL_VARIABLE = "MESHINFER_ENGINE_PREFILL"
"""An agent passes its setting `prefill_activations` to its runners and probes in this variable."""
AVX512_FLAGS = frozenset({"avx512f", "avx512bw", "avx512cd", "avx512dq", "avx512vl"})
"""The CPU flags that x86-64-v4 adds to x86-64-v3."""
AVX512_VNNI_FLAGS = AVX512_FLAGS | {"avx512_vnni"}
_SLOW_CAPACITY = 0.7
"""A core counts as an efficiency core if its `cpu_capacity` is below this fraction of the fastest core's."""
_DEVICES = Path("/sys/devices")


def usable_cores() -> int:
    """The number of whole cores that this process may use, at least one.

    A container or a systemd unit may have only a share of the machine's cores.
    """
    cores = psutil.cpu_count() or 1
    if allowed := allowed_cores():
        cores = min(cores, len(allowed))
    share = group_share()
    return cores if share is None else max(1, min(cores, int(share)))


def chosen_threads() -> int:
    """The thread count from MESHINFER_THREADS; 0 if it is not set."""
    value = os.environ.get("MESHINFER_THREADS", "")
    return int(value) if value.isascii() and value.isdigit() and int(value) <= 1024 else 0


def thread_count() -> int:
    """The number of compute threads: the user's choice, or one for each compute core that this process may use."""
    if chosen := chosen_threads():
        return chosen
    usable = usable_cores()
    cores = compute_cores(efficiency_classes()) or psutil.cpu_count(logical=False)
    return min(cores or usable, usable)


def possible_thread_counts() -> list[int]:
    """The thread counts worth trying: the default, half of it, all physical cores, and all logical cores."""
    usual, usable = thread_count(), usable_cores()
    others = () if chosen_threads() else (usual // 2, psutil.cpu_count(logical=False) or 0, usable)
    return list(dict.fromkeys((usual, *(min(each, usable) for each in others if each))))


def prefill_bits() -> int:
    """The bit width to which the CPU kernels quantise prefill activations. 0 means 8, but 16 in some decode steps."""
    return {"int8": 8, "auto": 0}.get(os.environ.get(PREFILL_VARIABLE, ""), 16)


def efficiency_classes() -> Sequence[int]:
    """Return a performance class for each physical core, higher for faster cores. Empty if the system reports none."""
    if sys.platform == "win32":
        return windows.efficiency_classes()
    if sys.platform == "darwin":
        fast = sysctl_number("hw.perflevel0.physicalcpu")
        return [1] * fast + [0] * (sysctl_number("hw.physicalcpu") - fast)
    # On Linux, Intel's efficiency cores are listed under separate performance counter devices. Arm's are recognised by
    # their lower `cpu_capacity`.
    slow = {number for kind in ("cpu_atom", "cpu_lowpower") for number in _numbers(_DEVICES / kind / "cpus")}
    capacities = {
        siblings[0]: sum(_numbers(path / "cpu_capacity"))
        for path in _DEVICES.glob("system/cpu/cpu[0-9]*")
        if (siblings := _numbers(path / "topology" / "thread_siblings_list"))
    }
    least = _SLOW_CAPACITY * max(capacities.values(), default=0)
    return [int(number not in slow and capacity >= least) for number, capacity in capacities.items()]


def beyond_caches(least_bytes: int) -> int:
    """Return a buffer size of twice the largest CPU cache, clamped to 1 to 4 times `least_bytes`."""
    if sys.platform == "win32":
        sizes = windows.cache_sizes()
    else:
        sizes = [kib * 1024 for path in _DEVICES.glob("system/cpu/cpu0/cache/index*/size") for kib in _numbers(path)]
    return min(max(least_bytes, 2 * max(sizes, default=0)), 4 * least_bytes)


def _numbers(path: Path) -> list[int]:
    """The numbers in a sysfs list such as `0-3,8`."""
    ranges = re.findall(r"(\d+)(?:-(\d+))?", _text(path))
    return [number for first, last in ranges for number in range(int(first), int(last or first) + 1)]


def compute_cores(efficiency_classes: Sequence[int]) -> int:
    """The number of cores to compute on: only the performance cores if there are enough, otherwise all.

    Efficiency cores are avoided because all threads wait for the slowest one after each operation.
    """
    slowest = min(efficiency_classes, default=0)
    faster = sum(each > slowest for each in efficiency_classes)
    return faster if faster >= LEAST_PERFORMANCE_CORES else len(efficiency_classes)


def cpu_timer() -> Callable[[], float]:
    """The clock for short computations: CPU time, but wall time on Windows, where CPU time has steps of 15.6 ms."""
    return time.perf_counter if sys.platform == "win32" else time.process_time


def group_share(own_groups: Path = OWN_GROUPS, mounts: Path = MOUNTS) -> float | None:
    """Return the tightest CPU quota of this process's control groups, in cores, or None if there is no limit."""
    shares: list[float] = []
    for controllers, path in own_paths(own_groups):
        if controllers is None:
            texts = (_text(level / "cpu.max") for level in levels(mounts, path))
        elif "cpu" in controllers:
            pairs = ("cpu.cfs_quota_us", "cpu.cfs_period_us")
            texts = (" ".join(_text(level / name) for name in pairs) for level in levels(mounts / "cpu", path))
        else:
            continue
        shares += [share for text in texts if (share := _share(text)) is not None]
    return min(shares, default=None)


def _share(text: str) -> float | None:
    """Convert a cgroup's "quota period" text to cores; None if there is no limit (a quota of `max` or -1)."""
    try:
        quota, period = map(int, text.split())
    except ValueError:
        return None
    return quota / period if quota > 0 and period > 0 else None


def _text(path: Path) -> str:
    try:
        return path.read_text(encoding="utf-8").strip()
    except OSError:
        return ""


def waited_seconds() -> float:
    """Total time that this process's live threads have spent in a run queue. 0 on systems other than Linux."""
    nanoseconds = 0
    for statistics in Path("/proc/self/task").glob("*/schedstat"):
        with suppress(OSError, IndexError, ValueError):  # the thread has just ended
            nanoseconds += int(statistics.read_bytes().split()[1])
    return nanoseconds / 1e9


def allowed_cores() -> set[int] | None:
    """The numbers of the cores on which this process may run; None on systems without CPU affinity."""
    if sys.platform == "win32":  # with more than 64 cores, the mask describes only one group of them
        return set(psutil.Process().cpu_affinity()) if (psutil.cpu_count() or 1) <= 64 else None
    return os.sched_getaffinity(0) if hasattr(os, "sched_getaffinity") else None


def cpu_info() -> str:
    """The text of Linux's `/proc/cpuinfo`; empty on other systems."""
    try:
        return Path("/proc/cpuinfo").read_text(encoding="utf-8", errors="replace")
    except OSError:
        return ""


def processor_name() -> str:
    """Identifies the processor's model; empty on macOS.

    On Linux it is a whole line of `/proc/cpuinfo`. Stored speed measurements depend on that exact text.
    """
    if sys.platform == "win32":
        return windows.processor_name()
    return next((line for line in cpu_info().splitlines(True) if line.startswith(("model name", "CPU part"))), "")


def processor_flags(cpuinfo: str) -> set[str]:
    """The flags that all cores have, from the text of /proc/cpuinfo. Arm calls them features."""
    lines = (line for line in cpuinfo.splitlines() if line.startswith(("flags", "Features")))
    cores = [set(line.partition(":")[2].split()) for line in lines]
    return cores[0].intersection(*cores) if cores else set()


def cpu_flags() -> frozenset[str]:
    """This processor's instruction sets, by Linux's names; empty on macOS."""
    if sys.platform == "win32":
        return windows.cpu_flags()
    return frozenset(processor_flags(cpu_info()))


def descendants() -> list[psutil.Process]:
    """All descendants of this process. On Linux, this avoids psutil's scan of every process on the machine."""
    if sys.platform != "linux" or not Path("/proc/thread-self/children").exists():
        return psutil.Process().children(recursive=True)
    found: list[psutil.Process] = []
    parents = [os.getpid()]
    while parents:
        for thread in entries_of(f"/proc/{parents.pop()}/task"):
            pids: list[bytes] = []
            with suppress(OSError), io.FileIO(f"{thread}/children") as file:  # the thread may have ended
                pids = file.read().split()
            for pid in map(int, pids):
                with suppress(psutil.Error):
                    found.append(psutil.Process(pid))
                    parents.append(pid)
    return found
