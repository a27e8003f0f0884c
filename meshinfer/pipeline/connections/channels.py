"""Opens a runner's channels: accepts those that its agent announced and dials those that its agent asks for.

Every open channel goes to the mailbox; the engine thread assigns it to its role and starts it.
"""

from __future__ import annotations

import logging
import socket
import threading
from collections import deque

from meshinfer.base.errors import MeshinferError, Refused
from meshinfer.pipeline.connections.channel import Channel
from meshinfer.pipeline.connections.mailbox import Broken, Mailbox, Opened
from meshinfer.transport.certificates import fingerprint, make_certificate
from meshinfer.transport.dialling import Unanswered
from meshinfer.transport.secure_socket import SecureSocket
from meshinfer.transport.tls import MAX_EXPECTED, WELCOME, Listener, dial
from meshinfer.wire.runner_control import DialChannel, ExpectChannel, Listening, Rebind

log = logging.getLogger(__name__)

DIAL_SECONDS = 10.0
"""Timeout for dialling all addresses of an offer. The instance cannot become ready until the dial finishes."""


class Channels:
    """A runner's certificate, its listening port, and the channels that it accepts and dials."""

    def __init__(self, bind_host: str, mailbox: Mailbox) -> None:
        self._certificate = make_certificate()
        self._mailbox = mailbox
        self._listener = Listener(bind_host, self._certificate, self._admit, is_movable=True)
        self._lock = threading.Lock()
        """Guards the fields below, and keeps channels of an epoch out of the mailbox once that epoch is over."""
        self._epoch = 0
        """Number of rebinds (epoch changes) so far. It is used to discard dials that began in an earlier epoch."""
        self._tokens: deque[bytes] = deque(maxlen=MAX_EXPECTED)
        """Authentication tokens of the incoming channels expected in this epoch.

        Beyond the limit the oldest tokens are dropped, which have expired by then.
        """

    @property
    def listening(self) -> Listening:
        return Listening(self._listener.port, self._certificate.der)

    def expect(self, message: ExpectChannel) -> None:
        with self._lock:
            self._tokens.append(message.token)
        try:
            self._listener.expect(message)
        except MeshinferError as error:
            # Another node's agent sent invalid data. Only this channel is affected, so log it and continue.
            log.warning("cannot accept the %s channel from seat %d: %s", message.role, message.from_seat, error)

    def take(self, connection: socket.socket) -> None:
        """Accept an incoming connection that the agent received on its own port and passed to this runner."""
        self._listener.take(connection)

    def dial(self, message: DialChannel) -> None:
        """Connect to another seat on a new thread. The open channel, or the failure, is put in the mailbox."""
        threading.Thread(target=self._dial, args=(message, self._epoch), name="dial", daemon=True).start()

    def rebind(self, message: Rebind) -> None:
        """Switch to the instance's next epoch, and abandon all channels that are still being dialled or awaited."""
        self._listener.expect_nobody()
        with self._lock:
            self._epoch += 1
            self._tokens.clear()
            self._mailbox.put(message)

    def _dial(self, message: DialChannel, epoch: int) -> None:
        offer = message.offer
        try:
            secure = dial(offer, self._certificate, DIAL_SECONDS)
        except (MeshinferError, OSError) as error:
            # Report every failed dial, because the seat would otherwise wait a minute for the channel.
            with self._lock:
                if epoch == self._epoch:
                    self._mailbox.put(
                        Broken(message.role, message.to_seat, str(error), unanswered=isinstance(error, Unanswered))
                    )
            return
        channel = Channel(message.role, message.to_seat, fingerprint(offer.certificate_der), secure, dialled=True)
        with self._lock:
            if is_wanted := epoch == self._epoch:
                self._mailbox.put(Opened(channel))
        if not is_wanted:
            secure.close()

    def _admit(self, expected: ExpectChannel, secure: SecureSocket) -> None:
        peer = fingerprint(expected.certificate_der)
        channel = Channel(expected.role, expected.from_seat, peer, secure, dialled=False)
        # Queue the channel before sending WELCOME. The origin may then open sessions at the first stage at once, and
        # this stage needs the channel to send their tokens.
        with self._lock:
            # The peer authenticated just before the epoch changed, so its channel is stale.
            if expected.token not in self._tokens:
                raise Refused(f"a {expected.role} channel of an epoch that is over")
            self._mailbox.put(Opened(channel))
        secure.send_all(WELCOME)
