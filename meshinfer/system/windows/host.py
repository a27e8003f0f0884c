"""The user, the display adapters and other facts of a Windows machine."""

from __future__ import annotations

import ctypes
import re
import sys
import winreg
from contextlib import suppress
from ctypes import wintypes
from functools import cache

assert sys.platform == "win32"

import pywintypes
import win32api
import win32security

_DISPLAY_CLASS = "{4d36e968-e325-11ce-bfc1-08002be10318}"
_PRESENT_OF_CLASS = 0x100 | 0x200
"""CM_GETIDLIST_FILTER_PRESENT and CM_GETIDLIST_FILTER_CLASS."""
_QUERY_LIMITED_INFORMATION = 0x1000
_MOST_ADAPTERS = 32
_LIST_CHARACTERS = 32 * 1024
"""The size of the buffer for the list of device ids, each of which has at most 200 characters."""


@cache
def user_sid() -> str:
    """The security identifier of the user who runs this process, such as `S-1-5-21-…-1001`."""
    return _sid_of(win32api.GetCurrentProcess())


def user_and_program(pid: int) -> tuple[str, str]:
    """The SID and the executable of a process. Raises OSError if there is none, or if Windows hides its user."""
    try:
        process = win32api.OpenProcess(_QUERY_LIMITED_INFORMATION, False, pid)
        query = ctypes.WinDLL("kernel32").QueryFullProcessImageNameW
        query.argtypes = (wintypes.HANDLE, wintypes.DWORD, wintypes.LPWSTR, wintypes.LPDWORD)
        path = ctypes.create_unicode_buffer(32768)
        if not query(int(process), 0, path, ctypes.byref(wintypes.DWORD(len(path)))):
            raise ctypes.WinError()
        return _sid_of(process), path.value
    except pywintypes.error as error:
        raise OSError(0, error.strerror, None, error.winerror) from None


def _sid_of(process: int) -> str:
    token = win32security.OpenProcessToken(process, win32security.TOKEN_QUERY)
    return win32security.ConvertSidToStringSid(win32security.GetTokenInformation(token, win32security.TokenUser)[0])


def display_vendors() -> frozenset[int] | None:
    """The PCI vendors of the present display adapters, also of those without a screen. None if Windows lists no adapter."""
    list_devices = ctypes.WinDLL("cfgmgr32").CM_Get_Device_ID_ListW
    list_devices.argtypes = (wintypes.LPCWSTR, wintypes.LPWSTR, wintypes.ULONG, wintypes.ULONG)
    ids = ctypes.create_unicode_buffer(_LIST_CHARACTERS)
    if list_devices(_DISPLAY_CLASS, ids, len(ids), _PRESENT_OF_CLASS) or not ids.value:
        return None
    return frozenset(int(vendor, 16) for vendor in re.findall(r"PCI\\VEN_([0-9A-F]{4})", "".join(ids).upper()))


def display_drivers() -> list[str]:
    """The versions of the display adapters' drivers."""
    versions: set[str] = set()
    for number in range(_MOST_ADAPTERS):
        path = rf"SYSTEM\CurrentControlSet\Control\Class\{_DISPLAY_CLASS}\{number:04}"
        with suppress(OSError), winreg.OpenKey(winreg.HKEY_LOCAL_MACHINE, path) as key:
            versions.add(str(winreg.QueryValueEx(key, "DriverVersion")[0]))
    return sorted(versions)


def has_smart_app_control() -> bool:
    """Whether Smart App Control is on. It blocks unsigned programs and libraries that Microsoft does not know."""
    with (
        suppress(OSError),
        winreg.OpenKey(winreg.HKEY_LOCAL_MACHINE, r"SYSTEM\CurrentControlSet\Control\CI\Policy") as key,
    ):
        return winreg.QueryValueEx(key, "VerifiedAndReputablePolicyState")[0] == 1
    return False


def installed_memory_bytes() -> int:
    """Return the installed physical RAM in bytes, including memory that the firmware reserves. 0 if unknown."""
    kibibytes = ctypes.c_uint64()
    ctypes.WinDLL("kernel32").GetPhysicallyInstalledSystemMemory(ctypes.byref(kibibytes))
    return 1024 * kibibytes.value
