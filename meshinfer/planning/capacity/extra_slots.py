"""Chooses how many slots an instance adds while requests wait, and computes their memory. Pure.

Extra slots share the instance's KV pool, so they take no context from a conversation. Each needs only what a session has
besides its tokens: recurrent states, sliding windows and logits. The number of slots doubles, so a burst of any size
changes it at most a few times.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from meshinfer.planning.capacity.memory import seat_memory, with_usable
from meshinfer.planning.model_card import ModelCard
from meshinfer.planning.search.placement_check import predict_placement
from meshinfer.planning.workload import Workload
from meshinfer.topology.card import NodeCard
from meshinfer.topology.devices import MAIN_POOL
from meshinfer.topology.graph import Topology
from meshinfer.topology.placement import DIRECT, Placement

_LEAST_GAIN = 1.05
"""Minimum predicted throughput gain for doubling an instance's slots. Each doubling also slows every response."""
_LEAST_SLOT_TOKENS = 128
"""Slots are added only while the KV pool has at least this many tokens for each slot."""


def with_all_slots(placement: Placement) -> Placement:
    """Return `placement` with the slots added on demand counted in `concurrency`, for computing its memory."""
    return replace(placement, concurrency=placement.slots, context_tokens=placement.slot_tokens, extra_slots=0)


def extra_slot_bytes(
    card: ModelCard, placement: Placement, seat_index: int, node: NodeCard, chunk_tokens: int
) -> Counter[str]:
    """The memory that the slots added on demand take on one seat, for each memory pool."""
    if not placement.extra_slots:
        return Counter()
    card = replace(card, draft=None)
    more, less = (
        seat_memory(card, each, seat_index, node, chunk_tokens) for each in (with_all_slots(placement), placement)
    )
    added = Counter(more.needs)
    added.subtract(less.needs)
    # Do not let more slots lower the estimate of activation memory: one prompt may still fill the whole KV pool.
    added[MAIN_POOL] += max(0, less.activation_bytes - more.activation_bytes)
    return +added


def without_extra_slots(
    card: ModelCard, placement: Placement, nodes: Sequence[NodeCard], chunk_tokens: int
) -> list[NodeCard]:
    """Return `nodes` as if the running `placement` had freed the memory of the slots that it added on demand."""

    def freed(node: NodeCard) -> NodeCard:
        held = _bytes_on(node, card, placement, chunk_tokens)
        return with_usable(node, lambda pool, usable: usable + held[pool])

    return [freed(node) for node in nodes]


def best_extra_slots(
    card: ModelCard, placement: Placement, topology: Topology, sessions: int, session_tokens: int, chunk_tokens: int
) -> int:
    """Choose how many slots to add to an instance's base number, for `sessions` requests. The count never falls.

    Args:
        card: the instance's model.
        placement: the instance's placement.
        topology: the mesh, with the instance's memory in use.
        sessions: the number of sessions that run or wait.
        session_tokens: the mean length of the running sessions.
        chunk_tokens: the default size of a prefill chunk.
    """
    nodes = [topology.by_id[node_id] for node_id in placement.node_ids]
    # Adding slots starts a new epoch, for which a runner in an MLX distributed group would have to reload its layers.
    if placement.channel != DIRECT:
        return placement.extra_slots
    most = min(placement.max_concurrency, placement.pool_tokens // max(_LEAST_SLOT_TOKENS, session_tokens))
    for seat in placement.seats:
        support = card.on_engine(placement.engine_of(seat))
        most = 0 if support and support.cache_per_sequence else min(most, placement.profile_of(seat).max_slots)
        most = min(most, seat.offload.max_decode_rows(seat.layers) or most)
    nodes = without_extra_slots(card, placement, nodes, chunk_tokens)
    rate = partial(_tokens_per_second, card, topology, session_tokens, chunk_tokens)

    def fits(wider: Placement) -> bool:
        needs = ((node, _bytes_on(node, card, wider, chunk_tokens)) for node in nodes)
        return all(size <= node.free_bytes(pool) for node, sizes in needs for pool, size in sizes.items())

    best, tried = placement, placement.slots
    while tried < min(sessions, most):
        counts = range(min(2 * tried, most), tried, -1)
        wider = next(filter(fits, (replace(best, extra_slots=count - best.concurrency) for count in counts)), None)
        if wider is None:
            break
        best, tried = wider if rate(wider) >= _LEAST_GAIN * rate(best) else best, wider.slots
    return best.extra_slots


def _bytes_on(node: NodeCard, card: ModelCard, placement: Placement, chunk_tokens: int) -> Counter[str]:
    own = (index for index, seat in enumerate(placement.seats) if seat.node_id == node.node_id)
    return sum((extra_slot_bytes(card, placement, index, node, chunk_tokens) for index in own), Counter[str]())


def _tokens_per_second(
    card: ModelCard, topology: Topology, session_tokens: int, chunk_tokens: int, placement: Placement
) -> float:
    workload = Workload(placement.slot_tokens, placement.slots, 1, 1, cached_tokens=session_tokens)
    return predict_placement(placement, topology, card, workload, chunk_tokens).tokens_per_second
