"""The processor: its description, the cores that this process may use, and the time it has waited for them."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

import psutil

from meshinfer.system.control_groups import MOUNTS, OWN_GROUPS, levels, own_paths


def usable_cores() -> int:
    """Whole cores, at least one. A container or a systemd unit may have only a share of the machine's."""
    cores = psutil.cpu_count() or 1
    if allowed := allowed_cores():
        cores = min(cores, len(allowed))
    share = group_share()
    return cores if share is None else max(1, min(cores, int(share)))


def thread_count() -> int:
    """MESHINFER_THREADS, or as many as there are physical cores that this process may use.

    OPENBLAS_NUM_THREADS has the same effect; it is the name of the first release.
    """
    for name in ("MESHINFER_THREADS", "OPENBLAS_NUM_THREADS"):
        value = os.environ.get(name, "")
        if value.isascii() and value.isdigit() and 0 < int(value) <= 1024:
            return int(value)
    usable = usable_cores()
    return min(psutil.cpu_count(logical=False) or usable, usable)


def group_share(own_groups: Path = OWN_GROUPS, mounts: Path = MOUNTS) -> float | None:
    """The smallest share that this process's control groups allow, in cores; None if none has a limit."""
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
    """`text` is quota and period; the quota is `max` or -1 if there is no limit."""
    try:
        quota, period = map(int, text.split())
    except ValueError:
        return None
    return quota / period if quota > 0 and period > 0 else None


def _text(path: Path) -> str:
    try:
        return path.read_text().strip()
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
    return os.sched_getaffinity(0) if hasattr(os, "sched_getaffinity") else None


def cpu_info() -> str:
    """The text of Linux's `/proc/cpuinfo`; empty on other systems."""
    try:
        return Path("/proc/cpuinfo").read_text(encoding="utf-8", errors="replace")
    except OSError:
        return ""


def processor_flags(cpuinfo: str) -> set[str]:
    """The flags that all cores have, from the text of /proc/cpuinfo. Arm calls them features."""
    lines = (line for line in cpuinfo.splitlines() if line.startswith(("flags", "Features")))
    cores = [set(line.partition(":")[2].split()) for line in lines]
    return cores[0].intersection(*cores) if cores else set()


def cpu_flags() -> frozenset[str]:
    """This processor's instruction sets, by Linux's names; empty on other systems."""
    return frozenset(processor_flags(cpu_info()))
