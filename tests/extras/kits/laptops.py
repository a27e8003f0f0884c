"""Blank laptops on one cable without internet: a minimal Debian in a chroot, and a Wine prefix without Python."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import threading
import uuid
from collections.abc import Generator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from filelock import FileLock

from meshinfer.system.files import cache_directory
from scripts.windows.environment import the_environment
from tests.cli.powershell import POWERSHELL
from tests.tools.real_agents.machines import CabledMachines
from tests.tools.wine import USER, windows_path, wine_session

SECONDS = 900
STICK = "/media/Zoë's stick"
COMMAND = "~/.local/bin/meshinfer"
ASK = ("run", "smollm2-135m", "What is the name of the capital of France?", "--temperature", "0", "--max-tokens", "12")
_HOME = "/home/zoë smith"
_ENTER = f"""
mount -t proc proc "$0/proc" && mount --rbind /dev "$0/dev" && mount -t sysfs sys "$0/sys" && hostname "$3" &&
{{ [ -z "$2" ] || mount --bind -o ro "$2" "$0{STICK}"; }} &&
exec chroot --userspec=1000:1000 "$0" env -i HOME="{_HOME}" PATH=/usr/bin:/bin SHELL=/bin/bash USER=zoe LANG=C.UTF-8 \\
    bash -c "cd && $1"
"""


def _minimal_debian() -> Path:
    """A Debian with nothing but wget added. It is made once for this machine."""
    root = cache_directory() / "test-assets" / "debian-minbase"
    root.parent.mkdir(parents=True, exist_ok=True)
    with FileLock(f"{root}.lock"):
        if not root.exists():
            shutil.rmtree(new := root.with_suffix(".new"), ignore_errors=True)
            subprocess.run(["debootstrap", "--variant=minbase", "--include=wget", "bookworm", new], check=True)
            new.rename(root)
    assert not [path for pattern in ("python*", "*gcc*", "*g++*") for path in root.glob(f"usr/bin/{pattern}")]
    return root


def _output(process: subprocess.Popen[str], code: int) -> str:
    """It does not wait for the end of the pipe, which a background agent inherits under Wine."""
    lines = list[str]()
    (reader := threading.Thread(target=lines.extend, args=(process.stdout,), daemon=True)).start()
    try:
        process.wait(SECONDS)
    finally:
        process.kill()
    reader.join(1)
    if not reader.is_alive():
        process.stdout.close()
    sys.stdout.write(output := "".join(lines))
    assert process.returncode == code, output[-4000:]
    return output


class DebianLaptop:
    """Its user has no root, and a space and an accent in the home's path."""

    def __init__(self, machines: CabledMachines, name: str) -> None:
        self.name, self.root = name, machines.move_in(name) / "root"
        self._launcher = machines.prefix(name)
        subprocess.run(["cp", "-a", "--reflink=auto", _minimal_debian(), self.root], check=True)
        (self.root / "etc" / "machine-id").write_text(uuid.uuid4().hex)
        with (self.root / "etc" / "passwd").open("a") as users:
            users.write(f"zoe:x:1000:1000::{_HOME}:/bin/bash\n")
        self.home = self.root / _HOME[1:]
        for folder in (self.home, self.root / STICK[1:]):
            folder.mkdir(parents=True)
        os.chown(self.home, 1000, 1000)

    def start(self, line: str, stick: Path | None = None) -> subprocess.Popen[str]:
        command = [
            *self._launcher,
            "unshare",
            "--mount",
            "--uts",
            "sh",
            "-c",
            _ENTER,
            self.root,
            line,
            stick or "",
            self.name,
        ]
        return subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        )

    def type(self, line: str, stick: Path | None = None, code: int = 0) -> str:
        """Run a line in a new terminal, and return all its output. The stick is plugged in only for that, read-only."""
        return _output(self.start(line, stick), code)

    def switch_off(self) -> None:
        for pid in subprocess.check_output(["ip", "netns", "pids", self._launcher[-1]]).split():
            with suppress(ProcessLookupError):
                os.kill(int(pid), signal.SIGKILL)


_SITE = """
import _winapi, sys
from importlib.machinery import SourceFileLoader
del _winapi.CopyFile2
sys.modules["_wmi"] = None
read = SourceFileLoader.get_data
SourceFileLoader.get_data = lambda self, path: read(self, path).replace(
    b"which=WSAIoctls.SIO_BSP_HANDLE_SELECT", b"which=WSAIoctls.SIO_BASE_HANDLE"
) if path.endswith("_io_windows.py") else read(self, path)
"""
"""The workarounds of `scripts.windows.environment` for Wine 8, as a `sitecustomize.py`."""
_THROUGH_WINE = r"""
$ExecutionContext.InvokeCommand.PreCommandLookupAction = {
    param($name, $lookup)
    if ($name -like '*/python.exe') {
        $lookup.CommandScriptBlock = {
            [IO.File]::WriteAllText((Join-Path (Split-Path $name) 'Lib/sitecustomize.py'), $env:WINE_SITE)
            $words = foreach ($word in $args) {
                if ($word.StartsWith($env:WINE_DRIVE)) { 'C:' + $word.Substring($env:WINE_DRIVE.Length).Replace('/', '\') }
                elseif ($word.StartsWith('/')) { 'Z:' + $word.Replace('/', '\') } else { $word }
            }
            $program = 'C:' + $name.Substring($env:WINE_DRIVE.Length).Replace('/', '\')
            env -u LOCALAPPDATA wine $program @words
        }.GetNewClosure()
    }
}
"""
"""Makes Linux's PowerShell start a Windows Python under Wine, with Windows' paths."""


class WineLaptop:
    def __init__(self, variables: dict[str, str], launcher: Sequence[str]) -> None:
        self._launcher, drive = launcher, Path(variables["WINEPREFIX"], "drive_c")
        self.local = drive / "users" / USER / "AppData" / "Local"
        for link in (self.local / "meshinfer" / "Cache").iterdir():  # to this machine's models and kernels
            link.unlink()
        self._variables = {name: value for name, value in variables.items() if name != "WINEPATH"}
        self._powershell = {
            "OS": "Windows_NT",
            "LOCALAPPDATA": str(self.local),
            "WINE_DRIVE": str(drive),
            "WINE_SITE": _SITE,
        }
        self._powershell |= {"POWERSHELL_TELEMETRY_OPTOUT": "1", "POWERSHELL_UPDATECHECK": "Off"}

    def powershell(self, line: str, code: int = 0) -> str:
        command = [
            POWERSHELL,
            "-NoProfile",
            "-NonInteractive",
            "-Command",
            f"{_THROUGH_WINE}\n{line}\nexit $LASTEXITCODE",
        ]
        return self._run(command, self._powershell, code)

    def type(self, *words: str | Path, code: int = 0) -> str:
        """Run a command in a new terminal, which has the user's PATH."""
        arguments = [windows_path(word) if isinstance(word, Path) else word for word in words]
        return self._run(["wine", "cmd", "/c", *arguments], {}, code)

    def _run(self, command: list[str | None], variables: dict[str, str], code: int) -> str:
        options = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        return _output(
            subprocess.Popen(
                [*self._launcher, *command], env=self._variables | variables, text=True, errors="replace", **options
            ),
            code,
        )


@contextmanager
def wine_laptop(machines: CabledMachines, name: str) -> Generator[WineLaptop]:
    scratch = machines.move_in(name)
    with wine_session(the_environment(), scratch, machines.prefix(name)) as session:
        yield WineLaptop(session.variables, machines.prefix(name))


@contextmanager
def fat32_stick(directory: Path) -> Generator[Path]:
    """A mounted image of 2 GiB."""
    image, mount = directory / "stick.img", directory / "Zoë's stick"
    mount.mkdir()
    with image.open("wb") as file:
        file.truncate(2 * 1024**3)
    subprocess.run(["mkfs.vfat", "-F", "32", image], check=True, capture_output=True)
    subprocess.run(["fusefat", "-o", "rw+", "-o", "allow_other", image, mount], check=True, capture_output=True)
    try:
        yield mount
    finally:
        subprocess.run(["umount", "--lazy", mount], check=True)


@contextmanager
def small_disk(directory: Path) -> Generator[None]:
    """Mount a disk that holds a kit's Python, but not an installation."""
    directory.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=300M,uid=1000", "tmpfs", directory], check=True)
    try:
        yield
    finally:
        subprocess.run(["umount", "--lazy", directory], check=True)
