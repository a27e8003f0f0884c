"""Whether this machine falls asleep while others need it: its layers then move to other nodes."""

from __future__ import annotations

import re
import shutil
import subprocess

from meshinfer.cli.doctor.finding import Finding
from meshinfer.system.host import is_macos
from meshinfer.system.power import inhibitors

_ASK_SECONDS = 5.0
_GNOME = "org.gnome.settings-daemon.plugins.power"
_MAC_SLEEP = re.compile(r"^\s*sleep\s+(\d+)", re.MULTILINE)


def sleep(stay_awake: bool = True) -> Finding | None:
    """None if the system does not tell. `stay_awake` is the setting."""
    if is_macos():
        minutes = minutes_of_macos(_answer("pmset", "-g"))
        tool, do = "caffeinate", "start the agent with `caffeinate -i meshinfer up`"
    else:
        names = ("sleep-inactive-ac-type", "sleep-inactive-ac-timeout")
        minutes = minutes_of_gnome(*(_answer("gsettings", "get", _GNOME, name) for name in names))
        tool, do = "gnome-session-inhibit", "switch Automatic Suspend off in Settings > Power"
    if minutes is None:
        return None
    if minutes == 0:
        return Finding("sleep", "this machine stays awake while it is plugged in")
    text = f"this machine falls asleep after {minutes} min without input"
    if all(command[0] != tool for command in inhibitors()):
        return Finding("sleep", f"{text}, even during an answer", f"{do} while others need this machine", "notice")
    if not stay_awake:
        do = "`meshinfer config set stay_awake true` keeps it awake during answers"
        return Finding("sleep", f"{text}, even during an answer", do, "notice")
    do = f"if others need this machine between answers too, {do}"
    return Finding("sleep", f"{text}, but not during an answer while its lid is open", do, "notice")


def minutes_of_macos(answer: str) -> int | None:
    """The minutes in the output of `pmset -g`; 0: never."""
    found = _MAC_SLEEP.search(answer)
    return int(found[1]) if found else None


def minutes_of_gnome(action: str, timeout: str) -> int | None:
    """The minutes in GNOME's settings; 0: never."""
    if action.strip("'\" \n") in {"nothing", "blank", "logout"}:
        return 0
    digits = timeout.split()[-1:] or [""]
    return int(digits[0]) // 60 if action and digits[0].isdecimal() else None


def _answer(*command: str) -> str:
    """The output of a program; empty if it is missing or fails."""
    if shutil.which(command[0]) is None:
        return ""
    try:
        return subprocess.run(command, capture_output=True, text=True, timeout=_ASK_SECONDS, check=True).stdout
    except (OSError, subprocess.SubprocessError, ValueError):
        return ""
