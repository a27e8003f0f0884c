"""The interface of a runner, as the agent sees it. `seats.runner_process` implements it."""

from __future__ import annotations

import socket
from collections.abc import Awaitable, Callable
from typing import Protocol

import trio

from meshinfer.system.processes import ProcessActivity
from meshinfer.wire.runner_control import (
    AgentMessage,
    Listening,
    RunnerMessage,
)


class Runner(Protocol):
    """What `SeatRunners` needs of a runner. Simulations implement it without a process."""

    @property
    def pid(self) -> int: ...

    @property
    def is_alive(self) -> bool: ...

    @property
    def started_at(self) -> float:
        """When the process was started, on trio's clock."""
        ...

    @property
    def activity(self) -> ProcessActivity:
        """The process's use of the CPU and the disk so far."""
        ...

    @property
    def listening(self) -> Listening | None:
        """The port and TLS certificate with which the runner accepts channels; None until it has reported them."""
        ...

    @property
    def heard(self) -> trio.Event:
        """Set once the runner has reported the port on which it accepts channels (`listening`)."""
        ...

    async def send(self, message: AgentMessage) -> None:
        """Send a message. Messages arrive in the order of the calls.

        Raises trio.BrokenResourceError or trio.ClosedResourceError if the runner has ended.
        """
        ...

    async def take_over(self, connection: socket.socket) -> None:
        """Hand a socket accepted on the agent's port to the runner, and wait for its acknowledgement.

        It raises the same errors as `send`.
        """
        ...

    async def listen(self, heard: Callable[[RunnerMessage], Awaitable[None]]) -> str:
        """Pass each of the runner's messages to `heard`, until the runner ends.

        Returns why it ended, with its last errors if it crashed.
        """
        ...

    async def stop(self, *, at_once: bool = False) -> None:
        """Ask the runner to stop and wait `STOP_GRACE_SECONDS`, then kill it; with `at_once`, kill it immediately.

        Returns when it has ended, or `KILLED_SECONDS` after the kill. May be called more than once.
        """
        ...
