"""Restarts an agent that still runs the old build after an update, or tells the user how to restart it.

A restart needs all of these:

- The agent is this user's.
- This installation supersedes the agent's, so two installations never keep restarting each other's agent.
- The new agent would run this code, and its libraries load.
- The mesh is idle.

An idle agent in the background or of the service is restarted from here. One that is busy, or runs in a terminal, is
asked to restart itself (`self_restart.py`).
"""

from __future__ import annotations

import sys
import time
from contextlib import suppress
from itertools import pairwise
from pathlib import Path

import psutil

from meshinfer.base.build import InstalledBuild, build_version
from meshinfer.base.errors import BadInput, MeshinferError, Refused
from meshinfer.cli.agent_client import get
from meshinfer.cli.agents import background
from meshinfer.cli.output.terminal import err, warn_of_cause, with_home
from meshinfer.system.services import service_manager
from meshinfer.system.signals import ask_to_restart
from meshinfer.transport.home_lock import api_of, build_of, pid_of, restarts_itself

_POLL_SECONDS = 1.0
_BUSY = "It may be serving a request or a pull. {} once it is idle."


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
    if not stale_builds(home):
        return
    with background.start_lock(home):
        if not (builds := stale_builds(home)):  # another command restarted the agent meanwhile
            return
        running, installed = builds
        difference = _difference(running.version, installed.version)
        had_others = _has_others(home)
        try:
            remedy = _obstacle(home, running, installed, takes_over) or _restart(home, running, installed, had_others)
        except (BadInput, Refused) as error:
            remedy = f"It cannot be restarted: {error}"
        if remedy:
            warn_of_cause(with_home(f"{difference} {remedy}", home))
        elif had_others and (url := api_of(home)):  # wait for the other nodes, or the command would miss their models
            background.await_others(url, background.api_key_of(home))


def _restart(home: Path, running: InstalledBuild, installed: InstalledBuild, has_others: bool) -> str:
    """Restart the agent. If that does not happen now, return when it does, or what the user must do."""
    is_managed = background.runs_in_background(home) or background.service_of(home)
    can_ask = restarts_itself(home) and (running.environment, running.python) == (
        installed.environment,
        installed.python,
    )
    if not (is_managed or can_ask):
        return "To restart it, press Ctrl-C in its terminal and repeat `meshinfer up`."
    with err.status("checking that the agent is idle …"):
        is_idle = background.stays_idle(home, background.QUIET_SECONDS if has_others and is_managed else 0.0)
    if not (is_idle or can_ask):
        return _BUSY.format("The next command restarts it")
    if is_idle:
        err.print(f"{_difference(running.version, installed.version)} Restarting it.", style="dim", soft_wrap=True)
        if is_managed:
            background.restart_agent(home, keeps_port=True, build=installed.version)
            return ""
    if is_idle or running.package != installed.package:
        background.require_start(
            home, sys.executable, background.environment_of(home), installed.version, keeps_options=True
        )
    if pid := pid_of(home):
        agent = psutil.Process(pid)
        ask_to_restart(pid)
        if is_idle and _has_restarted(home, agent, running):
            return ""
    return _BUSY.format("It restarts by itself")


def _has_restarted(home: Path, agent: psutil.Process, earlier: InstalledBuild) -> bool:
    """Wait for an agent that restarts itself. False if it has become busy instead."""
    began = idle_at = time.monotonic()
    with err.status("restarting the agent …"):
        while build_of(home) == earlier and time.monotonic() < idle_at + background.LEAVE_SECONDS:
            # The agent first checks the installation, which a slow laptop may take minutes for.
            if time.monotonic() < began + background.START_SECONDS and not background.is_busy(home):
                idle_at = time.monotonic()
            time.sleep(_POLL_SECONDS)
        while not api_of(home):
            if not background.is_running(agent):
                raise MeshinferError("the agent has ended", do="see its terminal, and repeat `meshinfer up`")
            time.sleep(_POLL_SECONDS)
    return build_of(home) != earlier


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


def stale_builds(home: Path) -> tuple[InstalledBuild, InstalledBuild] | None:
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
    if takes_over or installed.supersedes(running):
        return ""
    if background.service_of(home):
        switch = "repeat `meshinfer service install` with its options"
    else:
        switch = "run `meshinfer restart`" if background.runs_in_background(home) else "end it and run `meshinfer up`"
    return f"It belongs to the installation in {running.package}. To restart it with this one, {switch}."


def _is_this_users(home: Path) -> bool:
    """Whether the agent belongs to this user and has a readable environment, so that a restart preserves both."""
    try:
        agent = psutil.Process(pid_of(home))
        return agent.username() == psutil.Process().username() and bool(agent.environ())
    except psutil.Error:
        return False


def _has_others(home: Path) -> bool:
    try:
        return len(get(api_of(home) or "", background.api_key_of(home), "/topology")["nodes"]) > 1
    except MeshinferError:
        return True
