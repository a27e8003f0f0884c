"""The user's own programs: the shell in which commands are typed, programs on the PATH, and their preferences."""

from __future__ import annotations

import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Literal

from meshinfer.system.host import is_windows
from meshinfer.system.windows import programs as windows

Shell = Literal["sh", "powershell"]


def user_shell() -> Shell:
    return "powershell" if is_windows() else "sh"


def find_program(name: str) -> str | None:
    """The path of a program on the PATH."""
    return windows.find_program(name) if is_windows() else shutil.which(name)


def program_command(path: str, arguments: Sequence[str]) -> list[str]:
    """The command that runs a program so that its arguments arrive unchanged."""
    return windows.program_command(path, arguments) if is_windows() else [path, *arguments]


def read_preferences(path: Path) -> Any:
    """The content of a property list of macOS. Raises `OSError` or `ValueError`."""
    content = path.read_bytes()
    import plistlib  # noqa: PLC0415 - loads an XML parser
    from xml.parsers.expat import ExpatError  # noqa: PLC0415

    try:
        return plistlib.loads(content)
    except ExpatError as error:
        raise ValueError(str(error)) from error
