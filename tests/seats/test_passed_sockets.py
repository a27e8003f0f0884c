"""The agent keeps its copy of a socket until the runner has its own: macOS discards the data of one that is only in a message."""

from __future__ import annotations

import os
import socket
from types import SimpleNamespace
from typing import cast

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from meshinfer.seats.runner_process import RunnerProcess
from meshinfer.system.processes import MessageSocket
from meshinfer.wire.runner_control import RUNNER_MESSAGES, ConnectionTaken, RunnerMessage


@pytest.mark.parametrize("runner_ends", [False, True])
async def test_the_copy_is_closed_only_after_the_acknowledgement_or_the_runners_end(runner_ends: bool) -> None:
    heard: list[RunnerMessage] = []

    async def hear(message: RunnerMessage) -> None:
        heard.append(message)

    # This process is the runner, and has already ended for `stop`.
    process = cast(
        "trio.Process", SimpleNamespace(pid=os.getpid(), returncode=0, stderr=None, wait=trio.lowlevel.checkpoint)
    )
    agent_end, runner_end = socket.socketpair()
    runner = RunnerProcess(process, trio.SocketStream(trio.socket.from_stdlib_socket(agent_end)))
    with runner_end, socket.socket() as connection:
        async with trio.open_nursery() as listening:
            listening.start_soon(runner.listen, hear)
            async with trio.open_nursery() as passing:
                passing.start_soon(runner.take_over, connection)
                await wait_all_tasks_blocked()
                assert connection.fileno() >= 0
                if runner_ends:
                    runner_end.close()
                else:
                    messages = MessageSocket(runner_end, 1024)
                    messages.recv_bytes()
                    copy = messages.take_connection()
                    assert copy is not None
                    copy.close()
                    messages.send_bytes(RUNNER_MESSAGES.encode(ConnectionTaken()))
            assert connection.fileno() == -1
            runner_end.close()
    assert heard == []
