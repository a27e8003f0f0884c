"""The origin's connection to a runner: the agent's side of `transport.tls`, on trio.

It carries records only (`wire.records`), most of a few hundred bytes: session commands to the runner,
tokens back. Many sessions share one connection; the caller assigns records to sessions.
"""

from __future__ import annotations

import contextlib
import socket
import ssl
from collections.abc import Awaitable, Callable
from functools import partial

import trio

from meshinfer.base.errors import MeshinferError, PeerLost, Refused
from meshinfer.base.timeouts import Timeouts
from meshinfer.transport.certificates import Certificate, client_context, server_name
from meshinfer.transport.dialling import (
    ANSWER_SECONDS,
    CONNECT_SECONDS,
    OWN_PORT_SECONDS,
    RELAYED_ANSWER_SECONDS,
    Unanswered,
    connect_by_agent,
    hosts_to_dial,
    is_unanswered,
    most_telling,
    of_a_dial,
    place,
    retry_pauses,
    tries_own_port,
)
from meshinfer.transport.secure_socket import MOVABLE_POLL_SECONDS, MovableSocket, leaves_machine
from meshinfer.transport.shared_port import duplicate
from meshinfer.transport.tls import WELCOME, keep_alive, open_over
from meshinfer.wire.frames import Frame, FrameKind, FrameReader, encode_frame
from meshinfer.wire.messages import ChannelOffer
from meshinfer.wire.records import MAX_RECORD_BYTES, ORIGIN_RECORDS, RUNNER_RECORDS, OriginRecord, RunnerRecord

STALL_SECONDS = 5.0
"""The time limit for writing `PIECE_BYTES` to the socket, which equals a minimum rate of 26 kbit/s.

A runner reads even while it computes, so a slower write means a dead runner or an unusable link. A whole record has no
time limit, because a prompt of 2²² tokens is 20 MB and takes 160 s at 1 Mbit/s.
"""
PIECE_BYTES = 16 * 1024
"""The size of each socket read and write, which equals the maximum size of a TLS record."""


class OriginChannel:
    """Exchanges records with one runner. One task may send while another receives."""

    def __init__(self, stream: trio.abc.Stream) -> None:
        self._stream = stream
        self._reader = FrameReader((FrameKind.RECORD,))
        self._unread = memoryview(b"")

    async def send(self, record: OriginRecord) -> None:
        """Send one record. If this is cancelled halfway, the channel can no longer be used.

        Raises:
            PeerLost: the connection broke, or the runner stopped reading. The channel is then closed.
        """
        (data,) = encode_frame(Frame(FrameKind.RECORD, 0, 0, ORIGIN_RECORDS.encode(record)))
        try:
            for start in range(0, len(data), PIECE_BYTES):
                with trio.fail_after(STALL_SECONDS):
                    await self._stream.send_all(data[start : start + PIECE_BYTES])
        except (trio.BrokenResourceError, trio.ClosedResourceError, trio.TooSlowError) as error:
            await trio.aclose_forcefully(self._stream)
            is_slow = isinstance(error, trio.TooSlowError)
            what = (
                f"the runner took nothing for {STALL_SECONDS:.0f} s" if is_slow else "the channel to the runner is gone"
            )
            raise PeerLost(what) from error

    async def receive(self) -> RunnerRecord:
        """The next record. Cancelling this loses no data.

        Raises:
            PeerLost: the connection broke or was closed.
            ProtocolError: the data is not a record. The channel can no longer be used.
        """
        while True:
            while self._unread:
                buffer = self._reader.buffer()
                count = min(len(buffer), len(self._unread))
                buffer[:count] = self._unread[:count]
                self._unread = self._unread[count:]
                if (frame := self._reader.advance(count)) is not None:
                    return RUNNER_RECORDS.decode(frame.control, MAX_RECORD_BYTES)
            try:
                data = await self._stream.receive_some(PIECE_BYTES)
            except (trio.BrokenResourceError, trio.ClosedResourceError) as error:
                raise PeerLost("the channel to the runner broke") from error
            if not data:
                raise PeerLost("the runner closed the channel")
            self._unread = memoryview(data)

    async def aclose(self) -> None:
        await trio.aclose_forcefully(self._stream)


async def open_origin_channel(
    offer: ChannelOffer, certificate: Certificate, *, timeout_seconds: float, timeouts: Timeouts | None = None
) -> OriginChannel:
    """Open the offered channel. The runner has accepted it when this returns.

    Retries until `timeout_seconds` have passed, but gives up early if the runner's first address does not answer at
    all.

    Args:
        offer: from the runner's agent.
        certificate: this origin's certificate, already sent to the runner's agent. All channels to one instance must
            use the same certificate, because the last stage identifies a session's origin by its fingerprint.
        timeout_seconds: for all attempts together.
        timeouts: extends that limit, and that of each TLS handshake.

    Raises:
        Unanswered: see `transport.dialling.is_unanswered`.
        PeerLost: the offer's addresses lead nowhere or to another process, or the time is up.
        Refused: the token was not accepted (used, expired, or issued to another origin).
    """
    # `client_context` writes a temporary file, which takes seconds on a busy disk. Pings must be answered meanwhile.
    context = await trio.to_thread.run_sync(client_context, certificate, offer.certificate_der, abandon_on_cancel=True)
    failures: list[MeshinferError] = [PeerLost("no answer in time")]
    extended = (timeouts or Timeouts()).extended
    began, timeout_seconds = trio.current_time(), extended(timeout_seconds)
    with trio.move_on_after(timeout_seconds):
        for pause in retry_pauses():
            attempts: list[MeshinferError] = []
            for host in hosts_to_dial(offer):
                # Save the errors of this round of dials so far, to report them if the timeout interrupts the round.
                failures = attempts or failures
                try:
                    plain, seconds = await _connect(host, offer)
                    seconds = extended(seconds)
                    if offer.is_movable and offer.ticket and _leaves_machine(plain):
                        return OriginChannel(await _movable(plain, context, offer, timeout_seconds, seconds))
                    return OriginChannel(await _welcomed(plain, context, offer, seconds))
                except (PeerLost, Refused) as error:
                    attempts.append(error)
                except trio.TooSlowError:
                    attempts.append(Unanswered(f"{place(host, offer)}: no answer"))
                except OSError as error:
                    cause = error.__cause__  # the OSError that trio raises itself has no errno
                    kind = of_a_dial(cause if isinstance(cause, OSError) else error)
                    attempts.append(kind(f"{place(host, offer)}: {error}"))
            failures = attempts
            if is_unanswered(failures) and trio.current_time() >= began + ANSWER_SECONDS:
                break
            await trio.sleep(pause)
    raise most_telling(failures)


async def _connect(host: str, offer: ChannelOffer) -> tuple[trio.SocketStream, float]:
    """Connect to the runner's own port or, if a firewall blocks that port, through the port of the runner's agent.

    Returns the stream and the timeout to use for its TLS handshake.
    """
    own_port = trio.move_on_after(OWN_PORT_SECONDS)
    if tries_own_port(offer):
        with contextlib.suppress(OSError), own_port:
            return await trio.open_tcp_stream(host, offer.port), ANSWER_SECONDS
    if offer.ticket:
        connect = partial(connect_by_agent, offer.ticket, host, timed_out=own_port.cancelled_caught)
        if routed := await trio.to_thread.run_sync(connect, abandon_on_cancel=True):
            return trio.SocketStream(trio.socket.from_stdlib_socket(routed)), RELAYED_ANSWER_SECONDS
    with trio.fail_after(CONNECT_SECONDS):
        return await trio.open_tcp_stream(host, offer.shared_port or offer.port), ANSWER_SECONDS


async def _welcomed(
    plain: trio.SocketStream, context: ssl.SSLContext, offer: ChannelOffer, handshake_seconds: float
) -> trio.SSLStream[trio.SocketStream]:
    name = server_name(offer.certificate_der)
    stream = trio.SSLStream(plain, context, server_hostname=name, https_compatible=True)
    welcomed = False
    try:
        keep_alive(plain.setsockopt)
        with trio.fail_after(handshake_seconds):
            await stream.do_handshake()
        await stream.send_all(bytes([len(offer.token)]) + offer.token)
        welcome = await stream.receive_some(len(WELCOME))
        if bytes(welcome) != WELCOME or stream.getpeercert(binary_form=True) != offer.certificate_der:
            raise Refused("the channel was refused", expected="a token that has not been used and has not expired")
        welcomed = True
    except trio.BrokenResourceError as error:
        raise PeerLost(f"no channel: {error.__cause__ or error}") from error
    finally:
        if not welcomed:
            await trio.aclose_forcefully(stream)
    return stream


def _leaves_machine(plain: trio.SocketStream) -> bool:
    with contextlib.suppress(OSError), duplicate(plain.socket) as copy:
        return leaves_machine(copy)
    return False


async def _movable(
    plain: trio.SocketStream,
    context: ssl.SSLContext,
    offer: ChannelOffer,
    timeout_seconds: float,
    handshake_seconds: float,
) -> _MovableStream:
    with plain.socket:
        copy = duplicate(plain.socket)
        try:
            secure = await trio.to_thread.run_sync(
                open_over, copy, context, offer, timeout_seconds, handshake_seconds, abandon_on_cancel=True
            )
        except OSError as error:
            raise PeerLost(f"no channel: {error}") from error
        except trio.Cancelled:
            with contextlib.suppress(OSError):
                plain.socket.shutdown(socket.SHUT_RDWR)  # aborts the TLS handshake in the abandoned thread
            raise
    assert isinstance(secure, MovableSocket)
    return _MovableStream(secure)


class _MovableStream(trio.abc.Stream):
    """A trio stream over a `MovableSocket`. It never blocks the event loop while a thread migrates the connection."""

    def __init__(self, secure: MovableSocket) -> None:
        self._secure = secure

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        rest = memoryview(data)
        while rest:
            sent = await self._do(lambda piece=rest: self._secure.send_now(piece) or None, trio.lowlevel.wait_writable)
            rest = rest[sent:]

    async def wait_send_all_might_not_block(self) -> None:
        await trio.lowlevel.checkpoint()

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        buffer = memoryview(bytearray(max_bytes or PIECE_BYTES))
        return bytes(buffer[: await self._do(partial(self._secure.receive_now, buffer), trio.lowlevel.wait_readable)])

    async def aclose(self) -> None:
        if self._secure.is_open:
            self._secure.shut_down()
            trio.lowlevel.notify_closing(self._secure.fileno())
            self._secure.close()
        await trio.lowlevel.checkpoint()

    async def _do(self, call: Callable[[], int | None], wait: Callable[[int], Awaitable[None]]) -> int:
        await trio.lowlevel.checkpoint()
        while self._secure.is_open:
            # Get the descriptor before the I/O call: a migration in between wakes only waiters on the old descriptor.
            descriptor = self._secure.fileno()
            try:
                if (count := call()) is not None:
                    return count
                if self._secure.is_moving or self._secure.is_stranded:
                    await trio.sleep(0.005)  # migrating to the new connection takes one round trip
                else:
                    with trio.move_on_after(MOVABLE_POLL_SECONDS):
                        await wait(descriptor)
            except OSError as error:
                raise trio.BrokenResourceError from error
        raise trio.ClosedResourceError
