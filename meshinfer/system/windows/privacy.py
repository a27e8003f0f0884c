"""Access control lists (ACLs) of files. All functions raise OSError."""

from __future__ import annotations

import msvcrt
import os
import sys
from collections.abc import Generator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

assert sys.platform == "win32"

import pywintypes
import win32api
import win32file
import win32security

from meshinfer.system.windows.host import user_sid

_SHARE_ALL = win32file.FILE_SHARE_READ | win32file.FILE_SHARE_WRITE | win32file.FILE_SHARE_DELETE
_FILE_PERSISTENT_ACLS = 0x8
_OWNER_AND_ACL = win32security.OWNER_SECURITY_INFORMATION | win32security.DACL_SECURITY_INFORMATION
_EVERYONE = "S-1-1-0"
_ALL_RIGHTS = 0x1F01FF
_LABEL_SECURITY_INFORMATION = 0x10


@contextmanager
def _os_errors(path: Path) -> Generator[None]:
    try:
        yield
    except pywintypes.error as error:
        raise OSError(0, error.strerror, str(path), error.winerror) from None


def _private(inheritance: str = "") -> Any:
    """Build security attributes that grant access only to the user, SYSTEM and Administrators, and inherit nothing.

    The ACL contains the user's own SID. Python's `mkdir(0o700)` grants access to the file's owner instead. In an
    elevated terminal the owner is the Administrators group, so the user would be locked out in a normal terminal.
    """
    entries = "".join(f"(A;{inheritance};FA;;;{sid})" for sid in (user_sid(), "SY", "BA"))
    attributes: Any = pywintypes.SECURITY_ATTRIBUTES()
    attributes.bInheritHandle = False
    attributes.SECURITY_DESCRIPTOR = win32security.ConvertStringSecurityDescriptorToSecurityDescriptor(
        f"D:P{entries}", win32security.SDDL_REVISION_1
    )
    return attributes


def create_directory(path: Path) -> None:
    with _os_errors(path):
        win32file.CreateDirectoryW(str(path), _private("OICI"))


def create_file(path: Path) -> int:
    access = win32file.GENERIC_READ | win32file.GENERIC_WRITE
    with _os_errors(path):
        handle: Any = win32file.CreateFileW(
            str(path), access, _SHARE_ALL, _private(), win32file.CREATE_NEW, win32file.FILE_ATTRIBUTE_NORMAL
        )
    forbid_read_up(path)
    return msvcrt.open_osfhandle(int(handle.Detach()), os.O_RDWR | os.O_NOINHERIT)


def forbid_read_up(path: Path) -> None:
    """Label a file so that no process below the integrity level Medium can read it, even as this user.

    Failures are ignored: not every disk stores labels, and only a parser with a restricted token needs this one.
    """
    security: Any = win32security
    with suppress(pywintypes.error):
        label = security.ConvertStringSecurityDescriptorToSecurityDescriptor(
            "S:(ML;;NWNR;;;ME)", win32security.SDDL_REVISION_1
        ).GetSecurityDescriptorSacl()
        security.SetNamedSecurityInfo(
            str(path), win32security.SE_FILE_OBJECT, _LABEL_SECURITY_INFORMATION, None, None, None, label
        )


def restrict(path: Path) -> None:
    """Replace a file's ACL, so that only this user, SYSTEM and Administrators have access."""
    changed = win32security.DACL_SECURITY_INFORMATION | win32security.PROTECTED_DACL_SECURITY_INFORMATION
    attributes = _private()
    acl = attributes.SECURITY_DESCRIPTOR.GetSecurityDescriptorDacl()
    security: Any = win32security
    with _os_errors(path):
        security.SetNamedSecurityInfo(str(path), win32security.SE_FILE_OBJECT, changed, None, None, acl, None)


def owner_and_grants(path: Path, descriptor: int) -> tuple[str, list[tuple[str, int]]]:
    """Return an open file's owner SID, and the (SID, access mask) pair of each allow entry in its ACL."""
    with _os_errors(path):
        security: Any = win32security.GetSecurityInfo(
            msvcrt.get_osfhandle(descriptor), win32security.SE_FILE_OBJECT, _OWNER_AND_ACL
        )
    owner_sid, acl = security.GetSecurityDescriptorOwner(), security.GetSecurityDescriptorDacl()
    owner = user_sid() if owner_sid is None else win32security.ConvertSidToStringSid(owner_sid)
    if acl is None:
        return owner, [(_EVERYONE, _ALL_RIGHTS)]
    grants: list[tuple[str, int]] = []
    for index in range(acl.GetAceCount()):
        try:
            (kind, flags), rights, *_, sid = acl.GetAce(index)
        except NotImplementedError:  # a conditional entry, which may admit anybody
            grants.append((_EVERYONE, _ALL_RIGHTS))
            continue
        if kind == win32security.ACCESS_ALLOWED_ACE_TYPE and not flags & win32security.INHERIT_ONLY_ACE:
            grants.append((win32security.ConvertSidToStringSid(sid), rights))
    return owner, grants


def has_acls(directory: Path) -> bool:
    """Whether the disk of `directory` stores ACLs. True if that is unknown."""
    try:
        volume = win32file.GetVolumePathName(str(directory.resolve()))
        return bool(win32api.GetVolumeInformation(volume)[3] & _FILE_PERSISTENT_ACLS)
    except pywintypes.error, OSError:
        return True


def account_name(sid: str) -> str:
    """The localised name of the account with this SID, or the SID itself if the account is unknown."""
    try:
        return win32security.LookupAccountSid("", win32security.ConvertStringSidToSid(sid))[0] or sid
    except pywintypes.error:
        return sid
