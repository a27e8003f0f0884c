"""Accepts connections for hypercorn and limits how long writes wait for a client.

Hypercorn's writes have no time limit and are shielded from cancellation, so a client that stops reading would block its
response forever, and the shutdown of the agent too. So hypercorn gets each connection as a `PatientStream`: if the
client accepts no data for PATIENCE_SECONDS, the connection is closed, which the request sees as a disconnected client.
When the server is cancelled, the current write has LAST_SECONDS left. An HTTP/2 client can stall a single stream
through flow control, in which case only that stream is reset.

A slow client is not affected, as long as it accepts 16 KiB within the limit.

Hypercorn stops reading during a response if the client has pipelined requests or offered an upgrade (Java's client
always sends `Upgrade: h2c`). It would then miss a disconnect, so `_Connection` reads ahead.
"""

from __future__ import annotations

import ipaddress
import logging
import socket
import ssl
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

import h11
import trio
from h2.errors import ErrorCodes
from h2.events import DataReceived, Event
from h2.exceptions import ProtocolError
from h11._receivebuffer import ReceiveBuffer
from hypercorn.app_wrappers import ASGIWrapper
from hypercorn.config import Config
from hypercorn.events import Closed, RawData, Updated
from hypercorn.events import Event as ConnectionEvent
from hypercorn.protocol import ProtocolWrapper
from hypercorn.protocol.events import Body, EndBody
from hypercorn.protocol.events import Event as StreamEvent
from hypercorn.protocol.h2 import H2Protocol
from hypercorn.protocol.h11 import H2CProtocolRequiredError, H2ProtocolAssumedError
from hypercorn.trio.task_group import TaskGroup
from hypercorn.trio.tcp_server import MAX_RECV, TCPServer
from hypercorn.trio.worker_context import WorkerContext
from hypercorn.typing import ConnectionState
from hypercorn.utils import parse_socket_addr
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from meshinfer.api.http.body import DRAIN_SECONDS
from meshinfer.system.network.async_sockets import with_ipv6_localhost
from meshinfer.system.network.peer_account import UNKNOWN_ACCOUNT, PeerAccount, peer_account
from meshinfer.system.network.sockets import reset_on_close, set_send_timeout, unmapped

AT_ONCE = 4
"""Maximum number of connection tasks that `Turns` releases in one event loop iteration.

Starting a request takes 20 to 30 iterations, with 0.2 ms of work in each, so many requests can still be starting at
once. A higher value lengthens each iteration without starting any request sooner.
"""


class Turns:
    """Lets only a few waiting tasks continue in each pass of the event loop.

    Trio runs all ready tasks before it polls for new events. If 512 clients connected or disconnected at once, running
    streams and the mesh would otherwise wait for all of them.
    """

    def __init__(self, at_once: int = AT_ONCE) -> None:
        self._places = trio.Semaphore(at_once)

    async def wait(self) -> None:
        """Yield to the event loop, and queue if `at_once` other tasks are already doing so."""
        async with self._places:
            await trio.lowlevel.checkpoint()


_log = logging.getLogger("meshinfer.http")

PATIENCE_SECONDS = 60.0
"""How long a client may fail to read or acknowledge data before its connection is closed.

A laptop that switches Wi-Fi networks is offline for 10 to 30 s. A higher value keeps the sessions of vanished clients
alive for longer.
"""
LAST_SECONDS = 1.0
"""Time limit for a write in progress once the server is cancelled."""
READ_AHEAD_PIECES = 16
"""Number of 64 KiB chunks that are read ahead of hypercorn, in order to detect a disconnect.

If a client sends more than this after its request, its disconnect is noticed only when the response is written.
"""
HANDLING_SECONDS = 0.5
"""Time limit for handling the data that a client sent before it disconnected.

Some clients half-close the connection right after a request.
"""
MAX_HEADERS = 1024
"""Maximum number of headers in an HTTP/1.1 request.

Parsing this many blocks the event loop of a slow machine for 20 ms. Other servers allow about 100.
"""
MAX_HEADER_BYTES = 64 * 1024
"""Size limit for the request line and all headers.

It is this large because each list in a placement preview's query string may contain 256 nodes.
"""
_MOST_OF_ADDRESS, _MOST_REMOTE = 1024, 4096
"""Maximum number of connections from one other machine, and from all others together. Further ones are closed.

The rest of the agent's 10,240 file descriptors stays free for this machine's programs and for the mesh.
"""
_ACCOUNT_THREADS = 2
"""Threads that look up the accounts of local connections. More would only contend for the kernel's table."""
_CLOSING_SECONDS = 5.0
"""How long a disconnect is withheld from the app so that the response's final write can finish.

A higher value keeps abandoned HTTP/2 responses alive for longer.
"""
_PIECE_BYTES = 16 * 1024
_TLS_HANDSHAKE = b"\x16"


class PatientStream(trio.abc.HalfCloseableStream):
    """A client's connection whose writes have a time limit."""

    def __init__(self, stream: trio.SocketStream, patience_seconds: float) -> None:
        self.socket = stream.socket
        """The underlying socket, from which hypercorn reads the client and server addresses."""
        self.patience_seconds = patience_seconds
        self._stream: trio.SocketStream | trio.SSLStream[trio.SocketStream] = stream
        self._writing = trio.CancelScope()

    @property
    def is_tls(self) -> bool:
        return isinstance(self._stream, trio.SSLStream)

    async def start_tls(self, context: Callable[[], ssl.SSLContext]) -> None:
        """Perform the TLS handshake if the client starts one. Raises OSError if it fails or times out."""
        assert isinstance(self._stream, trio.SocketStream)
        try:
            with trio.fail_after(self.patience_seconds):
                if await self.socket.recv(1, socket.MSG_PEEK) == _TLS_HANDSHAKE:
                    # Do not set `https_compatible`: it omits the TLS close_notify, which marks the end of an HTTP/1.0
                    # response.
                    self._stream = trio.SSLStream(self._stream, context(), server_side=True)
                    await self._stream.do_handshake()
        except (trio.TooSlowError, trio.BrokenResourceError) as error:
            raise OSError("no TLS handshake") from error

    def hurry(self) -> None:
        """Reduce the write timeout to LAST_SECONDS, including for a write in progress."""
        self.patience_seconds = min(self.patience_seconds, LAST_SECONDS)
        self._writing.deadline = min(self._writing.deadline, trio.current_time() + self.patience_seconds)

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        view = memoryview(data)
        for start in range(0, len(view), _PIECE_BYTES) or (0,):
            with trio.CancelScope(deadline=trio.current_time() + self.patience_seconds) as self._writing:
                await self._stream.send_all(view[start : start + _PIECE_BYTES])
            if self._writing.cancelled_caught:
                self._drop()
                raise trio.BrokenResourceError("the client accepts no data")

    async def wait_send_all_might_not_block(self) -> None:
        await self._stream.wait_send_all_might_not_block()

    async def receive_some(self, max_bytes: int | None = None) -> bytes | bytearray:
        return await self._stream.receive_some(max_bytes)

    async def send_eof(self) -> None:
        if isinstance(self._stream, trio.SocketStream):  # TLS cannot close one direction
            await self._stream.send_eof()

    async def aclose(self) -> None:
        with trio.move_on_after(LAST_SECONDS), suppress(trio.ClosedResourceError):
            await self._stream.aclose()

    def _drop(self) -> None:
        """Close the connection with a reset, so that the kernel discards unsent data instead of keeping it."""
        with suppress(OSError):
            reset_on_close(self.socket.setsockopt)
        self.socket.close()


class _Http2(H2Protocol):
    """Hypercorn's HTTP/2, with a write timeout per response, and tolerance for data that arrives after a response."""

    patience_seconds = PATIENCE_SECONDS
    """Time limit for the client to accept 16 KiB of one response."""

    async def stream_send(self, event: StreamEvent) -> None:
        if isinstance(event, Body):
            pieces = [event.data[at : at + _PIECE_BYTES] for at in range(0, len(event.data), _PIECE_BYTES)]
            for piece in pieces:
                await self._send_in_time(Body(event.stream_id, piece))
        elif isinstance(event, EndBody):
            await self._send_in_time(event)
        else:
            await super().stream_send(event)

    async def _send_in_time(self, event: Body | EndBody) -> None:
        with trio.move_on_after(self.patience_seconds) as scope:
            await super().stream_send(event)
        if scope.cancelled_caught:
            with suppress(ProtocolError):  # the client has already closed the stream
                self.connection.reset_stream(event.stream_id, ErrorCodes.CANCEL)
                await self._flush()
            await self._close_stream(event.stream_id)
            await self._window_updated(event.stream_id)  # makes hypercorn discard the stream's unsent data

    async def _handle_events(self, events: list[Event]) -> None:
        for event in events:
            if isinstance(event, DataReceived) and event.stream_id not in self.streams:
                # The response, such as a 404, ended before this request data arrived. Discard the data, or hypercorn
                # would fail all requests on the connection.
                with suppress(ProtocolError):
                    self.connection.acknowledge_received_data(event.flow_controlled_length or 0, event.stream_id)
            else:
                await super()._handle_events([event])
        await self._flush()


class _LimitedHeaders(ReceiveBuffer):
    """A receive buffer that limits the size and number of headers and trailers.

    h11 itself limits their size only while they are incomplete, and never limits their number.
    """

    def maybe_extract_lines(self) -> list[bytearray] | None:
        buffered_bytes = len(self)
        lines = super().maybe_extract_lines()
        if buffered_bytes - len(self) > MAX_HEADER_BYTES:
            raise h11.LocalProtocolError("headers too large", error_status_hint=431)
        if lines and len(lines) > 1 + MAX_HEADERS:
            raise h11.LocalProtocolError("too many headers", error_status_hint=431)
        return lines


class _Protocol(ProtocolWrapper):
    """HTTP/1.1, or HTTP/2 if the client begins with it or asks for it."""

    patience_seconds = PATIENCE_SECONDS

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        vars(self.protocol.connection)["_receive_buffer"] = _LimitedHeaders()

    async def handle(self, event: Any) -> None:
        try:
            await self.protocol.handle(event)
        except H2ProtocolAssumedError as error:
            await self._change_to_http2(error.data)
        except H2CProtocolRequiredError as error:
            await self._change_to_http2(error.data, error.headers, error.settings)

    async def _change_to_http2(self, data: bytes, *upgrade: Any) -> None:
        common = (self.app, self.config, self.context, self.task_group, self.state, self.ssl, self.client, self.server)
        self.protocol = _Http2(*common, self.send)
        self.protocol.patience_seconds = self.patience_seconds
        await self.protocol.initiate(*upgrade)
        if data:
            await self.protocol.handle(RawData(data))


class _Connection(TCPServer):
    """One client's connection."""

    turns: Turns
    """Limits how many reads and disconnects the server handles in one pass of the event loop."""
    _has_input_ended = False

    async def protocol_send(self, event: ConnectionEvent) -> None:
        if not (self._has_input_ended and isinstance(event, Updated)):  # `Updated` would restart the idle timer.
            await super().protocol_send(event)

    async def run(self) -> None:
        try:
            client = _address(self.stream.socket.family, self.stream.socket.getpeername())
            server = _address(self.stream.socket.family, self.stream.socket.getsockname())
            async with TaskGroup() as tasks:
                self._task_group = tasks
                common = (self.app, self.config, self.context, tasks, ConnectionState(self.state))
                self.protocol = _Protocol(*common, self.stream.is_tls, client, server, self.protocol_send)
                self.protocol.patience_seconds = self.stream.patience_seconds
                await self.idle_task.restart(tasks, self._idle_timeout)
                await self._read_data()
                self._has_input_ended = True
                await self.idle_task.stop()  # The timer would hold the socket until it expires.
        except OSError:
            pass  # the client is gone
        finally:
            await self._close()

    async def _read_data(self) -> None:
        """Pass the client's data to the protocol, and notify it when the client disconnects."""
        pieces, unhandled = trio.open_memory_channel[bytes](READ_AHEAD_PIECES)
        handled = trio.Event()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._handle_all, unhandled, handled)
            with suppress(trio.ClosedResourceError, trio.BrokenResourceError):
                while data := bytes(await self.stream.receive_some(MAX_RECV)):
                    await pieces.send(data)
                await self.turns.wait()  # many clients may disconnect at once
                await pieces.send(b"")
            pieces.close()
            with trio.move_on_after(HANDLING_SECONDS):
                await handled.wait()
            await self.turns.wait()
            await self.protocol.handle(Closed())
            nursery.cancel_scope.cancel()

    async def _handle_all(self, unhandled: trio.MemoryReceiveChannel[bytes], handled: trio.Event) -> None:
        async for data in unhandled:
            await self.turns.wait()
            await self.protocol.handle(RawData(data))
        handled.set()


def _address(family: int, name: Any) -> tuple[str, int] | None:
    """One end of a connection for the ASGI scope. IPv4 looks the same there on a dual-stack socket."""
    address = parse_socket_addr(family, name)
    return address and (unmapped(address[0]), address[1])


class _Exchange:
    """Wraps one request's ASGI `receive` and `send`, so that hypercorn can close or reuse the connection.

    Hypercorn does that clean-up inside the final `send`, after queueing a disconnect message for the app. This wrapper
    removes two obstacles:

    - The app would cancel the final `send` on that message, so the message is withheld until the `send` returns.
    - An unread request body, as after a 401, would fill the queue, so the rest of the body is discarded.
    """

    def __init__(self, scope: Scope, receive: Receive, send: Send) -> None:
        self._receive, self._send = receive, send
        self._is_http2 = scope["http_version"] == "2"
        self._is_ending = False
        self._ended, self._body_read = trio.Event(), trio.Event()
        has_body = any(name in (b"content-length", b"transfer-encoding") for name, _ in scope["headers"])
        if not (has_body or self._is_http2):
            self._body_read.set()

    async def receive(self) -> Message:
        message = await self._receive()
        if not message.get("more_body"):
            self._body_read.set()
        if message["type"] == "http.disconnect" and self._is_ending:
            with trio.move_on_after(_CLOSING_SECONDS):
                await self._ended.wait()
        return message

    async def send(self, message: Message) -> None:
        self._is_ending = message["type"] == "http.response.body" and not message.get("more_body")
        if not self._is_ending:
            await self._send(message)
            return
        await (self._send if self._body_read.is_set() else self._end_before_body)(message)
        self._ended.set()

    async def _end_before_body(self, last: Message) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._discard_body)
            await self._send({**last, "more_body": True})
            # Wait for the upload to finish. Closing earlier would reset the connection and lose the response.
            if not self._is_http2:
                with trio.move_on_after(DRAIN_SECONDS):
                    await self._body_read.wait()
            await self._send({**last, "body": b""})
            nursery.cancel_scope.cancel()

    async def _discard_body(self) -> None:
        while not self._body_read.is_set():
            await self.receive()


async def serve_connections(
    app: ASGIApp,
    config: Config,
    listener: trio.SocketListener,
    stop: trio.Event,
    patience_seconds: float = PATIENCE_SECONDS,
    tls: Callable[[], ssl.SSLContext] | None = None,
    further: Sequence[trio.SocketListener] = (),
) -> None:
    """Serve until the task is cancelled or `stop` is set. Then responses have `config.graceful_timeout` left.

    `tls` gives the context for a client that begins with a TLS handshake. `further` listeners are served too. Each
    request's state has its connection's `peer_account`.
    """
    context, turns = WorkerContext(None), Turns()

    async def respond(scope: Scope, receive: Receive, send: Send) -> None:
        exchange = _Exchange(scope, receive, send)
        await app(scope, exchange.receive, exchange.send)

    wrapped = ASGIWrapper(respond)  # pyright: ignore[reportArgumentType] - hypercorn has its own types for ASGI

    remote, lookups = Counter[str](), trio.CapacityLimiter(_ACCOUNT_THREADS)

    async def admit(stream: trio.SocketStream) -> None:
        if not (address := _remote_address(stream)):
            await serve_one(stream, await _account_of(stream, lookups))
        elif remote[address] < _MOST_OF_ADDRESS and remote.total() < _MOST_REMOTE:
            remote[address] += 1
            try:
                await serve_one(stream, UNKNOWN_ACCOUNT)
            finally:
                remote[address] -= 1
                if not remote[address]:
                    del remote[address]

    async def serve_one(stream: trio.SocketStream, account: PeerAccount) -> None:
        _set_tcp_timeout(stream, patience_seconds)
        patient = PatientStream(stream, patience_seconds)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_hurry_when_cancelled, patient)
            try:
                await turns.wait()
                if tls:
                    await patient.start_tls(tls)
                state = ConnectionState({"peer_account": account})
                connection = _Connection(wrapped, config, context, state, patient)  # pyright: ignore[reportArgumentType] - it only uses what this stream has
                connection.turns = turns
                try:
                    await connection
                finally:
                    vars(connection).clear()  # break the reference cycles, which only a garbage collection would free
            except OSError as error:  # for example, the client does not trust the certificate
                _log.debug("a connection ended early: %r", error.__cause__ or error)
            except Exception:  # noqa: BLE001 - a bug must only end this connection
                _log.exception("a connection failed")
            nursery.cancel_scope.cancel()

    async with trio.open_nursery() as connections:
        async with trio.open_nursery() as accepting:
            listeners = [one for each in (listener, *further) for one in with_ipv6_localhost(each)]
            accepting.start_soon(partial(trio.serve_listeners, admit, listeners, handler_nursery=connections))
            await stop.wait()
            accepting.cancel_scope.cancel()
        await context.terminated.set()
        connections.cancel_scope.deadline = trio.current_time() + config.graceful_timeout


def _remote_address(stream: trio.SocketStream) -> str:
    """The client's address. Empty for loopback, and if the client has already disconnected."""
    with suppress(OSError):
        address = unmapped(stream.socket.getpeername()[0])
        return "" if ipaddress.ip_address(address).is_loopback else address
    return ""


async def _account_of(stream: trio.SocketStream, lookups: trio.CapacityLimiter) -> PeerAccount:
    with suppress(OSError, RuntimeError):  # the client has disconnected, or no thread can start
        ends = stream.socket.getpeername()[:2], stream.socket.getsockname()[:2]
        return await trio.to_thread.run_sync(peer_account, *ends, limiter=lookups)
    return UNKNOWN_ACCOUNT


async def _hurry_when_cancelled(stream: PatientStream) -> None:
    try:
        await trio.sleep_forever()
    finally:
        stream.hurry()


def _set_tcp_timeout(stream: trio.SocketStream, patience_seconds: float) -> None:
    """Set a TCP timeout, so that the kernel closes connections to machines that have vanished.

    The write timeout cannot detect such machines, because small writes keep fitting into the send buffer for many
    minutes.
    """
    with suppress(OSError):  # the client may have disconnected already
        set_send_timeout(stream.setsockopt, patience_seconds)
