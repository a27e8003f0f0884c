"""Detects macOS's dark wakes, in which a closed Mac runs its programs and its network for seconds, and then sleeps again.

Only a wake from sleep can be one. So a Mac that serves with its lid closed, on a display or under `caffeinate -s`, is never
taken for asleep, and `ioreg` runs only after a sleep.
"""

from __future__ import annotations

import logging
import re
import sys
from collections.abc import Awaitable, Callable

import trio

from meshinfer.base.ticks import sleep_to_tick
from meshinfer.system.hardware.power import suspended_seconds
from meshinfer.system.processes import tool_output

log = logging.getLogger(__name__)

POLL_SECONDS = 0.5
"""Raising it delays the return to the mesh when the lid opens. Wi-Fi takes two to five seconds then."""
LONGEST_SECONDS = 120.0
"""A Mac that stays in a dark wake for longer is kept awake on purpose, for example by a remote login."""
_SLEEP_SECONDS = 1.0
"""The two clocks are read one after the other, so a smaller difference proves no sleep."""
_CAPABILITIES = re.compile(r'"System Capabilities" = (\d+)')
_GRAPHICS = 0x2
"""`kIOPMSystemCapabilityGraphics`. A display that is merely off keeps it."""


def lacks_graphics(registry: str) -> bool:
    """Whether `ioreg`'s entry of the power management shows a dark wake. False if it shows no capabilities."""
    found = _CAPABILITIES.search(registry)
    return found is not None and not int(found[1]) & _GRAPHICS


async def is_dark_wake() -> bool:
    """Ask macOS."""
    command = "/usr/sbin/ioreg", "-r", "-d", "1", "-c", "IOPMrootDomain"
    return lacks_graphics(await trio.to_thread.run_sync(tool_output, *command, abandon_on_cancel=True))


class DarkWakes:
    """Whether this machine counts as asleep although its programs run; `run` follows its wakes."""

    def __init__(
        self,
        is_dark: Callable[[], Awaitable[bool]] | None = is_dark_wake if sys.platform == "darwin" else None,
        slept_seconds: Callable[[], float] = suspended_seconds,
    ) -> None:
        """`is_dark` asks the system; None for one without dark wakes. `slept_seconds` is the total since its start."""
        self._is_dark, self._slept_seconds = is_dark, slept_seconds
        self._slept_at_full_wake = slept_seconds()

    def is_asleep(self) -> bool:
        """True from the first moment of a wake, until it has proved to be a full one."""
        return self._is_dark is not None and self._slept_seconds() > self._slept_at_full_wake + _SLEEP_SECONDS

    async def run(self) -> None:
        slept, woke_at = self._slept_at_full_wake, trio.current_time()
        while self._is_dark is not None:
            await sleep_to_tick(POLL_SECONDS)
            if not self.is_asleep():
                continue
            if self._slept_seconds() > slept + _SLEEP_SECONDS:
                slept, woke_at = self._slept_seconds(), trio.current_time()
            if trio.current_time() >= woke_at + LONGEST_SECONDS or not await self._is_dark():
                self._slept_at_full_wake = slept
                log.info("this Mac is awake, and joins the mesh again")
