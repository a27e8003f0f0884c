"""Short time slices, and the priority of background work."""

from __future__ import annotations

import os
import platform
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from meshinfer.system.priority import set_session_nice, take_short_slices
from meshinfer.system.processes import PIPE, start_child


@pytest.mark.skipif(
    not sys.platform.startswith("linux") or platform.machine() not in {"x86_64", "aarch64"},
    reason="only Linux has them",
)
def test_linux_accepts_short_slices_without_another_priority() -> None:
    def ask() -> tuple[int, bool, int]:
        return os.getpriority(os.PRIO_PROCESS, 0), take_short_slices(), os.getpriority(os.PRIO_PROCESS, 0)

    with ThreadPoolExecutor(1) as one:  # the slices are those of one thread
        before, is_accepted, after = one.submit(ask).result()
    assert is_accepted
    assert before == after


@pytest.mark.windows
def test_a_worker_on_windows_gives_way_and_gets_its_priority_back() -> None:
    code = """
import sys
from meshinfer.system import priority
priority.prefer_low_latency()
for _ in sys.stdin:
    priority.yield_processor()
    print(priority.has_low_priority(), flush=True)
"""
    process, _ = start_child([sys.executable, "-c", code], stdin=PIPE, stdout=PIPE, text=True)
    assert process.stdin is not None
    assert process.stdout is not None
    with process:
        for nice in (0, 19, 0):
            assert set_session_nice(process.pid, nice)
            print(file=process.stdin, flush=True)
            assert process.stdout.readline() == f"{nice > 0}\n"
