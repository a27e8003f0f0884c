"""Migrates an open channel's byte stream to another TLS connection, even if the old connection is dead.

Each end counts what it has received, and keeps the last bytes that it has sent. The stream itself has no headers and no
acknowledgements. The dialler opens the new connection (`transport.tls`),
and then:

    dialler                                         acceptor
    stops sending          ── MOVE ──▶              stops sending, empties the old socket
    empties the old socket ◀── bytes received ──
                           ── bytes received ──▶
    both send what the other lacks, and go on

Each end drains its old socket only after the peer has stopped sending. At most the content of the peer's send buffer
therefore needs retransmission.
"""

from __future__ import annotations

import hashlib
import mmap

from meshinfer.base.errors import PeerLost
from meshinfer.base.units import MIB

KEPT_BYTES = 6 * MIB
"""Sent bytes retained for resending after a channel switches connections. It must cover a send buffer: 4 MiB on Linux
and macOS.

Raising it costs memory on every channel that has sent that much.
"""
MOVE = b"\x02"
MOVE_SECONDS = 2.0
"""Time limit for each message while a channel moves to another connection. The channel pauses meanwhile."""


def move_token(token: bytes) -> bytes:
    """From the `token` that opened a channel, derive the token that authorises migrating it to another connection.

    The derived token stays valid until the channel closes.
    """
    return hashlib.sha256(b"move" + token).digest()


class SentBytes:
    """A ring buffer with the most recently sent bytes of a stream."""

    def __init__(self, kept_bytes: int = KEPT_BYTES) -> None:
        self._ring = mmap.mmap(-1, kept_bytes)  # mapped pages take memory only once they are written
        self._count = 0

    def add(self, data: memoryview) -> None:
        while data:
            start = self._count % len(self._ring)
            count = min(len(data), len(self._ring) - start)
            self._ring[start : start + count] = data[:count]
            self._count += count
            data = data[count:]

    def since(self, position: int) -> bytes:
        """The bytes sent from offset `position` onwards. Raises PeerLost if they are not all in the buffer."""
        size, count = len(self._ring), self._count - position
        if not 0 <= count <= size:
            raise PeerLost(f"the peer has {position} of {self._count} bytes, and only the last {size} are kept")
        first = self._ring[position % size : position % size + count]
        return first + self._ring[: count - len(first)]
