"""A runner process and its control channel.

Each seat has a process of its own (`system.processes`), so that exiting frees all its memory and a crash affects no
other seat. Agent and runner talk over a socket pair; if either dies, the other sees the pair close.
`seats.runners` handles a runner's exit.
"""

from __future__ import annotations

import contextlib
import logging
import socket
import tempfile
from collections import deque
from collections.abc import Awaitable, Callable, Iterable

import trio

from meshinfer.base.errors import BadInput, ProtocolError
from meshinfer.models.engine_crashes import crash_error
from meshinfer.models.engine_jobs import engine_command
from meshinfer.system.async_processes import kill_child, read_lines, receive_message, send_message, start_child
from meshinfer.system.processes import (
    DEVNULL,
    KILLED_SECONDS,
    PIPE,
    SOCKET_ARGUMENT,
    ProcessActivity,
    process_activity,
)
from meshinfer.system.signals import is_illegal_instruction, killed_by
from meshinfer.wire.codec import MAX_MESSAGE_BYTES
from meshinfer.wire.runner_control import (
    AGENT_MESSAGES,
    ILLEGAL_INSTRUCTION_REASON,
    NOTICES,
    RUNNER_MESSAGES,
    AgentMessage,
    ConnectionTaken,
    Listening,
    RunnerFailed,
    RunnerMessage,
    StopRunner,
    TakeConnection,
)

log = logging.getLogger(__name__)

STOP_GRACE_SECONDS = 2.0
"""Time from asking a runner to stop until killing it.

The time is short, because the runner only has to write its last KV blocks, and the next seat needs its memory.
"""
STDERR_LINES = 40
"""Number of trailing lines of a runner's standard error kept for the log and the error message after a crash."""
ILLEGAL_INSTRUCTION = "the engine was built with instructions that this processor lacks"


def crash_report(exit_code: int, last_errors: Iterable[str]) -> RunnerFailed | None:
    """Build the failure report of a runner whose engine library crashed the process. None for any other exit."""
    if is_illegal_instruction(exit_code):
        return RunnerFailed(
            BadInput.code,
            ILLEGAL_INSTRUCTION,
            do="install it again on this node; for llama.cpp, run `meshinfer engine install`",
            reason=ILLEGAL_INSTRUCTION_REASON,
        )
    error = crash_error(exit_code, list(last_errors))
    return RunnerFailed(error.code, error.what) if error else None


class RunnerProcess:
    """One runner process and its control channel."""

    def __init__(self, process: trio.Process, stream: trio.SocketStream) -> None:
        self._process = process
        self._stream = stream
        self._send_lock = trio.Lock()
        self._last_errors: deque[str] = deque(maxlen=STDERR_LINES)
        self._listening: Listening | None = None
        self._was_killed = False
        self._heard = trio.Event()
        self._started_at = trio.current_time()
        self._passed: deque[trio.Event] = deque()
        """An event for each connection passed to the runner and not yet acknowledged, oldest first."""

    @classmethod
    async def start(cls) -> RunnerProcess:
        process, (stream,) = await start_child(
            engine_command("seat", "--fd", SOCKET_ARGUMENT),
            sockets=1,
            stdout=DEVNULL,
            stderr=PIPE,
            cwd=tempfile.gettempdir(),
        )
        return cls(process, stream)

    @property
    def pid(self) -> int:
        return self._process.pid

    @property
    def started_at(self) -> float:
        return self._started_at

    @property
    def activity(self) -> ProcessActivity:
        return process_activity(self.pid)

    @property
    def listening(self) -> Listening | None:
        return self._listening

    @property
    def heard(self) -> trio.Event:
        return self._heard

    @property
    def is_alive(self) -> bool:
        return self._process.poll() is None

    async def send(self, message: AgentMessage) -> None:
        body = AGENT_MESSAGES.encode(message)
        async with self._send_lock:
            await send_message(self._stream, body)

    async def take_over(self, connection: socket.socket) -> None:
        taken = trio.Event()
        with connection:
            async with self._send_lock:
                # Queue the event first: the runner's acknowledgement may be read before this task resumes.
                self._passed.append(taken)
                try:
                    await send_message(self._stream, AGENT_MESSAGES.encode(TakeConnection()), connection, self.pid)
                except BaseException:
                    with contextlib.suppress(ValueError):  # `stop` has already removed the event
                        self._passed.remove(taken)
                    raise
            # Keep the socket open until the runner has received it. If its only reference is a descriptor in transit,
            # macOS garbage-collects the socket and discards its incoming data.
            await taken.wait()

    async def listen(self, heard: Callable[[RunnerMessage], Awaitable[None]]) -> str:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(read_lines, self._process.stderr, self._keep_error)
            try:
                while (body := await receive_message(self._stream, MAX_MESSAGE_BYTES)) is not None:
                    message = RUNNER_MESSAGES.decode(body)
                    if isinstance(message, ConnectionTaken):
                        if self._passed:
                            self._passed.popleft().set()
                        continue
                    if isinstance(message, Listening):
                        self._listening = message
                        self._heard.set()
                    await heard(message)
            except ProtocolError as error:
                self._last_errors.append(str(error))
            except trio.BrokenResourceError, trio.ClosedResourceError:
                pass  # the runner has exited; its last line of stderr has the reason
            await self.stop()
            nursery.cancel_scope.cancel()
        if self._process.returncode and not self._was_killed:
            # Log the crash, because failover hides it from clients. MLX aborts on GPU errors, and only its stderr names
            # them.
            errors = "".join(f"\n{line}" for line in self._last_errors)
            log.info("runner process %d ended with status %d%s", self.pid, self._process.returncode, errors)
        # Check for a crash even if the agent killed the runner. A crashed process appears to hang while it writes its
        # core dump.
        if self._process.returncode and (report := crash_report(self._process.returncode, self._last_errors)):
            await heard(report)
        return self._exit_reason()

    async def stop(self, *, at_once: bool = False) -> None:
        with trio.CancelScope(shield=True):
            if not at_once:
                with contextlib.suppress(trio.BrokenResourceError, trio.ClosedResourceError, trio.BusyResourceError):
                    with trio.move_on_after(STOP_GRACE_SECONDS / 2):
                        await self.send(StopRunner())
                with trio.move_on_after(STOP_GRACE_SECONDS):
                    await self._process.wait()
            if self._process.returncode is None:
                self._was_killed = True
                await kill_child(self._process)
            if self._process.returncode is None:
                log.error(
                    "runner process %d was killed and has not ended within %.0f s: it hangs in the kernel and still "
                    "holds its memory; if it does not go away, restart the machine",
                    self.pid,
                    KILLED_SECONDS,
                )
            await self._stream.aclose()
            while self._passed:
                self._passed.popleft().set()

    def _keep_error(self, line: str) -> None:
        logger, _, notice = line[:500].partition(": ")
        if logger == NOTICES:
            log.warning("%s", notice)
        else:
            self._last_errors.append(line[:500])

    def _exit_reason(self) -> str:
        code = self._process.returncode
        if code is None:
            return f"its runner, process {self.pid}, was killed and hangs in the kernel"
        if cause := killed_by(code):
            return f"its runner was killed by {cause}"
        return f"its runner ended with exit code {code}: {'; '.join(self._last_errors)[-300:]}"
