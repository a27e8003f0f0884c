"""The relay process: it copies bytes between pairs of connections that its agent passes to it (`transport.router`).

The bytes are TLS or Noise between two other nodes, so the relay can neither read nor change them. It imports little,
because a connection waits for its start.
"""

from __future__ import annotations

import socket
import sys
import threading
from contextlib import suppress

from meshinfer.system.priority import prefer_low_latency
from meshinfer.system.processes import MessageSocket, parent_socket

BUFFER_BYTES = 256 * 1024
IDLE_SECONDS = 10.0
"""The relay process exits after at most this time without connections."""
LINGER_SECONDS = 5.0
"""After one direction of a relayed connection closes, the other may continue for this long."""


def splice(one: socket.socket, other: socket.socket) -> None:
    """Copy in both directions until either connection ends, then close both."""
    ended = threading.Event()
    copies = [threading.Thread(target=_copy, args=(*ends, ended), daemon=True) for ends in ((one, other), (other, one))]
    with one, other:
        one.setblocking(True)
        other.setblocking(True)
        for copy in copies:
            copy.start()
        ended.wait()
        for copy in copies:
            copy.join(LINGER_SECONDS)
        for end in (one, other):
            with suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)
        for copy in copies:
            copy.join(LINGER_SECONDS)  # Join with a timeout: on Windows, only closing the socket wakes the thread.


def _copy(source: socket.socket, target: socket.socket, ended: threading.Event) -> None:
    buffer = memoryview(bytearray(BUFFER_BYTES))
    with suppress(OSError):
        while count := source.recv_into(buffer):
            target.sendall(buffer[:count])
    with suppress(OSError):
        target.shutdown(socket.SHUT_WR)
    ended.set()


def main(descriptor: str) -> None:
    """Relay the socket pairs that the agent passes in, one socket per empty message. Each pair is acknowledged."""
    agent = MessageSocket(parent_socket(descriptor), 0)
    prefer_low_latency()
    with suppress(EOFError, OSError):  # the agent has exited
        while (has_message := agent.poll(IDLE_SECONDS)) or threading.active_count() > 1:
            if has_message:
                agent.recv_bytes()
                agent.recv_bytes()
                one, other = agent.take_connection(), agent.take_connection()
                if one and other:  # A connection is missing if this process ran out of file descriptors.
                    threading.Thread(target=splice, args=(one, other), daemon=True).start()
                agent.send_bytes(b"")


if __name__ == "__main__":
    main(sys.argv[1])
