"""`scripts/install` puts the command on the PATH of every terminal, or says how. The environment is a fake one."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest

INSTALL = Path(__file__).parents[2] / "scripts" / "install"
ENVIRONMENT = """
say() { printf '%s\\n' "$*" >&2; }
provide_kernels() { say kernels now; }
environment() { PYTHON=$(dirname -- "$0")/../.venv/bin/python; }
"""
SYSTEM = "/usr/bin:/bin"

pytestmark = pytest.mark.posix("a shell script")


class Machine:
    """A user with a home and a checkout."""

    def __init__(self, root: Path) -> None:
        self.home, self.checkout = root / "a home", root / "a checkout"
        for folder in (self.home, self.checkout / "scripts", self.checkout / ".venv" / "bin"):
            folder.mkdir(parents=True)
        shutil.copy(INSTALL, self.checkout / "scripts")
        (self.checkout / "scripts" / "_environment.sh").write_text(ENVIRONMENT)
        command = self.checkout / ".venv" / "bin" / "meshinfer"
        command.write_text("#!/bin/sh\necho meshinfer runs\n")
        command.chmod(0o755)
        self.python = command.with_name("python")
        self.python.write_text("#!/bin/sh\n")
        self.python.chmod(0o755)

    def run(self, *command: str | Path, path: str = SYSTEM) -> subprocess.CompletedProcess[str]:
        variables = {"HOME": str(self.home), "PATH": path, "SHELL": "/bin/bash"}
        return subprocess.run(
            command, env=variables, cwd=self.home, capture_output=True, text=True, timeout=30, check=False
        )


@pytest.fixture
def machine(tmp_path: Path) -> Machine:
    return Machine(tmp_path)


@pytest.mark.parametrize("folder", [".local/bin", "bin"])
def test_a_folder_of_the_user_on_the_path_gets_the_command(machine: Machine, folder: str) -> None:
    path = f"{machine.home}/{folder}:{SYSTEM}"
    installed = machine.run(machine.checkout / "scripts" / "install", path=path)
    assert installed.returncode == 0, installed.stderr
    assert machine.run("sh", "-c", "meshinfer", path=path).stdout == "meshinfer runs\n"


def test_without_such_a_folder_the_printed_line_puts_it_on_the_path(machine: Machine) -> None:
    installed = machine.run(machine.checkout / "scripts" / "install")
    assert installed.returncode == 0, installed.stderr
    assert machine.run("bash", "-ic", "meshinfer").returncode != 0
    machine.run("sh", "-c", installed.stderr.splitlines()[-1])
    assert machine.run("bash", "-ic", "meshinfer").stdout == "meshinfer runs\n"


def test_another_program_of_that_name_stays(machine: Machine) -> None:
    other = machine.home / ".local" / "bin" / "meshinfer"
    other.parent.mkdir(parents=True)
    other.write_text("mine")
    assert machine.run(machine.checkout / "scripts" / "install").returncode == 1
    assert other.read_text() == "mine"


def test_a_gpu_is_prepared_and_a_failure_there_leaves_the_cpu(machine: Machine) -> None:
    machine.python.write_text('#!/bin/sh\necho "$*" >&2\nexit 1\n')
    installed = machine.run(machine.checkout / "scripts" / "install")
    assert installed.returncode == 0
    assert "-m meshinfer.engine.mlx.machine.cuda\nGoing on with the CPU." in installed.stderr
    assert "-m meshinfer.cli.updating gpu\nGoing on without llama.cpp." in installed.stderr


def test_nothing_is_installed_for_a_gpu_that_the_user_has_switched_off(machine: Machine) -> None:
    machine.python.write_text('#!/bin/sh\necho "$*" >&2\n')
    installed = machine.run("env", "CUDA_VISIBLE_DEVICES=", machine.checkout / "scripts" / "install")
    assert installed.returncode == 0
    assert "cuda" not in installed.stderr


def test_no_engine_is_installed_if_the_settings_allow_no_gpu(machine: Machine) -> None:
    machine.python.write_text('#!/bin/sh\necho "$*" >&2\n')
    machine.python.with_name("meshinfer").write_text("#!/bin/sh\necho none\n")
    assert "updating gpu" not in machine.run(machine.checkout / "scripts" / "install").stderr


@pytest.mark.parametrize("agent_runs", [False, True])
def test_only_an_update_of_a_running_agent_waits_for_the_kernels(machine: Machine, agent_runs: bool) -> None:
    machine.python.write_text(
        f'#!/bin/sh\ncase "$*" in *--check) exit 1 ;; *running) exit {int(not agent_runs)} ;; esac\n'
    )
    shutil.copy(machine.python, machine.home / "g++")
    errors = machine.run(machine.checkout / "scripts" / "install", path=f"{SYSTEM}:{machine.home}").stderr
    assert ("kernels now" in errors, "in the background" in errors) == (agent_runs, not agent_runs)
