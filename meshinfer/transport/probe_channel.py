"""Measures a link between two agents: round-trip time, CPU time per message, bandwidth in both directions.

A probe uses the same frames, TLS, sockets and threads as runners do for activations:

    dialler ── STEP, 4 KiB ────► acceptor      11 times: round-trip time and CPU time
            ◄── ANSWER, receipt ─
            ── STEP, a burst ──► acceptor      each burst at least twice the last, until the second half takes at
            ◄── ANSWER, receipt ─              least 25 ms and two round trips; the acceptor times the arrival
            ── RECORD, size ───► acceptor      the same in the other direction; the dialler times the arrival
            ◄── STEP, a burst ──

**CPU time per message** is the CPU time (`time.thread_time`) of the two threads that only exchange these messages:
encoding, TLS, system calls and the kernel's work for them. It excludes waiting for the network or for a processor, so
it is stable on a busy machine.

**What a probe costs.** The round trips take 45 KiB, one TLS handshake and about 10 ms of CPU. The size of each burst
follows from the speed of the last one: both directions together take 1 to 2 MiB at 100 Mbit/s and 15 to 20 MiB at
1 Gbit/s, and never more than both ends allow.

Probes run in worker threads with deadlines; the agent's event loop only makes offers and waits.
"""

from __future__ import annotations

import mmap
import os
import statistics
import time
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from typing import Annotated

import trio

from meshinfer.base.bounds import between
from meshinfer.base.errors import PeerLost, ProtocolError, Refused
from meshinfer.base.ids import NodeId
from meshinfer.base.units import KIB, MIB
from meshinfer.system.network.sockets import own_host_towards
from meshinfer.transport.arrivals import Arrival, Arrivals
from meshinfer.transport.certificates import make_certificate
from meshinfer.transport.channel_server import ChannelServer
from meshinfer.transport.secure_socket import SecureSocket
from meshinfer.transport.tls import WELCOME, Listener, dial
from meshinfer.wire.codec import decode, encode
from meshinfer.wire.frames import Frame, FrameKind, FrameReader, Tensor, TensorSpec, encode_frame
from meshinfer.wire.messages import ChannelOffer

MESSAGE_BYTES = 4 * KIB
"""Size of a latency probe message, that of one decode step's activation: 2048 elements of 16 bits."""
WARM_UP_MESSAGES = 2
"""Messages sent before measuring, because the first ones meet cold caches and sleeping threads."""
MESSAGES = 9
"""Number of round trips to measure. It is odd, so that the median is an actual sample."""
ENOUGH_SECONDS = 1.0
"""On a slow link, stop measuring latency after this time, provided that three round trips are done."""
FIRST_BURST_BYTES = 64 * KIB
MAX_BURST_BYTES = 8 * MIB
"""A bandwidth probe's largest burst: 67 ms at 1 Gbit/s. More measures fast links better, at a proportional cost."""
BURST_SECONDS = 0.025
"""Minimum duration of the timed second half of a bandwidth probe's burst: ten times the usual scheduling delay."""
SEARCH_SECONDS = 2.5
"""Time per direction after which a bandwidth probe starts no more bursts, so that high-latency probes finish."""
MAX_GROWTH = 16
DOUBTED_BYTES = 256 * KIB
"""A bandwidth burst up to this size is repeated once if it is slow enough to end the probe. The faster result counts.

Small bursts are sensitive to scheduling: while agents were starting, a 25 ms delay made a 40 Mbit/s link measure as 9
Mbit/s.
"""
BULK_BYTES = 4 * MAX_BURST_BYTES
"""Maximum bytes for the bursts of one probe, in both directions together."""
LATENCY_BYTES = 64 * KIB
"""Maximum bytes for the latency measurement of one probe."""

DIAL_SECONDS = 2.0
"""Time limit for connecting to one host, TCP and TLS together."""
PROBE_SECONDS = 15.0
"""The time limit for one probe. It suffices for slow links, because their bursts stay small.

At 10 Mbit/s, bursts stop growing at 128 KiB, whereas 8 MiB in both directions would take 13 s.
"""
LAPSE_SECONDS = 10.0
"""An offer to be probed expires if the other node has not connected within this time."""
MAX_SERVED = 4
"""Probes that a node serves at once, each in a thread. More would distort each other's results."""
MAX_OFFERS = 64
"""Maximum number of unused probe offers to keep."""
_BLOCK_BYTES = 64 * KIB
"""A bandwidth probe's payload repeats a random block of this size.

The block exceeds a link's compression window, so it cannot be compressed.
"""


@dataclass(frozen=True, slots=True)
class LinkMeasurement:
    """The result of one probe; 0 for values that were not measured."""

    rtt_seconds: float
    """Median round trip of a 4 KiB frame and its acknowledgement."""
    message_seconds: float
    """CPU time of one message, both ends together."""
    out_bytes_per_second: float
    in_bytes_per_second: float
    spent_bytes: int
    """Payload of the probe, both directions together."""


@dataclass(frozen=True, slots=True)
class Receipt:
    """The probed node's acknowledgement of a frame, with the timing of its arrival."""

    cpu_seconds: Annotated[float, between(0, 1e9)]
    """Total CPU time of the thread that answers the probe."""
    whole_seconds: Annotated[float, between(0, 3600)]
    half_bytes: Annotated[int, between(0, 2**40)]
    half_seconds: Annotated[float, between(0, 3600)]


@dataclass(frozen=True, slots=True)
class SendMe:
    """Asks the probed node to send a frame of this size, to measure the bandwidth in the reverse direction."""

    byte_count: Annotated[int, between(4, MAX_BURST_BYTES)]


class ProbeListener(ChannelServer[int]):
    """This node's end of all link probes: it lets other nodes measure their links to it, and measures its own."""

    def __init__(self, bind_host: str) -> None:
        super().__init__(bind_host, make_certificate(), MAX_SERVED, MAX_OFFERS)
        self._served_bytes = 0
        self._limit = trio.CapacityLimiter(MAX_SERVED)

    def take_served_bytes(self) -> int:
        """Payload bytes of probes by other nodes since the last call."""
        with self._lock:
            taken, self._served_bytes = self._served_bytes, 0
        return taken

    def own_host_towards(self, host: str) -> str:
        """The local address from which this machine would dial `host`; empty if there is no route. Sends nothing."""
        return own_host_towards(host)

    @contextmanager
    def listening(self) -> Generator[None]:
        """Listen for probes. `offer` works only inside this context."""
        self._listener = Listener(self._bind_host, self._certificate, self._admit)
        try:
            yield
        finally:
            self.close()

    def offer(self, certificate_der: bytes, hosts: tuple[str, ...], bulk_bytes: int) -> ChannelOffer:
        """Allow one probe by the holder of this certificate's key.

        Raises:
            Refused: this node does not listen, or has too many unused offers.
            ProtocolError: the certificate is invalid.
        """
        if self._listener is None or not hosts:
            raise Refused("this node cannot be probed now")
        return self._offer(certificate_der, hosts, bulk_bytes, LAPSE_SECONDS)

    async def measure(self, peer: NodeId, offer: ChannelOffer, bulk_bytes: int) -> LinkMeasurement:
        """Probe the first of the offer's hosts that answers, in a worker thread.

        If this is cancelled, the thread goes on until it is done or its deadline has passed.

        Raises:
            PeerLost: no host answers, or the connection stalls or breaks.
            Refused: the offer was used or has expired.
            ProtocolError: the reply is invalid.
        """
        del peer  # the offer's certificate identifies the peer
        work = partial(self._measure, offer, bulk_bytes)
        return await trio.to_thread.run_sync(work, abandon_on_cancel=True, limiter=self._limit)

    def _measure(self, offer: ChannelOffer, bulk_bytes: int) -> LinkMeasurement:
        deadline = time.monotonic() + PROBE_SECONDS
        secure = dial(offer, self._certificate, DIAL_SECONDS)
        try:
            return _Dialler(_Wire(secure, deadline)).measure(bulk_bytes)
        except OSError as error:
            raise PeerLost(f"the probe of {offer.hosts[0]} broke: {error}") from error
        finally:
            secure.close()

    # --- being probed ---------------------------------------------------------------------------

    def _serve(self, secure: SecureSocket, grant: int) -> None:
        """Serve one probe. `grant` is the number of bytes that its bursts may use."""
        with suppress(ValueError):  # not logged: the probing node sees the connection close, and reports it
            secure.send_all(WELCOME, DIAL_SECONDS)
            _answer(_Wire(secure, time.monotonic() + PROBE_SECONDS), LATENCY_BYTES + grant, self._count)

    def _count(self, byte_count: int) -> None:
        with self._lock:
            self._served_bytes += byte_count


class _Wire:
    """Sends and receives frames on a probe's socket, with one deadline for all of them."""

    def __init__(self, secure: SecureSocket, deadline: float) -> None:
        self._secure, self._deadline = secure, deadline
        self._reader = FrameReader((FrameKind.STEP, FrameKind.ANSWER, FrameKind.RECORD), MAX_BURST_BYTES, _allocate)
        self._arrivals = Arrivals(time.perf_counter())

    def send(self, frame: Frame) -> None:
        pieces = encode_frame(frame)
        if sum(len(piece) for piece in pieces) <= FIRST_BURST_BYTES:
            pieces = [b"".join(pieces)]
        for piece in pieces:
            self._secure.send_all(piece, self._left())

    def receive(self) -> tuple[Frame, Arrival] | None:
        """The next frame and the timing of its arrival; None if the other side has closed the connection between frames."""
        self._arrivals.ready(time.perf_counter())
        while (count := self._secure.recv_into(self._reader.buffer(), self._left())) > 0:
            self._arrivals.came(count, time.perf_counter())
            if (frame := self._reader.advance(count)) is not None:
                return frame, self._arrivals.end()
        if not self._reader.between_frames:
            raise PeerLost("the probe's other end closed in the middle of a frame")
        return None

    def _left(self) -> float:
        left = self._deadline - time.monotonic()
        if left <= 0:
            raise PeerLost(f"the probe took more than {PROBE_SECONDS:.0f} s")
        return left


_Burst = Callable[[int], tuple[int, float]]
"""Transfers a frame of the given size and returns the bytes and seconds of its second half."""


class _Dialler:
    """The measuring side of a link probe. It drives the exchange, and computes latency and bandwidth."""

    def __init__(self, wire: _Wire) -> None:
        self._wire = wire
        self._spent = 0

    def measure(self, bulk_bytes: int) -> LinkMeasurement:
        rtt, message = self._round_trips()
        out = self._burst(bulk_bytes // 2, rtt, self._send_burst)
        incoming = self._burst(bulk_bytes // 2, rtt, self._fetch_burst)
        return LinkMeasurement(rtt, min(message, rtt / 2), out, incoming, self._spent)

    def _round_trips(self) -> tuple[float, float]:
        """Median round-trip time, and CPU seconds of one message."""
        frame = _frame(MESSAGE_BYTES)
        receipt = self._exchange(frame)
        for _ in range(WARM_UP_MESSAGES - 1):
            receipt = self._exchange(frame)
        their_cpu, own_cpu = receipt.cpu_seconds, time.thread_time()
        times: list[float] = []
        while len(times) < MESSAGES and (len(times) < 3 or sum(times) < ENOUGH_SECONDS):
            began = time.perf_counter()
            receipt = self._exchange(frame)
            times.append(time.perf_counter() - began)
        cpu = receipt.cpu_seconds - their_cpu + time.thread_time() - own_cpu
        return statistics.median(times), max(0.0, cpu) / len(times) / 2  # a frame and its receipt: two messages

    def _burst(self, allowed_bytes: int, rtt_seconds: float, burst: _Burst) -> float:
        """Measure bandwidth with growing bursts, and return the last burst's rate; 0 if `allowed_bytes` permits no burst."""
        size, rate, doubted_rate = FIRST_BURST_BYTES, 0.0, 0.0
        long_enough = max(BURST_SECONDS, 2 * rtt_seconds)
        until = time.monotonic() + SEARCH_SECONDS
        while size <= allowed_bytes and time.monotonic() < until:
            half_bytes, half_seconds = burst(size)
            allowed_bytes -= size
            if half_seconds > 0:
                rate = max(half_bytes / half_seconds, doubted_rate)
            if half_seconds >= long_enough and size <= DOUBTED_BYTES and not doubted_rate:
                doubted_rate = rate
                continue
            if half_seconds >= long_enough or size == MAX_BURST_BYTES:
                break
            doubted_rate = 0.0
            growth = 1.2 * long_enough / half_seconds if half_seconds > 0 else MAX_GROWTH
            wanted = 4 * int(size / 4 * min(MAX_GROWTH, max(2.0, growth)))  # the payload is an int32 array
            # If the wanted size exceeds the byte budget, use what is left, provided that this at least doubles the
            # burst.
            size = min(wanted, MAX_BURST_BYTES, max(4 * (allowed_bytes // 4), 2 * size))
        return rate

    def _send_burst(self, size: int) -> tuple[int, float]:
        receipt = self._exchange(_frame(size))
        return receipt.half_bytes, receipt.half_seconds

    def _fetch_burst(self, size: int) -> tuple[int, float]:
        self._wire.send(Frame(FrameKind.RECORD, 0, 0, encode(SendMe(size))))
        frame, arrival = self._receive(FrameKind.STEP)
        payload = _payload_bytes(frame)
        if payload != size:
            raise ProtocolError(f"a burst of {payload} bytes", expected=f"{size}")
        self._spent += size
        return arrival.half_bytes, arrival.half_seconds

    def _exchange(self, frame: Frame) -> Receipt:
        self._wire.send(frame)
        self._spent += _payload_bytes(frame)
        answer, _ = self._receive(FrameKind.ANSWER)
        return decode(Receipt, answer.control)

    def _receive(self, kind: FrameKind) -> tuple[Frame, Arrival]:
        received = self._wire.receive()
        if received is None:
            raise PeerLost("the probe's other end closed it")
        if received[0].kind != kind:
            raise ProtocolError(f"a frame of kind {received[0].kind.name} in a probe", expected=kind.name)
        return received


def _answer(wire: _Wire, allowed_bytes: int, count: Callable[[int], None]) -> None:
    """Answer a link probe until the measuring node closes the connection or exceeds `allowed_bytes`.

    `count` is called with the size of every frame.
    """
    while (received := wire.receive()) is not None:
        frame, arrival = received
        size = decode(SendMe, frame.control).byte_count if frame.kind == FrameKind.RECORD else _payload_bytes(frame)
        allowed_bytes -= size
        if allowed_bytes < 0:
            raise ProtocolError("a probe that uses more than it was allowed")
        count(size)
        if frame.kind == FrameKind.RECORD:
            wire.send(_frame(size))
        else:
            receipt = Receipt(time.thread_time(), arrival.whole_seconds, arrival.half_bytes, arrival.half_seconds)
            wire.send(Frame(FrameKind.ANSWER, 0, 0, encode(receipt)))


def _frame(size: int) -> Frame:
    """A STEP frame with an array of `size` bytes, a multiple of 4."""
    words = size // 4
    block = os.urandom(_BLOCK_BYTES)
    data = _allocate(4 * words)
    for start in range(0, 4 * words, _BLOCK_BYTES):
        data[start : start + _BLOCK_BYTES] = block[: 4 * words - start]
    return Frame(FrameKind.STEP, 0, 0, b"", (Tensor(TensorSpec("int32", (words,)), data),))


def _allocate(size: int) -> memoryview:
    """Allocate memory that returns to the system when it is freed.

    malloc keeps freed memory per thread, and every probe has its own threads: an idle agent grew by 9 MiB per burst.
    """
    return memoryview(mmap.mmap(-1, size) if size > _BLOCK_BYTES else bytearray(size))


def _payload_bytes(frame: Frame) -> int:
    return sum(tensor.data.nbytes for tensor in frame.tensors)
