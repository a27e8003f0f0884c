"""The replication state machine: which requests a node stores, who replicates them, and when it takes over. Pure.

    client ──▶ origin ──▶ instance       the primary: it runs the request, and writes its journal
       ╎         │ journal (`outboxes`)
       ╎         ▼
       ╰╌╌╌╌▶ followers                  the backup, and every node at which a client has read the request

A request's *backup* is the follower that the origin chooses: the first other laptop by rendezvous hashing of the id. A
client always reads the copy on its own node, which thereby becomes a follower. When the origin is lost, leaves or
restarts, the follower with the most advanced copy takes over with the next epoch, and chooses a new backup. Ended
requests regain their second copy in the same way. There is no quorum, so `journal.reconcile` resolves split brains.

Each method is an event. It changes the store, and queues `effects`, which the driver carries out before the next event.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping

from meshinfer.base.ids import NodeId, SessionId
from meshinfer.jobs.effects import (
    CopyEffect,
    CopyPeer,
    CopyView,
    LedgerEffect,
    PruneSealed,
    SendJournal,
    SendTombstones,
)
from meshinfer.jobs.journal import Diverged, Fork, Journal, reconcile
from meshinfer.jobs.privacy import CopyPrivacy
from meshinfer.jobs.store import CopyTable, FollowerState, RequestCopy
from meshinfer.jobs.tombstones import Tombstones, name_of
from meshinfer.node.election import elect
from meshinfer.wire.detached import (
    MAX_FOLLOWERS,
    HeldCopy,
    JournalAck,
    JournalUpdate,
    JournalVersion,
    RequestHeader,
    RequestSummary,
    Tombstone,
    request_of_result_file,
)
from meshinfer.wire.requests import Waiting

WAVE = 8
"""Number of nodes queried at once for a stored request. They are asked in hash order, so its backup comes early."""
ARRIVAL_SECONDS = 60.0
"""A partly replicated request is dropped after this long without an update: its origin must have dropped it."""
_RETURN_SECONDS = 60.0
"""How long a client that read a divergent version of a response is told to retry, while an absent node may have it."""
_WANTED_PARTS = 128
"""Maximum missing data chunks that a follower requests per acknowledgement. Their digests then take 2.3 KB."""
_REFUSED, _FULL, _OFF = JournalAck("refused"), JournalAck("full"), JournalAck("off")


class CopyLedger:
    """One node's replication state machine. `is_same` tells whether two stream events differ only in statistics."""

    def __init__(self, store: CopyTable, tombstones: Tombstones, is_same: Callable[[bytes, bytes], bool]) -> None:
        self.store, self.tombstones, self._is_same = store, tombstones, is_same
        self.effects = deque[LedgerEffect]()
        self.peers: Mapping[NodeId, CopyPeer] = {}
        self.incoming: dict[str, tuple[RequestCopy, int]] = {}
        """Requests whose log is still arriving from an origin, each with the offset at which it has caught up."""
        self.uploads: dict[Journal, RequestHeader] = {}
        """The temporary logs that hold the data chunks of uploads in progress."""
        self.unconfirmed: dict[str, RequestCopy] = {}
        """The requests whose origin may be lost or superseded. Their followers are queried, then `settle` decides."""
        self._handed_over: set[str] = set()
        """While this node is being removed from the mesh: its owner's requests that another laptop has stored."""

    # --- the origin -----------------------------------------------------------------------------

    def open(self, header: RequestHeader, view: CopyView, *, is_copied: bool) -> RequestCopy:
        """Create the first epoch of a new request, with this node as its origin."""
        if old := self.store.get(header.request_id):
            self.drop(old)
        version, journal = JournalVersion(1, view.node_id, view.incarnation), self._new_journal(header)
        copy = RequestCopy(header, version, journal, view.wall_time, is_origin=True, is_copied=is_copied)
        self.store.add(copy)
        self._choose_backup(copy, view)
        for follower in copy.followers.values():
            # A client gets a running request's id only once the request is replicated.
            follower.is_in_sync = header.unread_seconds > 0
        self.effects.append("copies")
        return copy

    def acknowledged(self, copy: RequestCopy, ack: JournalAck, view: CopyView) -> None:
        if ack.header:
            self.learn(copy, ack.header)
        if ack.is_read:
            copy.read_at = view.now
        for node in ack.unlisted:
            if node != view.node_id and node not in copy.followers and len(copy.followers) < MAX_FOLLOWERS:
                self._add_follower(copy, node)
                self.effects.append(SendJournal(copy, node, is_urgent=False))
        if ack.status == "outdated":
            self.seek_origin(copy)
        elif ack.status != "held":
            self._choose_backup(copy, view)
            self.effects.append("refusals")
        if ack.status != "held" or (ack.passes_fork and copy.journal.fork) or ack.is_cancelled > copy.is_cancelled:
            copy.wants_fork_closed |= ack.passes_fork
            copy.is_cancelled |= ack.is_cancelled
            self.effects.append(CopyEffect("changed", copy))
        else:
            self.effects.append(CopyEffect("acknowledged", copy))

    def learn(self, copy: RequestCopy, header: RequestHeader) -> None:
        if copy.learn(header):
            self.effects += CopyEffect("altered", copy), *([SendJournal(copy)] if copy.is_origin else [])

    def is_copied(self, copy: RequestCopy, length: int) -> bool:
        """Whether a follower has the journal's first `length` bytes, or no follower can receive them at present."""
        live = [each for node, each in copy.followers.items() if node in self.peers and not each.is_refusing]
        return not (live and copy.is_origin) or any(each.usable >= length for each in live)

    def is_undisputed(self, copy: RequestCopy) -> bool:
        """Whether this node is the origin, and sees no sign of a split brain."""
        live = (each for node, each in copy.followers.items() if node in self.peers and not each.is_refusing)
        is_questioned = copy.request_id in self.unconfirmed or copy.request_id in self.incoming
        return copy.is_origin and not is_questioned and (copy.journal.has_result or all(each.usable for each in live))

    def refused_copies(self) -> list[RequestCopy]:
        """The requests that have no second copy, because every laptop that could be their backup has refused one."""
        backups = self._backups()

        def is_refused(copy: RequestCopy) -> bool:
            refusing = {node for node, each in copy.followers.items() if each.is_refusing}
            has_second = any(
                node in self.peers or copy.followers[node].usable for node in copy.followers.keys() - refusing
            )
            return copy.is_origin and not has_second and not backups.isdisjoint(refusing)

        return list(filter(is_refused, self.store))

    def offer_again(self, copy: RequestCopy) -> None:
        for follower in copy.followers.values():
            follower.is_refusing = False
        self.effects.append(SendJournal(copy))

    def may_return(self, copy: RequestCopy, view: CopyView) -> bool:
        """Whether an unreachable node may still have the version of a diverged response that a client was reading."""
        absent = (
            {*copy.followers, *(() if copy.is_origin else (copy.version.origin,))} - self.peers.keys() - view.hung_up
        )
        is_open = isinstance(copy.journal.abort, Diverged) and not copy.journal.is_lost
        return is_open and bool(absent) and view.wall_time < copy.touched_at + _RETURN_SECONDS

    def diverge(self, copy: RequestCopy, view: CopyView, *, is_lost: bool = False) -> None:
        """Abort this node's version of a response, because a client has read a divergent one.

        The journal's point of divergence (its fork) stays open, to detect more such clients.
        """
        what = "the response was continued on another laptop, which lacked the part already sent"
        copy.journal.drop_unusable()
        copy.journal.fail(Diverged(what, do="send the request again"), is_lost=is_lost)
        copy.touched_at = view.wall_time
        self.effects += CopyEffect("stop", copy), CopyEffect("changed", copy)
        if not copy.is_origin:
            self._take_over(copy, copy.version.epoch, view)

    def _backups(self) -> set[NodeId]:
        return {node for node, peer in self.peers.items() if peer.may_be_backup}

    def _choose_backup(self, copy: RequestCopy, view: CopyView) -> None:
        willing = self._backups() - {node for node, follower in copy.followers.items() if follower.is_refusing}
        if copy.is_copied and willing and willing.isdisjoint(copy.followers):
            self._add_follower(copy, elect(copy.request_id, willing - view.unresponsive or willing)[0])

    def _add_follower(self, copy: RequestCopy, node: NodeId) -> None:
        if node not in copy.followers and len(copy.followers) >= MAX_FOLLOWERS:
            del copy.followers[
                min(copy.followers, key=lambda each: (each in self.peers, copy.followers[each].is_in_sync))
            ]
        copy.followers.setdefault(node, FollowerState()).is_refusing = False

    def _take_over(self, copy: RequestCopy, epoch: int, view: CopyView, others: Iterable[NodeId] = ()) -> None:
        journal = copy.journal
        nodes = dict.fromkeys((*others, copy.version.origin, *copy.followers, *sorted(copy.unlisted)))
        copy.followers = {
            node: FollowerState() for node in [each for each in nodes if each != view.node_id][:MAX_FOLLOWERS]
        }
        copy.version = JournalVersion(epoch + 1, view.node_id, view.incarnation)
        copy.is_origin, copy.has_resigned, copy.successor = True, False, None
        self.unconfirmed.pop(copy.request_id, None)
        journal.drop_unusable()
        if not journal.is_ended:
            journal.add_fork(Fork(journal.events, is_takeover=True))
            self.effects.append(CopyEffect("run", copy))
        self._choose_backup(copy, view)
        self.effects.append(CopyEffect("changed", copy))

    # --- a follower -------------------------------------------------------------------------------

    def receive(
        self,
        peer: NodeId,
        update: JournalUpdate,
        view: CopyView,
        privacy: CopyPrivacy,
        *,
        is_awaited: bool = False,
        is_writable: bool = True,
    ) -> JournalAck:
        """Apply a journal update from `peer`, and return its acknowledgement.

        `is_awaited`: a client of this node is waiting for the copy. `is_writable`: the storage has room.
        """
        header, own = update.header, self.store.get(update.header.request_id)
        if tombstone := self.tombstones.covering(header):
            self.effects.append(SendTombstones([peer], [tombstone]))
            return _REFUSED
        incoming, length = self.incoming.get(header.request_id) or (None, 0)
        holds_for_others = privacy.stores_cache and not view.is_departing
        if privacy.forbids(header) or not (own or incoming or holds_for_others or is_awaited):
            return _REFUSED if privacy.stores_cache else _OFF
        if own:
            self.learn(own, header)
        if any(each and each.version > update.version for each in (own, incoming)):
            if own and own.is_origin:
                self._add_follower(own, peer)
                self.effects.append(SendJournal(own, peer))
            return JournalAck("outdated")
        copy = next((each for each in (own, incoming) if each and each.version == update.version), None)
        if copy is None:
            self._drop_incoming(header.request_id)
        is_new = not (own or copy)
        if own is None or own is copy:
            has_room = self.store.takes(update, is_new=is_new, is_awaited=is_awaited)
        else:  # the update replaces this node's version, so only the difference in size counts
            has_room = bool(copy) or self.store.takes_more(update.size_bytes - own.size_bytes, header.client_key_id)
        if not has_room or (not is_writable and (is_new or update.parts)):
            return self._refuse(peer, update, view)
        if copy is None:
            copy = RequestCopy(header, update.version, self._new_journal(header), view.wall_time, is_origin=False)
            self.incoming[header.request_id] = _, length = copy, update.length
            self.effects.append("copies")
        copy.journal.receive(update.offset, update.data, update.parts, is_ended=update.is_ended)
        copy.touched_at, copy.heard_at, copy.waiting = view.wall_time - update.age_seconds, view.now, update.waiting
        copy.followers = {node: FollowerState() for node in update.holders if node != view.node_id}
        if copy is not own:
            if copy.journal.usable < (update.length if update.is_ended else length):
                return _ack(copy, header, usable=0)
            copy = self._accept(copy, view)
            if copy.is_origin:
                return JournalAck("outdated")
        if is_awaited:
            self.store.charge(copy)  # nothing gives way to a response that is only read here
        self.make_room(copy)
        if copy.is_dropped:
            return _FULL
        is_sender = header.needs_sender and header.laptop_id == view.laptop_id
        if is_sender and not (update.is_ended or view.is_leaving or view.is_departing):
            self._take_over(copy, copy.version.epoch, view, (peer,))
            return JournalAck("outdated")
        if peer not in self.peers or (update.has_resigned and copy.journal.usable == update.length):
            self.seek_origin(copy)
        self.effects.append(CopyEffect("changed", copy))
        return _ack(copy, header, copy.journal.usable)

    def _refuse(self, peer: NodeId, update: JournalUpdate, view: CopyView) -> JournalAck:
        """Refuse a replication update for lack of storage space.

        If this node is the origin of an older epoch, the request has a split brain. This node then steps down in favour
        of `peer`, unless its own version has a result and the peer's is still running.
        """
        self._drop_incoming(update.header.request_id)
        own = self.store.get(update.header.request_id)
        if not (own and own.is_origin and own.version < update.version):
            return _FULL
        if own.journal.has_result and not update.is_ended:
            self._take_over(own, update.version.epoch, view, (peer,))
            return JournalAck("outdated")
        own.is_origin, own.successor, own.heard_at = False, peer, view.now
        self.unconfirmed.pop(own.request_id, None)
        self.effects += CopyEffect("stop", own), CopyEffect("changed", own)
        return _FULL

    def not_saved(
        self, peer: NodeId, update: JournalUpdate, ack: JournalAck, view: CopyView, *, has_older: bool
    ) -> JournalAck:
        """Correct the acknowledgement of an update that the storage could not save.

        `has_older` says whether the storage has saved an earlier state of the request.
        """
        request_id = update.header.request_id
        if ack.status != "held" or (has_older and not (update.data or update.parts)):
            return ack
        if (copy := self.store.get(request_id)) and not (has_older or copy.is_origin):
            self.drop(copy, is_evicted=True)
        return self._refuse(peer, update, view)

    def _accept(self, later: RequestCopy, view: CopyView) -> RequestCopy:
        """Store a request whose log has fully arrived, or reconcile it with this node's version. Returns the winner."""
        del self.incoming[later.request_id]
        if (own := self.store.get(later.request_id)) is None:
            self.store.add(later)
            return later
        decision = reconcile(own.journal, own.served, later.journal, self._is_same)
        if decision == "adopt":
            self.effects.append(CopyEffect("stop", own))
            own.journal.close()
            self.store.discharge(own)
            own.unlisted = {own.version.origin, *own.followers} - {view.node_id, later.version.origin, *later.followers}
            own.version, own.journal, own.followers, own.released = later.version, later.journal, later.followers, 0
            own.touched_at, own.heard_at, own.waiting = later.touched_at, later.heard_at, later.waiting
            own.is_origin, own.successor = False, None
            self.unconfirmed.pop(own.request_id, None)
            return own
        later.journal.close()
        own.wants_fork_closed |= decision == "keep read"
        if decision == "diverged":
            own.is_origin = True
            self.diverge(own, view, is_lost=True)
        self._take_over(own, later.version.epoch, view, (later.version.origin, *later.followers))
        return own

    def restored(self, copy: RequestCopy) -> None:
        """Handle a copy that was loaded from disk: apply its tombstones, and look for its origin.

        The copy may have been deleted just before a crash, without the deletion reaching the disk.
        """
        if self.tombstones.covering(copy.header):
            self.drop(copy)
        else:
            self._erase_results(copy.header, copy.journal)
            self.store.charge(copy)  # it was stored before, so nothing gives way to it
            self.seek_origin(copy)
            self.effects.append("copies")

    # --- finding origins ------------------------------------------------------------------------

    def asked_for(self, peer: NodeId, copy: RequestCopy, view: CopyView, *, is_saved: bool) -> HeldCopy:
        """Handle a query from `peer`, which wants a copy of the request or is looking for its origin.

        An origin replies with `can_take_over` only once it has saved the copy, because a node that is being removed
        then deletes its own copy.
        """
        if copy.is_origin:
            self._add_follower(copy, peer)
            self.effects.append(SendJournal(copy, peer))
        else:
            self.seek_origin(copy)
        is_origin = copy.is_origin and not copy.has_resigned
        is_staying = not (view.is_leaving or view.is_departing) and (is_saved or not is_origin)
        return HeldCopy(copy.header.request_id, copy.version, copy.journal.usable, is_origin, is_staying)

    def seek_origin(self, copy: RequestCopy) -> None:
        is_outdated = any(each.is_refusing for each in copy.followers.values())
        if (is_outdated or not copy.is_origin) and copy.request_id not in self.unconfirmed and not copy.is_dropped:
            self.unconfirmed[copy.request_id] = copy
            self.effects.append("unconfirmed")

    def latest(self, summaries: Iterable[RequestSummary], privacy: CopyPrivacy) -> list[RequestSummary]:
        """Of several nodes' summaries of each request, pick the version that would win after a split brain.

        A node that has just returned may still have deleted requests, or a later epoch of one that has ended elsewhere.
        """
        valid = (
            each for each in summaries if not (self.tombstones.covering(each.header) or privacy.forbids(each.header))
        )
        ordered = sorted(valid, key=lambda each: (each.has_result, each.version, each.events))
        return list({each.header.request_id: each for each in ordered}.values())

    def nodes_to_ask(self, copy: RequestCopy) -> set[NodeId]:
        return set(self.peers) if len(self.peers) <= WAVE else self.peers.keys() & {copy.origin, *copy.followers}

    def settle(
        self, copy: RequestCopy, others: Mapping[NodeId, HeldCopy], view: CopyView, *, is_origin_silent: bool
    ) -> None:
        """Elect a request's origin: take over, unless a node in `others` is the origin or has a more advanced log."""
        origins = {node for node, each in others.items() if each.is_origin and each.version >= copy.version}
        if copy.is_origin or origins:
            # If a newer origin exists, the query has made this node its follower, and its log will replace this node's.
            if copy.is_origin or copy.origin in self.peers:
                self.unconfirmed.pop(copy.request_id, None)
            staying = {node for node in origins & self._backups() if others[node].can_take_over}
            if view.is_departing and not copy.is_origin and copy.origin in staying:
                self._give_up(copy, view)
            return
        is_blind = view.is_resuming or (copy.heard_at == -math.inf and not view.has_met_peers)
        if is_blind or view.is_leaving or (is_origin_silent and copy.origin in self.peers):
            return
        ranks = {node: (each.version, each.usable, True) for node, each in others.items() if each.can_take_over}
        ranks[view.node_id] = copy.version, copy.journal.usable, not view.is_departing
        if max(elect(copy.request_id, ranks), key=ranks.__getitem__) == view.node_id:
            self._take_over(copy, copy.version.epoch, view, others)

    def follow_peers(self, peers: Mapping[NodeId, CopyPeer], view: CopyView) -> None:
        """Handle a change of membership: nodes that have joined, left or restarted."""
        changed = {node for node in (*peers, *self.peers) if peers.get(node) != self.peers.get(node)}
        self.peers = peers
        self.effects.append(SendTombstones(sorted(changed & self._neighbours(view)), self.tombstones.names()))
        for request_id, (copy, _) in tuple(self.incoming.items()):
            if copy.version.origin not in peers:
                self._drop_incoming(request_id)
        for copy in self.store:
            if copy.is_origin:
                self._review_followers(copy, changed, view)
            elif copy.origin in changed:
                if copy.origin not in peers and not copy.journal.is_ended:
                    copy.waiting = Waiting("repairing", 0.0)
                    self.effects.append(CopyEffect("changed", copy))
                self.seek_origin(copy)
        if self.unconfirmed:
            self.effects.append("unconfirmed")
        if len(self.store):  # the lost node may have been the only one with room for a second copy
            self.effects.append("refusals")

    def _review_followers(self, copy: RequestCopy, changed: Collection[NodeId], view: CopyView) -> None:
        before = len(copy.followers)
        affected = [node for node in copy.followers if node in changed]
        for node in affected:
            copy.followers[node].is_refusing = False
            if node not in self.peers:
                copy.mark_out_of_sync(copy.followers[node])
        self._choose_backup(copy, view)
        if affected or len(copy.followers) != before:
            self.effects.append(CopyEffect("changed", copy))

    def _neighbours(self, view: CopyView) -> set[NodeId]:
        return set(self.peers) if len(self.peers) <= WAVE else self.peers.keys() & view.connected

    # --- leaving, and being removed -------------------------------------------------------------

    def resign(self) -> None:
        """Step down as the origin of each running request that has an in-sync backup, so that a follower takes over."""
        backups = self._backups()
        for copy in self.store.running():
            if copy.is_origin and any(each.is_in_sync and node in backups for node, each in copy.followers.items()):
                copy.has_resigned = True
                self.effects += CopyEffect("stop", copy), SendJournal(copy)

    def begin_departure(self) -> None:
        """Start this node's removal: have all followers acknowledge again, since one may have lost its copy."""
        self._handed_over.clear()
        for copy in self.store:
            if copy.is_origin:
                for follower in copy.followers.values() if copy.journal.is_ended else ():
                    follower.usable = 0
                self.offer_again(copy)

    def depart(self, view: CopyView) -> list[RequestCopy]:
        """During this node's removal, give up requests that another laptop has stored. Returns those to wait for."""
        self.resign()
        backups, left = self._backups(), list[RequestCopy]()
        for copy in self.only_copies():
            heirs = [each for node, each in copy.followers.items() if node in backups and not each.is_refusing]
            if not copy.is_origin:
                self.seek_origin(copy)
            elif copy.journal.is_ended and any(each.usable == copy.journal.usable for each in heirs):
                self._give_up(copy, view)
                continue
            if heirs if copy.is_origin else backups:
                left.append(copy)
        return left

    def only_copies(self) -> list[RequestCopy]:
        """While this node is being removed from the mesh: the requests that no other laptop has stored yet."""
        return [each for each in self.store if each.is_copied and each.request_id not in self._handed_over]

    def end_departure(self, view: CopyView) -> None:
        """Resume the running requests that no other node has taken over."""
        for copy in self.store.running():
            if copy.is_origin and copy.has_resigned:
                self._take_over(copy, copy.version.epoch, view)

    def _give_up(self, copy: RequestCopy, view: CopyView) -> None:
        if copy.header.laptop_id == view.laptop_id and not copy.header.client_key_id:
            self._handed_over.add(copy.request_id)
        else:
            self.drop(copy, is_evicted=True)

    # --- deletions and limits -------------------------------------------------------------------

    def drop(self, copy: RequestCopy, *, is_evicted: bool = False) -> None:
        if not copy.is_dropped:
            copy.is_evicted = is_evicted
            self.store.remove(copy)
            self.unconfirmed.pop(copy.request_id, None)
            self.effects += CopyEffect("dropped", copy), "freed"

    def begin_upload(self, header: RequestHeader) -> Journal:
        self.uploads[journal := self._new_journal(header)] = header
        return journal

    def end_upload(self, journal: Journal) -> None:
        self.uploads.pop(journal, None)
        journal.close()
        self.effects.append("freed")

    def apply_tombstone(self, tombstone: Tombstone, sender: NodeId | None, view: CopyView) -> None:
        """Apply a tombstone, and forward it to this node's neighbours and the request's followers."""
        if name_of(tombstone) in self.tombstones:
            return
        self.tombstones.add(tombstone, view.wall_time)
        handle, nodes = request_of_result_file(tombstone.handle) or tombstone.handle, self._neighbours(view)
        for arriving in [each for each, _ in self.incoming.values() if each.header.handle == handle]:
            self._erase_results(arriving.header, arriving.journal)
            if self.tombstones.covering(arriving.header):
                self._drop_incoming(arriving.request_id)
        if copy := self.store.with_handle(handle):
            nodes |= self.peers.keys() & {copy.version.origin, *copy.followers}
            self._erase_results(copy.header, copy.journal)
            if self.tombstones.covering(copy.header):
                self.drop(copy)
        self.effects += "deletions", PruneSealed(handle), SendTombstones(sorted(nodes - {sender}), [name_of(tombstone)])

    def follow_privacy(self, privacy: CopyPrivacy) -> None:
        self._end_arrivals(lambda header, _: privacy.forbids(header))
        for copy in self.store:
            if privacy.forbids(copy.header):
                self.drop(copy)

    def lose(self, digests: set[bytes]) -> list[SessionId]:
        """Drop all requests and uploads that use one of the damaged data chunks `digests`. Returns the request ids."""
        self._end_arrivals(lambda _, journal: not digests.isdisjoint(journal.parts))
        lost = [copy for copy in self.store if not digests.isdisjoint(copy.journal.parts)]
        for copy in lost:
            self.drop(copy, is_evicted=True)
        return [copy.header.request_id for copy in lost]

    def make_room(self, copy: RequestCopy) -> None:
        """Apply the limits after a change of `copy`. They affect only that request, and its sender's older ones."""
        if copy.is_dropped:
            return
        for older in self.store.charge(copy):
            self.drop(older, is_evicted=True)
        if not self.store.has_outgrown(copy):
            return
        if copy.is_origin:
            copy.journal.fail(self.store.no_room(client_key_id=""))
            self.effects += CopyEffect("stop", copy), CopyEffect("changed", copy)
        else:
            self.drop(copy, is_evicted=True)

    def expire(self, view: CopyView) -> None:
        for copy in self.store:
            if view.wall_time >= copy.expires_at:
                self.drop(copy)
        for request_id, (copy, _) in tuple(self.incoming.items()):
            if view.now > copy.heard_at + ARRIVAL_SECONDS:
                self._drop_incoming(request_id)

    def _new_journal(self, header: RequestHeader) -> Journal:
        self._erase_results(header, journal := self.store.new_journal(header))
        return journal

    def _erase_results(self, header: RequestHeader, journal: Journal) -> None:
        """Free the result files of a batch that have been deleted.

        Its output file and its error file share one journal, but each has its own tombstone.
        """
        for position in sorted(self.tombstones.erased_results(header.handle) - journal.erased):
            journal.erase(position)
            copy = self.store.get(header.request_id)
            self.effects.append(CopyEffect("altered", copy) if copy else "freed")

    def _end_arrivals(self, is_ended: Callable[[RequestHeader, Journal], bool]) -> None:
        for journal, header in tuple(self.uploads.items()):
            if is_ended(header, journal):
                self.end_upload(journal)
        for request_id, (copy, _) in tuple(self.incoming.items()):
            if is_ended(copy.header, copy.journal):
                self._drop_incoming(request_id)

    def _drop_incoming(self, request_id: str) -> None:
        if incoming := self.incoming.pop(request_id, None):
            incoming[0].journal.close()
            self.effects.append("freed")


def _ack(copy: RequestCopy, received: RequestHeader, usable: int) -> JournalAck:
    journal, is_read, copy.is_read = copy.journal, copy.is_read, False
    copy.wants_fork_closed &= journal.fork is not None
    closes_fork = copy.wants_fork_closed or (journal.fork is not None and copy.served > journal.fork.position)
    wanted = tuple(journal.missing)[:_WANTED_PARTS]
    copy.unlisted -= copy.followers.keys()
    unlisted = tuple(sorted(copy.unlisted))[:MAX_FOLLOWERS]
    wishes = wanted, is_read, closes_fork, copy.is_cancelled
    return JournalAck(
        "held", len(journal.data), usable, *wishes, unlisted, None if copy.header == received else copy.header
    )
