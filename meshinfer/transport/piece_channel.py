"""Sends pieces of model files over direct TLS channels, as fast as the network.

    dialler ── count (4 bytes), numbers of pieces (4 bytes each) ──► acceptor     any number of times, without waiting
            ◄──────────── the pieces, one after the other, unframed ─

Both ends know the length of each piece from the model's index (`models.pieces`). The acceptor closes the connection if it
cannot read a piece, or does not have it. The dialler verifies the checksums.

Each channel is served by a thread of its own, so that gossip and pings, which share a libp2p connection and the agent's
event loop, never wait for weights.
"""

from __future__ import annotations

import struct
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass

from meshinfer.base import threads
from meshinfer.base.errors import PeerLost, ProtocolError, Refused
from meshinfer.system.priority import has_low_priority, yield_processor
from meshinfer.transport.certificates import Certificate, make_certificate
from meshinfer.transport.channel_server import ChannelServer
from meshinfer.transport.secure_socket import SecureSocket, receive_exactly
from meshinfer.transport.tls import WELCOME, Listener, dial
from meshinfer.wire.messages import ChannelOffer

MAX_CHANNELS = 16
"""The maximum number of nodes that fetch from this node at once. More would only share the same bandwidth."""
LAPSE_SECONDS = 10.0
"""An offer to send pieces expires if the other node has not connected within this time."""
DIAL_SECONDS = 3.0
IDLE_SECONDS = 30.0
"""The sender closes a file transfer's connection after this long without a request or progress.

The limit leaves ample time for a receiver that is slowed down by verifying or storing pieces.
"""
SILENCE_SECONDS = 10.0
"""If a node sends nothing for this long, its pieces are requested from another one."""
MAX_PIECES = 65_536
"""Maximum number of pieces in one request."""
_BLOCK_BYTES = 256 * 1024
"""Pieces are received, verified and written in blocks of this size, which stay in the processor's cache."""
_SLICE_BYTES = 32 * 1024
"""A low-priority transfer process yields the CPU after this many bytes, which take 0.1 ms to handle.

Otherwise Linux preempts the process only at the next timer tick, up to 4 ms after a runner needs the CPU.
"""
QUEUED_BYTES = 128 * 1024
"""The bytes that a transfer may queue at the network bottleneck, which delay tokens and gossip by 1 ms at 1 Gbit/s.

Lowering it slows down transfers when this machine is busy.
"""
_UNPACED_QUEUE_SECONDS = 0.05
"""Extra queueing delay that the TCP receive window allows for a file transfer that is not being throttled.

On Wi-Fi, jitter, retransmissions and a busy receiver make the usual round trip several times the minimum. A window
sized for the minimum would lower the measured rate, which would in turn shrink the window further.
"""
_LONGEST_PAUSE_SECONDS = 1.0
"""The longest pause in a file transfer that is throttled to leave the network to inference.

Pauses are proportional to receive time, so without this cap a network stall would be followed by a pause three times as
long.
"""
_COUNT = struct.Struct(">I")

_MEASURED_BYTES = 4 * 1024 * 1024
"""The transfer rate is averaged over at least this many bytes (34 ms at 1 Gbit/s), which may span several pieces."""

ReadPiece = Callable[[int], memoryview]
"""Returns the piece with this number. The memory may be reused by the next call. Raises MeshinferError if it cannot."""


@dataclass(slots=True)
class _Grant:
    """The state of one offer to send pieces, from when it is made until its channel closes."""

    reader: Callable[[], ReadPiece]
    lapses_at: float
    sender: threading.Thread | None = None

    def __call__(self) -> ReadPiece:
        self.sender = threading.current_thread()
        return self.reader()

    @property
    def is_open(self) -> bool:
        return self.sender.is_alive() if self.sender else time.monotonic() < self.lapses_at


class PieceServer(ChannelServer[Callable[[], ReadPiece]]):
    """This node's end of all file transfers: it serves pieces of model files to other nodes, and fetches theirs."""

    def __init__(self, bind_host: str, certificate: Certificate | None = None) -> None:
        super().__init__(bind_host, certificate or make_certificate(), MAX_CHANNELS, 2 * MAX_CHANNELS)
        self._urgent: list[_Grant] = []

    @property
    def has_urgent_offers(self) -> bool:
        """Whether a transfer that a model waits for, rather than a background copy, is running or about to start."""
        return any(grant.is_open for grant in self._urgent)

    def offer(
        self, certificate_der: bytes, hosts: tuple[str, ...], reader: Callable[[], ReadPiece], is_spare: bool = False
    ) -> ChannelOffer:
        """Offer a single-use channel for pieces to the holder of this certificate.

        The first call starts the listener.

        Raises:
            Refused: this node serves too many others already.
            ProtocolError: the certificate is invalid.
        """
        with self._lock:
            if len(self._serving) >= MAX_CHANNELS:
                raise Refused(f"{MAX_CHANNELS} nodes fetch from this one already", do="try another one, or again later")
            if self._listener is None:
                self._listener = Listener(self._bind_host, self._certificate, self._admit, is_movable=True)
            grant = _Grant(reader, time.monotonic() + LAPSE_SECONDS)
            if not is_spare:
                self._urgent = [*(each for each in self._urgent if each.is_open), grant]
        return self._offer(certificate_der, hosts, grant, LAPSE_SECONDS)

    def dial(self, offer: ChannelOffer) -> PieceChannel:
        """Open an offered channel. Raises as `transport.tls.dial`."""
        return PieceChannel(dial(offer, self._certificate, DIAL_SECONDS))

    def _serve(self, secure: SecureSocket, grant: Callable[[], ReadPiece]) -> None:
        read = grant()
        secure.send_all(WELCOME, DIAL_SECONDS)
        tls = secure.for_one_thread(IDLE_SECONDS)
        while True:  # ends with PeerLost when the dialler closes the channel
            (count,) = _COUNT.unpack(receive_exactly(tls.recv_into, _COUNT.size))
            if not 0 < count <= MAX_PIECES:
                raise ProtocolError(f"a request for {count} pieces", expected=f"1 to {MAX_PIECES}")
            for number in struct.unpack(f">{count}I", receive_exactly(tls.recv_into, 4 * count)):
                for block in _slices(read(number), has_low_priority()):
                    tls.sendall(block)


class PieceChannel:
    """The receiving end of a model file transfer. Only `shut_down` may be called from another thread."""

    def __init__(self, secure: SecureSocket) -> None:
        self._secure = secure
        self._tls = secure.for_one_thread(SILENCE_SECONDS)
        self._buffer = memoryview(bytearray(_BLOCK_BYTES))
        self.received_bytes = 0
        self._measured_bytes, self._measured_seconds = 0, 0.0
        """Bytes received and time spent since the receive window was last adjusted."""

    def request(self, numbers: Sequence[int]) -> None:
        """Request pieces. They arrive in this order, after those of earlier requests."""
        self._tls.sendall(struct.pack(f">{len(numbers) + 1}I", len(numbers), *numbers))

    def receive(self, length: int, network_share: Callable[[], float] = lambda: 1.0) -> Iterator[memoryview]:
        """Yield the next piece, of `length` bytes, in blocks. The blocks reuse one buffer, so consume each at once.

        After each block, `network_share` returns the fraction of time that the transfer may use. Below 1, the receiver
        sleeps for the remainder, and back-pressure pauses the sender. This frees the network and CPU for inference
        within 2 ms at 1 Gbit/s.

        Raises:
            PeerLost: the other node cannot send it.
            OSError: the connection broke, or is silent.
        """
        total, yields = length, has_low_priority()
        while length:
            began = time.monotonic()
            block, filled = self._buffer[:length], 0
            while filled < len(block):
                count = self._tls.recv_into(block[filled:])
                if count == 0:
                    raise PeerLost("the other node closed the channel")
                filled += count
                if yields:  # yield the processor after each 16 KiB TLS record
                    yield_processor()
            self.received_bytes += filled
            yield from _slices(block, yields)
            length -= filled
            seconds = time.monotonic() - began
            self._measured_seconds += seconds
            if (share := network_share()) < 1:
                threads.pause(pacing_seconds(seconds, share))
        self._measured_bytes += total
        if self._measured_bytes >= _MEASURED_BYTES:
            self._keep_queues_short(self._measured_bytes / self._measured_seconds, is_paced=network_share() < 1)
            self._measured_bytes, self._measured_seconds = 0, 0.0

    def _keep_queues_short(self, bytes_per_second: float, *, is_paced: bool) -> None:
        """Size the TCP receive window for 1.25 times the measured rate, to avoid bufferbloat.

        By itself, TCP grows its window until a queue on the path is full, and other traffic then waits there. The limit
        takes effect only on Linux.
        """
        slack_bytes = 0 if is_paced else int(_UNPACED_QUEUE_SECONDS * bytes_per_second)
        self._secure.limit_receive_window(1.25 * bytes_per_second, QUEUED_BYTES + slack_bytes)

    def shut_down(self) -> None:
        self._secure.shut_down()

    def close(self) -> None:
        with suppress(OSError):
            self._secure.close()


def pacing_seconds(busy_seconds: float, network_share: float) -> float:
    """The pause after receiving for `busy_seconds`, so that a transfer takes this share of the time."""
    # Allow longer pauses if the transfer may use under 5 % of the time. A slow link would otherwise exceed that.
    longest = _LONGEST_PAUSE_SECONDS * (3 if network_share < 0.05 else 1)
    return min(busy_seconds * (1 / network_share - 1), longest)


def _slices(data: memoryview, yields: bool) -> Iterator[memoryview]:
    """Yield `data` whole or, if `yields` is set, in small slices, giving up the CPU after each slice."""
    if not yields:
        yield data
        return
    for start in range(0, len(data), _SLICE_BYTES):
        yield data[start : start + _SLICE_BYTES]
        yield_processor()
