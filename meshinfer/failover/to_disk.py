"""Handles disk failover (`planning.failover.disk_repair`): after a node is lost, MoE experts are read from disk.

    split ──▶ a node is lost ──▶ requests wait ──▶ from disk ──▶ the node is back and stable ──▶ split
                                 `switch_delay`                  `STAY_SECONDS`

Only a request triggers the switch to disk, so an idle model keeps its layers for the node's return. The move back to
memory is in `placement.moves.from_disk`.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection
from dataclasses import dataclass, replace
from functools import partial

import trio

from meshinfer.base.ids import InstanceId, ModelId, NodeId, instance_id_for
from meshinfer.failover.absences import STAY_SECONDS, Absence, NodeAway
from meshinfer.failover.losses import placed_model
from meshinfer.failover.planner import FailoverPlanner
from meshinfer.node.instances import Instance, keeping_order
from meshinfer.node.this_node import ThisNode
from meshinfer.planning.capacity.pool_sizes import CONTEXT_STEP
from meshinfer.planning.devices.engines import free_for
from meshinfer.planning.failover.disk_repair import DENSE, FITS_MEMORY, NO_FILES, DiskOutcome, DiskRepair
from meshinfer.planning.failover.failovers import disk_pause, repair_from_disk
from meshinfer.planning.failover.losses import PlacedModel
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.topology.graph import Topology
from meshinfer.topology.placement import Placement
from meshinfer.wire.messages import Place

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class _Loss:
    """The inputs for planning a disk failover after nodes were lost."""

    placed: PlacedModel
    before: Topology
    """The topology before the loss: the current view plus the last known cards of the `absent` nodes."""
    away: Collection[NodeId]
    """All nodes that the repair must not use."""
    absent: list[Absence]
    """The absent nodes that had a seat of the model."""
    has_lost_seats: bool
    unfit: Collection[NodeId]

    def search(self, chunk_tokens: int) -> DiskRepair:
        return replace(self.placed.disk_repair(self.before, self.away, chunk_tokens), unfit=self.unfit)


class DiskFailovers:
    """Decides when a mixture of experts that has lost a node continues by reading experts from disk."""

    def __init__(self, this_node: ThisNode, planner: FailoverPlanner) -> None:
        self._node, self._planner = this_node, planner
        self.stay_seconds: Callable[[InstanceId], float] = lambda _: STAY_SECONDS
        """How long a node must be back before an instance returns to it. `placement.moves` sets this callback."""
        self._longest: dict[ModelId, tuple[object, int]] = {}
        """Caches each model's longest context in a disk failover, as (the search's inputs, its result)."""
        self.why_not: dict[ModelId, str] = {}
        """For each model, why the latest search found no disk failover, as a clause to show to users."""

    # --- the switch -----------------------------------------------------------------------------

    async def ask(self, model_id: ModelId, tokens: int, avoid: Collection[NodeId], *, images: bool) -> Place | None:
        """Build the disk failover request for a conversation of `tokens`. None if unnecessary or impossible.

        Raises:
            NodeAway: the failover is not due yet, because the lost node may still return.
        """
        place, away = await self._switch(model_id, tokens, avoid, images=images)
        if away and away.defers_repair:
            raise away
        return place

    async def outlook(self, model_id: ModelId, tokens: int) -> NodeAway | None:
        """Return a `NodeAway` that predicts when a disk failover starts and how long it pauses responses.

        The result is None if no failover is expected.
        """
        return (await self._switch(model_id, tokens, (), images=False))[1]

    async def longest_tokens(self, model_id: ModelId) -> int:
        """Return the length in tokens of the longest conversation that a disk failover could hold.

        The result is 0 if no node is away, or if no disk failover is possible.
        """
        if (loss := await self._loss(model_id, ())) is None:
            return 0
        search = loss.search(self._node.settings.prefill_chunk_tokens)
        # Cache the longest context: finding it takes about ten plans, and every request needs it.
        nodes = [(each.node_id, free_for(each, search.card), each.models, each.parts) for each in search.left.nodes]
        speeds = [(each.devices, each.disk_read_bytes_per_second) for each in search.left.nodes]
        key = search.old, search.unfit, loss.away, nodes, speeds
        known_for, tokens = self._longest.get(model_id, (None, 0))
        if known_for != key:
            tokens: int = await self._node.in_thread(search.longest_tokens)
            # Disk failover only substitutes for the absent nodes' memory, so cap the context at what would fit with
            # those nodes present.
            if not (loss.has_lost_seats or search.old.stands_in_for):
                tokens = min(tokens, await self._planner.node_waits.context_with_lost(search.card))
            self._longest[model_id] = key, tokens
        return tokens

    async def _switch(
        self, model_id: ModelId, tokens: int, avoid: Collection[NodeId], *, images: bool
    ) -> tuple[Place | None, NodeAway | None]:
        """Plan a disk failover. Returns its placement request and a `NodeAway` with its due time; each may be None."""
        node, waits, tokens = self._node, self._planner.node_waits, max(1, tokens)
        if (loss := await self._loss(model_id, avoid)) is None:
            return None, None
        placed, old, absent, before = loss.placed, loss.placed.placement, loss.absent, loss.before
        if not (loss.has_lost_seats or old.stands_in_for):
            # No seat is lost, but an earlier repair in memory may have left too small a KV pool for this conversation.
            if not (absent := await waits.needed(model_id, tokens)):
                return None, None
            before = Topology.of((*(each.card for each in absent), *before.nodes), before.links)
        search = partial(repair_from_disk, placed, before, loss.away, tokens, node.settings.prefill_chunk_tokens)
        outcome: DiskOutcome = await node.in_thread(partial(search, images=images, unfit=loss.unfit))
        if (plan := outcome.plan) is None:
            log.debug("%s does not continue from a disk: %s", model_id, outcome.why_not)
            self.why_not[model_id] = await self._reason(loss, outcome, tokens)
            return None, None
        self.why_not.pop(model_id, None)
        new = plan.placement
        workload = Workload(new.context_tokens, new.concurrency, images=images)
        place = Place(model_id, workload, Constraints.like(new), new, tuple(sorted(avoid))[:256], is_fixed=new.is_fixed)
        if not (absent and before.by_id.keys() >= {*old.node_ids}):
            return place, None
        pause_seconds = await node.in_thread(partial(disk_pause, placed, plan, before, loss.away, tokens))
        delay = waits.absences().disk_delay(pause_seconds, absent)
        now, due_at = trio.current_time(), min(each.since for each in absent) + delay
        return place, NodeAway(
            model_id,
            absent,
            now,
            defers_repair=now < due_at,
            next_step="switch",
            due_at=due_at,
            pause_seconds=pause_seconds,
        )

    async def _reason(self, loss: _Loss, outcome: DiskOutcome, tokens: int) -> str:
        """Explain why `outcome` has no disk failover plan.

        A reason that also applies to short conversations is preferred, so that all requests report the same cause.
        """
        search = loss.search(self._node.settings.prefill_chunk_tokens)
        if outcome is FITS_MEMORY or search.obstacle:
            return search.obstacle
        of_short = await self._node.in_thread(partial(search.why_not, CONTEXT_STEP)) if tokens > CONTEXT_STEP else ""
        return of_short or outcome.why_not

    async def _loss(self, model_id: ModelId, avoid: Collection[NodeId]) -> _Loss | None:
        """Gather the inputs for planning a disk failover.

        Returns None unless the model is a mixture of experts that has been placed before, and a node is away.
        """
        node, waits = self._node, self._planner.node_waits
        instance_id, old = self._last(model_id)
        if old is None:
            return None
        topology, absences = node.mesh.topology(), waits.absences()
        away = absences.absent.keys() | avoid
        # If the model already runs from disk, exclude nodes that have only just returned, so that growing its KV pool
        # does not move it back to them early.
        if old.stands_in_for:
            away |= {*absences.returning(trio.current_time())} - {*old.node_ids}
        lost = [each for each in old.node_ids if each in away or each not in topology.by_id]
        if not (lost or old.stands_in_for or absences.absent):
            return None
        card = await waits.card(model_id)
        if card is None or card.digest != old.model_digest or not any(layer.experts for layer in card.layers):
            self.why_not[model_id] = DENSE if card and card.digest == old.model_digest else NO_FILES
            return None
        absent = [absences.absent[each] for each in lost if each in absences.absent]
        return _Loss(
            placed=placed_model(node, card, old, instance_id),
            before=Topology.of((*(each.card for each in absent), *topology.nodes), topology.links),
            away=away,
            absent=absent,
            has_lost_seats=bool(lost),
            unfit=self._planner.failing_nodes(instance_id),
        )

    def _last(self, model_id: ModelId) -> tuple[InstanceId, Placement | None]:
        """Return the id and placement of the instance that last served the model, even if it has been unloaded."""
        present = (each for each in self._node.instances_of(model_id) if not self._planner.known.is_deleted(each))
        known = self._planner.node_waits.absences().interrupted(model_id) or list(present)
        if first := min(known, key=keeping_order, default=None):
            return first.instance_id, first.placement
        return instance_id_for(model_id), self._planner.known.last_placement(model_id)

    # --- the return -----------------------------------------------------------------------------

    def seconds_until_return(self, instance: Instance, nodes: Collection[NodeId]) -> float | None:
        """Return the time until `nodes` have been back long enough to get their layers again.

        The result is None if they already have, or if they include this node, which cannot time its own return.
        """
        arrived_at, now = self._planner.node_waits.absences().arrived_at, trio.current_time()
        seconds = max(arrived_at.get(each, now) for each in nodes) + self.stay_seconds(instance.instance_id) - now
        return seconds if seconds > 0 and self._node.node_id not in nodes else None
