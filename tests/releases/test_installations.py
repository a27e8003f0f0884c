"""The launchers, services and installers of all releases name modules and options, which must therefore stay."""

from __future__ import annotations

import json
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from typer.main import get_command

import meshinfer
from meshinfer.cli import updating
from meshinfer.cli.app import app

ROOT = Path(__file__).parents[2]
UP_OPTIONS = """
--activations --allow-host --allow-origin --api-host --api-key --api-port --api-without-key --concurrency --context
--disk-cache --disk-cache-age --disk-cache-size --end-with-stdin --engine --fetch-image-urls --gpus --home --json
--keep-alive --kv-cache --kv-cache-type --leave-at-battery --loopback --memory --mesh-key-file --models-dir --name
--no-discovery --no-disk-cache --no-fetch-image-urls --no-stay-awake --open --peer --pin --port --set --stay-awake
--tls-cert --tls-key --trust-lan --verbose -v
"""
"""The options of `up` in all releases. A service stores those that its user gave, and on Windows `--end-with-stdin`."""


def test_a_launcher_starts_the_command() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    assert project["scripts"] == {"meshinfer": "meshinfer.cli:main"}


def test_a_service_may_have_any_released_option() -> None:
    options = get_command(app).commands["up"].params
    assert {name for each in options for name in (*each.opts, *each.secondary_opts)} >= {*UP_OPTIONS.split()}


def test_a_scheduled_task_runs_the_command_of_a_service(tmp_path: Path) -> None:
    """systemd and launchd run the same command directly. `--help` ends it before an agent starts."""
    command = [sys.executable, "-P", "-m", "meshinfer.cli", "up", "--home", str(tmp_path), "--end-with-stdin", "--help"]
    limits = {"most_starts": 1, "starts_seconds": 300, "restart_seconds": 0, "stop_seconds": 100}
    (tmp_path / "service.json").write_text(json.dumps({"command": command, "environment": {}, **limits}), "utf-8")

    subprocess.run([sys.executable, "-P", "-m", "meshinfer.system.windows.services", tmp_path], check=True)

    assert b"Run this node's agent" in (tmp_path / "agent.log").read_bytes()


def test_an_earlier_update_command_can_start_the_installer(tmp_path: Path) -> None:
    """Only the first step is reached here, which needs a virtual environment."""
    start = "import sys; sys.path.insert(0, sys.argv.pop(1)); from meshinfer.system.staged_update import main; main()"
    command = [sys.executable, "-I", "-S", "-B", "-c", start, ROOT, tmp_path, ROOT, "{}"]
    (tmp_path / "notes.txt").touch()
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert f"meshinfer did not make {tmp_path}" in done.stderr


def test_a_later_installer_learns_the_state_of_the_agent(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("MESHINFER_HOME", str(tmp_path))
    updating.main(["state"])
    assert (updating.__name__, json.loads(capsys.readouterr().out)) == ("meshinfer.cli.updating", [False, {}])


@pytest.mark.ci
def test_an_earlier_agent_can_check_this_release_before_it_restarts() -> None:
    check = "import meshinfer.agent.main, meshinfer.cli.app, meshinfer.base.build as it; print(it.build_version())"
    assert subprocess.check_output([sys.executable, "-c", check], text=True).startswith(f"{meshinfer.__version__}+")
