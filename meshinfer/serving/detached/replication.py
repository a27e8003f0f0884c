"""Keeps each detached request on at least two laptops, and continues it when its origin is lost.

    client ──▶ origin ──▶ instance       runs the request, and writes its journal
       ╎         │ journal (`feeds`)
       ╎         ▼
       ╰╌╌╌╌▶ holders                    the deputy, and every node at which a client has read the request

The deputy is the first other laptop in the rendezvous order of the request's id. Readers always read the copy of their
own node, which becomes a holder for that. When the origin is lost, leaves or restarts, the holders compare their copies.
The one with the most takes over with the next epoch, and chooses a new deputy. Requests that have ended are treated
alike, so their copies are restored too. If two origins meet after a partition, `journal.reconcile` decides.
"""

from __future__ import annotations

import logging
import math
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import replace
from functools import partial
from typing import NamedTuple

import trio

from meshinfer.base.errors import MeshinferError, NodeLeaving, PeerLost
from meshinfer.base.ids import NodeId, SessionId
from meshinfer.base.polling import wait_until
from meshinfer.serving.detached.feeds import Feeds
from meshinfer.serving.detached.journal import Diverged, Fork, Journal, reconcile
from meshinfer.serving.detached.requests import DetachedRequests, cut_off
from meshinfer.serving.detached.store import CopyStore, HolderState, RequestCopy
from meshinfer.serving.detached.tombstones import Tombstones, name_of
from meshinfer.serving.placement.election import elect
from meshinfer.serving.this_node import ThisNode
from meshinfer.topology.cache_rules import ALL_MODELS
from meshinfer.wire.codec import decode, encode
from meshinfer.wire.detached import (
    COPY,
    FIND,
    MAX_BATCH,
    MAX_HOLDERS,
    CopyReply,
    CopyRequest,
    FindReply,
    FindRequest,
    HeldCopy,
    JournalAck,
    JournalUpdate,
    JournalVersion,
    RequestHeader,
    Tombstone,
    method_for,
)
from meshinfer.wire.requests import Waiting

_log = logging.getLogger(__name__)

ASK_SECONDS = 1.5
"""Time limit for asking a node which copies it has. Raising it delays a takeover while a second laptop is silent."""
RETRY_SECONDS = 0.2, 5.0
"""The shortest and the longest pause between two searches for an origin."""
REACH_SECONDS = 15.0
"""How long a client waits for an origin or its successor. Detecting a suspended node takes up to 6 s."""
_FETCH_SECONDS = 120.0
"""Time limit for copying a request that was found, which may have 100 MB of photos."""
_RETURN_SECONDS = 60.0
"""For this long, a reader of another version is told to try elsewhere if a silent laptop may still have that version."""
_MEET_SECONDS = 3.0
"""A node that has just started waits this long for its peers, before it calls an id unknown."""
_DELETE_SECONDS = 2.0
"""How long a deletion waits for the other nodes. A silent one learns of it later."""
_HAND_OVER_SECONDS = 5.0
_EXPIRY_SECONDS = 60.0
"""Interval for freeing expired copies, which are unreadable from the moment of their expiry."""
_CLEARED_SECONDS = 60.0
"""A response that runs while the cache is cleared stays this long after its end, for its reader."""
_WAVE = 8
"""Number of nodes that are asked at once. In a large mesh, the deputy is among the first."""
_WANTED_PARTS = 128
"""Maximum number of parts that one acknowledgement asks for. They take 2.3 KB of it."""


class _Peer(NamedTuple):
    incarnation: int
    may_be_deputy: bool


class ReplicatedRequests(DetachedRequests):
    """The detached requests of a node in a mesh. `removed_keys` returns the ids of the clients' keys that were removed."""

    def __init__(
        self,
        this_node: ThisNode,
        removed_keys: Callable[[], frozenset[str]] = frozenset,
        store: CopyStore | None = None,
        topic: str = "",
    ) -> None:
        super().__init__(store)
        self._find_method, self._fetch_seconds = method_for(FIND, topic), _FETCH_SECONDS
        self._this_node, self._removed_keys = this_node, removed_keys
        self._tombstones = Tombstones(this_node.settings.home / f"deleted-{topic or 'responses'}.json")
        self._feeds = Feeds(
            this_node,
            self.store,
            self._tombstones,
            self._acknowledged,
            self.changed,
            self.data_of,
            method_for(COPY, topic),
        )
        self._peers: dict[NodeId, _Peer] = {}
        self._incoming: dict[str, tuple[RequestCopy, int]] = {}
        """Versions that are still arriving, each with the length at which it is complete enough to use."""
        self._doubted: dict[str, RequestCopy] = {}
        """The copies whose origin must be asked, or replaced."""
        self._started_at = math.inf
        self._fetching = Counter[str]()
        """The requests for whose copies a client of this node waits."""
        self._has_doubts, self._has_copies, self._has_deletions = trio.Event(), trio.Event(), trio.Event()
        this_node.transport.serve(method_for(COPY, topic), self._on_copy)
        this_node.transport.serve(self._find_method, self._on_find)

    async def run(self) -> None:
        self._started_at = trio.current_time()
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            await nursery.start(self._feeds.run)
            for task in (self._find_origins, self._expire, self._save_tombstones):
                nursery.start_soon(task)
            try:
                await self._follow_mesh()
            finally:
                self._nursery = None

    async def _follow_mesh(self) -> None:
        watch, rules = self._this_node.mesh.changes(), None
        while True:
            self._follow_peers()
            own = self._this_node.own_card()
            if rules != (rules := (own.cache_rules, own.stores_cache, self._removed_keys())):
                self._apply_privacy_rules(rules[2], holds_for_others=own.stores_cache)
            await watch.changed()

    async def hand_over(self) -> None:
        """Pass the running requests of this leaving node to their holders, and finish sending the others."""
        for copy in self.store:
            heirs = (node for node, each in copy.holders.items() if each.is_current and node in self._peers)
            if copy.is_origin and not copy.journal.is_ended and any(self._peers[n].may_be_deputy for n in heirs):
                self._stop(copy)
                copy.has_resigned = True
                self._feeds.send(copy, is_urgent=True)
        with trio.move_on_after(_HAND_OVER_SECONDS):
            await self._feeds.flushed()

    async def leave(self) -> None:
        """Send what has ended since `hand_over`, and tell this node's remaining readers to go elsewhere."""
        await self.hand_over()
        self._has_left = True
        for copy in self.store.running():
            self._wake(copy)

    # --- the origin -----------------------------------------------------------------------------

    def _new(self, header: RequestHeader, *, is_copied: bool) -> RequestCopy:
        own = self._this_node.own_card()
        copy = super()._new(header, is_copied=is_copied and own.stores_cache and not self._is_forbidden(header))
        copy.version = JournalVersion(1, own.node_id, own.incarnation)
        self._choose_deputy(copy)
        for holder in copy.holders.values():
            holder.is_current = header.unread_seconds > 0  # a running request's id waits for its copy
        self._has_copies.set()
        return copy

    async def until_copied(self, copy: RequestCopy, seconds: float) -> None:
        length = copy.journal.usable

        def is_copied() -> bool:
            live = [each for node, each in copy.holders.items() if node in self._peers and not each.is_refusing]
            return not (live and copy.is_origin) or any(each.usable >= length for each in live)

        await self.until(copy, is_copied, seconds)

    def is_deleted(self, request_id: str) -> bool:
        return request_id in self._tombstones

    def _require_staying(self) -> None:
        if self._this_node.is_leaving:
            raise NodeLeaving("this node is leaving", do="try again at another node")

    def _replicate(self, copy: RequestCopy) -> int:
        if not (copy.is_origin and copy.holders):
            return copy.journal.usable
        self._feeds.send(copy)
        return self._feeds.released(copy)

    def _choose_deputy(self, copy: RequestCopy) -> None:
        willing = {node for node, peer in self._peers.items() if peer.may_be_deputy}
        willing -= {node for node, holder in copy.holders.items() if holder.is_refusing}
        if copy.is_copied and willing and willing.isdisjoint(copy.holders):
            doubtful = self._this_node.mesh.doubtful() | self._this_node.mesh.out_of_reach()
            self._add_holder(copy, elect(copy.request_id, willing - doubtful or willing)[0])

    def _add_holder(self, copy: RequestCopy, node: NodeId) -> None:
        if node not in copy.holders and len(copy.holders) >= MAX_HOLDERS:
            del copy.holders[min(copy.holders, key=lambda each: (each in self._peers, copy.holders[each].is_current))]
        copy.holders.setdefault(node, HolderState()).is_refusing = False

    def _acknowledged(self, copy: RequestCopy, ack: JournalAck) -> None:
        if ack.is_read:
            copy.read_at = trio.current_time()
        for node in ack.unlisted:
            if node != self._this_node.node_id and node not in copy.holders and len(copy.holders) < MAX_HOLDERS:
                self._add_holder(copy, node)
                self._feeds.send(copy, only=node)
        if ack.status == "outdated":
            self._doubt(copy)
        elif ack.status == "refused":
            self._choose_deputy(copy)
        if ack.status != "held" or (ack.passes_fork and copy.journal.fork) or ack.is_cancelled > copy.is_cancelled:
            copy.passes_fork |= ack.passes_fork
            copy.is_cancelled |= ack.is_cancelled
            self.changed(copy)
        else:
            copy.released = max(copy.released, self._feeds.released(copy))
            self._wake(copy)

    def _take_over(self, copy: RequestCopy, epoch: int, others: Iterable[NodeId] = ()) -> None:
        own, journal = self._this_node.own_card(), copy.journal
        nodes = dict.fromkeys((*others, copy.version.origin, *copy.holders, *sorted(copy.unlisted)))
        copy.holders = {node: HolderState() for node in [each for each in nodes if each != own.node_id][:MAX_HOLDERS]}
        copy.version = JournalVersion(epoch + 1, own.node_id, own.incarnation)
        copy.is_origin, copy.has_resigned = True, False
        self._doubted.pop(copy.request_id, None)
        journal.drop_unusable()
        if not journal.is_ended:
            _log.info("request %s continues at this node after %d events", copy.request_id, journal.events)
            journal.add_fork(Fork(journal.events, is_takeover=True))
            self._run(copy)
        self._choose_deputy(copy)
        self.changed(copy)

    def _refusal(self, copy: RequestCopy) -> MeshinferError:
        """While an absent holder may be running the reader's version, the refusal is not final."""
        error, absent = super()._refusal(copy), copy.holders.keys() - self._peers.keys()
        if not copy.is_origin and copy.version.origin not in self._peers:
            absent.add(copy.version.origin)
        may_return = absent - self._this_node.mesh.hung_up() and time.time() < copy.touched_at + _RETURN_SECONDS
        return cut_off() if may_return and isinstance(error, Diverged) and not copy.journal.is_lost else error

    def _diverge(self, copy: RequestCopy, *, is_lost: bool = False) -> None:
        copy.journal.drop_unusable()
        super()._diverge(copy, is_lost=is_lost)
        if not copy.is_origin:
            self._take_over(copy, copy.version.epoch)

    # --- a holder -------------------------------------------------------------------------------

    async def _on_copy(self, peer: NodeId, payload: bytes) -> bytes:
        if self._nursery is None:  # an update may start a worker
            raise PeerLost("this node is starting or exiting")
        request = decode(CopyRequest, payload)
        for tombstone in request.deleted:
            self._bury(tombstone, peer)
        removed = self._removed_keys() if request.updates else frozenset[str]()
        return encode(CopyReply(tuple(self._receive(peer, update, removed) for update in request.updates)))

    def _receive(self, peer: NodeId, update: JournalUpdate, removed_keys: Collection[str]) -> JournalAck:
        header, own = update.header, self.store.get(update.header.request_id)
        if tombstone := self._tombstones.covering(header):
            self._feeds.send_tombstones((peer,), (tombstone,))
            return JournalAck("refused")
        if header.client_key_id in removed_keys or self._is_cleared(header):
            return JournalAck("refused")
        incoming, length = self._incoming.get(header.request_id) or (None, 0)
        if not (own or incoming or self._this_node.own_card().stores_cache or self._fetching[header.request_id]):
            return JournalAck("refused")  # with its cache off, a node holds only what its own clients read
        if any(each and each.version > update.version for each in (own, incoming)):
            if own and own.is_origin:
                self._add_holder(own, peer)
                self._feeds.send(own, only=peer, is_urgent=True)
            return JournalAck("outdated")
        if own and own.version == update.version:
            copy = own
        elif incoming and incoming.version == update.version:
            copy = incoming
        else:
            self._drop_incoming(header.request_id)
            if not (own or update.is_ended or self.store.admits(update.size_bytes, header.client_key_id)):
                return JournalAck("refused")
            self._has_copies.set()
            copy = RequestCopy(header, update.version, Journal(self.store.pool), time.time(), is_origin=False)
            self._incoming[header.request_id] = _, length = copy, update.length
        copy.journal.receive(update.offset, update.data, update.parts, is_ended=update.is_ended)
        copy.touched_at, copy.waiting = time.time() - update.age_seconds, update.waiting
        copy.holders = {node: HolderState() for node in update.holders if node != self._this_node.node_id}
        copy.heard_at = trio.current_time()
        if copy is not own and self.store.is_overfull and not self.store.admits(update.size_bytes, ""):
            self._drop_incoming(header.request_id)  # it would displace a running request
            return JournalAck("refused")
        self.make_room()
        if copy.is_dropped:
            return JournalAck("refused")
        if copy is not own:
            if copy.journal.usable < (update.length if update.is_ended else length):
                return self._ack(copy, usable=0)
            copy = self._accept(copy)
            if copy.is_origin:
                return JournalAck("outdated")
        if peer not in self._peers or (update.has_resigned and copy.journal.usable == update.length):
            self._doubt(copy)
        self.changed(copy)
        return self._ack(copy, copy.journal.usable)

    def _ack(self, copy: RequestCopy, usable: int) -> JournalAck:
        journal, is_read, copy.is_read = copy.journal, copy.is_read, False
        copy.passes_fork &= journal.fork is not None
        passes = copy.passes_fork or (journal.fork is not None and copy.served > journal.fork.position)
        wanted = tuple(journal.missing)[:_WANTED_PARTS]
        copy.unlisted -= copy.holders.keys()
        unlisted = tuple(sorted(copy.unlisted))[:MAX_HOLDERS]
        return JournalAck("held", len(journal.data), usable, wanted, is_read, passes, copy.is_cancelled, unlisted)

    def _accept(self, later: RequestCopy) -> RequestCopy:
        """Add a version that has arrived, or reconcile it with this node's copy. Returns the copy in the store."""
        del self._incoming[later.request_id]
        if (own := self.store.get(later.request_id)) is None:
            self.store.add(later)
            return later
        decision = reconcile(own.journal, own.served, later.journal, self.is_same)
        if decision == "adopt":
            self._stop(own)
            own.journal.close()
            own.unlisted = {own.version.origin, *own.holders} - {
                self._this_node.node_id,
                later.version.origin,
                *later.holders,
            }
            own.version, own.journal, own.holders, own.released = later.version, later.journal, later.holders, 0
            own.touched_at, own.heard_at, own.waiting, own.is_origin = (
                later.touched_at,
                later.heard_at,
                later.waiting,
                False,
            )
            self._doubted.pop(own.request_id, None)
            return own
        later.journal.close()
        own.passes_fork |= decision == "keep read"
        if decision == "diverged":
            own.is_origin = True
            self._diverge(own, is_lost=True)
        self._take_over(own, later.version.epoch, (later.version.origin, *later.holders))
        return own

    def _drop_incoming(self, request_id: str) -> None:
        if incoming := self._incoming.pop(request_id, None):
            incoming[0].journal.close()

    def _drop(self, copy: RequestCopy) -> None:
        super()._drop(copy)
        self._doubted.pop(copy.request_id, None)

    # --- finding copies and origins -------------------------------------------------------------

    async def _on_find(self, peer: NodeId, payload: bytes) -> bytes:
        request, found = decode(FindRequest, payload), list[HeldCopy]()
        for request_id in request.request_ids:
            if (copy := self.held(request_id, request.client_key_id)) and copy.is_copied:
                found.append(self._described(copy))
                if copy.is_origin:
                    self._add_holder(copy, peer)
                    self._feeds.send(copy, only=peer, is_urgent=True)
                else:
                    self._doubt(copy)
        return encode(FindReply(tuple(found)))

    def _described(self, copy: RequestCopy) -> HeldCopy:
        is_origin, is_staying = copy.is_origin and not copy.has_resigned, not self._this_node.is_leaving
        return HeldCopy(copy.header.request_id, copy.version, copy.journal.usable, is_origin, is_staying)

    async def _ask(
        self, questions: Mapping[NodeId, Collection[str]], client_key_id: str = ""
    ) -> tuple[dict[str, dict[NodeId, HeldCopy]], set[NodeId]]:
        """Ask each node for its copies of some requests. Returns them by request and node, and the silent nodes."""
        found, silent = defaultdict[str, dict[NodeId, HeldCopy]](dict), set[NodeId]()

        async def ask(node: NodeId, request_ids: list[SessionId]) -> None:
            try:
                for at in range(0, len(request_ids), MAX_BATCH):
                    request = encode(FindRequest(tuple(request_ids[at : at + MAX_BATCH]), client_key_id))
                    reply = await self._this_node.mesh.call(node, self._find_method, request, ASK_SECONDS)
                    for each in decode(FindReply, reply).copies:
                        found[each.request_id][node] = each
            except MeshinferError:
                silent.add(node)

        async with trio.open_nursery() as nursery:
            for node, request_ids in questions.items():
                nursery.start_soon(ask, node, list(map(SessionId, request_ids)))
        return found, silent

    async def fetch(self, request_ids: Collection[str], client_key_id: str) -> None:
        """Raises PeerLost if a request exists, but its copy does not arrive."""
        wanted = [each for each in request_ids if self.store.get(each) is None and each not in self._tombstones]
        self._fetching.update(wanted)
        try:
            await self._await_copies(wanted, client_key_id)
        finally:
            self._fetching -= Counter(wanted)

    async def _await_copies(self, wanted: list[str], client_key_id: str) -> None:
        begun = trio.current_time()
        while wanted:
            found, is_complete = await self._search(wanted, client_key_id)
            wanted = found if is_complete else wanted
            with trio.move_on_after(ASK_SECONDS if found else RETRY_SECONDS[0]):
                await wait_until(partial(self._holds_all, wanted), 0.01)
            wanted = [each for each in wanted if self.store.get(each) is None]
            is_arriving = any(each in self._incoming for each in wanted)
            if wanted and trio.current_time() > begun + (self._fetch_seconds if is_arriving else REACH_SECONDS):
                raise PeerLost("a node that may have the response does not answer", do="try again, or ask another node")

    def _has_met_peers(self) -> bool:
        """False while a node that has just started or woken up takes everybody for lost."""
        return trio.current_time() > self._started_at + _MEET_SECONDS and not self._this_node.mesh.is_resuming()

    def _holds_all(self, request_ids: Iterable[str]) -> bool:
        return all(map(self.store.get, request_ids))

    async def _search(self, request_ids: list[str], client_key_id: str) -> tuple[list[str], bool]:
        """Have the origins of these requests send them.

        Returns the ids that some node holds, and whether the others are certain not to exist.
        """
        mesh, left, nodes = self._this_node.mesh, request_ids, elect(request_ids[0], self._peers)
        is_complete = self._has_met_peers()
        for at in range(0, len(nodes), _WAVE):
            found, silent = await self._ask(dict.fromkeys(nodes[at : at + _WAVE], left), client_key_id)
            is_complete &= silent <= mesh.out_of_reach()
            unasked = defaultdict[NodeId, list[str]](list)
            for request_id, copies in found.items():
                origin = max(each.version for each in copies.values()).origin
                if origin in nodes[at + _WAVE :]:
                    unasked[origin].append(request_id)
            await self._ask(unasked, client_key_id)
            if not (left := [each for each in left if each not in found]):
                break
        return [each for each in request_ids if each not in left], is_complete

    async def _confirm(self, copy: RequestCopy) -> None:
        asked_at = trio.current_time()

        def is_confirmed() -> bool:
            return copy.is_origin or copy.heard_at > asked_at

        self._doubt(copy)
        await self.until(copy, is_confirmed, REACH_SECONDS)
        if not (is_confirmed() or copy.is_dropped):
            raise cut_off()

    def _ask_origin(self, copy: RequestCopy) -> None:
        self._doubt(copy)

    def _require_origin(self, copy: RequestCopy, since: float) -> None:
        silent_seconds = trio.current_time() - max(since, copy.heard_at)
        if not copy.is_origin and silent_seconds > REACH_SECONDS:
            raise cut_off()
        if silent_seconds > ASK_SECONDS:
            self._doubt(copy)

    def _doubt(self, copy: RequestCopy) -> None:
        is_outdated = any(each.is_refusing for each in copy.holders.values())
        if (is_outdated or not copy.is_origin) and copy.request_id not in self._doubted and not copy.is_dropped:
            self._doubted[copy.request_id] = copy
            self._has_doubts.set()

    async def _find_origins(self) -> None:
        """Ask the holders of each doubted copy, and take over those that have no origin and no better copy."""
        pause, longest = RETRY_SECONDS
        while True:
            with trio.move_on_after(pause if self._doubted else math.inf) as waiting:
                await self._has_doubts.wait()
            pause = min(2 * pause, longest) if waiting.cancelled_caught else RETRY_SECONDS[0]
            self._has_doubts = trio.Event()
            asked, questions = [(each, each.version) for each in self._doubted.values()], defaultdict(list)
            for copy, version in asked:
                others = self._peers if len(self._peers) <= _WAVE else (version.origin, *copy.holders)
                for node in self._peers.keys() & others:
                    questions[node].append(copy.request_id)
            found, silent = await self._ask(dict(sorted(questions.items())))
            for number, (copy, version) in enumerate(asked):
                if copy.version == version and not copy.is_dropped:
                    self._settle(copy, found.get(copy.request_id, {}), is_origin_silent=version.origin in silent)
                if number % MAX_BATCH == 0:
                    await trio.lowlevel.checkpoint()

    def _settle(self, copy: RequestCopy, others: Mapping[NodeId, HeldCopy], *, is_origin_silent: bool) -> None:
        own, node_id = self._described(copy), self._this_node.node_id
        if copy.is_origin or any(each.is_origin and each.version >= copy.version for each in others.values()):
            # A later origin has just been asked to send its version, which replaces this one.
            if copy.is_origin or copy.version.origin in self._peers:
                self._doubted.pop(copy.request_id, None)
            return
        is_blind = self._this_node.mesh.is_resuming() or (copy.heard_at == -math.inf and not self._has_met_peers())
        if is_blind or (is_origin_silent and copy.version.origin in self._peers):
            return
        able = {node: each for node, each in {**others, node_id: own}.items() if each.can_take_over}
        ranked = elect(copy.request_id, able)
        if able and max(ranked, key=lambda node: (able[node].version, able[node].usable)) == node_id:
            self._take_over(copy, copy.version.epoch, others)

    def _follow_peers(self) -> None:
        """React to the nodes that have come, gone or restarted."""
        own = self._this_node.own_card()
        peers = {
            card.node_id: _Peer(
                card.incarnation,
                card.stores_cache
                and not card.main_node_id
                and card.machine_id != own.machine_id
                and (card.paused or not card.takes_nothing),
            )
            for card in self._this_node.mesh.topology().nodes
            if card.protocol_level >= 1 and card.node_id != own.node_id
        }
        if peers == self._peers:
            return
        changed = {node for node in (*peers, *self._peers) if peers.get(node) != self._peers.get(node)}
        self._peers = peers
        self._feeds.send_tombstones(sorted(changed & self._neighbours()), self._tombstones.names())
        for request_id, (copy, _) in tuple(self._incoming.items()):
            if copy.version.origin not in peers:
                self._drop_incoming(request_id)
        for copy in self.store:
            if copy.is_origin:
                self._follow_holders(copy, changed)
            elif copy.version.origin in changed:
                if copy.version.origin not in peers and not copy.journal.is_ended:
                    copy.waiting = Waiting("repairing", 0.0)
                    self._wake(copy)
                self._doubt(copy)
        if self._doubted:
            self._has_doubts.set()

    def _follow_holders(self, copy: RequestCopy, changed: Collection[NodeId]) -> None:
        before = len(copy.holders)
        affected = [node for node in copy.holders if node in changed]
        for node in affected:
            copy.holders[node].is_refusing = False
            if node not in self._peers:
                self._feeds.go_on_without(copy, copy.holders[node])
        self._choose_deputy(copy)
        if affected or len(copy.holders) != before:
            self.changed(copy)

    # --- privacy and limits ---------------------------------------------------------------------

    async def delete(self, copy: RequestCopy) -> None:
        if copy.is_copied:
            seconds = copy.header.life_seconds + copy.header.unread_seconds
            await self._announce(Tombstone(copy.header.request_id, seconds, client_key_id=""))  # the key is checked
        self._drop(copy)

    async def delete_unseen(self, request_id: str, client_key_id: str, life_seconds: float) -> None:
        await self._announce(Tombstone(SessionId(request_id), life_seconds, client_key_id))

    async def _announce(self, tombstone: Tombstone) -> None:
        self._bury(tombstone, None)
        with trio.move_on_after(_DELETE_SECONDS):
            await self._feeds.tombstone_sent(name_of(tombstone))

    def _bury(self, tombstone: Tombstone, sender: NodeId | None) -> None:
        """Apply a tombstone, and pass it on to this node's neighbours and the request's holders."""
        if name_of(tombstone) in self._tombstones:
            return
        self._tombstones.add(tombstone)
        self._has_deletions.set()
        request_id, nodes = tombstone.request_id, self._neighbours()
        if (incoming := self._incoming.get(request_id)) and self._tombstones.covering(incoming[0].header):
            self._drop_incoming(request_id)
        if (copy := self.store.get(request_id)) and self._tombstones.covering(copy.header):
            nodes |= self._peers.keys() & {copy.version.origin, *copy.holders}
            self._drop(copy)
        self._feeds.send_tombstones(sorted(nodes - {sender}), (name_of(tombstone),))

    def _neighbours(self) -> set[NodeId]:
        return set(self._peers) if len(self._peers) <= _WAVE else self._peers.keys() & self._this_node.transport.peers()

    async def _save_tombstones(self) -> None:
        while True:
            await self._has_deletions.wait()
            self._has_deletions = trio.Event()
            await self._this_node.in_thread(partial(self._tombstones.save, self._tombstones.pruned()))
            await trio.sleep(0.2)  # a script that deletes thousands of responses causes few writes

    def cleared_at(self, model_id: str) -> int:
        clears = self._this_node.own_card().cache_rules.clears
        return max((stamp for cleared, stamp in clears if cleared in (ALL_MODELS, model_id)), default=0)

    def _is_cleared(self, header: RequestHeader) -> bool:
        return self.cleared_at(header.model_id) > header.cleared_at

    def _is_forbidden(self, header: RequestHeader) -> bool:
        return self._is_cleared(header) or header.client_key_id in self._removed_keys()

    def _apply_privacy_rules(self, removed_keys: Collection[str], *, holds_for_others: bool) -> None:
        for request_id, (copy, _) in tuple(self._incoming.items()):
            if copy.header.client_key_id in removed_keys or self._is_cleared(copy.header):
                self._drop_incoming(request_id)
        for copy in self.store:
            if copy.header.client_key_id in removed_keys or not (copy.is_origin or copy.served or holds_for_others):
                self._drop(copy)
            elif self._is_cleared(copy.header):
                if copy.is_origin and not copy.journal.is_ended:
                    copy.is_copied, copy.holders = False, {}
                    copy.header = replace(copy.header, life_seconds=_CLEARED_SECONDS)
                    self.changed(copy)
                else:
                    self._drop(copy)

    async def _expire(self) -> None:
        while True:
            await self._has_copies.wait()
            await trio.sleep(_EXPIRY_SECONDS)
            for copy in self.store:
                if time.time() >= copy.expires_at:
                    self._drop(copy)
            for request_id, (copy, _) in tuple(self._incoming.items()):
                if trio.current_time() > copy.heard_at + _EXPIRY_SECONDS:  # its origin has dropped it
                    self._drop_incoming(request_id)
            if not (len(self.store) or self._incoming):
                self._has_copies = trio.Event()
