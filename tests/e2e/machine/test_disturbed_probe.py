"""A real agent that starts beside busy programs does not trust its speed probe."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import psutil
import pytest

from meshinfer.machine.speed_book import DISTURBED_AGAIN_SECONDS, USUAL_KIND, SpeedBook
from meshinfer.system.agent_process import ending, start
from meshinfer.wire.speed_probe import LayerShape
from tests.e2e.mesh import wait_until

SPIN = "import time\nend = time.monotonic() + 300\nwhile time.monotonic() < end: pass"
"""It ends by itself if the test is killed."""


@pytest.mark.slow
def test_a_probe_beside_busy_programs_is_disturbed_and_stays_due(tmp_path: Path) -> None:
    with_probes = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    speeds = tmp_path / "speed.json"
    with ExitStack() as stack:
        agent = start(tmp_path, "--no-discovery", "--memory", "1GiB", environment=with_probes, ends_with_us=True)
        stack.enter_context(ending(agent.process))
        for _ in range((psutil.cpu_count() or 1) // 4 + 1):
            stack.callback(stack.enter_context(subprocess.Popen([sys.executable, "-c", SPIN])).kill)
        wait_until(speeds.exists, 240, "MLX is measured")
        stored = speeds.read_bytes()
        assert "other programs disturbed the speed probe" in agent.log()

    book = SpeedBook.from_bytes(stored, json.loads(stored)["machines"][0]["fingerprint"])
    wanted = {USUAL_KIND: LayerShape()}
    assert not book.due(wanted, 0, load=1.0)
    assert book.due(wanted, DISTURBED_AGAIN_SECONDS[0], load=0.0) == wanted
