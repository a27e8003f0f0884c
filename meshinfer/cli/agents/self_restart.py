"""Lets `meshinfer up` become the installed build when a command asks for it, as soon as the mesh is idle.

The process replaces itself, so it keeps its id, terminal, service, options and variables. By then the files of its own
release may be gone, so its modules are imported here.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from pathlib import Path

import trio

from meshinfer.cli.agents import background
from meshinfer.cli.agents.up_output import log
from meshinfer.system.processes import replace_process
from meshinfer.system.signals import handle_restart_requests
from meshinfer.transport.home_lock import note_return


class SelfRestart:
    def __init__(self, home: Path) -> None:
        self._home, self._variables = home, dict[str, str]()
        self.is_due = False
        """Whether the agent leaves in order to restart."""

    async def run(self, leave: Callable[[], None]) -> None:
        """Serve requests until cancelled. A build that cannot start is refused, and the agent goes on."""

        async def serve() -> None:
            try:
                while not await trio.to_thread.run_sync(self._is_ready, abandon_on_cancel=True):  # noqa: ASYNC110
                    await trio.sleep(background.QUIET_SECONDS)
            except Exception as error:  # noqa: BLE001 - a failed check must not end a working agent
                log.warning("the agent cannot restart itself: %s", error)
            else:
                log.info("restarting, because meshinfer was updated")
                note_return(self._home)  # so that no command starts another agent meanwhile
                self.is_due = True
                leave()

        await handle_restart_requests(serve)

    def cancel(self) -> None:
        """End instead of restarting, because the user or the system has asked for that meanwhile."""
        self.is_due = False

    def _is_ready(self) -> bool:
        if not background.stays_idle(self._home, background.QUIET_SECONDS):
            return False
        self._variables = dict(background.environment_of(self._home))  # `os.environ` has changed since the start
        background.require_start(self._home, sys.executable, self._variables, keeps_options=True)
        return not background.is_busy(self._home)

    def replace_process(self, *options: str) -> None:
        """Repeat this process's command, with further `options`."""
        sys.stdout.flush()
        replace_process([sys.executable, *sys.orig_argv[1:], *options], self._variables)
