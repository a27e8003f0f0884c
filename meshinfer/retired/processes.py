"""Retired parts of `system`, and the piece process's messages from before `system.processes.MessageSocket`."""

from __future__ import annotations

import ctypes
import os
import socket
import sys
from contextlib import suppress
from pathlib import Path

from meshinfer.system.processes import MessageSocket

_ANY_SIZE = 2**32
_QOS_CLASS_UTILITY = 0x11


def send(agent: socket.socket, message: bytes, connection: socket.socket | None = None) -> None:
    MessageSocket(agent, _ANY_SIZE).send_bytes(message, connection)


def receive(agent: socket.socket) -> tuple[bytes | None, socket.socket | None]:
    """The next message, and the connection that came with it. None when the other end is gone."""
    messages = MessageSocket(agent, _ANY_SIZE)
    try:
        message = messages.recv_bytes()
    except EOFError:
        message = None
    return message, messages.take_connection()


def descriptor_path(descriptor: int) -> Path:
    """A path that opens the file of `descriptor`, even if that has no name."""
    return Path(f"/dev/fd/{descriptor}")


def lower_thread_priority() -> None:
    """Let the calling thread give way to the others. Not on Windows, where it would starve while it holds a lock."""
    with suppress(OSError, AttributeError):
        if sys.platform == "linux":
            os.nice(10)  # there, each thread has a nice value of its own
        elif sys.platform == "darwin":
            ctypes.CDLL(None).pthread_set_qos_class_self_np(_QOS_CLASS_UTILITY, 0)
