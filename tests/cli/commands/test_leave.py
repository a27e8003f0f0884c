"""`meshinfer leave` waits for the end of the process."""

import subprocess
import sys
from pathlib import Path

from typer.testing import CliRunner

from meshinfer.cli.app import app

AGENT = """
import pathlib, sys, time
from meshinfer.system.signals import on_terminate
from meshinfer.transport.home_lock import one_agent

home = pathlib.Path(sys.argv[1])
told = []
on_terminate(lambda: told.append(1))
with one_agent(home):
    print("up", flush=True)
    while not told:
        time.sleep(0.01)
time.sleep(1)  # like an interpreter that frees its memory on a busy machine
(home / "ended").touch()
"""


def test_leave_waits_for_the_process_and_not_only_for_the_lock(tmp_path: Path) -> None:
    with subprocess.Popen([sys.executable, "-c", AGENT, str(tmp_path)], text=True, stdout=subprocess.PIPE) as agent:
        assert agent.stdout is not None
        assert agent.stdout.readline() == "up\n"
        result = CliRunner().invoke(app, ["leave", "--home", str(tmp_path)])
        assert result.exit_code == 0
        assert "Left." in result.stderr
        assert (tmp_path / "ended").exists()
