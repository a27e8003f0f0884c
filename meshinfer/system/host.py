"""Which operating system this is, for features and advice that exist on only one of them."""

from __future__ import annotations

import os
import sys
from typing import Literal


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


def gpu_api() -> Literal["metal", "cuda"]:
    """How a GPU is programmed on this system."""
    return "metal" if is_macos() else "cuda"


def has_unified_memory(platform: str | None = None) -> bool:
    """Whether a GPU uses main memory on this system, or on the one with this name."""
    return (platform or system_name()) == "darwin"


def runner_overhead_bytes() -> int:
    """A runner's memory besides its arrays: 80 to 95 MiB on Linux CPUs, with models of all sizes. Macs are not measured, so
    this is an upper limit there.
    """
    return (85 if is_linux() else 192) * 1024**2
