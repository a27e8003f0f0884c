"""Keeps the machine from idle sleep while this node works. The display still sleeps, and a closed lid still suspends.

The system's own tool holds the assertion while its command runs. That command is `cat` on a pipe from the agent, so the
assertion ends with the pipe, also when the agent is killed.
"""

from __future__ import annotations

import logging
import shutil
import subprocess
import sys
from collections.abc import AsyncGenerator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager

import trio

from meshinfer.base.ticks import sleep_to_tick
from meshinfer.models.engine_process import without_secrets

log = logging.getLogger(__name__)

POLL_SECONDS = 1.0
LINGER_SECONDS = 30.0
"""The assertion outlasts the work by this much, to bridge a failover or a client's tool call. Raising it costs battery."""
_END_SECONDS = 2.0
_REASON = "Serving a language model"
_MACOS = (("caffeinate", "-i"),)
_LINUX = (
    # Not --what=sleep: that would also block a suspend that the owner asks for.
    ("systemd-inhibit", "--what=idle", "--who=meshinfer", f"--why={_REASON}"),
    # GNOME has an idle timer of its own, which ignores logind's locks.
    ("gnome-session-inhibit", "--inhibit", "suspend", "--app-id", "meshinfer", "--reason", _REASON),
)


def inhibitors() -> list[tuple[str, ...]]:
    """The installed commands that prevent idle sleep while the command that follows them runs."""
    return [command for command in (_MACOS if sys.platform == "darwin" else _LINUX) if shutil.which(command[0])]


@asynccontextmanager
async def sleep_assertion() -> AsyncGenerator[None]:
    """Prevent idle sleep meanwhile. A tool that fails, as in a container or without a desktop, has no effect."""
    processes: list[trio.Process] = []
    try:
        for command in inhibitors():
            try:
                process = await trio.lowlevel.open_process(
                    [*command, "cat"],
                    stdin=subprocess.PIPE,
                    stdout=subprocess.DEVNULL,
                    stderr=subprocess.DEVNULL,
                    env=without_secrets(),
                    start_new_session=True,  # after Ctrl-C, the agent still finishes its answers
                )
            except OSError as error:
                log.debug("%s cannot be started: %s", command[0], error)
            else:
                processes.append(process)
        yield
    finally:
        with trio.CancelScope(shield=True):
            for process in processes:
                await _end(process)


async def _end(process: trio.Process) -> None:
    assert process.stdin is not None
    await process.stdin.aclose()
    with trio.move_on_after(_END_SECONDS):
        await process.wait()
    if process.returncode is None:  # it waits for a bus that does not answer
        process.kill()
        await process.wait()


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
                    await sleep_to_tick(POLL_SECONDS)
                    if is_working():
                        worked_at = trio.current_time()
