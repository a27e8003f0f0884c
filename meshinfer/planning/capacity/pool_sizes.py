"""Sizes of an instance's KV cache pool: which ones to try, and the longest conversation that the mesh can hold.

Pure.

The pool has `context_tokens × concurrency` tokens, and one session may take all of it. So a smaller pool keeps its
slots for concurrent sessions and reserves fewer tokens for each. A single slot needs less memory, because it has no
batch padding and only one set of sliding windows and recurrent states. It is tried before the pool shrinks below the
usual context length, and again as the last choice.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Sequence
from dataclasses import replace
from functools import cache, partial
from itertools import islice, permutations

from meshinfer.planning.capacity.embedder_room import holds_embedder
from meshinfer.planning.capacity.memory import NodeCapacity, RangeNeeds, with_draft_window
from meshinfer.planning.capacity.offload_memory import OffloadNeeds
from meshinfer.planning.devices.disk_experts import slot_counts
from meshinfer.planning.devices.engines import Engines, combinations, engines_on, on_engines
from meshinfer.planning.devices.offloads import Offloads
from meshinfer.planning.files.disk_limits import disk_reach, has_small_disk
from meshinfer.planning.files.stored_layers import stores
from meshinfer.planning.model_card import ModelCard, with_kv_format, without_mtp
from meshinfer.planning.search.cut_points import boundaries, furthest
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.topology.arithmetic import Arithmetic
from meshinfer.topology.card import NodeCard
from meshinfer.topology.engines import profile_of
from meshinfer.topology.kv_format import DEFAULT_KV_FORMAT, KvFormat

HEADROOM_TOKENS = 256
"""Tokens of KV pool to provide for a response, beyond its prompt. A longer response grows the pool later."""
CONTEXT_STEP = 256
"""Granularity of context sizes, in tokens. A finer step would be lost in the fluctuation of free memory."""
GROWTH = 2
"""A KV pool that is too small grows to this multiple of the needed tokens, if memory allows.

Raising the value takes memory from other models. Lowering it causes more resizes, which pause the sessions.
"""
LONGEST_CONTEXT = 2**20
"""The context limit for models whose config specifies none."""
_ANY = Constraints()
_MOST_ORDERS = 6
"""Maximum number of node orders that `fits_in_some_order` tries. This covers all orders of three nodes."""


def context_limit(card: ModelCard) -> int:
    """The longest conversation that the model supports."""
    return card.max_context_tokens or LONGEST_CONTEXT


def pool_sizes(workload: Workload, tokens: int, limit: int) -> list[Workload]:
    """Return variants of `workload` whose KV pool holds at least `tokens`, in order of preference.

    The first is `workload` itself if that is large enough. `limit` is the model's context limit.
    """
    first = workload.pool_tokens
    if tokens > first:
        first = min(GROWTH * tokens, max(limit, tokens))
    halves = (first >> shift for shift in range(1, first.bit_length()))
    sizes = {first, *halves, tokens * 5 // 4, tokens + HEADROOM_TOKENS, tokens}
    descending = sorted((size for size in sizes if max(1, tokens) <= size <= first), reverse=True)
    found = [with_pool(workload, size, limit) for size in descending]
    one_slot = replace(workload, concurrency=1)
    if workload.concurrency > 1:
        # Prefer one slot with the usual context length to a smaller pool that keeps all slots.
        at = sum(each.pool_tokens >= workload.context_tokens for each in found)
        found[at:at] = [one_slot] if tokens <= workload.context_tokens else []
        found.append(with_pool(one_slot, max(1, tokens), limit))
    return [each for each in dict.fromkeys(found) if each.pool_tokens >= tokens]


def with_pool(workload: Workload, pool_tokens: int, limit: int) -> Workload:
    """Resize `workload`'s KV pool to at least `pool_tokens`, keeping its slots. `limit` caps each slot's context."""
    context = -(-pool_tokens // (workload.concurrency * CONTEXT_STEP)) * CONTEXT_STEP
    most = workload.context_tokens if pool_tokens <= workload.pool_tokens else limit
    return replace(workload, context_tokens=min(context, most))


def longest_context(
    card: ModelCard,
    nodes: Iterable[NodeCard],
    prefill_chunk_tokens: int,
    kv_format: KvFormat = DEFAULT_KV_FORMAT,
    constraints: Constraints = _ANY,
) -> int:
    """The longest single conversation that the free memory of `nodes` holds, up to the model's limit. 0: none."""
    if card.embedder:
        return context_limit(card) if any(holds_embedder(each, card, constraints.engine) for each in nodes) else 0
    able = (node for node in nodes if engines_on(node, card))
    largest_first = sorted(able, key=lambda node: -node.memory_free_bytes)[: card.layer_count]
    limit = context_limit(card)
    above = Workload(limit + CONTEXT_STEP, 1)
    return min(limit, context_that_fits(card, above, largest_first, prefill_chunk_tokens, kv_format, constraints))


def context_that_fits(
    card: ModelCard,
    workload: Workload,
    nodes: Sequence[NodeCard],
    prefill_chunk_tokens: int,
    kv_format: KvFormat = DEFAULT_KV_FORMAT,
    constraints: Constraints = _ANY,
) -> int:
    """Return the longest context, shorter than the workload's, at which the model fits on `nodes`, or 0.

    Only the given node order is tried, so another may allow a slightly longer context. Memory grows with the context,
    so a binary search finds the limit: 4 steps for 4096 tokens, 23 for 2³¹.
    """

    def is_too_long(steps: int) -> bool:
        return not fits_in_order(
            card, steps * CONTEXT_STEP, workload.concurrency, nodes, prefill_chunk_tokens, kv_format, constraints
        )

    shorter = range(1, -(-workload.context_tokens // CONTEXT_STEP))
    return CONTEXT_STEP * bisect_left(shorter, True, key=is_too_long)


def fits_in_some_order(
    card: ModelCard,
    context_tokens: int,
    nodes: Iterable[NodeCard],
    prefill_chunk_tokens: int,
    kv_format: KvFormat,
    constraints: Constraints,
) -> bool:
    """Whether the model and one conversation fit on `nodes`. A few pipeline orders are tried, largest node first."""
    able = (node for node in nodes if engines_on(node, card))
    largest = sorted(able, key=lambda node: (-node.memory_free_bytes, node.node_id))[: card.layer_count]
    orders = islice(permutations(largest), _MOST_ORDERS)
    return any(
        fits_in_order(card, context_tokens, 1, order, prefill_chunk_tokens, kv_format, constraints) for order in orders
    )


def fits_in_order(
    card: ModelCard,
    context_tokens: int,
    concurrency: int,
    nodes: Sequence[NodeCard],
    prefill_chunk_tokens: int,
    kv_format: KvFormat = DEFAULT_KV_FORMAT,
    constraints: Constraints = _ANY,
    expert_slots: int = 0,
) -> bool:
    """Whether `nodes` hold the model if each is filled before the next, as far as its memory and disk allow.

    Only the given order is tried. Only `engine` and `disk_experts` are read from `constraints`. With experts on disk,
    MLX uses `expert_slots`, or the minimum if that is 0.
    """
    slots = expert_slots or min(slot_counts(card), default=0) if constraints.disk_experts else 0
    card = replace(without_mtp(card), vision=None)  # the model can run without its MTP head and vision encoder
    card = with_draft_window(card)

    @cache
    def needs(arithmetic: Arithmetic, lacks_fused_prefill: bool) -> RangeNeeds:
        return RangeNeeds.of(
            with_kv_format(card, kv_format),
            context_tokens,
            concurrency,
            arithmetic,
            prefill_chunk_tokens,
            expert_slots=slots,
            lacks_fused_prefill=lacks_fused_prefill,
        )

    @cache
    def offload_needs(engine: str) -> OffloadNeeds:
        return OffloadNeeds(engine, card, context_tokens, concurrency, prefill_chunk_tokens, kv_format)

    def furthest_end(node: NodeCard, engine: str, bounds: Sequence[int], start: int) -> int:
        if profile_of(engine).offloads:
            fits = partial(
                Offloads(offload_needs(engine), node, allows_disk=bool(constraints.disk_experts)).fits, bounds[start]
            )
            return start + bisect_left(bounds[start + 1 :], True, key=lambda end: not fits(end))
        own = needs(node.main_device.arithmetic, node.main_device.lacks_fused_prefill)
        return furthest(NodeCapacity(own, node.runner_overhead_bytes, node.memory_free_bytes), bounds)[start]

    def fits_with(engines: Engines) -> bool:
        bounds, reached = boundaries(on_engines(card, engines)), 0
        # A node with a small disk may be able to run only the layers that it stores, so defer it until those layers are
        # next.
        bound = [node for node in nodes if node.parts and has_small_disk(node, card)]
        others = [node for node in nodes if node not in bound]
        while (bound or others) and reached < len(bounds) - 1:
            due = [node for node in bound if stores(node, card, bounds[reached], bounds[reached + 1])]
            node = (due or others or bound)[0]
            (bound if node in bound else others).remove(node)
            ends = [furthest_end(node, engine, bounds, reached) for engine in engines_on(node, card, engines)]
            reached = min(max(ends, default=reached), disk_reach(node, card, bounds)[reached])
        return reached == len(bounds) - 1

    return any(map(fits_with, combinations(card, nodes, constraints.engine)))
