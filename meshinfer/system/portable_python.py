"""The files of this Python, for another Windows laptop. Windows ships no Python, but can run a copy from any folder."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from pathlib import Path

_LEFT_OUT = {"site-packages", "__pycache__", "test", "idlelib", "tkinter", "turtledemo"}
_CPP_RUNTIME = ("msvcp140*.dll", "vcomp140.dll", "vcruntime140*.dll", "concrt140.dll")
"""The DLLs of the Visual C++ runtime, which the engines need.

Installing the runtime takes an administrator, but copies beside python.exe work without installation.
"""


def own_python_files() -> Iterator[tuple[str, Path]]:
    return python_files(Path(sys.base_prefix), Path(os.environ["SYSTEMROOT"], "System32"))


def python_files(prefix: Path, system: Path) -> Iterator[tuple[str, Path]]:
    """Yield (relative path, file) for the interpreter and its standard library. Later duplicates take precedence."""
    for pattern in ("python*.exe", "*.dll", "LICENSE*", "DLLs/*.*", "Library/bin/*.dll"):  # conda uses Library/bin
        yield from ((file.relative_to(prefix).as_posix(), file) for file in prefix.glob(pattern))
    for directory, folders, names in os.walk(prefix / "Lib"):
        folders[:] = sorted(set(folders) - _LEFT_OUT)
        yield from ((Path(directory, name).relative_to(prefix).as_posix(), Path(directory, name)) for name in names)
    if not (prefix / "msvcp140.dll").exists():
        yield from ((file.name.lower(), file) for pattern in _CPP_RUNTIME for file in system.glob(pattern))
