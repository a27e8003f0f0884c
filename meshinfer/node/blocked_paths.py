"""Records the peers whose runners this node cannot reach, although their agents are connected. Pure.

Channels can be opened if either node can dial the other, or a third one relays (`transport.router`). So a blocked path
means that a firewall changed after the agents connected. The mesh sees such a
path as healthy, and every new epoch that uses it would fail like the last one. Therefore this node lists the blocked
peer on its card for a while, and planners avoid the path if they can.
"""

from __future__ import annotations

from meshinfer.base.ids import NodeId

BLOCKED_SECONDS = 120.0
"""How long planners avoid connecting this node to a peer after a dial to that peer's runner went unanswered.

Raising it excludes a node for longer even if it was merely too busy to reply. Lowering it makes more placements lose
several seconds to the same firewall.
"""
MAX_PATHS = 16
"""Maximum number of peers that a card lists as having unreachable runners. With more, the network needs fixing."""


class BlockedPaths:
    """The peers whose runners recently left this node's dials unanswered. `now` is in seconds on a monotonic clock."""

    def __init__(self) -> None:
        self._until: dict[NodeId, float] = {}
        """Until when each peer's runners count as unreachable. The peer with the latest failed dial comes last."""

    def unanswered(self, node: NodeId, now: float) -> None:
        """Record that a runner of `node` was dialled and did not answer."""
        self._until.pop(node, None)
        self._until[node] = now + BLOCKED_SECONDS
        if len(self._until) > MAX_PATHS:
            del self._until[next(iter(self._until))]

    def opened(self, node: NodeId) -> None:
        """Record that a channel to a runner of `node` has opened, which proves its runners reachable."""
        self._until.pop(node, None)

    def blocked(self, now: float) -> frozenset[NodeId]:
        return frozenset(node for node, until in self._until.items() if now < until)
