"""The largest prefill chunk of a placement, and what a chunk costs. Pure.

Every chunk reads its stage's weights once. For a mixture of experts, that takes as long as computing hundreds of
tokens, or thousands if the experts are uploaded from the RAM to a GPU. Such placements reserve memory for larger
chunks. That reservation is the first to be dropped when memory is short, so chunks never make a placement impossible.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace

from meshinfer.base.ids import NodeId
from meshinfer.planning.capacity.memory import PREFILL_CHUNK_TOKENS, fuses_attention
from meshinfer.planning.capacity.snapshots import USUAL_SNAPSHOTS, with_snapshots
from meshinfer.planning.costs.chunk_rule import full_chunk_end, rounded_tokens, scheduled_chunk_tokens
from meshinfer.planning.costs.cost import StageSpeed, prefill_time
from meshinfer.planning.costs.measured import node_rates
from meshinfer.planning.costs.stage_speeds import cached_expert_runs, offload_stage
from meshinfer.planning.costs.work import model_work
from meshinfer.planning.model_card import ModelCard
from meshinfer.planning.problem import memory_in_turn
from meshinfer.topology.card import NodeCard
from meshinfer.topology.placement import Placement
from meshinfer.topology.speed import ChunkCost

LARGEST_CHUNK_TOKENS = 4096
"""The largest prefill chunk. Its buffers take about 2 GB on each device for gpt-oss-120b."""
_EXPERT_TOKENS = 32
"""Target number of tokens per expert in a prefill chunk. With only 8, the CPU kernels take 1.3 to 1.9 times as long."""
_GPU_CHUNK_TOKENS = 2048
"""On GPUs, llama.cpp prefills a mixture of experts about 1.5 times as fast with such chunks as with 512 tokens."""
_MEMORY_SHARE = 1 / 8
"""Fraction by which larger prefill chunks may raise a placement's memory. No limit if experts are copied to a GPU.

Raising it takes memory from other models.
"""


_SKIP_PADDING = frozenset({"qwen3_5", "qwen3_5_moe", "qwen3_next", "qwen35", "qwen35moe"})
"""The recurrent model types, and GGUF architectures, whose mlx-lm code keeps padding out of the state.

Other recurrent models would silently give wrong tokens if prompts of unequal length were batched.
"""
_LEAST_PADDING_TOKENS = 4
"""Padding tokens that are always worth a saved step: even on a slow CPU, reading the weights takes at least as long."""


def chunk_cost(card: ModelCard, placement: Placement, nodes: Sequence[NodeCard]) -> ChunkCost:
    """Predict a prefill chunk's fixed time and time per token, at the start of a prompt."""
    by_id, tokens = {node.node_id: node for node in nodes}, PREFILL_CHUNK_TOKENS
    times: list[tuple[float, float]] = []
    for seat in placement.leads:
        node = by_id[seat.node_id]
        if placement.profile_of(seat).offloads:
            stage = offload_stage(node, card, placement, seat).speed
        else:
            rates, runs = node_rates(node, card), cached_expert_runs(node, card, seat)
            stage = StageSpeed(seat.start, seat.end, (rates.layers,), runs=runs, experts=(rates.experts,))
        work = stage.work or model_work(card, node.main_device.arithmetic)
        double, single = (prefill_time(work, stage, size, tokens).seconds / seat.ranks for size in (2 * tokens, tokens))
        times.append((double, single))
    double, single = max(times)
    sparsity = max(
        (each.experts // each.experts_per_token for each in card.layers if each.experts_per_token), default=0
    )
    full_tokens = min(LARGEST_CHUNK_TOKENS, rounded_tokens(sparsity * _EXPERT_TOKENS, 0)) if sparsity else 0
    if not double:
        return ChunkCost(full_tokens=full_tokens)
    others = math.fsum(each for each, _ in times) / double - 1
    return ChunkCost(max(0.0, 2 * single - double), (double - single) / tokens, others, full_tokens)


def prompt_padding(card: ModelCard, placement: Placement, cost: ChunkCost) -> int | None:
    """Return `StepsInFlight.prompt_padding`: the number of padding tokens that take as long as a separate prefill step."""
    if not any(placement.profile_of(seat).pads_prompts for seat in placement.seats):
        return PREFILL_CHUNK_TOKENS
    if card.extra:  # never batch prompts: mlx-vlm's caches can snapshot only a single-row batch
        return None
    if card.state_bytes(0, card.layer_count) and card.model_type not in _SKIP_PADDING:
        return 0
    worth = cost.fixed_seconds / cost.token_seconds if cost.token_seconds else 0
    return max(_LEAST_PADDING_TOKENS, int(worth))


def expected_chunk_tokens(
    card: ModelCard, placement: Placement, nodes: Sequence[NodeCard], most_tokens: int, prompt_tokens: int = 0
) -> int:
    """The predicted chunk size for a prompt that runs alone. `prompt_tokens=0` means a very long prompt."""
    cost = chunk_cost(card, placement, nodes)
    most_tokens = min(most_tokens, max(PREFILL_CHUNK_TOKENS, cost.overlapping_tokens(prompt_tokens)))
    return scheduled_chunk_tokens(cost.token_seconds, most_tokens, cost.fixed_seconds, cost.full_tokens)


def holds_scores(card: ModelCard, placement: Placement, nodes: Mapping[NodeId, NodeCard]) -> bool:
    """Whether any seat holds whole attention score matrices, which limit its chunk size.

    Offloaded seats do not count, because their engine allocates its buffers for the whole pool.
    """
    own = (nodes.get(seat.node_id) for seat in placement.seats if not placement.profile_of(seat).offloads)
    devices = (node.main_device for node in own if node)
    return not all(fuses_attention(card, each.arithmetic, each.lacks_fused_prefill) for each in devices)


def reserved_scores(placement: Placement, usual_tokens: int, position: int = 0) -> int:
    """Number of attention scores per head for which a placement without fused attention reserves memory.

    A prefill chunk's size × its end position must not exceed this number.

    The KV pool is assumed to have grown to at least `position` tokens.
    """
    context_tokens = max(placement.context_tokens, -(-position // placement.concurrency))
    tokens = min(placement.chunk_tokens or usual_tokens, context_tokens)
    return tokens * full_chunk_end(context_tokens, placement.concurrency, placement.shrinks_chunks)


def uploads_experts(placement: Placement) -> bool:
    """Whether llama.cpp copies experts to a GPU for every chunk."""
    offloads = (seat.offload for seat in placement.seats)
    return any(each.gpus and (each.cpu_expert_layers or each.disk_expert_layers) for each in offloads)


def with_usual_chunk(placement: Placement) -> Placement:
    """Return `placement` with its prefill chunk size capped at the default."""
    return replace(placement, chunk_tokens=min(placement.chunk_tokens, PREFILL_CHUNK_TOKENS))


def with_best_chunk(card: ModelCard, placement: Placement, nodes: Sequence[NodeCard], usual_tokens: int) -> Placement:
    """Return a new placement with the largest prefill chunk that is faster and fits in memory.

    `usual_tokens` is the chunk size that the placement was planned with.
    """

    def need(tokens: int) -> int:
        return sum(sum(seat.needs.values()) for seat in memory_in_turn(card, placement, nodes, tokens))

    tokens = 0
    if any(layer.experts for layer in card.layers):
        # Use at least the size that suits the experts: a low assumed speed must not keep chunks small permanently.
        expected = expected_chunk_tokens(card, placement, nodes, LARGEST_CHUNK_TOKENS)
        tokens = max(expected, chunk_cost(card, placement, nodes).full_tokens)
        if uploads_experts(placement) or all(seat.offload.uses_only_gpus(seat.layers) for seat in placement.seats):
            tokens = max(tokens, _GPU_CHUNK_TOKENS)
        most_bytes = math.inf if uploads_experts(placement) else (1 + _MEMORY_SHARE) * need(PREFILL_CHUNK_TOKENS)
        while tokens > PREFILL_CHUNK_TOKENS and need(tokens) > most_bytes:
            tokens //= 2
    return with_fitting_chunk(card, replace(placement, chunk_tokens=tokens), nodes, usual_tokens)


def with_fitting_chunk(
    card: ModelCard, placement: Placement, nodes: Sequence[NodeCard], usual_tokens: int
) -> Placement:
    """Return `placement` with a prefill chunk size that suits its nodes' settings and fits in their memory.

    Memory for the usual snapshots is set aside first. The size grows only if a user's setting demands it, because
    growing it during a failover would make llama.cpp copy its KV cache.
    """
    own = set(placement.node_ids)
    settings = {node.prefill_chunk_tokens for node in nodes if node.node_id in own}
    planned = max(PREFILL_CHUNK_TOKENS, min(placement.chunk_tokens, placement.context_tokens))
    tokens = min(settings - {PREFILL_CHUNK_TOKENS}, default=planned)
    least = min(usual_tokens, *settings)
    while tokens > least:
        tried = replace(placement, chunk_tokens=tokens, snapshots=min(placement.snapshots, USUAL_SNAPSHOTS))
        if not any(seat.shortfall_bytes for seat in memory_in_turn(card, tried, nodes, tokens)):
            return with_snapshots(card, tried, nodes, tokens)
        tokens //= 2
    return replace(placement, chunk_tokens=0 if settings == {usual_tokens} else least)
