"""`meshinfer leave` and `meshinfer restart`: end the agent of this node and wait for it."""

from __future__ import annotations

import time
from pathlib import Path
from typing import TYPE_CHECKING

from meshinfer.base.errors import DeadlineExceeded, Refused
from meshinfer.cli.options import HomeOption, home_or_default
from meshinfer.cli.terminal import err
from meshinfer.system.signals import ask_to_end, kill_command
from meshinfer.transport.home_lock import agent_runs, pid_of

if TYPE_CHECKING:
    import psutil

# ruff: noqa: PLC0415 - slow imports are inside functions, so that other commands start fast

LEAVE_SECONDS = 60.0
"""Time limit. The agent spends at most 45 s on handing over its seats and on its clients' responses, and then ends."""
LOOK_SECONDS = 0.1


def leave(home: HomeOption = None) -> None:
    """End this node's agent, after its layers have moved to other nodes and its clients' responses have finished.

    The same as Ctrl-C in the terminal of `meshinfer up`. If the agent is already leaving, this command only waits for
    it. To end it at once, press Ctrl-C there a second time.
    """
    end_agent(home_or_default(home))
    err.print("Left.")


def restart(home: HomeOption = None) -> None:
    """Restart the background agent or the service, so that changed settings apply. Starts one if none runs."""
    from meshinfer.cli.background import restart_agent, runs_in_background, service_of

    place = home_or_default(home).absolute()
    if agent_runs(place) and not runs_in_background(place) and not service_of(place):
        raise Refused(
            "this agent belongs to a terminal, with its own options",
            do="press Ctrl-C in that terminal and run `meshinfer up` again",
        )
    err.print(f"The agent runs in the background, at {restart_agent(place)}.", soft_wrap=True)


def end_agent(place: Path) -> None:
    """Stop the agent of a home gracefully, and wait for it to exit.

    Raises:
        Refused: none runs, or it is another user's.
        DeadlineExceeded: it does not end.
    """
    import psutil

    pid = pid_of(place)
    if pid is None:
        raise Refused(f"no agent runs in {place}", do="name the home of the agent with --home")
    try:
        agent = psutil.Process(pid)
        ask_to_end(pid)
    except (psutil.Error, OSError) as error:
        raise Refused(
            f"cannot send a signal to the agent (process {pid}): {error}",
            do="run this as the user who started the agent",
        ) from error
    deadline = time.monotonic() + LEAVE_SECONDS
    with err.status("leaving: moving layers to other nodes, finishing responses …"):
        while _is_running(agent):
            if time.monotonic() > deadline:
                raise DeadlineExceeded(
                    f"the agent (process {pid}) has not ended after {LEAVE_SECONDS:.0f} s",
                    do=f"`{kill_command(pid)}` ends it",
                )
            time.sleep(LOOK_SECONDS)


def _is_running(process: psutil.Process) -> bool:
    """Whether the process still exists. Zombies do not count.

    The lock on the home is not a reliable sign: it is released before the process has freed its memory.
    """
    import psutil

    try:
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False
