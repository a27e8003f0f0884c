"""Installs meshinfer for this user. `scripts/install.ps1` runs this file with a bare Python interpreter.

installation.py DIRECTORY SOURCE, where SOURCE is a clone or a wheel.

    DIRECTORY/env   the virtual environment. It has a copy of meshinfer, so SOURCE may be deleted.
    DIRECTORY/bin   holds only `meshinfer.exe`, and is added to the PATH
"""

from __future__ import annotations

import ctypes
import filecmp
import json
import ntpath
import os
import shutil
import subprocess
import sys
import tempfile
import zipfile
from contextlib import suppress
from pathlib import Path

# ruff: noqa: PLC0415 - this file runs alone, and finds meshinfer only in SOURCE

_CPP_RUNTIME = ("msvcp140.dll", "vcomp140.dll")


def install(environment: Path, source: Path) -> None:
    """Install or replace meshinfer, from a clone or a wheel."""
    from meshinfer.system import staged_update as update
    from meshinfer.system.install_steps import UPDATING, say, succeeds

    def install_packages(staged: Path) -> None:
        if advice := _provide_cpp_runtime():
            say(advice)
        update.install_project(environment, staged, source)

    origin = json.dumps({"url": source.as_uri(), "dir_info" if source.is_dir() else "archive_info": {}})
    with update.only_installer(environment):
        update.try_and_exchange(environment, update.stage(environment, install_packages, origin))
        command = copy_command(environment)
        if subprocess.call([command, "engine", "install", "--prebuilt"]):
            say("Going on without llama.cpp, so models are slow here. `meshinfer engine install` adds it later.")
        update.activate(environment)
    succeeds(environment, "-m", UPDATING, "firewall")
    is_new = add_to_user_path(str(command.parent))
    if (first := shutil.which("meshinfer")) and not Path(first).samefile(command):
        say(f"The command is {command}, but {first} comes before it on the PATH.")
    say(f"Installed. {'In a new terminal, start' if is_new else 'Start'} with:   meshinfer up")
    say("To join another laptop's mesh first, with the code that `meshinfer invite` shows there:   meshinfer join CODE")


def _provide_cpp_runtime() -> str:
    """Install Microsoft's C++ runtime for the engines if it is missing. If that fails, return how the user can."""
    places = (Path(sys.base_prefix), Path(os.environ.get("SYSTEMROOT", "C:/Windows"), "System32"))
    if all(any((place / name).exists() for place in places) for name in _CPP_RUNTIME):
        return ""
    print("Installing Microsoft's Visual C++ runtime. Windows asks for an administrator's consent.", flush=True)  # noqa: T201
    with suppress(OSError):
        if not subprocess.call(
            ["winget", "install", "--exact", "--id", "Microsoft.VCRedist.2015+.x64", "--source", "winget"]
        ):
            return ""
    return "An administrator must install the Visual C++ runtime: https://aka.ms/vs/17/release/vc_redist.x64.exe"


def copy_command(environment: Path) -> Path:
    """Copy `meshinfer.exe` to `bin`. The launcher contains the path of its Python, so a copy works anywhere."""
    program, command = environment / "Scripts" / "meshinfer.exe", environment.parent / "bin" / "meshinfer.exe"
    if not (command.exists() and filecmp.cmp(program, command, shallow=False)):  # a running one cannot be replaced
        command.parent.mkdir(exist_ok=True)
        shutil.copyfile(program, command)
    return command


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
    import winreg
    from ctypes import wintypes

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
    directory, source = (Path(each).absolute() for each in sys.argv[1:])
    with tempfile.TemporaryDirectory(prefix="meshinfer-", ignore_cleanup_errors=True) as scratch:
        if source.is_file():
            try:
                shutil.unpack_archive(source, scratch, "zip")
            except (OSError, zipfile.BadZipFile) as error:
                sys.exit(f"meshinfer cannot be installed: {error}")
        sys.path.insert(0, scratch if source.is_file() else str(source))
        from meshinfer.system.install_steps import installer_process

        with installer_process():
            install(directory / "env", source)


if __name__ == "__main__":
    main()
