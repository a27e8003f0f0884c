"""Files and directories that only this user can open: by modes on Unix, by access control lists (ACLs) on Windows.

Permissions are set at creation, because tightening them later would not affect a process that has already opened the
file. On Windows the system and administrators are admitted too, as root is on Unix.
"""

from __future__ import annotations

import os
import re
import secrets
import shlex
import stat
import sys
import tempfile
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from meshinfer.system.windows.powershell import quoted

# ruff: noqa: PLC0415 - pywin32 is loaded at its first use

TEMPORARY_SUFFIX = ".meshinfer-tmp"
"""Ends the name of each temporary file and directory, so that `files.remove_leftovers` recognises it."""

_GROUP_AND_OTHERS = stat.S_IRWXG | stat.S_IRWXO
_TRUSTED = frozenset({"S-1-5-18", "S-1-5-32-544", "S-1-3-0", "S-1-3-4"})
"""The SIDs that may access a private file: SYSTEM, Administrators, CREATOR OWNER and OWNER RIGHTS."""
_APP_CONTAINERS = "S-1-15-"
"""The SID prefix of sandboxed apps.

Their ACL entries are harmless, because the account that runs the app must have access too.
"""
_EVERY_USER = frozenset({"S-1-1-0", "S-1-5-4", "S-1-5-11", "S-1-5-32-545"})
"""The SIDs that stand for all users: Everyone, Interactive, Authenticated Users and Users."""
_CONTENT_RIGHTS = 0x7 | 0xC0000 | 0xD0000000
"""The rights that expose a file's content: read, write and append; changing the ACL or the owner; and generic read,
write and all.
"""


@dataclass(frozen=True, slots=True)
class Exposure:
    """How a file is open to other users."""

    found: str
    expected: str
    command: str
    """The shell command that makes the file private."""
    is_for_everyone: bool


def make_private_directory(path: Path) -> None:
    """Create a directory and its parents, unless it exists. Only the directory itself is private."""
    if sys.platform != "win32":
        path.mkdir(mode=0o700, parents=True, exist_ok=True)
    elif not path.is_dir():
        from meshinfer.system.windows.privacy import create_directory

        path.parent.mkdir(parents=True, exist_ok=True)
        try:
            create_directory(path)
        except OSError:
            if not path.is_dir():
                raise


def create_private(path: Path) -> int:
    """Create a file and return its descriptor, for reading and writing bytes. Raises FileExistsError if it exists."""
    if sys.platform == "win32":
        from meshinfer.system.windows.privacy import create_file

        return create_file(path)
    return os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600)


def private_temporary(beside: Path) -> tuple[int, Path]:
    """Create a private file with an unused name in the directory of `beside`; return its descriptor and path."""
    if sys.platform == "win32":
        path = beside.with_name(f".{beside.name}.{secrets.token_hex(6)}{TEMPORARY_SUFFIX}")
        return create_private(path), path
    descriptor, name = tempfile.mkstemp(dir=beside.parent, prefix=f".{beside.name}.", suffix=TEMPORARY_SUFFIX)
    return descriptor, Path(name)


def touch_private(path: Path) -> None:
    """Create an empty private file, or make the existing one private."""
    try:
        os.close(create_private(path.resolve()))
    except FileExistsError:
        make_private(path)


def make_private(path: Path) -> None:
    """Revoke any access that other users have to a file."""
    if sys.platform == "win32":
        from meshinfer.system.windows.privacy import has_acls, restrict

        with path.open("rb") as file:
            is_exposed = exposure(path, file.fileno()) is not None
        if is_exposed and has_acls(path.parent):
            restrict(path)
    elif path.stat().st_mode & _GROUP_AND_OTHERS:
        path.chmod(0o600)


def hide_from_parsers(path: Path) -> None:
    """On Windows, make a secret file unreadable for parsers that run with a restricted token of this user."""
    if sys.platform == "win32":
        from meshinfer.system.windows.privacy import forbid_read_up

        forbid_read_up(path)


def exposure(path: Path, descriptor: int) -> Exposure | None:
    """Describe how other users can access the open file; None if only this user can."""
    if sys.platform == "win32":
        from meshinfer.system.windows.host import user_sid
        from meshinfer.system.windows.privacy import account_name, owner_and_grants

        owner, grants = owner_and_grants(path, descriptor)
        if not (others := other_accounts(user_sid(), owner, grants)):
            return None
        found = f"access for {', '.join(map(account_name, others))}"
        command = icacls_command(str(path), user_sid(), owner, others)
        return Exposure(found, "access only for you and administrators", command, not _EVERY_USER.isdisjoint(others))
    mode = stat.S_IMODE(os.fstat(descriptor).st_mode)
    if not mode & _GROUP_AND_OTHERS:
        return None
    return Exposure(f"mode {mode:04o}", "mode 0600", f"chmod 600 {shlex.quote(str(path))}", bool(mode & stat.S_IROTH))


def has_permissions(directory: Path) -> bool:
    """Whether the file system of `directory` supports private files. exFAT and some network disks do not."""
    if sys.platform == "win32":
        from meshinfer.system.windows.privacy import has_acls

        return has_acls(directory)
    try:
        with tempfile.NamedTemporaryFile(dir=directory, prefix=".modes.", suffix=TEMPORARY_SUFFIX) as file:  # mode 0600
            return not Path(file.name).stat().st_mode & _GROUP_AND_OTHERS
    except OSError:
        return True


def other_accounts(user: str, owner: str, grants: Iterable[tuple[str, int]]) -> list[str]:
    """List the untrusted SIDs besides `user` that can access a file's content. Pure.

    The owner always counts as having access, because it can change the ACL.
    """
    admitted = dict.fromkeys([owner, *(sid for sid, rights in grants if rights & _CONTENT_RIGHTS)])
    return [sid for sid in admitted if sid != user and sid not in _TRUSTED and not sid.startswith(_APP_CONTAINERS)]


def icacls_command(path: str, user: str, owner: str, others: list[str]) -> str:
    """The `icacls` command that revokes the access of `others` to a file.

    It uses SIDs, because group names are localised. Pure.
    """
    # Prefer double quotes, which work in both PowerShell and cmd.exe.
    file = quoted(path) if re.search("[$`%“”„]", path) else f'"{path}"'
    take = f"icacls {file} /setowner *{user}; " if owner in others else ""
    return f"{take}icacls {file} /inheritance:r /grant:r *{user}:F /remove:g {' '.join(f'*{sid}' for sid in others)}"
