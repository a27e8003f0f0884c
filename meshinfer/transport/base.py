"""The interface to the control-plane network between agents.

Two implementations: `transport.libp2p` and the simulated `extras.simulator.network.SimNetwork`; one
conformance suite runs against both. The interface is for small messages; activations use direct
connections (`transport.tls`).

A caller may assume:
- A connected peer has proved its node id and its knowledge of the mesh key.
- `call` ends by its deadline: with the reply, with the error that the peer's handler raised, or
  with `PeerLost` / `DeadlineExceeded`. Cancelling a call affects no other call.
- `publish` is best effort: messages may be lost, repeated or reordered.
- Events are delivered in the order in which they happened, and `PeerDisconnected` follows when all
  connections to that peer are gone.
A caller may not assume that a connected peer makes progress: a stopped process keeps its sockets open.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Protocol

import trio
from trio import TaskStatus

from meshinfer.base.errors import DeadlineExceeded, Refused
from meshinfer.base.ids import NodeId
from meshinfer.base.timeouts import Timeouts

MAX_GOSSIP_BYTES = 64 * 1024
"""The size limit for a gossip message. RPC requests and replies are limited by `wire.codec.MAX_MESSAGE_BYTES`."""
CHECK_PEER = "`meshinfer doctor` shows whether it is asleep, overloaded or on a bad link"


def no_reply(peer: NodeId, seconds: float) -> DeadlineExceeded:
    return DeadlineExceeded(f"{peer} did not respond in {seconds:.3g} s", do=CHECK_PEER)


def unknown_method() -> Refused:
    return Refused("another laptop is still starting, or runs another version", do="`meshinfer status` shows versions")


@dataclass(frozen=True, slots=True)
class PeerConnected:
    peer: NodeId


@dataclass(frozen=True, slots=True)
class PeerDisconnected:
    peer: NodeId


@dataclass(frozen=True, slots=True)
class GossipReceived:
    author: NodeId
    """The node that published and signed the message, not the one that forwarded it."""
    payload: bytes


@dataclass(frozen=True, slots=True)
class KeyCopied:
    """Event: another process has proved that it holds this node's identity key. It recurs at each handshake."""

    address: str
    """The `host:port` at which the process with the copied key claims to listen."""


TransportEvent = PeerConnected | PeerDisconnected | GossipReceived | KeyCopied
Call = Callable[[NodeId, str, bytes, float], Awaitable[bytes]]
"""The signature of an RPC call. Implemented by `Transport.call`, and by `mesh.Mesh.call`, which connects if needed."""
Handler = Callable[[NodeId, bytes], Awaitable[bytes]]
"""An RPC handler: (calling peer, request) → reply. A MeshinferError that it raises is sent to the caller."""


@dataclass(frozen=True, slots=True)
class TransportStatistics:
    peers: int
    calls_sent: int
    calls_served: int
    calls_failed: int
    gossip_sent: int
    gossip_received: int
    gossip_dropped: int
    gossip_bytes_sent: int
    strangers_refused: int


class Transport(Protocol):
    """One node's access to the network."""

    @property
    def node_id(self) -> NodeId: ...

    @property
    def events(self) -> trio.MemoryReceiveChannel[TransportEvent]:
        """Connection and gossip events, for a single reader. Gossip is dropped and counted when the buffer is full."""
        ...

    def addresses(self) -> tuple[str, ...]:
        """The addresses at which peers can dial this node now: `host:port` per usable interface, never a wildcard."""
        ...

    def peers(self) -> frozenset[NodeId]:
        """The peers that are connected now."""
        ...

    def peer_host(self, peer: NodeId) -> str | None:
        """The remote IP address of the connection to `peer`, which is known to work; None if there is no direct one."""
        ...

    async def run(self, *, task_status: TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Listen and serve until cancelled. Raises BadInput if the port is in use."""
        ...

    async def dial(self, address: str, expected: NodeId | None, timeout_seconds: float) -> NodeId:
        """Connect to `host:port`. Raises PeerLost if `expected` is given and another node answers."""
        ...

    def use_timeouts(self, timeouts: Timeouts) -> None:
        """Let `timeouts` extend the time limits for handshakes and for silent connections."""

    async def disconnect(self, peer: NodeId) -> None:
        """Close all connections to `peer`. Either side may dial again."""
        ...

    async def call(self, peer: NodeId, method: str, payload: bytes, timeout_seconds: float) -> bytes: ...

    def serve(self, method: str, handler: Handler) -> None:
        """Register the handler of `method`. Handlers run concurrently, up to a limit per peer."""
        ...

    async def publish(self, payload: bytes) -> None: ...

    def sign(self, payload: bytes) -> bytes:
        """Sign with this node's identity key."""
        ...

    def verify(self, author: NodeId, payload: bytes, signature: bytes) -> bool:
        """Whether `author` signed `payload`. Never raises: malformed input returns False."""
        ...

    def statistics(self) -> TransportStatistics: ...
