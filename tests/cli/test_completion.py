"""What the shell offers after the Tab key."""

from __future__ import annotations

import base64
from pathlib import Path
from subprocess import CompletedProcess

import pytest
from typer.testing import CliRunner, Result

from meshinfer.cli.app import app
from meshinfer.transport.home_lock import note_api
from tests.cli.scripted_agent import ScriptedAgent


def offered(line: str, **environment: str) -> list[str]:
    words = {"COMP_WORDS": f"meshinfer {line}", "COMP_CWORD": str(len(f"x {line}".split(" ")) - 1)}
    done = CliRunner().invoke(
        app, prog_name="meshinfer", env={"_MESHINFER_COMPLETE": "complete_bash", **words, **environment}
    )
    assert done.exception is None or isinstance(done.exception, SystemExit)
    return done.output.split()


def test_commands_and_options_are_completed():
    assert offered("doc") == ["doctor"]
    assert offered("up --api-p") == ["--api-port"]
    assert offered("pull some") == []  # a command of other tools


def test_models_of_the_mesh_are_completed(tmp_path: Path, agent: ScriptedAgent):
    agent.says("/v1/models", {"data": [{"id": "owner/theirs"}, {"id": "tiny"}]})
    note_api(tmp_path, agent.url)

    assert offered("chat o", MESHINFER_HOME=str(tmp_path)) == ["owner/theirs"]


def test_without_an_agent_the_models_of_this_node_are_completed(tmp_path: Path):
    model = tmp_path / "models" / "owner--mine"
    model.mkdir(parents=True)
    (model / "meshinfer.json").touch()

    assert offered("chat ", MESHINFER_HOME=str(tmp_path)) == ["owner/mine"]


def test_powershell_is_offered_commands():
    typed = {"_TYPER_COMPLETE_ARGS": "meshinfer doc", "_TYPER_COMPLETE_WORD_TO_COMPLETE": "doc"}

    assert offered("", _MESHINFER_COMPLETE="complete_powershell", **typed)[0].startswith("doctor:::")


def install(profile: Path, policy: str, monkeypatch: pytest.MonkeyPatch) -> Result:
    told = f"{policy}\r\n{base64.b64encode(str(profile).encode()).decode()}\r\n"
    monkeypatch.setattr("shellingham.detect_shell", lambda: ("powershell", "powershell.exe"))
    monkeypatch.setattr("meshinfer.cli.shell_completion.run_tool", lambda *_: CompletedProcess([], 0, told))
    return CliRunner().invoke(app, ["--install-completion"])


@pytest.mark.parametrize("encoding", ["utf-16", "utf-8-sig", "cp1252"])
def test_powershell_profile_gets_the_completion_once(encoding: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    profile = tmp_path / "José.ps1"
    profile.write_text("echo é", encoding=encoding)

    assert [install(profile, "RemoteSigned", monkeypatch).exit_code for _ in range(2)] == [0, 0]

    text = profile.read_text(encoding=encoding)
    assert text.startswith("echo é\n")
    assert text.count("Register-ArgumentCompleter") == 1


def test_no_profile_is_made_that_powershell_would_refuse(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    result = install(tmp_path / "profile.ps1", "Restricted", monkeypatch)

    assert result.exit_code == 1
    assert "Set-ExecutionPolicy -Scope CurrentUser RemoteSigned" in result.stderr
    assert not list(tmp_path.iterdir())
