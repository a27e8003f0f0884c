"""Remembers where each model ran last, and where a user chose to run it.

Every node stores both, because any may be elected to plan, and the node that received a command may later be absent.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable
from dataclasses import replace
from functools import partial

import msgspec
import trio

from meshinfer.base.errors import MeshinferError
from meshinfer.base.ids import ModelId, NodeId
from meshinfer.failover.waiting import NodeWaits
from meshinfer.node.this_node import ThisNode
from meshinfer.system.files import read_state, write_atomically
from meshinfer.topology.placement import Placement
from meshinfer.wire.codec import decode, encode
from meshinfer.wire.messages import CHOICE, ChosenPlacement, Place

log = logging.getLogger(__name__)

LAST_FILE, CHOSEN_FILE = "placements.json", "chosen-placements"
MOST_MODELS = 64
"""Maximum number of models whose last placement is saved. It matches the limit on the models in a node's card.

The model placed longest ago is dropped first.
"""
CALL_SECONDS = 5.0
_FAILED_SECONDS = 2.0
"""Delay before sending users' chosen placements again to a node that did not reply."""


class LastPlacements:
    """The placements in which models were last ready, except those that a user fixed. `run` records them.

    A model then gets the same layer split and context after an unload or a restart. The file is only a hint: without
    it, plans still prefer the layers that nodes have stored.
    """

    def __init__(self, this_node: ThisNode) -> None:
        self._this_node = this_node
        self._path = this_node.settings.home / LAST_FILE
        self._placements = {each.model_id: each for each in self._read() if each.is_whole}

    def of(self, model_id: ModelId) -> Placement | None:
        return self._placements.get(model_id)

    async def run(self) -> None:
        watch = self._this_node.mesh.changes()
        while True:
            if changed := self._changed():
                others = [each for each in self._placements.items() if each[0] not in changed]
                self._placements = dict([*others, *changed.items()][-MOST_MODELS:])
                with trio.CancelScope(shield=True):  # finish the write even if the agent exits right after a load
                    await self._write()
            await watch.changed()

    def _changed(self) -> dict[ModelId, Placement]:
        ready = [each.placement for each in self._this_node.instances() if each.state == "ready"]
        first = {each.model_id: each for each in sorted(ready, key=lambda each: -each.copy_depth)}
        return {
            model_id: each
            for model_id, each in first.items()
            if not (each.is_fixed or each.embedder or each.stands_in_for)
            # Compare by `repr`, because `==` ignores the model's optional components and the needed context length.
            and repr(each) != repr(self.of(model_id))
        }

    def _read(self) -> list[Placement]:
        report = partial(log.info, "%s cannot be read, so models may get other cuts: %s", self._path)
        return read_state(self._path, list[Placement], on_damage=report) or []

    async def _write(self) -> None:
        content = msgspec.json.format(msgspec.json.encode([each.to_json() for each in self._placements.values()]))
        try:
            await self._this_node.in_thread(partial(write_atomically, self._path, content))
        except OSError as error:
            log.warning("%s cannot be written, so a restart may move layers: %s", self._path, error)


def _as_choice(placement: Placement) -> Placement:
    return replace(placement.stands_in_for or placement, auto_draft=None, extra_slots=0)


class ChosenPlacements:
    """This node's replica of the placement that a user last chose for each model. `moves.to_chosen` restores it.

    Connected nodes exchange their choices, and the newest wins. A tombstone replaces the choice when the user unloads
    the model, or lets the planner choose a new placement.
    """

    def __init__(self, this_node: ThisNode, waits: NodeWaits) -> None:
        self._node, self._waits = this_node, waits
        self._path = this_node.settings.home / CHOSEN_FILE
        # An unreadable file loses nothing: other nodes replicate the chosen placements back to this one.
        stored = read_state(self._path, list[ChosenPlacement], is_msgpack=True) or ()
        self.latest: dict[ModelId, ChosenPlacement] = {each.model_id: each for each in stored}
        self._acknowledged: dict[tuple[NodeId, int], dict[ModelId, ChosenPlacement]] = {}
        """The chosen placements that each connected node has acknowledged, by node id and incarnation."""
        self._retry_at: dict[NodeId, float] = {}
        self.on_change: Callable[[], None] = lambda: None
        self._writing = trio.Lock()
        this_node.transport.serve(CHOICE, self._on_choice)

    async def placed(self, request: Place, placement: Placement) -> None:
        """Record or clear the model's chosen placement after a user's `request` has led to `placement`."""
        if request.is_fixed:
            constraints = None if request.placement else request.constraints
            await self._record(ChosenPlacement(request.model_id, 0, _as_choice(placement), constraints))
        elif request.replaces:
            await self.forget(request.model_id)

    def allowed_nodes(self, running: Placement) -> tuple[NodeId, ...]:
        """The nodes onto which the KV pool of `running` may grow. Empty if no user has fixed the placement.

        A user who names nodes allows all of them, even if the first placement needs fewer. A user who gives layers,
        memory limits or a whole placement has chosen the split, which then stays on its nodes.
        """
        if not running.is_fixed:
            return ()
        choice = self.latest.get(running.model_id)
        asked = choice and choice.constraints
        if not asked or asked.layers or asked.memory_limits:
            return running.node_ids
        named = (each for each in asked.nodes or self._node.mesh.topology().by_id if each not in asked.exclude)
        return tuple(dict.fromkeys((*running.node_ids, *named)))[:256]

    async def follow_growth(self, old: Placement, new: Placement) -> None:
        """Update the user's chosen placement after the KV pool grew onto more nodes, or the model would move back."""
        choice = self.latest.get(old.model_id)
        was_as_chosen = choice and choice.placement and {*choice.placement.node_ids} == {*old.node_ids}
        if choice and was_as_chosen and old.is_fixed and not {*new.node_ids} <= {*old.node_ids}:
            await self._record(replace(choice, placement=_as_choice(new)))

    async def remember(self, request: Place) -> None:
        """Make the model's recorded placement choice apply after restarts too.

        A load without placement options changes nothing.
        """
        if request.is_fixed and (choice := self.latest.get(request.model_id)):
            await self._record(replace(choice, is_remembered=True))

    async def forget(self, model_id: ModelId) -> None:
        """Delete the model's chosen placement by a tombstone, even if none is known: an absent node may hold one."""
        absences = self._waits.absences()
        is_away = any(model_id in each.model_ids for each in absences.absent.values())
        if model_id in self.latest or is_away or self._node.model_cards.holders(model_id):
            await self._record(ChosenPlacement(model_id, 0))

    def exchange_at(self) -> float:
        """When chosen placements must next be sent to a peer. Infinite if all peers are up to date."""
        return min((self._retry_at.get(each, -math.inf) for each in self._behind()), default=math.inf)

    async def exchange(self) -> None:
        """Send each peer the chosen placements that it has not acknowledged, and adopt newer ones that it returns."""
        async with trio.open_nursery() as nursery:
            for peer, known in self._behind().items():
                if trio.current_time() >= self._retry_at.get(peer, -math.inf):
                    nursery.start_soon(self._offer, peer, known)

    def _behind(self) -> dict[NodeId, dict[ModelId, ChosenPlacement]]:
        """Map each peer that lacks a chosen placement to those it has acknowledged. Forgets disconnected peers."""
        live = self._node.mesh.topology().by_id
        peers = sorted(live.keys() & self._node.transport.peers()) if self.latest else []
        keys = [(each, live[each].incarnation) for each in peers]
        self._acknowledged = {key: self._acknowledged.get(key, {}) for key in keys}
        self._retry_at = {peer: at for peer, at in self._retry_at.items() if peer in peers}
        return {peer: known for (peer, _), known in self._acknowledged.items() if known != self.latest}

    async def _offer(self, peer: NodeId, known: dict[ModelId, ChosenPlacement]) -> None:
        try:
            for choice in [each for each in self.latest.values() if each != known.get(each.model_id)]:
                await self._merge(
                    decode(ChosenPlacement, await self._node.mesh.call(peer, CHOICE, encode(choice), CALL_SECONDS))
                )
                known[choice.model_id] = choice
        except MeshinferError as error:
            self._retry_at[peer] = trio.current_time() + _FAILED_SECONDS
            log.debug("%s gets the chosen placements later: %s", self._node.called(peer), error)

    async def _on_choice(self, peer: NodeId, payload: bytes) -> bytes:
        del peer
        await self._merge(choice := decode(ChosenPlacement, payload))
        return encode(self.latest[choice.model_id])

    async def _record(self, choice: ChosenPlacement) -> None:
        # Stamp the choice later than the previous one, because other nodes' clocks may be ahead, and later than the
        # model's deletion, which invalidates earlier choices.
        deleted_at_ms = self._waits.absences().deletions.get(choice.model_id, 0)
        known_ms = max(self.latest.get(choice.model_id, choice).at_ms, deleted_at_ms)
        await self._merge(replace(choice, at_ms=max(int(time.time() * 1000), known_ms + 1)))

    async def _merge(self, choice: ChosenPlacement) -> None:
        known = self.latest.get(choice.model_id)
        if known and (known.at_ms, encode(known)) >= (choice.at_ms, encode(choice)):
            return
        self.latest[choice.model_id] = choice
        self.on_change()
        async with self._writing:
            content = msgspec.msgpack.encode(list(self.latest.values()))
            try:
                await self._node.in_thread(partial(write_atomically, self._path, content))
            except OSError as error:
                log.info("%s cannot be written: %s", self._path, error)
