"""Elects a node for a key by rendezvous (highest-random-weight) hashing over the live members.

Every node scores all members for the key and sorts them. Nodes that see the same members agree without any messages,
and a member that leaves moves only the keys for which it was first. Thaler & Ravishankar, "A Name-Based Mapping Scheme
for Rendezvous" (1996).

The election only avoids duplicate work and finds warm prefix caches. Leases make placing safe, so it does no harm if two nodes
see different members for a moment.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable

from meshinfer.base.ids import NodeId


def elect(key: str, members: Iterable[NodeId]) -> tuple[NodeId, ...]:
    """Order `members` for this key: the first is the elected one, the next its substitute, and so on."""

    def weight(member: NodeId) -> bytes:
        return hashlib.blake2b(f"{len(key)}:{key}{member}".encode(), digest_size=16).digest()

    return tuple(sorted(set(members), key=lambda member: (weight(member), member), reverse=True))
