"""Which operating system this is, for features and advice that exist on only one of them."""

from __future__ import annotations

import os
import platform
import socket
import sys
from contextlib import suppress
from pathlib import Path
from typing import Literal

# ruff: noqa: PLC0415 - pywin32 is loaded at its first use

AMD, INTEL, NVIDIA = 0x1002, 0x8086, 0x10DE
"""PCI vendor ids."""
_PCI_DEVICES = Path("/sys/bus/pci/devices")
_WINDOWS_PROCESSORS = {"AMD64": "x86_64", "ARM64": "arm64"}
LINUX_RUNNER_BYTES = 85 * 1024**2


def system_name() -> str:
    """Python's name of the system: `linux`, `darwin` or `win32`."""
    return sys.platform


def is_linux() -> bool:
    return system_name() == "linux"


def is_macos() -> bool:
    return system_name() == "darwin"


def is_windows() -> bool:
    return system_name() == "win32"


def platform_name() -> str:
    """System and processor, as on a node's card: `Linux x86_64`, `Darwin arm64` or `Windows x86_64`."""
    processor = platform.machine()
    return f"{platform.system()} {_WINDOWS_PROCESSORS.get(processor, processor)}"


def host_name() -> str:
    """Return a printable host name without its domain. Linux allows an empty name or arbitrary bytes."""
    label = socket.gethostname().lstrip(". ").partition(".")[0]
    return "".join(each if each.isprintable() else "?" for each in label).strip() or "unnamed"


def user_id() -> int:
    """The number of the user who runs this process. On Windows it is the last part of the SID."""
    if sys.platform == "win32":
        from meshinfer.system.windows.host import user_sid

        return int(user_sid().rpartition("-")[2])
    return os.getuid()


def gpu_api() -> Literal["metal", "cuda"]:
    """The GPU programming interface of this system: Metal on macOS, otherwise CUDA."""
    return "metal" if is_macos() else "cuda"


def has_symbol_interposition() -> bool:
    """Whether a library can replace the functions of one that is loaded later, as the CPU kernels do with MLX's."""
    return is_linux()


def has_smart_app_control() -> bool:
    """Whether Windows blocks unsigned programs that Microsoft does not know."""
    if sys.platform == "win32":
        from meshinfer.system.windows import host

        return host.has_smart_app_control()
    return False


def display_vendors() -> frozenset[int] | None:
    """Return the PCI vendor ids of the display controllers, or None if unknown. On Linux, no GPU driver is needed."""
    if sys.platform == "win32":
        from meshinfer.system.windows import host

        return host.display_vendors()
    if not is_linux():
        return None
    found: set[int] = set()
    for device in _PCI_DEVICES.glob("*"):
        with suppress(OSError, ValueError):
            if (device / "class").read_text(encoding="utf-8").startswith("0x03"):
                found.add(int((device / "vendor").read_text(encoding="utf-8"), 16))
    return frozenset(found)


def has_unified_memory(platform: str | None = None) -> bool:
    """Whether GPUs share main memory on `platform`, which defaults to this system."""
    return (platform or system_name()) == "darwin"


def runner_overhead_bytes() -> int:
    """Return the memory that a runner process needs in addition to its tensors.

    It was measured at 80 to 95 MiB on Linux CPUs, for models of all sizes. The value for macOS and Windows is an
    unmeasured upper bound.
    """
    return LINUX_RUNNER_BYTES if is_linux() else 192 * 1024**2
