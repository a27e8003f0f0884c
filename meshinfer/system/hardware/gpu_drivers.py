"""Reads GPU driver versions and memory sizes from the operating system, without initialising any GPU."""

from __future__ import annotations

import platform
import sys
from contextlib import suppress
from pathlib import Path

import psutil

from meshinfer.system.hardware import nvidia
from meshinfer.system.host import AMD, INTEL, NVIDIA, display_vendors

# ruff: noqa: PLC0415 - pywin32 is loaded at its first use

_DRIVER_FILES = ("usr/share/vulkan/icd.d/*", "etc/vulkan/icd.d/*", "opt/rocm*/.info/version", "usr/lib/wsl/lib/*")
"""Glob patterns of files that an update of a GPU driver's package replaces."""
_LEAST_VRAM_BYTES = 5 * 2**30
"""The smallest VRAM size that counts as a discrete GPU.

Firmware commonly reserves up to 4 GiB for an integrated GPU, and the driver reports that as VRAM.
"""


def driver_versions(root: Path = Path("/")) -> str:
    """A text that changes with an update of any GPU driver. It includes the kernel's version, because kernels ship drivers."""
    if sys.platform == "win32":
        from meshinfer.system.windows import host

        return " ".join(host.display_drivers())
    facts = [platform.release(), platform.version()]
    with suppress(OSError):
        facts.append((root / "sys/module/nvidia/version").read_text(encoding="utf-8"))
    for path in sorted(path for pattern in _DRIVER_FILES for path in root.glob(pattern)):
        with suppress(OSError):
            facts.append(f"{path.name} {path.stat().st_mtime_ns}")
    return " ".join(facts)


def reserved_bytes(bus_id: str, root: Path = Path("/")) -> int:
    """Return the RAM that the firmware reserves for the integrated GPU at this PCI address; 0 if none or unknown."""
    if sys.platform == "win32":
        from meshinfer.system.windows import host

        return max(0, host.installed_memory_bytes() - psutil.virtual_memory().total)
    try:
        return int((root / "sys/bus/pci/devices" / bus_id / "mem_info_vram_total").read_bytes())
    except OSError, ValueError:
        return 0


def largest_gpu_bytes(root: Path = Path("/")) -> int | None:
    """The VRAM of the largest GPU. 0 if it shares the RAM or its driver reports no size, and None without a GPU. Blocks."""
    vendors = display_vendors() or frozenset[int]()
    if not vendors & {AMD, INTEL, NVIDIA}:
        return None
    sizes = [reserved_bytes(device.name, root) for device in root.glob("sys/bus/pci/devices/*")]
    sizes = [size for size in sizes if size >= _LEAST_VRAM_BYTES]
    if NVIDIA in vendors:
        with suppress(nvidia.NoDriver):
            sizes += [gpu.total_bytes for gpu in nvidia.list_gpus()]
    return max(sizes, default=0 if vendors & {AMD, INTEL} else None)
