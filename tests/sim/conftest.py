"""All tests here run in virtual time."""

from __future__ import annotations

from collections.abc import Iterator
from unittest import mock

import pytest
import trio

from meshinfer.testing.cluster import at_once


@pytest.fixture(scope="module", autouse=True)
def _without_threads() -> Iterator[None]:
    """Virtual time goes on while a thread runs: on a busy machine, saving an address book would take seconds."""
    with mock.patch.object(trio.to_thread, "run_sync", at_once):
        yield
