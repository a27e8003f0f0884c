"""Whether a placement uses a model's multi-token prediction (MTP) head. Pure.

The searches leave room for the head on the last stage, unless the model then does not fit, needs more nodes or is
clearly slower in spite of its drafts (`fallbacks`). A placement that is user-supplied, repaired or resized loses its head if the memory is
short. So a head never makes a placement impossible.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from meshinfer.planning.capacity.snapshots import USUAL_SNAPSHOTS
from meshinfer.planning.costs.cost import worth_moving
from meshinfer.planning.model_card import ModelCard
from meshinfer.planning.plan import Plan
from meshinfer.planning.problem import memory_in_turn
from meshinfer.topology.card import NodeCard
from meshinfer.topology.placement import Placement


def with_head(card: ModelCard, placement: Placement, nodes: Sequence[NodeCard], prefill_chunk_tokens: int) -> Placement:
    """Enable the placement's MTP head if it can run, and fits without displacing the prefix cache's usual snapshots."""
    if not can_run_head(card, placement, [node for node in nodes if node.node_id in placement.node_ids]):
        return replace(placement, mtp=False) if placement.mtp else placement
    tried = replace(placement, mtp=True, snapshots=min(placement.snapshots, USUAL_SNAPSHOTS))
    memory = memory_in_turn(card, tried, nodes, prefill_chunk_tokens)
    return replace(placement, mtp=not any(seat.shortfall_bytes for seat in memory))


def can_run_head(card: ModelCard, placement: Placement, own_nodes: Sequence[NodeCard]) -> bool:
    """Whether the placement's engines and all its nodes support the MTP head in `card`."""
    if not all(node.uses_mtp for node in own_nodes):
        return False
    if (last := placement.profile_of(placement.seats[-1])).offloads:
        engine = card.on_engine(last.name)
        return bool(engine and engine.mtp)
    return card.mtp is not None


def is_head_worth_it(with_room: Plan, without: Plan) -> bool:
    """Whether to prefer the plan that reserves memory for the MTP head."""
    has_more_nodes = len(with_room.placement.node_ids) > len(without.placement.node_ids)
    return not (has_more_nodes or worth_moving(with_room.drafted_seconds, without.drafted_seconds))
