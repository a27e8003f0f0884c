"""Formats the entries of a log."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

from meshinfer.cli.output.terminal import printable, without_details

if TYPE_CHECKING:
    from meshinfer.wire.logs import LogEntry


def log_line(entry: LogEntry) -> str:
    """The local time, the level if it is a problem, and the text. Only details speak of seats and epochs."""
    level = f"{entry.level}: " if entry.level in {"warning", "error"} else ""
    text = entry.text if entry.level == "detail" else without_details(entry.text)
    return printable(f"{time.strftime('%Y-%m-%d %H:%M:%S', time.localtime(entry.time))} {level}{text}")
