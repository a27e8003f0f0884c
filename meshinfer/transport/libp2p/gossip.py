"""Gossip: one topic per mesh. Every message is signed by its author and reaches all nodes in about 10 ms.

The settings are gossipsub 1.1 with degree 3: 6 ms of CPU per message and node in a mesh of 8. Version 1.2
(IDONTWANT) doubles that, and degree 6 doubles it again, to 24 ms (measured). Spam protection is off: it silently
drops more than 10 messages a second from one forwarder, this node's own included. All senders are members, so
limits on size are enough.

Delivery is best effort: nothing here knows whether a message arrived.
"""

from __future__ import annotations

from collections.abc import AsyncIterator

from libp2p.abc import ISubscriptionAPI
from libp2p.custom_types import TProtocol
from libp2p.host.basic_host import BasicHost
from libp2p.peer.id import ID
from libp2p.pubsub.gossipsub import GossipSub
from libp2p.pubsub.pb import rpc_pb2
from libp2p.pubsub.pubsub import Pubsub

from meshinfer.base.errors import ProtocolError
from meshinfer.base.ids import NodeId
from meshinfer.transport.base import MAX_GOSSIP_BYTES, GossipReceived
from meshinfer.transport.libp2p.identity import node_id_of, peer_id_of

PROTOCOL = TProtocol("/meshsub/1.1.0")
HEARTBEAT_SECONDS = 1
"""How often gossipsub repairs its overlay. With the library's default, replacing a lost neighbour takes 120 s."""


def topic_of(mesh_id: str) -> str:
    return f"meshinfer/{mesh_id}/1"


def make_gossip(host: BasicHost, topic: str) -> tuple[Pubsub, GossipSub]:
    """Create the gossip service and router for `topic`. Messages of other topics are not relayed.

    Peers' subscriptions to other topics are still recorded. The topic changes when a node is removed, and a peer may
    switch before this node does.
    """
    router = GossipSub(
        [PROTOCOL],
        degree=3,
        degree_low=2,
        degree_high=4,
        heartbeat_interval=HEARTBEAT_SECONDS,
        spam_protection_enabled=False,
        eclipse_protection_enabled=False,
        adaptive_gossip_enabled=False,
    )
    pubsub = Pubsub(host, router, strict_signing=True)
    check_messages(pubsub, topic)
    return pubsub, router


def check_messages(pubsub: Pubsub, topic: str) -> None:
    """Install the validator for the messages of `topic`. Call this before subscribing."""

    def is_acceptable(_forwarder: ID, message: rpc_pb2.Message) -> bool:
        """Whether a message, whose signature is already verified, has the right topic and size.

        An exception here would terminate the gossip service.
        """
        return list(message.topicIDs) == [topic] and len(message.data) <= MAX_GOSSIP_BYTES

    pubsub.set_topic_validator(topic, is_acceptable, is_async_validator=False)


async def received(subscription: ISubscriptionAPI, own: NodeId) -> AsyncIterator[GossipReceived]:
    """Yield other nodes' gossip messages. The author is the node that signed a message, not its forwarder."""
    while True:
        message = await subscription.get()
        try:
            author = node_id_of(ID(message.from_id))
            peer_id_of(author)
        except ProtocolError:
            continue  # not an Ed25519 key, so the author is not a meshinfer node
        if author != own:
            yield GossipReceived(author, message.data)
