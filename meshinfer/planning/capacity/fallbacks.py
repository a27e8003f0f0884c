"""What a model gives up when memory is short, and in which order: the table `FALLBACKS`. Pure.

    kind of row     applied by                                         with
    ──────────────  ─────────────────────────────────────────────────  ───────────────────────
    SearchFallback  the planner, to one query                          `search_with_fallbacks`
                    the check of given seats, as in a repair           `trimmed`
    PoolFallback    the origin, which sends one query after another    `pool_steps`
    LastResort      the origin, which then starts again                `last_resort_permits`

A fallback applies only if the rows above it are not enough. The choices of those rows are then made again. For example,
dropping the vision encoder may free enough memory to keep the snapshots.

Draft models have no row. An automatic draft model is given up first, because it only gets the memory that a plan leaves
(`auto_draft`). A draft model that a user has specified is never dropped at load time, but may be dropped when the
instance grows or is repaired.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import get_args

from meshinfer.planning.capacity.memory import PREFILL_CHUNK_TOKENS
from meshinfer.planning.capacity.pool_sizes import fits_in_order
from meshinfer.planning.capacity.snapshots import USUAL_SNAPSHOTS, with_snapshots
from meshinfer.planning.companions import vision
from meshinfer.planning.companions.mtp import is_head_worth_it, with_head
from meshinfer.planning.costs.chunks import LARGEST_CHUNK_TOKENS, uploads_experts, with_fitting_chunk, with_usual_chunk
from meshinfer.planning.costs.cost import worth_moving
from meshinfer.planning.devices.disk_experts import slot_counts
from meshinfer.planning.devices.engine_choice import best_engines, with_disk_advice
from meshinfer.planning.devices.engines import combinations, engines_of, offloading, on_engines
from meshinfer.planning.model_card import ModelCard, with_vision, without_mtp
from meshinfer.planning.plan import MAX_PLANS, Plan, Preview, SeatMemory
from meshinfer.planning.problem import memory_in_turn
from meshinfer.planning.query import PlanQuery
from meshinfer.planning.reports import engine_texts, plan_texts, preview_texts
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.topology.activation_encoding import ActivationEncoding
from meshinfer.topology.card import NodeCard
from meshinfer.topology.engines import DEFAULT_ENGINE
from meshinfer.topology.kv_format import DEFAULT_KV_FORMAT
from meshinfer.topology.placement import Placement

Search = Callable[[PlanQuery], Preview]
Permit = Callable[[Constraints], Constraints]


@dataclass(frozen=True, slots=True)
class SearchFallback:
    """A way to save memory, such as dropping the MTP head, that the planner can apply within a single query."""

    name: str
    choose: Callable[[PlanQuery, Search], Preview]
    """Searches with variants of the query, and returns the preview of the best one."""
    trim: Callable[[ModelCard, Placement, Sequence[NodeCard], int], Placement] | None = None
    """Applies the fallback to an existing placement, given the model card, nodes and prefill chunk size.

    None if the fallback does not apply to existing placements.
    """


@dataclass(frozen=True, slots=True)
class PoolFallback:
    """A way to find memory for the KV cache pool. Fallbacks that evict models must come last."""

    name: str
    below_usual: bool
    """Whether the KV pool may be smaller than one context of the default length."""
    evicts: bool


@dataclass(frozen=True, slots=True)
class LastResort:
    """A last step that permits a fallback which costs accuracy or much speed: 8-bit KV cache or experts on disk."""

    name: str
    permit: Permit
    """Adds the permission to the constraints, unless they forbid the fallback or already permit it."""


# --- optional parts -----------------------------------------------------------------------------


def _choose_chunk(query: PlanQuery, search: Search) -> Preview:
    """Reserve memory for large prefill chunks if the plan uploads experts to a GPU.

    The usual chunk size stays if large chunks would make the plan clearly slower or need another node.
    """
    usual = search(query)
    if not usual.plans or not uploads_experts((best := usual.plans[0]).placement) or best.placement == query.running:
        return usual
    if any(query.topology.by_id[node].prefill_chunk_tokens != PREFILL_CHUNK_TOKENS for node in best.placement.node_ids):
        return usual
    for tokens in (LARGEST_CHUNK_TOKENS, LARGEST_CHUNK_TOKENS // 2, LARGEST_CHUNK_TOKENS // 4):
        if best.placement.chunk_tokens >= tokens:
            break
        roomy = search(replace(query, prefill_chunk_tokens=tokens))
        uses_room = roomy.plans and roomy.plans[0].placement.chunk_tokens >= tokens
        # Accept large chunks unless the plan is clearly slower or needs another node, the same rule as for MTP heads.
        if uses_room and is_head_worth_it(roomy.plans[0], best):
            return roomy
    return usual


def _choose_snapshots(query: PlanQuery, search: Search) -> Preview:
    """Reserve memory for snapshots of recurrent states, unless that makes the plan clearly slower."""
    without = replace(query, snapshots=0)
    if not query.card.needs_snapshots:
        return search(without)

    def is_worth_it(roomy: Plan, tight: Plan) -> bool:
        return not worth_moving(roomy.objective_seconds, tight.objective_seconds)

    return _with_part_or_without(search, replace(query, snapshots=USUAL_SNAPSHOTS), without, is_worth_it)


def _choose_head(query: PlanQuery, search: Search) -> Preview:
    """Reserve memory for the MTP head, unless the plan then is clearly slower or needs another node."""
    if query.card.any_head is None:
        return search(query)
    without = replace(query, card=without_mtp(query.card))
    if not any(node.uses_mtp for node in query.topology.nodes):
        return search(without)
    return _with_part_or_without(search, query, without, is_head_worth_it)


def _with_part_or_without(
    search: Search, with_part: PlanQuery, without: PlanQuery, is_worth_it: Callable[[Plan, Plan], bool]
) -> Preview:
    roomy = search(with_part)
    if roomy.plans and all(each.constraint != "memory" for each in roomy.refusals):
        return roomy  # no node lacks memory, so dropping the optional part cannot help
    tight = search(without)
    return roomy if roomy.plans and (not tight.plans or is_worth_it(roomy.plans[0], tight.plans[0])) else tight


def _trim_head(card: ModelCard, placement: Placement, nodes: Sequence[NodeCard], chunk_tokens: int) -> Placement:
    # Never add an MTP head here, because a repair would then have to reload the last stage.
    return with_head(card, placement, nodes, chunk_tokens) if placement.mtp else placement


def _choose_encoder(query: PlanQuery, search: Search) -> Preview:
    """Decide whether the plan includes the vision encoder.

    The encoder is included if the workload has images, if it is already loaded, or if it barely slows text requests.
    """
    card, workload, engine = query.card, query.workload, query.constraints.engine
    if card.vision is None and not workload.images:
        return search(query)
    runs_already = query.running is not None and query.running.vision
    if workload.images and not runs_already:
        query = replace(query, running=None)
    without = replace(query, card=with_vision(card, wanted=False))
    nodes, forced = query.allowed_nodes, (engine,) if engine else ()
    if why := vision.why_impossible(query.topology, card, nodes, forced):
        if workload.images:
            extra = vision.missing_extra(card, nodes, forced)
            return preview_texts.refused("build", why, missing_extra=extra)
        return vision.for_text_only(search(without), why)
    seeing = search(replace(query, card=with_vision(card, wanted=True)))
    if workload.images or (runs_already and seeing.plans):
        return seeing
    text_only = search(without)
    if seeing.plans and (not text_only.plans or vision.is_worth_it(seeing.plans[0], text_only.plans[0], workload)):
        return seeing
    return vision.for_text_only(text_only, vision.PLACED_ON_DEMAND if seeing.plans else vision.NO_ROOM)


def _trim_encoder(card: ModelCard, placement: Placement, nodes: Sequence[NodeCard], chunk_tokens: int) -> Placement:
    memory = memory_with_encoder(card, placement, nodes, chunk_tokens) if placement.vision else ()
    return replace(placement, vision=False) if any(seat.shortfall_bytes for seat in memory) else placement


def memory_with_encoder(
    card: ModelCard, placement: Placement, nodes: Sequence[NodeCard], chunk_tokens: int
) -> Sequence[SeatMemory]:
    """Return each seat's memory needs with the vision encoder, but without the MTP head and snapshots.

    Those two are dropped before the encoder when memory is short.
    """
    return memory_in_turn(card, replace(placement, vision=True, mtp=False, snapshots=0), nodes, chunk_tokens)


# --- engines and formats ------------------------------------------------------------------------


def _choose_engines(query: PlanQuery, search: Search) -> Preview:
    """Run every seat with the default engine, unless another is needed or clearly faster."""
    card, constraints = query.card, query.constraints
    forced = card.vision.engine if card.vision else constraints.engine
    if not (able := [each for each in engines_of(card) if forced in {"", each}]):
        return preview_texts.refused("engine", engine_texts.no_engine(card, constraints.engine))
    asked = query.workload.concurrency, constraints.strategy, constraints.channel
    limits = {each: why for each in able if (why := engine_texts.beyond_engines(card, (each,), *asked))}
    if not (tried := combinations(card, query.topology.nodes, forced, limits)):
        return preview_texts.refused("engine", limits[able[0]])
    previews = [search(replace(query, card=on_engines(card, each), engines=each)) for each in tried]
    return best_engines(query.topology, card, previews)


def _choose_disk_experts(query: PlanQuery, search: Search) -> Preview:
    """With `disk_experts="now"`, leave experts on disk if that makes the model fit or avoids a slow node."""
    card, constraints = query.card, query.constraints
    is_permitted = constraints.disk_experts == "now"
    in_memory = search(query.constrained(disk_experts="last") if is_permitted else query)
    slots = slot_counts(card)
    if not (slots or (offloading(engines_of(card)) and any(it.experts for it in card.layers))):
        return in_memory
    best = in_memory
    if is_permitted:
        pipelines = replace(query, card=replace(card, tensor_degrees=()))
        for count in dict.fromkeys([_most_slots(query, slots), slots[0]] if slots else [0]):
            on_disk = search(replace(pipelines, expert_slots=count))
            if on_disk.plans and (not best.plans or spares_slow_node(on_disk, best)):
                best = on_disk
    if best.plans:
        return best
    return with_disk_advice(
        in_memory, query.topology, query.allowed_nodes, card, query.workload, constraints, query.prefill_chunk_tokens
    )


def spares_slow_node(resort: Preview, usual: Preview) -> bool:
    """Whether the best plan in `resort` omits a node that the best plan in `usual` needs, and is clearly faster."""
    if not resort.plans:
        return False
    new, old = resort.plans[0], usual.plans[0]
    # Unmeasured links are deliberately modelled as slow, which would skew the comparison.
    if old.prediction and any(hop.assumed for hop in old.prediction.hops):
        return False
    is_spared = not {*old.placement.node_ids} <= {*new.placement.node_ids}
    return is_spared and worth_moving(old.objective_seconds, new.objective_seconds)


def _most_slots(query: PlanQuery, slots: range) -> int:
    """The largest number of experts per layer that the nodes' combined memory can cache.

    With a lower number, a search would leave some nodes' memory unused.
    """
    staying = (node for node in query.allowed_nodes if not node.takes_nothing)
    nodes = sorted(staying, key=lambda node: (-node.memory_free_bytes, node.node_id))
    wanted = query.constraints.kv_cache
    kv_format = DEFAULT_KV_FORMAT if wanted in ("", "auto") else wanted
    workload, constraints = query.workload, replace(query.constraints, engine=DEFAULT_ENGINE)
    fits = partial(fits_in_order, query.card, workload.context_tokens, workload.concurrency, nodes)
    count = bisect_left(
        slots, True, key=lambda each: not fits(query.prefill_chunk_tokens, kv_format, constraints, each)
    )
    return slots[max(0, count - 1)]


def _permit_disk_experts(constraints: Constraints) -> Constraints:
    return replace(constraints, disk_experts="now") if constraints.disk_experts == "last" else constraints


def _choose_activations(query: PlanQuery, search: Search) -> Preview:
    """With `activations="auto"`, choose the most precise encoding that is not clearly slower than a coarser one."""
    if query.constraints.activations != "auto":
        return search(query)
    previews = [search(query.constrained(activations=each)) for each in get_args(ActivationEncoding)]
    found = [each for each in previews if each.plans]
    if not found:
        return previews[0]
    chosen = found[0]
    for each in found[1:]:
        if worth_moving(chosen.plans[0].objective_seconds, each.plans[0].objective_seconds):
            chosen = each
    best = chosen.plans[0]
    others = [
        replace(each.plans[0], reason=plan_texts.other_encoding(best, each.plans[0]))
        for each in found
        if each.plans[0].placement.activations != best.placement.activations
    ]
    return replace(chosen, plans=(*chosen.plans[: MAX_PLANS - len(others)], *others))


def _choose_kv_format(query: PlanQuery, search: Search) -> Preview:
    """With `kv_cache="auto"`, use 8 bits if the default format yields no plan or 8 bits avoid a slow node."""
    if query.constraints.kv_cache != "auto":
        return search(query)
    usual = search(query.constrained(kv_cache=""))
    in_8_bits = search(query.constrained(kv_cache="q8"))
    if usual.plans and not spares_slow_node(in_8_bits, usual):
        return usual
    return _for_lack_of_memory(in_8_bits, query.workload)


def _for_lack_of_memory(in_8_bits: Preview, workload: Workload) -> Preview:
    """Add to the planner's result why its KV cache has 8 bits, or that the model does not fit even with 8 bits."""
    if in_8_bits.plans:
        best, *others = in_8_bits.plans
        why = f"the KV cache has 8 bits, because the model and {workload.pool_tokens:,} tokens do not fit with 16"
        return replace(in_8_bits, plans=(replace(best, reason=f"{best.reason}; {why}"), *others))
    first, *rest = in_8_bits.refusals
    if any(seat.kv_format == "q8" for seat in first.memory):
        first = replace(first, explanation=f"{first.explanation} The sizes are counted with the KV cache in 8 bits.")
    return replace(in_8_bits, refusals=(first, *rest))


def permit_8_bits(constraints: Constraints) -> Constraints:
    """Return `constraints` with an 8-bit KV cache permitted, unless they already specify a KV format."""
    return replace(constraints, kv_cache=constraints.kv_cache or "auto")


# --- the table ----------------------------------------------------------------------------------

FALLBACKS = (
    SearchFallback("smaller prefill chunks", _choose_chunk),
    SearchFallback("fewer snapshots", _choose_snapshots, with_snapshots),
    SearchFallback("no MTP head", _choose_head, _trim_head),
    SearchFallback("another engine", _choose_engines),
    SearchFallback("no vision encoder", _choose_encoder, _trim_encoder),
    # Experts on disk, encoded activations and an 8-bit KV cache apply only if the constraints permit them.
    SearchFallback("experts on the disk", _choose_disk_experts),
    SearchFallback("encoded activations", _choose_activations),
    SearchFallback("8-bit KV cache", _choose_kv_format),
    PoolFallback("a smaller pool", below_usual=False, evicts=False),
    PoolFallback("evict idle models", below_usual=False, evicts=True),
    PoolFallback("a pool below one context", below_usual=True, evicts=True),
    LastResort("permit 8 bits", permit_8_bits),
    LastResort("permit the disk", _permit_disk_experts),
)


def search_with_fallbacks(query: PlanQuery, search: Search) -> Preview:
    """Plan `query` with as few fallbacks as possible. `search` plans one variant of it, without fallbacks."""
    rows = _rows(SearchFallback)

    def with_first(count: int, variant: PlanQuery) -> Preview:
        return rows[count - 1].choose(variant, partial(with_first, count - 1)) if count else search(variant)

    return with_first(len(rows), query)


def trimmed(card: ModelCard, placement: Placement, nodes: Sequence[NodeCard], chunk_tokens: int) -> Placement:
    """Drop a placement's vision encoder, MTP head, snapshots or large chunks if they do not fit on `nodes`.

    This is for placements that did not come from a search: user-supplied, repaired or resized ones.
    """
    largest, placement = placement.chunk_tokens, replace(with_usual_chunk(placement), shrinks_chunks=True)
    for row in reversed(_rows(SearchFallback)):  # reversed, so that the vision encoder gets its memory first
        if row.trim:
            placement = row.trim(card, placement, nodes, chunk_tokens)
    return with_fitting_chunk(card, replace(placement, chunk_tokens=largest), nodes, chunk_tokens)


def pool_steps[T](pools: Sequence[T], usual: int | None, *, evicts: bool) -> list[Sequence[T]]:
    """Return the acceptable KV pools for each attempt to place a model, with or without eviction (`evicts`).

    `pools` is sorted by decreasing size. Its first `usual` entries (None: all) hold a context of the usual length. Each
    later attempt also accepts the next smaller pool. Within an attempt, no model is evicted merely to get a larger
    pool.
    """
    usual = usual or len(pools)
    return [
        pools[:count]
        for row in _rows(PoolFallback)
        if row.evicts == evicts
        for count in (range(usual + 1, len(pools) + 1) if row.below_usual else [usual])
    ]


def last_resort_permits() -> list[Permit]:
    """Functions that relax the constraints one by one, for use while the model does not fit even after evictions."""
    return [row.permit for row in _rows(LastResort)]


def with_last_resorts(constraints: Constraints) -> Constraints:
    """Return `constraints` with an 8-bit KV cache and experts on disk permitted, unless the user ruled them out."""
    for permit in last_resort_permits():
        constraints = permit(constraints)
    return constraints


def _rows[T](kind: type[T]) -> list[T]:
    return [row for row in FALLBACKS if isinstance(row, kind)]
