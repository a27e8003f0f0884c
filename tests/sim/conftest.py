"""All tests here run in virtual time."""

from __future__ import annotations

import time
from collections.abc import Iterator
from unittest import mock

import pytest
import trio

from meshinfer.extras.simulator.clocks import EPOCH_SECONDS, shared_time
from meshinfer.extras.simulator.cluster import at_once


@pytest.fixture(scope="module", autouse=True)
def _without_threads() -> Iterator[None]:
    """Virtual time goes on while a thread runs: on a busy machine, saving an address book would take seconds."""
    with mock.patch.object(trio.to_thread, "run_sync", at_once):
        yield


@pytest.fixture(scope="module", autouse=True)
def _virtual_wall_clock() -> Iterator[None]:
    """With the real wall clock, the ages of requests and the order of decisions would depend on this machine's load."""
    real_time = time.time

    def wall_time() -> float:
        return EPOCH_SECONDS + shared_time() if trio.lowlevel.in_trio_run() else real_time()

    with mock.patch.multiple(time, time=wall_time, time_ns=lambda: int(wall_time() * 1e9)):
        yield
