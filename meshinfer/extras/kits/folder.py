"""Recognises what `meshinfer share --to` wrote without a kit in releases up to 0.9.0, so that a kit can replace it."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

PLAIN_FILES = ("wheels", "wheels.txt", "install.sh", "install.ps1", "fetch.py", "installation.py", "python.zip")


def is_plain_share(directory: Path) -> bool:
    installer = directory / "install.sh"
    return installer.is_file() and b"`meshinfer share` made this file" in installer.read_bytes()


def remove_plain_share(directory: Path) -> None:
    """Delete the files that an earlier `meshinfer share` without a kit wrote. Wheels that the user has added stay."""
    if not is_plain_share(directory):
        return
    with suppress(FileNotFoundError):
        listed = (directory / "wheels.txt").read_text(encoding="utf-8", errors="replace").split()
        for wheel in directory.glob("wheels/*.whl"):
            if wheel.name in listed:
                wheel.unlink()
    with suppress(OSError):
        (directory / "wheels").rmdir()
    # Keep install.sh until it is overwritten, because it identifies the folder as written by `meshinfer share`.
    for name in set(PLAIN_FILES) - {"wheels", "install.sh"}:
        (directory / name).unlink(missing_ok=True)
