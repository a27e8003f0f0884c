"""Plans the return to memory of a model whose experts are read from disk (`failover.to_disk`), even if it is idle."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

from meshinfer.base.ids import NodeId
from meshinfer.failover.next_placements import NextPlacements, with_memory_of
from meshinfer.node.instances import Instance
from meshinfer.node.this_node import ThisNode
from meshinfer.placement.moves.gate import MoveProposal
from meshinfer.placement.planner_service import PlannerService
from meshinfer.placement.request_cards import card_for
from meshinfer.planning.capacity.room import checked, grown
from meshinfer.planning.failover.repair import uses_any
from meshinfer.planning.model_card import ModelCard
from meshinfer.planning.plan import Plan
from meshinfer.planning.query import PlanQuery
from meshinfer.planning.search.settling import Settling, move_seconds
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.topology.graph import Topology
from meshinfer.topology.placement import DIRECT, Placement
from meshinfer.wire.messages import Place


class DiskReturns:
    """Plans the return to memory of models that have failed over to disk. `gate.py` decides when they move."""

    def __init__(self, this_node: ThisNode, planner: PlannerService) -> None:
        self._node, self._planner = this_node, planner
        self._candidates = NextPlacements(this_node)

    async def proposal(self, instance: Instance, steady: frozenset[NodeId]) -> MoveProposal | None:
        """Plan an instance's move from disk into the memory of the stable nodes `steady`. None if it does not fit."""
        node, placement = self._node, instance.placement
        assert placement.stands_in_for is not None
        home = placement.stands_in_for
        card = await card_for(
            self._node, Place(home.model_id, Workload(), Constraints()), replace(instance, placement=home)
        )
        everyone = with_memory_of(node.mesh.topology(), instance.instance_id)
        among = everyone.without(everyone.by_id.keys() - steady)
        tokens = max((report.cached_tokens for report in instance.reports if report and report.sessions), default=0)
        if not (plans := await self._in_memory(placement, home, card, among, tokens)):
            return None
        seconds = move_seconds(placement, plans[0].placement, everyone, card, tokens)
        return MoveProposal(plans, seconds, "it returns from the disk to memory")

    async def _in_memory(
        self, placement: Placement, home: Placement, card: ModelCard, among: Topology, tokens: int
    ) -> list[Plan]:
        """Plan the move from disk failover back into memory.

        `home` is the placement before the failover. Its seats are reused if their KV pool can hold `tokens`. Otherwise,
        search for any seats that can hold the current KV pool.
        """
        chunk_tokens = self._node.settings.prefill_chunk_tokens
        workload = Workload(placement.context_tokens, placement.concurrency, draft=home.draft, images=placement.vision)
        if among.by_id.keys() >= {*home.node_ids} and not uses_any(home, among.blocked):
            same = replace(home, channel=DIRECT, draft=card.draft.model_id if card.draft else "")
            same = grown(
                replace(same, vision=home.vision or placement.vision),
                placement.pool_tokens,
                among.nodes,
                card,
                chunk_tokens,
            )
            # If no node of the earlier placement was lost, the model went to disk for a larger KV pool. So it returns to
            # memory only with a pool that is at least as large.
            least_tokens = placement.pool_tokens if {*home.node_ids} <= {*placement.node_ids} else tokens + 1
            query = PlanQuery(among, card, workload, Constraints(), True, chunk_tokens)
            if same.pool_tokens >= least_tokens and (plan := await self._node.in_thread(partial(checked, query, same))):
                return [plan]
        constraints = replace(Constraints.like(home), disk_experts="last" if home.allows_disk_experts else "")
        preview = await self._candidates.preview(
            among, card, workload, constraints, settling=Settling(home, leaves_room=True)
        )
        plans = (each for each in preview.plans if not uses_any(each.placement, among.blocked))
        return [replace(each, placement=replace(each.placement, is_fixed=home.is_fixed)) for each in plans]
