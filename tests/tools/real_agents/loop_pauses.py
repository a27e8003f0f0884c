"""Measures how long the event loop of a trio program is held up, from inside.

    with watching_loop(Path("pauses")):
        trio.run(main)

A task wants to run every 5 ms, and writes down when it could not: a task blocked the loop, or another thread kept Python's
interpreter lock. Another process can read the file meanwhile (`longest_pause`).
"""

from __future__ import annotations

import faulthandler
import gc
import time
from collections import defaultdict
from collections.abc import Generator
from contextlib import contextmanager
from dataclasses import dataclass
from io import TextIOWrapper
from pathlib import Path
from typing import Any
from unittest import mock

import trio

TICK_SECONDS = 0.005
"""Precision of the measurement. Each tick costs 0.1 ms."""
LEAST_SECONDS = 0.015
"""Shorter pauses are not written down."""
STACKS_SECONDS = 0.04
"""If stacks are wanted: the length of a pause after which those of all threads are written, while it lasts."""


@contextmanager
def watching_loop(log_file: Path, *, steps: bool = False, stacks: bool = False) -> Generator[None]:
    """Watch all loops that `trio.run` starts in this context.

    `steps` also writes to the file which tasks ran for how long, and `stacks` what each thread was doing.
    """
    run = trio.run
    garbage = _Garbage()

    def run_watched(main: Any, *arguments: Any, **options: Any) -> Any:
        async def watched() -> Any:
            trio.lowlevel.spawn_system_task(_watch, log, garbage, steps, stacks)
            return await main(*arguments)

        return run(watched, **options)

    gc.callbacks.append(garbage.note)
    try:
        with log_file.open("a", buffering=1, encoding="utf-8") as log, mock.patch.object(trio, "run", run_watched):
            yield
    finally:
        gc.callbacks.remove(garbage.note)


async def _watch(log: TextIOWrapper, garbage: _Garbage, steps: bool, stacks: bool) -> None:
    taken = _Steps()
    if steps:
        trio.lowlevel.add_instrument(taken)
    try:
        while True:
            if stacks:  # a thread in C writes them, which needs no interpreter lock
                faulthandler.dump_traceback_later(STACKS_SECONDS, file=log)
            taken.seconds.clear()
            began, computed, searched = time.monotonic(), time.process_time(), garbage.seconds
            await trio.sleep(TICK_SECONDS)
            ended = time.monotonic()
            if ended - began >= LEAST_SECONDS:
                computing, searching = time.process_time() - computed, garbage.seconds - searched
                log.write(f"pause {ended:.4f} {ended - began:.4f} {computing:.4f} {searching:.4f}\n")
                log.writelines(
                    f"  {1000 * sum(seconds):6.1f} ms in {len(seconds)} steps of {name}\n"
                    for name, seconds in taken.longest()
                )
    finally:
        faulthandler.cancel_dump_traceback_later()


class _Garbage:
    """How long Python has searched for garbage. Everything else stands still meanwhile."""

    def __init__(self) -> None:
        self.seconds = 0.0
        self._began = 0.0

    def note(self, phase: str, _about: dict[str, int]) -> None:
        if phase == "start":
            self._began = time.monotonic()
        else:
            self.seconds += time.monotonic() - self._began


class _Steps(trio.abc.Instrument):
    """How long the steps of each task took."""

    def __init__(self) -> None:
        self.seconds: defaultdict[str, list[float]] = defaultdict(list)
        self._began = 0.0

    def longest(self) -> list[tuple[str, list[float]]]:
        return sorted(self.seconds.items(), key=lambda item: -sum(item[1]))[:5]

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        del task
        self._began = time.monotonic()

    def after_task_step(self, task: trio.lowlevel.Task) -> None:
        self.seconds[task.name].append(time.monotonic() - self._began)


@dataclass(frozen=True, slots=True)
class Pauses:
    """The highest values of all pauses within some time."""

    seconds: float = 0.0
    computing_seconds: float = 0.0
    """CPU time of the program's threads during a pause. On a busy machine it tells more: other programs do not add to it."""
    collecting_seconds: float = 0.0
    """Part of a pause in which Python searched for garbage."""


def longest_pause(log_file: Path, since: float) -> Pauses:
    """`since` is a time of the machine's monotonic clock."""
    lines = (line.split() for line in log_file.read_text(encoding="utf-8").splitlines() if line.startswith("pause "))
    found = [tuple(map(float, figures)) for _, ended, *figures in lines if float(ended) > since]
    return Pauses(*map(max, zip(*found, strict=True))) if found else Pauses()
