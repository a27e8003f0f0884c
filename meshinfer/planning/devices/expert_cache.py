"""Gives llama.cpp seats a GPU cache for experts that are stored in RAM. Pure.

To free GPU memory for the cache, the experts of whole layers move to RAM. The cache is allocated after all other parts
of a placement, at its full configured size or not at all. Speed predictions assume no cache hits, because the hit rate
depends on the router and the text.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import reduce

from meshinfer.planning.capacity.memory import beside, offload_needs
from meshinfer.planning.capacity.offload_memory import ARITHMETIC, OffloadNeeds
from meshinfer.planning.capacity.snapshots import USUAL_SNAPSHOTS, with_snapshots
from meshinfer.planning.devices.offloads import Offloads
from meshinfer.planning.model_card import ModelCard
from meshinfer.planning.problem import memory_in_turn
from meshinfer.topology.card import NodeCard
from meshinfer.topology.graph import Topology
from meshinfer.topology.placement import Offload, Placement, Seat

_SPARE_SLOTS = 2
"""Expert slots that each layer needs beyond one token's experts, because llama.cpp adds a slot and aligns its tensors."""


def cache_sizes(placement: Placement) -> list[int]:
    """The size of each seat's expert cache, in bytes."""
    return [seat.offload.expert_cache_bytes for seat in placement.seats]


def cache_settings(placement: Placement, topology: Topology) -> list[int]:
    """The expert cache size configured on each seat's node, in bytes."""
    return [topology.by_id[seat.node_id].expert_cache_bytes or 0 for seat in placement.seats]


def with_cache_sizes(placement: Placement, sizes: Sequence[int]) -> Placement:
    """Return `placement` with the seats' expert caches set to `sizes`, whether they fit or not."""
    if cache_sizes(placement) == sizes:
        return placement
    pairs = zip(placement.seats, sizes, strict=True)
    seats = (replace(seat, offload=replace(seat.offload, expert_cache_bytes=size)) for seat, size in pairs)
    return replace(placement, seats=tuple(seats))


def with_expert_caches(
    card: ModelCard, placement: Placement, topology: Topology, chunk_tokens: int, wanted: Sequence[int]
) -> Placement:
    """Give each seat its `wanted` expert cache where possible.

    If a seat loses its cache, the experts that the cache displaced return to the GPU.
    """
    if not any((*wanted, *cache_sizes(placement))):
        return placement
    least, seats = replace(placement, snapshots=min(placement.snapshots, USUAL_SNAPSHOTS)), list(placement.seats)
    for index, (seat, size) in enumerate(zip(placement.seats, wanted, strict=True)):
        if not seat.offload.gpus:
            continue
        node = topology.by_id[seat.node_id]
        others = tuple(each for each in seats if each.node_id == seat.node_id and each is not seat)
        node = reduce(beside, memory_in_turn(card, replace(least, seats=others), [node], chunk_tokens), node)
        seats[index] = replace(
            seat,
            offload=_offload(offload_needs(placement.engine_of(seat), card, least, chunk_tokens), node, seat, size),
        )
    return with_snapshots(card, replace(least, seats=tuple(seats)), topology.nodes, chunk_tokens)


def _offload(needs: OffloadNeeds, node: NodeCard, seat: Seat, size: int) -> Offload:
    plain = seat.offload
    if plain.expert_cache_bytes:
        if plain.expert_cache_bytes == size and (kept := _with_cache(needs, node, seat, size)):
            return kept
        gpus = [gpu for each in reversed(plain.gpus) if (gpu := node.device(needs.engine, each.device_id))]
        refilled = Offloads(needs, node, gpus=gpus).fitting(seat.start, seat.end)
        plain = next(refilled, replace(plain, expert_cache_bytes=0))
    return _with_cache(needs, node, replace(seat, offload=plain), size) or plain


def _with_cache(needs: OffloadNeeds, node: NodeCard, seat: Seat, size: int) -> Offload | None:
    """The seat's offload with a cache of `size` bytes and the fewest experts moved to RAM. None if none fits."""
    offload, start, end = seat.offload, seat.start, seat.end
    first = end - offload.gpu_layers
    # Only one GPU is supported: llama.cpp would divide the cache among several GPUs by their layers, whatever memory
    # each has left.
    if len(offload.gpus) != 1 or offload.disk_expert_layers:
        return None
    for moved in range(offload.cpu_expert_layers, seat.layers + 1):
        cached = (layer for layer in needs.card.layers[first : start + moved] if layer.experts)
        token_bytes = sum((it.experts_per_token + _SPARE_SLOTS) * it.expert.resident(ARITHMETIC) for it in cached)
        # The cache must hold one token's experts. Otherwise a token would evict its own experts, or llama.cpp would
        # reject the size.
        if not 0 < token_bytes <= size:
            return None
        tried = replace(offload, cpu_expert_layers=moved, expert_cache_bytes=size)
        gpu, held = needs.by_device(start, end, tried, node)[-1]
        if held.total <= gpu.memory_bytes and not needs.seat_memory(start, end, tried, node).shortfall_bytes:
            return tried
    return None
