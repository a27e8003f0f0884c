"""Chooses the nodes to stay connected to: all of them in a small mesh, a few in a large one. Pure.

Each connection is probed and carries gossip, so a node should have a bounded number of them in a mesh of any size.
Every pair of nodes has a weight, a hash of the two ids, and each node wants the peers with the lowest weights
(rendezvous hashing, applied to pairs). Both ends compute the same weight without communicating, and a node that joins
or leaves changes only its own pairs. The resulting graph is random with a minimum degree of `NEIGHBOURS`, so it stays
connected even after several nodes are lost. Each node chooses 8 neighbours and is also chosen by other nodes, which
gives 11 or 12 connections in total.
"""

from __future__ import annotations

import functools
import hashlib
from collections.abc import Collection
from dataclasses import dataclass

from meshinfer.base.ids import NodeId

FULL_MESH_NODES = 16
"""Largest mesh that is fully connected, so that every link is measured and known to the planner."""
NEIGHBOURS = 8
"""Number of neighbours that each node chooses in a mesh larger than `FULL_MESH_NODES`."""
MAX_WEIGHED = 4096
"""Size of the cache of node pair hashes: twice the number of nodes that a view can hold.

The hashes are cached because every event needs them, and computing 1,000 takes 2 ms.
"""
STRANGERS = 8
"""Maximum number of parallel dials to strangers while this node has too few neighbours.

A stranger is a node that is known only from discovery or the address book.
"""
STRANGERS_WHEN_CONTENT = 2
"""Maximum number of parallel dials to strangers (nodes without a card) once this node has enough neighbours.

These dials heal a partition, because all nodes on the other side are then strangers.
"""


@dataclass(frozen=True, slots=True)
class Wanted:
    """The nodes to connect to, the most wanted first."""

    neighbours: tuple[NodeId, ...]
    strangers: tuple[NodeId, ...]
    """Nodes known only from discovery or the address book. They may no longer be running."""
    strangers_at_once: int


def rarity(nodes: int) -> float:
    """Return the factor by which announcement intervals are lengthened in a mesh of `nodes` nodes.

    Each node then receives no more announcements per second than in a mesh of `FULL_MESH_NODES`.
    """
    return max(1.0, nodes / FULL_MESH_NODES)


def wanted(
    own: NodeId, present: Collection[NodeId], heard_of: Collection[NodeId], failing: Collection[NodeId]
) -> Wanted:
    """Choose this node's neighbours.

    Args:
        own: this node.
        present: all nodes whose card this node holds.
        heard_of: nodes known from discovery or the address book, alive or not.
        failing: nodes of either kind that could not be reached recently; they do not count towards `NEIGHBOURS`.
    """
    others = sorted({*present} - {own}, key=lambda node: _weight(own, node))
    strangers = sorted({*heard_of} - {*present, own}, key=lambda node: (node in failing, _weight(own, node)))
    if len(others) < FULL_MESH_NODES:
        return Wanted(tuple(others), tuple(strangers), STRANGERS)
    reachable = [node for node in others if node not in failing]
    if len(reachable) < NEIGHBOURS:
        return Wanted(tuple(others), tuple(strangers), STRANGERS)
    farthest = others.index(reachable[NEIGHBOURS - 1])
    return Wanted(tuple(others[: farthest + 1]), tuple(strangers), STRANGERS_WHEN_CONTENT)


def most_wanted(
    own: NodeId, nodes: Collection[NodeId], limit: int, first: Collection[NodeId] = ()
) -> frozenset[NodeId]:
    """Choose up to `limit` of `nodes` to announce links to: those in `first`, then the lowest pair weights.

    If `first` leaves two dozen entries free, the result includes every neighbour that either end has chosen. These
    links must be announced, because a node without any announced link to it is considered gone. Other connections may
    stay unannounced. They arise if a node joined while the mesh was small, or if many nodes started at once.
    """
    return frozenset(sorted(nodes, key=lambda node: (node not in first, _weight(own, node)))[:limit])


@functools.lru_cache(maxsize=MAX_WEIGHED)
def _weight(one: NodeId, other: NodeId) -> bytes:
    first, second = sorted((one, other))
    return hashlib.blake2b(f"{first} {second}".encode(), digest_size=16).digest()
