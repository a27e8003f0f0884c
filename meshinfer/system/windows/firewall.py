"""Reads Defender Firewall's rules and settings, and detects third-party firewalls. All calls are blocking.

The registry is the source: any user may read it, it takes milliseconds, and unlike `netsh` it is not localised.
"""

from __future__ import annotations

import itertools
import os
import sys
import winreg
from contextlib import suppress
from typing import Any

from meshinfer.system.windows.firewall_rules import (
    PROFILES,
    FirewallProfile,
    FirewallState,
    ProfileSettings,
    parse_rule,
    profile_settings,
)

assert sys.platform == "win32"

# ruff: noqa: PLC0415 - COM is slow to load

LOCAL_STORE = r"SYSTEM\CurrentControlSet\Services\SharedAccess\Parameters\FirewallPolicy"
MANAGED_STORES = (rf"{LOCAL_STORE}\Mdm", r"SOFTWARE\Policies\Microsoft\WindowsFirewall")
"""The registry keys of firewall settings from device management and from group policy, which takes precedence."""
_FIREWALL_CATEGORY = 2


def program_of(pid: int | None) -> str:
    """The executable by which the firewall identifies process `pid`, falling back to that of this process.

    `sys.executable` does not suffice, because in a venv it is only a launcher.
    """
    import win32api

    from meshinfer.system.windows.host import user_and_program

    with suppress(OSError):
        return user_and_program(pid or os.getpid())[1]
    return win32api.GetModuleFileName(0)


def read_firewall(root: Any = winreg.HKEY_LOCAL_MACHINE) -> FirewallState | None:
    """Read Defender Firewall's rules and profile settings from the registry; None if the rules cannot be read."""
    if not (local := _values(root, rf"{LOCAL_STORE}\FirewallRules")):
        return None
    rules = [parse_rule(name, str(text)) for name, text in local.items()]
    for store in MANAGED_STORES:
        managed = _values(root, rf"{store}\FirewallRules")
        rules += [parse_rule(name, str(text), is_managed=True) for name, text in managed.items()]
    profiles: dict[FirewallProfile, ProfileSettings] = {
        profile: profile_settings(_profile(root, profile, LOCAL_STORE), _profile(root, profile, *MANAGED_STORES))
        for profile in PROFILES
    }
    return FirewallState([rule for rule in rules if rule], profiles)


def _profile(root: Any, profile: str, *stores: str) -> dict[str, object]:
    # The private profile is called "Standard", except in group policy.
    names = ("Standard", profile) if profile == "Private" else (profile,)
    found = (_values(root, rf"{store}\{name}Profile") for store in stores for name in names)
    return {name: value for values in found for name, value in values.items()}


def _values(root: Any, path: str) -> dict[str, object]:
    values: dict[str, object] = {}
    with suppress(OSError), winreg.OpenKey(root, path) as key:  # `EnumValue` ends the loop with an OSError
        for index in itertools.count():
            name, values[name], _ = winreg.EnumValue(key, index)
    return values


def other_firewall() -> str:
    """Return the name of the third-party firewall that replaces Defender Firewall's rules, or "" if there is none."""
    import pythoncom
    import pywintypes

    with suppress(pywintypes.com_error):
        pythoncom.CoInitialize()
        try:
            return _owner_of_filtering()
        finally:
            pythoncom.CoUninitialize()
    return ""


def _owner_of_filtering() -> str:
    import pywintypes
    from win32com.client.dynamic import Dispatch

    # Catch errors here, because a traceback would keep COM objects alive after CoUninitialize.
    with suppress(pywintypes.com_error, AttributeError):
        products: Any = Dispatch("HNetCfg.FwProducts")
        for product in map(products.Item, range(products.Count)):
            if _FIREWALL_CATEGORY in (product.RuleCategories or ()):
                return str(product.DisplayName)
    return ""
