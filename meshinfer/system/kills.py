"""What the system can tell about a process that has vanished: a kill for lack of memory, or a restart of the machine.

Many systems show the kernel's log only to administrators. Linux shows everybody how many processes it has killed.
"""

from __future__ import annotations

import os
import re
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from meshinfer.system.hardware.control_groups import MOUNTS, own_paths
from meshinfer.system.host import is_linux, is_macos
from meshinfer.system.processes import tool_output

KillCause = Literal["memory", "probably memory", "restart", "unknown"]

_MACHINE_COUNTER = Path("/proc/vmstat")
_SEARCHED_SECONDS = 600
"""How much of the system's log is searched after a process's last sign of life. A swapping process gives few."""


@dataclass(frozen=True, slots=True)
class KillCounts:
    """A running process, and how many processes Linux has killed for lack of memory so far."""

    pid: int
    on_machine: int = 0
    in_group: int = 0
    group_counter: str = ""
    """The file from which `in_group` was read. It belongs to the process's control group."""

    @classmethod
    def current(cls) -> KillCounts:
        """The counts for this process. Blocks."""
        counters = [
            MOUNTS / path.lstrip("/") / "memory.events"
            if controllers is None
            else MOUNTS / "memory" / path.lstrip("/") / "memory.oom_control"
            for controllers, path in own_paths()
            if controllers is None or "memory" in controllers
        ]
        on_machine = _kills_in(_MACHINE_COUNTER) or 0
        for counter in counters:
            if (in_group := _kills_in(counter)) is not None:
                return cls(os.getpid(), on_machine, in_group, str(counter))
        return cls(os.getpid(), on_machine)


def kill_cause(last: KillCounts, alive_at: float) -> KillCause:
    """Why a process has vanished, given its `last` counts at the Unix time `alive_at`. Blocks for up to 10 s."""
    import psutil  # noqa: PLC0415 - most commands start without it

    if _is_in_system_log(last, alive_at):
        return "memory"
    if psutil.boot_time() > alive_at:
        return "restart"
    if (_kills_in(_MACHINE_COUNTER) or 0) <= last.on_machine:
        return "unknown"
    if f"Killed process {last.pid} " in tool_output("dmesg"):
        return "memory"
    # The kernel's log may be unreadable, or show other process ids than a container's. So compare the cgroup's count of
    # OOM kills instead. That file is gone once the cgroup's last process has ended.
    in_group = _kills_in(Path(last.group_counter)) if last.group_counter else None
    return "unknown" if in_group == last.in_group else "probably memory"


def _is_in_system_log(last: KillCounts, alive_at: float) -> bool:
    """Whether the log that outlives a restart names the process: as a victim of the kernel, or of a daemon."""
    start, end = int(alive_at), int(alive_at) + _SEARCHED_SECONDS
    if is_macos():
        first, final = (time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(each)) for each in (start, end))
        kills = 'processID == 0 AND eventMessage CONTAINS "killing"'
        text = tool_output("/usr/bin/log", "show", "--start", first, "--end", final, "--predicate", kills)
        return bool(re.search(rf"(memorystatus|low swap): killing.*\b{last.pid}\b", text))
    if not is_linux():
        return False
    text = tool_output("journalctl", "--quiet", "--output=cat", f"--since=@{start}", f"--until=@{end}")
    unit = Path(last.group_counter).parent.name
    return f"Killed process {last.pid} " in text or bool(unit and f"{unit}: systemd-oomd killed" in text)


def _kills_in(counter: Path) -> int | None:
    with suppress(OSError):
        if found := re.search(r"^oom_kill (\d+)$", counter.read_text(encoding="utf-8"), re.MULTILINE):
            return int(found[1])
    return None
