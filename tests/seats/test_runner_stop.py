"""Stopping runners: unresponsive ones are killed at once, and one that hangs in the kernel does not block the seats."""

import logging
import signal
import socket
import subprocess
import sys
from typing import cast

import pytest
import trio
import trio.testing

from meshinfer.seats.runner_process import RunnerProcess
from meshinfer.system.async_processes import start_child
from meshinfer.wire.runner_control import NOTICES


@pytest.mark.parametrize("at_once", [True, False])
async def test_unresponsive_runner_is_killed_without_a_stop_request(at_once: bool) -> None:
    ours, theirs = socket.socketpair()
    process, _ = await start_child([sys.executable, "-Sc", "import time; time.sleep(600)"])
    runner = RunnerProcess(process, trio.SocketStream(trio.socket.from_stdlib_socket(ours)))
    await runner.stop(at_once=at_once)
    assert process.returncode == (1 if sys.platform == "win32" else -signal.SIGKILL)
    with theirs:
        assert bool(theirs.recv(4096)) is not at_once


async def test_last_errors_of_a_crashed_runner_are_logged(caplog: pytest.LogCaptureFixture) -> None:
    crash = "import os; os.write(2, b'[METAL] Command buffer execution failed\\n'); os._exit(3)"
    process, (stream,) = await start_child([sys.executable, "-Sc", crash], sockets=1, stderr=subprocess.PIPE)
    runner = RunnerProcess(process, stream)

    async def ignore(_message: object) -> None: ...

    with caplog.at_level(logging.INFO):
        await runner.listen(ignore)

    assert "ended with status 3\n[METAL] Command buffer execution failed" in caplog.text


async def test_a_runners_notice_is_a_warning_of_the_agent(caplog: pytest.LogCaptureFixture) -> None:
    script = f"import sys, time; print('noise', '{NOTICES}: it is slow', sep='\\n', file=sys.stderr); time.sleep(600)"
    process, (stream,) = await start_child([sys.executable, "-Sc", script], sockets=1, stderr=subprocess.PIPE)
    runner = RunnerProcess(process, stream)

    async def ignore(_message: object) -> None: ...

    async with trio.open_nursery() as nursery:
        nursery.start_soon(runner.listen, ignore)
        while not caplog.records:  # noqa: ASYNC110 - the log has no event
            await trio.sleep(0.01)
        await runner.stop(at_once=True)

    assert [(record.levelname, record.getMessage()) for record in caplog.records] == [("WARNING", "it is slow")]


@pytest.mark.parametrize("at_once", [True, False])
async def test_wait_for_a_process_that_hangs_in_the_kernel_is_bounded(
    at_once: bool, autojump_clock: trio.testing.MockClock
) -> None:
    class Hanging:
        pid, returncode, killed = 4711, None, False

        def kill(self) -> None:
            self.killed = True

        async def wait(self) -> int:
            await trio.sleep(3600)
            return 0

    process = Hanging()
    ours, theirs = socket.socketpair()
    with theirs:
        runner = RunnerProcess(cast("trio.Process", process), trio.SocketStream(trio.socket.from_stdlib_socket(ours)))
        began = trio.current_time()
        await runner.stop(at_once=at_once)
        assert trio.current_time() - began < 60  # virtual time
    assert process.killed
    assert "4711" in runner._exit_reason()
