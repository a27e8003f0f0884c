"""Link probes over real sockets: their results, their cost, and their robustness against strangers."""

from __future__ import annotations

import contextlib
import os
import queue
import random
import socket
import ssl
import subprocess
import sys
import threading
from pathlib import Path

import psutil
import pytest
import trio

from meshinfer.base.errors import MeshinferError, PeerLost, ProtocolError, Refused
from meshinfer.base.ids import NodeId
from meshinfer.base.units import MIB
from meshinfer.extras.simulator.cards import node_card
from meshinfer.mesh.mesh import Mesh, MeshSettings
from meshinfer.mesh.own_card import OwnCard
from meshinfer.pipeline.connections.channel import Channel
from meshinfer.transport import probe_channel
from meshinfer.transport.arrivals import Arrival
from meshinfer.transport.certificates import client_context, make_certificate
from meshinfer.transport.probe_channel import BULK_BYTES, LATENCY_BYTES, MAX_BURST_BYTES, ProbeListener
from meshinfer.transport.secure_socket import SecureSocket
from meshinfer.transport.tls import WELCOME, Listener, dial
from meshinfer.wire.frames import Frame, FrameKind, Tensor, TensorSpec
from meshinfer.wire.messages import ChannelOffer
from meshinfer.wire.runner_control import ExpectChannel
from tests.transport.real_transports import Nodes, connect, until

HOST = "127.0.0.1"
PEER = NodeId("peer")


async def test_a_probe_measures_the_link_and_counts_its_bytes():
    one, other = ProbeListener(HOST), ProbeListener(HOST)
    with other.listening():
        small = await one.measure(PEER, other.offer(one.certificate_der, (HOST,), 0), 0)
        assert small.rtt_seconds > 0
        assert 0 < small.message_seconds <= small.rtt_seconds / 2
        assert small.out_bytes_per_second == small.in_bytes_per_second == 0
        assert small.spent_bytes <= LATENCY_BYTES
        large = await one.measure(PEER, other.offer(one.certificate_der, (HOST,), BULK_BYTES), BULK_BYTES)
        assert large.out_bytes_per_second > 0
        assert large.in_bytes_per_second > 0
        assert large.spent_bytes <= BULK_BYTES + LATENCY_BYTES
        await until(lambda: not other.is_serving)
    assert other.take_served_bytes() == small.spent_bytes + large.spent_bytes
    assert other.take_served_bytes() == 0


async def growth_by_bursts() -> int:
    """Resident bytes that two probes leave behind."""
    one, other = ProbeListener(HOST), ProbeListener(HOST)
    with other.listening():
        await one.measure(PEER, other.offer(one.certificate_der, (HOST,), 0), 0)
        before = psutil.Process().memory_info().rss
        for _ in range(2):
            await one.measure(PEER, other.offer(one.certificate_der, (HOST,), BULK_BYTES), BULK_BYTES)
            await until(lambda: not other.is_serving)
    return psutil.Process().memory_info().rss - before


@pytest.mark.ci
def test_bursts_leak_no_memory():
    # A fresh process: in this one, the threads and heaps of earlier tests add megabytes.
    program = f"import trio, {__name__} as probes; print(trio.run(probes.growth_by_bursts))"
    growth = int(subprocess.check_output([sys.executable, "-c", program], cwd=Path(__file__).parents[3]))
    assert growth < MAX_BURST_BYTES // 2


async def test_bursts_stay_within_the_allowance():
    one, other = ProbeListener(HOST), ProbeListener(HOST)
    with other.listening():
        found = await one.measure(PEER, other.offer(one.certificate_der, (HOST,), MIB), MIB)
        assert found.out_bytes_per_second > 0
        assert found.spent_bytes <= MIB + LATENCY_BYTES
        # A dialler that exceeds its allowance is disconnected.
        with pytest.raises(PeerLost):
            await one.measure(PEER, other.offer(one.certificate_der, (HOST,), MIB), BULK_BYTES)


@pytest.mark.ci
async def test_an_offer_works_once_and_only_for_its_recipient():
    one, other, thief = ProbeListener(HOST), ProbeListener(HOST), ProbeListener(HOST)
    with other.listening():
        offer = other.offer(one.certificate_der, (HOST,), 0)
        with pytest.raises(MeshinferError):
            await thief.measure(PEER, offer, 0)
        await one.measure(PEER, offer, 0)
        with pytest.raises(MeshinferError):
            await one.measure(PEER, offer, 0)
        with pytest.raises(ProtocolError):
            other.offer(b"no certificate", (HOST,), 0)
    with pytest.raises(MeshinferError):
        await one.measure(PEER, offer, 0)


async def test_an_offer_requires_a_listener():
    with pytest.raises(Refused):
        ProbeListener(HOST).offer(make_certificate().der, (HOST,), 0)


async def test_strangers_and_garbage_on_the_port_do_not_disturb_probes():
    one, other = ProbeListener(HOST), ProbeListener(HOST)
    with other.listening():
        offer = other.offer(one.certificate_der, (HOST,), 0)

        def annoy() -> None:
            for garbage in (b"", b"GET / HTTP/1.1\r\n\r\n", os.urandom(4096), b"\x16\x03\x01\xff\xff"):
                with socket.create_connection((HOST, offer.port), 5) as stranger:
                    stranger.sendall(garbage)
            context = client_context(make_certificate(), offer.certificate_der)
            # TLS 1.3 leaves open whether the refusal comes during the handshake or just after it.
            with contextlib.suppress(ssl.SSLError, ConnectionError):
                plain = socket.create_connection((HOST, offer.port), 5)
                with context.wrap_socket(plain) as stranger:
                    stranger.sendall(b"\x20" + bytes(32))
                    assert stranger.recv(1) == b""

        await trio.to_thread.run_sync(annoy)
        assert (await one.measure(PEER, offer, 0)).rtt_seconds > 0


async def test_garbage_from_a_member_ends_only_its_own_probe():
    one, other = ProbeListener(HOST), ProbeListener(HOST)
    with other.listening():

        def misbehave(garbage: bytes) -> None:
            offer = other.offer(one.certificate_der, (HOST,), 0)
            secure = probe_channel.dial(offer, one._certificate, 5.0)
            secure.send_all(garbage, 5.0)
            answer = bytearray(64)
            with contextlib.suppress(OSError):  # the connection may end during the write
                assert secure.recv_into(memoryview(answer), 10.0) == 0
            secure.close()

        for garbage in (os.urandom(64), b"MF" + bytes(22), b"MF\x01\x03" + bytes(20), b"MF\x01\x01" + b"\xff" * 20):
            await trio.to_thread.run_sync(misbehave, garbage)
        assert (await one.measure(PEER, other.offer(one.certificate_der, (HOST,), 0), 0)).rtt_seconds > 0
        await until(lambda: not other.is_serving)


async def test_a_probe_of_a_stalled_peer_times_out_without_blocking_the_loop(monkeypatch):
    monkeypatch.setattr(probe_channel, "PROBE_SECONDS", 1.0)
    stalled = threading.Event()
    monkeypatch.setattr(probe_channel, "_answer", lambda *_: stalled.wait(30))
    one, other = ProbeListener(HOST), ProbeListener(HOST)
    turns = 0
    with other.listening():
        offer = other.offer(one.certificate_der, (HOST,), 0)
        async with trio.open_nursery() as nursery:

            async def probe() -> None:
                with pytest.raises(PeerLost):
                    await one.measure(PEER, offer, 0)
                nursery.cancel_scope.cancel()

            nursery.start_soon(probe)
            while True:
                await trio.sleep(0.01)
                turns += 1
        stalled.set()
    assert turns > 3  # the event loop ran while the probe waited


async def test_a_probe_can_be_cancelled_at_once():
    one = ProbeListener(HOST)
    with socket.create_server((HOST, 0)) as silent:
        other = ProbeListener(HOST)
        with other.listening():
            offer = other.offer(one.certificate_der, (HOST,), 0)
        dead = type(offer)(offer.hosts, silent.getsockname()[1], offer.certificate_der, offer.token)
        with trio.move_on_after(0.05) as scope:
            await one.measure(PEER, dead, 0)
        assert scope.cancelled_caught


def test_the_own_address_comes_from_the_routing_table():
    assert ProbeListener(HOST).own_host_towards(HOST) == HOST
    assert ProbeListener(HOST).own_host_towards("no address") == ""


# --- whole meshes on loopback --------------------------------------------------------------------------


@pytest.mark.ci
async def test_two_agents_measure_their_link_both_ways(nodes: Nodes, tmp_path: Path):
    transports = [await nodes.start("one"), await nodes.start("other")]
    meshes: list[Mesh] = []
    async with trio.open_nursery() as nursery:
        for transport in transports:
            home = tmp_path / f"mesh-{transport.node_id}"
            card = node_card(transport.node_id, addresses=transport.addresses())
            settings = MeshSettings(home, "test", discovery=False)
            mesh = Mesh(transport, OwnCard(card, home), settings, random.Random(1), probes=ProbeListener(HOST))
            meshes.append(mesh)
            await nursery.start(mesh.run)
        await connect(*transports)

        def measured() -> bool:
            ids = [transport.node_id for transport in transports]
            return all(
                (link := mesh.topology().link_between.get((ids[index], ids[1 - index]))) is not None
                and link.speed is not None
                and link.channel_rtt_seconds > 0
                and link.message_seconds > 0
                for mesh in meshes
                for index in (0, 1)
            )

        await until(measured)
        for index in (0, 1):
            assert meshes[index].best_host(transports[1 - index].node_id) == HOST
            shown = meshes[index].topology().to_json()["nodes"][transports[index].node_id]["links"]
            (link,) = shown.values()
            assert link["bandwidth_gbps"] > 0
            assert link["channel_rtt_us"] > 0
        nursery.cancel_scope.cancel()


# --- real frames ---------------------------------------------------------------------------------------


def test_a_runners_channel_times_large_frames():
    admitted: queue.Queue[SecureSocket] = queue.Queue()
    arrivals: queue.Queue[Arrival] = queue.Queue()
    frames: queue.Queue[Frame] = queue.Queue()
    ours, theirs = make_certificate(), make_certificate()

    def admit(_expected: ExpectChannel, secure: SecureSocket) -> None:
        secure.send_all(WELCOME)
        admitted.put(secure)

    listener = Listener(HOST, theirs, admit)
    listener.expect(ExpectChannel("activations", 0, ours.der, bytes(32), 30.0))
    sender = Channel(
        "activations", 1, "", dial(ChannelOffer((HOST,), listener.port, theirs.der, bytes(32)), ours, 5.0), dialled=True
    )
    receiver = Channel("activations", 0, "", admitted.get(timeout=20), dialled=False)
    receiver.start(8 * MIB, frames.put, lambda _reason: None, arrivals.put)
    sender.start(0, lambda _frame: None, lambda _reason: None)

    def send(byte_count: int) -> None:
        data = memoryview(bytes(byte_count))
        sender.send(Frame(FrameKind.STEP, 0, 0, b"", (Tensor(TensorSpec("int32", (byte_count // 4,)), data),)))
        assert frames.get(timeout=20).tensors[0].data.nbytes == byte_count

    send(4096)
    assert arrivals.empty()  # too small for a measurement
    while arrivals.empty():  # on a busy machine the reader may start late and miss a measurement
        send(MIB)
    arrival = arrivals.get()
    assert arrival.total_bytes > MIB
    assert 0 < arrival.half_bytes <= arrival.total_bytes / 2
    sender.end("done")
    receiver.end("done")
    listener.close()
