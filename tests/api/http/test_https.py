"""HTTPS from a certificate that the user names."""

from __future__ import annotations

import os
import ssl
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path

import httpx
import pytest
import trio
import trio.testing
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from meshinfer.api.app import listen, make_app, serve
from meshinfer.api.http.tls import ApiCertificate
from meshinfer.base.errors import BadInput
from meshinfer.config import Settings
from tests.api.api_server import ASK
from tests.tools.backend import FakeBackend


def write_certificate(directory: Path, name: str = "node", password: bytes = b"") -> tuple[Path, Path]:
    """A self-signed certificate for localhost, and its key."""
    key, now = ec.generate_private_key(ec.SECP256R1()), datetime.now(UTC)
    subject = x509.Name.from_rfc4514_string("CN=localhost")
    builder = x509.CertificateBuilder(
        subject, subject, key.public_key(), x509.random_serial_number(), now - timedelta(1), now + timedelta(1)
    )
    names = x509.SubjectAlternativeName([x509.DNSName("*.example"), x509.DNSName("localhost")])
    certificate = builder.add_extension(names, critical=False).sign(key, hashes.SHA256())
    encryption = serialization.BestAvailableEncryption(password) if password else serialization.NoEncryption()
    pem, files = serialization.Encoding.PEM, (directory / f"{name}.crt", directory / f"{name}.key")
    files[0].write_bytes(certificate.public_bytes(pem))
    files[1].write_bytes(key.private_bytes(pem, serialization.PrivateFormat.TraditionalOpenSSL, encryption))
    return files


def trusting(certificate: Path) -> ssl.SSLContext:
    return ssl.create_default_context(cafile=certificate)


@asynccontextmanager
async def serving(directory: Path, certificate: Path, key: Path | None) -> AsyncGenerator[int]:
    settings = Settings(home=directory, api_port=0, api_key="secret", tls_cert=certificate, tls_key=key)
    app = make_app(FakeBackend(directory), settings)
    async with trio.open_nursery() as nursery:
        address = await nursery.start(partial(serve, app, listen(settings), certificate=ApiCertificate.of(settings)))
        yield address.port
        nursery.cancel_scope.cancel()


async def status(port: int, context: ssl.SSLContext) -> int:
    async with httpx.AsyncClient(verify=context) as client:
        return (await client.get(f"https://localhost:{port}/healthz")).status_code


async def test_one_port_serves_https_and_local_http(tmp_path: Path) -> None:
    certificate, key = write_certificate(tmp_path)
    async with serving(tmp_path, certificate, key) as port, httpx.AsyncClient(verify=trusting(certificate)) as client:
        for url in (f"https://localhost:{port}", f"http://127.0.0.1:{port}"):
            body, headers = {**ASK, "stream": True}, {"x-api-key": "secret"}
            response = await client.post(f"{url}/v1/chat/completions", json=body, headers=headers)
            assert response.text.endswith("data: [DONE]\n\n")
        signed_in = await client.post(f"https://localhost:{port}/page/sign-in", json={"key": "secret"})
        assert "Secure" in signed_in.headers["set-cookie"]


async def test_the_server_ends_tls_with_close_notify(tmp_path: Path) -> None:
    certificate, key = write_certificate(tmp_path)
    async with (
        serving(tmp_path, certificate, key) as port,
        await trio.open_ssl_over_tcp_stream("localhost", port, ssl_context=trusting(certificate)) as client,
    ):
        await client.send_all(b"GET /health HTTP/1.0\r\n\r\n")
        assert b"".join([data async for data in client]).endswith(b'"ok"}')  # trio raises at a truncated stream.


async def test_other_machines_cannot_use_plain_http(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    addresses = iter([("192.0.2.7", 5), ("192.0.2.1", 52415)])  # of the client, and of the server
    monkeypatch.setattr("meshinfer.api.http.server.parse_socket_addr", lambda *_: next(addresses))
    async with serving(tmp_path, *write_certificate(tmp_path)) as port, httpx.AsyncClient() as client:
        refused = await client.get(f"http://localhost:{port}/v1/models", headers={"x-api-key": "secret"})
        assert (refused.status_code, f"https://localhost:{port}" in refused.text) == (403, True)
        assert (await client.get(f"http://localhost:{port}/")).headers["location"] == f"https://localhost:{port}"


async def test_expiry_is_reported_while_the_agent_runs(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, autojump_clock: trio.testing.MockClock
) -> None:
    certificate, start = ApiCertificate(*write_certificate(tmp_path)), datetime.now(UTC)
    for hours, expected in ((11, []), (30, ["expires on", "has expired"])):
        with trio.move_on_at(hours * 3600):
            await certificate.watch(lambda: start + timedelta(seconds=autojump_clock.current_time()))
        assert all(text in message for text, message in zip(expected, caplog.messages, strict=True))


async def test_a_renewed_certificate_is_used_once_both_files_are_there(tmp_path: Path) -> None:
    old, new = write_certificate(tmp_path), write_certificate(tmp_path, "new")
    trusts_old, trusts_new = trusting(old[0]), trusting(new[0])
    async with serving(tmp_path, *old) as port:
        with pytest.raises(httpx.ConnectError):
            await status(port, trusts_new)
        for source, target, context in zip(new, old, (trusts_old, trusts_new), strict=True):
            os.utime(source.replace(target), (1, 1))
            assert await status(port, context) == 200


async def test_one_file_may_have_key_and_certificate_with_crlf(tmp_path: Path) -> None:
    certificate, key = write_certificate(tmp_path)
    (both := tmp_path / "both.pem").write_bytes((key.read_bytes() + certificate.read_bytes()).replace(b"\n", b"\r\n"))
    assert ApiCertificate(both, None).host == "localhost"
    async with serving(tmp_path, both, None) as port:
        assert await status(port, trusting(certificate)) == 200


@pytest.mark.parametrize(
    ("certificate", "key", "cause"),
    [
        ("missing.crt", "node.key", "cannot be read"),
        ("node.crt", "missing.key", "cannot be read"),
        ("node.key", "node.crt", "holds no certificate"),
        ("node.crt", None, "holds no private key"),
        (None, "node.key", "tls_cert is not"),
        ("node.crt", "other.key", "is not the key of"),
        ("locked.crt", "locked.key", "needs a password"),
    ],
)
def test_unusable_files_are_named(tmp_path: Path, certificate: str | None, key: str | None, cause: str) -> None:
    for name, password in (("node", b""), ("other", b""), ("locked", b"password")):
        write_certificate(tmp_path, name, password)
    files = {name: tmp_path / file for name, file in (("tls_cert", certificate), ("tls_key", key)) if file}
    with pytest.raises(BadInput, match=cause):
        ApiCertificate.of(Settings(**files))
