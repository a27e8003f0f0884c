"""Plans context headroom: spare memory that lets the KV pool grow without moving layers. Pure.

The fastest split fills the fastest node, so a longer context would force layers onto other nodes. At 20 to 150 GB that
takes minutes. `with_room` therefore chooses the split as if the pool were larger, then restores the requested pool
size. The headroom is not reserved.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

from meshinfer.base.ids import InstanceId
from meshinfer.planning.capacity.memory import with_usable
from meshinfer.planning.capacity.pool_sizes import CONTEXT_STEP, context_limit, with_pool
from meshinfer.planning.capacity.snapshots import USUAL_SNAPSHOTS
from meshinfer.planning.costs.chunks import uploads_experts, with_usual_chunk
from meshinfer.planning.costs.cost import worth_moving
from meshinfer.planning.model_card import ModelCard
from meshinfer.planning.plan import Plan
from meshinfer.planning.planner import plan_for
from meshinfer.planning.problem import memory_in_turn
from meshinfer.planning.query import PlanQuery
from meshinfer.planning.search.placement_check import validate_placement
from meshinfer.planning.workload import Workload
from meshinfer.topology.card import NodeCard
from meshinfer.topology.placement import Placement

AGENT_TOKENS = 65_536
"""The context length that a coding agent needs, for which plans try to leave headroom.

To get that headroom, a plan may be slower by up to `cost.HYSTERESIS`, and a split model may use another node.
"""
AMPLE_TOKENS = 131_072
AMPLE_SLOWDOWN = 1.05
"""Largest slowdown that a split model accepts for further context headroom, up to `AMPLE_TOKENS`."""
NEEDED_SLOWDOWN = 2.0
"""Largest slowdown accepted to leave headroom for a context length that the model has needed before.

Raising it lets one long document slow down all later chats.
"""
SEARCHES = 6
"""Bisection steps for each target context length. Each step halves the uncertainty, down to about 1,500 tokens."""
_USUAL_POOL_TOKENS = Workload().pool_tokens


def grown(
    placement: Placement, tokens: int, nodes: Sequence[NodeCard], card: ModelCard, chunk_tokens: int
) -> Placement:
    """Return `placement` with its KV pool grown towards `tokens`, as far as the memory of `nodes` allows.

    In `nodes`, the placement's own memory must count as free. The pool does not displace the MTP head, the vision
    encoder or the first `USUAL_SNAPSHOTS` snapshots. Large prefill chunks are also preserved if the placement uploads
    experts to a GPU.
    """
    kept = replace(placement, snapshots=min(placement.snapshots, USUAL_SNAPSHOTS))
    least = kept if uploads_experts(kept) else with_usual_chunk(kept)
    most = with_pool(Workload(placement.context_tokens, placement.concurrency), tokens, context_limit(card))
    contexts = range(most.context_tokens, placement.context_tokens, -CONTEXT_STEP)

    def fits(context: int) -> bool:
        memory = memory_in_turn(card, replace(least, context_tokens=context), nodes, chunk_tokens)
        return not any(seat.shortfall_bytes for seat in memory)

    index = 0 if contexts and fits(contexts[0]) else bisect_left(contexts, True, key=fits)
    return replace(kept, context_tokens=contexts[index]) if index < len(contexts) else placement


def grown_ahead(
    placement: Placement, instance_id: InstanceId, nodes: Sequence[NodeCard], card: ModelCard, chunk_tokens: int
) -> Placement:
    """Grow a running placement's pool on discrete GPUs towards `AMPLE_TOKENS`, in at most half of their free memory.

    llama.cpp moves a growing KV cache through the RAM, which stops the model for seconds at 64,000 tokens. So the pool
    takes this step while the cache is still small.
    """
    by_id = {node.node_id: node for node in nodes}
    devices = (
        by_id[seat.node_id].device(placement.engine_of(seat), each.device_id)
        for seat in placement.seats
        for each in seat.offload.gpus
    )
    on_gpus = all(seat.offload.uses_only_gpus(seat.layers) for seat in placement.seats)
    if not (on_gpus and all(each and not each.shares_ram for each in devices)):
        return placement

    def halved(node: NodeCard) -> NodeCard:
        return with_usable(node.with_freed(instance_id), lambda pool, usable: usable - node.free_bytes(pool) // 2)

    return grown(placement, AMPLE_TOKENS, [*map(halved, nodes)], card, chunk_tokens)


def room_tokens(query: PlanQuery, placement: Placement, most: int) -> int:
    """The largest KV pool, up to `most` tokens, that `placement` can reach with the same layers and features."""
    return min(most, grown(placement, most, query.topology.nodes, query.card, query.prefill_chunk_tokens).pool_tokens)


def checked(query: PlanQuery, placement: Placement) -> Plan | None:
    """Validate `placement` and predict its times for the query's workload. Return None if it is invalid."""
    verdict = validate_placement(
        placement,
        query.topology,
        query.card,
        may_fetch=query.may_fetch,
        prefill_chunk_tokens=query.prefill_chunk_tokens,
        workload=query.workload,
        follows_settings=True,
    )
    return verdict if isinstance(verdict, Plan) else None


def with_room(query: PlanQuery, fastest: Plan, needed_tokens: int = 0) -> Plan:
    """The plan with the most context headroom that is nearly as fast as `fastest`.

    Headroom for `needed_tokens` may cost more speed, up to `NEEDED_SLOWDOWN`.
    """

    def is_bearable(plan: Plan, _tokens: int) -> bool:
        return plan.objective_seconds <= NEEDED_SLOWDOWN * fastest.objective_seconds

    limit = context_limit(query.card)
    base = _roomiest(query, fastest, min(needed_tokens, limit), is_bearable, searches=1)
    is_split = len(base.placement.node_ids) > 1
    # An unsplit model can reload from its own disk, so partial headroom is not worth a slowdown. Try only the full
    # target context for it, without bisection.
    searches = SEARCHES if is_split else 1
    roomy = _roomiest(query, base, min(AGENT_TOKENS, limit), partial(_is_worth_room, base), searches)
    if not is_split or room_tokens(query, roomy.placement, AGENT_TOKENS) < AGENT_TOKENS:
        return roomy

    def costs_little(plan: Plan, tokens: int) -> bool:
        return plan.objective_seconds <= AMPLE_SLOWDOWN * roomy.objective_seconds and _is_worth_room(base, plan, tokens)

    same_nodes = query.constrained(nodes=roomy.placement.node_ids)
    return _roomiest(same_nodes, roomy, min(AMPLE_TOKENS, limit), costs_little, SEARCHES)


def _is_worth_room(fastest: Plan, roomy: Plan, tokens: int) -> bool:
    """Whether to prefer `roomy`, whose KV pool can grow to `tokens`, over `fastest`."""
    old, new = fastest.placement, roomy.placement
    if new.mtp < old.mtp:
        return False
    # Avoid adding a node just for headroom: it would have to stay awake, and could no longer serve as a backup.
    if len(new.node_ids) > len(old.node_ids) and (len(old.node_ids) == 1 or tokens <= _USUAL_POOL_TOKENS):
        return False
    assert fastest.prediction is not None
    is_recut = len(old.node_ids) > 1 and ({*new.node_ids}, {*new.engines}) == ({*old.node_ids}, {*old.engines})
    if is_recut and any(stage.assumed for stage in fastest.prediction.stages):
        # An unmeasured node is assumed to be slow, and that assumption must not decide a lasting layer split.
        return True
    return not worth_moving(roomy.objective_seconds, fastest.objective_seconds)


def _roomiest(query: PlanQuery, best: Plan, goal: int, accepts: Callable[[Plan, int], bool], searches: int) -> Plan:
    """Bisect for the acceptable plan with the most context headroom, between that of `best` and `goal`."""
    query = replace(query, running=None).constrained(kv_cache=best.placement.kv_cache)
    reached, tokens = room_tokens(query, best.placement, goal), goal
    for _ in range(searches):
        if reached >= tokens:
            break
        if (plan := _with_room_for(query, best.placement, tokens)) and accepts(plan, tokens):
            best, reached = plan, max(tokens, room_tokens(query, plan.placement, goal))
        else:
            goal = tokens
        tokens = (reached + goal) // 2
    return best


def _with_room_for(query: PlanQuery, like: Placement, tokens: int) -> Plan | None:
    """Plan a layer split that could hold a KV pool of `tokens`, or return None if there is none.

    The returned plan has the pool size of `like`, and also its MTP head and vision encoder if they fit.
    """
    found = plan_for(replace(query, workload=with_pool(query.workload, tokens, context_limit(query.card)))).plans
    parts = {"context_tokens": like.context_tokens, "mtp": like.mtp, "vision": like.vision}
    if not found:
        return None
    seats = found[0].placement
    chunk_tokens = seats.chunk_tokens if uploads_experts(seats) else max(seats.chunk_tokens, like.chunk_tokens)
    return checked(query, replace(seats, chunk_tokens=chunk_tokens, **parts))
