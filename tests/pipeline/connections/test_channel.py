"""Channels deliver frames or end; the mailbox puts urgent messages first."""

from __future__ import annotations

import queue
import threading
from collections.abc import Iterator
from dataclasses import dataclass

import pytest

from meshinfer.pipeline.connections.channel import OUTBOX_FRAMES, Channel
from meshinfer.pipeline.connections.mailbox import ORIGINS_LANE_RECORDS, Arrived, Broken, Mailbox, Opened
from meshinfer.transport.certificates import make_certificate
from meshinfer.transport.secure_socket import SecureSocket
from meshinfer.transport.tls import WELCOME, Listener, dial
from meshinfer.wire.frames import Frame, FrameKind, Tensor, TensorSpec, encode_frame
from meshinfer.wire.messages import ChannelOffer, ChannelRole
from meshinfer.wire.runner_control import ExpectChannel, OriginGone

PATIENCE = 20.0
STRANGE = Frame(FrameKind.ANSWER, 0, 1, b"")


@dataclass
class Pair:
    mine: SecureSocket
    theirs: SecureSocket


@pytest.fixture
def pair() -> Iterator[Pair]:
    accepted: queue.Queue[SecureSocket] = queue.Queue()
    server, client = make_certificate(), make_certificate()

    def admit(_expected: ExpectChannel, secure: SecureSocket) -> None:
        secure.send_all(WELCOME)
        accepted.put(secure)

    listener = Listener("127.0.0.1", server, admit)
    listener.expect(ExpectChannel("origin", -1, client.der, b"t" * 32, 60.0))
    mine = dial(ChannelOffer(("127.0.0.1",), listener.port, server.der, b"t" * 32), client, PATIENCE)
    pair = Pair(mine, accepted.get(timeout=PATIENCE))
    yield pair
    listener.close()
    for secure in (pair.mine, pair.theirs):
        secure.shut_down()
        secure.close()


class Seen:
    def __init__(self) -> None:
        self.frames: queue.Queue[Frame] = queue.Queue()
        self.ends: queue.Queue[str] = queue.Queue()


def started(role: ChannelRole, secure: SecureSocket, *, dialled: bool, seen: Seen) -> Channel:
    channel = Channel(role, 0, "peer", secure, dialled=dialled)
    channel.start(1 << 24, seen.frames.put, seen.ends.put)
    return channel


def test_large_and_small_frames_arrive_unchanged(pair: Pair):
    sender, receiver = Seen(), Seen()
    out = started("activations", pair.mine, dialled=True, seen=sender)
    started("activations", pair.theirs, dialled=False, seen=receiver)
    spec = TensorSpec("float32", (3, 500, 700))
    large = Tensor(spec, memoryview(bytes(range(256)) * (spec.size_bytes // 256 + 1))[: spec.size_bytes])
    frames = [Frame(FrameKind.STEP, 1, n, b"c" * n, (large,) if n % 2 else ()) for n in range(6)]
    assert all(out.send(frame) for frame in frames)
    assert [receiver.frames.get(timeout=PATIENCE) for _ in frames] == frames
    out.end("enough")
    assert sender.ends.get(timeout=PATIENCE) == "enough"
    assert receiver.ends.get(timeout=PATIENCE)
    assert not out.send(frames[0])


def test_frames_stay_in_order_while_the_peer_reads_slowly(pair: Pair):
    """Some are written by the caller, some in part, and the others by the writer thread."""
    out = started("origin", pair.mine, dialled=True, seen=Seen())
    frames = [Frame(FrameKind.RECORD, 0, n, bytes([n % 251]) * (n * 97 % 60_000)) for n in range(600)]
    receiver = Seen()
    for n, frame in enumerate(frames):
        assert out.send(frame)
        if n == 300:  # by now the socket is full
            started("origin", pair.theirs, dialled=False, seen=receiver)
    assert [receiver.frames.get(timeout=PATIENCE) for _ in frames] == frames


@pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")
@pytest.mark.parametrize("error", [KeyError("a bug"), MemoryError()])
def test_an_unexpected_error_in_a_thread_ends_the_channel(pair: Pair, error: Exception):
    """Otherwise the channel would look healthy, and others would wait for frames that never come."""

    failed: list[threading.Thread] = []

    def deliver(_frame: Frame) -> None:
        failed.append(threading.current_thread())
        raise error

    sender, receiver = Seen(), Seen()
    out = started("activations", pair.mine, dialled=True, seen=sender)
    Channel("activations", 0, "peer", pair.theirs, dialled=False).start(1 << 24, deliver, receiver.ends.put)
    out.send(Frame(FrameKind.STEP, 1, 1, b""))
    assert type(error).__name__ in receiver.ends.get(timeout=PATIENCE)
    assert sender.ends.get(timeout=PATIENCE)
    failed[0].join(PATIENCE)  # otherwise pytest reports the error in the next test


def test_finish_sends_the_outbox_first(pair: Pair):
    sender = Seen()
    channel = started("origin", pair.mine, dialled=True, seen=sender)
    frames = [Frame(FrameKind.RECORD, 0, 0, bytes([n]) * 60_000) for n in range(100)]  # more than the socket holds
    assert all(channel.send(frame) for frame in frames)
    channel.finish("all is sent")
    assert not channel.send(frames[0])
    receiver = Seen()
    started("origin", pair.theirs, dialled=False, seen=receiver)  # the peer starts to read only now
    assert [receiver.frames.get(timeout=PATIENCE) for _ in frames] == frames
    assert sender.ends.get(timeout=PATIENCE) == "all is sent"
    assert receiver.ends.get(timeout=PATIENCE)


def test_a_frame_of_another_role_ends_the_channel(pair: Pair):
    seen = Seen()
    started("activations", pair.theirs, dialled=False, seen=seen)
    pair.mine.send_all(encode_frame(STRANGE)[0])
    assert "kind 2" in seen.ends.get(timeout=PATIENCE)


def test_the_dialling_side_of_an_activations_channel_accepts_no_frames(pair: Pair):
    seen = Seen()
    started("activations", pair.mine, dialled=True, seen=seen)
    pair.theirs.send_all(encode_frame(Frame(FrameKind.STEP, 0, 1, b""))[0])
    assert "kind 1" in seen.ends.get(timeout=PATIENCE)


def test_a_peer_that_does_not_read_loses_its_channel(pair: Pair):
    seen = Seen()
    channel = started("origin", pair.theirs, dialled=False, seen=seen)
    frame = Frame(FrameKind.RECORD, 0, 0, bytes(60_000))
    sent = 0
    while channel.send(frame):
        sent += 1
    assert sent >= OUTBOX_FRAMES["origin"]
    assert "frames behind" in seen.ends.get(timeout=PATIENCE)
    assert seen.ends.empty()


def test_messages_from_seats_come_before_messages_from_origins(pair: Pair):
    mailbox = Mailbox()
    origin = Channel("origin", -1, "o", pair.mine, dialled=False)
    seat = Channel("samples", 2, "s", pair.theirs, dialled=False)
    record, answer = Frame(FrameKind.RECORD, 0, 0, b""), STRANGE
    mailbox.put(Arrived(origin, record))
    mailbox.put(Broken("origin", -1, "gone", origin))
    mailbox.put(OriginGone(b"of o"))
    mailbox.put(Opened(origin))
    mailbox.put(Arrived(seat, answer))
    assert mailbox.take(0) == OriginGone(b"of o")  # it is about the channel before, so it must not end this one
    assert mailbox.take(0) == Opened(origin)
    assert mailbox.take(0, seats_only=True) == Arrived(seat, answer)
    assert mailbox.take(0, seats_only=True) is None
    assert mailbox.take(0) == Arrived(origin, record)
    assert mailbox.take(0) == Broken("origin", -1, "gone", origin)
    assert mailbox.take(0) is None


def test_a_full_lane_blocks_only_its_own_readers(pair: Pair):
    mailbox = Mailbox()
    origin = Channel("origin", -1, "o", pair.mine, dialled=False)
    mail = Arrived(origin, Frame(FrameKind.RECORD, 0, 0, b""))
    for _ in range(ORIGINS_LANE_RECORDS):
        mailbox.put(mail)
    held = threading.Thread(target=mailbox.put, args=(mail,))
    held.start()
    seat = Arrived(Channel("samples", 2, "s", pair.theirs, dialled=False), STRANGE)
    mailbox.put(seat)
    assert mailbox.take(PATIENCE) == seat
    assert held.is_alive()
    for _ in range(ORIGINS_LANE_RECORDS + 1):
        assert mailbox.take(PATIENCE) == mail
    held.join(PATIENCE)
    assert not held.is_alive()


def test_the_engine_thread_takes_over_the_socket_and_gives_it_back(pair: Pair, monkeypatch: pytest.MonkeyPatch):
    """The loan outlasts the test, so a frame that neither thread reads would never arrive."""
    monkeypatch.setattr("meshinfer.pipeline.connections.channel.LENT_SECONDS", 100 * PATIENCE)
    out, mailbox, readers = started("activations", pair.mine, dialled=True, seen=Seen()), Mailbox(), list[str]()
    channel = Channel("activations", 0, "peer", pair.theirs, dialled=False)

    def deliver(frame: Frame) -> None:
        readers.append(threading.current_thread().name)
        mailbox.put(Arrived(channel, frame))

    channel.start(1 << 24, deliver, lambda _: None)
    several_records = Tensor(TensorSpec("float32", (20_000,)), memoryview(bytes(80_000)))
    for number in range(40):
        mailbox.read_directly(channel if 0 < number < 39 else None)
        assert mailbox.take(0.001) is None
        out.send(frame := Frame(FrameKind.STEP, 1, number, b"c", (several_records,)))
        assert mailbox.take(PATIENCE) == Arrived(channel, frame)
    assert (readers[0], readers[38], readers[39]) == ("activations reads", "MainThread", "activations reads")

    mailbox.read_directly(channel)
    threading.Timer(0.05, mailbox.put, [news := OriginGone("origin")]).start()
    assert mailbox.take(100 * PATIENCE) == news
