"""Which models suit as automatic draft models, and whether a finished plan has the memory for one. Pure.

Searches, repairs and standbys ignore `Placement.auto_draft`, so a draft model cannot change nodes, engines or formats.
It is added to a plan at the end, in the first of these ways that works:

    1. in free memory, including the memory of snapshots beyond `USUAL_SNAPSHOTS`
    2. by moving layers between stages, if the model's split is not fixed yet
    3. in the part of the KV cache pool that no conversation needs
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Iterable
from dataclasses import replace
from difflib import SequenceMatcher

from meshinfer.base.errors import BadInput
from meshinfer.base.ids import NodeId
from meshinfer.planning.capacity.memory import DRAFT_WINDOW_TOKENS, seat_memory, with_usable
from meshinfer.planning.capacity.pool_sizes import CONTEXT_STEP, context_limit
from meshinfer.planning.capacity.room import AMPLE_SLOWDOWN, AMPLE_TOKENS, checked, room_tokens
from meshinfer.planning.capacity.snapshots import USUAL_SNAPSHOTS, with_snapshots
from meshinfer.planning.companions.mtp import can_run_head
from meshinfer.planning.devices.engines import engines_on
from meshinfer.planning.failover.repair import with_fitted_cuts
from meshinfer.planning.files.downloads import fetch_rates, fetches, load_seconds
from meshinfer.planning.model_card import ModelCard, with_draft
from meshinfer.planning.plan import Plan
from meshinfer.planning.problem import memory_in_turn
from meshinfer.planning.query import PlanQuery
from meshinfer.planning.search.settling import can_shift
from meshinfer.topology.arithmetic import Arithmetic
from meshinfer.topology.card import NodeCard
from meshinfer.topology.graph import Topology
from meshinfer.topology.placement import DIRECT, AutoDraft, Placement

LARGEST_SHARE = 1 / 8
"""Maximum ratio of a draft model's bytes read per token to the target model's.

At this ratio, four draft tokens cost half a target step, which cancels most of the speed-up.
"""
BEST_SHARE = 1 / 40
"""Preferred size of a draft model relative to the main model.

A smaller draft model saves little more time, and has a lower acceptance rate.
"""
COPY_SECONDS = 5.0
"""Longest acceptable time to copy a draft model to its node during a load.

For a slow load, the limit rises to `LOAD_SHARE` of the load time.
"""
LOAD_SHARE = 0.1
_PADDING_TOKENS = 1024
"""Tolerated difference in vocabulary size, because models of one family pad their embeddings differently."""
_AS_IN_FILES = Arithmetic.FLOAT32_OVER_STORED


def bytes_per_token(card: ModelCard) -> int:
    """The weights that one decode step reads: the layers without inactive experts, and the LM head."""
    inactive = sum((each.experts - each.experts_per_token) * each.expert.resident(_AS_IN_FILES) for each in card.layers)
    read = [*(each.weights for each in card.layers), card.head, *([card.embedding] if card.tied_embeddings else [])]
    return max(1, sum(each.resident(_AS_IN_FILES) for each in read) - inactive)


def suitable_drafts(card: ModelCard, stored: Iterable[ModelCard]) -> list[ModelCard]:
    """The separate MTP heads and small models that can draft for `card`, best first. Tokenizers are unchecked."""

    def share(draft: ModelCard) -> float:
        return bytes_per_token(draft) / bytes_per_token(card)

    def suits(draft: ModelCard) -> bool:
        try:
            with_draft(card, draft)
        except BadInput:
            return False
        if draft.is_separate_head:
            return not card.engines and card.mtp is None
        is_alike = abs(draft.vocab_size - card.vocab_size) <= _PADDING_TOKENS
        return is_alike and not draft.embedder and share(draft) <= LARGEST_SHARE

    def rank(draft: ModelCard) -> tuple[float, str]:
        # The MTP heads of a model's successive versions have equal shapes, so rank them by name similarity.
        if draft.is_separate_head:
            return -1 - SequenceMatcher(None, card.model_id, draft.model_id).ratio(), draft.model_id
        return abs(math.log(share(draft) / BEST_SHARE)), draft.model_id

    return [] if card.embedder or card.is_separate_head else sorted(filter(suits, stored), key=rank)


def takes_auto_draft(placement: Placement, topology: Topology) -> bool:
    """Whether the placement has no other source of draft tokens, and all its nodes allow a draft model."""
    nodes = map(topology.by_id.get, placement.node_ids)
    # Exclude MLX's ring and RDMA: a runner in an MLX distributed group must reload to drop the draft model.
    is_open = not (placement.draft or placement.mtp or placement.embedder) and placement.channel == DIRECT
    return is_open and not placement.shuns_drafts and all(node and node.speculates for node in nodes)


def priced(query: PlanQuery, placement: Placement, draft: ModelCard) -> AutoDraft | None:
    """Compute the memory that `draft` adds to its seat, as an `AutoDraft`. None if that seat cannot run it."""
    auto, by_id = AutoDraft(draft.model_id, draft.is_separate_head), query.topology.by_id
    seat = auto.seat_in(placement)
    node = by_id[seat.node_id]
    if not engines_on(node, draft, (placement.engine_of(seat),)) or node.avoids_seat(draft.digest, placement, seat):
        return None
    if auto.is_head and not can_run_head(draft, placement, [by_id[it] for it in placement.node_ids]):
        return None
    # Size the draft model's KV cache for its maximum context, so that the figure holds if the KV pool grows.
    full = replace(placement, context_tokens=DRAFT_WINDOW_TOKENS, auto_draft=auto)
    index, chunk_tokens = placement.seats.index(seat), query.prefill_chunk_tokens
    without = seat_memory(query.card, full, index, node, chunk_tokens).needs
    needs = seat_memory(with_draft(query.card, draft), full.as_run, index, node, chunk_tokens).needs
    added = ((pool, size - without.get(pool, 0)) for pool, size in sorted(needs.items()))
    return replace(auto, pool_bytes=tuple((pool, size) for pool, size in added if size > 0))


def copy_seconds(model_id: str, node_id: NodeId, topology: Topology) -> float:
    """The predicted time to copy a whole model to a node: 0 if it is there already, infinite if no node has it."""
    sizes = {node.node_id: it.file_bytes for node in topology.nodes for it in node.models if it.model_id == model_id}
    if node_id in sizes:
        return 0.0
    return max(sizes.values()) / fetch_rates(topology, sizes)[node_id] if sizes else math.inf


def arrives_in_time(query: PlanQuery, plan: Plan, auto: AutoDraft) -> bool:
    """Whether copying the draft model's files to their seat would barely delay the load."""
    topology = query.topology
    load = load_seconds(replace(plan, fetches=fetches(query.card, plan.placement, topology)), topology)
    seconds = copy_seconds(auto.model_id, auto.seat_in(plan.placement).node_id, topology)
    return seconds <= max(COPY_SECONDS, LOAD_SHARE * load)


def beside_draft(node: NodeCard, placement: Placement, sign: int = 1) -> NodeCard:
    """Subtract the automatic draft model's memory from `node`'s usable memory. A `sign` of -1 adds it instead."""
    auto = placement.auto_draft
    if auto is None or auto.seat_in(placement).node_id != node.node_id:
        return node
    return with_usable(node, lambda pool, usable: usable - sign * dict(auto.pool_bytes).get(pool, 0))


def with_auto_draft(
    query: PlanQuery, plan: Plan, auto: AutoDraft, least_pool_tokens: int, *, may_shift: bool
) -> Plan | None:
    """Add the draft model `auto` to `plan`, or return None if there is no spare memory for it.

    The result's `memory` does not include the draft model.
    """
    wanted = replace(plan.placement, auto_draft=auto, snapshots=min(plan.placement.snapshots, USUAL_SNAPSHOTS))
    nodes = [beside_draft(node, wanted) for node in query.topology.nodes]

    def fits(context_tokens: int) -> bool:
        tried = replace(wanted, context_tokens=context_tokens)
        return not any(
            it.shortfall_bytes for it in memory_in_turn(query.card, tried, nodes, query.prefill_chunk_tokens)
        )

    if not fits(wanted.context_tokens):
        if may_shift and (shifted := _shifted(query, plan, wanted, Topology.of(nodes, query.topology.links))):
            return shifted
        contexts = range(wanted.context_tokens, (least_pool_tokens - 1) // wanted.concurrency, -CONTEXT_STEP)
        if (index := bisect_left(contexts, True, key=fits)) == len(contexts):
            return None
        wanted = replace(wanted, context_tokens=contexts[index])
    return replace(plan, placement=with_snapshots(query.card, wanted, nodes, query.prefill_chunk_tokens))


def _shifted(query: PlanQuery, plan: Plan, wanted: Placement, reduced: Topology) -> Plan | None:
    """Move layers between the stages of `wanted` to fit the `reduced` memory. None if that is worse than `plan`."""
    if not can_shift(wanted):
        return None
    cuts = [*(seat.start for seat in wanted.seats), wanted.layer_count]
    fitted = with_fitted_cuts(wanted, cuts, reduced, query.card, query.prefill_chunk_tokens)
    old, new = checked(query, plan.placement), fitted and checked(replace(query, topology=reduced), fitted)
    if not old or not new or new.placement.node_ids != wanted.node_ids:
        return None

    def merits(it: Placement) -> tuple[int, ...]:
        on_main_gpus = (
            s for s in it.seats if not (it.profile_of(s).offloads or reduced.by_id[s.node_id].main_device.is_cpu)
        )
        return (
            it.vision,
            it.chunk_tokens,
            min(it.snapshots, USUAL_SNAPSHOTS),
            room_tokens(query, it, min(max(AMPLE_TOKENS, it.needed_tokens), context_limit(query.card))),
            sum(seat.offload.gpu_layers for seat in it.seats) + sum(seat.layers for seat in on_main_gpus),
            -sum(seat.offload.cpu_expert_layers + seat.offload.disk_expert_layers for seat in it.seats),
            -len(fetches(query.card, it, query.topology)),
        )

    loses = any(after < before for before, after in zip(merits(wanted), merits(new.placement), strict=True))
    is_measured = old.prediction and not any(stage.assumed for stage in old.prediction.stages)
    is_slower = is_measured and new.objective_seconds > AMPLE_SLOWDOWN * old.objective_seconds
    return None if loses or is_slower else replace(new, reason=plan.reason, topology_digest=plan.topology_digest)
