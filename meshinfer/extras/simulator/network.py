"""A simulated network in one process: many `Transport`s, on trio's clock, with fault injection.

It is the second implementation of `transport.base.Transport` and passes the same conformance suite as the real one.
With `trio.testing.MockClock(autojump_threshold=0)`, a minute with thirty nodes takes seconds. All random choices come
from the given `rng`, so runs in Hypothesis tests can be repeated.

What it models:
- Two nodes have at most one *connection*, whichever of them dialled. Further dials succeed and change nothing.
- *Latency* applies to each message: a call needs two, gossip one per hop. Gossip is flooded along connections, as in
  gossipsub; with `gossip_loss`, each delivery may be lost.
- `cut(a, b)`: nothing passes between a and b. Connections stay open and silent. Calls wait until the cut is healed (TCP
  retransmits) or their deadline has passed; gossip is lost.
- `block_channels(a, b)`: a cut that affects only the channels of runners, on every route.
- `firewall(n)`: n accepts no new connections, as behind a NAT. With `SimRouter`s, n dials back to open a channel, and a
  third node relays if neither end can dial. A relayed message takes two hops. Relayed connections break when the relay
  exits.
- `stop(n)`: SIGSTOP as other nodes see it. Sockets stay open, and the node neither answers nor sends. Its own tasks keep
  running, because a part of a process cannot be stopped, but they receive nothing.
- `copy_key(n, address)`: another process with n's identity key listens at `address`. Only n detects it, when it dials.
- `kill(n)`: SIGKILL. The connections break, messages from `finally` blocks are dropped, and everything inside
  `transport.process` is cancelled. To restart the node, `add` the same name: it keeps its node id and nothing else.

Not modelled: bandwidth, address translation, half-open sockets, slow readers.
"""

from __future__ import annotations

import hashlib
import hmac
import logging
import random
from collections import Counter, defaultdict, deque
from collections.abc import Awaitable, Callable, Iterable
from contextvars import Context, copy_context
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import trio
from trio import TaskStatus

from meshinfer.base.errors import BadInput, DeadlineExceeded, MeshinferError, PeerLost, ProtocolError
from meshinfer.base.ids import NodeId
from meshinfer.base.timeouts import Timeouts
from meshinfer.extras.simulator.clocks import shared_time
from meshinfer.transport.base import (
    CHECK_PEER,
    MAX_GOSSIP_BYTES,
    GossipReceived,
    Handler,
    KeyCopied,
    PeerConnected,
    PeerDisconnected,
    TransportEvent,
    TransportStatistics,
    no_reply,
    unknown_method,
)
from meshinfer.wire.codec import MAX_MESSAGE_BYTES

if TYPE_CHECKING:
    from meshinfer.extras.simulator.router import SimRouter
    from meshinfer.transport.keyring import Keyring
from meshinfer.wire.codec import PROTOCOL_VERSION

log = logging.getLogger(__name__)

# Gossip beyond GOSSIP_QUEUE is dropped, because it would be stale by the time it is read. Connection events must not be
# lost, so the queue has space for four more events for each of 300 peers, which is libp2p's own limit.
GOSSIP_QUEUE = 256
EVENT_QUEUE = GOSSIP_QUEUE + 1200
HANDLERS_PER_PEER = 16
GOSSIP = "gossip"
"""The `kind` under which the traffic counters record gossip messages."""


@dataclass(eq=False)
class _PendingCall:
    """A pending call."""

    done: trio.Event = field(default_factory=trio.Event)
    answer: bytes = b""
    error: MeshinferError | None = None

    def settle(self, answer: bytes, error: MeshinferError | None) -> None:
        if not self.done.is_set():
            self.answer, self.error = answer, error
            self.done.set()


@dataclass(eq=False)
class _Connection:
    ends: dict[NodeId, str]
    """For each node: the host at which the other node reached it."""
    calls: set[_PendingCall] = field(default_factory=set[_PendingCall])
    """Pending calls on this connection."""
    lost: bool = False
    relay: NodeId | None = None


class SimNetwork:
    """The network that connects all `SimTransport`s."""

    def __init__(
        self, rng: random.Random | None = None, latency_seconds: float = 0.001, gossip_loss: float = 0.0
    ) -> None:
        self.rng = rng or random.Random(0)  # noqa: S311 - a simulation replays
        self.gossip_loss = gossip_loss
        """The share of gossip deliveries that are lost.

        After a loss, a node's view is stale until the next announcement or pull.
        """
        self.received_bytes: Counter[tuple[NodeId, str]] = Counter()
        """Received payload bytes by node and kind.

        The kind is a call's method (for requests and replies) or `GOSSIP`. Gossip is counted once per message, without
        the duplicates of a real overlay.
        """
        self.received_messages: Counter[tuple[NodeId, str]] = Counter()
        self.protocols: dict[NodeId, int] = {}
        """The nodes that speak another version than `PROTOCOL_VERSION` in the handshake."""
        self.failures: list[Exception] = []
        """Errors in handlers that are not a MeshinferError. They are bugs, which a test can check for."""
        self.tell: Callable[[str], None] = lambda _: None
        """Trace hook, called with a line of text for every message that arrives."""
        self.latency_seconds = latency_seconds
        """One-way latency between any two nodes."""
        self.transmit: Callable[[NodeId, NodeId, object], Awaitable[None]] | None = None
        """An optional hook that simulates limited bandwidth by waiting for a frame's or record's transmission time."""
        self._secret = self.rng.randbytes(32)
        self._listeners: dict[str, SimTransport] = {}
        self._running: dict[NodeId, SimTransport] = {}
        self._connections: dict[frozenset[NodeId], _Connection] = {}
        self._cuts: set[tuple[NodeId, NodeId]] = set()
        self._blocked: set[tuple[NodeId, NodeId]] = set()
        """Pairs of nodes whose runners' channels are blocked, from the first node to the second."""
        self._firewalled: set[NodeId] = set()
        self._relayed: dict[NodeId, list[Callable[[], None]]] = defaultdict(list)
        """For each relay node, the callbacks that close the channels it relays when it exits."""
        self.routers: dict[NodeId, SimRouter] = {}
        self.silenced = trio.lowlevel.ParkingLot()
        """Tasks parked here wake whenever a link is cut or a node is stopped."""
        self._stopped: set[NodeId] = set()
        self._copies: dict[str, NodeId] = {}
        """Addresses of processes with a copy of a node's key."""
        self._held = trio.lowlevel.ParkingLot()
        self._made = 0

    # --- building -------------------------------------------------------------------------------

    def add(self, name: str, addresses: Iterable[str] = (), mesh: str = "mesh") -> SimTransport:
        """Create a transport for the node `name`, which must not be running.

        Nodes of different meshes refuse each other. If `addresses` is empty, the node is assigned a new address.
        """
        self._made += 1
        own = tuple(addresses) or (f"10.{self._made >> 16}.{self._made >> 8 & 255}.{self._made & 255}:7000",)
        return SimTransport(self, NodeId(name), own, mesh)

    def readdress(self, transport: SimTransport, addresses: tuple[str, ...]) -> None:
        """Change the interfaces of a running node. Its connections stay."""
        others = {address: each for address, each in self._listeners.items() if each is not transport}
        self._listeners, transport.listens_at = others | dict.fromkeys(addresses, transport), addresses

    # --- faults ---------------------------------------------------------------------------------

    def cut(self, sources: Iterable[NodeId], targets: Iterable[NodeId], *, one_way: bool = False) -> None:
        """Block all traffic from `sources` to `targets`, and also in the other direction unless `one_way` is set."""
        for source in sources:
            for target in targets:
                self._cuts.add((source, target))
                if not one_way:
                    self._cuts.add((target, source))
        self.silenced.unpark_all()

    def firewall(self, nodes: Iterable[NodeId]) -> None:
        """From now on exactly these nodes drop new inbound connections, also after a restart or `heal`."""
        self._firewalled = set(nodes)

    def block_channels(self, sources: Iterable[NodeId], targets: Iterable[NodeId]) -> None:
        """Block the channels of runners between `sources` and `targets`, in both directions. Agents are not affected."""
        pairs = {(source, target) for source in sources for target in targets}
        self._blocked |= pairs | {(target, source) for source, target in pairs}

    def heal(self) -> None:
        """Undo all cuts and blocked channels. Messages that waited pass now."""
        self._cuts.clear()
        self._blocked.clear()
        self._held.unpark_all()

    def disconnect(self, one: NodeId, other: NodeId) -> None:
        """Break the connection between two nodes. Both notice, and either can dial again."""
        self._drop(frozenset((one, other)))

    def stop(self, node: NodeId) -> None:
        self._stopped.add(node)
        self.silenced.unpark_all()

    def resume(self, node: NodeId) -> None:
        self._stopped.discard(node)
        self._held.unpark_all()

    def copy_key(self, node: NodeId, address: str) -> None:
        self._copies[address] = node

    def kill(self, node: NodeId) -> None:
        transport = self._running.get(node)
        if transport is not None:
            self.detach(transport)
            transport.process.cancel()

    # --- for transports and runners -------------------------------------------------------------

    def passes(self, source: NodeId, target: NodeId, *, channel: bool = False, relay: NodeId | None = None) -> bool:
        """Whether a message can pass from `source` to `target` now. Set `channel` for traffic on a runner's channel."""
        if channel and (source, target) in self._blocked:
            return False
        if relay:
            return self.passes(source, relay) and self.passes(relay, target)
        return (source, target) not in self._cuts and not {source, target} & self._stopped

    def delay_seconds(self, relay: NodeId | None) -> float:
        return self.latency_seconds * (2 if relay else 1)

    async def carry(
        self, source: NodeId, target: NodeId, *, channel: bool = False, relay: NodeId | None = None
    ) -> None:
        """Simulate a message's transit: wait for the latency, then until no cut link or stopped node blocks it."""
        await trio.sleep(self.delay_seconds(relay))
        await self.clear(source, target, channel=channel, relay=relay)

    async def clear(
        self, source: NodeId, target: NodeId, *, channel: bool = False, relay: NodeId | None = None
    ) -> None:
        """Wait until a message can pass from `source` to `target`."""
        while not self.passes(source, target, channel=channel, relay=relay):
            await self._held.park()

    def accepts(self, node: NodeId) -> bool:
        """Whether the node has no firewall."""
        return node not in self._firewalled

    def relay_of(self, one: NodeId, other: NodeId) -> NodeId | None:
        """The node that relays the connection of two agents, if any."""
        connection = self.connection(one, other)
        return connection.relay if connection else None

    def ends_with(self, relay: NodeId | None, end: Callable[[], None]) -> None:
        """Register the callback `end`, to be called when the relay node exits."""
        if relay:
            self._relayed[relay].append(end)

    def arrived(self, node: NodeId, kind: str, payload: bytes) -> None:
        self.tell(f"{shared_time()!r} {node} gets {kind} {payload!r}")
        self.received_bytes[node, kind] += len(payload)
        self.received_messages[node, kind] += 1

    def seal(self, author: NodeId, payload: bytes) -> bytes:
        return hmac.digest(self._secret, author.encode(errors="surrogatepass") + b"\0" + payload, hashlib.sha256)

    def attach(self, transport: SimTransport) -> None:
        if transport.node_id in self._running:
            raise BadInput(f"node {transport.node_id} is running already", do="kill it first")
        for address in transport.addresses():
            if address in self._listeners:
                raise BadInput(f"{address} is in use", do="choose another port")
        self._running[transport.node_id] = transport
        self._listeners.update(dict.fromkeys(transport.addresses(), transport))

    def detach(self, transport: SimTransport) -> None:
        """Remove the listeners and connections of an ended process. Repeating this has no effect."""
        if self._running.get(transport.node_id) is not transport:
            return
        del self._running[transport.node_id]
        for address in transport.addresses():
            self._listeners.pop(address, None)
        self._stopped.discard(transport.node_id)
        for pair in [pair for pair, each in self._connections.items() if transport.node_id in {*pair, each.relay}]:
            self._drop(pair)
        for end in self._relayed.pop(transport.node_id, ()):
            end()
        self._held.unpark_all()

    def has_copy_of(self, node: NodeId, address: str) -> bool:
        return self._copies.get(address) == node

    def listener(self, address: str) -> SimTransport | None:
        return self._listeners.get(address)

    def running(self, node: NodeId) -> SimTransport | None:
        return self._running.get(node)

    def connection(self, one: NodeId, other: NodeId) -> _Connection | None:
        return self._connections.get(frozenset((one, other)))

    def neighbours(self, node: NodeId) -> frozenset[NodeId]:
        return frozenset(end for pair in self._connections if node in pair for end in pair if end != node)

    def connect(
        self, dialler: SimTransport, acceptor: SimTransport, dialled_host: str, relay: NodeId | None = None
    ) -> None:
        pair = frozenset((dialler.node_id, acceptor.node_id))
        if known := self._connections.get(pair):
            if known.relay and not relay:
                known.relay, known.ends[acceptor.node_id] = None, dialled_host
            return
        own_host = dialler.addresses()[0].rpartition(":")[0]
        self._connections[pair] = _Connection({dialler.node_id: own_host, acceptor.node_id: dialled_host}, relay=relay)
        dialler.deliver(PeerConnected(acceptor.node_id))
        acceptor.deliver(PeerConnected(dialler.node_id))

    def flood(self, author: NodeId, payload: bytes) -> None:
        """Deliver gossip along open connections, once to each node, by the fewest hops."""
        neighbours: dict[NodeId, list[NodeId]] = defaultdict(list)
        for one, other in map(sorted, self._connections):
            neighbours[one].append(other)
            neighbours[other].append(one)
        delays = {author: 0.0}
        waiting = deque([author])
        while waiting:
            node = waiting.popleft()
            for neighbour in neighbours[node]:
                if neighbour not in delays and self.passes(
                    node, neighbour, relay=(relay := self.relay_of(node, neighbour))
                ):
                    delays[neighbour] = delays[node] + self.delay_seconds(relay)
                    waiting.append(neighbour)
        del delays[author]
        for node, delay in delays.items():
            if self.rng.random() >= self.gossip_loss:
                self._running[node].expect_gossip(author, payload, delay)

    def _drop(self, pair: frozenset[NodeId]) -> None:
        connection = self._connections.pop(pair, None)
        if connection is None:
            return
        connection.lost = True
        for call in connection.calls:
            call.settle(b"", PeerLost("the connection broke", do=CHECK_PEER))
        for node in pair:
            (peer,) = pair - {node}
            if node in self._running:
                self._running[node].deliver(PeerDisconnected(peer))


class SimTransport:
    """One node's access to a `SimNetwork`."""

    def __init__(self, network: SimNetwork, node_id: NodeId, addresses: tuple[str, ...], mesh: str) -> None:
        self.network = network
        self.process = trio.CancelScope()
        """The simulated process. `SimNetwork.kill` ends everything that runs in this scope."""
        self.keyring: Keyring | None = None
        """The node's mesh keys. If both ends of a connection have a keyring, they need a common key."""
        self._node_id, self.listens_at, self._mesh = node_id, addresses, mesh
        self._send_event, self._events = trio.open_memory_channel[TransportEvent](EVENT_QUEUE)
        self._handlers: dict[str, Handler] = {}
        self._slots: dict[NodeId, trio.Semaphore] = defaultdict(lambda: trio.Semaphore(HANDLERS_PER_PEER))
        self._nursery: trio.Nursery | None = None
        self._context = Context()
        """The `contextvars` context of the node's tasks. Its handlers also run in this context, not in the caller's."""
        self._calls_sent = self._calls_served = self._calls_failed = 0
        self._gossip_sent = self._gossip_received = self._gossip_dropped = self._gossip_bytes_sent = 0
        self._strangers_refused = 0

    # --- the Transport protocol -----------------------------------------------------------------

    @property
    def node_id(self) -> NodeId:
        return self._node_id

    @property
    def events(self) -> trio.MemoryReceiveChannel[TransportEvent]:
        return self._events

    def addresses(self) -> tuple[str, ...]:
        return self.listens_at

    def peers(self) -> frozenset[NodeId]:
        return self.network.neighbours(self._node_id) if self._is_running else frozenset()

    def peer_host(self, peer: NodeId) -> str | None:
        connection = self.network.connection(self._node_id, peer) if self._is_running else None
        return connection.ends[peer] if connection and not connection.relay else None

    async def run(self, *, task_status: TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        self.network.attach(self)
        try:
            async with trio.open_nursery() as nursery:
                self._nursery, self._context = nursery, copy_context()
                task_status.started()
                try:
                    await trio.sleep_forever()
                finally:
                    self._nursery = None  # before the nursery closes, so that later messages are dropped
        finally:
            self.network.detach(self)

    async def dial(self, address: str, expected: NodeId | None, timeout_seconds: float) -> NodeId:
        host, _, port = address.rpartition(":")
        if not host or not port.isdecimal():
            raise BadInput(f"{address[:120]!r} is not an address", expected="host:port")
        acceptor = None
        with trio.move_on_after(timeout_seconds) as scope:
            acceptor = self.network.listener(address)
            if acceptor is None:
                await trio.sleep(self.network.latency_seconds)
            elif not self.network.accepts(acceptor.node_id):
                await trio.sleep_forever()
            else:
                await self.network.carry(self._node_id, acceptor.node_id)
                await self.network.carry(acceptor.node_id, self._node_id)
                acceptor = self.network.listener(address)
        if scope.cancelled_caught:
            raise DeadlineExceeded(f"{address} did not answer in {timeout_seconds:g} s")
        if self.network.has_copy_of(self._node_id, address):
            self.deliver(KeyCopied(address))
            raise PeerLost(f"another agent runs at {address} with this node's key", do="see this node's log")
        if acceptor is None or not self._is_running:
            raise PeerLost(f"nobody listens on {address}", do="check that an agent runs there")
        if acceptor is self:
            raise PeerLost(f"{address} is this node itself", expected="another node")
        if expected is not None and acceptor.node_id != expected:
            raise PeerLost(f"{address} is node {acceptor.node_id}", expected=f"node {expected}")
        if not self.proves_membership_to(acceptor):
            acceptor._strangers_refused += 1  # noqa: SLF001
            raise PeerLost(f"{address} is of another mesh", do="join it with its code")
        self.network.connect(self, acceptor, host)
        return acceptor.node_id

    def use_timeouts(self, timeouts: Timeouts) -> None:
        del timeouts  # simulated handshakes take no processor time

    async def disconnect(self, peer: NodeId) -> None:
        self.network.disconnect(self._node_id, peer)
        await trio.lowlevel.checkpoint()

    async def call(self, peer: NodeId, method: str, payload: bytes, timeout_seconds: float) -> bytes:
        if len(payload) > MAX_MESSAGE_BYTES:
            raise BadInput(f"a request of {len(payload)} bytes", expected=f"at most {MAX_MESSAGE_BYTES}")
        connection = self.network.connection(self._node_id, peer) if self._is_running else None
        callee = self.network.running(peer)
        if connection is None or callee is None or callee._nursery is None:  # noqa: SLF001
            await trio.lowlevel.checkpoint()
            raise PeerLost(f"not connected to {peer}", do=CHECK_PEER)
        self._calls_sent += 1
        call = _PendingCall()
        connection.calls.add(call)
        try:
            callee._start(callee._serve, self._node_id, method, payload, call)  # noqa: SLF001
            with trio.move_on_after(timeout_seconds):
                await call.done.wait()
        finally:
            connection.calls.discard(call)
        if not call.done.is_set():
            call.settle(b"", no_reply(peer, timeout_seconds))
        if call.error is not None:
            self._calls_failed += 1
            raise call.error
        return call.answer

    def serve(self, method: str, handler: Handler) -> None:
        self._handlers[method] = handler

    async def publish(self, payload: bytes) -> None:
        if len(payload) > MAX_GOSSIP_BYTES:
            raise BadInput(f"gossip of {len(payload)} bytes", expected=f"at most {MAX_GOSSIP_BYTES}")
        await trio.lowlevel.checkpoint()
        if self._is_running:
            self._gossip_sent += 1
            self._gossip_bytes_sent += len(payload)
            self.network.flood(self._node_id, payload)

    def sign(self, payload: bytes) -> bytes:
        return self.network.seal(self._node_id, payload)

    def verify(self, author: NodeId, payload: bytes, signature: bytes) -> bool:
        return hmac.compare_digest(self.network.seal(author, payload), signature)

    def statistics(self) -> TransportStatistics:
        return TransportStatistics(
            peers=len(self.peers()),
            calls_sent=self._calls_sent,
            calls_served=self._calls_served,
            calls_failed=self._calls_failed,
            gossip_sent=self._gossip_sent,
            gossip_received=self._gossip_received,
            gossip_dropped=self._gossip_dropped,
            gossip_bytes_sent=self._gossip_bytes_sent,
            strangers_refused=self._strangers_refused,
        )

    # --- for the network ------------------------------------------------------------------------

    @property
    def _is_running(self) -> bool:
        return self.network.running(self._node_id) is self

    def proves_membership_to(self, other: SimTransport) -> bool:
        """Simulate the membership handshake with `other` (`transport.membership_proof`); return True if it succeeds."""
        if not (self.keyring and other.keyring):
            return other._mesh == self._mesh
        ends = (self._node_id, self.keyring), (other.node_id, other.keyring)
        versions = [self.network.protocols.get(node, PROTOCOL_VERSION) for node, _ in ends]
        if (lead := versions[0] - versions[1]) != 0:
            self.keyring.on_other_protocol(other.node_id, PROTOCOL_VERSION - lead)
            other.keyring.on_other_protocol(self._node_id, PROTOCOL_VERSION + lead)
            return False
        is_same_key = self.keyring.current.mesh_id == other.keyring.current.mesh_id
        keys = (key for key in self.keyring.keys_for(other.node_id) if self.keyring.admits(other.node_id, key))
        common = next((key for key in keys if other.keyring.admits(self._node_id, key)), None)
        for (node, keyring), (peer, peers_keyring) in (ends, ends[::-1]):
            if common:
                keyring.on_proof(peer, common)
            elif node in peers_keyring.removed:
                keyring.rejected(peer, has_current_key=is_same_key)
        return common is not None

    def deliver(self, event: PeerConnected | PeerDisconnected | KeyCopied) -> None:
        try:
            self._send_event.send_nowait(event)
        except trio.WouldBlock:
            raise AssertionError(f"{EVENT_QUEUE} events wait: nobody reads those of node {self._node_id}") from None

    def expect_gossip(self, author: NodeId, payload: bytes, delay_seconds: float) -> None:
        self._start(self._receive_gossip, author, payload, delay_seconds)

    def _start(self, work: Callable[..., Awaitable[None]], *arguments: object) -> None:
        """Start a task in the node's simulated process, unless the process has exited."""
        if self._nursery is not None:
            self._context.copy().run(self._nursery.start_soon, work, *arguments)

    async def _receive_gossip(self, author: NodeId, payload: bytes, delay_seconds: float) -> None:
        await trio.sleep(delay_seconds)
        if self._events.statistics().current_buffer_used >= GOSSIP_QUEUE:
            self._gossip_dropped += 1
            return
        self._gossip_received += 1
        self.network.arrived(self._node_id, GOSSIP, payload)
        self._send_event.send_nowait(GossipReceived(author, payload))

    async def _serve(self, caller: NodeId, method: str, payload: bytes, call: _PendingCall) -> None:
        """The callee's side of a call. It is not cancelled when the caller disconnects."""
        relay = self.network.relay_of(caller, self._node_id)
        await self.network.carry(caller, self._node_id, relay=relay)
        self.network.arrived(self._node_id, method, payload)
        error: MeshinferError | None = None
        answer = b""
        async with self._slots[caller]:
            try:
                answer = await self._answer(caller, method, payload)
            except MeshinferError as raised:
                # Copy only what a real network would transfer: the error's class, texts and facts, without traceback or
                # context.
                error = type(raised)(raised.what, expected=raised.expected, do=raised.do, **raised.facts)
            except (
                Exception
            ) as bug:  # a bug in a handler must not end the node; it is logged, and tests can check for it
                log.exception("handler of %s failed", method)
                self.network.failures.append(bug)
                error = MeshinferError(f"{method} failed in node {self._node_id}")
        await self.network.carry(self._node_id, caller, relay=relay)
        self.network.arrived(caller, method, answer)
        call.settle(answer, error)

    async def _answer(self, caller: NodeId, method: str, payload: bytes) -> bytes:
        handler = self._handlers.get(method)
        if handler is None:
            raise unknown_method()
        self._calls_served += 1
        if self.keyring:
            await self.keyring.admit_call(caller, method)
        answer = await handler(caller, payload)
        if len(answer) > MAX_MESSAGE_BYTES:
            raise ProtocolError(
                f"an answer of {len(answer)} bytes to {method}", expected=f"at most {MAX_MESSAGE_BYTES}"
            )
        return answer
