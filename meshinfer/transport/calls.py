"""Remote procedure calls between two nodes, multiplexed over one long-lived stream.

Opening a stream takes more than two round trips (3 to 6 ms on loopback, 29 ms at 10 ms RTT), so each
caller keeps one open per peer. Every frame carries the number of its call:

    length (4) · kind (1) · number (4) · body

    body of a REQUEST   length of the method's name (1) · method · payload
    body of an ANSWER   payload
    body of a FAILURE   a CallError

Two rules follow from measured behaviour of py-libp2p:
- A write that is cancelled halfway breaks the whole connection. So callers never write: they queue their
  frame for the stream's only writer. A caller that gives up just forgets its call's number, and a late
  reply is dropped.
- A reader that pauses for 5 s is reset. So the reader never waits for a handler: each call runs in its own
  task, waits there for a free slot, and is refused when too many calls wait.

A handler that has started runs to its end even if its caller has disconnected, so a call is executed
completely or not at all. `HANDLER_SECONDS` only ends a handler that hangs.

This module does not import libp2p: it works on any `Stream`.
"""

from __future__ import annotations

import logging
import struct
from collections import Counter, defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Protocol

import trio

from meshinfer.base.display import printable_line
from meshinfer.base.errors import (
    ERRORS_BY_CODE,
    BadInput,
    DeadlineExceeded,
    MeshinferError,
    NoRoom,
    PeerLost,
    ProtocolError,
)
from meshinfer.base.ids import NodeId
from meshinfer.transport.base import CHECK_PEER, Handler, unknown_method
from meshinfer.wire.codec import MAX_MESSAGE_BYTES, decode, encode
from meshinfer.wire.messages import CallError

log = logging.getLogger(__name__)

CALLS_AT_ONCE = 16
"""The maximum number of concurrent calls per peer, in each direction.

A control call takes milliseconds, so 16 slots are enough.
"""
CALLS_WAITING = 64
"""Calls of one peer that may wait for a handler slot. Further calls are refused; they would time out in the queue."""
HANDLER_SECONDS = 120.0
"""The time limit for an RPC handler. No caller waits this long, so a handler that reaches it is considered hung."""
MAX_METHOD_BYTES = 64
READ_BYTES = 64 * 1024
"""Size of one read from an RPC stream. It exceeds most frames, and equals the largest record of py-libp2p."""

REQUEST, ANSWER, FAILURE = 1, 2, 3
_HEADER = struct.Struct(">IBI")
_LENGTH_COVERS = _HEADER.size - 4
_MAX_BODY_BYTES = 1 + MAX_METHOD_BYTES + MAX_MESSAGE_BYTES
# Capacity of the writer's queue: one frame per running or waiting call. Refusals share the same queue.
_OUTBOX_FRAMES = CALLS_AT_ONCE + CALLS_WAITING


class Stream(Protocol):
    """A byte stream to one peer. `read` may return fewer than `n` bytes, and returns none at the end."""

    async def read(self, n: int | None = None) -> bytes: ...

    async def write(self, data: bytes) -> None: ...


class Buffered:
    """A stream with a read buffer: a small frame takes one read of the underlying stream instead of one per field."""

    def __init__(self, stream: Stream) -> None:
        self._stream = stream
        self._buffer = bytearray()

    async def read(self, n: int | None = None) -> bytes:
        if not self._buffer:
            self._buffer += await self._stream.read(READ_BYTES)
        count = len(self._buffer) if n is None else n
        piece = bytes(self._buffer[:count])
        del self._buffer[:count]
        return piece

    async def write(self, data: bytes) -> None:
        await self._stream.write(data)


def encode_frame(kind: int, number: int, body: bytes) -> bytes:
    return _HEADER.pack(_LENGTH_COVERS + len(body), kind, number) + body


def encode_request(number: int, method: str, payload: bytes) -> bytes:
    name = method.encode()
    return encode_frame(REQUEST, number, bytes([len(name)]) + name + payload)


async def read_frame(stream: Stream) -> tuple[int, int, bytes]:
    """The next frame's kind, number and body.

    Raises:
        ProtocolError: its length is out of range.
        EOFError: the stream has ended.
    """
    length, kind, number = _HEADER.unpack(await read_exactly(stream, _HEADER.size))
    if not _LENGTH_COVERS <= length <= _LENGTH_COVERS + _MAX_BODY_BYTES:
        raise ProtocolError(f"a frame of {length} bytes", expected=f"at most {_LENGTH_COVERS + _MAX_BODY_BYTES}")
    return kind, number, await read_exactly(stream, length - _LENGTH_COVERS)


async def read_exactly(stream: Stream, count: int) -> bytes:
    """Read exactly `count` bytes. Raises EOFError if the stream ends first."""
    received = bytearray()
    while len(received) < count:
        more = await stream.read(count - len(received))
        if not more:
            raise EOFError
        received += more
    return bytes(received)


async def _write_all(stream: Stream, outbox: trio.MemoryReceiveChannel[bytes]) -> None:
    """The stream's only writer. It is cancelled only when the whole stream ends."""
    async for frame in outbox:
        await stream.write(frame)


# --- the caller's side --------------------------------------------------------------------------


@dataclass(eq=False, slots=True)
class _PendingCall:
    """A call that waits for its reply."""

    settled: trio.Event = field(default_factory=trio.Event)
    answer: bytes = b""
    error: MeshinferError | None = None

    def settle(self, answer: bytes, error: MeshinferError | None) -> None:
        self.answer, self.error = answer, error
        self.settled.set()


class CallLine:
    """The caller's end of the stream for calls to one peer."""

    def __init__(self, peer: NodeId, stream: Stream) -> None:
        self._peer, self._stream = peer, Buffered(stream)
        self._outbox, self._to_write = trio.open_memory_channel[bytes](_OUTBOX_FRAMES)
        self._pending: dict[int, _PendingCall] = {}
        """The RPCs that await a reply, by call number. A caller that gives up removes its entry."""
        self._last_number = 0
        self._at_once = trio.Semaphore(CALLS_AT_ONCE)
        self._retired = False
        self.ended = False
        """Whether the stream is closed. New calls need another `CallLine`."""

    async def run(self) -> None:
        """Send and receive frames until the stream ends or breaks, or has been replaced and has no pending calls."""
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._read_answers)
                await _write_all(self._stream, self._to_write)
                nursery.cancel_scope.cancel()  # a newer stream has replaced this one, and its last call has ended
        except* Exception as group:  # noqa: BLE001 - any error ends this stream and its calls; the next call opens a new one
            log.debug("calls to %s: %r", self._peer, group.exceptions[0])
        finally:
            self.ended = True
            self._to_write.close()
            lost = PeerLost(f"the connection to {self._peer} broke", do=CHECK_PEER)
            for pending in self._pending.values():
                pending.settle(b"", lost)

    def retire(self) -> None:
        """Close the stream when its pending calls have ended, because a newer connection replaces it."""
        self._retired = True
        if not self._pending:
            self._outbox.close()

    async def call(self, method: str, payload: bytes) -> bytes:
        """Call `method` and return the peer's reply. Cancelling this affects no other call.

        Raises:
            MeshinferError: the error that the peer's handler raised; PeerLost if the stream breaks.
        """
        async with self._at_once:
            if self.ended:
                raise PeerLost(f"the connection to {self._peer} is gone", do=CHECK_PEER)
            number = self._last_number = (self._last_number + 1) % 2**32
            pending = self._pending[number] = _PendingCall()
            try:
                await self._outbox.send(encode_request(number, method, payload))
                await pending.settled.wait()
            except trio.BrokenResourceError, trio.ClosedResourceError:
                raise PeerLost(f"the connection to {self._peer} is gone", do=CHECK_PEER) from None
            finally:
                del self._pending[number]
                if self._retired and not self._pending:
                    self._outbox.close()
        if pending.error is not None:
            raise pending.error
        return pending.answer

    async def _read_answers(self) -> None:
        while True:
            kind, number, body = await read_frame(self._stream)
            pending = self._pending.get(number)
            if kind == ANSWER:
                if len(body) > MAX_MESSAGE_BYTES:
                    raise ProtocolError(f"a reply of {len(body)} bytes", expected=f"at most {MAX_MESSAGE_BYTES}")
                answer, error = body, None
            elif kind == FAILURE:
                answer, error = b"", _decode_failure(body)
            else:
                raise ProtocolError(f"frame kind {kind} on the caller's side", expected="an answer or a failure")
            if pending is not None:
                pending.settle(answer, error)


def _decode_failure(body: bytes) -> MeshinferError:
    failure = decode(CallError, body, max_bytes=32 * 1024)
    kind = ERRORS_BY_CODE.get(failure.code, MeshinferError)
    return kind(
        _one_line(failure.what),
        expected=_one_line(failure.expected),
        do=_one_line(failure.do),
        reason=_one_line(failure.reason),
        node=_one_line(failure.node),
        summary=_one_line(failure.summary),
        command=_one_line(failure.command),
    )


def _one_line(text: str) -> str:
    """`text` without control characters, because another node's text may be printed on a terminal."""
    return printable_line(text, " ")


def check_request(method: str, payload: bytes) -> None:
    """Check the size of a call before it is sent.

    Raises:
        BadInput: the method's name or the payload is too long.
    """
    if not 0 < len(method.encode()) <= MAX_METHOD_BYTES:
        raise BadInput(f"method {method[:80]!r}", expected=f"1 to {MAX_METHOD_BYTES} bytes")
    if len(payload) > MAX_MESSAGE_BYTES:
        raise BadInput(f"a request of {len(payload)} bytes", expected=f"at most {MAX_MESSAGE_BYTES}")


# --- the answering side -------------------------------------------------------------------------


class CallServer:
    """Serves the calls of all peers with the registered handlers."""

    def __init__(self, handlers: Mapping[str, Handler]) -> None:
        self._handlers = handlers
        self._slots: defaultdict[NodeId, trio.Semaphore] = defaultdict(lambda: trio.Semaphore(CALLS_AT_ONCE))
        self._accepted: Counter[NodeId] = Counter()
        """Running and waiting calls per peer. Peers without calls are removed from here and from `_slots`."""
        self.served = 0

    async def serve_stream(self, peer: NodeId, stream: Stream, handlers_nursery: trio.Nursery) -> None:
        """Serve the calls that arrive on `stream` until it ends.

        Raises:
            ProtocolError, EOFError, or any error of the stream. The caller must reset the stream.
        """
        outbox, to_write = trio.open_memory_channel[bytes](_OUTBOX_FRAMES)
        stream = Buffered(stream)
        # Close the reply queue when the stream ends, so that handlers that are still running cannot block on it.
        with to_write:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(_write_all, stream, to_write)
                try:
                    while True:
                        kind, number, body = await read_frame(stream)
                        if kind != REQUEST:
                            raise ProtocolError(f"frame kind {kind} on the answering side", expected="a request")
                        method, payload = _decode_request(body)
                        if self._accepted[peer] >= CALLS_AT_ONCE + CALLS_WAITING:
                            full = NoRoom(
                                f"{self._accepted[peer]} of your calls run or wait here",
                                do="send fewer at once",
                                reason="busy",
                            )
                            # Let WouldBlock propagate: a peer that floods this node without reading the replies is then
                            # disconnected.
                            outbox.send_nowait(encode_frame(FAILURE, number, _encode_failure(full)))
                            continue
                        self._accepted[peer] += 1
                        handlers_nursery.start_soon(self._answer, peer, method, payload, number, outbox)
                finally:
                    nursery.cancel_scope.cancel()

    async def _answer(
        self, peer: NodeId, method: str, payload: bytes, number: int, outbox: trio.MemorySendChannel[bytes]
    ) -> None:
        try:
            async with self._slots[peer]:
                frame = await self._frame_for(peer, method, payload, number)
            await outbox.send(frame)
        except trio.BrokenResourceError, trio.ClosedResourceError:
            log.debug("the reply to %s is dropped: %s has disconnected", method, peer)
        finally:
            self._accepted[peer] -= 1
            if not self._accepted[peer]:
                del self._accepted[peer], self._slots[peer]

    async def _frame_for(self, peer: NodeId, method: str, payload: bytes, number: int) -> bytes:
        try:
            with trio.move_on_after(HANDLER_SECONDS):
                return encode_frame(ANSWER, number, await self._run_handler(peer, method, payload))
            error: MeshinferError = DeadlineExceeded(f"another laptop gave up after {HANDLER_SECONDS:g} s")
        except MeshinferError as raised:
            error = raised
        except Exception:  # a bug in a handler must not end the node; its text may be confidential and is not sent
            log.exception("the handler of %s failed", method)
            error = MeshinferError("internal error on another laptop", do="`meshinfer logs LAPTOP` shows it")
        return encode_frame(FAILURE, number, _encode_failure(error))

    async def _run_handler(self, peer: NodeId, method: str, payload: bytes) -> bytes:
        handler = self._handlers.get(method)
        if handler is None:
            log.debug("%s has called the unknown method %r", peer, method)
            raise unknown_method()
        self.served += 1
        answer = await handler(peer, payload)
        if len(answer) > MAX_MESSAGE_BYTES:
            raise ProtocolError(f"a reply of {len(answer)} bytes to {method}", expected=f"at most {MAX_MESSAGE_BYTES}")
        return answer


def _decode_request(body: bytes) -> tuple[str, bytes]:
    length = body[0] if body else 0
    if not 0 < length <= MAX_METHOD_BYTES or len(body) - 1 - length not in range(MAX_MESSAGE_BYTES + 1):
        raise ProtocolError(f"a request of {len(body)} bytes, method of {length}", expected=f"1 to {MAX_METHOD_BYTES}")
    try:
        return body[1 : 1 + length].decode(), body[1 + length :]
    except UnicodeDecodeError as error:
        raise ProtocolError("a method's name is not UTF-8") from error


def _encode_failure(error: MeshinferError) -> bytes:
    summary, command = error.facts.get("summary", ""), error.facts.get("command", "")
    texts = error.what[:4096], error.expected[:1024], error.do[:1024]
    facts = error.reason[:32], error.node[:256], summary[:512], command if len(command) <= 512 else ""
    return encode(CallError(error.code, *texts, *facts))
