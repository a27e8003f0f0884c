"""HTTPS for the API, with a certificate that the user supplies.

The API's port accepts both HTTP and HTTPS, and distinguishes them by a connection's first byte. Local programs may
still use plain HTTP, because the certificate is not valid for 127.0.0.1. The files are read again when they change:
Tailscale's and Let's Encrypt's certificates are renewed every few weeks.
"""

from __future__ import annotations

import logging
import ssl
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import NoReturn

import trio
from cryptography import x509
from starlette.datastructures import URL
from starlette.responses import RedirectResponse
from starlette.types import ASGIApp, Receive, Scope, Send

from meshinfer.api.http.routing import error_response
from meshinfer.api.security.auth import is_loopback
from meshinfer.base.errors import BadInput, Forbidden
from meshinfer.config import Settings

log = logging.getLogger("meshinfer.http")

WATCH_SECONDS = 3600.0
"""Interval of the check for expiry. Raising it delays the warning after a laptop wakes up."""
EXPIRY_NOTICE = timedelta(days=14)
"""How long before a certificate's expiry the warnings begin.

The period is capped at a quarter of the certificate's lifetime, because ACME clients renew when a third is left.
"""


class ApiCertificate:
    """A certificate chain and its private key, in PEM. One file may have both."""

    def __init__(self, certificate: Path, key: Path | None) -> None:
        """Load the certificate and its key. Raises BadInput if the files cannot be used."""
        self._certificate, self._key = certificate, key or certificate
        self._stamps = self._read_stamps()
        self._context, self._leaf = self._load()
        self.host = _host_of(self._leaf)
        """The certificate's first non-wildcard host name or address, preferring non-loopback ones.

        Empty if it has none.
        """

    @classmethod
    def of(cls, settings: Settings) -> ApiCertificate | None:
        """Load the configured certificate, or return None for plain HTTP. Raises BadInput if it is unusable."""
        if settings.tls_key and not settings.tls_cert:
            raise BadInput("tls_key is set, but tls_cert is not", do="set both, or neither")
        return cls(settings.tls_cert, settings.tls_key) if settings.tls_cert else None

    def context(self) -> ssl.SSLContext:
        """Return the TLS context for a new connection, reloading the files if they have changed.

        The previous certificate stays in use while the files are invalid, for example in the middle of a renewal.
        """
        if (stamps := self._read_stamps()) != self._stamps:
            self._stamps = stamps
            try:
                self._context, self._leaf = self._load()
            except BadInput as error:
                log.warning("the API keeps its previous certificate: %s", error.what)
        return self._context

    async def watch(self, now: Callable[[], datetime] = lambda: datetime.now(UTC)) -> NoReturn:
        """Warn once a day while the certificate is about to expire, or has expired."""
        reported = None
        while True:
            self.context()  # the files may have been renewed since the last connection
            end = self._leaf.not_valid_after_utc
            left = end - now()
            if left < min(EXPIRY_NOTICE, (end - self._leaf.not_valid_before_utc) / 4) and left.days != reported:
                reported = left.days
                state = "has expired" if left.days < 0 else f"expires on {end:%Y-%m-%d}"
                log.warning("%s %s, so clients will reject it; renew it", self._certificate, state)
            await trio.sleep(WATCH_SECONDS)

    def _read_stamps(self) -> list[tuple[int, int]]:
        with suppress(OSError):
            return [(each.st_mtime_ns, each.st_size) for each in (self._certificate.stat(), self._key.stat())]
        return []

    def _load(self) -> tuple[ssl.SSLContext, x509.Certificate]:
        try:
            leaf = x509.load_pem_x509_certificates(_read(self._certificate))[0]
        except ValueError:
            raise BadInput(
                f"{self._certificate} holds no certificate",
                expected="PEM, with a line BEGIN CERTIFICATE",
                do="check tls_cert",
            ) from None
        if b"PRIVATE KEY" not in _read(self._key):
            raise BadInput(f"{self._key} holds no private key in PEM", do="name the key's file with tls_key")

        def refuse_password() -> NoReturn:  # without this callback, OpenSSL would prompt on the terminal
            raise BadInput(f"{self._key} needs a password", do="decrypt it with `openssl pkey`")

        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.set_alpn_protocols(["http/1.1"])
        try:
            context.load_cert_chain(self._certificate, self._key, refuse_password)
        except OSError as error:
            raise BadInput(
                f"{self._key} is not the key of {self._certificate} ({getattr(error, 'reason', None) or error})",
                do="check tls_cert and tls_key",
            ) from error
        return context, leaf


def _read(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except OSError as error:
        raise BadInput(f"{path} cannot be read: {error.strerror}", do="check its path and its owner") from error


def _host_of(certificate: x509.Certificate) -> str:
    try:
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return ""
    hosts = (*names.get_values_for_type(x509.DNSName), *map(str, names.get_values_for_type(x509.IPAddress)))
    return min((each for each in hosts if "*" not in each), key=is_loopback, default="")


def https_only(app: ASGIApp) -> ASGIApp:
    """Refuse plain HTTP from other machines. A browser is redirected."""

    async def checked(scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http" or scope["scheme"] == "https" or _is_local(scope):
            return await app(scope, receive, send)
        secure = URL(scope=scope).replace(scheme="https", path="", query="")
        error = Forbidden("this API needs HTTPS", do=f"use {str(secure)[:256]}")
        is_page = (scope["method"], scope["path"]) == ("GET", "/")
        return await (RedirectResponse(secure) if is_page else error_response(scope["path"], error))(
            scope, receive, send
        )

    return checked


def _is_local(scope: Scope) -> bool:
    """Whether the client is on this machine: its address is loopback, or equals the server's address."""
    client, server = scope["client"][0], scope["server"][0]
    return client == server or is_loopback(client)
