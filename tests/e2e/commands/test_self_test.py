"""`meshinfer doctor --self-test` as a whole, on this machine's device."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from tests.tools.real_agents.agent_group import wait_for

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


@pytest.fixture
def running(tmp_path: Path) -> Iterator[subprocess.Popen[str]]:
    """The command, with its temporary files and the user's home in `tmp_path`."""
    with subprocess.Popen(
        [sys.executable, "-m", "meshinfer", "doctor", "--self-test", "--json"],
        env={**os.environ, "TMPDIR": str(tmp_path), "MESHINFER_HOME": str(tmp_path / "home")},
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),  # noqa: PLW1509 - background jobs ignore it
    ) as process:
        yield process
        process.terminate()


def processes_at(step: str, running: subprocess.Popen[str]) -> list[psutil.Process]:
    """All processes of the self-test when it begins `step`."""
    assert any(step in line for line in running.stderr)
    return psutil.Process(running.pid).children(recursive=True)


def assert_nothing_remains(processes: list[psutil.Process], directory: Path) -> None:
    def has_ended(process: psutil.Process) -> bool:
        try:
            return not process.is_running() or process.status() == psutil.STATUS_ZOMBIE
        except psutil.NoSuchProcess:
            return True

    assert processes
    wait_for("all processes end", 10, lambda: all(map(has_ended, processes)))
    assert not list(directory.iterdir())


def test_this_machine_passes_in_a_mesh_on_loopback(running: subprocess.Popen[str], tmp_path: Path):
    processes = processes_at("pipeline parallelism", running)
    agents = psutil.Process(running.pid).children()
    hosts = {each.laddr.ip for agent in agents for each in agent.net_connections()}

    report = json.loads(running.stdout.read())

    assert (running.wait(), report["passed"]) == (0, True), report
    states = [(each["about"], each["state"]) for each in report["findings"]]
    assert {(about, "good") for about in ("unsplit", "tensor", "pipeline", "failover")} <= set(states)
    assert [about for about, _ in states[-7:]] == [*["memory"] * 5, "prefill", "decode"]
    assert hosts == {"127.0.0.1"}
    assert_nothing_remains(processes, tmp_path)


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_an_interrupted_test_leaves_nothing(running: subprocess.Popen[str], tmp_path: Path, number: int):
    processes = processes_at("mlx-lm's speed", running)

    running.send_signal(number)

    assert running.wait(60) == 130
    assert_nothing_remains(processes, tmp_path)
