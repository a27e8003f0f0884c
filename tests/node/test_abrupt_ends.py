"""However an agent ends, `logs` and `doctor` tell the same before its restart and after it."""

from __future__ import annotations

import logging
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from meshinfer.base.errors import BadInput
from meshinfer.cli.doctor.crashes import last_crash
from meshinfer.config import Settings
from meshinfer.node.logs.abrupt_ends import NAME
from meshinfer.node.logs.lifetime import logging_lifetime
from meshinfer.system import kills
from meshinfer.system.kills import KillCounts, kill_cause
from meshinfer.transport.home_lock import one_agent
from tests.node.test_logs import logs

AGENT = """
import faulthandler, logging, os, sys
from pathlib import Path
from meshinfer.config import Settings
from meshinfer.node.logs.lifetime import logging_lifetime
from meshinfer.transport.home_lock import one_agent

def compute():
    faulthandler._read_null() if sys.platform == "win32" else faulthandler._sigsegv()

logging.getLogger("meshinfer").setLevel(logging.INFO)
with one_agent(home := Path(sys.argv[1])), logging_lifetime(Settings(home=home)) as trace:
    exec(sys.argv[2])
"""


@pytest.fixture(autouse=True)
def level(caplog: pytest.LogCaptureFixture) -> Iterator[None]:
    with caplog.at_level(logging.INFO, "meshinfer"):
        yield


def run_agent(home: Path, ending: str) -> None:
    subprocess.run([sys.executable, "-c", AGENT, str(home), ending], check=False, capture_output=True)


def told(home: Path) -> str:
    finding = last_crash(home)
    return finding.text if finding else ""


@pytest.mark.ci
@pytest.mark.parametrize(
    ("ending", "cause"),
    [("os._exit(9)", "it was killed"), ("trace.note_stopping(); compute()", "it crashed ("), ("1 / 0", "ZeroDivision")],
)
def test_an_abrupt_end_is_told_once_until_an_orderly_one(tmp_path: Path, ending: str, cause: str) -> None:
    run_agent(tmp_path, ending)

    before = logs(tmp_path, "--json", "-n", "1")
    assert cause in told(tmp_path)
    assert cause in before[0]
    assert ("<string>:9 compute" in before[0]) == ("compute" in ending)
    with one_agent(tmp_path), logging_lifetime(Settings(home=tmp_path)):
        pass
    assert [each for each in logs(tmp_path, "--json") if '"error"' in each] == before
    assert told(tmp_path) == ""


@pytest.mark.ci
def test_a_running_agent_is_no_crash_but_tells_of_the_last_ones(tmp_path: Path) -> None:
    for _ in range(2):
        run_agent(tmp_path, "os._exit(9)")
    with one_agent(tmp_path), logging_lifetime(Settings(home=tmp_path)):
        assert "ended abruptly 2 times in a row, last at 20" in told(tmp_path)


@pytest.mark.ci
def test_an_impatient_stop_and_a_refused_start_are_no_crashes(tmp_path: Path) -> None:
    run_agent(tmp_path, "trace.note_stopping(); os._exit(130)")
    assert logs(tmp_path)[-1].startswith("meshinfer ends")
    assert told(tmp_path) == ""
    with suppress(BadInput), logging_lifetime(Settings(home=tmp_path)):
        raise BadInput("the port is in use")
    assert told(tmp_path) == ""


def test_a_power_failure_has_the_time_of_the_last_sign_of_life(tmp_path: Path) -> None:
    (trace := tmp_path / NAME).write_bytes(b'{"pid": 7}\n{"pid": 7, "on_mach\0\0')
    os.utime(trace, (alive_at := psutil.boot_time() - 3600, alive_at))

    assert f"at {time.strftime('%Y-%m-%d %H:%M', time.localtime(alive_at))}" in told(tmp_path)
    assert "lost power" in told(tmp_path)


def test_a_change_of_release_is_logged(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for version in ("0.1.0+a", "0.1.0+a", "0.2.0+b"):
        monkeypatch.setattr("meshinfer.node.logs.lifetime.build_version", lambda version=version: version)
        with logging_lifetime(Settings(home=tmp_path)):
            pass
    assert [each for each in logs(tmp_path) if "changed" in each] == ["meshinfer was changed from 0.1.0+a to 0.2.0+b."]


@pytest.mark.parametrize(
    ("tool", "line", "on_machine", "in_group", "cause"),
    [
        ("dmesg", "Out of memory: Killed process 77 (python) total-vm:9kB", 4, 1, "memory"),
        ("dmesg", "Out of memory: Killed process 77 (python) total-vm:9kB", 3, 1, "unknown"),  # an earlier process
        ("dmesg", "Out of memory: Killed process 771 (chrome) total-vm:9kB", 4, 1, "unknown"),
        ("journalctl", "meshinfer.service: systemd-oomd killed 3 process(es) in this unit.", 3, 1, "memory"),
        ("/usr/bin/log", "memorystatus: killing largest compressed process 77 [Python]", 3, 1, "memory"),
        ("", "", 4, 2, "probably memory"),
        ("", "", 4, None, "probably memory"),
    ],
)
def test_a_kill_for_memory_is_found_with_and_without_the_systems_log(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, tool: str, line: str, on_machine: int, in_group: int, cause: str
) -> None:
    (machine := tmp_path / "vmstat").write_text(f"pgfault 9\noom_kill {on_machine}\n", encoding="utf-8")
    group = tmp_path / "meshinfer.service" / "memory.events"
    if in_group:
        group.parent.mkdir()
        group.write_text(f"oom 9\noom_kill {in_group}\noom_group_kill 0\n", encoding="utf-8")
    monkeypatch.setattr(kills, "_MACHINE_COUNTER", machine)
    monkeypatch.setattr("meshinfer.system.host.system_name", lambda: "darwin" if "/" in tool else "linux")
    monkeypatch.setattr(kills, "tool_output", lambda name, *_: line * (name == tool))

    assert kill_cause(KillCounts(77, 3, 1, str(group)), time.time()) == cause
