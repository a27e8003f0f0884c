"""The agent keeps its copy of a socket until the runner has its own: macOS discards the data of one that is only in a message."""

from __future__ import annotations

import socket
import struct
import sys

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from meshinfer.serving.seats.runner_process import RunnerProcess
from meshinfer.wire.runner_control import RUNNER_MESSAGES, ConnectionTaken, RunnerMessage


@pytest.mark.parametrize("runner_ends", [False, True])
async def test_the_copy_is_closed_only_after_the_acknowledgement_or_the_runners_end(runner_ends: bool) -> None:
    heard: list[RunnerMessage] = []

    async def hear(message: RunnerMessage) -> None:
        heard.append(message)

    process = await trio.lowlevel.open_process([sys.executable, "-S", "-c", ""])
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
                    _, (descriptor,), _, _ = socket.recv_fds(runner_end, 1024, 1)
                    socket.close(descriptor)
                    body = RUNNER_MESSAGES.encode(ConnectionTaken())
                    runner_end.sendall(struct.pack(">I", len(body)) + body)
            assert connection.fileno() == -1
            runner_end.close()
    assert heard == []
