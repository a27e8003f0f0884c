"""The roster of a mesh: its join code, its members, and the nodes that were removed. Pure.

Each removal generates a new join code. Two rosters are *concurrent* if neither descends from the other. Nodes exchange
rosters and merge them:

    the other roster                                the result
    ──────────────────────────────────────────────  ──────────────────────────────────────────────────────────
    has the same code and the same removals         the members of both
    has our code and all our removals               the other one: only a holder of our code can have made it
    has a code and only removals that we have       our own
    is concurrent, by an author that is no member   our own: a removed node may have planted it on a stale one
    is concurrent, and one has all removals         that one, if both have its author as a member
    is concurrent otherwise                         a new code, for the members that both have

The last case needs a new code, because each half of a split mesh may have given its code to the node that the other
half has removed.

A removed identity never becomes a member again. Release 0.3.0 allowed that, so such *returned* members stay.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from typing import Annotated

from meshinfer.base.bounds import between, sized
from meshinfer.base.ids import NodeId
from meshinfer.base.node_names import called
from meshinfer.base.wire_ids import WireNodeId
from meshinfer.wire.codec import encode

ROSTER = "roster"
"""The RPC method that exchanges rosters. The reply is the callee's `Roster`, merged with the caller's."""
HAND_OVER = "hand-over"
"""The RPC method that notifies a node of its imminent removal. The node replies once other nodes have its layers.

The reply is a `HandOverReply`.
"""
REMOVED = "this laptop was removed from its mesh. To return, run `meshinfer join CODE` with the new code"

MAX_MEMBERS, MAX_REMOVED = 512, 1024
"""Limits that keep a roster within one control message.

A node that does not fit on the member list must be given the new join code by hand after each removal.
"""
MAX_EARLIER_CODES = 32
"""Number of earlier join codes to keep. Each costs 0.1 s of scrypt at start-up.

A node that has missed more code changes than this must be given the new code.
"""

Code = Annotated[str, sized(0, 128)]


@dataclass(frozen=True, slots=True)
class HandOverReply:
    only_copies: Annotated[int, between(0, 2**31 - 1)] = 0
    """The number of files, batches and stored responses that exist only on the removed laptop, and so leave with it."""


@dataclass(frozen=True, slots=True)
class RosterEntry:
    """A node that has proved that it holds the mesh key.

    The name and the main node come from its card, if one was received.
    """

    node_id: WireNodeId
    name: Annotated[str, sized(0, 128)] = ""
    main_node_id: Annotated[str, sized(0, 128)] = ""
    protocol: Annotated[int, between(0, 255)] = 1
    """The protocol version with which the node was last seen. Rosters that were stored by version 1 lack the field."""

    @property
    def machine_id(self) -> NodeId:
        return NodeId(self.main_node_id or self.node_id)

    @property
    def called(self) -> str:
        return self.name or called(self.node_id)


@dataclass(frozen=True, slots=True)
class Roster:
    """A mesh's join codes, members and removed nodes. It is secret, and is sent only to members."""

    code: Code = field(repr=False)
    """The current join code. Empty if a new one still has to be generated and signed."""
    members: Annotated[tuple[RosterEntry, ...], sized(0, MAX_MEMBERS)] = ()
    removed: Annotated[tuple[WireNodeId, ...], sized(0, MAX_REMOVED)] = ()
    """The ids of removed nodes, sorted, with one entry for each removal."""
    earlier_codes: Annotated[tuple[Code, ...], sized(0, MAX_EARLIER_CODES)] = field(default=(), repr=False)
    """The previous join codes, newest first. They admit members that missed a change, but no new node."""
    author: Annotated[str, sized(0, 128)] = ""
    """The id of the node that generated the current join code. Empty until a node is first removed from the mesh."""
    signature: Annotated[bytes, sized(0, 128)] = b""
    """The signature by `author` over the current join code and the list of removed nodes (`statement`)."""

    @property
    def codes(self) -> tuple[str, ...]:
        return self.code, *self.earlier_codes

    @property
    def member_ids(self) -> frozenset[NodeId]:
        return frozenset(each.node_id for each in self.members)

    @property
    def returned_ids(self) -> frozenset[NodeId]:
        """Members that were removed once and rejoined with the same key. A lost laptop may still hold that key."""
        return self.member_ids.intersection(self.removed)

    @property
    def statement(self) -> bytes:
        return encode(("roster/1", self.code, self.removed))  # stored rosters carry a signature of these bytes

    def with_members(self, members: Iterable[RosterEntry]) -> Roster:
        """The roster with `members` added, up to `MAX_MEMBERS`. An existing entry is kept if it has a name."""
        by_id = {each.node_id: each for each in self.members}
        for each in members:
            if each.node_id not in by_id or not by_id[each.node_id].name:
                by_id[each.node_id] = each
        return replace(self, members=tuple(by_id.values())[:MAX_MEMBERS])

    def with_protocol(self, node: NodeId, protocol: int) -> Roster:
        members = (replace(each, protocol=protocol) if each.node_id == node else each for each in self.members)
        return replace(self, members=tuple(members))

    def without(self, nodes: Iterable[NodeId]) -> Roster:
        """The roster with these nodes removed. Its join code is empty, because a new one must still be generated."""
        gone = set(nodes)
        members = tuple(each for each in self.members if each.node_id not in gone)
        return Roster("", members, tuple(sorted((*self.removed, *gone))), self.codes[:MAX_EARLIER_CODES])

    def merged(self, other: Roster) -> Roster:
        """Merge a peer's roster, whose signature the caller has verified, by the rules in the module docstring."""
        result, entries = self._merged(other), sorted((*self.members, *other.members), key=lambda each: each.protocol)
        latest = {each.node_id: each.protocol for each in entries}  # each member's highest protocol version wins
        return replace(result, members=tuple(replace(each, protocol=latest[each.node_id]) for each in result.members))

    def _merged(self, other: Roster) -> Roster:
        if self._follows(other) or other._follows(self):
            if (self.code, self.removed) == (other.code, other.removed):
                return self.with_members(other.members)
            return self if self._follows(other) else other
        if other.author not in self.member_ids:
            return self
        shared = self.member_ids & other.member_ids
        removed = tuple(sorted((Counter(self.removed) | Counter(other.removed)).elements()))
        # A member may have been removed, and then rejoined. If both rosters removed that member separately, the merged
        # list shows only one removal. So such a member stays only if both rosters list it as a member.
        usable = [
            each for each in (self, other) if each.removed == removed and shared >= {each.author, *each.returned_ids}
        ]
        if not usable:
            result = Roster("", tuple(each for each in self.members if each.node_id in shared), removed)
        else:
            result = max(usable, key=lambda each: each.code)
            result = result.with_members(member for each in usable for member in each.members)
        codes = dict.fromkeys((self.code, other.code, *self.earlier_codes, *other.earlier_codes))
        return replace(result, earlier_codes=tuple(each for each in codes if each != result.code)[:MAX_EARLIER_CODES])

    def _follows(self, other: Roster) -> bool:
        return other.code in self.codes and Counter(other.removed) <= Counter(self.removed)
