"""Replicates the roster (members, removed nodes and join codes), and disconnects every peer that is not a member.

A node exchanges rosters with each peer that connects, and with all peers after its own roster changes. A new join code
is saved before it is used or sent. After a crash, a node therefore has either the old or the new code, and a member can
connect with either.

A peer that does not acknowledge the current join code is disconnected. If it is still a member, it can reconnect with
an earlier key and receive the current roster.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Collection
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import trio

from meshinfer.base.change_signal import ChangeSignal
from meshinfer.base.errors import MeshinferError, ProtocolError, Refused
from meshinfer.base.ids import NodeId
from meshinfer.base.node_names import note_name
from meshinfer.topology.card import NodeCard
from meshinfer.transport.base import Transport
from meshinfer.transport.keyring import CATCH_UP_SECONDS, Keyring
from meshinfer.transport.mesh_key import (
    MeshKey,
    OwnRemoval,
    key_of,
    new_join_code,
    store_removal,
    store_roster,
    stored_removal,
)
from meshinfer.wire.codec import PROTOCOL_VERSION, decode, encode
from meshinfer.wire.roster import MAX_REMOVED, REMOVED, ROSTER, Roster, RosterEntry
from meshinfer.wire.warning_topics import WarningTopic

log = logging.getLogger(__name__)


class RosterKeeper:
    """Maintains this node's copy of the roster (members, removed nodes, join codes), and synchronises it with peers.

    Call `key_of` for the codes of `roster` beforehand, so that the keys are cached. Deriving a key would block the
    event loop.
    """

    def __init__(
        self,
        transport: Transport,
        keyring: Keyring,
        home: Path,
        roster: Roster,
        in_thread: Callable[[Callable[[], Any]], Awaitable[Any]] = trio.to_thread.run_sync,
        make_code: Callable[[], str] = lambda: new_join_code().reveal(),
    ) -> None:
        self._transport, self._keyring, self._home = transport, keyring, home
        self._in_thread, self._make_code = in_thread, make_code
        self.roster = self._stored = roster
        _note_names(roster)
        self.on_removal: Callable[[frozenset[NodeId]], None] = lambda _nodes: None
        """Called with the ids of nodes that have just lost their membership."""
        self.on_new_ids: Callable[[], None] = lambda: None
        """Called when `mesh_ids` has changed."""
        self.on_warning: Callable[[str], None] = lambda _text: None
        removal = self._stored_removal = stored_removal(home)
        self._removal = removal if removal and removal.is_from(map(key_of, roster.codes)) else None
        self._changes, self._changing = ChangeSignal(), trio.Lock()
        self._version = 0
        """Counts the changes of members, removed nodes and join codes. Each triggers an exchange with every peer."""
        self._exchanged: dict[NodeId, int] = {}
        """For each peer, this node's change counter (`_version`) when the two last exchanged their member lists."""
        self._confirmed_key_ids: dict[NodeId, str] = {}
        """For each peer, the id of the mesh key that it last showed it has, in a handshake or roster exchange."""
        self._unrelated: set[NodeId] = set()
        """Members whose join code still differs after synchronising. They may not connect with an earlier mesh key."""
        self._member_ids = frozenset[NodeId]()
        self.removed = frozenset[NodeId]()
        """The nodes that were removed from the mesh, except those that have rejoined (`Roster.returned_ids`)."""
        own = transport.node_id
        self._use(roster.with_members([RosterEntry(own)]).with_protocol(own, PROTOCOL_VERSION))
        keyring.on_other_protocol = self._note_protocol
        keyring.on_proof, keyring.on_rejection = self._on_proof, self._on_rejection
        transport.serve(ROSTER, self._on_roster)

    @property
    def mesh_id(self) -> str:
        return self._keyring.current.mesh_id

    @property
    def mesh_ids(self) -> tuple[str, ...]:
        return self._keyring.mesh_ids

    @property
    def is_outcast(self) -> bool:
        """Whether another member has reported that this node was removed from the mesh."""
        return self._removal is not None

    def is_member(self, node: NodeId) -> bool:
        return node in self._member_ids

    def is_removed(self, node: NodeId) -> bool:
        return node in self.removed

    @property
    def of_other_protocols(self) -> frozenset[NodeId]:
        """The members last seen with another protocol version. They cannot connect until one side is updated."""
        return frozenset(each.node_id for each in self.roster.members if each.protocol != PROTOCOL_VERSION)

    def describe(self, card: NodeCard) -> None:
        """Update a member's name, main node and protocol version in the stored member list from its card.

        A card never adds a member, because a peer with a stale roster may forward any card.
        """
        new = RosterEntry(card.node_id, card.name, card.main_node_id, PROTOCOL_VERSION)
        if self.is_member(card.node_id) and new not in self.roster.members:
            members = (new if each.node_id == new.node_id else each for each in self.roster.members)
            self._use(replace(self.roster, members=tuple(members)))

    def connected(self, peer: NodeId) -> None:
        self._exchanged.pop(peer, None)
        self._changes.notify()

    def check_may_remove(self) -> None:
        """Raise Refused if this node was itself removed, and so may not remove others.

        Otherwise, a member that was offline during the removal could adopt this node's roster and reject the remaining
        members.
        """
        if self.is_outcast:
            raise Refused(
                "this laptop was removed from its mesh, so it cannot remove others",
                do="to return, run `meshinfer join CODE` with the new code",
            )

    async def remove(self, nodes: Collection[NodeId]) -> frozenset[NodeId]:
        """Remove `nodes` by changing the join code.

        Returns the nodes that have acknowledged the new code, including this one.

        Raises:
            BadInput: the home cannot be written. Refused: there were too many removals, or this node was removed.
        """
        with trio.CancelScope(shield=True):
            async with self._changing:
                self.check_may_remove()
                if len(self.roster.removed) + len(nodes) > MAX_REMOVED:
                    raise Refused(f"a mesh remembers at most {MAX_REMOVED} removals", do="set up a new one")
                await self._adopt(self.roster.without(nodes), must_store=True)
        watch = self._changes.watch()
        with trio.move_on_after(CATCH_UP_SECONDS):
            while self._transport.peers() - self._up_to_date():
                await watch.changed()
        return self._up_to_date() | {self._transport.node_id}

    async def run(self) -> None:
        """Exchange rosters with peers and save this node's roster, until cancelled."""
        watch, busy = self._changes.watch(), set[NodeId]()

        async def exchange(peer: NodeId) -> None:
            await self._exchange(peer)
            busy.remove(peer)
            self._changes.notify()

        if self.is_outcast:
            self._warn_of_removal()
        async with trio.open_nursery() as nursery:
            while True:
                for peer in sorted(self._transport.peers() - busy):
                    if self._exchanged.get(peer) != self._version:
                        busy.add(peer)
                        nursery.start_soon(exchange, peer)
                async with self._changing:
                    await self._store(self.roster)
                await self._store_removal()
                await watch.changed()

    def _up_to_date(self) -> frozenset[NodeId]:
        return frozenset(peer for peer, mesh_id in self._confirmed_key_ids.items() if mesh_id == self.mesh_id)

    def _on_proof(self, peer: NodeId, key: MeshKey) -> None:
        if key.mesh_id == self.mesh_id:
            self._confirm(peer)
            self._unrelated.discard(peer)
            self._use(self.roster)
        else:
            self._confirmed_key_ids.pop(peer, None)
            self._keyring.stale.setdefault(peer, trio.Event())
        self._note_protocol(peer, PROTOCOL_VERSION)
        self._drop_report_of({peer})
        self.connected(peer)

    def _note_protocol(self, peer: NodeId, protocol: int) -> None:
        """Record `peer`'s protocol version in the roster. The Noise handshake has authenticated the peer."""
        if (roster := self.roster.with_protocol(peer, protocol)) != self.roster:
            self._use(roster)

    def _confirm(self, peer: NodeId) -> None:
        """Record that `peer` has the current mesh key, and wake the tasks that were waiting for the peer to get it."""
        self._confirmed_key_ids[peer] = self.mesh_id
        if peer in self._keyring.stale:
            self._keyring.stale.pop(peer).set()

    def _on_rejection(self, peer: NodeId) -> None:
        if self.is_member(peer) and not self.is_outcast:
            self._removal = OwnRemoval(peer, self.mesh_id)
            self._warn_of_removal()
            self._changes.notify()

    def _drop_report_of(self, nodes: Collection[NodeId]) -> None:
        if self._removal and self._removal.reporter in nodes:
            self._removal = None
            self.on_warning("")

    def _warn_of_removal(self) -> None:
        log.warning("%s", REMOVED, extra={"topic": WarningTopic.REMOVED})
        self.on_warning(REMOVED)

    async def _exchange(self, peer: NodeId) -> None:
        version = self._exchanged[peer] = self._version
        reply = None
        try:
            if self.is_member(peer):
                reply = decode(Roster, await self._transport.call(peer, ROSTER, encode(self.roster), CATCH_UP_SECONDS))
                await self._merge(peer, reply)
        except MeshinferError as error:
            log.debug("no exchange of rosters with %s: %s", peer, error)
        if version == self._version and self._confirmed_key_ids.get(peer) != self.mesh_id:
            if reply is not None:
                log.warning("%s has another join code; to keep it, run `meshinfer join CODE` there", self._called(peer))
                self._unrelated.add(peer)
                self._use(self.roster)
            await self._transport.disconnect(peer)

    async def _on_roster(self, peer: NodeId, payload: bytes) -> bytes:
        await self._merge(peer, decode(Roster, payload))
        if not self.is_member(peer):
            raise Refused("the caller is not a member of this mesh")
        return encode(self.roster)

    async def _merge(self, peer: NodeId, other: Roster) -> None:
        is_signed = not other.removed or self._transport.verify(NodeId(other.author), other.statement, other.signature)
        if not (other.code and is_signed):
            raise ProtocolError("a roster without a valid signature")
        with trio.CancelScope(shield=True):  # cancellation must not leave the stored and in-memory rosters different
            async with self._changing:
                if self.is_member(peer):
                    await self._adopt(self.roster.merged(other))
                    if other.code == self.roster.code:
                        self._confirm(peer)

    async def _adopt(self, roster: Roster, *, must_store: bool = False) -> None:
        if not roster.code:
            roster = replace(roster, code=self._make_code(), author=self._transport.node_id)
            roster = replace(roster, signature=self._transport.sign(roster.statement))
        before = self.roster
        if roster.codes != before.codes:
            await self._in_thread(lambda: [*map(key_of, roster.codes)])
            await self._store(roster, must_store=must_store)
        self._use(roster)
        if roster.codes != before.codes:
            self.on_new_ids()
        if gone := before.member_ids - self._member_ids:
            self.on_removal(gone)
        if roster.code != before.code:
            names = [each.called for each in before.members if each.node_id in gone & self.removed]
            log.info("the mesh has a new join code%s", f", without {', '.join(names)}" if names else "")
        for peer in sorted(self._transport.peers() - self._member_ids - self._up_to_date()):
            await self._transport.disconnect(peer)

    def _use(self, roster: Roster) -> None:
        """Put `roster` into effect. Peers that have proved the current mesh key become members, unless removed."""
        _note_names(roster)
        self._keyring.change(map(key_of, roster.codes))
        self.removed = frozenset(roster.removed) - roster.member_ids
        self._confirmed_key_ids = {
            peer: mesh_id for peer, mesh_id in self._confirmed_key_ids.items() if peer not in self.removed
        }
        if proved := sorted(self._up_to_date() - roster.member_ids):
            roster = roster.with_members(RosterEntry(each, protocol=PROTOCOL_VERSION) for each in proved)
        before = self.roster.codes, self.roster.removed, self._member_ids
        self.roster, self._member_ids = roster, roster.member_ids
        # List the members that may connect with an earlier join code. Nodes that rejoined after a removal are excluded,
        # because a lost laptop may still hold the same identity and an earlier code.
        self._keyring.members = self._member_ids - self._unrelated - roster.returned_ids
        self._keyring.removed = self.removed
        # Discard a report that this node was removed if the reporter has itself been removed. Its roster may have been
        # out of date.
        self._drop_report_of(self.removed)
        self._version += before != (roster.codes, roster.removed, self._member_ids)
        self._changes.notify()

    async def _store(self, roster: Roster, *, must_store: bool = False) -> None:
        if roster == self._stored:
            return
        try:
            await self._in_thread(partial(store_roster, self._home, roster))
        except MeshinferError as error:
            if must_store:
                raise
            log.warning("%s", error)  # not fatal: after a restart, peers supply the roster again
        self._stored = roster

    async def _store_removal(self) -> None:
        if self._removal != self._stored_removal:
            self._stored_removal = self._removal
            try:
                await self._in_thread(partial(store_removal, self._home, self._removal))
            except MeshinferError as error:
                log.warning("%s", error)

    def _called(self, node: NodeId) -> str:
        return next((each for each in self.roster.members if each.node_id == node), RosterEntry(node)).called


def _note_names(roster: Roster) -> None:
    for each in roster.members:
        note_name(each.node_id, each.name)
