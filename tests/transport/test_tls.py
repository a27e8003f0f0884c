"""A listener accepts each announced channel once, and refuses all other connections."""

from __future__ import annotations

import contextlib
import os
import queue
import socket
import ssl
import threading
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest
import trio
import trio.testing

from meshinfer.base.errors import PeerLost, ProtocolError, Refused
from meshinfer.base.ids import InstanceId, SessionId
from meshinfer.transport.certificates import (
    Certificate,
    check_certificate,
    client_context,
    make_certificate,
    server_context,
)
from meshinfer.transport.dialling import ANSWER_SECONDS, Unanswered
from meshinfer.transport.origin_channel import PIECE_BYTES, STALL_SECONDS, OriginChannel, open_origin_channel
from meshinfer.transport.secure_socket import SecureSocket
from meshinfer.transport.tls import ASK_AFTER_SECONDS, MAX_HANDSHAKES, WELCOME, Listener, dial
from meshinfer.wire.frames import Frame, FrameKind, encode_frame
from meshinfer.wire.messages import ChannelOffer
from meshinfer.wire.records import ORIGIN_RECORDS, RUNNER_RECORDS, OpenSession, Sampling, Token
from meshinfer.wire.runner_control import ExpectChannel

PATIENCE = 20.0
FAILING_SECONDS = 0.5
"""Timeout for dials that must fail, because a dialler retries until its time is up."""


class Host:
    """A listener on loopback that queues its accepted channels."""

    def __init__(self) -> None:
        self.certificate = make_certificate()
        self.admitted: queue.Queue[tuple[ExpectChannel, SecureSocket]] = queue.Queue()
        self.opened: list[SecureSocket] = []
        self.listener = Listener("127.0.0.1", self.certificate, self._admit)

    def _admit(self, channel: ExpectChannel, secure: SecureSocket) -> None:
        self.opened.append(secure)
        secure.send_all(WELCOME)
        self.admitted.put((channel, secure))

    def expect(self, dialler: Certificate, token: bytes = b"t" * 32, lapses: float = 60.0) -> ChannelOffer:
        self.listener.expect(ExpectChannel("origin", -1, dialler.der, token, lapses))
        return ChannelOffer(("127.0.0.1",), self.listener.port, self.certificate.der, token)

    def still_accepts(self) -> bool:
        me = make_certificate()
        self.dial(self.expect(me, os.urandom(32)), me)
        while self.next_admitted()[0].certificate_der != me.der:
            pass
        return True

    def next_admitted(self) -> tuple[ExpectChannel, SecureSocket]:
        return self.admitted.get(timeout=PATIENCE)

    def dial(self, offer: ChannelOffer, own: Certificate) -> SecureSocket:
        self.opened.append(dial(offer, own, PATIENCE))
        return self.opened[-1]


@pytest.fixture
def host():
    host = Host()
    yield host
    host.listener.close()
    for secure in host.opened:
        secure.close()


def test_both_directions_work_at_once(host: Host):
    me = make_certificate()
    mine = host.dial(host.expect(me), me)
    _, theirs = host.next_admitted()
    there, back = os.urandom(5 << 20), os.urandom(3 << 20)
    received: dict[str, bytes] = {}

    def read(name: str, channel: SecureSocket, size: int) -> None:
        data, filled = bytearray(size), 0
        while filled < size:
            filled += channel.recv_into(memoryview(data)[filled:], PATIENCE)
        received[name] = bytes(data)

    threads = [
        threading.Thread(target=mine.send_all, args=(there,)),
        threading.Thread(target=theirs.send_all, args=(back,)),
        threading.Thread(target=read, args=("there", theirs, len(there))),
        threading.Thread(target=read, args=("back", mine, len(back))),
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(PATIENCE)
    assert received == {"there": there, "back": back}


def test_shut_down_wakes_a_blocked_reader(host: Host):
    me = make_certificate()
    mine = host.dial(host.expect(me), me)
    threading.Thread(target=mine.shut_down).start()
    assert mine.recv_into(memoryview(bytearray(1)), PATIENCE) == 0


@pytest.mark.skipif(not hasattr(socket, "TCP_KEEPIDLE"), reason="macOS has another name for TCP_KEEPIDLE")
@pytest.mark.not_wine("Wine lacks TCP_KEEPIDLE")
def test_keep_alive_is_on_at_both_ends(host: Host, monkeypatch: pytest.MonkeyPatch):
    made: list[socket.socket] = []
    real = ssl.SSLContext.wrap_socket

    def wrap(context: ssl.SSLContext, sock: socket.socket, **given: Any) -> ssl.SSLSocket:
        made.append(tls := real(context, sock, **given))
        return tls

    monkeypatch.setattr(ssl.SSLContext, "wrap_socket", wrap)
    me = make_certificate()
    host.dial(host.expect(me), me)
    host.next_admitted()

    async def be_origin() -> None:
        channel = await open_origin_channel(host.expect(me, os.urandom(32)), me, timeout_seconds=PATIENCE)
        made.append(channel._stream.transport_stream.socket)  # type: ignore[arg-type]
        host.next_admitted()
        assert len(made) == 4
        for sock in made:
            assert sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE) == 1
            assert sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE) == ASK_AFTER_SECONDS
        await channel.aclose()

    trio.run(be_origin)


async def test_an_origin_waits_for_the_disk_outside_its_event_loop(host: Host, monkeypatch: pytest.MonkeyPatch):
    me, real, on_loop = make_certificate(), ssl.SSLContext.load_cert_chain, list[bool]()
    offer = host.expect(me, os.urandom(32))

    def load(context: ssl.SSLContext, path: os.PathLike[str]) -> None:
        on_loop.append(trio.lowlevel.in_trio_task())
        real(context, path)

    monkeypatch.setattr(ssl.SSLContext, "load_cert_chain", load)
    await (await open_origin_channel(offer, me, timeout_seconds=PATIENCE)).aclose()
    assert on_loop
    assert not any(on_loop)


def silent_server() -> socket.socket:
    """A server that accepts TCP connections and never answers, as some firewalls and proxies do."""
    server = socket.socket()
    server.bind(("127.0.0.1", 0))
    server.listen(8)
    return server


NEVER_SECONDS = 3600.0
"""A timeout that is longer than a test may take."""


def open_as_runner(offer: ChannelOffer, own: Certificate) -> None:
    dial(offer, own, NEVER_SECONDS)


def open_as_origin(offer: ChannelOffer, own: Certificate) -> None:
    async def be_origin() -> None:
        await open_origin_channel(offer, own, timeout_seconds=NEVER_SECONDS)

    trio.run(be_origin)


@pytest.mark.ci
@pytest.mark.parametrize("hosts", [("127.0.0.1",), ("127.0.0.1", "127.0.0.2"), ("127.0.0.1", "127.0.0.1")])
@pytest.mark.parametrize("open_channel", [open_as_runner, open_as_origin])
def test_a_silent_server_is_reported_before_the_timeout(
    host: Host, open_channel: Callable[[ChannelOffer, Certificate], None], hosts: tuple[str, ...]
):
    me = make_certificate()
    with silent_server() as server:
        offer = replace(host.expect(me), port=server.getsockname()[1])
        # The second address refuses or is silent too. A refusal there is not an answer of the process that was dialled.
        with pytest.raises(Unanswered):
            open_channel(replace(offer, hosts=hosts), me)
        with pytest.raises(Unanswered):
            dial(replace(offer, loads=True), me, FAILING_SECONDS)


@pytest.mark.ci
async def test_a_timeout_at_a_later_address_reports_the_silent_first_one(host: Host):
    me = make_certificate()
    with silent_server() as server:
        offer = replace(host.expect(me), port=server.getsockname()[1], hosts=("127.0.0.1",) * 3)
        with pytest.raises(Unanswered):
            await open_origin_channel(offer, me, timeout_seconds=ANSWER_SECONDS + 0.5)


def test_a_closed_port_is_not_reported_as_unanswered(host: Host):
    me = make_certificate()
    with silent_server() as server:
        port = server.getsockname()[1]
    with pytest.raises(PeerLost) as caught:
        dial(replace(host.expect(me), port=port), me, FAILING_SECONDS)
    assert not isinstance(caught.value, Unanswered)


def test_a_token_works_once(host: Host):
    me = make_certificate()
    offer = host.expect(me)
    host.dial(offer, me)
    host.expect(make_certificate(), b"a token for another dialler")
    with pytest.raises((PeerLost, Refused)):
        dial(offer, me, FAILING_SECONDS)
    assert host.still_accepts()


def test_an_expired_token_is_refused(host: Host):
    me = make_certificate()
    offer = host.expect(me, lapses=0.0)
    with pytest.raises((PeerLost, Refused)):
        dial(offer, me, FAILING_SECONDS)
    assert host.listener.statistics().expected == 0


def test_a_valid_token_with_an_unknown_certificate_is_refused(host: Host):
    offer = host.expect(make_certificate())
    with pytest.raises((PeerLost, Refused)):
        dial(offer, make_certificate(), FAILING_SECONDS)
    assert host.listener.statistics().admitted == 0
    assert host.still_accepts()


def test_a_token_of_another_expected_dialler_is_refused(host: Host):
    me, other = make_certificate(), make_certificate()
    host.expect(me, b"my own token, thirty-two bytes..")
    theirs = host.expect(other, b"another's token, thirty-two byte")
    with pytest.raises(Refused):
        dial(theirs, me, FAILING_SECONDS)
    host.dial(theirs, other)


def test_nothing_is_sent_to_an_impostor(host: Host):
    me, impostor = make_certificate(), make_certificate()
    real = host.expect(me)
    server = socket.create_server(("127.0.0.1", 0))
    heard: list[bytes] = []

    def pose() -> None:
        while True:
            try:
                connection, _ = server.accept()
            except OSError:
                return
            try:
                with server_context(impostor, [me.der]).wrap_socket(connection, server_side=True) as tls:
                    heard.append(tls.recv(100))
            except OSError:
                heard.append(b"")

    thread = threading.Thread(target=pose)
    thread.start()
    with pytest.raises(PeerLost, match="CERTIFICATE_VERIFY_FAILED"):
        dial(
            ChannelOffer(("127.0.0.1",), server.getsockname()[1], real.certificate_der, real.token), me, FAILING_SECONDS
        )
    with contextlib.suppress(OSError):  # wakes `accept` on Linux; on Windows, `close` does
        server.shutdown(socket.SHUT_RDWR)
    server.close()
    thread.join(PATIENCE)
    assert set(heard) == {b""}


def test_unexpected_clients_do_not_block_the_listener(host: Host):
    with socket.create_connection(("127.0.0.1", host.listener.port)) as unexpected:
        assert unexpected.recv(1) == b""  # no channel is expected, so the connection is closed at once
    host.expect(make_certificate(), b"a channel that is never dialled.")
    silent = [socket.create_connection(("127.0.0.1", host.listener.port)) for _ in range(MAX_HANDSHAKES * 2)]
    for number, stranger in enumerate(silent):
        if number % 2:
            stranger.sendall(b"GET / HTTP/1.1\r\n\r\n" if number % 4 == 1 else os.urandom(3000))
    assert host.still_accepts()
    assert host.listener.statistics().handshakes <= MAX_HANDSHAKES
    for stranger in silent:
        stranger.close()


def test_older_tls_versions_and_clients_without_a_certificate_are_refused(host: Host):
    host.expect(make_certificate())
    for change in ("old", "anonymous"):
        context = client_context(make_certificate(), host.certificate.der)
        if change == "old":
            context.minimum_version = ssl.TLSVersion.TLSv1_2
            context.maximum_version = ssl.TLSVersion.TLSv1_2
        else:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        with pytest.raises(OSError):
            speak(host, context)
    assert host.still_accepts()


def speak(host: Host, context: ssl.SSLContext) -> None:
    with (
        socket.create_connection(("127.0.0.1", host.listener.port), PATIENCE) as plain,
        context.wrap_socket(plain) as tls,
    ):
        tls.sendall(bytes([32]) + b"t" * 32)
        assert tls.recv(1) == b"?"


@pytest.mark.parametrize("der", [b"garbage", b"\x30\x82\x01\x00", b""])
def test_invalid_certificates_are_refused(der: bytes):
    with pytest.raises(ProtocolError):
        check_certificate(der)


async def test_an_origin_receives_records(host: Host):
    me = make_certificate()
    offer = host.expect(me)
    channel = await open_origin_channel(offer, me, timeout_seconds=PATIENCE)
    _, theirs = await trio.to_thread.run_sync(host.next_admitted)
    sent = [Token("5" * 32, index, index * 7, "") for index in range(50)]
    for record in sent:
        theirs.send_all(encode_frame(Frame(FrameKind.RECORD, 3, 0, RUNNER_RECORDS.encode(record)))[0])
    with trio.fail_after(PATIENCE):
        assert [await channel.receive() for _ in sent] == sent
        theirs.shut_down()
        with pytest.raises(PeerLost):
            await channel.receive()
    await channel.aclose()


async def test_a_slow_record_has_no_timeout_while_it_makes_progress(autojump_clock: trio.testing.MockClock):
    here, there = trio.testing.lockstep_stream_pair()
    prompt = OpenSession(
        SessionId("5" * 32), InstanceId("i"), 1, (70_000,) * 4 * PIECE_BYTES, 0, 9, (), Sampling(seed=0)
    )
    whole, came = encode_frame(Frame(FrameKind.RECORD, 0, 0, ORIGIN_RECORDS.encode(prompt)))[0], bytearray()
    channel = OriginChannel(here)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(channel.send, prompt)
        while len(came) < len(whole):
            await trio.sleep(STALL_SECONDS * 0.9)
            came += await there.receive_some(PIECE_BYTES)
    assert (len(whole) > 9 * PIECE_BYTES, bytes(came) == whole) == (True, True)
    with pytest.raises(PeerLost, match="took nothing"):
        await channel.send(prompt)
    with pytest.raises(PeerLost, match="gone"):
        await channel.send(prompt)


async def test_a_refused_origin_gets_an_error(host: Host):
    me = make_certificate()
    offer = host.expect(me)
    await (await open_origin_channel(offer, me, timeout_seconds=PATIENCE)).aclose()
    host.expect(me, b"a token that was not offered....")
    with pytest.raises((Refused, PeerLost)):
        await open_origin_channel(offer, me, timeout_seconds=FAILING_SECONDS)
    with pytest.raises(PeerLost):
        await open_origin_channel(
            ChannelOffer(("127.0.0.1",), 1, me.der, b"t" * 16), me, timeout_seconds=FAILING_SECONDS
        )
