"""Fakes NVIDIA GPUs for other processes or this one: an `nvidia-smi`, and the record of MLX's CUDA build."""

from __future__ import annotations

import os
import shlex
from collections.abc import Sequence
from pathlib import Path

from meshinfer.system.hardware.nvidia import MLX_LIBRARY, mlx_library
from meshinfer.system.host import is_windows


def gpu_uuid(index: int) -> str:
    return f"GPU-{index:a>8}-0000-4000-8000-000000000000"


def gpu_line(index: int, free_mib: int = 24000, driver: str = "580.65.06", capability: str = "8.9") -> str:
    """What nvidia-smi prints about a GPU."""
    return f"{index}, {gpu_uuid(index)}, {free_mib + 64}, {free_mib}, {driver}, {capability}, NVIDIA GeForce RTX 4090"


def fake_nvidia_smi(directory: Path, lines: Sequence[str], exit_code: int = 0, bus_lines: Sequence[str] = ()) -> None:
    """Write an `nvidia-smi` that prints `lines`, or `bus_lines` if it is asked for PCI addresses."""
    if is_windows():
        for name, each in (("gpus.txt", lines), ("bus.txt", bus_lines)):
            (directory / name).write_text("".join(f"{line}\n" for line in each), encoding="utf-8")
        script = 'set "query=%~1"\nif "%query:~-6%"=="bus_id" (type "%~dp0bus.txt") else (type "%~dp0gpus.txt")'
        (directory / "nvidia-smi.cmd").write_text(f"@echo off\n{script}\nexit {exit_code}\n", encoding="utf-8")
        return
    script = f"case $1 in *bus_id) set -- {shlex.join(bus_lines)};; *) set -- {shlex.join(lines)};; esac"
    program = directory / "nvidia-smi"
    program.write_text(f"#!/bin/sh\n{script}\nprintf '%s\\n' \"$@\"\nexit {exit_code}\n", encoding="utf-8")
    program.chmod(0o755)


def fake_gpus(
    directory: Path, lines: Sequence[str], *, exit_code: int = 0, library_bytes: int | None = None
) -> dict[str, str]:
    """Write the fakes into `directory`, and return the environment variables under which they are found.

    Args:
        directory: is created.
        lines: the output of nvidia-smi.
        exit_code: of nvidia-smi.
        library_bytes: size of the library in the record of mlx-cuda-13. By default that of the installed library, which then
            counts as the CUDA build.
    """
    record = directory / "mlx_cuda_13-0.dist-info" / "RECORD"
    record.parent.mkdir(parents=True, exist_ok=True)
    record.with_name("METADATA").write_text("Metadata-Version: 2.1\nName: mlx-cuda-13\nVersion: 0\n", encoding="utf-8")
    record.write_text(f"{MLX_LIBRARY},sha256=0,{library_bytes or mlx_library().stat().st_size}\r\n", encoding="utf-8")
    fake_nvidia_smi(directory, lines, exit_code)
    return {
        name: os.pathsep.join(filter(None, (str(directory), os.environ.get(name)))) for name in ("PATH", "PYTHONPATH")
    }
