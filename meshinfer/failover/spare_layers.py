"""Manages spare layers: files that this node stores so that it can take over from another node.

The service decides which layers to store, deletes those that no repair could use, and announces the node's disk use. A
layer is deleted only while another machine runs it in a split model and has its files. The mesh therefore always keeps
a copy, and a model that is not loaded loses no files. Whole models and the layers from `pull --spread` are never
deleted.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from contextlib import suppress
from functools import partial

import trio

from meshinfer.base.errors import MeshinferError
from meshinfer.base.ticks import sleep_to_tick
from meshinfer.failover.absences import Absences
from meshinfer.node.this_node import ThisNode
from meshinfer.planning.failover.replicas import spare_layers
from meshinfer.planning.files.stored_layers import has_files
from meshinfer.prefix_cache.store import BlockStore
from meshinfer.topology.card import DiskUse, NodeCard
from meshinfer.topology.placement import Placement

LOOK_SECONDS = 5.0
KEPT_SECONDS = 12 * 3600.0
"""How long a layer's files that were copied for failover are kept after a failover could last have used them.

Laptops can be away or short of memory for a working day, and copying again takes hours.
"""
UNKNOWN_KEPT_SECONDS = 600.0
"""How long a layer's files that were copied for failover are kept if no failover could use them since start-up.

The other nodes have joined by then.
"""

Spans = Sequence[tuple[int, int]]


class SpareLayers:
    """Manages the layers that this node stores to take over from other nodes; `run` starts the service.

    Args:
        this_node: the agent that this service belongs to.
        absences: returns the nodes that are away.
        free: deletes the files of some layers of a placement's model.
    """

    def __init__(
        self,
        this_node: ThisNode,
        absences: Callable[[], Absences],
        free: Callable[[Placement, Collection[int]], Awaitable[None]],
    ) -> None:
        self._node, self._absences, self._free = this_node, absences, free
        self._kept_until: dict[tuple[str, int], float] = {}
        """The time until which each layer is kept, by model digest and layer index."""

    async def missing(self, placement: Placement) -> Spans:
        """Return the ranges of layers whose files this node still has to copy, to take them over in a failover.

        A lost node is treated as present for `node_wait_seconds` when the ranges are chosen.
        """
        if has_files(self._node.own_card(), placement, 0, placement.layer_count):
            return ()
        since = trio.current_time() - self._node.settings.node_wait_seconds
        try:
            spans = await self._useful(placement, since)
        except MeshinferError:  # the model's card is unavailable
            return ()
        return [span for span in spans if not has_files(self._node.own_card(), placement, *span)]

    async def run(self) -> None:
        node, counted = self._node, None
        while True:
            own, placements = node.own_card(), [each.placement for each in node.instances()]
            size_bytes = await node.in_thread(lambda: node.block_store.size_bytes)
            if counted != (state := (own.models, own.parts, own.rank_parts, own.backups, placements, size_bytes)):
                counted = state  # recount disk use only after a change: it reads the store's whole index
                node.announce(disk_use=await node.in_thread(partial(disk_use, own, placements, node.block_store)))
            for part in own.parts:
                with suppress(MeshinferError):  # the model's card is unavailable
                    await self._free_useless(part.digest)
            await sleep_to_tick(LOOK_SECONDS)

    async def _useful(self, placement: Placement, since: float) -> Spans:
        """Return the layers that a repair could use on this node, also counting nodes that were lost after `since`."""
        node = self._node
        card = (await node.model_cards.get(placement.model_id)).card
        if card.digest != placement.model_digest:
            return ()
        absent = [each.card for each in self._absences().absent.values() if each.since > since]
        live, chunk_tokens = node.mesh.topology().nodes, node.settings.prefill_chunk_tokens
        return await node.in_thread(partial(spare_layers, placement, node.node_id, card, live, absent, chunk_tokens))

    def _settled(self, digest: str) -> Placement | None:
        """Return the model's placement if it is the only one, is serving, and has no file transfers running."""
        cards = self._node.mesh.topology().nodes
        placed = {each.placement_id for card in cards for each in card.placements if each.model_digest == digest}
        for instance in self._node.instances():
            placement = instance.placement
            if placed == {placement.placement_id} and instance.state == "ready" and self._node.is_usable(instance):
                is_moving = any(each.model_id == placement.model_id for card in cards for each in card.transfers)
                return None if is_moving else placement
        return None

    async def _free_useless(self, digest: str) -> None:
        placement = self._settled(digest)
        # Keep the layer files of a model that runs whole on another node: this node can use them to share its prefill.
        # Keep them on a paused node too, which will run them again when it resumes.
        if placement is None or len(placement.seats) == 1 or placement.stands_in_for or self._node.is_draining:
            return
        useful = await self._useful(placement, -math.inf)
        if self._settled(digest) != placement:
            return
        own, cards, now = self._node.own_card(), self._node.mesh.topology().by_id, trio.current_time()
        kept = _layers(useful) | _layers((each.seat.start, each.seat.end) for each in own.backups if each.standby)
        for seat in placement.seats:
            holder = cards[seat.node_id]
            if holder.machine_id == own.machine_id or not has_files(holder, placement, seat.start, seat.end):
                kept.update(range(seat.start, seat.end))
        self._kept_until |= {(digest, layer): now + KEPT_SECONDS for layer in kept}
        layers = range(placement.layer_count)
        if due := [at for at in layers if self._kept_until.setdefault((digest, at), now + UNKNOWN_KEPT_SECONDS) <= now]:
            self._kept_until |= {(digest, layer): now + UNKNOWN_KEPT_SECONDS for layer in due}
            await self._free(placement, due)


def disk_use(own: NodeCard, placements: Sequence[Placement], store: BlockStore) -> DiskUse:
    """Break down a node's disk use under these placements, assuming equally large layers. This call blocks."""
    part_bytes = {part.digest: part.file_bytes for part in (*own.parts, *own.rank_parts)}
    spare_bytes = replica_bytes = 0
    for digest in {each.model_digest for each in placements}:
        seats = [seat for each in placements if each.model_digest == digest for seat in each.seats]
        running = _layers((seat.start, seat.end) for seat in seats if seat.node_id == own.node_id)
        if stored := _layers(span for part in own.parts if part.digest == digest for span in part.layers):
            spare_bytes += part_bytes[digest] * len(stored - running) // len(stored)
        backed = {range(each.seat.start, each.seat.end) for each in own.backups if each.seat in seats}
        replica_bytes += sum(store.bytes_within(digest, layers) for layers in backed if running.isdisjoint(layers))
    layer_bytes = sum(part_bytes.values()) - spare_bytes
    if own.main_node_id:  # a second GPU's node shares its stores with the machine's main node, which counts them
        return DiskUse(0, layer_bytes, spare_bytes)
    model_bytes = sum(each.file_bytes for each in own.models)
    return DiskUse(model_bytes, layer_bytes, spare_bytes, max(0, store.size_bytes - replica_bytes), replica_bytes)


def _layers(spans: Iterable[tuple[int, int]]) -> set[int]:
    return {layer for start, end in spans for layer in range(start, end)}
