"""Memory that one seat needs on its node: weights, KV caches, states, snapshots, a prefill chunk, the runner itself.

`seat_memory` is the reference. The planner uses it for the placements that it proposes, and a node that is asked for a
lease recomputes it with its own numbers, so neither has to trust the other. `RangeNeeds` gives the same sum for any
layer range of one model in constant time, for the searches; a property test checks that both agree. This module models
the default engine; `offload_memory` models the others.

The sessions share a KV pool of context × concurrency tokens, and one may take all of it. The estimate assumes that all
slots hold sessions of equal length. That is the worst case, because each session has its own sliding windows and
recurrent states, whose size is bounded.

The need is monotonic: a range that contains another never needs less. The searches rely on this.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from functools import partial
from itertools import accumulate

from meshinfer.planning.capacity.offload_memory import OffloadNeeds
from meshinfer.planning.costs.chunk_rule import full_chunk_end
from meshinfer.planning.costs.work import recurrence_of
from meshinfer.planning.model_card import (
    CACHE_BLOCK_TOKENS,
    MTP_WINDOW_TOKENS,
    RECORDED_TOKENS,
    STATE_ELEMENT_BYTES,
    LayerCard,
    ModelCard,
    with_kv_format,
    with_vision,
    without_mtp,
)
from meshinfer.planning.plan import SeatMemory
from meshinfer.planning.vlm_types import has_plain_attention
from meshinfer.topology.arithmetic import Arithmetic
from meshinfer.topology.card import NodeCard
from meshinfer.topology.devices import MAIN_POOL
from meshinfer.topology.placement import EXPERT_READ_BUFFERS, PREFILL_CHUNK_TOKENS, Placement

DRAFT_CHUNK_TOKENS = 256
"""Prefill chunk size of a draft model. Its sliding-window caches hold one such chunk in addition to the window."""

DRAFT_WINDOW_TOKENS = 2048
"""The most tokens in a draft model's KV cache. At 4,096, the cache of Qwen3-0.6B would be larger than its weights."""

PROMPTS_AT_ONCE = 4
"""The first stage prefills this many of the oldest prompts concurrently, plus the shortest prompt.

Each further prompt delays the first tokens of the others.
"""

SAVED_STATES = 1
"""Number of extra copies of a session's recurrent states, saved to roll back rejected draft tokens."""

# Defaults for model cards that lack the MLP size or the head count. An MLP of four times the hidden size covers Llama,
# Qwen and SmolLM (2.7 to 3.5), but not Gemma (8). Heads of width 64 are the narrowest in common use; narrower heads
# mean more of them.
ASSUMED_MLP_RATIO = 4
ASSUMED_HEAD_WIDTH = 64
ASSUMED_CHANNEL_RATIO = 3
"""Default ratio of convolution channels to hidden size. It is 2 to 3 in Qwen 3.5 and Nemotron-H."""

_CONVOLUTION_ARRAYS = {"delta": (4, 13), "ssm": (6, 9), "conv": (5, 8), "scan": (12, 12)}
"""Arrays that a recurrent layer holds per token, each as wide as its convolution.

Maps the kind of recurrence to the counts (with the CPU kernels, without them).
"""
_SSM_BLOCK_TOKENS, _SSM_MATRICES = 256, 8
"""Block length and temporary matrices per head when mlx-lm computes Mamba 2 without the CPU kernels.

Each matrix has block length × block length elements.
"""

_FUSED_HEAD_WIDTHS = frozenset({64, 80, 96, 128})
"""Widths of heads for which both Metal and CUDA have a fused kernel for prefill. CUDA's also needs 16-bit floats."""
_OWN_ATTENTION = frozenset({"gemma2", "olmo"})
"""Model types whose mlx-lm code computes the attention scores itself, without a fused kernel."""
_SAMPLING_BYTES_PER_LOGIT = 24
"""Temporary memory per logit for sampling on a GPU with all filters. Without filters it is 12 bytes."""


def seat_memory(
    card: ModelCard, placement: Placement, seat_index: int, node: NodeCard, prefill_chunk_tokens: int
) -> SeatMemory:
    """Memory that seat `seat_index` of `placement` needs on `node`, and what `node` has free.

    `free_bytes` comes from the node's card. It excludes the memory of a seat that is still loaded from an older epoch,
    because only the caller knows whether that seat is unloaded first.
    """
    seat = placement.seats[seat_index]
    if placement.profile_of(seat).offloads:
        needs = offload_needs(placement.engine_of(seat), card, placement, prefill_chunk_tokens)
        return needs.seat_memory(seat.start, seat.end, seat.offload, node)
    card = with_draft_window(with_vision(card, wanted=placement.vision))
    prefill_chunk_tokens = card.step_tokens(placement.chunk_tokens or prefill_chunk_tokens)
    arithmetic, kv_format = node.main_device.arithmetic, placement.kv_format
    card = with_kv_format(card, kv_format)
    weights = card.weight_bytes(seat.start, seat.end, arithmetic)
    if card.embedder:
        sizes = weights, 0, card.embedder.working_bytes, node.runner_overhead_bytes, node.memory_free_bytes
        return SeatMemory(node.node_id, *sizes, kv_format=placement.kv_format)
    draft_weights, draft_cache = draft_bytes(card, placement.context_tokens, arithmetic) if seat.start == 0 else (0, 0)
    has_head = placement.mtp and seat.end == card.layer_count
    head_weights, head_cache = mtp_bytes(card, seat.start, arithmetic) if has_head else (0, 0)
    context, concurrency, chunk = placement.context_tokens, placement.concurrency, prefill_chunk_tokens
    cache = cache_bytes(card, seat.start, seat.end, context, concurrency, arithmetic, chunk)
    snapshot = snapshot_bytes(card, seat.start, seat.end, placement.pool_tokens, arithmetic)
    if seat.ranks > 1:
        # mlx-lm shards the layers and their KV caches; every rank holds the whole embedding, norms and LM head.
        indices = range(seat.start, seat.end)
        layers = [card.layers[at].weights.resident(arithmetic) for at in indices]
        weights += _bytes_per_rank(layers, seat.ranks) - sum(layers)
        caches = (cache_bytes(card, at, at + 1, context, concurrency, arithmetic, chunk) for at in indices)
        cache = _bytes_per_rank(caches, seat.ranks)
        parts = (snapshot_bytes(card, at, at + 1, placement.pool_tokens, arithmetic) for at in indices)
        snapshot = _bytes_per_rank(parts, seat.ranks)
    vision_weights, vision_working = vision_bytes(card, arithmetic) if seat.start == 0 else (0, 0)
    slots = seat.offload.expert_slots
    on_disk = sum(_disk_bytes(layer, arithmetic, slots) for layer in card.layers[seat.start : seat.end]) if slots else 0
    weights += _read_buffer_bytes(card, arithmetic, slots) - on_disk
    is_alone = seat.start == card.layer_count - 1 and seat.ranks == 1
    peak = partial(activation_bytes, card, context, concurrency, arithmetic, chunk)
    shrinks = placement.shrinks_chunks
    working = peak(
        has_only_last_layer=is_alone, lacks_fused_prefill=node.main_device.lacks_fused_prefill, shrinks_chunks=shrinks
    )
    return SeatMemory(
        node_id=node.node_id,
        weight_bytes=weights + draft_weights + head_weights + vision_weights,
        cache_bytes=cache + draft_cache + head_cache + placement.snapshots * snapshot,
        activation_bytes=vision_working + working,
        overhead_bytes=node.runner_overhead_bytes,
        free_bytes=node.memory_free_bytes,
        state_bytes=(placement.concurrency + SAVED_STATES) * card.state_bytes(seat.start, seat.end) // seat.ranks,
        snapshot_bytes=placement.snapshots * snapshot,
        kv_format=card.kv_format,
        disk_bytes=on_disk,
    )


def offload_needs(engine: str, card: ModelCard, placement: Placement, prefill_chunk_tokens: int) -> OffloadNeeds:
    """Build an engine's memory model for `placement`, with its KV pool, MTP head, vision encoder and snapshots."""
    card = with_draft_window(with_vision(card, wanted=placement.vision))
    chunk_tokens = card.step_tokens(placement.chunk_tokens or prefill_chunk_tokens)
    pool = placement.context_tokens, placement.concurrency, chunk_tokens, placement.kv_format
    return OffloadNeeds(engine, card if placement.mtp else without_mtp(card), *pool, placement.snapshots)


def _disk_bytes(layer: LayerCard, arithmetic: Arithmetic, expert_slots: int) -> int:
    """Bytes of a layer's experts that stay on disk if `expert_slots` of them are cached. 0 slots: no offload."""
    size = max(0, layer.experts - expert_slots) * layer.expert.resident(arithmetic) if expert_slots else 0
    return min(size, layer.weights.resident(arithmetic))


def _read_buffer_bytes(card: ModelCard, arithmetic: Arithmetic, expert_slots: int) -> int:
    return EXPERT_READ_BUFFERS * max(layer.expert.resident(arithmetic) for layer in card.layers) if expert_slots else 0


def with_usable(node: NodeCard, change: Callable[[str, int], int]) -> NodeCard:
    """Return `node` with each memory pool's usable bytes set to `change(pool, usable_bytes)`."""
    pools = tuple(replace(each, usable_bytes=max(0, change(each.pool, each.usable_bytes))) for each in node.pools)
    return replace(node, memory_usable_bytes=max(0, change(MAIN_POOL, node.memory_usable_bytes)), pools=pools)


def beside(node: NodeCard, memory: SeatMemory) -> NodeCard:
    """Return `node` with its usable memory reduced by a seat's `memory`."""
    needs = memory.needs
    return with_usable(node, lambda pool, usable: usable - needs.get(pool, 0))


def with_room_for(node: NodeCard, memory: SeatMemory) -> NodeCard:
    """Return `node` with its usable memory raised, if necessary, so that a seat's `memory` fits."""
    promised = Counter[str]({MAIN_POOL: node.memory_promised_bytes})
    for seat in node.seats:
        promised.update(dict(seat.pool_bytes))
    needs = memory.needs
    return with_usable(
        node, lambda pool, usable: max(usable, promised[pool] + needs[pool]) if pool in needs else usable
    )


def with_draft_window(card: ModelCard) -> ModelCard:
    """Return `card` with its draft context capped at `DRAFT_WINDOW_TOKENS`."""
    if card.draft is None:
        return card
    tokens = min(DRAFT_WINDOW_TOKENS, card.draft.max_context_tokens or DRAFT_WINDOW_TOKENS)
    return replace(card, draft=replace(card.draft, max_context_tokens=tokens))


def draft_bytes(card: ModelCard, context_tokens: int, arithmetic: Arithmetic) -> tuple[int, int]:
    """Return the bytes of the draft model's (weights, KV cache), which the first stage holds.

    The cache serves one session at a time, and `with_draft_window` limits its context. It includes a saved copy of the
    recurrent states and sliding windows. Activations need no extra memory, because the draft model never runs during a
    step of the target model.

    The memory is counted for every rank of a tensor group, though only the first rank holds the draft model.
    """
    if (draft := card.draft) is None or draft.is_separate_head:
        return 0, 0
    tokens = min(context_tokens, draft.max_context_tokens or context_tokens)
    layers = draft.layer_count
    # `cache_bytes` already includes the saved copy of the recurrent states, so only the saved windows are added.
    cache = cache_bytes(draft, 0, layers, tokens, 1, arithmetic, DRAFT_CHUNK_TOKENS)
    saved_windows = snapshot_bytes(draft, 0, layers, tokens, arithmetic) - draft.state_bytes(0, layers)
    return draft.weight_bytes(0, layers, arithmetic), cache + saved_windows


def vision_bytes(card: ModelCard, arithmetic: Arithmetic) -> tuple[int, int]:
    """Return the bytes of the vision encoder's (weights, working memory).

    The working memory is needed in addition to a step's activations, because steps run while an image is partly
    encoded.
    """
    return (card.vision.weights.resident(arithmetic), card.vision.working_bytes) if card.vision else (0, 0)


def mtp_bytes(card: ModelCard, start: int, arithmetic: Arithmetic) -> tuple[int, int]:
    """Return the bytes of the MTP head's (weights, KV cache), on a last stage that begins with layer `start`.

    The head drafts for one session at a time. Its cache includes the hidden states of its context window, which exist
    twice while the window slides. The memory is counted for every rank of a tensor group, though only the first rank
    holds the head.
    """
    if (head := card.mtp) is None:
        return 0, 0
    embedding = card.embedding.resident(arithmetic) if start and not card.tied_embeddings else 0
    elements_per_token = head.kv_elements_per_token + 2 * head.streams * card.hidden_size
    elements = elements_per_token * (MTP_WINDOW_TOKENS + CACHE_BLOCK_TOKENS)
    return head.weights.resident(arithmetic) + embedding, elements * card.element_bytes(arithmetic)


def cache_bytes(
    card: ModelCard,
    start: int,
    end: int,
    context_tokens: int,
    concurrency: int,
    arithmetic: Arithmetic,
    prefill_chunk_tokens: int,
) -> int:
    """Peak size of the KV caches and recurrent states of layers `[start, end)`, which they reach during prefill.

    The cache of a sliding window holds the window and one prefill chunk until the next step trims it
    (mlx-lm's `RotatingKVCache`): with a window of 128 tokens and chunks of 512, five times the window.
    """
    # When a session joins or leaves, a batch's KV cache is trimmed to its longest session. It then grows by whole
    # blocks, so it can exceed the context by up to one block. Reserve the average, which is half a block.
    above = CACHE_BLOCK_TOKENS // 2 if concurrency > 1 else 0
    more = 0
    for layer in card.layers[start:end]:
        untrimmed = max(0, min(prefill_chunk_tokens, context_tokens - layer.kv_tokens_limit))
        more += card.kv_bytes(layer.kv_elements_per_token, arithmetic) * (untrimmed if layer.kv_tokens_limit else above)
    full = card.cache_bytes(start, end, context_tokens, concurrency, arithmetic)
    return full + SAVED_STATES * card.state_bytes(start, end) + more * concurrency


def snapshot_bytes(card: ModelCard, start: int, end: int, pool_tokens: int, arithmetic: Arithmetic) -> int:
    """Size of one snapshot of layers `[start, end)`: the recurrent states and sliding windows of one session."""
    windows = sum(
        card.kv_bytes(layer.kv_elements_per_token, arithmetic) * min(layer.kv_tokens_limit, pool_tokens)
        for layer in card.layers[start:end]
    )
    return windows + card.state_bytes(start, end)


def _bytes_per_rank(layer_bytes: Iterable[int], ranks: int) -> int:
    """Bytes that one of `ranks` tensor ranks holds, each layer rounded up."""
    return sum(-(-layer // ranks) for layer in layer_bytes)


def activation_bytes(
    card: ModelCard,
    context_tokens: int,
    concurrency: int,
    arithmetic: Arithmetic,
    prefill_chunk_tokens: int,
    *,
    has_only_last_layer: bool = False,
    lacks_fused_prefill: bool = False,
    shrinks_chunks: bool = False,
) -> int:
    """Peak memory of one prefill step, excluding weights and KV caches.

    With the CPU kernels it is the larger one of
    - the arrays of an MLP (`ModelCard.prefill_elements_per_token`). The model's last layer runs no MLP for a prompt: a stage with
      only this layer holds its input, a normalised copy, keys and values;
    - a second copy of one layer's cache, because a cache grows by copying (`KVCache.step`), plus a speculative step's
      rollback data.
    scripts/bench/memory.py compares the total estimate with the measured peak memory of runners.

    Other engines hold more at once, and are not measured as closely. Their estimate is the sum of
    - 8 × hidden size + 4 × MLP size elements per token: residual stream, projections and MLP, inputs and outputs alive together;
    - the attention scores, heads × chunk × `full_chunk_end`, unless a fused kernel computes them in blocks (`fuses_attention`).
      Beyond that position, chunks are smaller. An image's bidirectional run cannot shrink, so a full KV pool is assumed;
    - the second copy of a cache.

    A recurrent layer may need more than MLP and attention (`_recurrent_bytes`). If attention cannot read the KV cache's
    storage format, a converted copy of one layer's keys and values is added.

    Decoding needs less, unless a GPU samples a large vocabulary for many sessions. Logits are computed for the last
    position only: 4 × vocabulary size bytes per session.
    """
    element = card.element_bytes(arithmetic)
    chunk = min(prefill_chunk_tokens, context_tokens)
    # Evaluate each distinct layer object only once, because most layers of a model share one.
    distinct = {id(layer): index for index, layer in enumerate(card.layers)}
    growth = max(
        card.cache_bytes(index, index + 1, context_tokens, concurrency, arithmetic) for index in distinct.values()
    )
    recurrent = max(_recurrent_bytes(card, card.layers[index], arithmetic, chunk) for index in distinct.values())
    if arithmetic is Arithmetic.FLOAT32_OVER_STORED and card.prefill_elements_per_token:
        elements = card.prefill_elements_per_token
        if has_only_last_layer:
            elements = min(elements, 2 * card.hidden_size + card.layers[-1].kv_elements_per_token)
        peak = max(elements * chunk * element, growth + _recorded_elements(card) * element, recurrent)
    else:
        inner = card.intermediate_size or ASSUMED_MLP_RATIO * card.hidden_size
        heads = card.attention_heads or -(-card.hidden_size // ASSUMED_HEAD_WIDTH)
        # A GPU evaluates asynchronously and frees inputs late, so the masked and unmasked attention scores coexist.
        copies = (
            0 if fuses_attention(card, arithmetic, lacks_fused_prefill) else 1 if arithmetic.converts_weights else 2
        )
        pairs = chunk * full_chunk_end(context_tokens, concurrency, shrinks_chunks)
        if card.vision:  # an image's tokens attend to each other, so they must all run in one step
            pool_tokens = context_tokens * concurrency
            pairs = max(pairs, card.vision.longest_run * min(pool_tokens, card.max_context_tokens or pool_tokens))
        scores = copies * heads * pairs * element
        peak = max((8 * card.hidden_size + 4 * inner) * chunk * element + scores, recurrent) + growth
        # Add the routed experts' inputs and outputs, but only for tokens beyond the default chunk size. Up to that
        # size, the estimate's safety margin covers them.
        routed = 2 * max(card.layers[index].experts_per_token for index in distinct.values()) * card.hidden_size
        peak += routed * max(0, chunk - PREFILL_CHUNK_TOKENS) * element
    if card.kv_element_bytes(arithmetic) < element and not _attends_as_stored(card, arithmetic):
        decoded = with_kv_format(card, "f32")
        peak += max(
            decoded.cache_bytes(at, at + 1, context_tokens, concurrency, arithmetic) for at in distinct.values()
        )
    if arithmetic is Arithmetic.AS_STORED:
        peak = max(peak, _SAMPLING_BYTES_PER_LOGIT * card.vocab_size * concurrency)
    logits = 4 * card.vocab_size * concurrency
    # Plus 10 % for allocator rounding, norms and rotary tables, which the sum leaves out.
    return (peak + logits) * 11 // 10


def _recurrent_bytes(card: ModelCard, layer: LayerCard, arithmetic: Arithmetic, chunk_tokens: int) -> int:
    """Peak memory of a layer's recurrent part during one prefill chunk, including the new state."""
    name = recurrence_of(layer)
    if name not in _CONVOLUTION_ARRAYS:
        return 0
    channels = layer.convolution_channels or (1 if name == "conv" else ASSUMED_CHANNEL_RATIO) * card.hidden_size
    arrays = _CONVOLUTION_ARRAYS[name][not arithmetic.has_kernels]
    size = (arrays * channels + 2 * card.hidden_size) * chunk_tokens * card.element_bytes(arithmetic)
    # A scan holds one state per token, because MLX computes a loop's outputs last.
    floats = layer.state_elements * (1 + chunk_tokens if name == "scan" else 1)
    if name == "ssm" and not arithmetic.has_kernels:
        heads = layer.state_heads or channels // ASSUMED_HEAD_WIDTH
        floats += _SSM_MATRICES * heads * min(chunk_tokens, _SSM_BLOCK_TOKENS) ** 2
    return size + STATE_ELEMENT_BYTES * floats


def _recorded_elements(card: ModelCard) -> int:
    """Elements that recurrent layers save for a speculative rollback: input, output and up to 3 projections."""
    widths = (
        3 * layer.convolution_channels + 2 * card.hidden_size for layer in card.layers if layer.convolution_channels
    )
    return RECORDED_TOKENS * sum(widths)


def _attends_as_stored(card: ModelCard, arithmetic: Arithmetic) -> bool:
    """Whether attention reads the KV cache in its storage format, without a converted copy.

    Only the attention of the CPU kernels can do so.
    """
    # Detect latent attention: one head's key and value are larger than the whole layer's KV cache entry for a token.
    is_latent = any(
        layer.attention_flops_per_pair > 2 * card.attention_heads * layer.kv_elements_per_token > 0
        for layer in card.layers
    )
    return arithmetic.has_kernels and not is_latent and card.model_type not in _OWN_ATTENTION


def fuses_attention(card: ModelCard, arithmetic: Arithmetic, lacks_fused_prefill: bool = False) -> bool:
    """Whether this engine prefills the model without holding the attention scores of a whole chunk in memory.

    `lacks_fused_prefill` comes from the node's card.
    """
    # mlx-vlm's models without plain attention hold an indexer's scores, or a bias, for each head and token pair.
    if card.extra and not (card.extra == "vlm" and has_plain_attention(card.model_type)):
        return False
    if arithmetic is not Arithmetic.AS_STORED:
        return arithmetic.has_kernels
    pair_flops = {layer.attention_flops_per_pair for layer in card.layers} - {0}
    if lacks_fused_prefill and any(layer.kv_elements_per_token for layer in card.layers):
        return False
    if not pair_flops or not card.attention_heads:
        return True  # the model has no attention, or its head sizes are unknown
    widths = {flops / (4 * card.attention_heads) for flops in pair_flops}
    return widths <= _FUSED_HEAD_WIDTHS and card.float_bytes_per_element == 2 and card.model_type not in _OWN_ATTENTION


@dataclass(frozen=True, slots=True)
class RangeNeeds:
    """Memory needs of every layer range of a model on one kind of engine, without the runner's overhead."""

    layers: tuple[int, ...]
    """Prefix sums: bytes (weights and KV caches) of the layers before each position, `layer_count + 1` of them."""
    first_bytes: int
    """What the first stage holds in addition to its layers: the embedding, and any draft model and vision encoder."""
    last_bytes: int
    """What the last stage holds in addition to its layers: final norm, LM head and MTP head, and the embedding if they need it."""
    shared_bytes: int
    """Bytes counted in both `first_bytes` and `last_bytes`: the embedding, which an unsplit model holds only once."""
    everywhere_bytes: int
    """What every stage holds in addition to its layers, activations included."""
    spared_bytes: int = 0
    """The part of `everywhere_bytes` that a stage with only the last layer does not need."""

    @classmethod
    def of(
        cls,
        card: ModelCard,
        context_tokens: int,
        concurrency: int,
        arithmetic: Arithmetic,
        prefill_chunk_tokens: int,
        ranks: int = 1,
        snapshots: int = 0,
        expert_slots: int = 0,
        lacks_fused_prefill: bool = False,
    ) -> RangeNeeds:
        """Compute the memory needs of one of `ranks` tensor ranks. Activations are counted in full for each rank."""
        prefill_chunk_tokens = card.step_tokens(prefill_chunk_tokens)
        embedding = card.embedding.resident(arithmetic)
        tied = embedding if card.tied_embeddings or card.mtp else 0
        # Most layers of a model are equal, so each distinct one is computed once.
        bytes_of: dict[LayerCard, int] = {}
        for index, layer in enumerate(card.layers):
            if layer not in bytes_of:
                cache = cache_bytes(
                    card, index, index + 1, context_tokens, concurrency, arithmetic, prefill_chunk_tokens
                )
                weights = layer.weights.resident(arithmetic) - _disk_bytes(layer, arithmetic, expert_slots)
                snapshot = snapshot_bytes(card, index, index + 1, context_tokens * concurrency, arithmetic)
                bytes_of[layer] = _bytes_per_rank((weights, cache, *[snapshot] * snapshots), ranks)
        per_layer = (bytes_of[layer] for layer in card.layers)
        peak = partial(activation_bytes, card, context_tokens, concurrency, arithmetic, prefill_chunk_tokens)
        working = partial(peak, lacks_fused_prefill=lacks_fused_prefill, shrinks_chunks=True)
        activations = working()
        return cls(
            layers=tuple(accumulate(per_layer, initial=0)),
            first_bytes=embedding + sum(draft_bytes(card, context_tokens, arithmetic) + vision_bytes(card, arithmetic)),
            last_bytes=card.head.resident(arithmetic) + tied + sum(mtp_bytes(card, 0, arithmetic)),
            shared_bytes=tied,
            everywhere_bytes=card.every_stage.resident(arithmetic)
            + activations
            + _read_buffer_bytes(card, arithmetic, expert_slots),
            spared_bytes=activations - working(has_only_last_layer=ranks == 1),
        )

    def need(self, start: int, end: int) -> int:
        """Bytes of a seat that holds layers `[start, end)`."""
        total = self.layers[end] - self.layers[start] + self.everywhere_bytes
        if start == 0:
            total += self.first_bytes
        if end == len(self.layers) - 1:
            total += self.last_bytes
            if start == 0:
                total -= self.shared_bytes
            if start == end - 1:
                total -= self.spared_bytes
        return total


@dataclass(frozen=True, slots=True)
class NodeCapacity:
    """The free memory of one node, and what each layer range of a model would need of it."""

    needs: RangeNeeds
    overhead_bytes: int
    free_bytes: int
    reach: Mapping[int, int] | None = None
    """Maps a start layer to the end of the longest layer range that fits on this node.

    It is set only for a node with several memory pools or engines, where `needs` is merely an estimate.
    """
    may_be_first: bool = True
    """Whether the node may hold the first stage. False if it cannot run the vision encoder."""

    def need(self, start: int, end: int) -> int:
        """Bytes of a seat that holds layers `[start, end)`, its runner's overhead included."""
        return self.needs.need(start, end) + self.overhead_bytes

    def share(self, start: int, end: int) -> int:
        """The seat's need as a fraction of the free memory, in units of 1/`FULL`, rounded up.

        Integer arithmetic gives the same result on every node.
        """
        share = -(-self.need(start, end) * FULL // max(1, self.free_bytes))
        if self.reach is None and self.may_be_first:
            return share
        return min(share, FULL) if self.fits(start, end) else max(share, FULL + 1)

    def fits(self, start: int, end: int) -> bool:
        if start == 0 and not self.may_be_first:
            return False
        return self.need(start, end) <= self.free_bytes if self.reach is None else end <= self.reach[start]


FULL = 1 << 20
"""The value of `NodeCapacity.share` for a seat that needs all free memory."""
