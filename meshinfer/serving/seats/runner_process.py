"""A runner process and its control channel.

Each seat has a process of its own (`models.engine_process`), so that its end frees all its memory and a crash takes
nothing else with it. Agent and runner talk over a socket pair; if either dies, the other sees the pair close. `serving.seats.runners` decides what follows.
"""

from __future__ import annotations

import contextlib
import logging
import socket
import struct
import subprocess
import tempfile
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Protocol

import trio

from meshinfer.base.errors import ProtocolError
from meshinfer.models.engine_process import engine_command, engine_options
from meshinfer.system.signals import killed_by
from meshinfer.wire.codec import MAX_MESSAGE_BYTES
from meshinfer.wire.runner_control import (
    AGENT_MESSAGES,
    RUNNER_MESSAGES,
    AgentMessage,
    ConnectionTaken,
    Listening,
    RunnerMessage,
    StopRunner,
    TakeConnection,
)

log = logging.getLogger(__name__)

STOP_GRACE_SECONDS = 1.0
"""From the request to stop until the kill. A runner has nothing to save, and its memory is needed for the next seat."""
KILLED_SECONDS = 5.0
"""How long to wait for a killed process. The kernel frees tens of gigabytes in 1 to 2 s. A process that hangs in the
kernel (a dead disk, a driver) may never end, and the other seats must not wait for it."""
STDERR_LINES = 40
"""The last lines of a runner's standard error, kept for the log and the error message if it crashes."""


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
    def listening(self) -> Listening | None:
        """Where it accepts channels; None until it has reported that."""
        ...

    @property
    def heard(self) -> trio.Event:
        """Set when `listening` is known."""
        ...

    async def send(self, message: AgentMessage) -> None:
        """Send a message. Messages arrive in the order of the calls.

        Raises trio.BrokenResourceError or trio.ClosedResourceError if the runner has ended.
        """
        ...

    async def take_over(self, connection: socket.socket) -> None:
        """Pass on a connection that arrived at the agent's port, and wait until the runner has it. Raises as `send`."""
        ...

    async def listen(self, heard: Callable[[RunnerMessage], Awaitable[None]]) -> str:
        """Pass every message to `heard` until the runner ends.

        Returns why it ended, with its last errors if it crashed.
        """
        ...

    async def stop(self, *, at_once: bool = False) -> None:
        """Ask the runner to stop and wait `STOP_GRACE_SECONDS`, then kill it; with `at_once`, kill it immediately.

        Returns when it has ended, or `KILLED_SECONDS` after the kill. May be called more than once.
        """
        ...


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
        """One for each connection that was sent and is not acknowledged yet, oldest first."""

    @classmethod
    async def start(cls) -> RunnerProcess:
        ours, theirs = socket.socketpair()
        with theirs, contextlib.ExitStack() as unless_it_starts:
            unless_it_starts.enter_context(ours)
            process = await trio.lowlevel.open_process(
                engine_command("seat", "--fd", str(theirs.fileno())),
                pass_fds=(theirs.fileno(),),
                stdout=subprocess.DEVNULL,
                stderr=subprocess.PIPE,
                cwd=tempfile.gettempdir(),
                **engine_options(),
            )
            unless_it_starts.pop_all()
        return cls(process, trio.SocketStream(trio.socket.from_stdlib_socket(ours)))

    @property
    def pid(self) -> int:
        return self._process.pid

    @property
    def started_at(self) -> float:
        return self._started_at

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
            await self._stream.send_all(struct.pack(">I", len(body)) + body)

    async def take_over(self, connection: socket.socket) -> None:
        body = AGENT_MESSAGES.encode(TakeConnection())
        data = struct.pack(">I", len(body)) + body
        taken = trio.Event()
        with connection:
            descriptor = [(socket.SOL_SOCKET, socket.SCM_RIGHTS, struct.pack("i", connection.fileno()))]
            async with self._send_lock:
                self._passed.append(taken)  # first: the acknowledgement can be read before this task continues
                try:
                    sent = await self._stream.socket.sendmsg([data], descriptor)
                except BaseException:
                    with contextlib.suppress(ValueError):  # `stop` has removed it
                        self._passed.remove(taken)
                    raise
                await self._stream.send_all(data[sent:])
            # macOS takes a socket that only a message refers to for garbage, and discards what it receives.
            await taken.wait()

    async def listen(self, heard: Callable[[RunnerMessage], Awaitable[None]]) -> str:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._collect_stderr)
            try:
                while (message := await self._receive()) is not None:
                    if isinstance(message, ConnectionTaken):
                        if self._passed:
                            self._passed.popleft().set()
                        continue
                    if isinstance(message, Listening):
                        self._listening = message
                        self._heard.set()
                    await heard(message)
            except (ProtocolError, trio.BrokenResourceError, trio.ClosedResourceError) as error:
                self._last_errors.append(str(error))
            await self.stop()
            nursery.cancel_scope.cancel()
        if self._process.returncode and not self._was_killed:
            # A repair hides the crash from clients. MLX aborts on errors of the GPU, and only this text names them.
            errors = "".join(f"\n{line}" for line in self._last_errors)
            log.info("runner process %d ended with status %d%s", self.pid, self._process.returncode, errors)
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
                self._process.kill()
                with trio.move_on_after(KILLED_SECONDS):
                    await self._process.wait()
            if self._process.returncode is None:
                log.error(
                    "runner process %d was killed and has not ended within %.0f s: it hangs in the kernel and still "
                    "holds its memory; if it does not go away (ps %d), restart the machine",
                    self.pid,
                    KILLED_SECONDS,
                    self.pid,
                )
            await self._stream.aclose()
            while self._passed:
                self._passed.popleft().set()

    async def _receive(self) -> RunnerMessage | None:
        header = await self._receive_exactly(4)
        if header is None:
            return None
        (size,) = struct.unpack(">I", header)
        if size > MAX_MESSAGE_BYTES:
            raise ProtocolError(f"a runner's message of {size} bytes", expected=f"at most {MAX_MESSAGE_BYTES}")
        body = await self._receive_exactly(size)
        return None if body is None else RUNNER_MESSAGES.decode(body)

    async def _receive_exactly(self, size: int) -> bytes | None:
        data = bytearray()
        while len(data) < size:
            piece = await self._stream.receive_some(size - len(data))
            if not piece:
                return None
            data += piece
        return bytes(data)

    async def _collect_stderr(self) -> None:
        if self._process.stderr is None:
            return
        rest = b""
        with contextlib.suppress(trio.ClosedResourceError, trio.BrokenResourceError):
            async for piece in self._process.stderr:
                *lines, rest = (rest + piece).split(b"\n")
                self._last_errors.extend(line.decode(errors="replace")[:500] for line in lines)
                rest = rest[-4096:]

    def _exit_reason(self) -> str:
        code = self._process.returncode
        if code is None:
            return f"its runner, process {self.pid}, was killed and hangs in the kernel"
        if cause := killed_by(code):
            return f"its runner was killed by {cause}"
        return f"its runner ended with exit code {code}: {'; '.join(self._last_errors)[-300:]}"
