"""Announcements: signing, validation, and how often they are repeated. Pure, apart from the signature check that is passed in.

Checks run in this order: the author's id, the author's signature over the bytes as received, the body, and last that
the body describes only its author. So the card parser never sees unsigned bytes, and no node can publish facts about
another one.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace

from meshinfer.base.errors import ProtocolError
from meshinfer.base.ids import NodeId
from meshinfer.mesh.addresses import is_node_id
from meshinfer.mesh.model_overflow import packed_overflow, with_overflow, without_overflow
from meshinfer.topology.card import NodeCard
from meshinfer.topology.link import Link
from meshinfer.transport.base import MAX_GOSSIP_BYTES
from meshinfer.wire.codec import decode, encode
from meshinfer.wire.messages import Announcement, SignedAnnouncement, Suspicion

_ENVELOPE_BYTES = 1024
"""Bytes of a gossip message that are reserved for the author's id and the signature."""

Verify = Callable[[NodeId, bytes, bytes], bool]
"""(author, payload, signature) → whether the signature is the author's."""


@dataclass(frozen=True, slots=True)
class Heard:
    """A validated announcement, with its signed form for forwarding."""

    card: NodeCard
    links: tuple[Link, ...]
    signed: SignedAnnouncement
    suspects: tuple[tuple[NodeId, int], ...] = ()
    """The nodes that the author suspects of having failed, as (node id, last known incarnation)."""

    @property
    def author(self) -> NodeId:
        return self.card.node_id

    @property
    def size_bytes(self) -> int:
        return len(self.signed.payload) + len(self.signed.signature) + len(self.signed.author)

    @property
    def slowdown(self) -> float:
        """Factor by which the author repeats this announcement less often than a node that is awake."""
        return _DORMANT_SLOWDOWN if self.card.is_dormant else 1.0

    def says_the_same_as(self, other: Heard) -> bool:
        """Whether both announcements give the same topology: equal significant card fields and link measurements.

        Link ages and suspects are ignored.
        """
        return _substance(self) == _substance(other)

    def stands_as(self, other: Heard) -> bool:
        """Whether both announcements have the same significant card fields, suspects and link targets.

        Link measurements may differ.
        """
        return (
            self.card.substance == other.card.substance
            and self.suspects == other.suspects
            and [(link.target, link.relay, link.interface) for link in self.links]
            == [(link.target, link.relay, link.interface) for link in other.links]
        )


def check(signed: SignedAnnouncement, verify: Verify) -> Heard:
    """Validate `signed` and return the announcement inside it.

    Raises:
        ProtocolError: it is not signed by its author, is malformed, or describes another node.
    """
    author = signed.author
    if not is_node_id(author):
        raise ProtocolError(f"invalid author {author[:80]!r}", expected="a node id")
    if not verify(author, signed.payload, signed.signature):
        raise ProtocolError(f"an announcement that {author} did not sign")
    announcement = decode(Announcement, signed.payload, MAX_GOSSIP_BYTES)
    card = with_overflow(announcement.card, announcement.more_models)
    if card.node_id != author:
        raise ProtocolError(f"{author} announced a card of {card.node_id[:80]!r}", expected="its own")
    if any(link.source != author or not is_node_id(link.target) for link in announcement.links):
        raise ProtocolError(f"{author} announced links of other nodes", expected="its own")
    suspects = tuple((suspicion.node, suspicion.incarnation) for suspicion in announcement.suspects)
    return Heard(card, announcement.links, signed, suspects)


def sign(
    card: NodeCard,
    links: tuple[Link, ...],
    sign_bytes: Callable[[bytes], bytes],
    suspects: tuple[tuple[NodeId, int], ...] = (),
) -> Heard:
    """Create this node's own announcement."""
    plain = Announcement(without_overflow(card), links, tuple(Suspicion(*suspicion) for suspicion in suspects))
    payload = encode(plain)
    if more_models := packed_overflow(card, MAX_GOSSIP_BYTES - _ENVELOPE_BYTES - len(payload)):
        payload = encode(replace(plain, more_models=more_models))
    return Heard(card, links, SignedAnnouncement(card.node_id, payload, sign_bytes(payload)), suspects)


def _substance(heard: Heard) -> tuple[NodeCard, frozenset[tuple[NodeId, float, float]]]:
    links = frozenset((link.target, link.rtt_seconds, link.bandwidth_bytes_per_second) for link in heard.links)
    return heard.card.substance, links


PERIOD_SECONDS = 2.0
"""Announcement interval in a fully connected mesh after a recent change.

Halving it doubles gossip traffic in that phase. Views converge within two intervals.
"""
QUIET_PERIOD_SECONDS = 4.0
"""Announcement interval in a mesh without recent changes.

Doubling it saves 0.2 % of a core on an idle agent among five. However, the interval plus a ten-second pause must fit
within `view.Bounds.lifetime_seconds`. Otherwise a node that resumes after such a pause would find that all its peers'
announcements have expired.
"""
_DORMANT_SLOWDOWN = 15.0
"""Factor by which a dormant node's announcements are repeated less often, and stay valid for longer."""
SETTLE_SECONDS = 12.0
"""How long announcements stay at the shorter interval after a change in the mesh.

This covers the 7 s wait for newer announcements before a node is declared lost, and the 10 s for which a refuted
suspicion is still announced.
"""


class AnnouncementInterval:
    """Decides how often a node repeats its announcement when nothing has changed. Pure.

    A repeated announcement replaces one that was lost, carries figures that drift (load, counters, link measurements),
    and keeps this node's data from expiring in the views of others. In a quiet mesh only expiry matters, so a longer
    interval suffices:

        unsettled   some node or link came or went, a seat changed, or a node is suspected     2 s
        drifting    this node's last announcement is slightly out of date                      2 s
        quiet                                                                                  4 s
        dormant     drifting or not, unless unsettled                                         60 s

    Every node that learns of a change stays unsettled for `SETTLE_SECONDS`. Failure detection needs this, because it
    judges a recently suspected or lost node by the announcements of the next few seconds (`view.Bounds.doubt_seconds`,
    `membership.Membership.suspects`).

    `now` is in seconds on any monotonic clock; `rarity` multiplies the intervals (`neighbours.rarity`).
    """

    def __init__(self, card: NodeCard, now: float) -> None:
        """Start with the short interval that follows a change in the mesh. `card` has just been announced."""
        self._announced, self._announced_at = card, now
        self._unsettled_since = now
        self._links_drifted = False
        """Whether this node's link measurements have changed since its last announcement."""

    def unsettle(self, now: float) -> None:
        """Record a change anywhere in the mesh, which shortens the announcement interval from `now` on."""
        self._unsettled_since = now

    def drifted(self) -> None:
        """Record that the measurements of this node's links have changed."""
        self._links_drifted = True

    def announced(self, card: NodeCard, now: float) -> None:
        """Record that this node has announced `card`."""
        self._announced, self._announced_at, self._links_drifted = card, now, False

    def due(self, card: NodeCard, rarity: float, now: float) -> float:
        """Return the time of the next periodic announcement. `card` is this node's current card."""
        is_unsettled = now < self._unsettled_since + SETTLE_SECONDS * rarity
        if self._announced.is_dormant and not is_unsettled:
            return self._announced_at + rarity * QUIET_PERIOD_SECONDS * _DORMANT_SLOWDOWN
        is_up_to_date = not self._links_drifted and replace(card, version=self._announced.version) == self._announced
        return self._announced_at + rarity * (
            QUIET_PERIOD_SECONDS if is_up_to_date and not is_unsettled else PERIOD_SECONDS
        )
