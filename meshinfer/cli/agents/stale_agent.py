"""Restarts an agent that still runs the old build after an update, or tells the user how to restart it.

A restart needs all of these:

- The agent is this user's, and runs in the background or as the service.
- This installation supersedes the agent's, so two installations never keep restarting each other's agent.
- The new agent would run this code, and its libraries load.
- The mesh is idle.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Mapping
from contextlib import suppress
from itertools import pairwise
from pathlib import Path

import psutil

from meshinfer.base.build import InstalledBuild, build_version
from meshinfer.base.errors import MeshinferError, Refused
from meshinfer.cli.agent_client import get
from meshinfer.cli.agents import background
from meshinfer.cli.configuration.settings_file import settings_of
from meshinfer.cli.output.terminal import err, warn_of_cause, with_home
from meshinfer.system.processes import DEVNULL, has_ended, start_child
from meshinfer.system.services import service_manager
from meshinfer.transport.home_lock import api_of, build_of, pid_of

_QUIET_SECONDS = 6.0
"""How long the mesh must stay idle before a restart, since other laptops' activity is reported up to this late."""
_POLL_SECONDS = 0.5
_TRIAL_SECONDS = 120.0
_TRIAL = """import sys
from meshinfer.base.build import build_version
if build_version() != sys.argv[1]: sys.exit(1)
import meshinfer.agent.main"""
_BUSY = (
    "It may be serving a request or a pull. The next command restarts it once it is idle, `meshinfer restart` at once."
)


def update_agent(home: Path, *, takes_over: bool = False) -> None:
    """Restart the home's agent, or warn, if it runs a different build.

    With `takes_over`, even an agent that belongs to another installation is restarted, and the home's service runs
    this installation from now on.

    Raises:
        MeshinferError: the agent does not exit, or does not start again.
    """
    home = home.absolute()
    if takes_over:
        _take_over_service(home)
    if not _stale_builds(home):
        return
    with background.start_lock(home):
        if not (builds := _stale_builds(home)):  # another command restarted the agent meanwhile
            return
        running, installed = builds
        difference = _difference(running.version, installed.version)
        if remedy := _obstacle(home, running, installed, takes_over):
            warn_of_cause(with_home(f"{difference} {remedy}", home))
            return
        had_others = _has_others(home)
        if not _stays_idle(home, _QUIET_SECONDS if had_others else 0.0):
            warn_of_cause(with_home(f"{difference} {_BUSY}", home))
            return
        err.print(f"{difference} Restarting it.", style="dim", soft_wrap=True)
        url = background.restart_agent(home, keeps_port=True)
        if had_others:  # wait for the other nodes, or the command would miss their models
            background.await_others(url, background.api_key_of(home))


def running_version(url: str, api_key: str) -> str:
    """The build of the agent at `url`. Empty if it does not say."""
    with suppress(MeshinferError, KeyError):
        return get(url, api_key, "/topology")["nodes"][get(url, api_key, "/node_id")]["version"]
    return ""


def warn_of_other_version(url: str, api_key: str) -> None:
    """Warn if the agent at `url` runs a different build. It cannot be restarted, because its home is unknown."""
    if (running := running_version(url, api_key)) and running != (installed := build_version()):
        warn_of_cause(f"{_difference(running, installed)} Restart it, or name its home with --home.")


def _take_over_service(home: Path) -> None:
    """Point the home's service at this installation. A kit's Python, for example, is in another folder than a clone's.

    The service may be stopped, or its agent busy, so this does not wait for a restart.
    """
    try:
        service = service_manager()
    except Refused:  # this user has no service manager
        return
    command = service.command()
    if ("--home", str(home)) in pairwise(command) and Path(command[0]).parent != Path(sys.executable).parent:
        service.change_command([sys.executable, *command[1:]])


def _stale_builds(home: Path) -> tuple[InstalledBuild, InstalledBuild] | None:
    """Return the running agent's build and this command's build if they differ, and None otherwise."""
    if not api_of(home) or (running := build_of(home)) is None:
        return None
    installed = InstalledBuild.current(running)
    return (running, installed) if installed.differs_from(running) else None


def _difference(running: str, installed: str) -> str:
    if running == installed:
        return "The agent runs on a Python that has been replaced."
    return f"The agent runs {running}, but this is meshinfer {installed}."


def _obstacle(home: Path, running: InstalledBuild, installed: InstalledBuild, takes_over: bool) -> str:
    """Why this command must not restart the agent, and the remedy; empty if it may."""
    if not _is_this_users(home):
        return "Restart it as the user who started it."
    service = background.service_of(home)
    if service is None and not background.runs_in_background(home):
        return "To restart it, press Ctrl-C in its terminal and repeat `meshinfer up`."
    switch = "repeat `meshinfer service install` with its options" if service else "run `meshinfer restart`"
    if not takes_over and not installed.supersedes(running):
        return f"It belongs to the installation in {running.package}. To restart it with this one, {switch}."
    try:
        settings_of(home)
    except MeshinferError as error:
        return f"It cannot be restarted: {error}"
    if background.is_busy(home):
        return _BUSY
    python = service.command()[0] if service else sys.executable
    environment = background.environment_of(home) if service else background.restart_environment(home)
    if not _would_run(python, environment, home, installed.version):
        return f"{python} cannot restart it with this version. Complete the installation, then {switch}."
    return ""


def _is_this_users(home: Path) -> bool:
    """Whether the agent belongs to this user and has a readable environment, so that a restart preserves both."""
    try:
        agent = psutil.Process(pid_of(home))
        return agent.username() == psutil.Process().username() and bool(agent.environ())
    except psutil.Error:
        return False


def _would_run(python: str, environment: Mapping[str, str], home: Path, version: str) -> bool:
    """Whether the interpreter `python` finds the build `version` and can import its agent.

    The import can fail after a `git pull` without a reinstall, because a new dependency may be missing.
    """
    command = [python, "-P", "-c", _TRIAL, version]
    try:
        trial, _ = start_child(command, env=environment, cwd=home, stdout=DEVNULL, stderr=DEVNULL)
    except OSError:
        return False
    with err.status("checking the new version …"):
        if not has_ended(trial, _TRIAL_SECONDS):
            trial.kill()
    return trial.wait() == 0


def _has_others(home: Path) -> bool:
    try:
        return len(get(api_of(home) or "", background.api_key_of(home), "/topology")["nodes"]) > 1
    except MeshinferError:
        return True


def _stays_idle(home: Path, seconds: float) -> bool:
    deadline = time.monotonic() + seconds
    with err.status("checking that the agent is idle …"):
        while not background.is_busy(home):
            if time.monotonic() >= deadline:
                return True
            time.sleep(_POLL_SECONDS)
    return False
