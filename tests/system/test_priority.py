"""Threads that always have work can ask for short time slices."""

from __future__ import annotations

import os
import platform
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from meshinfer.system.priority import take_short_slices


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
