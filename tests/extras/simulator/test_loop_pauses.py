"""`tests.tools.real_agents.loop_pauses` finds what holds up an event loop, from inside and from another process."""

from __future__ import annotations

import re
import time
from pathlib import Path

import trio

from tests.tools.real_agents.loop_pauses import Pauses, longest_pause, watching_loop

BLOCKED_SECONDS = 0.08


async def _blocks() -> str:
    await trio.sleep(0.01)  # the watching task has begun
    time.sleep(BLOCKED_SECONDS)  # noqa: ASYNC251 - this is the fault
    await trio.sleep(0.01)
    return "done"


def test_a_blocked_loop_is_noted_with_what_it_did(tmp_path: Path):
    log = tmp_path / "pauses"
    since = time.monotonic()
    with watching_loop(log, steps=True, stacks=True):
        assert trio.run(_blocks) == "done"
    assert longest_pause(log, since).seconds >= BLOCKED_SECONDS
    assert longest_pause(log, time.monotonic()) == Pauses()
    assert "in _blocks" in log.read_text()
    assert re.search(r"ms in \d steps of .*watched", log.read_text())
