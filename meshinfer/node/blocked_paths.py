"""Records the peers whose runners this node cannot reach, although their agents are connected. Pure.

Channels can be opened if either node can dial the other, or a third one relays (`transport.router`). So a blocked path
means that a firewall changed after the agents connected. The mesh sees such a
path as healthy, and every new epoch that uses it would fail like the last one. Therefore this node lists the blocked
peer on its card for a while, and planners avoid the path if they can.
"""

from __future__ import annotations

from meshinfer.base.ids import NodeId

BLOCKED_SECONDS = 120.0
"""How long a path is avoided after an unanswered dial.

Raising it excludes a node for longer even if it was merely too busy to reply. Lowering it makes more placements lose
several seconds to the same firewall.
"""
MAX_PATHS = 16
"""Maximum length of `NodeCard.blocked`. If a node has more blocked paths, its network needs fixing."""


class BlockedPaths:
    """The blocked paths from this node. `now` is in seconds on a monotonic clock."""

    def __init__(self) -> None:
        self._until: dict[NodeId, float] = {}
        """When the path to each node stops counting as blocked. The most recently blocked node comes last."""

    def unanswered(self, node: NodeId, now: float) -> None:
        """Record that a runner of `node` was dialled and did not answer."""
        self._until.pop(node, None)
        self._until[node] = now + BLOCKED_SECONDS
        if len(self._until) > MAX_PATHS:
            del self._until[next(iter(self._until))]

    def opened(self, node: NodeId) -> None:
        """Record that a channel to `node` has opened."""
        self._until.pop(node, None)

    def blocked(self, now: float) -> frozenset[NodeId]:
        return frozenset(node for node, until in self._until.items() if now < until)
