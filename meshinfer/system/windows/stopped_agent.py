"""Stops the agent during an update, because Windows cannot move a loaded library. A bare Python imports this module."""

from __future__ import annotations

import json
import subprocess
import sys
import time
from collections.abc import Generator
from contextlib import contextmanager, suppress
from pathlib import Path

from meshinfer.system.environments import program_of
from meshinfer.system.install_steps import UPDATING, say

STILL_IN_USE = 3
"""The exit code with which `meshinfer.cli.updating` refuses an update."""
_POLL_SECONDS = 5.0


@contextmanager
def agent_stopped(environment: Path) -> Generator[None]:
    """Stop the agent once it is idle, and restart it afterwards, even after a failure."""
    step = [program_of(environment, "python"), "-P", "-m", UPDATING]  # of the release that is installed at that moment
    variables, stopped = {}, None
    with suppress(OSError, ValueError):  # nothing is installed yet
        is_busy, variables = json.loads(subprocess.run([*step, "state"], capture_output=True, check=False).stdout)
        if is_busy:
            say("Waiting until the agent is idle. Keep this terminal open.")
        while is_busy:
            time.sleep(_POLL_SECONDS)
            is_busy, variables = json.loads(subprocess.run([*step, "state"], capture_output=True, check=False).stdout)
        stopped = subprocess.run([*step, "stop"], stdout=subprocess.PIPE, check=False)
    try:
        if stopped and stopped.returncode == STILL_IN_USE:
            sys.exit(1)
        yield
    finally:
        if stopped and b"service" in stopped.stdout:
            subprocess.call([*step, "resume"])
        elif variables:
            subprocess.call([*step, "start"], env=variables)
