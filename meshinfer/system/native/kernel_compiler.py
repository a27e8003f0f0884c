"""The compiler and the sources of the CPU kernels. They need GCC: the system's on Linux, and a pinned one on Windows."""

from __future__ import annotations

import hashlib
import os
import platform
import shutil
import sys
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from meshinfer.system.files import cache_directory
from meshinfer.system.host import is_linux, is_windows
from meshinfer.system.processes import without_secrets

ARITHMETIC = Path(__file__).parents[2] / "engine" / "kernels"
"""The sources that both engines compile."""
FLAGS = ("-std=c++20", "-O3", "-fPIC", "-pthread")
"""Compiler flags. With -O2 instead of -O3, the kernels run half as fast."""
CROSS_COMPILERS = {
    ("x86_64", ".so"): ("x86_64-linux-gnu-g++", "g++-x86-64-linux-gnu"),
    ("aarch64", ".so"): ("aarch64-linux-gnu-g++", "g++-aarch64-linux-gnu"),
    ("x86_64", ".dll"): ("x86_64-w64-mingw32-g++-posix", "g++-mingw-w64-x86-64-posix"),
}
"""Each cross-compiler's program and Debian package, keyed by the target processor and the library's suffix."""


@dataclass(frozen=True, slots=True)
class PinnedCompiler:
    """A ZIP archive whose only folder holds a compiler that runs from any place."""

    name: str
    url: str
    sha256: str

    @property
    def directory(self) -> Path:
        return cache_directory() / "compiler" / self.name

    @property
    def program(self) -> Path:
        return self.directory / "bin" / "g++.exe"


_WINDOWS_GCC = PinnedCompiler(
    "gcc-14.3.0",
    "https://github.com/xpack-dev-tools/gcc-xpack/releases/download/v14.3.0-1/xpack-gcc-14.3.0-1-win32-x64.zip",
    "9a2a1abf360112cbd0dd53ca1670b756ab7dbfa1134c11cb5a7008bdc824fb82",
)
"""From `npm view @xpack-dev-tools/gcc@14.3.0-1.1 xpack.binaries`."""


def pinned_compiler() -> PinnedCompiler | None:
    """The compiler that an installation may download. None where the system has a package for it."""
    return _WINDOWS_GCC if is_windows() else None


def find_compiler() -> str | None:
    """The path of g++. Windows' PATH is ignored, because a g++ there may be old, for 32 bits, or for Cygwin."""
    if pinned := pinned_compiler():
        return str(compiler_path(pinned.program.parent) / pinned.program.name) if pinned.program.exists() else None
    return shutil.which("g++")


def compiler_for(processor: str, suffix: str) -> str | None:
    """The path of a g++ for a key of `CROSS_COMPILERS`: this machine's own, or a cross-compiler."""
    if (is_windows() and suffix == ".dll") or (is_linux() and (processor, suffix) == (platform.machine(), ".so")):
        return find_compiler()
    return shutil.which(CROSS_COMPILERS[processor, suffix][0])


def compiler_path(directory: Path) -> Path:
    """A name of `directory` in ASCII, if Windows has one. GCC and its linker may use different code pages."""
    if sys.platform == "win32" and not str(directory).isascii():
        import win32api  # noqa: PLC0415

        with suppress(win32api.error):
            return Path(win32api.GetShortPathName(str(directory)))
    return directory


def compiler_environment(compiler: str, scratch: Path) -> dict[str, str]:
    """The compiler's environment variables. On Windows, its programs must find their own DLLs first."""
    variables = without_secrets()
    if is_windows():
        variables["PATH"] = f"{Path(compiler).parent}{os.pathsep}{variables.get('PATH', '')}"
    return variables | dict.fromkeys(("TMP", "TEMP", "TMPDIR"), str(scratch))  # a killed compiler leaves its files


@cache
def sources_digest(engine_sources: Path) -> str:
    """A digest of the shared sources and of an engine's own. It is the same on every system."""
    digest = hashlib.sha256()
    for folder in (ARITHMETIC, engine_sources):
        for source in sorted((*folder.glob("*.h"), *folder.glob("*.cpp")), key=lambda each: each.name):
            digest.update(source.name.encode() + source.read_bytes())
    return digest.hexdigest()
