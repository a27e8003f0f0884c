"""A copy of a virtual environment changes places with it, and back."""

from __future__ import annotations

import subprocess
import sys
import venv
from pathlib import Path

import pytest

from meshinfer.base.errors import Refused
from meshinfer.system import environments
from meshinfer.system.environments import copy_environment, exchange_contents, packages_of, program_of

pytestmark = pytest.mark.ci


@pytest.fixture
def environment(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr("os.sync", lambda: None, raising=False)  # it waits for other tests' files
    venv.create(tmp_path / "env", symlinks=sys.platform != "win32")
    (tmp_path / "env" / "notes.txt").touch()
    return tmp_path / "env"


def add_package(packages: Path, name: str, text: str = "", tag: str = "py3-none-any") -> None:
    (about := packages / f"{name}-1.dist-info").mkdir(parents=True, exist_ok=True)
    files = {f"{name}.py": f"print({text!r})", f"{about.name}/WHEEL": f"Wheel-Version: 1.0\nTag: {tag}\n"}
    files[f"{about.name}/RECORD"] = "".join(f"{each},,\n" for each in (*files, f"{about.name}/RECORD"))
    for path, content in files.items():
        (packages / path).unlink(missing_ok=True)
        (packages / path).write_text(content, encoding="utf-8")


def imported(environment: Path, name: str) -> str:
    command = [program_of(environment, "python"), "-I", "-B", "-m", name]
    return subprocess.run(command, capture_output=True, text=True, check=False).stdout.strip()


@pytest.mark.parametrize("is_atomic", [True, False])
def test_two_updates_in_a_row_and_the_way_back(environment: Path, monkeypatch: pytest.MonkeyPatch, is_atomic: bool):
    if not is_atomic:
        monkeypatch.setattr(environments, "_RENAME_EXCHANGE", 1 << 20)  # as a disk that cannot swap names
    add_package(packages_of(environment), "app", "1")
    for earlier, later in ("12", "23"):
        copy_environment(environment, copy := environment / ".meshinfer-update" / later)
        add_package(packages_of(copy), "app", later)
        assert (imported(environment, "app"), imported(copy, "app")) == (earlier, later)
        exchange_contents(environment, copy)
        assert (imported(environment, "app"), imported(copy, "app")) == (later, earlier)
    exchange_contents(environment, copy)
    assert (imported(environment, "app"), (environment / "notes.txt").exists()) == ("2", True)


@pytest.mark.posix("only Linux has lib64")
def test_compiled_packages_in_lib64_are_replaced_too(environment: Path, tmp_path: Path):
    if (environment / "lib64").is_symlink():
        (environment / "lib64").unlink()
    compiled = Path("lib64", *packages_of(environment).parts[-2:])
    add_package(environment / compiled, "engine", "earlier")
    copy_environment(environment, copy := tmp_path / "copy")
    add_package(packages_of(copy), "engine", "later")
    for expected in ("later", "earlier"):
        exchange_contents(environment, copy)
        assert expected in (environment / compiled / "engine.py").read_text("utf-8")
        assert imported(environment, "engine") == expected


@pytest.mark.posix("it links another program as Python")
def test_only_our_environment_gets_another_python_and_keeps_what_suits_it(environment: Path, tmp_path: Path):
    add_package(packages_of(environment), "engine", "kept", "py3-none-linux_x86_64")
    add_package(packages_of(environment), "compiled", "stale", "cp310-cp310-linux_x86_64")
    packages_of(environment).parent.rename(environment / "lib" / "python3.10")
    (environment / "lib" / "python3.1" / "site-packages").mkdir(parents=True)
    (python := program_of(environment, "python")).unlink()
    python.symlink_to("/bin/sh")
    with pytest.raises(Refused, match="did not make"):
        copy_environment(environment, copy := tmp_path / "copy")

    (environment / ".meshinfer-made").touch()
    copy_environment(environment, copy)
    exchange_contents(environment, copy)
    assert (imported(environment, "engine"), [*packages_of(environment).glob("compiled*")]) == ("kept", [])
    assert [*environment.glob("lib/*")] == [packages_of(environment).parent]
    exchange_contents(environment, copy)
    assert (python.readlink(), len([*packages_of(environment).glob("compiled*")])) == (Path("/bin/sh"), 2)


def test_an_empty_folder_becomes_an_environment(tmp_path: Path, environment: Path):
    (empty := tmp_path / "empty").mkdir()
    copy_environment(empty, copy := empty / ".meshinfer-update" / "copy")
    add_package(packages_of(copy), "app", "first")
    exchange_contents(empty, copy)
    assert imported(empty, "app") == "first"
