"""Starts engine processes (`python -m meshinfer.runner …`) for all parts of the agent.

- A new interpreter is executed, not forked, because MLX does not survive a fork.
- The environment contains no secrets (join code, API key, the hub's token). The engine does not need them, and a process's environment
  can be read by other processes.
- The process has its own session, so a Ctrl-C in the terminal only reaches the agent. The agent then ends its processes
  in order, and an engine never looks as if it had crashed.
- The process is killed when the wait for it is cancelled.
"""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Sequence
from typing import Any

import trio

from meshinfer.system.processes import without_secrets


def engine_command(*arguments: str) -> list[str]:
    """The command line of `meshinfer.runner` with these arguments."""
    # -P: do not import modules from the current directory, which may contain a file named mlx.py.
    return [sys.executable, "-P", "-m", "meshinfer.runner", *arguments]


def engine_options() -> dict[str, Any]:
    """The options that every engine process needs, for `subprocess.Popen` or trio."""
    return {
        "stdin": subprocess.DEVNULL,
        "env": without_secrets(),
        "start_new_session": True,
    }


async def run_engine(arguments: Sequence[str], seconds: float) -> subprocess.CompletedProcess[bytes] | None:
    """Run a short job and return its result, whatever its exit code. Returns None and kills it after `seconds`.

    Raises:
        OSError: the process cannot be started.
    """
    with trio.move_on_after(seconds):
        return await trio.run_process(
            engine_command(*arguments),
            capture_stdout=True,
            capture_stderr=True,
            check=False,
            deliver_cancel=_kill,
            **engine_options(),
        )
    return None


async def _kill(process: trio.Process) -> None:
    process.kill()
