"""Finds the nodes that are running but cannot be reached by any route. Pure.

Multicast DNS often passes firewalls that block TCP, so two laptops may hear each other and never connect. mDNS caches
repeat the record of a node that has exited, so only a new record shows that it is running.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass

from meshinfer.base.ids import NodeId

WARN_AFTER_SECONDS = 8.0
"""Delay before warning that a running node is unreachable. It lets both ends dial and try relays.

A lower value would cause warnings about nodes that are merely slow to connect.
"""
HEARD_SECONDS = 330.0
"""How long an mDNS record counts as a sign of life. A node announces itself at least every five minutes."""
LATE_RECORD_SECONDS = 3.0
"""mDNS records are ignored for this long after a disconnection, because they may have been sent before it."""
KNOWN_RECORDS = 8
"""Number of mDNS records remembered per node, so that a cached repeat is not taken for a sign of life.

One is not enough, because the IPv4 and IPv6 caches repeat different records in turn.
"""
MAX_NODES = 64


@dataclass(frozen=True, slots=True)
class Sighting:
    name: str
    platform: str
    since: float
    until: float
    """When the node will count as switched off, unless there is another sign of life."""


class UnreachedNodes:
    """Tracks nodes that show signs of life but are not connected. `now` is in seconds on a monotonic clock."""

    def __init__(self) -> None:
        self._nodes: dict[NodeId, Sighting] = {}
        self._records: dict[NodeId, tuple[str, ...]] = {}
        self._names: dict[NodeId, str] = {}
        self._ignored_until: dict[NodeId, float] = {}

    def announced(self, node: NodeId, name: str, platform: str, record: str, now: float) -> None:
        """Count an mDNS announcement of `node` as a sign of life if `record`, its unique marker, is new."""
        known = self._records.pop(node, ())
        if record not in known and now >= self._ignored_until.get(node, now):
            self.runs(node, name, platform, now, HEARD_SECONDS)
        self._records[node] = (record, *(each for each in known if each != record))[:KNOWN_RECORDS]
        self._names[node] = name
        if len(self._records) > MAX_NODES:
            oldest = next(iter(self._records))
            del self._records[oldest], self._names[oldest]

    def name(self, node: NodeId) -> str:
        """The name in the latest mDNS announcement of `node`, or an empty string."""
        return self._names.get(node, "")

    def runs(self, node: NodeId, name: str, platform: str, now: float, seconds: float) -> None:
        """Record a sign of life of `node` that stays valid for `seconds`."""
        if (known := self._nodes.get(node)) or len(self._nodes) < MAX_NODES:
            self._nodes[node] = Sighting(name, platform, known.since if known else now, now + seconds)

    def disconnected(self, node: NodeId, now: float) -> None:
        """Forget `node` after a disconnection and briefly ignore its records: it may have exited just after announcing."""
        self.forget((node,))
        self._ignored_until = {other: until for other, until in self._ignored_until.items() if now < until}
        self._ignored_until[node] = now + LATE_RECORD_SECONDS

    def forget(self, reached: Collection[NodeId]) -> None:
        self._nodes = {node: each for node, each in self._nodes.items() if node not in reached}

    def oldest(self, now: float) -> Sighting | None:
        """Return the node that has been unreachable the longest, or None if that is under `WARN_AFTER_SECONDS`."""
        self._nodes = {node: each for node, each in self._nodes.items() if now < each.until}
        return next((each for each in self._nodes.values() if now >= each.since + WARN_AFTER_SECONDS), None)
