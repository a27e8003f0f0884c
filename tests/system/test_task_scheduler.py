"""The service on Windows: the task's definition, and its supervisor. A stand-in plays schtasks."""

from __future__ import annotations

import json
import subprocess
import sys
import threading
import uuid
from collections.abc import Iterator
from pathlib import Path
from xml.etree import ElementTree as ET

import pytest
from typer.testing import CliRunner

from meshinfer.base.errors import MeshinferError
from meshinfer.cli import updating
from meshinfer.cli.app import app
from meshinfer.system import services
from meshinfer.system.windows import services as task
from meshinfer.system.windows.stopped_agent import STILL_IN_USE
from meshinfer.transport.home_lock import agent_runs

SID = "S-1-5-21-1-2-3-1001"
AGENT = """
import os, sys
print(ascii([*sys.argv[1:], os.environ["HF_HOME"]]), flush=True)
sys.stdin.read()
print("left in order")
"""
LOADS_LIBRARY = """
import mmap, sys
with open(sys.argv[1], "rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ):
    print("loaded", flush=True)
    sys.stdin.read()
"""


class Schtasks:
    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.tasks: set[str] = set()
        self.denies = False

    def __call__(self, command: list[str]) -> subprocess.CompletedProcess[str]:
        _, action, _, name, *_ = command
        fails = self.denies or (action != "/Create" and name not in self.tasks)
        if not fails and action == "/Run":
            threading.Thread(target=self.run_task, daemon=True).start()
        elif not fails and action != "/Query":
            self.tasks = {name} if action == "/Create" else set()
        return subprocess.CompletedProcess(command, int(fails), "", "ERROR: Access is denied.")

    def run_task(self) -> None:
        task.supervise(self.directory)


class SchtasksWithProcess(Schtasks):
    def run_task(self) -> None:
        action = ET.parse(self.directory / "task.xml")
        line = " ".join(action.findtext(f".//{{*}}{part}", "") for part in ("Command", "Arguments"))
        subprocess.run(line, cwd=self.directory.anchor, check=True)


@pytest.fixture
def schtasks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Schtasks:
    monkeypatch.setattr(services, "run_tool", stand_in := Schtasks(tmp_path / "O'Neil é"))
    monkeypatch.setattr(services, "_RESTART_SECONDS", 0)
    monkeypatch.setattr(task, "_POLL_SECONDS", 0.01)
    return stand_in


@pytest.fixture
def service(schtasks: Schtasks) -> Iterator[services.TaskScheduler]:
    manager = services.TaskScheduler(schtasks.directory, SID)
    yield manager
    if manager.file.exists():
        manager.stop()


def python(program: str, *arguments: str) -> list[str]:
    return [sys.executable, "-S", "-c", program, *arguments]


def has_ended(directory: Path) -> bool:
    return task.wait_until(lambda: not task.is_held(directory / task.SUPERVISOR_LOCK), 60)


def test_the_task_needs_no_administrator_and_runs_on_battery_for_ever():
    definition = ET.fromstring(task.task_xml(SID, r"C:\A & é\pythonw.exe", ["-m", r"C:\<a b>"]))

    values = {element.tag.partition("}")[2]: element.text for element in definition.iter()}
    assert definition.findtext("{*}Triggers/{*}LogonTrigger/{*}UserId") == SID
    assert (values["Command"], values["Arguments"]) == (r'"C:\A & é\pythonw.exe"', r'-m "C:\<a b>"')
    assert (values["RunLevel"], values["ExecutionTimeLimit"]) == ("LeastPrivilege", "PT0S")
    assert values["DisallowStartIfOnBatteries"] == values["StopIfGoingOnBatteries"] == "false"


def test_the_agent_gets_its_words_and_variables_and_leaves_in_order(
    service: services.TaskScheduler, schtasks: Schtasks
):
    word = 'a "b" %PATH% & é\\'
    service.install(python(AGENT, "first"), {"HF_HOME": "old"})
    service.install(python(AGENT, "second"), {"HF_HOME": "%TEMP%"})
    service.change_command(python(AGENT, word))
    service.restart()
    assert service.runs()

    service.stop()

    assert service.log_tail().splitlines() == [ascii([word, "%TEMP%"]), "left in order"]
    assert not service.runs()
    service.remove()
    assert (schtasks.tasks, schtasks.directory.exists()) == (set(), False)


def test_an_agent_is_restarted_after_a_crash_but_not_after_it_has_left(service: services.TaskScheduler, tmp_path: Path):
    crashes_once = "import os, sys; os.path.exists(sys.argv[1]) or os.mkdir(sys.argv[1]) or sys.exit(7); print('left')"

    service.install(python(crashes_once, str(tmp_path / "crashed")), {})

    assert has_ended(service.file.parent)
    assert service.log_tail().splitlines() == ["The agent ended with exit code 7. Starting it again.", "left"]


def test_an_agent_that_never_starts_is_given_up(service: services.TaskScheduler, tmp_path: Path):
    service.install([str(tmp_path / "missing.exe")], {})

    assert has_ended(service.file.parent)
    assert "missing.exe cannot be started" in service.log_tail()
    assert service.log_tail().endswith("failed 5 times. It starts again at the next login.")


def test_an_agent_that_hangs_is_killed(service: services.TaskScheduler, monkeypatch: pytest.MonkeyPatch):
    with monkeypatch.context() as patch:
        patch.setattr(services, "STOP_SECONDS", 0)
        patch.setattr(service, "stop", (service.file.parent / task.STOP).touch)
        service.install(python("import time; time.sleep(600)"), {})

    service.stop()

    assert not service.runs()


def test_a_refusal_installs_nothing(service: services.TaskScheduler, schtasks: Schtasks):
    schtasks.denies = True

    with pytest.raises(MeshinferError, match="Access is denied"):
        service.install(python(AGENT), {})

    assert not service.file.exists()


def test_the_agent_leaves_in_order_when_its_supervisor_is_killed(tmp_path: Path):
    settings = {"command": python(AGENT), "environment": {"HF_HOME": "x"}, "most_starts": 1, "stop_seconds": 1}
    (tmp_path / task.SETTINGS).write_text(json.dumps(settings))
    log = tmp_path / task.LOG

    with subprocess.Popen([sys.executable, "-m", task.__name__, tmp_path]) as supervisor:
        has_started = task.wait_until(lambda: log.exists() and log.stat().st_size > 0, 60)
        supervisor.kill()

    assert has_started
    assert task.wait_until(lambda: b"left in order" in log.read_bytes(), 60)


@pytest.mark.slow
@pytest.mark.windows
@pytest.mark.timeout(900)  # the first start measures the machine
@pytest.mark.parametrize(
    "scheduler", ["stand-in", pytest.param("real", marks=pytest.mark.not_wine("Wine's schtasks runs no tasks"))]
)
def test_the_agent_runs_as_a_task_with_its_options_until_it_is_removed(
    scheduler: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    data, label, name = tmp_path / "O'Neil é", f"meshinfer-test-{uuid.uuid4().hex[:8]}", 'a "b" %OS% & é'
    monkeypatch.setenv("LOCALAPPDATA", str(data))
    monkeypatch.setenv("MESHINFER_HOME", str(data / "home"))
    monkeypatch.setattr(services, "LABEL", label)  # not the developer's own task
    if scheduler == "stand-in":
        monkeypatch.setattr(services, "run_tool", SchtasksWithProcess(data / f"{label}-service"))

    def meshinfer(*arguments: str) -> str:
        result = CliRunner().invoke(app, arguments)
        return result.stdout.strip() or result.stderr.strip()

    try:
        url = meshinfer("service", "install", "--loopback", "--no-discovery", "--api-port", "0", "--name", name)
        assert url.startswith("http://127.0.0.1:")
        assert meshinfer("service", "status") == "running"
        assert f"{name} (asked)" in meshinfer("status")
    finally:
        removed = meshinfer("service", "remove")

    assert removed == "Removed."
    assert meshinfer("service", "status") == "not installed"
    assert not agent_runs(data / "home")


@pytest.fixture
def library(tmp_path: Path, service: services.TaskScheduler, monkeypatch: pytest.MonkeyPatch) -> str:
    """A file of the installation that is being updated."""
    if sys.platform == "darwin":
        pytest.skip("psutil cannot list a process's mapped files on macOS")
    (file := tmp_path / "env" / "library.pyd").parent.mkdir()
    file.write_text("code")
    monkeypatch.setattr(sys, "prefix", str(file.parent))
    monkeypatch.setenv("MESHINFER_HOME", str(tmp_path / "home"))
    monkeypatch.setattr(updating, "service_manager", lambda: service)
    monkeypatch.setattr(updating, "_EXIT_SECONDS", 0)
    return str(file)


@pytest.mark.slow
def test_an_update_stops_the_service_and_resumes_it(
    library: str, service: services.TaskScheduler, capsys: pytest.CaptureFixture[str]
):
    service.install(python(LOADS_LIBRARY, library), {})
    assert task.wait_until(lambda: service.log_tail() == "loaded", 60)

    updating.main(["stop"])
    assert (capsys.readouterr().out, service.runs()) == ("service\n", False)

    updating.main(["resume"])
    assert service.runs()


@pytest.mark.slow
def test_an_update_names_the_process_that_still_uses_the_installation(library: str, capsys: pytest.CaptureFixture[str]):
    with subprocess.Popen(python(LOADS_LIBRARY, library), stdin=subprocess.PIPE, stdout=subprocess.PIPE) as user:
        assert user.stdout is not None
        user.stdout.readline()
        with pytest.raises(SystemExit) as refusal:
            updating.main(["stop"])

    assert refusal.value.code == STILL_IN_USE
    assert "meshinfer still runs (process " in capsys.readouterr().err
    updating.main(["stop"])
