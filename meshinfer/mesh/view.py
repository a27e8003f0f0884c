"""This node's collection of announcements: the latest from every node. Pure.

*Merging.* Each announcement has an *order*, (incarnation, version), and one with a higher order replaces the others of
its node. If a node signs two different announcements with the same order, the one with the lexicographically greater
payload wins everywhere. So merging is commutative, associative and idempotent: views that received the same
announcements are equal, whatever was lost, repeated or reordered on the way.

*Soft state.* An announcement expires some time after it was received, on the receiver's own clock; clocks of
different nodes are never compared. The order of an expired announcement is remembered, so that a neighbour that
still holds it cannot bring it back; only a newer one is accepted.

*Comparing.* Two large views need not be listed to find out that they are equal. Nodes are divided into `SLICES` by a
hash of their id. Two nodes compare one digest per slice, and list only the slices that differ.

*Own announcement.* No received announcement replaces our own. If one has a higher order than ours (after the home
directory was restored from a backup), it is reported, so that the caller can raise this node's incarnation above it.

*Liveness.* `live` follows the links: from this node to the neighbours that it considers alive or suspect, and from each
live node to those that it announces a link to. When a node dies, each of its neighbours drops its link on its own
evidence, and once the last has done so, the node is gone from every view. Failures thus propagate through the
withdrawal of links, and each link has exactly one writer.
"""

from __future__ import annotations

import functools
import hashlib
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Literal

from meshinfer.base.ids import NodeId
from meshinfer.base.timeouts import Timeouts
from meshinfer.mesh.announcement import Heard
from meshinfer.mesh.neighbours import rarity
from meshinfer.topology.card import NodeCard
from meshinfer.topology.graph import Topology

MergeResult = Literal["new", "changed", "refreshed", "stale", "outbid", "full"]
"""The outcome of merging an announcement into the view.

- new, changed: accepted, and the topology is affected.
- refreshed: accepted, without a significant change.
- stale: ignored.
- outbid: it has this node's own id, and a higher (incarnation, version) than ours.
- full: refused, because the view has its maximum size.
"""

SLICES = 64
"""Number of hash buckets in which two views are compared by digest.

In a mesh of a thousand nodes, each bucket holds 16. The digests take 0.5 KiB, and listing one differing bucket takes 1
KiB. Doubling the bucket count doubles the first cost and halves the second.
"""
SLICE_DIGEST_BYTES = 8

CardVersion = tuple[int, int]
"""A card's (incarnation, version). A higher pair supersedes a lower one."""


@dataclass(frozen=True, slots=True)
class Bounds:
    """Limits on the size and lifetime of received announcements."""

    lifetime_seconds: float = 15.0
    """Time from receiving an announcement until it expires. Large meshes and dormant authors lengthen it.

    It covers seven announcement intervals, or more than three in a quiet mesh (`announcement`). Raising it keeps silent
    nodes in the view for longer.
    """
    doubt_seconds: float = 7.0
    """For this long after declaring a node dead, this node ignores others' announcements of links to it.

    After this time, the other nodes would have detected a real failure too. Most need up to 3 s. A node with stretched
    timeouts, or one that had slow replies from the dead node, needs up to 6.5 s. Gossip adds 0.5 s.

    A lower value makes dead nodes reappear briefly. A higher value delays the return of a live node, but only if this
    node alone cannot reach it and it has not refuted the suspicion.
    """
    max_nodes: int = 2048
    max_bytes: int = 32 * 1024**2
    """Size limit of all held announcements, enough for 2048 cards of 16 KiB."""
    expired_seconds: float = 600.0
    """How long an expired announcement's version is remembered, so that a peer cannot reintroduce it.

    This exceeds the time for which any other view can still hold that announcement.
    """


@dataclass(frozen=True, slots=True)
class _Entry:
    heard: Heard
    received: float


@dataclass(frozen=True, slots=True)
class ViewStatistics:
    nodes: int
    size_bytes: int
    expired: int


class View:
    """The latest announcement of each node, this one included. `now` is in seconds on a monotonic clock."""

    def __init__(self, own: Heard, bounds: Bounds | None = None) -> None:
        self._bounds = bounds or Bounds()
        self._own = own
        self._entries: dict[NodeId, _Entry] = {}
        """Announcements of other nodes that had not expired at the last `expire`."""
        self.timeouts = Timeouts()
        """Extends each announcement's lifetime while a neighbour is slow to answer."""
        self._expired: dict[NodeId, tuple[CardVersion, float, str]] = {}
        """For each node whose announcement expired: that announcement's version, its expiry time and the node's name."""
        self._bytes = 0

    # --- writing --------------------------------------------------------------------------------

    def set_own(self, own: Heard) -> None:
        """Replace this node's own announcement. Only `Gossip.publish` calls this."""
        self._own = own

    def merge(self, heard: Heard, now: float) -> MergeResult:
        """Store a validated announcement if it is its author's newest, and return the outcome."""
        author = heard.author
        if author == self._own.author:
            return "outbid" if heard.card.order > self._own.card.order else "stale"
        old = self._entries.get(author)
        if old is not None and _rank(heard) <= _rank(old.heard):
            return "stale"
        if author in self._expired and heard.card.order <= self._expired[author][0]:
            return "stale"
        if not self._evict_to_fit(heard, old, now):
            return "full"
        old = self._entries.get(author)  # making room may have dropped the author's expired entry
        self._expired.pop(author, None)
        self._entries[author] = _Entry(heard, now)
        self._bytes += heard.size_bytes - (old.heard.size_bytes if old else 0)
        if old is None:
            return "new"
        return "refreshed" if heard.says_the_same_as(old.heard) else "changed"

    def expire(self, now: float) -> tuple[NodeId, ...]:
        """Drop expired announcements; returns their authors."""
        gone = tuple(node for node, entry in self._entries.items() if self._has_expired(entry, now))
        for node in gone:
            self._drop(node, now)
        for node, (_, since, _) in list(self._expired.items()):
            if now - since >= self._bounds.expired_seconds:
                del self._expired[node]
        return gone

    def forget(self, node: NodeId, now: float) -> None:
        """Let the announcement of `node` expire now."""
        if node in self._entries:
            self._drop(node, now)

    # --- reading --------------------------------------------------------------------------------

    @property
    def own(self) -> Heard:
        return self._own

    def get(self, node: NodeId) -> Heard | None:
        """The latest announcement of `node`; None if none is held."""
        if node == self._own.author:
            return self._own
        entry = self._entries.get(node)
        return entry.heard if entry else None

    def name(self, node: NodeId) -> str:
        """The name on `node`'s card, also if that has expired; empty if none is known."""
        if node in self._expired:
            return self._expired[node][2]
        heard = self.get(node)
        return heard.card.name if heard else ""

    @property
    def count(self) -> int:
        """Number of announcements held, this node's own included."""
        return len(self._entries) + 1

    def nodes(self) -> frozenset[NodeId]:
        """All nodes with an announcement, alive or not, and this node."""
        return frozenset(self._entries) | {self._own.author}

    def age_seconds(self, node: NodeId, now: float) -> float:
        """Time since `node`'s announcement was received; infinite if none is held."""
        entry = self._entries.get(node)
        return now - entry.received if entry else float("inf")

    def known(self, slices: Collection[int] = ()) -> tuple[tuple[NodeId, int, int], ...]:
        """List (node, incarnation, version) for up to `max_nodes` stored or expired announcements.

        A peer uses this list to send only newer announcements. `slices` restricts it to those hash buckets; empty means
        all.
        """
        orders = {node: entry.heard.card.order for node, entry in self._entries.items()}
        orders[self._own.author] = self._own.card.order
        for node, (order, _, _) in self._expired.items():
            if len(orders) >= self._bounds.max_nodes:
                break
            orders[node] = order
        listed = ((node, *order) for node, order in sorted(orders.items()) if not slices or slice_of(node) in slices)
        return tuple(listed)[: self._bounds.max_nodes]

    def digests(self) -> tuple[bytes, ...]:
        """Digest the held card versions for anti-entropy, with one digest per hash bucket of node ids.

        Views with equal versions have equal digests.
        """
        hashes = [hashlib.blake2b(digest_size=SLICE_DIGEST_BYTES) for _ in range(SLICES)]
        for node, incarnation, version in self.known():
            hashes[slice_of(node)].update(f"{node} {incarnation} {version} ".encode())
        return tuple(each.digest() for each in hashes)

    def newer_than(self, known: Iterable[tuple[NodeId, int, int]], slices: Collection[int] = ()) -> list[Heard]:
        """Return the announcements that are missing from a peer's `known` list, or newer than listed there.

        This node's own comes first, and the rest are sorted by id. `slices` restricts them to those hash buckets; empty
        means all.
        """
        theirs = {node: (incarnation, version) for node, incarnation, version in known}
        held = [self._own, *(self._entries[node].heard for node in sorted(self._entries))]
        return [
            heard
            for heard in held
            if heard.card.order > theirs.get(heard.author, (-1, -1))
            and (not slices or slice_of(heard.author) in slices)
        ]

    def live(self, neighbours: Collection[NodeId], dead_since: Mapping[NodeId, float], now: float) -> frozenset[NodeId]:
        """All live nodes with a card, and this node.

        Args:
            neighbours: the nodes that this node considers alive, suspects included.
            dead_since: for each node that this node has declared dead, the time at which it did so.
            now: announcements that have expired by then do not count.
        """
        own = self._own.author
        living: set[NodeId] = {own}
        waiting = list(neighbours)
        while waiting:
            node = waiting.pop()
            entry = self._entries.get(node)
            if node in living or entry is None or self._has_expired(entry, now) or entry.heard.card.leaving:
                continue
            living.add(node)
            for link in entry.heard.links:
                if link.target in living:
                    continue
                verdict = dead_since.get(link.target)
                if verdict is None or entry.received >= verdict + self._bounds.doubt_seconds:
                    waiting.append(link.target)
        return frozenset(living)

    def topology(self, live: Collection[NodeId], own_card: NodeCard) -> Topology:
        """The cards of the `live` nodes and the links between them.

        `own_card` is this node's current card, which may be newer than its last announcement. Links are taken from
        announcements only, also this node's own, so that nodes with equal views have equal topologies.
        """
        held = [heard for node in live if (heard := self.get(node)) is not None]
        cards = (own_card if heard.author == own_card.node_id else heard.card for heard in held)
        return Topology.of(cards, (link for heard in held for link in heard.links))

    def statistics(self) -> ViewStatistics:
        return ViewStatistics(len(self._entries) + 1, self._bytes + self._own.size_bytes, len(self._expired))

    # --- internals ------------------------------------------------------------------------------

    def _has_expired(self, entry: _Entry, now: float) -> bool:
        lifetime_seconds = self._bounds.lifetime_seconds * rarity(self.count) * entry.heard.slowdown
        return now - entry.received >= self.timeouts.extended(lifetime_seconds)

    def _drop(self, node: NodeId, now: float) -> None:
        entry = self._entries.pop(node)
        self._bytes -= entry.heard.size_bytes
        self._expired[node] = (entry.heard.card.order, now, entry.heard.card.name)
        if len(self._expired) > self._bounds.max_nodes:
            del self._expired[next(iter(self._expired))]  # dicts keep insertion order, so this drops the oldest entry

    def _evict_to_fit(self, heard: Heard, old: _Entry | None, now: float) -> bool:
        """Whether `heard` fits, after dropping expired announcements if necessary. Live nodes are never dropped."""
        if self._fits(heard, old):
            return True
        self.expire(now)
        return self._fits(heard, self._entries.get(heard.author))

    def _fits(self, heard: Heard, old: _Entry | None) -> bool:
        nodes = len(self._entries) + 1 + (old is None)
        size = self._bytes + heard.size_bytes - (old.heard.size_bytes if old else 0)
        return nodes <= self._bounds.max_nodes and size <= self._bounds.max_bytes


@functools.lru_cache(maxsize=8192)
def slice_of(node: NodeId) -> int:
    return hashlib.blake2b(node.encode(), digest_size=1).digest()[0] % SLICES


def _rank(heard: Heard) -> tuple[CardVersion, bytes]:
    return (heard.card.order, heard.signed.payload)
