"""The terminal and standard input."""

from __future__ import annotations

import select
import termios
from collections.abc import Generator
from contextlib import contextmanager, suppress

STDIN_PATH = "/dev/stdin"


@contextmanager
def without_echo(terminal: int) -> Generator[None]:
    """Switch off echo and line buffering of the terminal with this descriptor."""
    usual, quiet = termios.tcgetattr(terminal), termios.tcgetattr(terminal)
    quiet[3] &= ~(termios.ECHO | termios.ICANON)
    termios.tcsetattr(terminal, termios.TCSANOW, quiet)
    try:
        yield
    finally:
        with suppress(OSError, termios.error):  # the terminal may be closed
            termios.tcsetattr(terminal, termios.TCSANOW, usual)


def has_input(descriptor: int, timeout_seconds: float) -> bool:
    """Whether a pipe or socket has data, or is closed, within `timeout_seconds`."""
    return bool(select.select([descriptor], [], [], timeout_seconds)[0])
