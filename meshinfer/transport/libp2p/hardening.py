"""Workarounds for defects of py-libp2p 0.8.1. Each function explains what goes wrong without it.

The workarounds replace attributes of instances, so other users of the library are not affected. They depend
on private names, which another version may rename. `check_names` therefore verifies all of them at start, and
the agent does not start if one is missing, because it would run without that protection.
tests/transport/test_attacks.py tests the workarounds.
"""

from __future__ import annotations

import logging
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from importlib import metadata
from typing import Any
from weakref import WeakKeyDictionary

import trio
from libp2p.abc import INetStream
from libp2p.host.basic_host import BasicHost, _IdentifyNotifee  # pyright: ignore[reportPrivateUsage]
from libp2p.identity.identify.identify import ID as IDENTIFY
from libp2p.identity.identify_push.identify_push import ID_PUSH as IDENTIFY_PUSH
from libp2p.network.exceptions import SwarmException
from libp2p.network.stream.exceptions import StreamError
from libp2p.network.swarm import Swarm
from libp2p.peer.id import ID
from libp2p.pubsub.gossipsub import GossipSub
from libp2p.pubsub.pb import rpc_pb2
from libp2p.pubsub.pubsub import Pubsub
from libp2p.stream_muxer.yamux.yamux import DEFAULT_WINDOW_SIZE, YamuxStream

from meshinfer.base.errors import MeshinferError
from meshinfer.base.locks import Locks
from meshinfer.base.ticks import own_dormancy, sleep_to_tick
from meshinfer.transport.vendored import PIN

log = logging.getLogger(__name__)

REMEMBERED_MESSAGES = 64
"""Messages that libp2p keeps to detect reused sequence numbers: a few seconds of gossip in a mesh of 100 nodes."""
STREAMS_PER_PEER = 64
"""Inbound streams that a peer may have open. A member needs three: gossip, calls and an occasional ping."""

# Undocumented attributes of py-libp2p that this package calls, wraps or replaces.
_PUBSUB_TASKS = ("push_msg", "_replay_recent_messages", "_handle_new_peer_with_retry")
_ROUTER_TASKS = ("on_peer_subscribed", "flush_pending_messages", "handle_rpc")
_ROUTER_NAMES = (
    *_ROUTER_TASKS,
    "equivocation_detection",
    "scorer",
    "_maintain_mesh_quality",
    "_check_back_off",
    "_check_graft_flood_protection",
)
_SWARM_NAMES = (
    "add_conn",
    "auto_connector",
    "upgrader",
    "connections",
    "notifees",
    "remove_notifee",
    "set_stream_handler",
)
_HOST_NAMES = ("_swarm_stream_handler", "multiselect_client", "remove_stream_handler", "get_addrs")
_UPGRADER_NAMES = ("upgrade_security", "upgrade_connection", "security_multistream")
_PUBSUB_NAMES = (
    *_PUBSUB_TASKS,
    "_handle_new_peer",
    "_handle_dead_peer",
    "counter",
    "write_msg",
    "_forget_all_subscriptions",
    "_peer_is_connected",
    "_is_subscribed_to_msg",
    "_is_msg_seen",
)


def check_names(host: BasicHost, pubsub: Pubsub, router: GossipSub) -> None:
    """Check that the library has every undocumented name that this package uses.

    Raises:
        MeshinferError: a name is missing. The message names the version that has all of them.
    """
    swarm = host.get_network()
    upgrader = getattr(swarm, "upgrader", None)
    required: tuple[tuple[object, tuple[str, ...]], ...] = (
        (host, _HOST_NAMES),
        (swarm, _SWARM_NAMES),
        (upgrader, _UPGRADER_NAMES),
        (getattr(upgrader, "security_multistream", None), ("secure_inbound", "secure_outbound")),
        (getattr(swarm, "auto_connector", None), ("maybe_connect", "run_background_task")),
        (pubsub, _PUBSUB_NAMES),
        (router, _ROUTER_NAMES),
        (YamuxStream, ("_auto_tune_and_send_window_update",)),
    )
    for owner, names in required:
        for name in names:
            if not hasattr(owner, name):
                raise MeshinferError(
                    f"libp2p {metadata.version('libp2p')} has no {type(owner).__name__}.{name}, which meshinfer needs",
                    expected=f"libp2p {PIN}",
                    do="install meshinfer again, with `pip install --force-reinstall` or from a clone with `./scripts/install`",
                )


def harden_host(host: BasicHost, swarm: Swarm, may_speak: Callable[[object], bool]) -> None:
    """Contain errors within one stream, and limit the number of streams per peer.

    Without this, an exception in a handler, or a protocol name that is not UTF-8, terminates the whole node. An
    end-of-stream error that escapes a handler would also leave a dead connection that appears alive.

    `may_speak` tells whether the peer of a muxed connection has proved its membership.
    """
    inner = host._swarm_stream_handler  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]
    streams: Counter[bytes] = Counter()

    async def handle(stream: INetStream) -> None:
        peer = stream.muxed_conn.peer_id.to_bytes()
        if not may_speak(stream.muxed_conn) or streams[peer] >= STREAMS_PER_PEER:
            await reset(stream)
            return
        streams[peer] += 1
        acknowledge_seldom(stream)
        try:
            await inner(stream)
        except* (StreamError, EOFError) as ended:  # normal when the peer or its connection ends
            log.debug("a stream of %s ended: %r", stream.muxed_conn.peer_id, ended.exceptions[0])
            await reset(stream)
        except* Exception:  # any error concerns only this stream
            log.debug("a stream of %s failed", stream.muxed_conn.peer_id, exc_info=True)
            await reset(stream)
        finally:
            streams[peer] -= 1
            if not streams[peer]:
                del streams[peer]

    swarm.set_stream_handler(handle)
    # Make the libp2p host report no addresses, which it would otherwise compute for every message. It needs none,
    # because the module `connections` does the listening.
    host.get_addrs = list


def acknowledge_seldom(stream: INetStream) -> None:
    """Send Yamux window updates only after half of the window has been read, as Yamux intends.

    The library sends one after every read, as a separate encrypted message, and grants twice what was read. These
    updates were a third of all messages between two idle nodes. The sender can always use the other half of the window.
    """
    muxed_stream = getattr(stream, "muxed_stream", None)
    if not isinstance(muxed_stream, YamuxStream):
        return
    acknowledge = muxed_stream._auto_tune_and_send_window_update  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]
    unacknowledged = 0

    async def acknowledge_half(*, bytes_read: int = 0) -> None:
        nonlocal unacknowledged
        unacknowledged += bytes_read
        if unacknowledged >= DEFAULT_WINDOW_SIZE // 2:
            count, unacknowledged = unacknowledged, 0
            await acknowledge(bytes_read=count)

    muxed_stream._auto_tune_and_send_window_update = acknowledge_half  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]


def remove_auto_connector(swarm: Swarm) -> None:
    """Stop libp2p from dialling addresses that peers gossip. Our own membership protocol decides whom to dial."""

    async def connect_nobody(nursery: trio.Nursery | None = None) -> None:
        del nursery
        await trio.lowlevel.checkpoint()

    swarm.auto_connector.maybe_connect = connect_nobody
    swarm.auto_connector.run_background_task = connect_nobody  # the original task wakes every 5 s


def remove_identify(host: BasicHost, swarm: Swarm) -> None:
    """Remove libp2p's identify protocol. Nodes already gossip that information, the protocol takes two streams per
    connection, and a removed protocol cannot be attacked.
    """
    for notifee in [notifee for notifee in swarm.notifees if isinstance(notifee, _IdentifyNotifee)]:
        swarm.remove_notifee(notifee)
    for protocol in (IDENTIFY, IDENTIFY_PUSH):
        host.remove_stream_handler(protocol)


def harden_pubsub(pubsub: Pubsub, router: GossipSub) -> None:
    """Keep gossip working after malformed messages, restarts and broken streams."""
    # Start sequence numbers from the time in nanoseconds. The library uses seconds, so after a quick restart peers
    # would drop this node's messages as duplicates (0 of 40 delivered, measured).
    pubsub.counter = time.time_ns()
    # Catch the errors of libp2p's gossip tasks. Otherwise one message with a malformed key or author terminates the
    # service and the node.
    for name in _PUBSUB_TASKS:
        setattr(pubsub, name, _contained(getattr(pubsub, name), name))
    for name in _ROUTER_TASKS:
        setattr(router, name, _contained(getattr(router, name), name))
    _retry_opening(pubsub)
    _write_one_at_a_time(pubsub)
    _remember_subscriptions(pubsub)
    _skip_duplicates(pubsub)
    _accept_all_members(router)
    _slow_dormant_heartbeats(router)
    # Shrink the cache that detects reused sequence numbers. The library keeps 1000 messages with their parse buffers,
    # which made an idle agent in a mesh of three grow by 14 MiB an hour (measured).
    router.equivocation_detection = _Latest(REMEMBERED_MESSAGES)


def _accept_all_members(router: GossipSub) -> None:
    """Turn off peer scores, back-off and flood protection. They defend against untrusted peers, and all peers are members.

    With scores, a node grafts more neighbours at every heartbeat and prunes those with the lowest score, which are the
    same ones at every node. A pruned peer that asks again is refused for a minute, and then refuses the other node for
    as long. In a mesh of eight, one or two nodes permanently had no neighbour, and the others kept grafting and pruning
    (measured). Without scores, all nodes have two to four neighbours within a second, and these stay the same.

    The back-off also uses the wall clock: after the clock is set back by an hour, it would refuse every peer for an hour.
    """

    def must_wait(peer: ID, topic: str) -> bool:
        del peer, topic
        return False

    def may_ask(peer_id: ID, topic: str) -> bool:
        del peer_id, topic
        return True

    router.scorer = None
    router._check_back_off = must_wait  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]
    router._check_graft_flood_protection = may_ask  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]


_DORMANT_HEARTBEAT_SECONDS = 30.0
"""The longest gossip heartbeat in an idle mesh. A message is advertised for three heartbeats, which must take less than
the 120 s after which peers forget it and would fetch it again.
"""


def _slow_dormant_heartbeats(router: GossipSub) -> None:
    """While the mesh is idle, delay each gossip heartbeat until the node's next periodic wake-up, to save power.

    A longer `heartbeat_interval` would not end when the node wakes, so a new peer would wait for its first gossip.
    """
    last_step = router._maintain_mesh_quality  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]

    async def finish_heartbeat(topic: str) -> None:
        await last_step(topic)
        if own_dormancy().is_dormant:
            await sleep_to_tick(router.heartbeat_interval, _DORMANT_HEARTBEAT_SECONDS)

    router._maintain_mesh_quality = finish_heartbeat  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]


class _Latest(dict[bytes, rpc_pb2.Message]):
    """Keeps only the `max_messages` entries that were added last."""

    def __init__(self, max_messages: int) -> None:
        super().__init__()
        self._max_messages = max_messages

    def __setitem__(self, key: bytes, message: rpc_pb2.Message) -> None:
        if len(self) >= self._max_messages:
            del self[next(iter(self))]
        super().__setitem__(key, message)


def _retry_opening(pubsub: Pubsub) -> None:
    """Retry opening a gossip stream after any error.

    The library opens the stream on any one connection to the peer. If that connection breaks at this moment, the library
    gives up even if another connection is alive, and no gossip reaches the peer any more. This is common: when two nodes
    dial each other after a stall, one of the connections always ends (13 of 20 pairs had no gossip stream, measured).
    While the peer is connected, the library does retry after a SwarmException, so every error is turned into one.
    """
    open_stream = pubsub._handle_new_peer  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]
    opening = Locks[ID]()

    async def open_or_retry(peer_id: ID) -> None:
        # Open one stream per peer at a time. If two open at once, the library loses track of the first and its writer
        # task.
        try:
            async with opening.hold(peer_id):
                await open_stream(peer_id)
        except Exception as error:
            raise SwarmException(f"no gossip stream to {peer_id}: {error!r}") from error
        if peer_id in pubsub.peers and not pubsub._peer_is_connected(peer_id):  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]
            pubsub._handle_dead_peer(peer_id)  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]

    pubsub._handle_new_peer = open_or_retry  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]


def _write_one_at_a_time(pubsub: Pubsub) -> None:
    """Serialise writes to a gossip stream, and omit the sender's signed address list.

    The library replays recent messages in one task while another task writes new ones to the same stream. Messages
    above 64 KiB are then interleaved, and the peer resets the stream because it cannot parse them.

    The address list is always empty here, because cards carry the addresses. But every receiver of every copy would
    check its signature. That is one of the two signatures per announcement, and it would be checked four times in a
    mesh of five.
    """
    write = pubsub.write_msg
    locks: WeakKeyDictionary[INetStream, trio.Lock] = WeakKeyDictionary()

    async def write_alone(stream: INetStream, rpc_msg: rpc_pb2.RPC) -> bool:
        rpc_msg.ClearField("senderRecord")
        async with locks.setdefault(stream, trio.Lock()):
            return await write(stream, rpc_msg)

    pubsub.write_msg = write_alone


def _remember_subscriptions(pubsub: Pubsub) -> None:
    """Keep a peer's subscriptions until it disconnects.

    When a gossip stream breaks but its connection does not, the library opens another stream and forgets the peer's
    subscriptions. The peer resends its subscriptions only when it opens a stream itself, so it would receive no more
    gossip. Keeping them is safe: a subscription changes only when the mesh key does, and the member announces the
    change.
    """
    forget = pubsub._forget_all_subscriptions  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]

    def forget_if_disconnected(peer_id: ID) -> None:
        if not pubsub._peer_is_connected(peer_id):  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]
            forget(peer_id)

    pubsub._forget_all_subscriptions = forget_if_disconnected  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]


def _skip_duplicates(pubsub: Pubsub) -> None:
    """Drop duplicate messages before the library starts a task for them.

    In a full mesh every neighbour sends a copy of each message. The library starts a task for each copy, which takes
    0.2 ms because it searches all tasks for the parent. Checking for a duplicate first takes 0.01 ms.
    """
    is_for_us = pubsub._is_subscribed_to_msg  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]

    def is_new_for_us(msg: rpc_pb2.Message) -> bool:
        # Only messages with a valid signature are marked as seen, so nobody can suppress the message of another node.
        return is_for_us(msg) and not pubsub._is_msg_seen(msg)  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]

    pubsub._is_subscribed_to_msg = is_new_for_us  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]


def _contained(task: Callable[..., Awaitable[Any]], name: str) -> Callable[..., Awaitable[None]]:
    async def contained(*arguments: Any, **named: Any) -> None:
        try:
            await task(*arguments, **named)
        except Exception:  # any error concerns only one message of one peer
            log.debug("gossip: %s failed", name, exc_info=True)

    return contained


async def reset(stream: INetStream) -> None:
    """Reset a stream. Takes at most a second, is not interrupted by cancellation, and never raises."""
    with trio.move_on_after(1, shield=True):
        try:
            await stream.reset()
        except Exception:  # the stream is abandoned in any case
            log.debug("a stream could not be reset", exc_info=True)
