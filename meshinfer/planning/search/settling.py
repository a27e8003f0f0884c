"""Avoids moving layers: keeps the previous split if possible, and gives a new split context headroom. Pure.

the search's best plan ──▶ with headroom ──────────┐
the previous placement ──▶ shifted until it fits ──┴──▶ add the cost of moving ──▶ switch only for a clear gain
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from itertools import pairwise

from meshinfer.planning.capacity.pool_sizes import GROWTH, context_limit, with_pool
from meshinfer.planning.capacity.room import AGENT_TOKENS, checked, grown, room_tokens, with_room
from meshinfer.planning.costs.cost import worth_moving
from meshinfer.planning.costs.measured import UNMEASURED_DISK
from meshinfer.planning.failover.repair import with_fitted_cuts
from meshinfer.planning.failover.restore import cache_move_seconds
from meshinfer.planning.files.downloads import fetches
from meshinfer.planning.model_card import ModelCard
from meshinfer.planning.plan import MAX_PLANS, Plan, Preview
from meshinfer.planning.query import PlanQuery
from meshinfer.planning.reports import plan_texts, preview_texts
from meshinfer.planning.search.stage_hosts import REQUESTS_PER_MOVE
from meshinfer.topology.graph import Topology
from meshinfer.topology.placement import DIRECT, Placement

LEAST_GAIN = 1.5
"""Minimum speedup for moving layers between the nodes of a split model.

The value is above the measurement noise: speed probes of identical machines differ by a factor of up to 1.3. Raising it
prevents moves that would only rebalance layers.
"""


@dataclass(frozen=True, slots=True)
class Settling:
    """Options that make planning respect the previous placement and context headroom, as well as speed."""

    previous: Placement | None = None
    """The placement that the new plan replaces, or the model's most recent placement."""
    leaves_room: bool = False
    keeps_order: bool = False
    """Whether the plan must keep the node order of `previous`. Layers may shift, and one node may be added."""
    restores_pool: bool = False
    """Whether to grow the KV pool at once to the size that `previous` needed, as far as the seats allow."""
    is_for_speed: bool = False
    """Whether the caller is looking for a faster placement, and compares the plans with `previous` itself.

    Alternatives with less context headroom than the first plan are then omitted.
    """


def settled(query: PlanQuery, preview: Preview, settling: Settling) -> Preview:
    """Put the plan that should be placed at the front of `preview`.

    It may not be the fastest plan, because the choice also considers the previous placement and context headroom.
    """
    if not preview.plans or query.card.embedder or query.workload.objective == "fit" or query.constraints.layers:
        return preview
    query = replace(query, workload=preview.recent_workload or query.workload).within_memory_limits()
    fastest, previous = preview.plans[0], settling.previous
    if fastest.placement == query.running:
        return preview
    needed_tokens = previous.needed_tokens if previous else 0
    chosen, is_kept = _choice(query, fastest, settling, needed_tokens)
    if chosen is None:
        return preview_texts.refused("memory", f"{query.card.model_id} does not fit with its nodes in their order.")
    others = [each for each in preview.plans if each.placement != chosen.placement]
    limit = context_limit(query.card)
    room = room_tokens(query, chosen.placement, limit)
    if settling.is_for_speed:
        least = min(room, max(AGENT_TOKENS, needed_tokens))
        others = [each for each in others if room_tokens(query, each.placement, least) == least]
    plans = [fastest, *others]
    if chosen.placement != fastest.placement:
        plans = _explained(query, chosen, others, room, is_kept=is_kept)
    if settling.restores_pool and needed_tokens > chosen.placement.pool_tokens:
        pool_tokens, nodes = min(GROWTH * needed_tokens, limit), query.topology.nodes
        placement = grown(chosen.placement, pool_tokens, nodes, query.card, query.prefill_chunk_tokens)
        if larger := checked(query, placement):
            plans.insert(0, replace(larger, reason=plans[0].reason))
    marked = (replace(each, placement=replace(each.placement, needed_tokens=needed_tokens)) for each in plans)
    declined = tuple(each for each in preview.declined if each.node_id not in chosen.placement.node_ids)
    return replace(preview, plans=tuple(marked)[: 1 if settling.keeps_order else MAX_PLANS], declined=declined)


def move_seconds(old: Placement, new: Placement, topology: Topology, card: ModelCard, tokens: int) -> float:
    """Time for `new` to fetch and load the changed layers, and to take over a KV cache of `tokens` from `old`."""
    changed = ((seat, topology.by_id[seat.node_id]) for seat in new.seats if seat not in old.seats)
    loads = (
        card.weight_bytes(seat.start, seat.end, node.main_device.arithmetic)
        / seat.ranks
        / (node.disk_bytes_per_second or UNMEASURED_DISK)
        for seat, node in changed
    )
    left = replace(old, seats=tuple(seat for seat in old.seats if seat.node_id in topology.by_id))
    # Take the maximum of fetch and load times, because a runner loads layers while its files arrive.
    weights = max([_fetch_seconds(new, topology, card), *loads])
    return weights + cache_move_seconds(left, new, topology, card, tokens)


def can_shift(placement: Placement) -> bool:
    """Whether layers can shift between stages: the placement is a pipeline of several nodes with one seat each."""
    return placement.strategy == "pipeline" and len(placement.node_ids) == len(placement.seats) > 1


def _explained(query: PlanQuery, chosen: Plan, others: list[Plan], room: int, *, is_kept: bool) -> list[Plan]:
    """Add reasons to the plans when `chosen`, which can grow to `room` tokens, is not the fastest."""
    plans = [chosen, *others]
    why = (
        "the layers stay where they were, as far as memory allows" if is_kept else "it leaves room for a longer context"
    )
    why += f" (up to {room:,} tokens without moving a layer)"
    why_not = "would move more layers" if is_kept else "leaves less room for the context"
    reasons = plan_texts.reasons(query.topology, query.card, plans, (), query.constraints, besides_speed=(why, why_not))
    return [replace(each, reason=reason) for each, reason in zip(plans, reasons, strict=True)]


def _choice(query: PlanQuery, fastest: Plan, settling: Settling, needed_tokens: int) -> tuple[Plan | None, bool]:
    """Return the plan to place, and whether it is derived from the previous placement's split."""
    previous = settling.previous
    if previous and settling.is_for_speed:
        running = checked(query, previous)
        if running and not worth_moving(running.objective_seconds, fastest.objective_seconds):
            # No plan is clearly faster, so skip the costly headroom searches. This runs every 20 s for a busy model.
            return fastest, False
        previous = None
    nearest = previous and _nearest(query, previous, fastest.placement)
    if previous is None or nearest is None:
        if previous and settling.keeps_order:
            return None, True
        return with_room(query, fastest, needed_tokens) if settling.leaves_room else fastest, False

    goal, other = min(max(AGENT_TOKENS, needed_tokens), context_limit(query.card)), fastest
    room = room_tokens(query, nearest.placement, goal)
    if settling.leaves_room and (room < goal or _is_worth_leaving(query, previous, nearest, fastest)):
        other = with_room(query, fastest, needed_tokens)
        wanted = room_tokens(query, other.placement, goal)
        # If layers must move anyway, aim for full context headroom, to avoid a second move. If they could stay, as
        # after a failover, aim only for `needed_tokens`. The exception is a move that multiplies the headroom by
        # `GROWTH` and fetches no layers.
        stays = nearest.placement.seats == previous.seats
        if stays and (
            settling.keeps_order or wanted < GROWTH * room or fetches(query.card, other.placement, query.topology)
        ):
            wanted = min(wanted, needed_tokens)
        if wanted > room:
            wider = _widened(query, previous, other.placement, wanted)
            if wider is None and not settling.keeps_order:
                return other, False
            nearest = wider or nearest
    if not settling.keeps_order and _is_worth_leaving(query, previous, nearest, other):
        return other, False
    return nearest, True


def _widened(query: PlanQuery, previous: Placement, like: Placement, tokens: int) -> Plan | None:
    """The plan closest to `previous` whose KV pool could grow to `tokens`."""
    larger = with_pool(query.workload, tokens, context_limit(query.card))
    found = _nearest(query, previous, replace(like, context_tokens=larger.context_tokens))
    parts = {"context_tokens": like.context_tokens, "mtp": previous.mtp, "vision": previous.vision}
    return found and checked(query, replace(found.placement, **parts))


def _is_worth_leaving(query: PlanQuery, previous: Placement, nearest: Plan, other: Plan) -> bool:
    topology, card, old, new = query.topology, query.card, nearest.placement, other.placement
    staying, leaving = (
        each.objective_seconds
        + move_seconds(previous, each.placement, topology, card, previous.needed_tokens) / REQUESTS_PER_MOVE
        for each in (nearest, other)
    )
    # Accept any gain from a plan with fewer nodes or less to fetch: the previous placement may date from a time with
    # less memory, or this node may have missed a later placement.
    if len(new.node_ids) < len(old.node_ids) or _fetch_seconds(new, topology, card) < _fetch_seconds(
        old, topology, card
    ):
        return leaving < staying
    is_recut = can_shift(old) and can_shift(new)
    return staying > LEAST_GAIN * leaving if is_recut else worth_moving(staying, leaving)


def _fetch_seconds(placement: Placement, topology: Topology, card: ModelCard) -> float:
    return max((each.seconds for each in fetches(card, placement, topology)), default=0.0)


def _nearest(query: PlanQuery, previous: Placement, like: Placement) -> Plan | None:
    """The plan that moves the fewest layers of `previous`, with the KV pool size and number formats of `like`."""
    asked = query.constraints
    if (
        previous.model_digest != like.model_digest
        or previous.forced_engine not in {"", like.forced_engine}
        or asked.strategy not in {"", previous.strategy}
        or {asked.channel, like.channel} - {"", DIRECT}
        or (previous.has_disk_experts and asked.disk_experts != "now")
    ):
        return None
    allowed = {node.node_id for node in query.allowed_nodes if not node.takes_nothing}
    seats = tuple(seat for seat in previous.seats if seat.node_id in allowed)
    # Add an MTP head or a vision encoder only on request, because that makes a runner reload.
    parts = {
        "mtp": previous.mtp or (like.mtp and like.draft != previous.draft),
        "vision": previous.vision or query.workload.images,
    }
    same = replace(like, seats=seats, strategy=previous.strategy, engine=previous.engine, **parts)
    same = replace(same, activations=like.activations if len(previous.stages) > 1 else "exact")
    if seats == previous.seats and (plan := checked(query, same)):
        return plan
    if not seats or not can_shift(previous):
        return None
    found = [plan for pipeline, cuts in _orders(same, like) if (plan := _fitted(query, pipeline, cuts))]

    def cost(plan: Plan) -> tuple[int, int, float]:
        return len(plan.placement.seats), _moved_layers(previous, plan.placement), plan.objective_seconds

    return min(found, key=cost, default=None)


def _orders(same: Placement, like: Placement) -> Iterator[tuple[Placement, list[int]]]:
    """Yield candidate node orders as (pipeline, initial cuts).

    The first is `same` itself. Each of the others inserts one additional node from `like` at some position.
    """
    cuts = [0, *(seat.start for seat in same.seats[1:]), same.layer_count]
    yield same, cuts
    for further in (seat for seat in like.seats if seat.node_id not in same.node_ids and seat.ranks == 1):
        for at, (before, after) in enumerate(pairwise([None, *same.seats, None])):
            gap = before.end if before else 0, after.start if after else same.layer_count
            seats = (*same.seats[:at], further, *same.seats[at:])
            yield replace(same, seats=seats), [*cuts[:at], *gap, *cuts[at + 1 :]]


def _fitted(query: PlanQuery, pipeline: Placement, cuts: list[int]) -> Plan | None:
    """Shift layers until the pipeline fits. If necessary, drop its snapshots, MTP head and unneeded vision encoder."""
    for each in (pipeline, replace(pipeline, snapshots=0, mtp=False, vision=query.workload.images)):
        shifted = with_fitted_cuts(each, cuts, query.topology, query.card, query.prefill_chunk_tokens)
        if shifted and (plan := checked(query, shifted)):
            return plan
    return None


def _moved_layers(old: Placement, new: Placement) -> int:
    pairs = ((one, other) for one in old.seats for other in new.seats if one.node_id == other.node_id)
    return new.layer_count - sum(max(0, min(one.end, other.end) - max(one.start, other.start)) for one, other in pairs)
