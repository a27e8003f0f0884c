"""Copies virtual environments, and exchanges their contents. A bare Python imports this module."""

from __future__ import annotations

import ctypes
import os
import shutil
import subprocess
import sys
import time
from contextlib import suppress
from importlib import metadata
from pathlib import Path

from meshinfer.base.errors import Refused

IS_WINDOWS = sys.platform == "win32"
LIB = "Lib" if IS_WINDOWS else "lib"
RECEIPTS = UV_RECEIPT, PIPX_RECEIPT = "uv-receipt.toml", "pipx_metadata.json"
_PACKAGES = "Lib/site-packages" if IS_WINDOWS else "lib/python{}.{}/site-packages".format(*sys.version_info)
_CONFIG, _MARK = "pyvenv.cfg", ".meshinfer-made"
_RENAME_SECONDS = 10.0
"""How long a rename is repeated on Windows, where a virus scanner holds new files open."""
_AT_FDCWD, _RENAME_EXCHANGE = -100, 2
"""Linux's constants. The flag is also macOS's RENAME_SWAP."""


def program_of(environment: Path, name: str) -> Path:
    """The path of a command in a virtual environment."""
    return environment / (f"Scripts/{name}.exe" if IS_WINDOWS else f"bin/{name}")


def packages_of(environment: Path) -> Path:
    """The `site-packages` of an environment, even if that has another Python."""
    own = environment / _PACKAGES
    return own if own.is_dir() else max(environment.glob("lib/*/site-packages"), default=own)


def version_in(environment: Path) -> str:
    """The version of meshinfer that an environment has, or ""."""
    patterns = (f"{each}/site-packages/meshinfer-*.dist-info" for each in ("Lib", "lib*/*"))
    return next((about.stem.partition("-")[2] for each in patterns for about in environment.glob(each)), "")


def link(source: str | Path, target: str | Path) -> None:
    """Share a file. Installers delete a file before they write it, so they never change the original."""
    Path(target).unlink(missing_ok=True)
    # Windows cannot delete any link to a loaded library.
    if not (IS_WINDOWS and Path(source).suffix in (".dll", ".pyd", ".exe")):
        with suppress(OSError):
            os.link(source, target)
            return
    shutil.copy2(source, target)


def copy_environment(environment: Path, copy: Path) -> None:
    """Make `copy` with the packages of `environment`, which may be empty.

    An environment that serves only meshinfer gets this process's Python, and loses what was compiled for another.
    """
    config = (environment / _CONFIG).read_bytes() if (environment / _CONFIG).exists() else b""
    if all(each.name.startswith(".meshinfer-") for each in environment.iterdir()):
        (environment / _MARK).touch()
    is_ours = any((environment / each).exists() for each in (_MARK, *RECEIPTS))
    python, found = program_of(environment, "python"), ""
    with suppress(OSError):
        probe = "import os, sys; print(ascii((sys.version_info[:2], os.path.realpath(sys.base_prefix))))"
        found = subprocess.run([python, "-I", "-S", "-c", probe], capture_output=True, text=True, check=False).stdout
    is_same = found.strip() == ascii((sys.version_info[:2], os.path.realpath(sys.base_prefix)))
    keeps_python = is_same or (not is_ours and found.startswith(f"({sys.version_info[:2]}"))
    if not (keeps_python or is_ours):
        raise Refused(
            "this release needs Python {}.{}, but meshinfer did not make {}".format(*sys.version_info[:2], environment),
            do="move that folder away if it is unused, and run the installer; otherwise name another source",
        )
    subprocess.run([python if keeps_python else sys.executable, "-I", "-m", "venv", "--without-pip", copy], check=True)
    shutil.rmtree(copy / LIB)
    for each in (environment / LIB, environment / "lib64"):
        if each.is_dir() and not each.is_symlink():
            shutil.copytree(each, copy / LIB, symlinks=True, copy_function=link, dirs_exist_ok=True)
    packages_of(copy).mkdir(parents=True, exist_ok=True)
    _unite_libraries(copy)
    with suppress(OSError):  # uv's package has its program outside `site-packages`
        link(program_of(environment, "uv"), program_of(copy, "uv"))
    if keeps_python:
        (copy / _CONFIG).write_bytes(config)
        return
    packages_of(copy).parent.rename((copy / _PACKAGES).parent)
    for stale in {*copy.glob("lib/python3.*/")} - {(copy / _PACKAGES).parent}:
        shutil.rmtree(stale)
    for each in list(metadata.distributions(path=[str(packages_of(copy))])):
        if "\nTag: cp" in (each.read_text("WHEEL") or ""):
            remove_package(each)


def remove_package(package: metadata.Distribution) -> None:
    """Delete the files of an installed package."""
    for file in map(Path, (each.locate() for each in package.files or () if not each.is_absolute())):
        file.unlink(missing_ok=True)
        if file.name == "RECORD" and file.parent.suffix == ".dist-info":
            shutil.rmtree(file.parent)


def _unite_libraries(environment: Path) -> None:
    """Make `lib64` a link to `lib`, so that one exchange replaces all packages. The environment works at every moment."""
    lib64, new = environment / "lib64", environment / ".meshinfer-lib64"
    if not lib64.is_symlink() and (lib64.exists() or sys.platlibdir == "lib64"):
        if lib64.exists():
            shutil.copytree(lib64, environment / LIB, copy_function=link, dirs_exist_ok=True)
        new.unlink(missing_ok=True)
        new.symlink_to(LIB)
        _exchange(new, lib64)
    shutil.rmtree(new, ignore_errors=True)


def exchange_contents(environment: Path, other: Path) -> None:
    """Swap the packages of two environments, their receipts, and their Pythons if those differ. Other files stay."""
    names = [*RECEIPTS, program_of(Path(), "uv")]
    if not (environment / _CONFIG).exists() or (environment / _CONFIG).read_bytes() != (other / _CONFIG).read_bytes():
        (environment / (scripts := program_of(Path(), "python").parent)).mkdir(exist_ok=True)
        names += [
            _CONFIG,
            *{scripts / it.name for each in (environment, other) for it in each.glob(f"{scripts}/python*")},
        ]
    _unite_libraries(environment)
    if sys.platform != "win32":
        os.sync()  # otherwise a power cut could leave the new name with empty files
    done = list[str | Path]()
    try:
        for name in (*names, LIB):
            _exchange(other / name, environment / name)
            done.append(name)
    except OSError:
        for name in done:
            _exchange(other / name, environment / name)
        raise


def _exchange(one: Path, other: Path) -> None:
    """Swap two names, in one step where the system and the disk can. Either may be missing."""
    if sys.platform != "win32":
        c, paths = ctypes.CDLL(None), (os.fsencode(one), os.fsencode(other))
        if sys.platform == "darwin":
            failed = c.renamex_np(*paths, _RENAME_EXCHANGE)
        else:
            failed = c.renameat2(_AT_FDCWD, paths[0], _AT_FDCWD, paths[1], _RENAME_EXCHANGE)
        if not failed:
            return
    _rename(other, aside := one.with_name(f"{one.name}.old"))
    try:
        _rename(one, other)
    except BaseException:
        _rename(aside, other)
        raise
    _rename(aside, one)


def _rename(source: Path, target: Path) -> None:
    deadline = time.monotonic() + _RENAME_SECONDS * IS_WINDOWS
    while os.path.lexists(source):
        try:
            source.rename(target)
        except PermissionError:
            if time.monotonic() >= deadline:
                raise
            time.sleep(0.5)
