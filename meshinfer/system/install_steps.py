"""Runs an installer's steps behind one progress bar. A bare Python imports this module."""

from __future__ import annotations

import errno
import os
import shutil
import subprocess
import sys
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path

from meshinfer.base.errors import MeshinferError
from meshinfer.system.environments import program_of

UPDATING = "meshinfer.cli.updating"
_BAR_WIDTH, _ERROR_LINES = 20, 25


def show_bar(share: float, text: str) -> None:
    """Draw the bar in a terminal. Without `text`, erase it."""
    if sys.stdout.isatty():
        width, bar = shutil.get_terminal_size().columns - 1, f"[{'#' * int(share * _BAR_WIDTH):{_BAR_WIDTH}}] {text}"
        print(f"{bar if text else '':{width}.{width}}", end="\r", flush=True)  # noqa: T201


def say(text: str) -> None:
    show_bar(0, "")
    print(text, flush=True)  # noqa: T201


def succeeds(environment: Path, *arguments: str | Path) -> bool:
    """Run the environment's Python, whose output is for the user."""
    return subprocess.call([program_of(environment, "python"), "-P", *arguments]) == 0


def run_step(share: float, title: str, environment: Path, *arguments: str | Path, **variables: str) -> str:
    """Run the environment's Python, with its latest line beside the bar. Returns the end of its output if it fails."""
    show_bar(share, title) if sys.stdout.isatty() else say(title)
    command, output, lines = [program_of(environment, "python"), "-P", *arguments], b"", list[str]()
    with subprocess.Popen(
        command, env=os.environ | variables, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
    ) as step:
        assert step.stdout is not None
        while chunk := os.read(step.stdout.fileno(), 65536):  # not by lines: pip may ask for a login
            lines = (output := output[-65536:] + chunk).decode(errors="replace").strip().splitlines()
            show_bar(share, f"{title}: {''.join(filter(str.isprintable, ''.join(lines[-1:]))).strip()}")
    show_bar(0, "")
    return ("\n".join(lines[-_ERROR_LINES:]) or "no message") if step.returncode else ""


@contextmanager
def installer_process() -> Generator[None]:
    """Remove the variables that redirect Python, and end the process with a message after any expected error."""
    for name in ("PYTHONPATH", "PYTHONHOME"):
        os.environ.pop(name, None)
    sys.stdout.reconfigure(errors="replace")  # pyright: ignore[reportAttributeAccessIssue]
    try:
        yield
    except MeshinferError as error:
        sys.exit(str(error))
    except (OSError, subprocess.CalledProcessError) as error:
        is_full = getattr(error, "errno", None) in (errno.ENOSPC, errno.EDQUOT)
        sys.exit(
            f"meshinfer cannot be installed: {error}. {'Free some space, and run' if is_full else 'Run'} this again."
        )
    except KeyboardInterrupt:
        say("Interrupted. Run this again to complete it.")
        sys.exit(130)
