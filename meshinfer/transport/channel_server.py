"""Serves direct TLS connections between agents, each in its own thread, for link probes and file transfers."""

from __future__ import annotations

import secrets
import socket
import threading
from abc import ABC, abstractmethod

from meshinfer.base.errors import MeshinferError, Refused
from meshinfer.transport.certificates import Certificate
from meshinfer.transport.secure_socket import SecureSocket
from meshinfer.transport.tls import Listener
from meshinfer.wire.messages import ChannelOffer
from meshinfer.wire.runner_control import ExpectChannel


class ChannelServer[Grant](ABC):
    """A TLS server for up to `max_channels` connections. It keeps the latest `max_offers` unused one-time tokens.

    A `Grant` is what the holder of a token may do, such as a probe's byte budget or which files to read.
    """

    def __init__(self, bind_host: str, certificate: Certificate, max_channels: int, max_offers: int) -> None:
        self._bind_host, self._certificate = bind_host, certificate
        self._max_channels, self._max_offers = max_channels, max_offers
        self._lock = threading.Lock()
        """Guards `_listener`, `_grants` and `_serving`."""
        self._listener: Listener | None = None
        self._grants: dict[bytes, Grant] = {}
        """Maps each unused one-time token to what its holder may do, oldest first."""
        self._serving: set[SecureSocket] = set()

    @property
    def certificate_der(self) -> bytes:
        """The certificate that this node uses when it dials."""
        return self._certificate.der

    @property
    def is_serving(self) -> bool:
        """Whether another node has a channel open now."""
        return bool(self._serving)

    def take(self, connection: socket.socket) -> None:
        """Handle a connection that arrived at the agent's port."""
        if self._listener is None:
            connection.close()
        else:
            self._listener.take(connection)

    def close(self) -> None:
        """Stop listening, and end all channels that are being served."""
        with self._lock:
            if self._listener is not None:
                self._listener.close()
            for secure in self._serving:
                secure.shut_down()

    @abstractmethod
    def _serve(self, secure: SecureSocket, grant: Grant) -> None:
        """Send the `WELCOME` byte that completes the handshake, then serve the connection until it ends."""

    def _offer(
        self, certificate_der: bytes, hosts: tuple[str, ...], grant: Grant, lapse_seconds: float
    ) -> ChannelOffer:
        assert self._listener is not None
        token = secrets.token_bytes(32)
        # The role "activations" is a placeholder. Only runners distinguish roles, and this listener has one kind of
        # channel.
        self._listener.expect(ExpectChannel("activations", 0, certificate_der, token, lapse_seconds))
        with self._lock:
            self._grants[token] = grant
            if len(self._grants) > self._max_offers:
                del self._grants[next(iter(self._grants))]
        return ChannelOffer(
            hosts, self._listener.port, self._certificate.der, token, is_movable=self._listener.is_movable
        )

    def _admit(self, expected: ExpectChannel, secure: SecureSocket) -> None:
        with self._lock:
            grant = self._grants.pop(expected.token, None)
            if grant is None or len(self._serving) >= self._max_channels:
                raise Refused("too many channels at once")
            self._serving.add(secure)
        # Serve in a new thread, because the listener counts this thread as a pending handshake until it returns.
        threading.Thread(target=self._run, args=(secure, grant), name=type(self).__name__, daemon=True).start()

    def _run(self, secure: SecureSocket, grant: Grant) -> None:
        try:
            self._serve(secure, grant)
        except MeshinferError, OSError:  # not logged: the remote node sees the connection close, and reports it
            pass
        finally:
            with self._lock:
                self._serving.discard(secure)
            secure.close()
