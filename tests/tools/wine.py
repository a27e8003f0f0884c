"""Runs Windows programs under Wine, each group of them on a Windows of its own. `./scripts/test-windows` makes the environment.

    with wine_session(environment, scratch) as windows:
        windows.run("-m", "pytest")

A session has a new Wine prefix, so it shares no registry, user directory or process with another. As a program, this module
runs one agent, and stands for it towards `meshinfer.system.agent_process` (`machines.WindowsMachines`).
"""

from __future__ import annotations

import ctypes
import os
import shutil
import signal
import stat
import subprocess
import sys
import tempfile
import time
from collections.abc import Generator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import platformdirs
import psutil

from meshinfer.system.priority import take_short_slices

USER = "Zoë Smith"
"""So every home and temporary directory has a space and a non-ASCII letter in its path."""
ORPHAN_SECONDS = 20.0
"""How long the children of an agent may outlive it."""
_CHECKOUT = Path(__file__).parents[2]
_SET_CHILD_SUBREAPER = 36
_LINUX_VARIABLES = ("MESHINFER_CACHE", "PYTHONHOME", "PYTHONIOENCODING", "PYTHONPATH", "PYTHONUTF8", "VIRTUAL_ENV", "DISPLAY",
                    "WAYLAND_DISPLAY", "SHELL")  # fmt: skip
_WITH_WINDOWS_PIPE = """
import os, subprocess, sys, threading
child = subprocess.Popen([sys.executable, *sys.argv[1:]], stdin=subprocess.PIPE)
threading.Thread(target=lambda: (os.read(0, 1), child.stdin.close()), daemon=True).start()
os._exit(child.wait())
"""
"""Passes the end of standard input on. Wine cannot peek into a Linux pipe, so an agent would take one for closed."""
_OWN_SOCKETS = (
    "import os, sys; name = 'meshinfer.system.windows.connections'; sys.modules[name] = type(sys)(name); "
    "sys.modules[name].process_at = lambda *_, pid=os.getpid(): pid"
)
"""A line for a .pth file that attributes each connection to the asking process. Wine's table has 0 for every process."""


def windows_path(path: Path | str) -> str:
    """The name of a Linux file under Wine."""
    return "Z:" + str(Path(path).absolute()).replace("/", "\\")


@dataclass(frozen=True, slots=True)
class WineEnvironment:
    """The parts that sessions share."""

    directory: Path

    @property
    def base(self) -> Path:
        """The installation of Python."""
        return self.directory / "python"

    @property
    def prefix(self) -> Path:
        """The template of the sessions' prefixes."""
        return self.directory / "prefix"

    @property
    def kernels(self) -> Path:
        """The CPU kernels for llama.cpp, and the result of their trial."""
        return self.directory / "ggml-kernels"

    @property
    def venv(self) -> Path:
        return self.directory / "venv"

    @property
    def python(self) -> Path:
        """The launcher of the virtual environment. The interpreter is its child."""
        return self.venv / "Scripts" / "python.exe"

    def variables(self, prefix: Path) -> dict[str, str]:
        """The environment variables of Wine's programs."""
        return {name: value for name, value in os.environ.items() if name not in _LINUX_VARIABLES} | {
            "WINEPREFIX": str(prefix),
            "WINEDEBUG": os.environ.get("WINEDEBUG", "-all"),
            "WINEPATH": ";".join(map(windows_path, (self.python.parent, self.base, self.base / "Library" / "bin"))),
            # No Mono, Gecko, debugger or menu entries. Microsoft's C library, because Wine 8's lacks numpy's `crealf`.
            "WINEDLLOVERRIDES": "mscoree,mshtml,winedbg.exe,winemenubuilder.exe=;ucrtbase=n,b",
            "LC_ALL": "C.UTF-8",  # of file names; Windows programs get code page 1252
            "USER": USER,
        }


@dataclass(frozen=True, slots=True)
class WineSession:
    """A running Windows."""

    environment: WineEnvironment
    variables: dict[str, str]

    def run(self, *arguments: str, python: Path | None = None, stdin: int | None = None) -> int:
        """Run the Windows Python, and return its exit code."""
        # Under Wine 8, Python does not start if its output is a Linux file.
        copiers = {
            name: subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=descriptor, start_new_session=True)
            for name, descriptor in (("stdout", 1), ("stderr", 2))
            if stat.S_ISREG(os.fstat(descriptor).st_mode)
        }
        pipes = {name: copier.stdin for name, copier in copiers.items()}
        command = ["wine", str(python or self.environment.python), *arguments]
        process = subprocess.Popen(
            command, env=self.variables, stdin=stdin, stdout=pipes.get("stdout"), stderr=pipes.get("stderr")
        )
        code = wait_reaping(process)
        for copier in copiers.values():
            with suppress(subprocess.TimeoutExpired):  # an orphan holds the pipe
                copier.communicate(timeout=1)
        return code


def wait_reaping(process: subprocess.Popen[bytes]) -> int:
    """Wait for a child and return its exit code. Meanwhile reap adopted processes, which would count as alive."""
    while (ended := os.wait())[0] != process.pid:
        pass
    process.returncode = os.waitstatus_to_exitcode(ended[1])
    return process.returncode


@contextmanager
def adopting_orphans() -> Generator[None]:
    """Become the parent of all orphaned descendants, and kill all descendants at the end. Wine detaches every process."""
    ctypes.CDLL(None).prctl(_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    try:
        yield
    finally:
        while descendants := psutil.Process().children(recursive=True):
            for process in descendants:
                with suppress(psutil.NoSuchProcess):
                    process.kill()
            psutil.wait_procs(descendants, timeout=1)


@contextmanager
def wine_session(
    environment: WineEnvironment, scratch: Path | None = None, launcher: Sequence[str] = ()
) -> Generator[WineSession]:
    """Boot a Windows, with its prefix in `scratch`. At the end all descendants of this process are killed.

    `launcher` comes before the commands that start Wine's server, such as one that enters a network namespace.
    """
    take_short_slices()  # most calls of Windows wake Wine's server, which on busy cores would wait for a whole slice
    with tempfile.TemporaryDirectory(prefix="meshinfer-wine-", dir=scratch) as directory, adopting_orphans():
        prefix = Path(directory, "prefix")
        _clone(environment.prefix, prefix, environment.kernels)
        variables = environment.variables(prefix) | {"TMPDIR": directory}  # for the socket of Wine's server
        # Started by the first program, Wine's services would keep its pipes open. Ctrl-C must not end them.
        quiet = subprocess.DEVNULL
        start = partial(
            subprocess.Popen, env=variables, stdin=quiet, stdout=quiet, stderr=quiet, start_new_session=True
        )
        for command in (("wineserver", "--persistent"), ("wine", "cmd", "/c", "exit")):
            if code := start((*launcher, *command)).wait():
                raise subprocess.CalledProcessError(code, command)
        start((*launcher, "wine", "notepad"))  # so would the desktop, which lives as long as a window
        yield WineSession(environment, variables)


def _clone(template: Path, prefix: Path, kernels: Path) -> None:
    system = template / "drive_c" / "windows"
    shutil.copytree(template, prefix, symlinks=True, ignore=lambda at, _: os.listdir(at) if Path(at) == system else ())  # noqa: PTH208
    (prefix / "drive_c" / "windows").rmdir()
    (prefix / "drive_c" / "windows").symlink_to(system)
    (prefix / "drive_c" / "meshinfer.pth").write_text(f"{windows_path(_CHECKOUT)}\n{_OWN_SOCKETS}", encoding="utf-8")
    # The test models are downloaded once for both systems.
    assets = platformdirs.user_cache_path("meshinfer", appauthor=False) / "test-assets"
    cache = prefix / "drive_c" / "users" / USER / "AppData" / "Local" / "meshinfer" / "Cache"
    for directory in (assets, cache):
        directory.mkdir(parents=True, exist_ok=True)
    (cache / assets.name).symlink_to(assets)
    if kernels.is_dir():
        (cache / kernels.name).symlink_to(kernels)


def _pythons() -> list[psutil.Process]:
    found: list[psutil.Process] = []
    for process in psutil.Process().children(recursive=True):
        with suppress(psutil.NoSuchProcess):
            if process.name() == "python.exe" and process.status() != psutil.STATUS_ZOMBIE:
                found.append(process)
    return found


def _run_agent(directory: str, scratch: str, _linux_python: str, *arguments: str) -> int:
    """Run an agent that ends with its standard input. SIGTERM closes that input."""
    read_end, write_end = os.pipe()
    with os.fdopen(write_end) as pipe, wine_session(WineEnvironment(Path(directory)), Path(scratch)) as windows:
        signal.signal(signal.SIGTERM, lambda _number, _frame: pipe.close())
        words = [windows_path(each) if each.startswith(scratch) else each for each in arguments]
        code = windows.run("-c", _WITH_WINDOWS_PIPE, *words, stdin=read_end)
        deadline = time.monotonic() + ORPHAN_SECONDS
        while orphans := _pythons():
            if time.monotonic() > deadline:
                sys.exit(f"{len(orphans)} processes outlived their agent")
            time.sleep(0.1)
        return code


if __name__ == "__main__":
    sys.exit(_run_agent(*sys.argv[1:]))
