"""The system's tools are asked only to prevent idle sleep, and end with the agent. The tools are scripts of the test."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from meshinfer.cli.doctor import machine
from meshinfer.system.hardware.power import blocking_sleep_assertion, sleep_assertion

pytestmark = pytest.mark.posix("Windows has a power request instead of these tools")

HOLD = """
import sys, trio
from meshinfer.system.hardware.power import sleep_assertion
async def hold():
    async with sleep_assertion():
        await trio.sleep_forever()
trio.run(hold)
"""


@pytest.fixture
def tools(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The only directory of the PATH. It has `cat`."""
    (tmp_path / "cat").symlink_to(shutil.which("cat") or "")
    monkeypatch.setenv("PATH", str(tmp_path))
    return tmp_path


def ended_tools(tools: Path) -> dict[str, str]:
    """The arguments of each tool whose command has ended."""
    return {path.stem: path.read_text() for path in tools.glob("*.ended")}


def install(tool: Path, script: str) -> None:
    tool.write_text(f"#!/bin/sh\n{script}\n")
    tool.chmod(0o755)


@pytest.mark.parametrize(
    ("platform", "asked"),
    [
        ("darwin", {"caffeinate": "-i "}),
        ("linux", {"systemd-inhibit": "--what=idle ", "gnome-session-inhibit": "--inhibit suspend "}),
    ],
)
async def test_the_tools_of_the_platform_run_until_the_end_of_the_assertion(
    tools: Path, monkeypatch: pytest.MonkeyPatch, platform: str, asked: dict[str, str]
) -> None:
    monkeypatch.setattr(sys, "platform", platform)
    for name in ("caffeinate", "systemd-inhibit", "gnome-session-inhibit"):
        install(tools / name, 'for last; do :; done; "$last" && echo "$@" > "$0.ended"')
    async with sleep_assertion():
        assert not ended_tools(tools)
    ended = ended_tools(tools)
    assert ended.keys() == asked.keys()
    assert all(ended[name].startswith(options) for name, options in asked.items())


def test_a_command_holds_the_assertion_without_an_event_loop(tools: Path) -> None:
    for name in ("caffeinate", "systemd-inhibit"):
        install(tools / name, 'for last; do :; done; "$last" && echo "$@" > "$0.ended"')
    with blocking_sleep_assertion():
        assert not ended_tools(tools)
    assert ended_tools(tools)


def test_the_assertion_ends_with_a_killed_agent(tools: Path) -> None:
    os.mkfifo(tools / "report")
    for name in ("caffeinate", "systemd-inhibit"):
        install(tools / name, f'exec > "{tools}/report"; echo held; for last; do :; done; "$last"; echo released')
    with subprocess.Popen([sys.executable, "-c", HOLD]) as agent:
        try:
            with (tools / "report").open() as report:
                assert report.readline() == "held\n"
                agent.kill()
                assert report.read() == "released\n"
        finally:
            agent.kill()


@pytest.mark.parametrize("content", [None, "#!/bin/sh\nexit 1\n", "no program"], ids=["missing", "fails", "damaged"])
async def test_a_machine_without_a_working_tool_goes_on(tools: Path, content: str | None) -> None:
    for name in ("caffeinate", "systemd-inhibit") if content else ():
        (tools / name).write_text(content or "")
        (tools / name).chmod(0o755)
    has_worked = False
    async with sleep_assertion():
        has_worked = True
    assert has_worked


@pytest.mark.parametrize(
    ("has_tool", "stay_awake", "text", "do"),
    [
        (True, True, "but not during a response", "between responses"),
        (True, False, "even during a response", "stay_awake true"),
        (False, True, "even during a response", "Automatic Suspend"),
    ],
)
def test_doctor_says_whether_answers_keep_the_machine_awake(
    tools: Path, monkeypatch: pytest.MonkeyPatch, has_tool: bool, stay_awake: bool, text: str, do: str
) -> None:
    monkeypatch.setattr(sys, "platform", "linux")
    install(tools / "gsettings", 'case "$3" in *type) echo suspend;; *) echo 900;; esac')
    if has_tool:
        install(tools / "gnome-session-inhibit", "")
    found = machine.sleep(stay_awake)
    assert found is not None
    assert text in found.text
    assert do in found.do
