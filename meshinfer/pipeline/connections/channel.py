"""A runner's TLS connection to another runner or an origin, with a reader thread, a writer thread and an outbox.

The engine thread never waits for the network. `send` writes a small frame directly if the socket accepts it without
blocking, which avoids waking the writer thread. Other frames go into the outbox. A full outbox means that the peer has
stopped reading; the channel then ends, because waiting would stall every other session. `on_end` is called exactly
once, whatever ended the channel.
"""

from __future__ import annotations

import contextlib
import math
import queue
import socket
import threading
import time
from collections.abc import Callable, Sequence
from typing import Literal

from meshinfer.base.errors import MeshinferError
from meshinfer.system.network.sockets import READABLE, Poller
from meshinfer.transport.arrivals import Arrival, Arrivals
from meshinfer.transport.secure_socket import SecureSocket
from meshinfer.wire.frames import Frame, FrameKind, FrameReader, encode_frame
from meshinfer.wire.messages import ChannelRole
from meshinfer.wire.records import RUNNER_RECORDS, RunnerRecord

OUTBOX_FRAMES: dict[ChannelRole, int] = {
    # At most 32 micro-batches are in flight (`planning.costs.cost.IN_FLIGHT`), so 64 queued frames indicate a bug or a
    # stalled peer, and the channel is closed.
    "activations": 64,
    "samples": 64,
    # An origin that is 4096 tokens behind is assumed to have stopped reading, and its channel is closed. At about 150
    # bytes per token, this backlog takes little memory.
    "origin": 4096,
    "sums": 1,  # The all-reduce channel's outbox is unused, because `all_reduce.py` uses the socket directly.
}
JOIN_BYTES = 256 * 1024
"""The buffers of a frame up to this size are concatenated and sent in one call.

That covers the activations of a speculative step. Copying them takes less time than waking the writer thread.
"""
RECORD_BYTES = 16 * 1024
"""Maximum payload of a TLS record, and therefore of one read."""

LARGE_FRAME_BYTES = 256 * 1024
"""Smallest frame whose transfer time is a useful bandwidth sample: 16 TLS records, or 20 ms at 100 Mbit/s."""
ARRIVALS_APART_SECONDS = 1.0
"""Minimum interval between two bandwidth samples reported to the `on_arrival` callback."""

LENT_SECONDS = 0.25
"""For how long after a decode step the reader thread leaves the socket to the engine thread.

Lowering it wakes the reader thread more often. Raising it delays noticing a closed channel during a very long step.
"""

INCOMING: dict[tuple[ChannelRole, bool], tuple[FrameKind, ...]] = {
    ("activations", False): (FrameKind.STEP, FrameKind.RING),
    ("samples", False): (FrameKind.ANSWER,),
    ("origin", False): (FrameKind.RECORD,),
}
"""The frame kinds that a channel accepts, by (role, whether this side dialled). Between seats, only diallers send."""


class Channel:
    """An open TLS connection from this runner to another runner or to an origin.

    Args:
        role: purpose of the channel.
        seat: the peer's seat; −1 for an origin.
        peer: fingerprint of the peer's certificate.
        dialled: whether this side dialled.
    """

    def __init__(self, role: ChannelRole, seat: int, peer: str, secure: SecureSocket, *, dialled: bool) -> None:
        self.role: ChannelRole = role
        self.seat = seat
        self.peer = peer
        self.dialled = dialled
        self._secure = secure
        self._outbox: queue.Queue[Frame | Literal["rest"] | None] = queue.Queue(OUTBOX_FRAMES[role])
        """Frames waiting for the writer thread. None stops the thread, and "rest" makes it send `_rest`."""
        self._writing = threading.Lock()
        """Held while a frame is written to the socket."""
        self._rest = memoryview(b"")
        """The unsent remainder of a frame that `send` wrote directly to the socket."""
        self._lock = threading.Lock()
        self._threads = 0
        """The number of threads that may still use the socket. The last thread to exit closes it."""
        self._end_reason = ""
        """Why the channel has ended; empty while it works."""
        self._finish_reason = ""
        """Why the channel will end once the outbox is sent; empty until `finish` is called."""
        self._on_end: Callable[[str], None] = lambda _reason: None
        self._incoming: _Incoming | None = None
        self._reading = threading.Lock()
        """Held by the thread that waits for the socket or reads it."""
        self._lent_until, self._returned = 0.0, threading.Event()
        self._is_awaited = False
        """Whether `receive` has found the socket taken, and so relies on the reader thread for the next frame."""

    @property
    def secure(self) -> SecureSocket:
        """The underlying TLS socket, for callers that do their own I/O instead of calling `start`."""
        return self._secure

    @property
    def is_open(self) -> bool:
        return not (self._end_reason or self._finish_reason)

    def start(
        self,
        max_payload_bytes: int,
        deliver: Callable[[Frame], None],
        on_end: Callable[[str], None],
        on_arrival: Callable[[Arrival], None] | None = None,
    ) -> None:
        """Start the reader and the writer thread.

        Args:
            max_payload_bytes: limit for the tensors of one incoming frame.
            deliver: called on the reading thread with each frame; nothing more is read until it returns.
            on_end: called once, on any thread, with the reason.
            on_arrival: called on the reading thread with the timing of a large frame, if it is a useful bandwidth
                sample; at most once a second.
        """
        self._on_end = on_end
        reader = FrameReader(INCOMING.get((self.role, self.dialled), ()), max_payload_bytes)

        def hand_over(frame: Frame) -> None:
            self._is_awaited = False
            deliver(frame)

        self._incoming, self._threads = _Incoming(reader, hand_over, on_arrival), 2
        for name, work in (("reads", self._read), ("writes", self._write)):
            threading.Thread(target=self._run_until_end, args=(work,), name=f"{self.role} {name}", daemon=True).start()

    def lend(self, *, wanted: bool) -> bool:
        """Leave the socket to `receive` for `LENT_SECONDS`, or end that. Returns False if the channel was not started."""
        self._lent_until = time.monotonic() + LENT_SECONDS if wanted else 0.0
        if not wanted:
            self._returned.set()
        return self._incoming is not None

    def receive(self, deadline: float, wake_up: socket.socket) -> bool:
        """Read on the calling thread until a frame is delivered, `wake_up` has a byte, or the deadline has passed.

        Returns False if the reader thread has the socket, or the channel has ended.
        """
        if time.monotonic() >= self._lent_until:
            return False
        if not self._reading.acquire(blocking=False):
            self._is_awaited = True
            self._returned.set()
            return False
        try:
            return self.is_open and self._receive(min(deadline, self._lent_until), wake_up)
        except (MeshinferError, OSError, ValueError) as error:
            self.end(str(error) or type(error).__name__)
            return False
        finally:
            self._reading.release()

    def _receive(self, deadline: float, wake_up: socket.socket) -> bool:
        incoming = self._incoming
        assert incoming is not None
        incoming.arrivals.ready(time.monotonic())
        while True:
            if (received := self._secure.receive_now(incoming.buffer())) == 0:
                self.end("the peer closed the channel")
                return False
            if (received and incoming.take(received)) or (left := deadline - time.monotonic()) <= 0:
                return True
            if not received:
                ready = Poller()
                for each in (self._secure, wake_up):
                    ready.register(each.fileno(), READABLE)
                if wake_up.fileno() in dict(ready.poll(math.ceil(1000 * left))):
                    wake_up.recv(RECORD_BYTES)
                    return True

    def send(self, *frames: Frame) -> bool:
        """Queue frames for sending. False if the channel has ended, or ends now because the peer reads too slowly."""
        if not self.is_open:
            return False
        try:
            for frame in () if self._send_now(frames) else frames:
                self._outbox.put_nowait(frame)
        except queue.Full:
            self.end(f"the peer is {self._outbox.maxsize} frames behind")
            return False
        except (OSError, ValueError) as error:  # ValueError: another thread has closed the socket
            self.end(str(error) or type(error).__name__)
            return False
        return True

    def _send_now(self, frames: Sequence[Frame]) -> bool:
        """Write small frames on the calling thread. Returns False if they are large, or if earlier frames are pending."""
        size = sum(len(frame.control) + sum(each.data.nbytes for each in frame.tensors) for frame in frames)
        if not self._threads or size > JOIN_BYTES or not self._writing.acquire(blocking=False):
            return False
        try:
            if self._outbox.unfinished_tasks:
                return False
            data = memoryview(b"".join(piece for frame in frames for piece in encode_frame(frame)))
            self._rest = data[self._secure.send_now(data) :]
            if self._rest:
                self._outbox.put_nowait("rest")
            return True
        finally:
            self._writing.release()

    def finish(self, reason: str) -> None:
        """Close the channel after the queued frames have been sent. `end`, in contrast, may discard them."""
        self._finish_reason = reason
        try:
            self._outbox.put_nowait(None)
        except queue.Full:
            self.end(reason)

    def end(self, reason: str) -> None:
        """Close the channel at once. The peer sees the socket close and learns no reason."""
        with self._lock:
            if self._end_reason:
                return
            self._end_reason = reason or "closed"
        self._secure.shut_down()
        self.lend(wanted=False)
        # If the outbox is full, the writer needs no stop marker: its next write fails on the closed socket.
        with contextlib.suppress(queue.Full):
            self._outbox.put_nowait(None)
        self._on_end(self._end_reason)

    def _run_until_end(self, work: Callable[[], None]) -> None:
        try:
            work()
        except (MeshinferError, OSError, ValueError) as error:  # ValueError: another thread has closed the socket
            self.end(str(error) or type(error).__name__)
        except BaseException as error:  # even after a bug, close the channel so that nothing waits for its frames
            self.end(f"a thread of this channel failed: {error!r}")
            raise
        else:
            self.end(self._finish_reason or "the peer closed the channel")
        finally:
            with self._lock:
                self._threads -= 1
                if self._threads == 0:
                    self._secure.close()

    def _read(self) -> None:
        incoming = self._incoming
        assert incoming is not None
        while not self._end_reason:
            if (left := self._lent_until - time.monotonic()) > 0 and not self._is_awaited:
                self._returned.wait(left)
                self._returned.clear()
                continue
            with self._reading:
                incoming.arrivals.ready(time.monotonic())
                while not incoming.take(received := self._secure.recv_into(incoming.buffer())):
                    if not received:
                        return

    def _write(self) -> None:
        while (frame := self._outbox.get()) is not None:
            with self._writing:
                pieces = [self._rest] if frame == "rest" else encode_frame(frame)
                if sum(len(piece) for piece in pieces) <= JOIN_BYTES:
                    pieces = [b"".join(pieces)]
                for piece in pieces:
                    self._secure.send_all(piece)
            self._outbox.task_done()


class _Incoming:
    """Assembles a channel's frames from the bytes that it reads. The arguments are those of `Channel.start`."""

    def __init__(
        self, reader: FrameReader, deliver: Callable[[Frame], None], on_arrival: Callable[[Arrival], None] | None
    ) -> None:
        self._reader, self._deliver, self._on_arrival = reader, deliver, on_arrival
        self.arrivals, self._reported_at = Arrivals(time.monotonic()), -math.inf
        self._record, self._is_direct = memoryview(bytearray(RECORD_BYTES)), False

    def buffer(self) -> memoryview:
        """Where the next read goes.

        Large payloads go directly into their buffer. Otherwise a whole TLS record is read, so that a small frame takes one
        read instead of one per section.
        """
        self._is_direct = len(buffer := self._reader.buffer()) >= RECORD_BYTES
        return buffer[:RECORD_BYTES] if self._is_direct else self._record

    def take(self, received: int) -> bool:
        """Process the bytes that were read into `buffer`. Returns whether they have completed a frame."""
        now, read, is_delivered = time.monotonic(), 0, False
        while read < received:
            count = received
            if not self._is_direct:
                buffer = self._reader.buffer()
                count = min(len(buffer), received - read)
                buffer[:count] = self._record[read : read + count]
            read += count
            self.arrivals.came(count, now)
            if (frame := self._reader.advance(count)) is not None:
                arrival, is_due = self.arrivals.end(), now - self._reported_at >= ARRIVALS_APART_SECONDS
                if self._on_arrival and is_due and arrival.tells(LARGE_FRAME_BYTES):
                    self._reported_at = now
                    self._on_arrival(arrival)
                self._deliver(frame)
                self.arrivals.ready(time.monotonic())
                is_delivered = True
        return is_delivered


def send_record(origin: Channel, record: RunnerRecord) -> bool:
    """Send a record to an origin. See `Channel.send`."""
    return send_records(origin, [record])


def send_records(origin: Channel, records: Sequence[RunnerRecord]) -> bool:
    return origin.send(*(Frame(FrameKind.RECORD, 0, 0, RUNNER_RECORDS.encode(each)) for each in records))
