"""Distributes each node's announcement (card, links, suspects) to all nodes, by push and pull.

- *Push.* A node publishes only its own announcement: at once after a change, every two seconds while the mesh is
  unsettled, every four seconds in a quiet one, and every minute in a dormant one (`announcement`). Changes are
  collected for 50 ms. After its first few announcements, a node that changes constantly is limited to two a second:
  each announcement costs every other node 3 ms (measured with gossipsub among five nodes, each of which forwards it to
  all). So no per-token data belongs here.
- *Pull.* Two nodes that connect ask each other for everything they lack, and every ten seconds each node asks a
  random neighbour. This repairs lost pushes. A live neighbour that was silent for six seconds is asked directly, so
  the mesh keeps working, more slowly, when push fails.

The cost per node does not grow with the mesh, except for real changes. In a mesh too large to be fully connected, each
node repeats its announcement less often, in proportion to the number of nodes (`neighbours.rarity`); drifting figures
and counters wait for that announcement. Nodes with large views compare digests before they exchange version lists.
Changes of liveness and seats are sent equally fast in a mesh of any size. Other changes are sent that fast only in an
initial burst. After the burst, the rate limit of two a second is divided by `rarity`.

Every received announcement is validated (`announcement.check`) and forwarded only in the form its author signed.
"""

from __future__ import annotations

import logging
import math
import random
from collections.abc import Callable, Collection
from dataclasses import dataclass

import trio
from trio import TaskStatus

from meshinfer.base.change_signal import ChangeSignal
from meshinfer.base.errors import MeshinferError, ProtocolError
from meshinfer.base.ids import NodeId
from meshinfer.base.ticks import move_on_at_tick, sleep_to_tick
from meshinfer.mesh.announcement import PERIOD_SECONDS, AnnouncementInterval, Heard, check, sign
from meshinfer.mesh.neighbours import most_wanted, rarity
from meshinfer.mesh.own_card import OwnCard
from meshinfer.mesh.view import MergeResult, View
from meshinfer.topology.link import Link
from meshinfer.transport.base import MAX_GOSSIP_BYTES, Transport
from meshinfer.wire.codec import MAX_MESSAGE_BYTES, decode, encode
from meshinfer.wire.messages import (
    PULL_VIEW,
    VIEW_DIGESTS,
    PullView,
    SignedAnnouncement,
    ViewDigests,
    ViewPulled,
)

log = logging.getLogger(__name__)

COALESCE_SECONDS = 0.05
"""Delay before a change is announced, so that further changes can share the announcement."""
LINK_NEWS_SECONDS = 1.0
"""Delay for batching new link measurements in a mesh too large to be fully connected.

A starting node measures a dozen links within a second, and would otherwise send each measurement to every node
separately.
"""
BURST = 6
"""Burst size of the announcement rate limit.

A node may send this many announcements in quick succession, and then one per `SUSTAINED_SECONDS`.
"""
SUSTAINED_SECONDS = 0.5
"""Minimum announcement interval after a burst, in a fully connected mesh.

Placing a model changes a card about five times, which still fits within one `BURST`.
"""
MAX_CLAIMED_AHEAD = 1000
"""Maximum amount by which a peer's pull request can raise this node's incarnation.

The incarnation in such a request is unsigned, so without a limit a peer could exhaust the counter.
"""
PULL_PERIOD_SECONDS = 10.0
"""Interval between pulls from a random neighbour, each of which costs a few hundred bytes.

A pull also reveals which version of this node's own announcement the neighbour holds. The interval is shorter than an
announcement's lifetime, so that this happens before that version expires.
"""
PULL_DEADLINE_SECONDS = 3.0
PULL_ROUNDS = 64
"""Maximum number of requests in one pull. At 200 KiB per reply, this is more than a full view needs."""
DIGESTS_FROM_NODES = 32
"""View size from which a pull compares digests first.

Smaller views are listed directly (2 KiB), which saves a round trip when two nodes meet.
"""
PULL_WORKERS = 4
"""Parallel pulls, so that one unresponsive neighbour does not delay the others."""
PULLS_WAITING = 64
ANSWER_BYTES = MAX_MESSAGE_BYTES - 16 * 1024
"""Size limit for the announcements in one reply; the rest is for the envelope."""
MAX_ANNOUNCED_LINKS = 40
"""Maximum links in an announcement. Each costs 250 bytes, sent to every node each period.

Up to 16 links that planners requested have priority. The rest of the limit is twice the number of neighbour links that
this node or its peers choose. Any links beyond that are left over from when the mesh was smaller.
"""
MAX_ANNOUNCED_SUSPECTS = 32
"""Maximum suspects in an announcement. A node that suspects more has lost its own network."""
OVERHEAD_BYTES = 64
"""Encoding overhead of one announcement in a reply: field names and lengths."""


@dataclass(frozen=True, slots=True)
class GossipStatistics:
    published: int
    published_bytes: int
    accepted: int
    """Number of received announcements that were newer than the version in the view."""
    stale: int
    refused: int
    """Number of received announcements that were forged or malformed, or exceeded the view's size limit."""
    pulls: int
    pulls_failed: int


class Gossip:
    """Publishes this node's announcement, pulls missed ones from neighbours, and merges all of them into `view`."""

    def __init__(
        self,
        transport: Transport,
        own_card: OwnCard,
        view: View,
        *,
        links: Callable[[], tuple[Link, ...]],
        asked_for: Callable[[], Collection[NodeId]],
        suspects: Callable[[], tuple[tuple[NodeId, int], ...]],
        neighbours: Callable[[], Collection[NodeId]],
        on_merge: Callable[[Heard, MergeResult], None],
        rng: random.Random,
        is_removed: Callable[[NodeId], bool] = lambda _node: False,
    ) -> None:
        """Args:
        transport: running, or about to run.
        own_card: the card to announce.
        view: the received announcements; only this class writes to it.
        links: this node's outgoing links, announced with the card.
        asked_for: the few link targets that planners requested.
        suspects: the nodes that this node cannot reach, also announced.
        neighbours: the nodes that can be pulled from: connected and alive.
        on_merge: called with each accepted announcement, this node's own included, and the result of merging it.
        rng: picks the neighbours to pull from.
        is_removed: whether a node was removed. Its announcements, which peers may still forward, are ignored.
        """
        self._is_removed = is_removed
        self._transport, self._own_card, self._view = transport, own_card, view
        self._links, self._asked_for, self._suspects = links, asked_for, suspects
        self._neighbours, self._on_merge, self._rng = neighbours, on_merge, rng
        self._interval = AnnouncementInterval(own_card.card, -math.inf)
        self._changes = ChangeSignal()
        self._soon, self._urgent = ChangeSignal(), ChangeSignal()
        """Signals for the publisher: `_soon` for any change of the card, `_urgent` for liveness or seat states."""
        self._pulling: set[NodeId] = set()
        """Peers with a pull in progress or queued."""
        self._send_ask, self._receive_ask = trio.open_memory_channel[NodeId](PULLS_WAITING)
        self._published = self._published_bytes = 0
        self._accepted = self._stale = self._refused = 0
        self._pulls = self._pulls_failed = 0
        transport.serve(PULL_VIEW, self._on_pull)
        transport.serve(VIEW_DIGESTS, self._on_digests)

    async def run(self, *, task_status: TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        self._interval.announced(self._own_card.card, trio.current_time())  # the caller makes the first announcement
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._publish_loop, name="publish")
            nursery.start_soon(self._pull_periodically, name="periodic pull")
            for _ in range(PULL_WORKERS):
                nursery.start_soon(self._pull_worker, name="pull")
            task_status.started()

    def announce_soon(self, *, urgent: bool = False) -> None:
        """The card has changed: announce it soon.

        `urgent`: a node's liveness or a seat's state changed. Other nodes wait for such changes, so they are sent without
        the extra delay of a large mesh.
        """
        self._soon.notify()
        if urgent:
            self._urgent.notify()
            self._interval.unsettle(trio.current_time())
        self._changes.notify()

    def announce_links_soon(self) -> None:
        """Announce a link's first measurement soon. A large mesh batches it with the next changes."""
        self._changes.notify()

    def drifted(self) -> None:
        """Measurements of known links have changed: announce them within a period."""
        self._interval.drifted()

    def pull_soon(self, peer: NodeId) -> None:
        """Pull from `peer` soon. Dropped if too many pulls are queued; the periodic pull makes up for it."""
        if peer in self._pulling:
            return
        try:
            self._send_ask.send_nowait(peer)
        except trio.WouldBlock:
            return
        self._pulling.add(peer)

    def receive(self, author: NodeId, payload: bytes) -> None:
        """Handle a gossip message from the transport."""
        try:
            signed = decode(SignedAnnouncement, payload, MAX_GOSSIP_BYTES)
            if signed.author != author:
                raise ProtocolError(f"{author} published an announcement of {signed.author[:80]!r}", expected="its own")  # noqa: TRY301
        except ProtocolError as error:
            self._refuse(error)
            return
        self._merge(signed)

    async def publish(self) -> None:
        """Announce the current state of this node."""
        links, suspects = self._select_links(self._links()), self._suspects()[:MAX_ANNOUNCED_SUSPECTS]
        own = sign(self._own_card.next_version(), links, self._transport.sign, suspects)
        same = own.says_the_same_as(self._view.own)
        now = trio.current_time()
        if own.suspects or not own.stands_as(self._view.own):
            self._interval.unsettle(now)  # if this announcement is lost, the next one follows soon
        self._interval.announced(own.card, now)
        self._view.set_own(own)
        self._on_merge(own, "refreshed" if same else "changed")
        payload = encode(own.signed)
        try:
            await self._transport.publish(payload)
        except MeshinferError as error:
            log.warning("cannot publish this node's announcement: %s", error)
            return
        self._published += 1
        self._published_bytes += len(payload)

    def _select_links(self, links: tuple[Link, ...]) -> tuple[Link, ...]:
        """`links`, reduced to what fits into an announcement; their order is kept."""
        if len(links) <= MAX_ANNOUNCED_LINKS:
            return links
        targets = [link.target for link in links]
        kept = most_wanted(self._transport.node_id, targets, MAX_ANNOUNCED_LINKS, self._asked_for())
        return tuple(link for link in links if link.target in kept)

    def statistics(self) -> GossipStatistics:
        return GossipStatistics(
            self._published,
            self._published_bytes,
            self._accepted,
            self._stale,
            self._refused,
            self._pulls,
            self._pulls_failed,
        )

    # --- push -----------------------------------------------------------------------------------

    async def _publish_loop(self) -> None:
        watch = self._changes.watch()
        soon, urgent = self._soon.watch(from_start=True), self._urgent.watch(from_start=True)
        credit, credited = float(BURST), trio.current_time()
        while True:
            due = self._next_repeat()
            # Wake at least once per period, because the announcement interval may change without a signal.
            has_changed = False
            with move_on_at_tick(PERIOD_SECONDS, deadline=due):
                await watch.changed()
                has_changed = True
            now, slowdown = trio.current_time(), rarity(self._view.count)
            if not has_changed and now < self._next_repeat():
                continue
            credit, credited = min(BURST, credit + (now - credited) / (SUSTAINED_SECONDS * slowdown)), now
            if credit >= 1:
                with trio.move_on_after(LINK_NEWS_SECONDS if slowdown > 1 else 0):
                    await soon.changed()
                await trio.sleep(COALESCE_SECONDS)
            else:
                with trio.move_on_after(SUSTAINED_SECONDS * (slowdown - 1)):
                    await urgent.changed()
                await trio.sleep(SUSTAINED_SECONDS)
            watch = self._changes.watch()  # changes made during the sleep are in this announcement
            soon, urgent = self._soon.watch(), self._urgent.watch()
            credit -= 1
            await self.publish()

    def _next_repeat(self) -> float:
        """When to repeat the announcement if nothing changes."""
        return self._interval.due(self._own_card.card, rarity(self._view.count), trio.current_time())

    # --- pull -----------------------------------------------------------------------------------

    async def _pull_periodically(self) -> None:
        next_pull = trio.current_time() + PULL_PERIOD_SECONDS * self._rng.uniform(0.5, 1)
        while True:
            await sleep_to_tick(PERIOD_SECONDS)
            now = trio.current_time()
            neighbours = sorted(self._neighbours())
            if silent := [peer for peer in neighbours if self._is_overdue(peer, now)]:
                self.pull_soon(self._rng.choice(silent))
            if neighbours and now >= next_pull:
                next_pull = now + PULL_PERIOD_SECONDS
                self.pull_soon(self._rng.choice(neighbours))

    def _is_overdue(self, peer: NodeId, now: float) -> bool:
        """Whether `peer`'s announcement is overdue. A dormant peer gets extra time only if this node is idle too."""
        heard = self._view.get(peer)
        slowdown = heard.slowdown if heard and self._own_card.card.is_idle else 1.0
        return self._view.age_seconds(peer, now) > 3 * PERIOD_SECONDS * rarity(self._view.count) * slowdown

    async def _pull_worker(self) -> None:
        async for peer in self._receive_ask:
            try:
                self._pulls += 1
                await self._pull(peer)
            except MeshinferError as error:
                self._pulls_failed += 1
                log.debug("cannot pull the view of %s: %s", peer, error)
            finally:
                self._pulling.discard(peer)

    async def _pull(self, peer: NodeId) -> None:
        slices: tuple[int, ...] = ()
        if self._view.count >= DIGESTS_FROM_NODES:
            reply = await self._transport.call(peer, VIEW_DIGESTS, b"", PULL_DEADLINE_SECONDS)
            pairs = zip(self._view.digests(), decode(ViewDigests, reply).digests, strict=False)
            slices = tuple(index for index, (ours, theirs) in enumerate(pairs) if ours != theirs)
            if not slices:
                return
        for _ in range(PULL_ROUNDS):
            request = encode(PullView(self._view.known(slices), slices))
            reply = await self._transport.call(peer, PULL_VIEW, request, PULL_DEADLINE_SECONDS)
            pulled = decode(ViewPulled, reply)
            merged = 0
            for signed in pulled.announcements:
                merged += self._merge(signed)
                await trio.lowlevel.checkpoint()  # checking a signature takes 0.1 ms; 100 in a row would delay pings
            if not pulled.more or not merged:
                return

    async def _on_digests(self, _caller: NodeId, _payload: bytes) -> bytes:
        return encode(ViewDigests(self._view.digests()))

    async def _on_pull(self, caller: NodeId, payload: bytes) -> bytes:
        asked = decode(PullView, payload)
        known = asked.known
        order = self._own_card.card.order
        for node, incarnation, version in known:
            is_ahead = node == self._transport.node_id and (incarnation, version) > order
            if is_ahead and incarnation <= order[0] + MAX_CLAIMED_AHEAD:
                # The caller has seen a higher incarnation, from an earlier run of this node, so raise ours above it.
                # That run's card may have expired, so this request may be the only evidence.
                self._own_card.outbid(incarnation)
            held = self._view.get(caller) if node == caller and self._own_card.card.is_dormant else None
            if held and (incarnation, version) > held.card.order:
                self.pull_soon(caller)  # this dormant node missed an announcement, which might have woken it
        chosen: list[SignedAnnouncement] = []
        size = 0
        more = False
        for heard in self._view.newer_than(known, asked.slices):
            size += heard.size_bytes + OVERHEAD_BYTES
            if size > ANSWER_BYTES and chosen:
                more = True
                break
            chosen.append(heard.signed)
        return encode(ViewPulled(tuple(chosen), more))

    # --- merging, for push and pull -------------------------------------------------------------

    def _merge(self, signed: SignedAnnouncement) -> bool:
        """Validate an announcement and merge it into the view. Returns whether it was new and accepted."""
        held = self._view.get(signed.author)
        if (held is not None and held.signed == signed) or self._is_removed(signed.author):
            self._stale += 1
            return False
        try:
            heard = check(signed, self._transport.verify)
        except ProtocolError as error:
            self._refuse(error)
            return False
        result = self._view.merge(heard, trio.current_time())
        if result == "outbid":
            self._own_card.outbid(heard.card.incarnation)
        if result == "stale":
            self._stale += 1
            return False
        if result == "full":
            self._refuse(f"{heard.author}: the view is full")
            return False
        self._accepted += 1
        if heard.suspects or (result != "refreshed" and (held is None or not heard.stands_as(held))):
            self._interval.unsettle(trio.current_time())
        self._on_merge(heard, result)
        return True

    def _refuse(self, reason: object) -> None:
        self._refused += 1
        if self._refused & (self._refused - 1) == 0:  # log only the 1st, 2nd, 4th, 8th …
            log.warning("refused an announcement (%d so far): %s", self._refused, reason)
