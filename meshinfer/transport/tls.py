"""Direct connections between runners: TLS 1.3 sockets with pinned certificates.

The standard library's TLS does all the cryptography. Both sides use ephemeral certificates and pin the
other side's (`transport.certificates`). The dialler opens a channel like this:

    TCP → TLS handshake, both certificates → token length (1 byte), one-time token → welcome (1 byte) → frames

The token identifies the expected channel, works once and expires. The acceptor sends the welcome when it
is ready to process frames. A channel between two machines can later move to another path (`transport.moving`).

**Unknown clients.** A new connection is closed unread if no channel is expected and no open channel could move to it.
Otherwise it may take one of 32 handshake slots for at most 5 s. When all slots are taken, the oldest handshake is
dropped. An expected peer needs about 10 ms, so only thousands of connections a second could push it out.

This module is synchronous, for runners. `transport.origin_channel` is the agent's side, on trio.
"""

from __future__ import annotations

import contextlib
import hmac
import logging
import socket
import ssl
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from weakref import WeakKeyDictionary

from meshinfer.base import threads
from meshinfer.base.errors import MeshinferError, PeerLost, Refused
from meshinfer.system.network.sockets import (
    READABLE,
    WRITABLE,
    Poller,
    listen,
    set_keep_alive,
)
from meshinfer.transport.certificates import Certificate, check_certificate, client_context, server_context, server_name
from meshinfer.transport.dialling import (
    ANSWER_SECONDS,
    CONNECT_SECONDS,
    LOADING_ANSWER_SECONDS,
    OWN_PORT_SECONDS,
    RELAYED_ANSWER_SECONDS,
    Unanswered,
    await_other_path,
    connect_by_agent,
    hosts_to_dial,
    is_unanswered,
    most_telling,
    of_a_dial,
    place,
    retry_pauses,
    tries_own_port,
)
from meshinfer.transport.moving import MOVE_SECONDS, move_token
from meshinfer.transport.secure_socket import (
    MovableSocket,
    SecureSocket,
    leaves_machine,
    receive_exactly,
    wait_for_socket,
)
from meshinfer.wire.messages import ChannelOffer
from meshinfer.wire.runner_control import ExpectChannel

log = logging.getLogger(__name__)

HANDSHAKE_SECONDS = 5.0
"""Time limit from accepting a connection to receiving its token: 10 ms on a LAN; 5 s tolerates packet loss on Wi-Fi."""
MAX_HANDSHAKES = 32
"""Maximum concurrent connections that have not sent their token yet. Each costs a thread and about 50 KB."""
MAX_EXPECTED = 256
"""Maximum channels that are offered but not yet dialled: enough for every origin of a large mesh at once."""
ASK_AFTER_SECONDS, ASK_EVERY_SECONDS, ASKED_TIMES = 3, 1, 4
"""TCP keep-alive settings: idle time, probe interval and probe count.

A silent connection is closed after 7 s in all. The system's default of two hours is longer than any response takes.

- After a suspend, the other side has most likely closed the connection (`seats.held_runner`) while this side
  could not receive the close.
  Keep-alive detects this within 3 s of resuming.
- The mesh declares a silent node dead before the 7 s are over. If the mesh still reaches the node over another of its
  networks, the channel moves there.
- Raising these values makes responses stall longer when a laptop loses one of two networks. Lowering them breaks
  connections while Wi-Fi roams, which takes 2 to 5 s.
"""
WELCOME = b"\x01"


# --- dialling -----------------------------------------------------------------------------------


def dial(offer: ChannelOffer, own: Certificate, timeout_seconds: float) -> SecureSocket:
    """Open the offered channel. The other side has sent its welcome when this returns.

    Retries until `timeout_seconds` have passed, because a runner that is still importing its libraries may learn of the
    channel later than the dialler. Gives up early if the first address does not answer at all.

    Raises:
        Unanswered: see `transport.dialling.is_unanswered`.
        PeerLost: none of the offer's addresses led to the holder of its certificate in time.
        Refused: the token was not accepted (used, expired, or issued to another process).
        ProtocolError: the offer's certificate is invalid.
    """
    began = time.monotonic()
    deadline = began + timeout_seconds
    context = client_context(own, offer.certificate_der)
    for pause in retry_pauses():
        failures: list[MeshinferError] = []
        for host in hosts_to_dial(offer):
            try:
                return _open_at(host, context, offer, max(0.1, deadline - time.monotonic()))
            except (PeerLost, Refused) as error:
                failures.append(error)
        now = time.monotonic()
        if now + pause >= deadline or (is_unanswered(failures) and now >= began + ANSWER_SECONDS):
            raise most_telling(failures)
        threads.pause(pause)
    raise AssertionError("retry_pauses never ends")


def _open_at(host: str, context: ssl.SSLContext, offer: ChannelOffer, timeout_seconds: float) -> SecureSocket:
    try:
        plain, handshake_seconds = _connect(host, offer, timeout_seconds)
    except OSError as error:
        raise of_a_dial(error)(f"{place(host, offer)}: {error}") from error
    try:
        return open_over(plain, context, offer, timeout_seconds, handshake_seconds)
    except OSError as error:
        # In TLS 1.3 a server rejects our certificate only after the client has finished the handshake.
        raise PeerLost(f"{place(host, offer)}: {error}") from error


def _connect(host: str, offer: ChannelOffer, timeout_seconds: float) -> tuple[socket.socket, float]:
    """Connect to the remote process's own port or, if a firewall blocks that port, through its agent's port.

    Returns the socket and the timeout to use for its TLS handshake.
    """
    timed_out, handshake_seconds = False, LOADING_ANSWER_SECONDS if offer.loads else ANSWER_SECONDS
    if tries_own_port(offer):
        try:
            return socket.create_connection(
                (host, offer.port), min(timeout_seconds, OWN_PORT_SECONDS)
            ), handshake_seconds
        except OSError as error:
            timed_out = isinstance(error, TimeoutError)
    if offer.ticket and (routed := connect_by_agent(offer.ticket, host, timed_out=timed_out)):
        return routed, RELAYED_ANSWER_SECONDS
    address = host, offer.shared_port or offer.port
    return socket.create_connection(address, min(timeout_seconds, CONNECT_SECONDS)), handshake_seconds


def open_over(
    plain: socket.socket, context: ssl.SSLContext, offer: ChannelOffer, timeout_seconds: float, handshake_seconds: float
) -> SecureSocket:
    """Open the offered channel over a connected socket. Raises as `dial`, or OSError."""
    tls = _wrap(plain, context, server_name(offer.certificate_der))
    secure = _greet(tls, offer, timeout_seconds, handshake_seconds)
    if isinstance(secure, MovableSocket):
        threading.Thread(target=_follow_path, args=(secure, context, offer), name="follow path", daemon=True).start()
    return secure


def _follow_path(secure: MovableSocket, context: ssl.SSLContext, offer: ChannelOffer) -> None:
    """Migrate the channel each time the local agent supplies a connection over a new path, until the channel closes."""
    assert offer.ticket is not None
    move = replace(offer, token=move_token(offer.token), is_movable=False)
    failures = 0
    with contextlib.suppress(OSError):  # the channel has broken
        while plain := await_other_path(offer.ticket, secure.hosts[1], lambda: secure.is_connected):
            try:
                with contextlib.ExitStack() as on_error:
                    tls = on_error.enter_context(_wrap(plain, context, server_name(offer.certificate_der)))
                    _greet(tls, move, ANSWER_SECONDS, ANSWER_SECONDS)
                    secure.move_to(tls, dialled=True)
                    on_error.pop_all()
                failures = 0
            except (MeshinferError, OSError) as error:
                log.debug("a channel stays on its path: %s", error)
                failures += 1
                threads.pause(min(0.2 * failures**2, 10.0))


def _greet(tls: ssl.SSLSocket, offer: ChannelOffer, timeout_seconds: float, handshake_seconds: float) -> SecureSocket:
    welcomed = False
    try:
        _shake_hands(tls, min(timeout_seconds, handshake_seconds))
        peer_der = tls.getpeercert(binary_form=True)
        secure = SecureSocket(tls)
        is_movable = offer.is_movable and offer.ticket and leaves_machine(tls)
        secure.send_all(bytes([len(offer.token)]) + offer.token, timeout_seconds)
        if is_movable:
            secure = MovableSocket(tls)  # Wrap only now: both ends count migratable bytes from after the token.
        welcome = bytearray(len(WELCOME))
        secure.recv_into(memoryview(welcome), timeout_seconds)
        welcomed = bytes(welcome) == WELCOME and peer_der == offer.certificate_der
    finally:
        if not welcomed:
            tls.close()
    if not welcomed:
        raise Refused("the channel was refused", expected="a token that has not been used and has not expired")
    return secure


def _wrap(plain: socket.socket, context: ssl.SSLContext, dials: str | None = None) -> ssl.SSLSocket:
    """Wrap `plain` in TLS, non-blocking, before the handshake. Closes it and raises OSError if it is already broken.

    `dials` is the TLS server name to request on the client side, or None on the server side.
    """
    try:
        plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        keep_alive(plain.setsockopt)
        plain.setblocking(False)
        return context.wrap_socket(
            plain, server_side=dials is None, do_handshake_on_connect=False, server_hostname=dials
        )
    except OSError:
        plain.close()
        raise


def keep_alive(set_option: Callable[[int, int, int], None]) -> None:
    """Enable TCP keep-alive on the socket whose `setsockopt` is `set_option`."""
    set_keep_alive(set_option, ASK_AFTER_SECONDS, ASK_EVERY_SECONDS, ASKED_TIMES)


def _shake_hands(tls: ssl.SSLSocket, timeout_seconds: float) -> None:
    """Perform the TLS handshake. Raises Unanswered on timeout, and OSError if the handshake fails."""
    deadline = time.monotonic() + timeout_seconds
    ready = Poller()
    while True:
        try:
            return tls.do_handshake()
        except ssl.SSLWantReadError:
            ready.register(tls.fileno(), READABLE)
        except ssl.SSLWantWriteError:
            ready.register(tls.fileno(), WRITABLE)
        if not wait_for_socket(ready, deadline):
            raise Unanswered(f"the handshake took more than {timeout_seconds:.1f} s")


# --- accepting ----------------------------------------------------------------------------------

Admit = Callable[[ExpectChannel, SecureSocket], None]
"""A callback that takes over an authenticated channel. It must send `WELCOME` when it is ready to process frames."""


@dataclass(frozen=True, slots=True)
class ListenerStatistics:
    expected: int
    handshakes: int
    admitted: int
    refused: int


class Listener:
    """Accepts the channels announced with `expect`, on any free port of `host`.

    With `is_movable`, it also accepts connections that move an open channel to another path.
    """

    def __init__(self, host: str, own: Certificate, admit: Admit, *, is_movable: bool = False) -> None:
        self.is_movable = is_movable
        self._server = _listen(host)
        self.port: int = self._server.getsockname()[1]
        self._own = own
        self._admit = admit
        self._lock = threading.Lock()
        """Guards the channel lists, the TLS context, the handshakes and the counters."""
        self._expected: list[tuple[ExpectChannel, float]] = []
        """Channels that were not dialled yet, each with its deadline. Every access first drops the expired ones."""
        self._context: ssl.SSLContext | None = None
        """Cached TLS context that pins the certificates of `_expected` and `_movable`. None when it must be rebuilt."""
        self._movable: WeakKeyDictionary[MovableSocket, ExpectChannel] = WeakKeyDictionary()
        self._handshakes: dict[ssl.SSLSocket, None] = {}
        """Connections that have not sent their token yet, oldest first."""
        self._admitted = self._refused = 0
        threading.Thread(target=self._accept_all, name="listener", daemon=True).start()

    def expect(self, channel: ExpectChannel) -> None:
        """Accept `channel` once: from the holder of its certificate's key, with its token, before it expires.

        Raises:
            ProtocolError: the certificate is invalid.
            Refused: too many channels are expected already.
        """
        check_certificate(channel.certificate_der)
        with self._lock:
            self._drop_expired()
            if len(self._expected) >= MAX_EXPECTED:
                raise Refused(f"{MAX_EXPECTED} channels are expected already", do="try again in a while")
            self._expected.append((channel, time.monotonic() + channel.lapses_in_seconds))
            self._context = None

    def expect_nobody(self) -> None:
        """Forget all expected channels."""
        with self._lock:
            self._expected, self._context = [], None

    def statistics(self) -> ListenerStatistics:
        with self._lock:
            return ListenerStatistics(len(self._expected), len(self._handshakes), self._admitted, self._refused)

    def close(self) -> None:
        with contextlib.suppress(OSError):
            self._server.shutdown(socket.SHUT_RDWR)
        self._server.close()

    def _accept_all(self) -> None:
        while True:
            try:
                connection, _ = self._server.accept()
            except OSError:
                if self._server.fileno() < 0:
                    return
                threads.pause(0.05)  # most likely out of file descriptors; wait until some are released
                continue
            self.take(connection)

    def take(self, connection: socket.socket) -> None:
        """Start the TLS handshake on a new connection, which may come from this listener's port or from the agent's."""
        if (context := self._current_context()) is None:
            connection.close()
            return
        try:
            tls = _wrap(connection, context)
        except OSError:  # the client has already disconnected
            return
        with self._lock:
            self._handshakes[tls] = None
            if len(self._handshakes) > MAX_HANDSHAKES:
                self._end_oldest()
        threading.Thread(target=self._receive, args=(tls,), name="handshake", daemon=True).start()

    def _receive(self, tls: ssl.SSLSocket) -> None:
        """Handle one connection until its token is accepted or refused."""
        deadline = time.monotonic() + HANDSHAKE_SECONDS
        try:
            _shake_hands(tls, HANDSHAKE_SECONDS)
            secure = SecureSocket(tls)
            token = _receive_token(secure, deadline)
            certificate_der = tls.getpeercert(binary_form=True) or b""
            if moved := self._moved_by(certificate_der, token):
                secure.send_all(WELCOME, MOVE_SECONDS)
                moved.move_to(tls, dialled=False)
                return
            channel = self._redeem(certificate_der, token)
            if self.is_movable and leaves_machine(tls):
                secure = MovableSocket(tls)
                with self._lock:
                    self._movable[secure], self._context = channel, None
            self._admit(channel, secure)
        except PeerLost, Refused, OSError:
            tls.close()
            with self._lock:
                self._refused += 1
        finally:
            with self._lock:
                self._handshakes.pop(tls, None)

    def _current_context(self) -> ssl.SSLContext | None:
        """The TLS context that pins the expected peers' certificates, or None to refuse the connection if there are none."""
        with self._lock:
            self._drop_expired()
            channels = [channel for channel, _ in self._expected]
            channels += (channel for secure, channel in self._movable.items() if secure.is_open)
            if not channels:
                self._refused += 1
                return None
            if self._context is None:
                self._context = server_context(self._own, {channel.certificate_der for channel in channels})
            return self._context

    def _moved_by(self, certificate_der: bytes, token: bytes) -> MovableSocket | None:
        """The open channel that this certificate and token authorise to migrate to a new connection, or None."""
        with self._lock:
            for secure, channel in self._movable.items():
                same_holder = hmac.compare_digest(channel.certificate_der, certificate_der)
                if hmac.compare_digest(move_token(channel.token), token) and same_holder and secure.is_open:
                    return secure
        return None

    def _redeem(self, certificate_der: bytes, token: bytes) -> ExpectChannel:
        """Remove and return the expected channel that has this token and certificate."""
        with self._lock:
            self._drop_expired()
            for index, (channel, _) in enumerate(self._expected):
                same_holder = hmac.compare_digest(channel.certificate_der, certificate_der)
                if hmac.compare_digest(channel.token, token) and same_holder:
                    del self._expected[index]
                    self._context = None
                    self._admitted += 1
                    return channel
        raise Refused("unknown token")

    def _drop_expired(self) -> None:
        now = time.monotonic()
        remaining = [(channel, deadline) for channel, deadline in self._expected if deadline > now]
        if len(remaining) < len(self._expected):
            self._expected, self._context = remaining, None

    def _end_oldest(self) -> None:
        oldest = next(iter(self._handshakes))
        del self._handshakes[oldest]
        with contextlib.suppress(OSError):
            socket.socket.shutdown(oldest, socket.SHUT_RDWR)


def _listen(host: str) -> socket.socket:
    """A listening socket on any free port of `host`; for 0.0.0.0 on every interface, over IPv4 and IPv6."""
    if host == "0.0.0.0":  # noqa: S104 - a comparison, not a bind
        with contextlib.suppress(OSError):  # IPv6 is switched off
            return listen("::", 0, 128)
    return listen(host, 0, 128)


def _receive_token(secure: SecureSocket, deadline: float) -> bytes:
    def receive(buffer: memoryview) -> int:
        return secure.recv_into(buffer, max(0.0, deadline - time.monotonic()))

    return receive_exactly(receive, receive_exactly(receive, 1)[0])
