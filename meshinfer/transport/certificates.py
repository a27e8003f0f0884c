"""Ephemeral self-signed certificates: one per process, identified by their exact bytes.

There is no certificate authority, and the names in them have no meaning. A process makes its certificate
when it starts, and its agent sends it to the peer's agent over an authenticated connection. The peer then
pins it: a TLS handshake succeeds only with these bytes and their private key.
"""

from __future__ import annotations

import datetime as dt
import hashlib
import ssl
from collections.abc import Iterable
from dataclasses import dataclass, field

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import NameOID

from meshinfer.base.errors import ProtocolError
from meshinfer.system.files import temporary_directory
from meshinfer.system.privacy import touch_private

# Certificates never expire: pinning identifies the peer, and a laptop with a wrong clock must still be accepted.
_NOT_BEFORE = dt.datetime(2000, 1, 1, tzinfo=dt.UTC)
_NOT_AFTER = dt.datetime(2999, 1, 1, tzinfo=dt.UTC)


@dataclass(frozen=True, slots=True)
class Certificate:
    """A process's own certificate, and its key."""

    der: bytes
    """The certificate in DER encoding, which peers pin."""
    pem: bytes = field(repr=False)
    """The certificate and its private key, in PEM encoding."""


def fingerprint(der: bytes) -> str:
    """SHA-256 of a certificate, as 64 hex digits."""
    return hashlib.sha256(der).hexdigest()


def server_name(der: bytes) -> str:
    """The TLS server name (SNI) that selects the process with this certificate (`transport.shared_port`)."""
    return f"{fingerprint(der)[:32]}.meshinfer"


def make_certificate() -> Certificate:
    """A new self-signed certificate with a P-256 key, which takes 0.1 ms to make (an RSA key takes 100 ms)."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "meshinfer")])
    certificate = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(_NOT_BEFORE)
        .not_valid_after(_NOT_AFTER)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .sign(key, hashes.SHA256())
    )
    key_pem = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    return Certificate(certificate.public_bytes(Encoding.DER), certificate.public_bytes(Encoding.PEM) + key_pem)


def check_certificate(der: bytes) -> None:
    """Raises ProtocolError if `der`, which came from another node, is not a certificate with an elliptic-curve key."""
    try:
        certificate = x509.load_der_x509_certificate(der)
        is_ours = isinstance(certificate.public_key(), ec.EllipticCurvePublicKey)
    except ValueError as error:
        raise ProtocolError(f"an invalid certificate of {len(der)} bytes", expected="an X.509 certificate") from error
    if not is_ours:
        raise ProtocolError("a certificate with another kind of key", expected="an elliptic-curve key")


def server_context(own: Certificate, pinned: Iterable[bytes]) -> ssl.SSLContext:
    """TLS 1.3 context for the accepting side. The handshake succeeds only for the holder of a pinned certificate's key.

    If several certificates are pinned, the caller must still check which of them the peer used.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.num_tickets = 0  # send no TLS session tickets, because sessions are never resumed
    return _pinning(context, own, pinned)


def client_context(own: Certificate, pinned: bytes) -> ssl.SSLContext:
    """TLS 1.3 context for the dialling side. The handshake succeeds only with the holder of `pinned`'s key."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False  # the pinned certificate identifies the peer; its name has no meaning
    return _pinning(context, own, (pinned,))


def _pinning(context: ssl.SSLContext, own: Certificate, pinned: Iterable[bytes]) -> ssl.SSLContext:
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.verify_mode = ssl.CERT_REQUIRED
    # The pinned certificate is its own trust anchor.
    context.verify_flags |= ssl.VerifyFlags.VERIFY_X509_PARTIAL_CHAIN
    for der in pinned:
        check_certificate(der)
        _load_anchor(context, der)
    # The standard library loads keys only from files, so write the key briefly to a private temporary directory.
    with temporary_directory() as directory:
        path = directory / "certificate.pem"
        touch_private(path)
        path.write_bytes(own.pem)
        context.load_cert_chain(path)
    return context


def _load_anchor(context: ssl.SSLContext, der: bytes) -> None:
    try:
        context.load_verify_locations(cadata=der)
    except ssl.SSLError as error:
        raise ProtocolError(f"a certificate that cannot be pinned: {error.reason}") from error
