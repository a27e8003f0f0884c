"""Which operating system this is, for features and advice that exist on only one of them."""

from __future__ import annotations

import os
import sys


def system_name() -> str:
    """Python's name of the system: `linux`, `darwin` or `win32`."""
    return sys.platform


def is_linux() -> bool:
    return system_name() == "linux"


def is_macos() -> bool:
    return system_name() == "darwin"


def user_id() -> int:
    """The number of the user who runs this process."""
    return os.getuid()
