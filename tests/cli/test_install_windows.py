"""The part of the Windows installer that is written in Python."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import uuid
import zipfile
from pathlib import Path

import pytest

from meshinfer.system.kit.contents import kit_in
from meshinfer.system.portable_python import python_files
from meshinfer.system.windows.installation import add_to_user_path, path_with


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("", r"C:\Zoë\bin"),
        (r"%NOT_SET%\a;;C:\b;", r"%NOT_SET%\a;;C:\b;C:\Zoë\bin"),
        (r"C:\Zoë\bin2", r"C:\Zoë\bin2;C:\Zoë\bin"),
        (r'"c:\ZOË\bin\";C:\b', None),
        (r"%SOME_HOME%\bin", None),
    ],
)
def test_the_path_gets_the_directory_once(before: str, after: str | None, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("SOME_HOME", r"C:\Zoë")
    assert path_with(before, r"C:\Zoë\bin") == (after or before)


@pytest.mark.windows
def test_a_long_path_with_variables_keeps_its_text_and_type():
    import winreg

    name, path = rf"Software\meshinfer-test-{uuid.uuid4()}", r"%USERPROFILE%\a;" * 200
    with winreg.CreateKey(winreg.HKEY_CURRENT_USER, name) as key:
        try:
            winreg.SetValueEx(key, "Path", 0, winreg.REG_EXPAND_SZ, path)
            assert [add_to_user_path(r"C:\Zoë", name), add_to_user_path(r"C:\Zoë", name)] == [True, False]
            assert winreg.QueryValueEx(key, "Path") == (rf"{path}C:\Zoë", winreg.REG_EXPAND_SZ)
        finally:
            winreg.DeleteKey(winreg.HKEY_CURRENT_USER, name)


def test_python_is_passed_on_with_the_cpp_runtime_and_without_the_users_packages(tmp_path: Path):
    wanted = {"python.exe", "python314.dll", "DLLs/_ssl.pyd", "Lib/venv/__init__.py"}
    own = {"Lib/site-packages/secret.py", "Lib/__pycache__/os.pyc", "Scripts/pip.exe", "notes.txt"}
    for name in (*(f"python/{each}" for each in wanted | own), "system/msvcp140_1.dll", "system/kernel32.dll"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()

    assert set(dict(python_files(tmp_path / "python", tmp_path / "system"))) == {*wanted, "msvcp140_1.dll"}


@pytest.mark.slow
@pytest.mark.windows
@pytest.mark.timeout(2400)
def test_a_laptop_without_internet_and_python_gets_meshinfer(tmp_path: Path):
    stick, app = tmp_path / "stick", tmp_path / "O'Neil é"
    subprocess.run([sys.executable, "-m", "meshinfer.cli", "share", "--to", stick, "--home", tmp_path], check=True)
    paths = {file.role: stick / file.path for file in kit_in(stick).files}
    with zipfile.ZipFile(paths["python"]) as archive:
        archive.extractall(app / "python")
    (scratch := app / "tmp").mkdir()
    shutil.copy(stick / "kit.txt", scratch)
    # As install.ps1 runs it, except that the user's PATH stays as it is.
    start = "import sys; sys.path.insert(0, sys.argv.pop(1)); from meshinfer.system.kit import installation as it; "
    start += "it.add_to_user_path = bool; it.main()"
    environment = os.environ | {
        "LOCALAPPDATA": str(tmp_path),
        "MESHINFER_HOME": str(tmp_path / "home"),
        "PYTHONPATH": "",
    }

    command = [app / "python" / "python.exe", "-I", "-c", start, paths["program"], app / "env", stick, scratch]
    subprocess.run(command, env=environment, check=True)

    assert [file.name for file in (app / "bin").iterdir()] == ["meshinfer.exe"]
    engines = subprocess.check_output([app / "bin" / "meshinfer.exe", "engine", "list"], env=environment)
    assert (b"built for" in engines) == ("llama" in paths)
