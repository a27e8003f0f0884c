"""Battery, idle sleep and suspend.

A laptop leaves the mesh before its battery runs out. With a few percent left there is time for other nodes to load its
layers and for responses to end (a minute). Once the machine is asleep, only a failover remains.

While a node works, a sleep assertion prevents idle sleep. The display still sleeps, and a closed lid still suspends. A
system tool such as `caffeinate` holds the assertion while a child command runs. That command is `cat`, reading a pipe
from the agent, so the assertion ends even if the agent is killed. On Windows, the agent makes a power request instead.
"""

from __future__ import annotations

import logging
import math
import re
import shutil
import sys
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator
from contextlib import AbstractAsyncContextManager, ExitStack, asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass
from typing import NamedTuple

import psutil
import trio

from meshinfer.base.ticks import sleep_to_tick
from meshinfer.system import processes as blocking
from meshinfer.system.async_processes import start_child, stop_child
from meshinfer.system.processes import DEVNULL, PIPE, tool_output

if sys.platform == "win32":
    from meshinfer.system.windows import power as windows

LOOK_SECONDS = 30.0
"""Interval between battery checks. A laptop under load loses a percent in a minute or two."""
log = logging.getLogger(__name__)

POLL_SECONDS = 1.0
LINGER_SECONDS = 30.0
"""The sleep assertion outlasts the work by this much, to bridge a failover or a client's tool call.

Raising it costs battery.
"""
_END_SECONDS = 2.0
_REASON = "Serving a language model"
_MACOS = (("caffeinate", "-i"),)
_LINUX = (
    # Not --what=sleep: that would also block a suspend that the owner asks for.
    ("systemd-inhibit", "--what=idle", "--who=meshinfer", f"--why={_REASON}"),
    # GNOME has an idle timer of its own, which ignores logind's locks.
    ("gnome-session-inhibit", "--inhibit", "suspend", "--app-id", "meshinfer", "--reason", _REASON),
)
_AHEAD_OF_CRITICAL_PERCENT = 2
"""A node leaves the mesh this many percentage points above the critical battery level.

The margin leaves time for two battery polls and a graceful hand-over.
"""
_UNKNOWN_PERCENT = 255
"""The battery percentage that Windows reports when the level is unknown."""
_GNOME = "org.gnome.settings-daemon.plugins.power"
_MAC_SLEEP = re.compile(r"^\s*sleep\s+(\d+)", re.MULTILINE)


class IdleSleep(NamedTuple):
    """The machine's setting for idle sleep while it is plugged in."""

    minutes: int | None
    """Idle minutes until the machine sleeps; 0 if it never does, None if unknown."""
    is_preventable: bool
    """Whether `sleep_assertion` can prevent idle sleep on this machine."""
    remedy: str
    """Instructions with which the user can prevent idle sleep."""


@dataclass(frozen=True, slots=True)
class Battery:
    percent: float
    plugged_in: bool


def battery() -> Battery | None:
    """The battery's present state; None if there is none or its driver reports nonsense."""
    try:
        seen = psutil.sensors_battery() if hasattr(psutil, "sensors_battery") else None
    except OSError, ValueError:  # some drivers report only a part of the values
        return None
    if seen is None or not math.isfinite(seen.percent) or seen.percent == _UNKNOWN_PERCENT:
        return None
    # `power_plugged` is None if psutil cannot tell. Assume a charger then: leaving without need costs the mesh a node.
    return Battery(seen.percent, seen.power_plugged is not False)


async def _read_battery() -> Battery | None:
    return await trio.to_thread.run_sync(battery)  # some machines ask their firmware, which takes a while


def leaving_percent(wanted: float) -> float:
    """The battery level at which to leave the mesh: `wanted`, or more if the machine would hibernate first.

    Windows usually hibernates at 5 %.
    """
    if sys.platform == "win32" and (critical := windows.critical_battery_percent()):
        return max(wanted, critical + _AHEAD_OF_CRITICAL_PERCENT)
    return wanted


async def until_low(percent: float, look: Callable[[], Awaitable[Battery | None]] = _read_battery) -> Battery:
    """Wait until the battery is unplugged and at or below `percent`.

    Two polls in a row must agree, because someone may be moving the plug.
    """
    low_before = False
    while True:
        seen = await look()
        is_low = seen is not None and not seen.plugged_in and seen.percent <= percent
        if seen is not None and is_low and low_before:
            return seen
        low_before = is_low
        await trio.sleep(LOOK_SECONDS)


def inhibitors() -> list[tuple[str, ...]]:
    """List the installed wrapper commands, such as `caffeinate`, that prevent idle sleep while their child runs."""
    return [command for command in (_MACOS if sys.platform == "darwin" else _LINUX) if shutil.which(command[0])]


def idle_sleep() -> IdleSleep:
    """Read the idle sleep setting of Windows, macOS or GNOME. Blocks."""
    if sys.platform == "win32":
        seconds = windows.idle_sleep_seconds()
        with windows.power_request(_REASON) as is_granted:
            remedy = "run `powercfg /change standby-timeout-ac 0`"
            return IdleSleep(seconds and math.ceil(seconds / 60), is_granted, remedy)
    if sys.platform == "darwin":
        minutes = minutes_of_macos(tool_output("pmset", "-g"))
        tool, remedy = "caffeinate", "start the agent with `caffeinate -i meshinfer up`"
    else:
        names = ("sleep-inactive-ac-type", "sleep-inactive-ac-timeout")
        minutes = minutes_of_gnome(*(tool_output("gsettings", "get", _GNOME, name) for name in names))
        tool, remedy = "gnome-session-inhibit", "switch Automatic Suspend off in Settings > Power"
    return IdleSleep(minutes, any(command[0] == tool for command in inhibitors()), remedy)


def minutes_of_macos(answer: str) -> int | None:
    """Parse the minutes until idle sleep from the output of `pmset -g`; 0 means never, None unknown."""
    found = _MAC_SLEEP.search(answer)
    return int(found[1]) if found else None


def minutes_of_gnome(action: str, timeout: str) -> int | None:
    """Parse the minutes until idle sleep from GNOME's settings; 0 means never, None unknown."""
    if action.strip("'\" \n") in {"nothing", "blank", "logout"}:
        return 0
    digits = timeout.split()[-1:] or [""]
    return int(digits[0]) // 60 if action and digits[0].isdecimal() else None


@asynccontextmanager
async def sleep_assertion() -> AsyncGenerator[None]:
    """Prevent idle sleep while the context is open.

    A tool that fails, as in a container or without a desktop, has no effect.
    """
    if sys.platform == "win32":
        with windows.power_request(_REASON):
            yield
        return
    processes: list[trio.Process] = []
    try:
        for command in inhibitors():
            try:
                process, _ = await start_child([*command, "cat"], stdin=PIPE, stdout=DEVNULL, stderr=DEVNULL)
            except OSError as error:
                log.debug("%s cannot be started: %s", command[0], error)
            else:
                processes.append(process)
        yield
    finally:
        for process in processes:
            await stop_child(process, _END_SECONDS)  # the inhibitor may hang on an unresponsive D-Bus


@contextmanager
def blocking_sleep_assertion() -> Generator[None]:
    """Prevent idle sleep while the context is open, for CLI commands that have no event loop."""
    with ExitStack() as stack:
        if sys.platform == "win32":
            stack.enter_context(windows.power_request(_REASON))
        for command in inhibitors():
            with suppress(OSError):
                process, _ = blocking.start_child([*command, "cat"], stdin=PIPE, stdout=DEVNULL, stderr=DEVNULL)
                assert process.stdin is not None
                stack.callback(blocking.kill_child, process)
                stack.callback(blocking.has_ended, process, _END_SECONDS)
                stack.callback(process.stdin.close)
        yield


async def stay_awake(
    is_working: Callable[[], bool], assertion: Callable[[], AbstractAsyncContextManager[None]] = sleep_assertion
) -> None:
    """Hold `assertion` while `is_working`, and for `LINGER_SECONDS` longer. Runs until cancelled."""
    while True:
        await sleep_to_tick(POLL_SECONDS)
        if is_working():
            async with assertion():
                worked_at = trio.current_time()
                while trio.current_time() < worked_at + LINGER_SECONDS:
                    await sleep_to_tick(POLL_SECONDS, deadline=worked_at + LINGER_SECONDS)
                    if is_working():
                        worked_at = trio.current_time()


def suspended_seconds() -> float:
    """Time since boot that the monotonic clock has missed, because the machine was suspended.

    On Linux and macOS that clock, and with it every timer, stops during a suspend. So this is the difference between a
    clock that includes suspends and one that does not (see `man clock_gettime`).

    On Windows it is 0.0: the clock (QueryPerformanceCounter) runs through sleep, hibernation and Modern Standby, so a
    suspend shows as a late timer.
    """
    if sys.platform == "linux":
        return time.clock_gettime(time.CLOCK_BOOTTIME) - time.clock_gettime(time.CLOCK_MONOTONIC)
    if sys.platform == "darwin":
        return time.clock_gettime(time.CLOCK_MONOTONIC) - time.clock_gettime(time.CLOCK_UPTIME_RAW)
    return 0.0
