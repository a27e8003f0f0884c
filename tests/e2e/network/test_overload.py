"""Real agents tell an overloaded laptop from a bad link, however busy this machine is."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import psutil
import pytest

from meshinfer.cli.doctor.checks import first_event
from meshinfer.cli.doctor.finding import Finding
from meshinfer.cli.doctor.mesh import findings
from meshinfer.system.priority import set_session_nice
from tests.e2e.command import meshinfer
from tests.e2e.mesh import wait_until
from tests.tools.real_agents.agent_group import AgentGroup, agent_group
from tests.tools.real_agents.wifi import Radio, WifiLaptops

pytestmark = [
    pytest.mark.slow,
    pytest.mark.root,
    pytest.mark.skipif(bool(WifiLaptops.why_not()), reason=WifiLaptops.why_not()),
    pytest.mark.timeout(900),
]

Room = AgentGroup[WifiLaptops]
HOGS = 24


def set_nice(pid: int, nice: int) -> None:
    for thread in psutil.Process(pid).threads():
        os.setpriority(os.PRIO_PROCESS, thread.id, nice)
    if os.getsid(pid) != os.getsid(0):
        set_session_nice(pid, nice)


@pytest.fixture(scope="module")
def room(model_store: Path) -> Iterator[Room]:
    """Two laptops that count as idle: with the highest priority, they get a core whenever they want one."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", str(Path(__file__).parents[1] / "without_probes"))
        with agent_group(WifiLaptops, model_store, 2) as group:
            for agent in group.agents.values():
                set_nice(agent.process.pid, -20)
            yield group


def problems(room: Room) -> list[Finding]:
    found = findings(first_event(room.agents["n0"].url, ""), "")
    return [each for each in found if each.about in {"load", "link", "losses"}]


def test_an_idle_laptop_on_a_lossy_link_is_not_overloaded(room: Room) -> None:
    wait_until(lambda: all(each.about != "load" for each in problems(room)), 300, "the load of the start has passed")
    before, seen = problems(room), list[Finding]()

    def is_link_blamed() -> bool:
        seen.extend(each for each in problems(room) if each not in before)
        return any(each.about == "link" or "the network was interrupted" in each.text for each in seen)

    room.machines.medium.radio = replace(Radio(), loss=0.35)
    try:
        wait_until(is_link_blamed, 300, "the link is blamed")
    finally:
        room.machines.medium.radio = Radio()
    assert [each.text for each in seen if each.about == "load"] == []


def test_a_laptop_under_heavy_load_on_a_clean_link_is_overloaded(room: Room) -> None:
    pid, core = room.agents["n1"].process.pid, max(os.sched_getaffinity(0))
    wait_until(lambda: all(each.about != "link" for each in problems(room)), 300, "the link is clean")
    # The agent and the hogs share one core at the lowest priority, so that nothing else on this machine suffers.
    spin = f"import os; os.nice(19); os.sched_setaffinity(0, {{{core}}})\nwhile True: pass"
    with ExitStack() as hogs:
        for thread in psutil.Process(pid).threads():
            os.sched_setaffinity(thread.id, {core})
        set_nice(pid, 19)
        hogs.callback(set_nice, pid, -20)
        for _ in range(HOGS):
            hog = hogs.enter_context(subprocess.Popen([sys.executable, "-S", "-c", spin]))
            hogs.callback(hog.kill)
        wait_until(lambda: any(each.about == "load" for each in problems(room)), 300, "a laptop is overloaded")
        found = problems(room)
    assert [each.text.partition(":")[0] for each in found if each.about != "losses"] == ["n1 is overloaded"]
    status = meshinfer("status", "--api", room.agents["n0"].url, home=room.machines.move_in("n0")).stdout
    assert "n1 is overloaded" in status
    assert "pings lost" not in status
