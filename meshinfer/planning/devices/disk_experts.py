"""Fits given seats into their nodes by leaving experts on the disk. Pure.

A node's memory goes to these, in order:

    1. the weights besides the experts, the KV cache, and the experts of one token
    2. the usual snapshots
    3. larger prefill chunks, because each chunk reads nearly all experts
    4. further experts: slots in every layer on MLX, whole layers on llama.cpp
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from functools import reduce

from meshinfer.base.ids import NodeId
from meshinfer.planning.capacity.memory import beside, with_usable
from meshinfer.planning.capacity.offload_memory import OffloadNeeds
from meshinfer.planning.capacity.snapshots import USUAL_SNAPSHOTS, with_snapshots
from meshinfer.planning.costs.chunks import (
    LARGEST_CHUNK_TOKENS,
    expected_chunk_tokens,
    with_fitting_chunk,
    with_usual_chunk,
)
from meshinfer.planning.devices.offloads import Offloads
from meshinfer.planning.model_card import ModelCard, reads_experts_from_disk, with_vision, without_mtp
from meshinfer.planning.problem import memory_in_turn
from meshinfer.topology.card import NodeCard
from meshinfer.topology.placement import NO_OFFLOAD, Offload, Placement, Seat

_CHUNK_SHARE = 1 / 4
"""With experts on disk, the share of a node's spare memory that may go to larger prefill chunks.

Raising it speeds up prefill and slows decode.
"""
_UNUSED_SHARE = 1 / 20
"""The share of a node's free memory that is not filled with experts, because free memory varies between planning and leasing."""


def slot_counts(card: ModelCard) -> range:
    """The valid numbers of experts per layer that an MLX seat may cache while the others stay on disk."""
    if not reads_experts_from_disk(card):
        return range(0)
    return range(max(each.experts_per_token for each in card.layers), max(each.experts for each in card.layers))


def lacking_memory(card: ModelCard, placement: Placement, nodes: Sequence[NodeCard], chunk_tokens: int) -> set[NodeId]:
    """The nodes that have too little free memory for their seats in `placement`."""
    return {seat.node_id for seat in memory_in_turn(card, placement, nodes, chunk_tokens) if seat.shortfall_bytes}


def as_if_resident(placement: Placement) -> Placement:
    """Return `placement` with its on-disk experts moved to RAM, as a baseline for speed comparisons."""

    def in_ram(seat: Seat) -> Seat:
        layers = max(seat.offload.cpu_expert_layers, seat.offload.disk_expert_layers)
        return replace(seat, offload=NO_OFFLOAD if seat.offload.expert_slots else Offload(seat.offload.gpus, layers))

    return replace(placement, seats=tuple(map(in_ram, placement.seats)))


def with_experts_on_disk(
    card: ModelCard, placement: Placement, nodes: Sequence[NodeCard], usual_tokens: int, able: Collection[NodeId]
) -> Placement:
    """Move experts to disk on the `able` nodes that lack memory. The caller must validate the result.

    The result has no MTP head, because a speculative step reads the experts of every draft token.
    """
    slots = slot_counts(card)
    placement = replace(with_usual_chunk(placement), mtp=False, snapshots=min(placement.snapshots, USUAL_SNAPSHOTS))
    short = lacking_memory(card, placement, nodes, usual_tokens).intersection(able)

    def fewest(seat: Seat) -> Offload:
        if placement.profile_of(seat).offloads:
            return Offload(disk_expert_layers=seat.layers)
        return _with_slots(seat, slots[0]) if slots else NO_OFFLOAD

    least = _changed(placement, short, fewest)
    most_snapshots = with_snapshots(card, least, nodes, usual_tokens).snapshots
    least = replace(least, snapshots=min(most_snapshots, USUAL_SNAPSHOTS))
    if not short or lacking_memory(card, least, nodes, usual_tokens):
        return least

    def limited(share: Callable[[int, int], int]) -> list[NodeCard]:
        """Return `nodes`, with less usable memory on those that must leave experts on disk.

        Each memory pool loses `share(free, spare)` bytes. `spare` is what stays free once the minimal placement is
        loaded.
        """
        seats = memory_in_turn(card, least, nodes, usual_tokens)

        def limit(node: NodeCard) -> NodeCard:
            full = reduce(beside, (each for each in seats if each.node_id == node.node_id), node)
            return with_usable(node, lambda pool, usable: usable - share(node.free_bytes(pool), full.free_bytes(pool)))

        return [limit(node) if node.node_id in short else node for node in nodes]

    largest = replace(least, chunk_tokens=expected_chunk_tokens(card, least, nodes, LARGEST_CHUNK_TOKENS))
    fitting = with_fitting_chunk(card, largest, limited(lambda _, spare: int(spare * (1 - _CHUNK_SHARE))), usual_tokens)
    filled = least = replace(least, chunk_tokens=fitting.chunk_tokens)
    for node in limited(lambda free, spare: min(spare, int(free * _UNUSED_SHARE))):
        if node.node_id in short:
            filled = _filled(card, filled, node, usual_tokens, slots)
    return filled


def _filled(card: ModelCard, placement: Placement, node: NodeCard, usual_tokens: int, slots: range) -> Placement:
    """Fill the node's free memory with its seats' experts. llama.cpp seats are served first, as they may use a GPU."""
    own = [seat for seat in placement.seats if seat.node_id == node.node_id]
    plain = without_mtp(with_vision(card, wanted=placement.vision))
    pool = placement.context_tokens, placement.concurrency, placement.chunk_tokens or usual_tokens, placement.kv_format
    for index, seat in enumerate(own):
        if placement.profile_of(seat).offloads:
            others = replace(placement, seats=(*own[:index], *own[index + 1 :]))
            left = reduce(beside, memory_in_turn(card, others, [node], usual_tokens), node)
            offloads = Offloads(
                OffloadNeeds(placement.engine_of(seat), plain, *pool, placement.snapshots), left, allows_disk=True
            )
            own[index] = replace(seat, offload=next(offloads.fitting(seat.start, seat.end), seat.offload))
    by_start = {seat.start: seat.offload for seat in own}
    if cached := [seat for seat in own if seat.offload.expert_slots]:
        full = reduce(beside, memory_in_turn(card, replace(placement, seats=tuple(own)), [node], usual_tokens), node)
        slot_bytes = sum(
            it.expert.resident(node.main_device.arithmetic)
            for seat in cached
            for it in card.layers[seat.start : seat.end]
        )
        count = min(slots[0] + full.memory_free_bytes // max(1, slot_bytes), slots[-1])
        by_start |= {seat.start: _with_slots(seat, count) for seat in cached}
    return _changed(placement, {node.node_id}, lambda seat: by_start[seat.start])


def _with_slots(seat: Seat, count: int) -> Offload:
    return Offload(disk_expert_layers=seat.layers, expert_slots=count)


def _changed(placement: Placement, node_ids: Collection[NodeId], offload: Callable[[Seat], Offload]) -> Placement:
    seats = (replace(seat, offload=offload(seat)) if seat.node_id in node_ids else seat for seat in placement.seats)
    return replace(placement, seats=tuple(seats))
