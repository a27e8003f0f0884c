"""A split model stays where it is while other programs take almost all of the laptops' processor time."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

from meshinfer.base.units import MIB
from tests.tools.real_agents.agent_group import HTTP, MODEL, agent_group, instances
from tests.tools.real_agents.machines import OneMachine

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1200)]

LOAD_SECONDS = 300
HOGS_PER_CORE = 10


def _ask(url: str, number: int) -> None:
    messages = [{"role": "user", "content": f"Tell story number {number} about a laptop. " * (1 + number % 7)}]
    body = {"model": MODEL, "messages": messages, "max_tokens": 24}
    response = HTTP.post(f"{url}/v1/chat/completions", json=body, timeout=600)
    assert response.is_success, response.text


def test_overload_moves_no_layers_and_fails_no_request(model_store: Path) -> None:
    with agent_group(OneMachine, model_store, 3, 180 * MIB) as group, ExitStack() as hogs:
        agents = [*group.agents.values()]
        _ask(agents[0].url, 0)
        (before,) = instances(agents[0])
        assert len(before["seats"]) > 1
        for _ in range(HOGS_PER_CORE * (os.process_cpu_count() or 1)):
            # Linux shares the processor among sessions first, and each agent has one of its own.
            spin = [sys.executable, "-S", "-c", "while True: pass"]
            hogs.callback(hogs.enter_context(subprocess.Popen(spin, start_new_session=True)).kill)
        began, group.keeps_logs = time.time(), True

        def keep_asking(url: str) -> int:
            count = 0
            while time.time() < began + LOAD_SECONDS:
                _ask(url, count := count + 1)
            return count

        with ThreadPoolExecutor(len(agents)) as threads:
            counts = [*threads.map(keep_asking, (each.url for each in agents))]
        hogs.close()
        (after,) = instances(agents[0])
        story = "\n".join(f"{at:.0f} {line}" for at, line in group.story(began) if " DEBUG " not in line)
        assert all(counts)
        assert after["epoch"] <= before["epoch"] + 2, story
        group.keeps_logs = False
