"""An open TLS socket that a reading and a writing thread share. `transport.tls` opens it.

A reader and a writer must not call into the same OpenSSL state at once.
Python versions differ: some do not lock, and 3.13.6 holds a lock while a read blocks, so that writes hang.
So the socket is non-blocking, each call into OpenSSL is short and holds our own lock, and threads wait in
`poll` without the lock. Measured on loopback: 0.1 ms for a 4 KB frame and its acknowledgement, 1 GB/s in bulk.
"""

from __future__ import annotations

import contextlib
import math
import socket
import ssl
import threading
import time
from collections.abc import Callable, Generator
from dataclasses import dataclass
from typing import Any

from meshinfer.base import threads
from meshinfer.base.errors import PeerLost
from meshinfer.system.network.sockets import (
    READABLE,
    SHUTDOWN_POLL_SECONDS,
    WRITABLE,
    Poller,
    has_lost_address,
    limit_receive_window,
)
from meshinfer.transport.moving import MOVE, MOVE_SECONDS, SentBytes

SEND_STALL_SECONDS = 30.0
"""A peer that reads nothing for this long is considered gone. A lower limit would be exceeded by a long prefill."""
MOVABLE_POLL_SECONDS = SHUTDOWN_POLL_SECONDS or 1.0
"""The longest wait on a `MovableSocket`'s descriptor before retrying.

The limit is needed because a failed migration drains the socket into a buffer without waking the readers.
"""
_STRANDED_SECONDS = 5.0
"""How long a stream that lost its local IP address waits for the agents, and then the channel, to reconnect.

Windows aborts such connections, whereas macOS and Linux leave them silent.
"""
_RECORD_BYTES = 16 * 1024


class SecureSocket:
    """The byte stream of an open channel. One thread may read while another writes."""

    def __init__(self, tls: ssl.SSLSocket) -> None:
        self._lock = threading.Lock()
        """Held during every call into OpenSSL. The socket is non-blocking, so no such call waits."""
        self._use(tls)

    def _use(self, tls: ssl.SSLSocket) -> None:
        self._tls = tls
        self._read_ready, self._write_ready = Poller(), Poller()
        self._read_ready.register(tls.fileno(), READABLE)
        self._write_ready.register(tls.fileno(), WRITABLE)

    def recv_into(self, buffer: memoryview, timeout_seconds: float | None = None) -> int:
        """Receive up to `len(buffer)` bytes (at most a TLS record's 16 KiB); 0 when the peer has closed.

        Raises:
            PeerLost: `timeout_seconds` passed.
            OSError: the connection broke.
        """
        try:
            return self._do(lambda: self._tls.recv_into(buffer), timeout_seconds)
        except ssl.SSLZeroReturnError, ssl.SSLEOFError, BrokenPipeError:
            return 0  # Windows raises BrokenPipeError after `shut_down`

    def send_all(self, data: bytes | memoryview, stall_seconds: float = SEND_STALL_SECONDS) -> None:
        """Send all of `data`.

        Raises:
            PeerLost: the peer read nothing for `stall_seconds`.
            OSError: the connection broke.
        """
        rest = memoryview(data)
        while rest:
            piece = rest
            rest = rest[self._do(lambda piece=piece: self._tls.send(piece), stall_seconds) :]

    def send_now(self, data: memoryview) -> int:
        """Send as many bytes as possible without blocking, and return their count. The remainder must be sent next.

        Raises:
            OSError: the connection broke.
        """
        sent = 0
        with self._lock:
            try:
                while sent < len(data):
                    sent += self._tls.send(data[sent:])
            except ssl.SSLWantReadError, ssl.SSLWantWriteError:
                pass
        return sent

    def receive_now(self, buffer: memoryview) -> int | None:
        """Receive what has arrived, up to `len(buffer)` bytes; 0 when the peer has closed, None if nothing is there.

        Raises:
            OSError: the connection broke.
        """
        filled = 0
        with self._lock:
            try:
                while filled < len(buffer) and (count := self._tls.recv_into(buffer[filled:])):
                    filled += count
            except ssl.SSLWantReadError, ssl.SSLWantWriteError:
                return filled or None
            except ssl.SSLZeroReturnError, ssl.SSLEOFError:
                pass
        return filled

    @property
    def hosts(self) -> tuple[str, str]:
        """The local and remote IP addresses, without the `::ffff:` prefix that dual-stack sockets give IPv4 ones."""
        own, other = (name[0].removeprefix("::ffff:") for name in (self._tls.getsockname(), self._tls.getpeername()))
        return own, other

    def fileno(self) -> int:
        """The descriptor to poll. Before waiting, read until `receive_now` returns None, as TLS may buffer data."""
        return self._tls.fileno()

    def for_one_thread(self, timeout_seconds: float) -> ssl.SSLSocket | _WithTimeout:
        """Return the underlying socket for use by a single thread, which costs less CPU time for bulk data.

        Its calls raise TimeoutError after no progress for `timeout_seconds`. None of the methods here may be used
        afterwards, except `limit_receive_window`, `shut_down` and `close`.
        """
        self._tls.settimeout(timeout_seconds)
        return self._tls

    def limit_receive_window(self, bytes_per_second: float, extra_bytes: int) -> None:
        """Limit the TCP receive window to what this rate needs, plus `extra_bytes`. See `system.network.sockets`."""
        limit_receive_window(self._tls, bytes_per_second, extra_bytes)

    def shut_down(self) -> None:
        """Close the connection from any thread. Threads that read or write wake up and find it closed."""
        # Shut down the plain socket, because SSLSocket.shutdown would free OpenSSL's state while other threads use it.
        with contextlib.suppress(OSError):
            socket.socket.shutdown(self._tls, socket.SHUT_RDWR)

    def close(self) -> None:
        """Release the file descriptor. Call this only when no thread uses the socket any more."""
        self._tls.close()

    def _do(self, call: Callable[[], int], timeout_seconds: float | None) -> int:
        """Call into OpenSSL and repeat when the socket is ready, waiting without the lock."""
        deadline = None if timeout_seconds is None else time.monotonic() + timeout_seconds
        while True:
            try:
                with self._lock:
                    return call()
            except ssl.SSLWantReadError:
                ready = self._read_ready
            except ssl.SSLWantWriteError:
                ready = self._write_ready
            if not wait_for_socket(ready, deadline):
                raise PeerLost(f"the peer did not respond for {timeout_seconds:.1f} s")


class MovableSocket(SecureSocket):
    """A byte stream that can move to another connection (`transport.moving`). Its `fileno` then changes."""

    def __init__(self, tls: ssl.SSLSocket) -> None:
        super().__init__(tls)
        self.is_open = True
        self.is_moving = False
        """Whether the stream is moving to another connection. Meanwhile all I/O pauses, and `_moving` is held."""
        self._sent, self._received_bytes = SentBytes(), 0
        self._unread = bytearray()
        """Bytes drained from earlier connections that the reader has not consumed yet."""
        self._unsent = memoryview(b"")
        """Bytes that were lost with the previous connection and must be resent."""
        self._moving = threading.Lock()
        self._previous: ssl.SSLSocket | None = None
        """The previous connection. It is shut down but not closed, as a thread may still wait on its descriptor."""

    def _use(self, tls: ssl.SSLSocket) -> None:
        super()._use(tls)
        self._hosts, self._bound_host = super().hosts, _bound_host(tls)
        self._stranded_until: float | None = None

    @property
    def hosts(self) -> tuple[str, str]:
        """The addresses of the current connection, also after it has ended."""
        return self._hosts

    @property
    def is_connected(self) -> bool:
        """Whether the stream is connected, or has lost its local IP address and still waits for a new connection."""
        with contextlib.suppress(OSError):
            return self.is_open and bool(self._tls.getpeername())
        return self._strands()

    @property
    def is_stranded(self) -> bool:
        """Whether the stream has lost its IP address and waits for a new connection. Polling it would then spin."""
        return self._stranded_until is not None and self.is_open and time.monotonic() < self._stranded_until

    def _strands(self) -> bool:
        """Check whether a connection ended because the local IP address is gone. If so, wait for a new connection."""
        if self._stranded_until is None and self.is_open and has_lost_address(self._bound_host):
            self._stranded_until = time.monotonic() + _STRANDED_SECONDS
        return self.is_stranded

    def _transfer(self, call: Callable[[Any], int], data: memoryview) -> int:
        """Send or receive. After the local IP address is lost, report would-block until a new connection arrives."""
        if self.is_stranded:
            raise ssl.SSLWantReadError
        try:
            count = call(data)
        except ssl.SSLWantReadError, ssl.SSLWantWriteError:
            raise
        except OSError:
            if self._strands():
                raise ssl.SSLWantReadError from None
            raise
        if data and not count and self._strands():
            raise ssl.SSLWantReadError
        return count

    def recv_into(self, buffer: memoryview, timeout_seconds: float | None = None) -> int:
        return self._do(lambda: self._receive(buffer), timeout_seconds)

    def send_all(self, data: bytes | memoryview, stall_seconds: float = SEND_STALL_SECONDS) -> None:
        rest = memoryview(data)
        while rest:
            rest = rest[self._do(lambda piece=rest: self._send(piece), stall_seconds) :]

    def send_now(self, data: memoryview) -> int:
        sent = 0
        with self._lock, contextlib.suppress(ssl.SSLWantReadError, ssl.SSLWantWriteError):
            while sent < len(data) and not self.is_moving:
                sent += self._send(data[sent:])
        return sent

    def receive_now(self, buffer: memoryview) -> int | None:
        filled = 0
        with self._lock, contextlib.suppress(ssl.SSLWantReadError, ssl.SSLWantWriteError):
            if not self.is_moving:
                while filled < len(buffer) and (count := self._receive(buffer[filled:])):
                    filled += count
                return filled
        return filled or None

    def for_one_thread(self, timeout_seconds: float) -> _WithTimeout:
        return _WithTimeout(self, timeout_seconds)

    def shut_down(self) -> None:
        with self._lock:
            self.is_open = False
            super().shut_down()

    def close(self) -> None:
        with self._lock:
            self.is_open = False
            super().close()
            if self._previous:
                self._previous.close()

    def move_to(self, tls: ssl.SSLSocket, *, dialled: bool) -> None:
        """Move the stream to the connection `tls`. The peer must make the same call.

        Raises:
            PeerLost, OSError: the stream stays on its connection, and the caller closes `tls`.
        """
        new = SecureSocket(tls)
        receive = _WithTimeout(new, MOVE_SECONDS).recv_into
        if not dialled and receive_exactly(receive, len(MOVE)) != MOVE:
            raise PeerLost("the peer did not begin the move")
        with self._paused():
            new.send_all(MOVE if dialled else self._empty_socket(), MOVE_SECONDS)
            position = int.from_bytes(receive_exactly(receive, 8), "big")
            with self._lock:
                unsent = memoryview(self._sent.since(position))
            if dialled:
                new.send_all(self._empty_socket(), MOVE_SECONDS)
            with self._lock:
                if not self.is_open:
                    raise PeerLost("the channel has ended")
                if self._previous:
                    self._previous.close()
                super().shut_down()  # wakes the threads that wait for the old connection
                self._previous, self._unsent, self.is_moving = self._tls, unsent, False
                self._use(tls)
        # Resend the bytes lost with the old connection in a background thread. The next send would also flush them, but
        # the caller may never send again.
        if unsent:
            threading.Thread(target=self._resend_all, args=(tls,), name="resend", daemon=True).start()

    @contextlib.contextmanager
    def _paused(self) -> Generator[None]:
        with self._moving:
            with self._lock:
                self.is_moving = True
            try:
                yield
            finally:
                self.is_moving = False

    def _empty_socket(self) -> bytes:
        """Drain the socket into `_unread`. Returns the total count of received bytes, encoded for the peer."""
        with self._lock:
            with contextlib.suppress(OSError, ValueError):  # the socket is empty, or the connection has ended
                while data := self._tls.recv(_RECORD_BYTES):
                    self._unread += data
                    self._received_bytes += len(data)
            return self._received_bytes.to_bytes(8, "big")

    def _resend_all(self, tls: ssl.SSLSocket) -> None:
        with contextlib.suppress(OSError, ValueError):  # The next send or receive reports a broken channel.
            ready = Poller()
            ready.register(tls.fileno(), WRITABLE)
            while self._unsent and self._tls is tls and self.is_open and not self.is_stranded:
                ready.poll(1000 * MOVABLE_POLL_SECONDS)
                with self._moving, self._lock, contextlib.suppress(ssl.SSLWantReadError, ssl.SSLWantWriteError):
                    self._resend()

    def _resend(self) -> None:
        while self._unsent:
            # Replace an exhausted view, so that its buffer is freed.
            self._unsent = self._unsent[self._transfer(self._tls.send, self._unsent) :] or memoryview(b"")

    def _send(self, data: memoryview) -> int:
        self._resend()
        # Send one TLS record at a time, so that a failed call delivers no bytes to the peer.
        count = self._transfer(self._tls.send, data[:_RECORD_BYTES])
        self._sent.add(data[:count])
        return count

    def _receive(self, buffer: memoryview) -> int:
        if self._unread:
            count = min(len(buffer), len(self._unread))
            buffer[:count] = self._unread[:count]
            del self._unread[:count]
            return count
        try:
            count = self._transfer(self._tls.recv_into, buffer)
        except ssl.SSLZeroReturnError, ssl.SSLEOFError, BrokenPipeError:
            return 0
        self._received_bytes += count
        return count

    def _do(self, call: Callable[[], int], timeout_seconds: float | None) -> int:
        deadline = time.monotonic() + (math.inf if timeout_seconds is None else timeout_seconds)
        while True:
            ready = None
            with self._lock:
                try:
                    if not self.is_moving:
                        return call()
                except ssl.SSLWantReadError:
                    ready = self._read_ready
                except ssl.SSLWantWriteError:
                    ready = self._write_ready
            if ready is None:
                with self._moving:
                    continue
            if (left := deadline - time.monotonic()) <= 0:
                raise PeerLost(f"the peer did not respond for {timeout_seconds:.1f} s")
            if self.is_stranded:
                threads.pause(0.02)
            else:
                ready.poll(1000 * min(left, MOVABLE_POLL_SECONDS))


@dataclass(frozen=True, slots=True)
class _WithTimeout:
    """Gives a `SecureSocket` a blocking socket's interface. Calls raise PeerLost after `seconds` without progress."""

    secure: SecureSocket
    seconds: float

    def recv_into(self, buffer: memoryview) -> int:
        return self.secure.recv_into(buffer, self.seconds)

    def sendall(self, data: bytes | memoryview) -> None:
        self.secure.send_all(data, self.seconds)


def _bound_host(connection: socket.socket) -> str:
    """The local address as `bind` takes it: IPv4 without the prefix of dual-stack sockets, and IPv6 with its zone."""
    host, _, *more = connection.getsockname()
    return f"{host}%{more[1]}" if more and more[1] and "%" not in host else host.removeprefix("::ffff:")


def leaves_machine(connection: socket.socket) -> bool:
    """Whether the connection leads to another machine.

    Only such a connection can benefit from moving to another path.
    """
    return connection.getsockname()[0] != connection.getpeername()[0]


def wait_for_socket(ready: Any, deadline: float | None) -> bool:
    """Wait with a `Poller` until a call on its socket is worth repeating. False if the deadline has passed."""
    left = None if deadline is None else deadline - time.monotonic()
    if SHUTDOWN_POLL_SECONDS and (left is None or left > SHUTDOWN_POLL_SECONDS):
        ready.poll(1000 * SHUTDOWN_POLL_SECONDS)
        return True
    return bool(ready.poll(None) if left is None else left > 0 and ready.poll(1000 * left))


def receive_exactly(recv_into: Callable[[memoryview], int], count: int) -> bytes:
    """Read exactly `count` bytes with a socket's `recv_into`. Raises PeerLost if the connection closes first."""
    data, filled = bytearray(count), 0
    while filled < count:
        received = recv_into(memoryview(data)[filled:])
        if received == 0:
            raise PeerLost(f"the connection was closed after {filled} of {count} bytes")
        filled += received
    return bytes(data)
