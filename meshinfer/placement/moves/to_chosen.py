"""Plans a model's move back to the placement that a user chose (`remembered_placements`), and reports its status until then.

    as chosen ──▶ a node is lost, leaves or pauses ──▶ repaired ──▶ the node is back and stable ──▶ as chosen

`gate` times the move. No model is evicted for it, and the KV pool stays as large as conversations have needed.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from typing import Literal

import trio

from meshinfer.base.ids import InstanceId, ModelId, NodeId
from meshinfer.failover.interruptions import described
from meshinfer.failover.next_placements import NextPlacements, with_memory_of
from meshinfer.node.instances import Instance, keeping_order
from meshinfer.node.this_node import ThisNode
from meshinfer.placement.moves.gate import MoveBackoff, MoveProposal, MoveReasons, steady_at
from meshinfer.placement.planner_service import PlannerService
from meshinfer.placement.remembered_placements import ChosenPlacements
from meshinfer.placement.request_cards import card_for
from meshinfer.planning.capacity.room import checked, grown
from meshinfer.planning.failover.failovers import conversation_tokens
from meshinfer.planning.failover.repair import uses_any
from meshinfer.planning.model_card import ModelCard
from meshinfer.planning.plan import Plan
from meshinfer.planning.query import PlanQuery
from meshinfer.planning.search.settling import Settling, move_seconds
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.topology.graph import Topology
from meshinfer.topology.kv_format import KvFormat
from meshinfer.topology.placement import DIRECT, Placement
from meshinfer.wire.interruptions import AbsentNode, Interruption
from meshinfer.wire.messages import ChosenPlacement, Place

log = logging.getLogger(__name__)

NEWS_SECONDS = 10.0
"""Minimum age of a placement before the model is moved back to the user's recorded choice.

A user may just have chosen the new placement on another node. That newer choice arrives within this time.
"""


def is_as_chosen(placement: Placement, choice: ChosenPlacement) -> bool:
    """Whether `placement` has the nodes, the strategy and the per-node layer counts that the user chose."""
    chosen = choice.placement
    assert chosen is not None
    if ({*placement.node_ids}, placement.strategy) != ({*chosen.node_ids}, chosen.strategy):
        return False
    named = dict(choice.constraints.layers) if choice.constraints else chosen.node_ids
    return all(_layers_on(node, placement) == _layers_on(node, chosen) for node in named)


def _layers_on(node: NodeId, placement: Placement) -> int:
    return sum(seat.layers for seat in placement.seats if seat.node_id == node)


class ChosenReturns:
    """Tracks the models that are not on their user's chosen placement, and plans their return."""

    def __init__(self, this_node: ThisNode, planner: PlannerService, choices: ChosenPlacements) -> None:
        self._node, self._planner, self.choices = this_node, planner, choices
        self._candidates = NextPlacements(this_node)
        self.backoffs: Mapping[InstanceId, MoveBackoff] = {}
        """Each instance's back-off between moves. `VoluntaryMoves` sets it."""
        self._seen: dict[ModelId, tuple[int, float]] = {}
        """For each model, the latest epoch that differed from the chosen placement, and when it was first seen."""

    def reports(self) -> list[Interruption]:
        """Return a status report for each model that runs in memory, but not on the placement that its user chose."""
        return [
            self._report(each, choice.placement)
            for each in self._node.instances()
            if each.state == "ready" and self._node.is_usable(each) and not each.placement.stands_in_for
            if (choice := self._missed_choice(each)) and choice.placement
        ]

    def reasons(self, instance: Instance) -> MoveReasons:
        """Return the chosen placement to which a ready instance should return, if there is one."""
        model_id = instance.placement.model_id
        if instance.state != "ready" or not (choice := self._missed_choice(instance)):
            return MoveReasons()
        epoch, seen_at = self._seen.get(model_id, (None, 0.0))
        if epoch != instance.epoch:
            _, seen_at = self._seen[model_id] = instance.epoch, trio.current_time()
        return MoveReasons(choice.placement, seen_at + NEWS_SECONDS)

    def _missed_choice(self, instance: Instance) -> ChosenPlacement | None:
        """Return the placement that a user chose, if no instance runs on it and `instance` is the primary replica."""
        node, running = self._node, instance.placement
        choice = self.choices.latest.get(running.model_id)
        if choice is None or (chosen := choice.placement) is None or any(map(node.is_removed, chosen.node_ids)):
            return None
        present = [each for each in node.instances_of(running.model_id) if not self._planner.known.is_deleted(each)]
        if not present or any(is_as_chosen(each.placement, choice) for each in present):
            return None
        deleted_at_ms = self._planner.node_waits.absences().deletions.get(running.model_id, 0)
        is_current = running.model_digest == chosen.model_digest and choice.at_ms > deleted_at_ms
        is_first = min(present, key=keeping_order).instance_id == instance.instance_id
        return choice if is_first and is_current and (choice.is_remembered or running.is_fixed) else None

    def _seconds_left(self, instance: Instance, chosen: Placement) -> float | None:
        """Return the time until the chosen nodes have been back long enough for a move, or None while any is away."""
        absences, backoff = self._planner.node_waits.absences(), self.backoffs.get(instance.instance_id, MoveBackoff())
        if any(each in absences.absent or each not in absences.arrived_at for each in chosen.node_ids):
            return None
        return max(0.0, steady_at(instance.placement, chosen, absences.arrived_at, backoff) - trio.current_time())

    def _report(self, instance: Instance, chosen: Placement) -> Interruption:
        absent, topology = self._planner.node_waits.absences().absent, self._node.mesh.topology()
        if (seconds := self._seconds_left(instance, chosen)) is None:
            away = described((absent[each] for each in chosen.node_ids if each in absent), topology)
            return Interruption(chosen.model_id, away, "displaced")
        missed = [each for each in chosen.node_ids if each not in instance.placement.node_ids]
        back = tuple(AbsentNode(each, topology.called(each), "back") for each in missed)
        # Show no countdown to the move back if this node itself was away: it has no record of when it returned.
        is_timed = seconds and self._node.node_id not in missed
        return Interruption(chosen.model_id, back, "restore", seconds if is_timed else None)

    async def proposal(self, instance: Instance, steady: frozenset[NodeId]) -> MoveProposal | None:
        """Plan the return to the user's chosen placement. None if it does not fit, or needs a node not in `steady`."""
        node, running, choice = self._node, instance.placement, self._missed_choice(instance)
        if choice is None or (chosen := choice.placement) is None or not steady.issuperset(chosen.node_ids):
            return None
        if running.stands_in_for and is_as_chosen(running.stands_in_for, choice):
            return None  # `from_disk` moves the model back to the chosen placement
        request = Place(chosen.model_id, Workload(), Constraints())
        card = await card_for(self._node, request, replace(instance, placement=chosen))
        tokens = conversation_tokens(running, node.mesh.topology())
        topology = with_memory_of(node.mesh.topology(), instance.instance_id)
        if not topology.by_id.keys() >= {*chosen.node_ids, *running.node_ids}:
            return None
        among = topology.without(topology.by_id.keys() - {*chosen.node_ids})
        # Keep the KV format if it fits: a change would discard the cached conversations. A later move upgrades it.
        found = await self._plans(running, choice, card, among, tokens, running.kv_cache)
        if not found and running.kv_format != chosen.kv_format:
            found = await self._plans(running, choice, card, among, tokens, chosen.kv_cache)
        plans = [
            replace(each, placement=replace(each.placement, is_fixed=True, needed_tokens=running.needed_tokens))
            for each in found
            if is_as_chosen(each.placement, choice) and not uses_any(each.placement, among.blocked)
        ]
        if not plans or self.choices.latest[chosen.model_id] is not choice:
            return None
        seconds = move_seconds(running, plans[0].placement, topology, card, tokens)
        return MoveProposal(plans, seconds, "it returns to the chosen placement")

    async def _plans(
        self,
        running: Placement,
        choice: ChosenPlacement,
        card: ModelCard,
        among: Topology,
        tokens: int,
        kv_cache: Literal["", KvFormat],
    ) -> list[Plan]:
        """Plan the move back to the user's chosen placement.

        The original seats are used if their KV pool can hold `tokens`. Otherwise, search for other seats within the
        user's constraints.
        """
        chosen, chunk_tokens = choice.placement, self._node.settings.prefill_chunk_tokens
        assert chosen is not None
        images, draft = chosen.vision or running.vision, card.draft.model_id if card.draft else ""
        workload = Workload(running.context_tokens, running.concurrency, draft=draft, images=images)
        least_tokens = min(running.pool_tokens, max(running.needed_tokens, tokens + 1))
        if running.is_fixed and {*chosen.node_ids} == {*running.node_ids}:
            # Keep the current KV pool size. Growing the pool is what moved the stage boundaries, so a smaller pool
            # would grow and move them again.
            least_tokens = running.pool_tokens
        if running.stands_in_for and {*running.stands_in_for.node_ids} <= {*running.node_ids}:
            least_tokens = running.pool_tokens  # keep the KV pool's size: the model went to disk to get it
        # Use direct channels, because a runner that has been in one MLX distributed group cannot join another.
        same = replace(chosen, channel=DIRECT, draft=draft, vision=images, kv_cache=kv_cache)
        if running.pool_tokens > same.pool_tokens:
            same = grown(same, running.pool_tokens, among.nodes, card, chunk_tokens)
        query = PlanQuery(among, card, workload, Constraints(), True, chunk_tokens)
        if same.pool_tokens >= least_tokens and (plan := await self._node.in_thread(partial(checked, query, same))):
            return [plan]
        if choice.constraints is None:
            return []
        constraints = replace(
            choice.constraints, channel=DIRECT, strategy=chosen.strategy, nodes=(), exclude=(), kv_cache=kv_cache
        )
        return list(
            (await self._candidates.preview(among, card, workload, constraints, settling=Settling(chosen))).plans
        )
