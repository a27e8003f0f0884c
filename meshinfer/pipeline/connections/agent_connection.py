"""The runner's end of the socket pair with its agent: messages both ways, and heartbeats.

One thread reads and one writes; the engine thread only queues messages. The process exits when the agent is gone.
"""

from __future__ import annotations

import contextlib
import os
import queue
import socket
import threading
import time
from collections.abc import Callable
from typing import NoReturn

from meshinfer.base.errors import ProtocolError
from meshinfer.base.threads import pause
from meshinfer.pipeline.connections.counters import RunnerCounters
from meshinfer.system.network.sockets import EXIT_DISCARDS_SENT_DATA
from meshinfer.system.processes import MessageSocket
from meshinfer.wire.codec import MAX_MESSAGE_BYTES
from meshinfer.wire.runner_control import AGENT_MESSAGES, RUNNER_MESSAGES, AgentMessage, RunnerMessage, SlowHeartbeats

HEARTBEAT_SECONDS = 0.25
"""Heartbeat interval. Raising it delays the detection of silent and hung runners (`seats.runner_progress`)."""
SLOW_HEARTBEAT_SECONDS = 10.0
"""Heartbeat interval while the whole mesh is idle, when the agent checks its runners only rarely.

Heartbeats never stop entirely, or the heartbeat code could be paged out. The runner would then be slow to resume them,
and the agent would consider it frozen.
"""
LAST_WORDS_SECONDS = 1.0
"""How long an exiting runner waits for its queued messages to be sent. It then exits even if they are unsent."""
_OUTBOX_MESSAGES = 1024
"""Capacity of the queue of messages to the agent, which exceeds one progress report per layer.

The queue fills only if the agent has not read for minutes.
"""


class AgentConnection:
    """The runner's connection to its agent process."""

    def __init__(self, connection: socket.socket, progress: RunnerCounters) -> None:
        self._messages = MessageSocket(connection, MAX_MESSAGE_BYTES)
        self._progress = progress
        self._outbox: queue.Queue[RunnerMessage | None] = queue.Queue(_OUTBOX_MESSAGES)
        self._exit_code = 0
        self._sends_heartbeats = False
        self._heartbeat_seconds = HEARTBEAT_SECONDS

    def start(self, handle: Callable[[AgentMessage], None]) -> None:
        """Start the reader and writer threads. The reader calls `handle` with each message from the agent."""
        threading.Thread(target=self._read, args=(handle,), name="agent reads", daemon=True).start()
        threading.Thread(target=self._write, name="agent writes", daemon=True).start()

    def take_connection(self) -> socket.socket | None:
        """Take the socket that the agent passed along with the current `TakeConnection` message."""
        return self._messages.take_connection()

    def start_heartbeats(self) -> None:
        """Start sending heartbeats. A runner that was started in advance sends none until the agent's first message."""
        self._sends_heartbeats = True

    def send(self, message: RunnerMessage) -> None:
        """Queue `message` for the agent, without blocking."""
        # Drop the message if the outbox is full. The agent has then not read for minutes, and will notice when the
        # socket closes.
        with contextlib.suppress(queue.Full):
            self._outbox.put_nowait(message)

    def end_process(self, code: int) -> NoReturn:
        """Send the queued messages, then exit without clean-up, because MLX's threads may crash an orderly shutdown."""
        self._exit_code = self._exit_code or code
        # On some systems, exiting discards data that was sent but not yet read. After a failure, stay alive there until
        # the agent has read the reason and sent StopRunner, or the pause below ends.
        if not (code and EXIT_DISCARDS_SENT_DATA):
            with contextlib.suppress(queue.Full):
                self._outbox.put_nowait(None)
        pause(LAST_WORDS_SECONDS)  # the writer thread exits the process as soon as the outbox is empty
        os._exit(code)

    def _read(self, handle: Callable[[AgentMessage], None]) -> None:
        try:
            while True:
                message = AGENT_MESSAGES.decode(self._messages.recv_bytes())
                if isinstance(message, SlowHeartbeats):
                    self._heartbeat_seconds = SLOW_HEARTBEAT_SECONDS if message.is_on else HEARTBEAT_SECONDS
                    self.send(self._progress.heartbeat())  # also makes the writer thread apply the new interval
                else:
                    handle(message)
        except EOFError, OSError, ProtocolError:  # the agent died, or the peer is not an agent: exit either way
            pass
        os._exit(0)

    def _write(self) -> None:
        beaten_at = time.monotonic() - HEARTBEAT_SECONDS
        while True:
            try:
                message = self._outbox.get(timeout=max(0.0, beaten_at + self._heartbeat_seconds - time.monotonic()))
                if message is None:
                    os._exit(self._exit_code)
            except queue.Empty:
                beaten_at = time.monotonic()
                if not self._sends_heartbeats:
                    continue
                message = self._progress.heartbeat()
            try:
                self._messages.send_bytes(RUNNER_MESSAGES.encode(message))
            except OSError:
                os._exit(0)  # the agent is gone
