"""Which node is the *backup* of a seat: the one that would take its layers if its node were lost. Pure.

The backup holds the second copy of the seat's files and the replica of its KV cache, and may keep the layers loaded as
a standby. An embedder's backup holds only the files. A backup is on another machine, and has the seat's engine.
Candidates are ranked by these criteria, in order:

    1. it has a disk store for KV blocks
    2. it has no seat of the placement. Such a node is eligible only if it has memory for the seat
    3. it may read the seat's experts from its disk, and a backup has found no repair in memory
    4. it is the backup already, as its card says
    5. it has room for the seat, beside its own, or runs another instance with the same layers
    6. it is next to the seat in the pipeline. Without room anywhere, a repair moves the cuts, and the neighbours get the layers
    7. it has the files
    8. it is faster, if the seat is a whole model: its standby also shares prefills and takes parallel requests

Once a node has announced itself as the backup (`NodeCard.backups`), it is treated as having enough memory. After that,
changes in free memory can only move the backup from a node with a seat to a node without one.

Nothing is copied for a seat if the model cannot run at all without that seat's machine (`can_repair`). If the only
possible repair reads experts from the backup's disk, the backup copies files only if it is an origin of the model. A
node that merely lends memory does not give up disk space for such a repair.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from itertools import accumulate

from meshinfer.base.ids import NodeId, digest_hex
from meshinfer.planning.capacity.pool_sizes import CONTEXT_STEP, fits_in_some_order
from meshinfer.planning.devices.engines import engines_on, free_for, is_faulty, offers
from meshinfer.planning.failover.losses import PlacedModel
from meshinfer.planning.files.stored_layers import has_files, missing_ranges, stored_layers
from meshinfer.planning.model_card import ModelCard
from meshinfer.topology.card import BackupReport, HeldModel, NodeCard
from meshinfer.topology.engines import profile_of
from meshinfer.topology.graph import Topology
from meshinfer.topology.kv_format import KvFormat
from meshinfer.topology.placement import Placement, Seat

_FREE_DISK_SHARE = 0.1
"""The share of a disk that must stay free after copying layers in advance for a failover to experts on disk."""


def replica_node(placement: Placement, seat_index: int, cards: Iterable[NodeCard]) -> NodeId | None:
    """Return the node that keeps a replica of a seat's KV blocks, or None.

    That node is the seat's backup, provided that it stores KV caches on disk. `cards` must cover all live nodes.
    """
    backup = None if placement.embedder else backup_node(placement, seat_index, cards)
    if backup is None or not backup.stores_cache:
        return None
    report = backup_report(backup, placement, placement.seats[seat_index])
    return None if report and report.is_futile else backup.node_id


def can_repair(
    placement: Placement,
    seat: Seat,
    card: ModelCard,
    live: Sequence[NodeCard],
    absent: Sequence[NodeCard],
    chunk_tokens: int,
) -> bool:
    """Whether the model could run without the seat's machine, in memory or with experts on a backup node's disk.

    The memory of other models counts as free.
    """
    if _fits_memory(placement, seat, card, live, absent, chunk_tokens):
        return True
    backup = backup_node(placement, placement.seats.index(seat), live)
    if backup is None or not (
        has_files(backup, placement, seat.start, seat.end) or _copies(backup, placement, seat, card, live)
    ):
        return False
    return _runs_from_disk(backup, placement, seat, card, live, chunk_tokens)


def _fits_memory(
    placement: Placement,
    seat: Seat,
    card: ModelCard,
    live: Sequence[NodeCard],
    absent: Sequence[NodeCard],
    chunk_tokens: int,
) -> bool:
    """Whether the other machines' memory could hold the model without the seat's machine, using every fallback."""
    if placement.embedder:  # An embedding model is never split, so any backup node already has the memory for it.
        return True
    staying = (each for each in live if not each.takes_nothing)
    nodes = _remaining(seat, card, [*{each.node_id: each for each in (*absent, *staying)}.values()])
    workload, constraints = PlacedModel(card, placement).last_resort
    formats: set[KvFormat] = {placement.kv_format, placement.kv_cache or "q8"}
    return any(
        fits_in_some_order(card, workload.context_tokens, nodes, chunk_tokens, it, constraints) for it in formats
    )


def _runs_from_disk(
    backup: NodeCard, placement: Placement, seat: Seat, card: ModelCard, live: Sequence[NodeCard], chunk_tokens: int
) -> bool:
    """Whether the backup could take the seat with experts on its disk, once it has the files."""
    whole = replace(backup, models=(HeldModel(card.model_id, card.digest, 1),))
    nodes = (whole if each.node_id == backup.node_id else each for each in live)
    emptied = Topology.of((each.emptied for each in nodes), ())
    search = PlacedModel(card, placement).disk_repair(emptied, [seat.node_id], chunk_tokens)
    return not search.why_not(CONTEXT_STEP, only_on=backup.node_id)


def _copies(node: NodeCard, placement: Placement, seat: Seat, card: ModelCard, live: Sequence[NodeCard]) -> bool:
    """Whether the node should store the seat's layers, to read their experts from disk after a failover."""
    if any(part.is_share for each in live for part in each.parts if part.digest == card.digest):
        return False  # a user who pulled the model with `--spread` wants no node to store all of it
    gaps = missing_ranges(stored_layers(node, card), seat.start, seat.end)
    missing = [layer for start, end in gaps for layer in card.layers[start:end]]
    if not missing and not any(_is_origin(each, placement) for each in live):
        return True  # After a restart it is not yet known which nodes get requests, so keep the files.
    need_bytes = _file_bytes(placement, seat, live) * len(missing) // seat.layers
    need_bytes += sum(layer.mapped_bytes for layer in missing) + _FREE_DISK_SHARE * node.disk_total_bytes
    has_disk = not missing or node.disk_free_bytes is None or node.disk_free_bytes >= need_bytes
    return has_disk and _is_origin(node, placement)


def _is_origin(node: NodeCard, placement: Placement) -> bool:
    return any(each.model_id == placement.model_id for each in node.request_sizes)


def spare_layers(
    placement: Placement,
    own_id: NodeId,
    card: ModelCard,
    live: Sequence[NodeCard],
    absent: Sequence[NodeCard],
    chunk_tokens: int,
) -> tuple[tuple[int, int], ...]:
    """Return the layer ranges that this node should store for failovers, including those it already stores.

    For a tensor group, the first rank's backup stores the unsharded layers, so the other ranks need no copies.
    """
    present = [each for each in live if not each.takes_nothing]
    found: list[tuple[int, int]] = []
    for index, seat in enumerate(placement.seats):
        if not seat.rank and (backup := backup_node(placement, index, live)):
            own = [span for node_id, span in _shares(placement, seat, card, backup, present) if node_id == own_id]
            is_backup = backup.node_id == own_id
            if (own or is_backup) and _fits_memory(placement, seat, card, live, absent, chunk_tokens):
                found += own
            elif is_backup and _copies(backup, placement, seat, card, live):
                found += (
                    [(seat.start, seat.end)]
                    if _runs_from_disk(backup, placement, seat, card, live, chunk_tokens)
                    else ()
                )
    return tuple(found)


def _shares(
    placement: Placement, seat: Seat, card: ModelCard, backup: NodeCard, present: Sequence[NodeCard]
) -> Iterator[tuple[NodeId, tuple[int, int]]]:
    """Assign spare copies of a seat's layers: as many as fit in memory to its backup, the rest to the largest nodes."""
    others = (each for each in _remaining(seat, card, present) if each.node_id != backup.node_id)
    # Assign a last stage's layers from the end. If that stage is lost, the previous stage takes over the model's final
    # layers and hands earlier layers to other nodes.
    is_reversed = seat.start > 0 and seat.end == placement.layer_count
    left = range(seat.start, seat.end)[:: -1 if is_reversed else 1]
    for node in (backup.emptied, *others):
        room_bytes = free_for(node, card, placement.forced_engine) - node.runner_overhead_bytes
        sizes = list(accumulate(card.layers[at].weights.resident(node.main_device.arithmetic) for at in left))
        count = bisect_right(sizes, room_bytes)
        if count:
            yield node.node_id, (min(left[:count]), max(left[:count]) + 1)
        if not (left := left[count:]):
            return
    # The backup also stores the layers that fit on no present node, so that a returning node can fetch them.
    yield backup.node_id, (min(left), max(left) + 1)


def _remaining(seat: Seat, card: ModelCard, nodes: Sequence[NodeCard]) -> list[NodeCard]:
    """The nodes of other machines that can run the model, with all their memory free, the largest first."""
    machine = next((each.machine_id for each in nodes if each.node_id == seat.node_id), seat.node_id)
    others = (each for each in nodes if each.machine_id != machine and engines_on(each, card))
    largest = sorted(others, key=lambda each: (-each.memory_usable_bytes, each.node_id))[: card.layer_count]
    return [each.emptied for each in largest]


def backup_node(placement: Placement, seat_index: int, cards: Iterable[NodeCard]) -> NodeCard | None:
    """Choose the node that would take over a seat, or None if no other machine can. The seat may be lost already."""
    seat, by_id = placement.seats[seat_index], {card.node_id: card for card in cards}
    own, engine = by_id.get(seat.node_id), placement.engine_of(seat)
    machine = own.machine_id if own else seat.node_id
    file_bytes = _file_bytes(placement, seat, by_id.values())
    need_bytes = _promised_bytes(placement, seat_index, own) or file_bytes
    stage = placement.stage_of(seat_index)
    distances: dict[NodeId, tuple[int, bool]] = {}
    for position, indices in enumerate(placement.stages):
        for node_id in (placement.seats[index].node_id for index in indices):
            distance = abs(position - stage), position < stage
            distances[node_id] = min(distance, distances.get(node_id, distance))

    is_futile = any(each.is_futile for each in announced_backups(placement, seat, by_id.values()).values())
    ranked: list[tuple[tuple[object, ...], NodeCard]] = []
    for card in by_id.values():
        if card.machine_id == machine or card.takes_nothing or not offers(card, engine):
            continue
        if is_faulty(card, placement.model_digest, engine):
            continue
        is_backup = backup_report(card, placement, seat) is not None
        stores = has_files(card, placement, seat.start, seat.end, seat.rank, seat.ranks)
        has_disk = stores or card.disk_free_bytes is None or card.disk_free_bytes >= file_bytes
        has_room = is_backup or _runs_whole(card, placement) or (has_disk and _free_bytes(card, engine) >= need_bytes)
        has_seat = card.node_id in distances
        if not has_seat and not has_room:
            continue
        hops, is_before = distances.get(card.node_id, (0, False))
        # A node with enough memory takes the seat as it is, so having the files outranks being a pipeline neighbour.
        nearness = (not stores, hops) if has_room else (hops, not stores)
        # Break ties by hash, so that one idle node does not back up all seats.
        spread = digest_hex(f"{card.node_id} {seat_index}".encode())
        speed = _flops(card) if len(placement.seats) == 1 else 0.0
        reads = is_futile and card.fails_over_to_disk and (stores or _is_origin(card, placement))
        kind = not card.stores_cache, has_seat, not reads
        rank = (*kind, not is_backup, not has_room, nearness, is_before, -speed, spread)
        ranked.append((rank, card))
    return min(ranked, key=lambda each: each[0])[1] if ranked else None


def backup_report(card: NodeCard, placement: Placement, seat: Seat) -> BackupReport | None:
    """The node's announcement that it backs up `seat`, if any. It holds while the seat keeps its node and layers."""
    wanted = placement.model_id, seat.node_id, seat.start, seat.end
    reports = card.backups
    return next((r for r in reports if (r.model_id, r.seat.node_id, r.seat.start, r.seat.end) == wanted), None)


def announced_backups(placement: Placement, seat: Seat, cards: Iterable[NodeCard]) -> dict[NodeId, BackupReport]:
    """The nodes that announce themselves as a seat's backup. There are briefly two during a hand-over."""
    return {card.node_id: report for card in cards if (report := backup_report(card, placement, seat))}


def uses_blocks(own: NodeCard, backup: NodeCard) -> bool:
    """Whether `backup` could restore the KV cache of the seat's node `own`. Both must store KV caches on disk."""
    return own.stores_cache and backup.stores_cache


def _runs_whole(card: NodeCard, placement: Placement) -> bool:
    """Whether `placement` is an unsplit language model, and this node already runs the same model unsplit."""
    whole = {(each.model_id, each.model_digest) for each in card.placements if len(each.seats) == 1}
    return (
        len(placement.seats) == 1 and not placement.embedder and (placement.model_id, placement.model_digest) in whole
    )


def _flops(card: NodeCard) -> float:
    speeds = (each for device in card.engine_devices for each in device.speeds)
    return max((each.speed.flops_per_second for each in speeds), default=0.0)


def _free_bytes(card: NodeCard, engine: str) -> int:
    further = sum(card.free_bytes(each.pool) for each in card.pools) if profile_of(engine).offloads else 0
    return card.memory_free_bytes + further


def _promised_bytes(placement: Placement, seat_index: int, card: NodeCard | None) -> int:
    """The memory that the seat has on its own node, in all pools. 0 if that is not known."""
    wanted = placement.placement_id, seat_index
    reports = (each for each in (card.seats if card else ()) if (each.placement_id, each.seat_index) == wanted)
    return max((each.promised_bytes + sum(size for _, size in each.pool_bytes) for each in reports), default=0)


def _file_bytes(placement: Placement, seat: Seat, cards: Iterable[NodeCard]) -> int:
    """Estimate the size of the seat's files from the model's total size and the seat's share of the layers."""
    digest, model_bytes = placement.model_digest, 0
    for card in cards:
        whole = (each.file_bytes for each in card.models if each.digest == digest)
        parts = (each.model_bytes for each in (*card.parts, *card.rank_parts) if each.digest == digest)
        model_bytes = max((model_bytes, *whole, *parts))
    return model_bytes * seat.layers // (placement.layer_count * seat.ranks)
