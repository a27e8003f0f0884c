"""Computes which layers fit on a node's disk. Like memory, disk space constrains every placement. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace

from meshinfer.base.ids import NodeId
from meshinfer.planning.files.downloads import file_bytes
from meshinfer.planning.files.stored_layers import has_some, holds, missing_ranges, stored_for
from meshinfer.planning.model_card import ModelCard
from meshinfer.topology.card import NodeCard
from meshinfer.topology.graph import Topology
from meshinfer.topology.placement import Placement, Seat


def space_bytes(node: NodeCard, card: ModelCard) -> int:
    """Disk space that is available for more layers of this model.

    A node reports the files of unloaded layers as free space, so this model's stored layers are subtracted.
    """
    return max(0, (node.disk_free_bytes or 0) - node.part_bytes({card.digest}))


def has_small_disk(node: NodeCard, card: ModelCard) -> bool:
    """Whether the node cannot store the whole model."""
    if node.disk_free_bytes is None or holds(node, card):
        return False
    return _missing_bytes(node, card, Seat(node.node_id, 0, card.layer_count)) > space_bytes(node, card)


def has_full_disk(node: NodeCard, card: ModelCard) -> bool:
    """Whether the node has none of the model's layers, and cannot store any."""
    if not has_small_disk(node, card) or has_some(node, card):
        return False
    layers = (Seat(node.node_id, at, at + 1) for at in range(card.layer_count))
    return all(_missing_bytes(node, card, each) > space_bytes(node, card) for each in layers)


def disk_reach(node: NodeCard, card: ModelCard, bounds: Sequence[int], rank: int = 0, ranks: int = 1) -> Sequence[int]:
    """For each first layer in `bounds`, the index at which the longest range that fits on the node's disk ends."""
    last = len(bounds) - 1
    if not has_small_disk(node, card):
        return (last,) * len(bounds)
    space, end, ends = space_bytes(node, card), 0, list[int]()
    for start, first in enumerate(bounds):
        end = max(end, start)
        while (
            end < last and _missing_bytes(node, card, Seat(node.node_id, first, bounds[end + 1], rank, ranks)) <= space
        ):
            end += 1
        ends.append(end)
    return ends


def lacking_space(card: ModelCard, placement: Placement, topology: Topology) -> dict[NodeId, int]:
    """The nodes that cannot store their layers, with the bytes that they would have to fetch."""
    needed: dict[NodeId, int] = {}
    for seat in placement.seats:
        if has_small_disk(node := topology.by_id[seat.node_id], card):
            needed[seat.node_id] = needed.get(seat.node_id, 0) + _missing_bytes(node, card, seat)
    return {node_id: size for node_id, size in needed.items() if size > space_bytes(topology.by_id[node_id], card)}


def with_unlimited_disks(topology: Topology) -> Topology:
    return Topology.of((replace(node, disk_free_bytes=None) for node in topology.nodes), topology.links)


def _missing_bytes(node: NodeCard, card: ModelCard, seat: Seat) -> int:
    present = (*stored_for(node, card, seat), *_taken(node, card, seat))
    return sum(file_bytes(card, *gap, seat) for gap in missing_ranges(present, seat.start, seat.end))


def _taken(node: NodeCard, card: ModelCard, like: Seat) -> Iterator[tuple[int, int]]:
    """The layer ranges that the node runs or is fetching. Their files take disk space before they are announced."""
    working = {report.placement_id for report in node.seats if report.state not in {"leased", "failed"}}
    for placement in node.placements:
        if placement.model_digest == card.digest and placement.placement_id in working:
            own = (seat for seat in placement.seats if seat.node_id == node.node_id)
            yield from ((seat.start, seat.end) for seat in own if (seat.rank, seat.ranks) == (like.rank, like.ranks))
