"""Decides which nodes may run an extra copy of a model for parallel requests, and when it would be ready. Pure."""

from __future__ import annotations

from dataclasses import replace

from meshinfer.base.ids import ModelId, NodeId
from meshinfer.planning.capacity.memory import with_usable
from meshinfer.planning.capacity.pool_sizes import context_limit, pool_sizes
from meshinfer.planning.costs.measured import UNMEASURED_DISK
from meshinfer.planning.failover.repair import taken_over
from meshinfer.planning.files.downloads import fetches
from meshinfer.planning.model_card import ModelCard
from meshinfer.planning.plan import Plan
from meshinfer.planning.search.placement_check import validate_placement
from meshinfer.planning.shared_prefill import HEADROOM
from meshinfer.planning.workload import Workload
from meshinfer.topology.card import NodeCard
from meshinfer.topology.graph import Topology
from meshinfer.topology.placement import Placement

PLACE_SECONDS = 0.3
"""Expected time to place an instance whose layers are loaded."""
PROCESS_SECONDS = 2.0
"""Expected time to start a runner process."""


def has_time_for(node: NodeCard, model_id: ModelId) -> bool:
    """Whether a node is plugged in, accepts new seats, and is serving no request for another model."""
    own = {each.placement_id for each in node.placements if each.model_id == model_id}
    is_busy = any(seat.sessions for seat in node.seats if seat.placement_id not in own)
    return not (node.on_battery or node.takes_nothing or is_busy)


def is_overcommitted(node: NodeCard) -> bool:
    """Whether the node's leases exceed its usable memory, because other programs have taken some of it."""
    promised = [each for seat in node.seats for each in seat.pool_bytes]
    return node.memory_promised_bytes > node.memory_usable_bytes or any(
        sum(size for pool, size in promised if pool == each.pool) > each.usable_bytes for each in node.pools
    )


def whole_on(
    node_id: NodeId, like: Placement, tokens: int, topology: Topology, card: ModelCard, chunk_tokens: int
) -> Plan | None:
    """Plan a copy of the single-seat placement `like` on a node, with a KV pool of at least `tokens`."""
    node = with_usable(topology.by_id[node_id], lambda _, usable: int(usable * (1 - HEADROOM)))
    topology = Topology.of((node if each.node_id == node_id else each for each in topology.nodes), topology.links)
    sizes = pool_sizes(Workload(like.context_tokens, like.concurrency), tokens, context_limit(card))
    for size in (each for each in sizes if each.concurrency == like.concurrency and each.pool_tokens >= tokens):
        placement = replace(like, context_tokens=size.context_tokens)
        if node_id in like.node_ids:
            found = validate_placement(placement, topology, card, may_fetch=True, prefill_chunk_tokens=chunk_tokens)
        else:
            found = taken_over(placement, 0, node_id, topology, card, chunk_tokens)
        if isinstance(found, Plan):
            return found
    return None


def ready_seconds(plan: Plan, topology: Topology, card: ModelCard) -> float:
    """Predicted time until a new single-seat instance can serve. A loaded standby skips fetching and loading."""
    (seat,) = plan.placement.seats
    node = topology.by_id[seat.node_id]
    if any(each.is_loaded and (each.model_id, each.standby) == (card.model_id, seat) for each in node.backups):
        return PLACE_SECONDS
    reading = plan.memory[0].weight_bytes / (node.disk_bytes_per_second or UNMEASURED_DISK)
    fetching = sum(each.seconds for each in fetches(card, plan.placement, topology))
    return PLACE_SECONDS + PROCESS_SECONDS + reading + fetching
