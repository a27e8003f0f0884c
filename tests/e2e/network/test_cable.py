"""Two real agents on an emulated Wi-Fi serve a model that needs both, and a cable comes and goes."""

from __future__ import annotations

import ctypes
import os
import socket
import stat
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path

import psutil
import pytest

from meshinfer.base.units import MIB
from meshinfer.extras.simulator.guarantees import ObservedAnswer
from tests.tools.real_agents.agent_group import MODEL, AgentGroup, agent_group, get, instances, wait_for
from tests.tools.real_agents.stream_client import Question, ask
from tests.tools.real_agents.wifi import Radio, WifiLaptops

pytestmark = [
    pytest.mark.ci,
    pytest.mark.root,
    pytest.mark.skipif(bool(WifiLaptops.why_not()), reason=WifiLaptops.why_not()),
    pytest.mark.timeout(400),
]

Room = AgentGroup[WifiLaptops]
STORY = Question("Tell a long story.", 60, temperature=1.0, seed=1).body(MODEL) | {"logit_bias": {"0": -100, "2": -100}}


def _runners(room: Room) -> dict[int, int]:
    states = (get(agent, "/state") for agent in room.agents.values())
    return {each["pid"]: each["recomputed_tokens"] for state in states for each in state["runners"]}


def _cable_connections(room: Room, name: str) -> list[socket.socket]:
    """Copies of the sockets that an agent and its children have on the cable."""
    agent, found = psutil.Process(room.agents[name].process.pid), list[socket.socket]()
    for process in (agent, *agent.children(recursive=True)):
        with os.fdopen(os.pidfd_open(process.pid), "rb") as handle:
            for link in Path(f"/proc/{process.pid}/fd").iterdir():
                copy = ctypes.CDLL(None).syscall(438, handle.fileno(), int(link.name), 0)  # pidfd_getfd
                if copy >= 0 and stat.S_ISSOCK(os.fstat(copy).st_mode):
                    found.append(socket.socket(fileno=copy))
                elif copy >= 0:
                    os.close(copy)
    wanted = [each for each in found if each.type == socket.SOCK_STREAM and "169.254." in str(each.getsockname())]
    for each in {*found} - {*wanted}:
        each.close()
    assert len(wanted) > 1
    return wanted


def _uses_only(room: Room, interface: str, subnet: str) -> bool:
    nodes = get(room.agents["n0"], "/topology")["nodes"].values()
    shown = {link["interface"] for node in nodes for link in node["links"].values()}
    return shown == {interface} and all(host.startswith(subnet) for host in room.machines.connected_hosts("n0"))


@pytest.mark.parametrize("as_windows", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_responses_go_on_while_a_cable_is_plugged_and_pulled(
    model_store: Path, monkeypatch: pytest.MonkeyPatch, as_windows: bool
) -> None:
    monkeypatch.setenv("MESHINFER_ENGINE", "mlx")
    answers, is_over = list[ObservedAnswer](), threading.Event()

    def keep_asking(url: str) -> None:
        while not is_over.is_set():
            answers.append(ObservedAnswer("story", (), 120.0, 0.0))
            ask(url, STORY, answers[-1])

    wifi = partial(WifiLaptops, radio=Radio(rtt_seconds=0.016))
    with agent_group(wifi, model_store, 2, 180 * MIB) as room, ThreadPoolExecutor(1) as thread:
        asked = room.agents["n0"]
        ask(asked.url, STORY | {"max_tokens": 1}, ObservedAnswer("cold", (), 120.0, 0.0))  # fills the prefix cache
        assert len({seat["node_id"] for seat in instances(asked)[0]["seats"]}) == 2
        asking = thread.submit(keep_asking, asked.url)
        try:
            wait_for("one story is undisturbed", 120, lambda: len(answers) > 1)
            before = _runners(room)
            assert [each["peer"]["adapter"] for each in get(asked, "/topology/wifi")["links"]] == ["wlan0"]
            room.machines.plug_cable("n0", "n1")
            wait_for("all connections use the cable", 90, lambda: _uses_only(room, "eth0", "169.254."))
            wait_for("neither end reports Wi-Fi", 30, lambda: get(asked, "/topology/wifi")["links"] == [])
            wait_for("a story has just begun", 60, lambda: 0 < len(answers[-1].times) < 30)
            connections = _cable_connections(room, "n1") if as_windows else []
            room.machines.pull_cable("n1")
            if as_windows:  # it removes the address, and aborts the connections
                room.machines.run("n1", "ip", "address", "flush", "dev", "eth0")
            for connection in connections:
                with connection, suppress(OSError):
                    connection.shutdown(socket.SHUT_RDWR)
            wait_for("all connections use the Wi-Fi", 90, lambda: _uses_only(room, "wlan0", "192.168."))
        finally:
            is_over.set()
        asking.result()
        after = _runners(room)
    assert after.keys() == before.keys()
    assert sum(after.values()) - sum(before.values()) <= 256  # none, unless busy cores have made a step late
    assert all(each.succeeded for each in answers), [each.said for each in answers]
    assert len({"".join(map(str, each.got)) for each in answers}) == 1
