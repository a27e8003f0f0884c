"""install.ps1 in a real PowerShell. Shell scripts stand in for Windows' Pythons."""

from __future__ import annotations

import hashlib
import os
import re
import shutil
import threading
import zipfile
from collections.abc import Generator
from contextlib import contextmanager
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from tests.cli.powershell import needs_powershell, run_powershell

pytestmark = [pytest.mark.slow, needs_powershell, pytest.mark.posix("the stand-ins are shell scripts")]

ROOT = Path(__file__).parents[2]
INSTALLER = "scripts/install.ps1"
PROGRAM = "meshinfer/system/windows/installation.py"


def python_script(version: str) -> str:
    """Answers the probe with `version`, or fails it. As the installer, it records its path and arguments."""
    probe = f"echo {version}; exit" if version else "echo AssertionError >&2; exit 1"
    record = 'test -s "$2" && printf "%s\\n" "$0" "$3" "$4" >"$LOCALAPPDATA/ran"'
    return f'#!/bin/sh\nif [ "$2" = -c ]; then {probe}; fi\n{record}\nexit ${{INSTALL_CODE:-0}}\n'


def pack_python(archive: Path, version: str) -> None:
    with zipfile.ZipFile(archive, "w") as packed:
        program = zipfile.ZipInfo("tools/python.exe")
        program.external_attr = 0o100755 << 16
        packed.writestr(program, python_script(version))
        packed.writestr("tools/Lib/os.py", "")


class Laptop:
    def __init__(self, directory: Path) -> None:
        self.user = directory / "Zoë O'Neil [1] $x"
        self.app = self.user / "Programs" / "meshinfer"
        self.path = [os.defpath]
        self.clone = self.user / "meshinfer-main"
        for name in (INSTALLER, PROGRAM):
            (self.clone / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, self.clone / name)

    def add_python(self, folder: str, version: str) -> Path:
        python = self.user.parent / folder / "python.exe"
        python.parent.mkdir()
        python.write_text(python_script(version))
        python.chmod(0o755)
        self.path.append(str(python.parent))
        return python

    def run(self, script: Path | None = None, **variables: str):
        windows = {"OS": "Windows_NT", "LOCALAPPDATA": str(self.user), "PATH": os.pathsep.join(self.path)}
        return run_powershell(script or self.clone / INSTALLER, **windows, **variables)

    def ran(self) -> list[str]:
        """The Python, the directory and the source of the installation."""
        return (self.user / "ran").read_text().splitlines()


@pytest.fixture
def laptop(tmp_path: Path) -> Laptop:
    return Laptop(tmp_path)


@contextmanager
def registry(directory: Path) -> Generator[str]:
    directory.mkdir()
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=directory)) as server:
        thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01})
        thread.start()
        try:
            yield f"127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
            thread.join()


def test_the_newest_fitting_python_installs_the_clone(laptop: Laptop):
    laptop.add_python("WindowsApps", "3.15")
    laptop.add_python("old", "")
    laptop.add_python("older", "3.14")
    python = laptop.add_python("fitting one", "3.15")

    done = laptop.run()

    assert done.returncode == 0, done.stdout + done.stderr
    assert laptop.ran() == [str(python), str(laptop.app), str(laptop.clone)]
    assert laptop.run(INSTALL_CODE="1").returncode == 1


def test_an_update_keeps_its_python_unless_another_is_named(laptop: Laptop):
    other, previous = laptop.add_python("other", "3.15"), laptop.add_python("prévious", "3.14")
    (laptop.app / "env").mkdir(parents=True)
    (laptop.app / "env" / "pyvenv.cfg").write_text(f"home = {previous.parent}\nversion = 3.14.0\n")

    laptop.run()
    assert laptop.ran()[0] == str(previous)
    laptop.run(MESHINFER_PYTHON=str(other))
    assert laptop.ran()[0] == str(other)
    refused = laptop.run(MESHINFER_PYTHON="missing.exe")
    assert (refused.returncode, refused.stderr) == (1, "")
    assert "missing.exe, which is not Python 3.15 or 3.14" in refused.stdout


def test_a_downloaded_python_is_used_only_with_its_hash_and_unless_declined(laptop: Laptop, tmp_path: Path):
    script = laptop.clone / INSTALLER
    with registry(tmp_path / "registry") as address:
        pack_python(archive := tmp_path / "registry" / "python.zip", "3.15")
        script.write_text(re.sub(r"https://api\.nuget[^']+", f"http://{address}/python.zip", script.read_text()))
        refused = laptop.run()
        assert not laptop.app.exists()
        script.write_text(re.sub(r"[0-9a-f]{64}", hashlib.sha256(archive.read_bytes()).hexdigest(), script.read_text()))
        assert "set MESHINFER_FETCH_PYTHON to yes" in laptop.run(MESHINFER_FETCH_PYTHON="no").stdout
        assert not laptop.app.exists()
        laptop.run()

    assert refused.returncode == 1
    assert "does not have the expected hash" in refused.stdout
    assert laptop.ran()[0] == str(laptop.app / "python-3.15" / "python.exe")
    assert (laptop.app / "python-3.15" / "Lib" / "os.py").exists()
    assert laptop.run().returncode == 0  # without the registry


def test_the_script_of_a_release_installs_the_wheel_beside_it(laptop: Laptop):
    laptop.add_python("python", "3.15")
    script = Path(shutil.copy(ROOT / INSTALLER, laptop.user))
    assert "There is no meshinfer-VERSION" in laptop.run(script).stdout
    with zipfile.ZipFile(wheel := laptop.user / "meshinfer-1.0-py3-none-any.whl", "w") as archive:
        archive.write(ROOT / PROGRAM, PROGRAM)

    assert laptop.run(script).returncode == 0
    assert laptop.ran()[2] == str(wheel)

    with_kernels = shutil.copy(wheel, laptop.user / "meshinfer-1.0-py3-none-win_amd64.whl")
    wheel.touch()
    assert laptop.run(script).returncode == 0
    assert laptop.ran()[2] == str(with_kernels)
