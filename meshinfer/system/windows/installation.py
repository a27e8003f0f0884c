"""Installs meshinfer for this user. `scripts/install.ps1` runs this file with a bare Python interpreter.

installation.py DIRECTORY SOURCE, where SOURCE is a clone or a wheel.

    DIRECTORY/env   the virtual environment. It has a copy of meshinfer, so SOURCE may be deleted.
    DIRECTORY/bin   holds only `meshinfer.exe`, and is added to the PATH
"""

from __future__ import annotations

import ctypes
import json
import ntpath
import os
import shutil
import subprocess
import sys
import tempfile
import zipfile
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from pathlib import Path

STILL_IN_USE = 3
"""The exit code with which `meshinfer.cli.updating` refuses an update."""

_ELSEWHERE = ("PIP_TARGET", "PIP_PREFIX", "PIP_ROOT", "PIP_PYTHON", "PYTHONPATH", "PYTHONHOME")
_CPP_RUNTIME = ("msvcp140.dll", "vcomp140.dll")
_UPDATING = "meshinfer.cli.updating"


def say(text: str) -> None:
    print(text, flush=True)  # noqa: T201


def _succeeds(*command: str | Path, quiet: bool = False) -> bool:
    output, errors = (subprocess.DEVNULL, subprocess.DEVNULL) if quiet else (sys.stdout, sys.stderr)
    try:
        return subprocess.run(command, stdout=output, stderr=errors, check=False).returncode == 0
    except OSError:
        return False


class Installation:
    def __init__(self, directory: Path, name: str = "env") -> None:
        self._environment = directory / name
        self._replaced = self._environment / ".meshinfer-replaced"
        self._mark = self._environment / ".meshinfer-made"
        self._python = self._environment / "Scripts" / "python.exe"
        self._command = directory / "bin" / "meshinfer.exe"

    def install(self, source: Path, scratch: Path) -> None:
        with self.agent_stopped():
            self._make_environment()
            say(f"Installing meshinfer and what it needs in {self._environment}")
            self._install_packages(source, scratch)
            self._provide_cpp_runtime()
            if not _succeeds(self._python, "-P", "-c", "import meshinfer.transport.libp2p"):
                sys.exit("A library does not load (see above).")
            self._copy_command()
            self._restore_extras()
            self._install_engines()
        self._finish()

    def replace(self, rename: Callable[[], None]) -> None:
        """Call `rename`, which puts a finished environment in place of the installed one."""
        with self.agent_stopped():
            rename()
            self._copy_command()

    @contextmanager
    def agent_stopped(self) -> Generator[None]:
        """Stop the agent while this context is open, and restart it afterwards, even after a failure.

        Windows cannot replace the libraries that a process has loaded.
        """
        is_busy, variables = self._agent_state()
        if is_busy:
            sys.exit("The agent may be serving a request or a pull. Run this again later, or after `meshinfer leave`.")
        stopped = None
        if _succeeds(self._python, "-P", "-c", f"import {_UPDATING}", quiet=True):
            stopped = subprocess.run(self._step("stop"), stdout=subprocess.PIPE, check=False)
        try:
            if stopped and stopped.returncode == STILL_IN_USE:
                sys.exit(1)
            yield
        finally:
            if stopped and b"service" in stopped.stdout:
                _succeeds(*self._step("resume"))
            elif variables:
                with suppress(OSError):  # the failed installation has left no Python
                    subprocess.run(self._step("start"), env=variables, check=False)

    def _step(self, name: str, *arguments: Path) -> list[str | Path]:
        """The command that runs a step of `_UPDATING` in whichever release is installed at this moment."""
        return [self._python, "-P", "-m", _UPDATING, name, *arguments]

    def _agent_state(self) -> tuple[bool, dict[str, str]]:
        """Whether the agent is busy, and its environment variables if it runs in the background."""
        try:
            asked = subprocess.run(self._step("state"), capture_output=True, check=False)
            is_busy, variables = json.loads(asked.stdout)
        except OSError, ValueError:  # nothing is installed yet
            return False, {}
        return is_busy, variables

    def _make_environment(self) -> None:
        same = f"import pip, sys; sys.exit((sys.base_prefix, sys.version) != {(sys.base_prefix, sys.version)!a})"
        if _succeeds(self._python, "-I", "-c", same, quiet=True):
            return
        self._environment.mkdir(parents=True, exist_ok=True)
        if any(self._environment.iterdir()) and not self._is_ours():
            sys.exit(
                f"meshinfer did not make {self._environment}, so it stays as it is. Move it away, and run this again."
            )
        say(f"Making a virtual environment with Python {sys.version.split()[0]}")
        self._mark.touch()
        # Only the packages are replaced, because the user may have put other files beside them.
        if (packages := self._environment / "Lib").is_dir():
            if self._replaced.exists():
                shutil.rmtree(packages)
            else:  # keep the old packages until their extras are restored, even if this run fails
                packages.rename(self._replaced)
        if not _succeeds(sys.executable, "-I", "-m", "venv", self._environment):
            sys.exit(f"{self._environment} cannot be made (see above).")

    def _is_ours(self) -> bool:
        """Whether meshinfer created this virtual environment.

        Releases up to 0.6.0 left no marker file, but `pyvenv.cfg` records their `venv --clear` command.
        """
        config = self._environment / "pyvenv.cfg"
        return self._mark.exists() or (config.is_file() and b" --clear " in config.read_bytes())

    def _restore_extras(self) -> None:
        if self._replaced.exists() and _succeeds(*self._step("restore", self._replaced)):
            shutil.rmtree(self._replaced, ignore_errors=True)

    def _install_packages(self, project: Path, scratch: Path) -> None:
        """Install meshinfer and its dependencies with the `locked_install.py` in `project`, a clone or a wheel."""
        program, root = "meshinfer/system/locked_install.py", project
        if not project.is_dir():
            root = scratch / "unpacked"
            with zipfile.ZipFile(project) as wheel:
                wheel.extractall(root, [program, "meshinfer/system/requirements.txt"])
        if not _succeeds(self._python, "-I", root / program, project):
            sys.exit(1)

    def _provide_cpp_runtime(self) -> None:
        """Install Microsoft's C++ runtime for the engines if it is missing, or tell the user how to.

        On most machines, another program has already installed the runtime.
        """
        places = (Path(sys.base_prefix), Path(os.environ["SYSTEMROOT"], "System32"))
        if all(any((place / name).exists() for place in places) for name in _CPP_RUNTIME):
            return
        winget = ["winget", "install", "--exact", "--id", "Microsoft.VCRedist.2015+.x64", "--source", "winget"]
        say("Installing Microsoft's Visual C++ runtime. Windows asks for an administrator's consent.")
        if not _succeeds(*winget):
            say("This laptop computes only after an administrator has installed the Visual C++ runtime:")
            say("    https://aka.ms/vs/17/release/vc_redist.x64.exe")

    def _copy_command(self) -> None:
        """Copy `meshinfer.exe` to `bin`. The launcher contains the path of its Python, so a copy works anywhere."""
        self._command.parent.mkdir(exist_ok=True)
        shutil.copyfile(self._python.with_name(self._command.name), self._command)

    def _install_engines(self) -> None:
        gpus = subprocess.run([self._command, "config", "get", "gpus"], capture_output=True, check=False).stdout
        # Try MLX's CUDA build on every run, because a driver may have been installed since. Without a suitable NVIDIA
        # GPU, this does nothing.
        wants_gpu = os.environ.get("CUDA_VISIBLE_DEVICES", "all") and gpus.strip() != b"none"
        if wants_gpu and not _succeeds(self._python, "-P", "-m", "meshinfer.engine.mlx.machine.cuda"):
            say("Going on without MLX's CUDA build.")
        if not _succeeds(self._command, "engine", "install", "--prebuilt"):
            say("Going on without llama.cpp, so models are slow here. `meshinfer engine install` adds it later.")

    def _finish(self) -> None:
        if not _succeeds(self._command, "version"):
            sys.exit(f"{self._command} does not run. A virus scanner or a policy may block it.")
        _succeeds(*self._step("firewall"))
        _succeeds(*self._step("apply"))
        is_new = add_to_user_path(str(self._command.parent))
        first = shutil.which("meshinfer")
        if first and not Path(first).samefile(self._command):
            say(f"The command is {self._command}, but {first} comes before it on the PATH.")
        say(f"Installed. {'In a new terminal, start' if is_new else 'Start'} with:   meshinfer up")
        say(
            "To join another laptop's mesh first, with the code that `meshinfer invite` shows there:   meshinfer join CODE"
        )


def path_with(path: str, directory: str) -> str:
    """Return the PATH value `path` with `directory` appended if it is missing. Other entries are left unchanged."""

    def plain(entry: str) -> str:
        return ntpath.normcase(ntpath.normpath(ntpath.expandvars(entry.strip('" '))))

    if plain(directory) in map(plain, path.split(";")):
        return path
    return f"{path.removesuffix(';')};{directory}" if path else directory


def add_to_user_path(directory: str, key_name: str = "Environment") -> bool:
    """Append `directory` to the user's PATH in the registry. Returns False if it was already there.

    The registry is edited directly, because `setx` would truncate the value to 1,024 characters and the .NET API would
    expand its variables.
    """
    assert sys.platform == "win32"
    import winreg  # noqa: PLC0415
    from ctypes import wintypes  # noqa: PLC0415

    with winreg.CreateKeyEx(winreg.HKEY_CURRENT_USER, key_name, 0, winreg.KEY_READ | winreg.KEY_SET_VALUE) as key:
        path, kind = "", winreg.REG_EXPAND_SZ
        with suppress(FileNotFoundError):
            path, kind = winreg.QueryValueEx(key, "Path")
        if (longer := path_with(path, directory)) == path:
            return False
        winreg.SetValueEx(key, "Path", 0, kind, longer)
    # Broadcast the change, so that Explorer reloads the variables and passes them to new terminals.
    send = ctypes.WinDLL("user32", use_last_error=True).SendMessageTimeoutW
    number = wintypes.UINT
    send.argtypes = [wintypes.HWND, number, wintypes.WPARAM, wintypes.LPCWSTR, number, number, wintypes.LPVOID]
    all_windows, setting_change, skip_hung = 0xFFFF, 0x1A, 0x2
    send(all_windows, setting_change, 0, "Environment", skip_hung, 1000, None)
    return True


def main() -> None:
    directory, source = sys.argv[1:]
    for name in _ELSEWHERE:
        os.environ.pop(name, None)
    os.environ["PIP_USER"] = "0"
    sys.stdout.reconfigure(errors="replace")  # pyright: ignore[reportAttributeAccessIssue]
    try:
        with tempfile.TemporaryDirectory(prefix="meshinfer-", ignore_cleanup_errors=True) as scratch:
            Installation(Path(directory).absolute()).install(Path(source), Path(scratch))
    except (OSError, KeyError, zipfile.BadZipFile) as error:
        # KeyError and BadZipFile mean a damaged wheel.
        sys.exit(f"meshinfer cannot be installed: {error}")
    except KeyboardInterrupt:
        sys.exit("Interrupted. Run this again to complete the installation.")


if __name__ == "__main__":
    main()
