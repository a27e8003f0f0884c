"""The files for systemd and launchd."""

from __future__ import annotations

import plistlib
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest

from meshinfer.base.errors import BadInput
from meshinfer.cli.agents.stale_agent import update_agent
from meshinfer.cli.commands.service import carried
from meshinfer.system import services
from meshinfer.system.services import launchd_agent, systemd_unit


def test_words_and_variables_reach_the_agent_unchanged():
    unit = systemd_unit(["python", "up", "--name", r'50% of $HOME, "a\b"'], {"HF_HOME": "/a b%c$d"}).splitlines()

    assert r'ExecStart="python" "up" "--name" "50%% of $$HOME, \"a\\b\""' in unit
    assert 'Environment="HF_HOME=/a b%%c$d"' in unit
    assert "KillMode=mixed" in unit


@pytest.mark.posix("launchd needs a user id")
@pytest.mark.parametrize("is_macos", [False, True])
def test_a_services_command_is_read_back(is_macos: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(services, "is_macos", lambda: is_macos)
    monkeypatch.setattr(services, "run_tool", Mock(return_value=Mock(returncode=0)))
    monkeypatch.setattr("shutil.which", str)
    manager, command = services.service_manager(), ["python", "up", "--name", r'50%% of $HOME, "a\b"', ""]
    manager.file = tmp_path / "service"
    assert manager.command() == []
    manager.file.write_bytes(launchd_agent(command, {}, tmp_path) if is_macos else systemd_unit(command, {}).encode())
    assert manager.command() == command


@pytest.mark.posix("launchd needs a user id")
@pytest.mark.parametrize("is_macos", [False, True])
def test_an_installer_takes_over_only_its_homes_service(
    is_macos: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(services, "is_macos", lambda: is_macos)
    monkeypatch.setattr(services, "run_tool", run_tool := Mock(return_value=Mock(returncode=0)))
    monkeypatch.setattr("shutil.which", str)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("XDG_CONFIG_HOME", raising=False)
    home, file = tmp_path / "50% of $HOME", services.service_manager().file

    def content(python: str) -> bytes:
        command, variables = [python, "up", "--home", str(home), "--api-key", "k"], {"HF_HOME": "/a b%c"}
        return launchd_agent(command, variables, tmp_path) if is_macos else systemd_unit(command, variables).encode()

    file.parent.mkdir(parents=True)
    file.write_bytes(earlier := content("/clone/.venv/bin/python"))
    update_agent(home)
    update_agent(tmp_path / "other", takes_over=True)
    assert file.read_bytes() == earlier

    update_agent(home, takes_over=True)
    assert (file.read_bytes(), file.stat().st_mode & 0o077) == (content(sys.executable), 0)
    assert is_macos or run_tool.call_args.args[0][-1] == "daemon-reload"


def test_a_line_break_cannot_add_a_setting():
    with pytest.raises(BadInput):
        systemd_unit(["up", "--name", "a\nExecStartPre=b"], {})


def test_launchd_restarts_only_an_agent_that_failed():
    agent = plistlib.loads(launchd_agent(["python", "up", "<&>"], {"HF_HOME": "x"}, Path("/log")))

    assert agent["ProgramArguments"] == ["python", "up", "<&>"]
    assert agent["KeepAlive"] == {"SuccessfulExit": False}
    assert agent["EnvironmentVariables"] == {"HF_HOME": "x"}


def test_the_service_gets_the_settings_of_the_terminal_and_nothing_else():
    environment = {"MESHINFER_HOME": "h", "HF_TOKEN": "t", "https_proxy": "p", "MESHINFER_API": "a", "SECRET": "s"}
    environment["MESHINFER_API_KEY"] = "k"

    assert carried(environment) == {
        "MESHINFER_HOME": "h",
        "MESHINFER_API_KEY": "k",
        "HF_TOKEN": "t",
        "https_proxy": "p",
    }
