"""Notices that an agent has ended without a chance to log that, and finds out when and why.

An agent keeps `agent.run` in its home, and deletes it when it ends in order. So a file without an agent is the trace
of an abrupt end. Its time of modification is the agent's last sign of life. Its lines are only appended:

    {"pid": …}          the system's `KillCounts`, at the start and whenever they have changed
    stopping            the agent was asked to end, so a kill is somebody's impatience
    Fatal Python error  what `faulthandler` writes at a fault, such as a segmentation fault
"""

from __future__ import annotations

import faulthandler
import logging
import os
import re
from collections.abc import Generator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import BinaryIO

import msgspec

from meshinfer.base.errors import MeshinferError
from meshinfer.system.files import read_file, remove, sync, write_atomically
from meshinfer.system.kills import KillCause, KillCounts, kill_cause
from meshinfer.transport.home_lock import agent_runs

NAME = "agent.run"
SIGN_OF_LIFE_SECONDS = 30.0
"""How exactly the time of a kill is known. A lower value wakes an idle laptop's disk more often."""

_STOPPING = "stopping"
# Windows also reports exceptions that a library goes on to handle, as `code 0x…`.
_FAULT = re.compile(r"^(?:Fatal Python error|Windows fatal exception): (?!code 0x)(.+)$", re.MULTILINE)
_FRAME = re.compile(r'^  File "(?:.*[\\/])?(.+)", line (\d+) in (.+)$', re.MULTILINE)
_MOST_FRAMES = 12
_CAUSES: dict[KillCause, str] = {
    "memory": "the system killed it for lack of memory",
    "probably memory": "it was killed, probably for lack of memory, because the system has killed a process for that",
    "restart": "the machine has restarted since, so it probably lost power or crashed",
    "unknown": "it was killed, and the system gives no reason",
}


@dataclass(frozen=True, slots=True)
class AbruptEnd:
    """The log message about an agent's end, which that agent could not write."""

    time: float
    level: int
    text: str


def abrupt_end(home: Path, *, holds_lock: bool = False) -> AbruptEnd | None:
    """How the home's last agent ended, unless it ended in order or still runs. Blocks."""
    path = home / NAME
    with suppress(OSError, MeshinferError):
        alive_at, content = path.stat().st_mtime, read_file(path)
        # An agent may end or start during the look at its lock.
        if holds_lock or (not agent_runs(home) and read_file(path) == content):
            return _explained(content.decode(errors="replace").replace("\r", ""), alive_at)
    return None


@lru_cache(maxsize=1)  # `logs --follow` asks every second, and the system's tools are slow
def _explained(content: str, alive_at: float) -> AbruptEnd:
    lines, frames = content.splitlines(), list[str]()
    if faults := list(_FAULT.finditer(content)):
        cause = f"it crashed ({faults[-1][1]})"
        stack = _FRAME.findall(content, faults[-1].end())[:_MOST_FRAMES]
        frames = [f"{file}:{line} {function}" for file, line, function in reversed(stack)]
    elif _STOPPING in lines:
        return AbruptEnd(alive_at, logging.INFO, "meshinfer ends, without waiting until it has left the mesh.")
    else:
        counts = KillCounts(0)
        for line in lines:
            with suppress(msgspec.MsgspecError):  # a power failure can cut a line
                counts = msgspec.json.decode(line, type=KillCounts)
        cause = _CAUSES[kill_cause(counts, alive_at) if counts.pid else "unknown"]
    text = "\n  ".join((f"meshinfer ended abruptly at about this time: {cause}.", *frames))
    return AbruptEnd(alive_at, logging.ERROR, text)


class RunTrace:
    """The running agent's side of `agent.run`. Without a file, as on a full disk, it records nothing."""

    def __init__(self, file: BinaryIO | None, counts: KillCounts) -> None:
        self._file, self._counts = file, counts

    def note_alive(self) -> None:
        """Blocks."""
        if (counts := KillCounts.current()) != self._counts:
            self._counts = counts
            self._append(msgspec.json.encode(counts))
        elif self._file:
            with suppress(OSError):
                os.utime(self._file.name)

    def note_stopping(self) -> None:
        self._append(_STOPPING.encode())

    def _append(self, line: bytes) -> None:
        if self._file:
            with suppress(OSError):
                self._file.write(line + b"\n")


@contextmanager
def tracing_run(home: Path) -> Generator[RunTrace]:
    """Keep `agent.run` in the home, in place of the last agent's. The caller holds the lock on the home."""
    path, counts, file = home / NAME, KillCounts.current(), None
    with ExitStack() as stack:
        stack.callback(delete_trace, home)
        delete_trace(home)  # its end is logged now, even if the disk has no room for a new file
        with suppress(OSError):
            write_atomically(path, msgspec.json.encode(counts) + b"\n")
            file = stack.enter_context(path.open("ab", buffering=0))
            faulthandler.enable(file, all_threads=False)
            stack.callback(faulthandler.disable)
        yield RunTrace(file, counts)


def delete_trace(home: Path) -> None:
    with suppress(OSError):
        remove(home / NAME)
        sync(home)  # or the file would come back after a power failure
