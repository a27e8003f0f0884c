"""Drives the replication state machine (`ledger`) in a mesh, with messages, timers and changes of membership."""

from __future__ import annotations

import logging
import math
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import get_args

import trio

from meshinfer.base.backoff import Backoff
from meshinfer.base.change_signal import ChangeSignal, Watch
from meshinfer.base.errors import MeshinferError, NoRoom, PeerLost
from meshinfer.base.ids import NodeId, SessionId
from meshinfer.base.polling import wait_until
from meshinfer.jobs.effects import (
    CopyEffect,
    CopyPeer,
    CopySignal,
    CopyView,
    LedgerEffect,
    PruneSealed,
    SendJournal,
    SendTombstones,
)
from meshinfer.jobs.ledger import ARRIVAL_SECONDS, WAVE
from meshinfer.jobs.outboxes import Outboxes
from meshinfer.jobs.privacy import CopyPrivacy
from meshinfer.jobs.requests import ASK_SECONDS, REACH_SECONDS, DetachedRequests
from meshinfer.jobs.sealing import SavedState
from meshinfer.jobs.storage import VolatileStorage
from meshinfer.jobs.store import CopyTable, RequestCopy
from meshinfer.jobs.summaries import ask_for_summaries, first_page
from meshinfer.jobs.tombstones import Tombstones, name_of
from meshinfer.jobs.unsealing import Unsealing
from meshinfer.node.election import elect
from meshinfer.node.this_node import ThisNode
from meshinfer.wire.codec import decode, encode
from meshinfer.wire.detached import (
    COPY,
    FIND,
    MAX_BATCH,
    SUMMARIES,
    UNSEAL,
    CopyReply,
    CopyRequest,
    FindReply,
    FindRequest,
    HeldCopy,
    JournalAck,
    RequestHeader,
    RequestSummary,
    SummariesRequest,
    Tombstone,
    method_for,
)
from meshinfer.wire.warning_topics import WarningTopic

_log = logging.getLogger(__name__)

RETRY_SECONDS = 0.2, 5.0
"""The shortest and the longest pause between two searches for the node that runs a replicated request."""
_FETCH_SECONDS = 120.0
"""Time limit for fetching a response's copy from another node. The copy may include 100 MB of photos."""
_MEET_SECONDS = 3.0
"""A node that has just started waits this long for its peers, before it reports a request as not found."""
_DELETE_SECONDS = 2.0
"""How long a deletion waits for its tombstone to reach the other nodes. An unreachable one gets it later."""
_HAND_OVER_SECONDS = 5.0
_OFFERS = Backoff(30.0, 3600.0)
"""Back-off for replicating a file again after peers refused it. It is long, because each try may send much data."""
_RECHECK_SECONDS = 10.0
"""Interval for writing tombstones again on a full disk, and for updating the warning about unreplicated files."""


class ReplicatedRequests(DetachedRequests):
    """A node's background requests, replicated across the mesh. `removed_keys` returns the ids of revoked API keys."""

    def __init__(
        self,
        this_node: ThisNode,
        removed_keys: Callable[[], frozenset[str]] = frozenset,
        store: CopyTable | None = None,
        topic: str = "",
        storage: VolatileStorage | None = None,
    ) -> None:
        self._tombstones_name = f"deleted-{topic or 'responses'}.json"
        self._tombstones = Tombstones(this_node.settings.home / self._tombstones_name)
        super().__init__(store, storage, self._tombstones)
        self._this_node, self._removed_keys, self._find_method = this_node, removed_keys, method_for(FIND, topic)
        self._summaries_method = method_for(SUMMARIES, topic)
        self._unsealing = Unsealing(this_node, self._storage, self._unseal, method_for(UNSEAL, topic))
        self._outboxes = Outboxes(
            this_node,
            self.store,
            self._tombstones,
            self._acknowledged,
            self.changed,
            self.data_of,
            method_for(COPY, topic),
        )
        self._started_at, self._departs_until = math.inf, -math.inf
        self._fetching = Counter[str]()
        """The requests that this node is fetching from other nodes, because one of its clients has asked for them."""
        self._signals = {each: ChangeSignal() for each in get_args(CopySignal)}
        self._watches = {each: signal.watch() for each, signal in self._signals.items()}
        self._saving_tombstones = trio.Lock()
        self._storage.on_loss = self._lose
        for copy in self.store:
            self._ledger.restored(copy)
        self._act()
        this_node.transport.serve(method_for(COPY, topic), self._on_copy)
        this_node.transport.serve(self._find_method, self._on_find)
        this_node.transport.serve(self._summaries_method, self._on_summaries)

    async def run(self) -> None:
        self._started_at = trio.current_time()
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            await nursery.start(self._outboxes.run)
            nursery.start_soon(self._storage.run, self._tombstones.__contains__)
            for task in (self._find_origins, self._expire, self._keep_tombstones_saved, self._follow_keys):
                nursery.start_soon(task)
            nursery.start_soon(self._unsealing.run)
            if self._storage.is_synchronous:
                nursery.start_soon(self._seek_second_copies)
            try:
                await self._follow_mesh()
            finally:
                self._nursery = None

    # --- the ledger's view and effects ----------------------------------------------------------

    def _view(self) -> CopyView:
        node, mesh, now = self._this_node, self._this_node.mesh, trio.current_time()
        return CopyView(
            now,
            time.time(),
            node.node_id,
            node.own_card().incarnation,
            connected=frozenset(node.transport.peers()),
            unresponsive=mesh.doubtful() | mesh.out_of_reach(),
            hung_up=mesh.hung_up(),
            is_leaving=node.is_leaving,
            is_departing=now < self._departs_until,
            is_resuming=mesh.is_resuming(),
            has_met_peers=self._has_met_peers(),
            laptop_id=self.owners.laptop_id,
        )

    def _has_met_peers(self) -> bool:
        return trio.current_time() > self._started_at + _MEET_SECONDS and not self._this_node.mesh.is_resuming()

    def _privacy(self) -> CopyPrivacy:
        own = self._this_node.own_card()
        return CopyPrivacy(own.stores_cache, self._removed_keys(), own.cache_rules.erased_at)

    def _carry_out(self, effect: LedgerEffect) -> None:
        match effect:
            case SendJournal(copy, only, is_urgent):
                self._outboxes.send(copy, only=only, is_urgent=is_urgent)
            case SendTombstones(nodes, names):
                self._outboxes.send_tombstones(nodes, names)
            case CopyEffect("acknowledged", copy):
                copy.released = max(copy.released, self._outboxes.released(copy))
                self._wake(copy)
            case PruneSealed(handle):
                if self._storage.is_sealed(handle):
                    self._prune_sealed([handle])
            case str() if effect != "freed":
                self._signals[effect].notify()
            case _:
                super()._carry_out(effect)

    def _replicate(self, copy: RequestCopy) -> int:
        if not (copy.is_origin and copy.followers):
            return copy.journal.usable
        self._outboxes.send(copy)
        return self._outboxes.released(copy)

    # --- the mesh -------------------------------------------------------------------------------

    async def _follow_mesh(self) -> None:
        watch, privacy, mesh_ids = self._this_node.mesh.changes(), None, None
        while True:
            if mesh_ids != (mesh_ids := self._this_node.mesh_ids()):
                for copy in self._storage.follow_mesh(mesh_ids):
                    self._ledger.restored(copy)
                self._unsealing.update_warning()
                privacy = None
            if privacy != (privacy := self._privacy()):
                self._ledger.follow_privacy(privacy)
                self._prune_sealed()
            if (peers := self._peers()) != self._ledger.peers:
                self._unsealing.ask_soon(node for node in peers if peers[node] != self._ledger.peers.get(node))
                self._ledger.follow_peers(peers, self._view())
            self._act()
            await watch.changed()

    def _peers(self) -> dict[NodeId, CopyPeer]:
        own = self._this_node.own_card()
        return {
            card.node_id: CopyPeer(
                card.incarnation,
                card.stores_cache
                and not card.main_node_id
                and card.machine_id != own.machine_id
                and (card.paused or not card.takes_nothing),
            )
            for card in self._this_node.mesh.topology().nodes
            if card.node_id != own.node_id
        }

    async def hand_over(self) -> None:
        """Pass the running requests of this leaving node to their followers, and finish sending the others."""
        self._ledger.resign()
        self._act()
        with trio.move_on_after(_HAND_OVER_SECONDS):
            await self._outboxes.flushed()

    async def leave(self) -> None:
        """Replicate the last changes before this node exits, and tell its streaming clients to use another node."""
        await self.hand_over()
        self._has_left = True
        for copy in self.store.running():
            self._stop(copy)
            self._wake(copy)
        with suppress(NoRoom):
            await self.save()
        if self._watches["deletions"].has_changed:
            await self._save_tombstones()

    async def depart(self, seconds: float, removal_seconds: float) -> int:
        """Hand all stored requests over to other nodes, for at most `seconds`, because this node is being removed.

        Copies that were handed over are deleted, unless they are the owner's. The node accepts no new ones for
        `removal_seconds`. Returns the number of copies that no other laptop has taken, which stay here.
        """
        self._departs_until = trio.current_time() + seconds + removal_seconds
        self._outboxes.must_save = True
        self._ledger.begin_departure()
        with trio.move_on_after(seconds):
            while True:
                left = self._ledger.depart(self._view())
                self._act()
                if not left:
                    break
                await trio.sleep(RETRY_SECONDS[0])
        count = len(self._ledger.only_copies()) + len(self._storage.sealed())
        self._outboxes.must_save = False
        self._ledger.end_departure(self._view())
        self._act()
        self._departs_until = trio.current_time() + removal_seconds
        with suppress(NoRoom):  # the storage retries the deletion in the background
            await self._storage.save_deletions()
        return count

    # --- sending and receiving copies -----------------------------------------------------------

    async def until_copied(self, copy: RequestCopy, seconds: float) -> None:
        await self.until(copy, partial(self._ledger.is_copied, copy, copy.journal.usable), seconds)

    def _acknowledged(self, copy: RequestCopy, ack: JournalAck) -> None:
        self._ledger.acknowledged(copy, ack, self._view())
        self._act()

    async def _on_copy(self, peer: NodeId, payload: bytes) -> bytes:
        if self._nursery is None:  # refuse updates, because one may need the nursery to start a worker
            raise PeerLost("this node is starting or exiting")
        request = decode(CopyRequest, payload)
        must_save = self._storage.is_synchronous or any(each.must_save for each in request.updates)
        if request.updates and must_save and self._storage.failure:  # the disk may have room again
            with suppress(NoRoom):
                await self.save()
        view, privacy = self._view(), self._privacy()
        for tombstone in request.deleted:
            self._ledger.apply_tombstone(tombstone, peer, view)
        self._act()
        if request.deleted and not must_save:  # the sender reports the deletion once this call returns
            with suppress(NoRoom):
                await self.save()
            view, privacy = self._view(), self._privacy()
        # After a new join, a peer's copy can arrive before this node has recognised the mesh as its earlier one.
        self._unseal((each.header.request_id for each in request.updates), is_of_any_mesh=True)
        acks, is_writable = list[JournalAck](), not (must_save and self._storage.failure)
        for update in request.updates:
            is_awaited = self._fetching[update.header.request_id] > 0
            acks.append(
                self._ledger.receive(peer, update, view, privacy, is_awaited=is_awaited, is_writable=is_writable)
            )
            self._act()
        try:
            if must_save:
                await self.save()  # acknowledge only what is durable; this also applies backpressure to the origin
        except NoRoom:
            acks = [
                self._ledger.not_saved(
                    peer, update, ack, view, has_older=self._storage.is_saved(update.header.request_id)
                )
                for update, ack in zip(request.updates, acks, strict=True)
            ]
            self._act()
        return encode(CopyReply(tuple(acks)))

    async def _seek_second_copies(self) -> None:
        """While all other laptops refuse to replicate a file or batch, show a warning, and periodically retry."""
        while True:
            await self._watches["refusals"].changed()
            await trio.sleep(1.0)  # give the next backup time to accept the copy before warning
            pauses, warned = _OFFERS.delays(), ""
            offer_at = trio.current_time() + next(pauses)
            while refused := self._ledger.refused_copies():
                text = _one_copy_warning(refused)
                if text and not warned:
                    _log.warning("%s", text, extra={"topic": WarningTopic.ONE_COPY})
                if warned != text:
                    self._this_node.mesh.warn(WarningTopic.ONE_COPY, warned := text)
                if trio.current_time() >= offer_at:
                    for copy in refused:
                        self._ledger.offer_again(copy)
                    self._act()
                    offer_at = trio.current_time() + (pause := next(pauses))
                    for copy in refused:
                        await self.until_copied(copy, pause)
                await trio.sleep(_RECHECK_SECONDS)
            if warned:
                self._this_node.mesh.warn(WarningTopic.ONE_COPY, "")

    def _lose(self, digests: set[bytes]) -> Sequence[str]:
        async def fetch_again() -> None:
            with suppress(MeshinferError):
                await self.fetch(lost, None)

        lost = self._ledger.lose(digests)
        self._act()
        if self._nursery:
            self._nursery.start_soon(fetch_again)
        return lost

    # --- sealed copies --------------------------------------------------------------------------

    def _unseal(self, request_ids: Iterable[str], *, is_of_any_mesh: bool = False) -> None:
        if copies := self._storage.unseal(request_ids, is_of_any_mesh=is_of_any_mesh):
            for copy in copies:
                self._ledger.restored(copy)
            self._act()
            self._unsealing.update_warning()

    async def unseal_all(self) -> list[RequestHeader]:
        headers, _ = await self._unsealing.exchange(self._ledger.peers.keys() - self._this_node.mesh.doubtful())
        return [each for each in headers if not self._tombstones.covering(each)]

    def _prune_sealed(self, handles: Collection[str] | None = None) -> None:
        """Apply deletions and expiry, which need no key, to all sealed copies or to those with these handles."""
        privacy = None if handles else self._privacy()

        def is_gone(state: SavedState, is_hidden: bool) -> bool:
            is_forbidden = privacy and not is_hidden and privacy.forbids(state.header)  # another mesh has other rules
            return bool(is_forbidden or self._tombstones.covering(state.header))

        deleted = self._storage.prune_sealed(is_gone, self._tombstones.erased_results, handles)
        if not all(each.is_ended for each in deleted):
            self._unsealing.update_warning()

    async def _follow_keys(self) -> None:
        """At a client's first call, unseal its copies with its key, and lock its copies from earlier releases."""
        changes = self.owners.changes.watch(from_start=True)
        async for _ in changes:
            self._unsealing.ask_soon(self._ledger.peers)
            for copy in self.store:
                if (header := self.owners.with_key_lock(copy.header)) is not copy.header:
                    self._ledger.learn(copy, header)
                    self._ledger.seek_origin(copy)
            self._act()

    # --- finding copies and origins -------------------------------------------------------------

    async def _on_find(self, peer: NodeId, payload: bytes) -> bytes:
        request, view, found = decode(FindRequest, payload), self._view(), list[HeldCopy]()
        self._unseal(request.request_ids)
        for request_id in request.request_ids:
            if (copy := self.held(request_id, request.client_key_id, request.laptop_id)) and copy.is_copied:
                is_saved = self._storage.is_saved(request_id) and not self._storage.failure
                found.append(self._ledger.asked_for(peer, copy, view, is_saved=is_saved))
        self._act()
        return encode(FindReply(tuple(found)))

    async def _ask(
        self, questions: Mapping[NodeId, Collection[str]], client_key_id: str | None = None
    ) -> tuple[dict[str, dict[NodeId, HeldCopy]], set[NodeId]]:
        """Ask each node for its copies of some requests. Returns them by request and node, and the silent nodes."""
        found, silent = defaultdict[str, dict[NodeId, HeldCopy]](dict), set[NodeId]()

        async def ask(node: NodeId, request_ids: list[SessionId]) -> None:
            try:
                for at in range(0, len(request_ids), MAX_BATCH):
                    asked = tuple(request_ids[at : at + MAX_BATCH])
                    request = encode(FindRequest(asked, client_key_id, self.owners.laptop_id))
                    reply = await self._this_node.mesh.call(node, self._find_method, request, ASK_SECONDS)
                    for each in decode(FindReply, reply).copies:
                        found[each.request_id][node] = each
            except MeshinferError:
                silent.add(node)

        async with trio.open_nursery() as nursery:
            for node, request_ids in questions.items():
                nursery.start_soon(ask, node, list(map(SessionId, request_ids)))
        return found, silent

    async def fetch(self, request_ids: Collection[str], client_key_id: str | None) -> None:
        """Become a follower of these requests. Raises PeerLost if one exists, but its copy does not arrive."""
        self._unseal(request_ids)
        wanted = [each for each in request_ids if self.store.get(each) is None and not self.is_deleted(each)]
        self._fetching.update(wanted)
        try:
            await self._await_copies(wanted, client_key_id)
        finally:
            self._fetching -= Counter(wanted)

    async def _await_copies(self, wanted: list[str], client_key_id: str | None) -> None:
        # Files and batches have no time limit while they arrive, because they can be large. `CopyLedger.expire` drops
        # a transfer that has stalled.
        begun, fetch_seconds = trio.current_time(), math.inf if self._storage.is_synchronous else _FETCH_SECONDS
        while wanted:
            found, is_complete = await self._search(wanted, client_key_id)
            wanted = found if is_complete else wanted
            with trio.move_on_after(ASK_SECONDS if found else RETRY_SECONDS[0]):
                await wait_until(partial(self._holds_all, wanted), 0.01)
            wanted = [each for each in wanted if self.store.get(each) is None]
            is_arriving = any(each in self._ledger.incoming for each in wanted)
            if wanted and trio.current_time() > begun + (fetch_seconds if is_arriving else REACH_SECONDS):
                raise PeerLost("a node that may have the response does not answer", do="try again, or ask another node")

    def _holds_all(self, request_ids: Iterable[str]) -> bool:
        return all(map(self.store.get, request_ids))

    async def _search(self, request_ids: list[str], client_key_id: str | None) -> tuple[list[str], bool]:
        """Find the origins of these requests, which then replicate them to this node.

        Returns the ids that some node holds, and whether the others are certain not to exist.
        """
        mesh, left, nodes = self._this_node.mesh, request_ids, elect(request_ids[0], self._ledger.peers)
        is_complete = self._has_met_peers()
        for at in range(0, len(nodes), WAVE):
            found, silent = await self._ask(dict.fromkeys(nodes[at : at + WAVE], left), client_key_id)
            is_complete &= silent <= mesh.out_of_reach()
            unasked = defaultdict[NodeId, list[str]](list)
            for request_id, copies in found.items():
                origin = max(each.version for each in copies.values()).origin
                if origin in nodes[at + WAVE :]:
                    unasked[origin].append(request_id)
            await self._ask(unasked, client_key_id)
            if not (left := [each for each in left if each not in found]):
                break
        return [each for each in request_ids if each not in left], is_complete

    async def _find_origins(self) -> None:
        """Query the followers of each request whose origin may be lost, and decide whether this node takes over."""
        backoff, retries, ledger = Backoff(*RETRY_SECONDS), 0, self._ledger
        while True:
            with trio.move_on_after(backoff.seconds(retries) if ledger.unconfirmed else math.inf) as waiting:
                await self._watches["unconfirmed"].changed()
            retries = retries + 1 if waiting.cancelled_caught else 0
            asked, questions = [(each, each.version) for each in ledger.unconfirmed.values()], defaultdict(list)
            for copy, _ in asked:
                for node in ledger.nodes_to_ask(copy):
                    questions[node].append(copy.request_id)
            found, silent = await self._ask(dict(sorted(questions.items())))
            for at in range(0, len(asked), MAX_BATCH):
                view = self._view()
                for copy, version in asked[at : at + MAX_BATCH]:
                    if copy.version == version and not copy.is_dropped:
                        others = found.get(copy.request_id, {})
                        ledger.settle(copy, others, view, is_origin_silent=copy.origin in silent)
                        self._act()
                await trio.lowlevel.checkpoint()

    # --- lists ----------------------------------------------------------------------------------

    async def _survey(self, request: SummariesRequest) -> tuple[list[RequestSummary], set[NodeId]]:
        self._unseal([request.request_id])
        request = replace(request, laptop_id=self.owners.laptop_id)
        own, mesh = self.held(request.request_id, request.client_key_id), self._this_node.mesh
        if own and self._ledger.is_undisputed(own):
            return await super()._survey(request)
        with trio.move_on_after(REACH_SECONDS):
            while True:
                if not request.request_id:
                    await self.unseal_all()
                here = [*self._own_summaries(request)]
                others, silent = await ask_for_summaries(mesh, self._summaries_method, self._ledger.peers, request)
                found = self._ledger.latest([*here, *others], self._privacy())
                if found or (self._has_met_peers() and (not request.request_id or silent <= mesh.out_of_reach())):
                    return found, silent | ({self._this_node.node_id} if self._storage.is_unreadable else set())
                await trio.sleep(RETRY_SECONDS[0])
        raise PeerLost("a node that may have it does not answer", do="try again, or ask another node")

    async def only_here(self) -> list[RequestHeader]:
        mesh, request = self._this_node.mesh, SummariesRequest(None, is_brief=True)
        sealed = Counter(each.handle for each in await self.unseal_all())
        others, _ = await ask_for_summaries(mesh, self._summaries_method, self._ledger.peers, request)
        held = {each.header.request_id for each in others}
        results = {each.header.request_id for each in others if each.has_result}
        alone = [each for each in self.store if each.request_id not in (results if each.journal.has_result else held)]
        return [
            each.header for each in (*alone, *(it for it in self._storage.sealed() if sealed[it.header.handle] < 2))
        ]

    async def _on_summaries(self, peer: NodeId, payload: bytes) -> bytes:
        del peer
        request = decode(SummariesRequest, payload)
        self._unseal([request.request_id])
        if self._storage.is_unreadable and request.is_brief and not (request.request_id or len(self.store)):
            raise PeerLost("this node cannot read what it has stored")
        return encode(first_page(self._own_summaries(request)))

    # --- deletions and expiry -------------------------------------------------------------------

    async def restore_from(self, directory: Path) -> None:
        """Apply the tombstones that this node stored in `directory` when it last left this mesh."""
        earlier = await self._this_node.in_thread(partial(Tombstones, directory / self._tombstones_name))
        await super()._announce(earlier.messages(earlier.names()))
        await self._save_tombstones()

    async def _announce(self, tombstones: Sequence[Tombstone]) -> None:
        await super()._announce(tombstones)
        await self._save_tombstones()  # if a crash lost a tombstone, a peer's copy would undo the deletion
        with trio.move_on_after(_DELETE_SECONDS):
            await self._outboxes.tombstones_sent(frozenset(map(name_of, tombstones)))
        await self._storage.save_deletions()

    async def _save_tombstones(self) -> bool:
        is_saved = False
        async with self._saving_tombstones:
            with trio.CancelScope(shield=True):  # the new tombstones are handed out only once
                is_saved = await self._this_node.in_thread(self._tombstones.saving())
        return is_saved

    async def _keep_tombstones_saved(self) -> None:
        while True:
            await self._watches["deletions"].changed()
            while not await self._save_tombstones():  # noqa: ASYNC110 - no event says that a disk has room again
                await trio.sleep(_RECHECK_SECONDS)
            await trio.sleep(0.2)  # batch the writes, in case a script deletes thousands of responses

    def deletions(self) -> Watch:
        return self._signals["deletions"].watch()

    def _expire_now(self) -> None:
        self._prune_sealed()
        super()._expire_now()

    async def _expire(self) -> None:
        """Periodically free expired requests and files. Reads check the expiry themselves, so a delay is harmless."""
        while True:
            self._expire_now()
            if not (len(self.store) or self._ledger.incoming or self._storage.sealed() or self._storage.hidden()):
                await self._watches["copies"].changed()
            await trio.sleep(ARRIVAL_SECONDS)


def _one_copy_warning(refused: Sequence[RequestCopy]) -> str:
    """Say why these requests have no second copy. Empty if the user need not act."""
    reasons = {follower.refusal for copy in refused for follower in copy.followers.values() if follower.is_refusing}
    what = f"{len(refused)} of this laptop's files and batches, so they exist only here"
    if "full" in reasons:
        return f"no other laptop has room for {what}. Delete some with `meshinfer batch rm`, or check the others' disks"
    if "off" in reasons:
        return f"no other laptop stores {what}. Run `meshinfer cache on` on another laptop"
    return ""
