"""The libp2p transport: addresses, peers that disappear, hardening, and shutdown."""

from __future__ import annotations

import importlib.metadata
import ipaddress
import logging
import shutil
import socket
import subprocess
import sys
from contextlib import asynccontextmanager
from pathlib import Path

import ifaddr
import psutil
import pytest
import trio
import trio.testing
from libp2p.crypto.ed25519 import create_new_key_pair
from libp2p.custom_types import TProtocol
from libp2p.network.connection.raw_connection import RawConnection
from libp2p.network.connection.swarm_connection import SwarmConn
from libp2p.network.stream.exceptions import StreamEOF, StreamError
from libp2p.security.insecure.transport import PLAINTEXT_PROTOCOL_ID, InsecureTransport
from libp2p.security.security_multistream import SecurityMultistream
from libp2p.stream_muxer.yamux.yamux import TYPE_WINDOW_UPDATE, Yamux

from meshinfer.base.errors import BadInput, DeadlineExceeded, MeshinferError, PeerLost
from meshinfer.base.ids import NodeId
from meshinfer.system.async_processes import start_child
from meshinfer.system.privacy import make_private
from meshinfer.transport import addresses
from meshinfer.transport.addresses import dialable_hosts, format_address, parse_address
from meshinfer.transport.base import GossipReceived, KeyCopied, PeerConnected, PeerDisconnected
from meshinfer.transport.libp2p import hardening
from meshinfer.transport.libp2p.connections import CountedTcp
from meshinfer.transport.libp2p.identity import peer_id_of
from meshinfer.transport.mesh_key import MeshKey
from meshinfer.wire.codec import MAX_MESSAGE_BYTES
from tests.transport.real_transports import KEY, OTHER_KEY, PATIENCE_SECONDS, Nodes, connect, next_event, until

CODE = "abacus abdomen abdominal abide abiding ability"


@asynccontextmanager
async def in_a_process(home: Path):
    """Run a node in its own process: (process, node id, address)."""
    command = [sys.executable, str(Path(__file__).with_name("node_process.py")), str(home), CODE]
    process, _ = await start_child(command, stdout=subprocess.PIPE)
    try:
        assert process.stdout is not None
        line = b""
        with trio.fail_after(60):
            while not line.endswith(b"\n"):
                line += await process.stdout.receive_some()
        node_id, address = line.decode().split()
        yield process, NodeId(node_id), address
    finally:
        if process.returncode is None:
            process.kill()
        with trio.CancelScope(shield=True):
            await process.wait()


# --- ports and addresses ------------------------------------------------------------------------


@pytest.mark.parametrize("reuse", [False, True], ids=["alone", "shared"])
async def test_the_error_names_a_port_in_use(nodes: Nodes, reuse):
    with socket.socket() as taken:
        if reuse:  # libp2p's own listener does this, so two agents would silently share a port
            taken.setsockopt(
                socket.SOL_SOCKET, socket.SO_REUSEADDR if sys.platform == "win32" else socket.SO_REUSEPORT, 1
            )
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        port = taken.getsockname()[1]
        transport = nodes.make("home", listen_port=port)
        with pytest.raises(BadInput, match=rf"127\.0\.0\.1 port {port}.*choose another"):
            await transport.run()
    await nodes.start("home", listen_port=port)


async def test_the_error_names_a_host_of_another_machine(nodes: Nodes):
    with pytest.raises(BadInput, match=r"203\.0\.113\.7"):
        await nodes.make("home", listen_host="203.0.113.7").run()


async def test_a_wildcard_listener_announces_each_interface(nodes: Nodes):
    transport = await nodes.start("home", listen_host="0.0.0.0", include_loopback=True)
    hosts = [parse_address(address)[0] for address in transport.addresses()]
    assert hosts
    assert not any(ipaddress.ip_address(host).is_unspecified for host in hosts)
    assert "127.0.0.1" in hosts
    other = await nodes.start("other")
    for address in transport.addresses():
        assert await other.dial(address, None, PATIENCE_SECONDS) == transport.node_id


@pytest.mark.parametrize("listen_host", ["::1", "::"])
async def test_ipv6_works(nodes: Nodes, listen_host):
    try:
        transport = await nodes.start("home", listen_host=listen_host, include_loopback=True)
    except BaseExceptionGroup:
        pytest.skip("no IPv6 here")
    assert transport.addresses()[-1].startswith("[::1]:")
    dialler = await nodes.start("dialler")
    assert await dialler.dial(transport.addresses()[-1], transport.node_id, PATIENCE_SECONDS) == transport.node_id
    assert dialler.peer_host(transport.node_id) == "::1"
    await next_event(transport, PeerConnected)
    assert transport.peer_host(dialler.node_id) == "::1"


def adapter(name: str, *ips: str) -> ifaddr.Adapter:
    return ifaddr.Adapter(
        name, name, [ifaddr.IP((ip, 0, 0), 64, name) if ":" in ip else ifaddr.IP(ip, 24, name) for ip in ips]
    )


@pytest.mark.posix("Unix's names of adapters; tests/system/network/test_adapters.py has those of Windows")
def test_only_dialable_addresses_are_announced_most_likely_first(monkeypatch):
    adapters = [
        adapter("lo", "127.0.0.1", "::1"),
        adapter("docker0", "172.17.0.1"),
        adapter("br-0123456789ab", "172.18.0.1"),
        adapter("veth1a2b", "fe80::1"),
        adapter("virbr0", "192.168.122.1"),
        adapter("cni0", "10.42.0.1"),
        adapter("bridge100", "192.168.64.1"),
        adapter("en5", "169.254.7.7"),
        adapter("bridge0", "10.9.9.9"),
        adapter("br-lan", "192.168.8.1"),
        adapter("wlan0", "192.168.1.20", "fe80::2", "fd00::20", "2001:db8::20"),
        adapter("tailscale0", "100.64.0.1", "fd7a::1"),
        adapter("utun3", "fe80::3"),
        adapter("en7", "fe80::4"),
        adapter("en8", "192.0.0.2", "2001:db8::21"),
        adapter("down", "0.0.0.0"),
    ]
    monkeypatch.setattr(ifaddr, "get_adapters", lambda: adapters)
    lan, vpn, shared = ("10.9.9.9", "192.168.1.20"), "100.64.0.1", ("192.168.8.1", "192.168.64.1")
    lan6 = ("2001:db8::20", "2001:db8::21", "fd00::20")
    everything = (*lan, *lan6, vpn, "fd7a::1", *shared, "169.254.7.7", "fe80::4")
    assert dialable_hosts(["0.0.0.0", "::"], include_loopback=False) == everything
    assert dialable_hosts(["::"], include_loopback=False) == everything
    assert dialable_hosts(["0.0.0.0"], include_loopback=False) == (*lan, vpn, *shared, "169.254.7.7")
    assert dialable_hosts(["0.0.0.0"], include_loopback=True) == (*lan, vpn, *shared, "169.254.7.7", "127.0.0.1")
    assert dialable_hosts(["172.17.0.1"], include_loopback=False) == ("172.17.0.1",)
    assert dialable_hosts(["127.0.0.1"], include_loopback=False) == ("127.0.0.1",)
    monkeypatch.setattr(ifaddr, "get_adapters", lambda: adapters[:5])
    assert dialable_hosts(["0.0.0.0"], include_loopback=False) == ("127.0.0.1",)
    monkeypatch.setattr(ifaddr, "get_adapters", lambda: [adapter(f"eth{n}", f"10.0.{n}.1") for n in range(100)])
    assert len(dialable_hosts(["0.0.0.0"], include_loopback=True)) == addresses.MAX_ADDRESSES


@pytest.mark.parametrize("host", ["192.168.1.20", "fd00::20", "laptop.local"])
def test_addresses_survive_formatting_and_parsing(host):
    assert parse_address(format_address(host, 7001)) == (host, 7001)


@pytest.mark.parametrize(
    "text", ["", ":1", "a:", "a:0", "a:65536", "a:-1", "a: 1", "a:1x", "a:\u0661", "::1:80", "[]:80", "x" * 300 + ":80"]
)
def test_an_invalid_address_is_bad_input(text):
    with pytest.raises(BadInput, match="host:port"):
        parse_address(text)


# --- peers that go away -------------------------------------------------------------------------


@pytest.mark.ci
async def test_a_killed_process_is_noticed_and_can_return(nodes: Nodes, tmp_path):
    here = await nodes.start("here")
    async with in_a_process(tmp_path / "there") as (process, node_id, address):
        await here.dial(address, node_id, PATIENCE_SECONDS)
        assert await here.call(node_id, "echo", b"alive", PATIENCE_SECONDS) == b"alive"
        process.kill()
        assert await next_event(here, PeerDisconnected) == PeerDisconnected(node_id)
    with pytest.raises(PeerLost):
        await here.call(node_id, "echo", b"", PATIENCE_SECONDS)
    with pytest.raises(PeerLost):
        await here.dial(address, node_id, PATIENCE_SECONDS)
    async with in_a_process(tmp_path / "there") as (_, again, address):
        assert again == node_id
        # The library's negative cache, which would refuse for 60 s, is off.
        await here.dial(address, node_id, PATIENCE_SECONDS)
        assert await here.call(node_id, "echo", b"back", PATIENCE_SECONDS) == b"back"


@pytest.mark.ci
async def test_a_stopped_process_is_noticed_although_its_sockets_stay_open(nodes: Nodes, tmp_path):
    here = await nodes.start("here", silence_seconds=0.2, ping_timeout_seconds=1.0)
    async with in_a_process(tmp_path / "there") as (process, node_id, address):
        await here.dial(address, node_id, PATIENCE_SECONDS)
        psutil.Process(process.pid).suspend()
        with pytest.raises((PeerLost, DeadlineExceeded)):
            await here.call(node_id, "echo", bytes(200_000), PATIENCE_SECONDS)
        assert await next_event(here, PeerDisconnected) == PeerDisconnected(node_id)
        psutil.Process(process.pid).resume()
        await until(lambda: node_id not in here.peers())
        await here.dial(address, node_id, PATIENCE_SECONDS)
        assert await here.call(node_id, "echo", b"awake", PATIENCE_SECONDS) == b"awake"


async def test_an_idle_connection_stays(nodes: Nodes):
    """Both sides ping and hear each other several times."""
    one, other = [await nodes.start(name, silence_seconds=0.05, ping_timeout_seconds=5.0) for name in ("one", "other")]
    await connect(one, other)
    (link,) = one._connections.of(peer_id_of(other.node_id))
    heard = link.tcp.bytes_read
    await until(lambda: link.tcp.bytes_read > heard + 5000)
    assert one._connections.of(peer_id_of(other.node_id))[0].tcp is link.tcp
    assert one.events.receive_nowait() == PeerConnected(other.node_id)
    with pytest.raises(trio.WouldBlock):
        one.events.receive_nowait()


async def test_a_dial_without_an_answer_times_out(nodes: Nodes):
    here = await nodes.start("here")
    (silent,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
    async with silent:
        with pytest.raises(DeadlineExceeded):
            await here.dial(f"127.0.0.1:{silent.socket.getsockname()[1]}", None, 0.3)


@pytest.mark.slow
async def test_a_node_accepts_more_than_250_connections_in_its_lifetime(nodes: Nodes):
    """The library's own listener leaks a slot per connection and stops accepting after 250. 6 clients × 43 are 258."""
    server = await nodes.start("server")
    clients = [await nodes.start(f"client{number}") for number in range(6)]
    before = trio.lowlevel.current_statistics().tasks_living

    async def come_and_go(client) -> None:
        for number in range(43):
            assert await client.dial(server.addresses()[0], None, PATIENCE_SECONDS) == server.node_id
            if number % 21 == 0:
                assert await client.call(server.node_id, "echo", b"%d" % number, PATIENCE_SECONDS) == b"%d" % number
            (link,) = client._connections.of(peer_id_of(server.node_id))
            await client._connections.close(link)
            await next_event(client, PeerDisconnected)
            await until(lambda: client.node_id not in server.peers())

    async def read_events() -> None:
        async for _ in server.events:
            pass

    async with trio.open_nursery() as nursery:
        nursery.start_soon(read_events)
        async with trio.open_nursery() as comings:
            for client in clients:
                comings.start_soon(come_and_go, client)
        nursery.cancel_scope.cancel()
    await until(lambda: trio.lowlevel.current_statistics().tasks_living <= before)
    assert server._connections._links == server._connections._pending == {}
    await connect(clients[0], server)
    assert await clients[0].call(server.node_id, "echo", b"still", PATIENCE_SECONDS) == b"still"


async def test_only_the_newest_few_connections_of_a_peer_are_kept(nodes: Nodes):
    server, client = await nodes.start("server"), await nodes.start("client")
    host, port = parse_address(server.addresses()[0])
    for _ in range(6):
        link = await client._connections.dial(host, port, None)
        nodes.nursery.start_soon(client._connections.watch, link)
    await until(lambda: len(server._connections.of(peer_id_of(client.node_id))) == 3)
    assert server.peers() == {client.node_id}
    assert await client.call(server.node_id, "echo", b"newest", PATIENCE_SECONDS) == b"newest"
    await client._connections.close(link)
    assert await client.call(server.node_id, "echo", b"the one before", PATIENCE_SECONDS) == b"the one before"
    assert server.peers() == {client.node_id}


async def test_new_calls_use_the_newest_connection_and_pending_ones_stay(nodes: Nodes):
    server, client = await nodes.start("server"), await nodes.start("client")
    release, asked = trio.Event(), trio.Event()

    async def slow(_peer: NodeId, payload: bytes) -> bytes:
        asked.set()
        await release.wait()
        return payload

    server.serve("slow", slow)
    await connect(client, server)
    answers: list[bytes] = []

    async def call() -> None:
        answers.append(await client.call(server.node_id, "slow", b"old", PATIENCE_SECONDS))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(call)
        await asked.wait()
        link = await client._connections.dial(*parse_address(server.addresses()[0]), None)
        nodes.nursery.start_soon(client._connections.watch, link)
        assert await client.call(server.node_id, "echo", b"new", PATIENCE_SECONDS) == b"new"
        release.set()
    assert answers == [b"old"]


@pytest.mark.parametrize("error", [ValueError("bug"), ConnectionResetError(), trio.TooSlowError(), StreamEOF()])
async def test_an_error_in_a_stream_handler_ends_only_its_stream(nodes: Nodes, error):
    """The library would end the whole node or, for `StreamEOF`, leave a dead connection that looks alive."""
    server, client = await nodes.start("server"), await nodes.start("client")

    async def fail(stream) -> None:
        await stream.read(1)
        raise error

    server._host.set_stream_handler(TProtocol("/test/fails"), fail)
    await connect(client, server)
    for _ in range(3):
        stream = await client._host.new_stream(peer_id_of(server.node_id), [TProtocol("/test/fails")])
        await stream.write(b"x")
        with trio.fail_after(PATIENCE_SECONDS), pytest.raises(StreamError):
            await stream.read(1)
        assert await client.call(server.node_id, "echo", b"well?", PATIENCE_SECONDS) == b"well?"


async def test_the_death_of_a_peer_is_logged_in_one_line(nodes: Nodes, caplog):
    """The library logs a traceback for each one."""
    here, there = await nodes.start("here"), await nodes.start("there")
    await connect(there, here)
    assert await there.call(here.node_id, "echo", b"alive", PATIENCE_SECONDS) == b"alive"
    told = f"a stream of {there.node_id} ended"
    with caplog.at_level(logging.DEBUG, logger=hardening.__name__):
        await nodes.stop(there)
        assert await next_event(here, PeerDisconnected) == PeerDisconnected(there.node_id)
        await until(lambda: any(told in record.getMessage() for record in caplog.records))
    assert [record for record in caplog.records if record.name == hardening.__name__ and record.exc_info] == []


# --- protection against strangers ---------------------------------------------------------------


async def test_only_data_of_members_is_read_ahead():
    """Noise reads the length of each message separately. Reading ahead saves calls, but would let a stranger fill
    memory.
    """
    [listener] = await trio.open_tcp_listeners(0, host="127.0.0.1")
    client = await trio.testing.open_stream_to_socket_listener(listener)
    tcp = CountedTcp(await listener.accept())
    await client.send_all(b"0123456789")
    assert await tcp.read(2) == b"01"
    assert tcp.bytes_read == 2
    tcp.trust()
    assert await tcp.read(1) == b"2"
    assert tcp.bytes_read == 10, "the available data is read at once"
    assert await tcp.read(3) == b"345"
    assert await tcp.read() == b"6789"
    await client.aclose()
    assert await tcp.read(1) == b""
    await tcp.abort()
    await listener.aclose()


async def test_plaintext_connections_are_refused(nodes: Nodes):
    """libp2p accepts it by default, and then anyone can claim any id."""
    victim = await nodes.start("victim")
    tcp = CountedTcp(await trio.open_tcp_stream(*parse_address(victim.addresses()[0])))
    claim = InsecureTransport(create_new_key_pair())
    selecting = SecurityMultistream({TProtocol(PLAINTEXT_PROTOCOL_ID): claim})
    with pytest.raises(Exception, match="protocol"):
        await selecting.secure_outbound(RawConnection(tcp, True), peer_id_of(victim.node_id))
    await tcp.abort()
    assert set(victim._swarm.upgrader.security_multistream.transports) == {"/noise"}
    assert set(victim._swarm.upgrader.muxer_multistream.transports) == {"/yamux/1.0.0"}


async def test_only_needed_protocols_are_served(nodes: Nodes):
    victim = await nodes.start("victim")
    served = {str(protocol) for protocol in victim._host.multiselect.get_protocols()}
    assert served == {"/ipfs/ping/1.0.0", "/meshsub/1.1.0", "/meshinfer/calls/1"}


async def test_the_library_cannot_dial_without_the_membership_proof(nodes: Nodes):
    one, other = await nodes.start("one"), await nodes.start("other")
    assert one._swarm.transport_manager.get_transports() == []
    assert one._swarm.listeners == {}
    with pytest.raises(Exception, match="No known addresses"):
        await one._host.new_stream(peer_id_of(other.node_id), [TProtocol("/meshinfer/calls/1")])


async def test_the_key_is_never_logged_and_a_stranger_only_once(nodes: Nodes, caplog):
    caplog.set_level(logging.DEBUG)
    member, stranger = await nodes.start("member"), await nodes.start("stranger", OTHER_KEY)
    friend = await nodes.start("friend")
    await connect(friend, member)
    for _ in range(3):
        with pytest.raises(PeerLost) as caught:
            await stranger.dial(member.addresses()[0], None, PATIENCE_SECONDS)
    await until(lambda: member.statistics().strangers_refused == 3)
    told = [
        record.getMessage()
        for record in caplog.records
        if record.levelno >= logging.WARNING and f"refused node {stranger.node_id}" in record.getMessage()
    ]
    assert len(told) == 1
    assert "meshinfer join CODE" in told[0]
    for key in (KEY, OTHER_KEY):
        for shape in (key._MeshKey__secret.hex(), repr(key._MeshKey__secret)):
            assert shape not in caplog.text
            assert shape not in str(caught.value)
    for word in ("abdominal", "zoology"):
        assert word not in caplog.text


async def test_an_open_node_connects_only_to_open_nodes(nodes: Nodes):
    one, other = await nodes.start("one", MeshKey.open_mesh()), await nodes.start("other", MeshKey.open_mesh())
    closed = await nodes.start("closed")
    await connect(one, other)
    with pytest.raises(PeerLost):
        await one.dial(closed.addresses()[0], None, PATIENCE_SECONDS)


class Without:
    """A part of the library without the attribute `name`."""

    def __init__(self, whole: object, name: str) -> None:
        self._whole, self._name = whole, name

    def __getattr__(self, name: str) -> object:
        if name == self._name:
            raise AttributeError(name)
        return getattr(self._whole, name)


@pytest.mark.parametrize(
    ("owner", "names"),
    [
        ("host", hardening._HOST_NAMES),
        ("pubsub", hardening._PUBSUB_NAMES),
        ("router", hardening._ROUTER_NAMES),
        ("swarm", hardening._SWARM_NAMES),
        ("upgrader", hardening._UPGRADER_NAMES),
    ],
)
def test_a_library_without_a_needed_name_is_refused_at_start(nodes_sync, owner, names):
    assert importlib.metadata.version("libp2p") == hardening.PIN
    for name in names:
        made = nodes_sync.make("home")
        host, swarm, pubsub, router = made._host, made._swarm, made._pubsub, made._router
        hardening.check_names(host, pubsub, router)
        if owner == "upgrader":
            swarm.upgrader = Without(swarm.upgrader, name)
        elif owner == "swarm":
            host._network = Without(swarm, name)
        else:
            parts = {"host": host, "pubsub": pubsub, "router": router}
            parts[owner] = Without(parts[owner], name)
            host, pubsub, router = parts.values()
        with pytest.raises(MeshinferError, match=rf"\.{name}, .*libp2p {hardening.PIN}.*pip install"):
            hardening.check_names(host, pubsub, router)


@pytest.fixture
def nodes_sync(tmp_path) -> Nodes:
    return Nodes(None, tmp_path, {}, {})


# --- shutdown -----------------------------------------------------------------------------------


async def test_a_busy_node_stops_cleanly(nodes: Nodes):
    hub = await nodes.start("hub")
    others = [await nodes.start(f"other{number}") for number in range(3)]

    async def slow(_peer: NodeId, _payload: bytes) -> bytes:
        await trio.sleep_forever()
        raise AssertionError

    hub.serve("slow", slow)

    async def call(caller) -> None:
        with pytest.raises(PeerLost):
            await caller.call(hub.node_id, "slow", bytes(100_000), PATIENCE_SECONDS)

    async with trio.open_nursery() as nursery:
        for other in others:
            await connect(other, hub)
            nursery.start_soon(call, other)
        await hub.publish(b"last words")
        await until(lambda: hub.statistics().calls_served == 3)
        await nodes.stop(hub)
    for other in others:
        await until(lambda other=other: other.peers() == frozenset())
    await nodes.start("hub", listen_port=0)


async def test_a_transport_that_never_ran_answers_every_method(nodes: Nodes):
    idle = nodes.make("idle")
    assert idle.addresses() == ()
    assert idle.peers() == frozenset()
    await idle.publish(b"into the void")
    with pytest.raises(PeerLost):
        await idle.dial("127.0.0.1:1", None, 1)
    with pytest.raises(PeerLost):
        await idle.call(NodeId("nobody"), "echo", b"", 1)
    assert idle.statistics().gossip_sent == 0


@pytest.mark.ci
@pytest.mark.parametrize("checkpoints", range(0, 60, 3))
async def test_starting_can_be_cancelled_at_any_point(nodes: Nodes, checkpoints):
    with trio.CancelScope() as scope:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(nodes.make("home").run)
            for _ in range(checkpoints):
                await trio.lowlevel.checkpoint()
            scope.cancel()
    await nodes.start("home")


async def test_window_updates_are_rare_and_never_delay_large_messages(nodes: Nodes, monkeypatch: pytest.MonkeyPatch):
    """By default the multiplexer sends a window update per read: a third of all traffic between two idle nodes."""
    sent: list[int] = []
    write_frame = Yamux._write_frame

    async def counted(self: Yamux, frame: bytes) -> None:
        sent.append(frame[1])
        await write_frame(self, frame)

    monkeypatch.setattr(Yamux, "_write_frame", counted)
    one, other = await nodes.start("one"), await nodes.start("other")
    await connect(one, other)
    with trio.fail_after(PATIENCE_SECONDS):
        await one.call(other.node_id, "echo", b"opens the line", PATIENCE_SECONDS)
        sent.clear()
        for _ in range(200):
            await one.call(other.node_id, "echo", b"small", PATIENCE_SECONDS)
        assert sent.count(TYPE_WINDOW_UPDATE) < 40, "gossip may send some in parallel"
        for _ in range(20):  # twenty times the window in each direction
            assert (
                len(await one.call(other.node_id, "echo", bytes(MAX_MESSAGE_BYTES), PATIENCE_SECONDS))
                == MAX_MESSAGE_BYTES
            )


async def test_both_holders_of_a_copied_key_detect_each_other(nodes: Nodes):
    one = await nodes.start("one")
    home = nodes.directory / "copy"
    home.mkdir(mode=0o700)
    shutil.copy(nodes.directory / "one" / "identity.key", home / "identity.key")
    make_private(home / "identity.key")
    copy = nodes.make("copy")
    assert copy.node_id == one.node_id
    with pytest.raises(PeerLost):
        await one.dial(one.addresses()[0], None, PATIENCE_SECONDS)
    async with trio.open_nursery() as nursery:
        await nursery.start(copy.run)
        with pytest.raises(PeerLost, match="with this node's key"):
            await copy.dial(one.addresses()[0], None, PATIENCE_SECONDS)
        assert await next_event(copy, KeyCopied) == KeyCopied(one.addresses()[0])
        assert await next_event(one, KeyCopied) == KeyCopied(copy.addresses()[0])
        nursery.cancel_scope.cancel()


async def test_a_peer_can_be_dialled_again_after_a_close_that_timed_out(nodes: Nodes, monkeypatch):
    """On starved cores, libp2p's cleanup outlasts our time limit, and reporting the disconnect is its last step."""
    one, other = await nodes.start("one"), await nodes.start("other")
    await connect(one, other)
    with monkeypatch.context() as patch:
        patch.setattr(SwarmConn, "_cleanup", lambda _: trio.Event().wait())
        await one.disconnect(other.node_id)
        for each in (one, other):
            await next_event(each, PeerDisconnected)
    await connect(one, other)
    assert await one.call(other.node_id, "echo", b"again", PATIENCE_SECONDS) == b"again"
    heard = None
    with trio.fail_after(PATIENCE_SECONDS):
        while heard is None:  # gossip is lost until the subscriptions are exchanged
            await one.publish(b"news")
            with trio.move_on_after(0.1):
                heard = await next_event(other, GossipReceived)
