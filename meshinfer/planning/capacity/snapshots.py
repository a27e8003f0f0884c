"""Chooses for how many snapshots of recurrent states and sliding windows a placement reserves memory. Pure.

Recurrent states and sliding windows cannot be truncated, so the prefix cache keeps copies of them. All stages take
snapshots at the same positions, so the number belongs to the placement, and its fullest node limits it.

The searches leave room for `USUAL_SNAPSHOTS`, unless the model then does not fit or is clearly slower (`fallbacks`).
Every placement, whether planned, user-supplied, repaired or resized, then gets as many snapshots as fit into its nodes'
spare memory. So snapshots never make a placement impossible.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import replace

from meshinfer.base.ids import NodeId
from meshinfer.planning.capacity.memory import seat_memory
from meshinfer.planning.capacity.offload_memory import ram_pool
from meshinfer.planning.model_card import ModelCard
from meshinfer.topology.card import NodeCard
from meshinfer.topology.devices import MAIN_POOL
from meshinfer.topology.placement import Placement

USUAL_SNAPSHOTS = 3
"""Number of recurrent-state snapshots that one conversation needs: after its system prompt, before its last turn, and
at the end of the prompt.

Raising it splits models over more nodes.
"""
SNAPSHOTS_PER_SLOT = 2
"""A placement reserves at most this number × (slots + 1) snapshots of recurrent states for its prefix cache.

Raising it takes memory from other models: a snapshot takes up to 800 MB.
"""


def with_snapshots(
    card: ModelCard, placement: Placement, nodes: Sequence[NodeCard], prefill_chunk_tokens: int
) -> Placement:
    """Return `placement` with as many recurrent-state snapshots as fit into its nodes' spare memory.

    If there are more than `USUAL_SNAPSHOTS`, the snapshots take at most half of a node's spare memory, and no more than
    the KV cache pool takes there.
    """
    if not card.needs_snapshots:
        return replace(placement, snapshots=0) if placement.snapshots else placement
    by_id, with_one = {node.node_id: node for node in nodes}, replace(placement, snapshots=1)
    need, pool, one = (Counter[tuple[NodeId, str]]() for _ in range(3))
    for index, seat in enumerate(placement.seats):
        memory = seat_memory(card, with_one, index, by_id[seat.node_id], prefill_chunk_tokens)
        # An offloading engine keeps snapshots in the RAM, wherever its layers are.
        key = (
            seat.node_id,
            (ram_pool(by_id[seat.node_id], placement.engine_of(seat)) if memory.pools else None) or MAIN_POOL,
        )
        one[key] += memory.snapshot_bytes
        pool[key] += memory.cache_bytes - memory.snapshot_bytes
        need.update({(seat.node_id, name): size for name, size in memory.needs.items()})
        need[key] -= memory.snapshot_bytes
    count = SNAPSHOTS_PER_SLOT * (placement.concurrency + 1)
    for key, size in (+one).items():
        spare = max(0, by_id[key[0]].free_bytes(key[1]) - need[key])
        count = min(count, spare // size, max(USUAL_SNAPSHOTS, min(spare // 2, pool[key]) // size))
    return replace(placement, snapshots=count)
