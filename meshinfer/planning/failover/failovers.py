"""The expected pause of an instance's responses at the loss of each of its nodes. Pure.

    pause = detect + fetch files + load layers + restore blocks + compute what no replica has

The repair is the one that `planning.failover.repair` would choose now. The new seats prepare in parallel, so each term
is the slowest seat's time. The pause excludes the wait for the lost node to return. That wait depends on the node's
earlier absences, and `failover.losses` adds it.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from dataclasses import astuple, replace
from math import fsum

from meshinfer.base.ids import InstanceId, NodeId
from meshinfer.planning.capacity.memory import PREFILL_CHUNK_TOKENS
from meshinfer.planning.costs.measured import UNMEASURED_DISK
from meshinfer.planning.devices.disk_experts import lacking_memory
from meshinfer.planning.devices.engine_choice import is_measured
from meshinfer.planning.failover.disk_repair import FITS_MEMORY, DiskOutcome
from meshinfer.planning.failover.losses import PlacedModel
from meshinfer.planning.failover.repair import repairs, with_warm_seats
from meshinfer.planning.failover.replicas import announced_backups, backup_node, backup_report, uses_blocks
from meshinfer.planning.failover.restore import prefill_seconds, transfer_seconds
from meshinfer.planning.files.downloads import fetches
from meshinfer.planning.files.stored_layers import stores_seat
from meshinfer.planning.model_card import ModelCard, with_kv_format
from meshinfer.planning.plan import DiskFailover, Failover, NodeLoss, PauseTerms, Plan, SeatBackup
from meshinfer.planning.planner import plan
from meshinfer.planning.search.placement_check import predict_placement
from meshinfer.planning.search.settling import LEAST_GAIN
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.topology.graph import Topology
from meshinfer.topology.placement import Placement, Seat

DETECT_SECONDS = 0.5
"""Time from an agent's exit until the next epoch's channels are open. A suspended machine is noticed 1.5 s later."""
START_SECONDS = 0.5
"""Time for a prestarted runner process to build its layers and warm up, excluding the time to read the weights."""
UNSTORED_TOKENS = 64
"""Mean number of tokens in a session's unfinished KV block, which is not stored and must be recomputed."""
FURTHER_NODES = 4
"""Number of nodes, besides the placement's own and their backups, that a predicted failover considers.

Those with the most free memory are chosen. Raising the number slows `meshinfer status`.
"""


def failovers(
    placed: PlacedModel,
    topology: Topology,
    losses: Iterable[NodeLoss] = (),
    prefill_chunk_tokens: int = PREFILL_CHUNK_TOKENS,
) -> Iterator[Failover]:
    """Predict the failover for each node of an instance. `losses` lists nodes whose loss cannot be repaired."""
    old, instance_id = placed.placement, placed.instance_id or InstanceId("")
    if old.embedder or not topology.by_id.keys() >= set(old.node_ids):
        return
    fatal = {loss.node_id for loss in losses if any(each.instance_id == instance_id for each in loss.instances)}
    for node_id in old.node_ids:
        if node_id in fatal:
            yield _unrepaired(placed, topology, [node_id])
            continue
        failover = failover_without(placed, topology, [node_id], prefill_chunk_tokens)
        if failover.pause_seconds is None or failover.shrinks_cache:  # the remaining memory is too small
            failover = _from_disk(placed, topology, [node_id], prefill_chunk_tokens) or failover
        yield failover


def failover_without(
    placed: PlacedModel, topology: Topology, lost: Collection[NodeId], chunk_tokens: int, *, are_lost: bool = False
) -> Failover:
    """Predict a failover that keeps all weights in memory, after the `lost` nodes fail together.

    `topology` must still contain these nodes, even if they have already failed (`are_lost`).
    """
    failover, evictable = _unrepaired(placed, topology, lost, are_lost=are_lost), dict(placed.evictable)

    def repair(evicted: Collection[InstanceId], *, is_last_resort: bool) -> tuple[Placement, Topology] | None:
        left = _without(placed, lost, evicted, topology, chunk_tokens)
        if is_last_resort:
            found = plan(left, placed.card, *placed.last_resort, may_fetch=True, prefill_chunk_tokens=chunk_tokens)
            return (found.plans[0].placement, left) if found.plans else None
        new = _repair(placed, left, failover.seats, chunk_tokens)
        return (new, left) if new else None

    for is_last_resort in (False, True):
        evicted = set[InstanceId]()
        found = repair(evicted, is_last_resort=is_last_resort)
        if found is None and evictable and (found := repair(evictable, is_last_resort=is_last_resort)):
            evicted = set(evictable)
            for spared in evictable:
                if sparing := repair(evicted - {spared}, is_last_resort=is_last_resort):
                    found, evicted = sparing, evicted - {spared}
        if found:
            new, left = found
            return replace(
                _predicted(failover, placed, new, topology, left),
                evicts=tuple(sorted({evictable[each] for each in evicted})),
                shrinks_cache=is_last_resort,
                keeps_seats=all(seat in new.seats for seat in placed.placement.seats if seat.node_id in left.by_id),
            )
    return failover


def repair_from_disk(
    placed: PlacedModel,
    topology: Topology,
    lost: Collection[NodeId],
    tokens: int,
    chunk_tokens: int,
    *,
    images: bool = False,
    unfit: Collection[NodeId] = (),
) -> DiskOutcome:
    """Plan a failover to experts on disk for `tokens` of context. Evict other models only if that is clearly faster."""
    evicting = replace(placed.disk_repair(topology, lost, chunk_tokens), images=images, unfit=unfit)
    if evicting.fits_memory(tokens, keeps_blocks=True):
        return FITS_MEMORY
    found = evicting.outcome(tokens)
    if found.plan is None:
        return found
    if not evicting.beats_memory(found.plan, tokens):
        return FITS_MEMORY
    if placed.evictable:
        left = replace(placed, evictable=()).remaining(topology, lost)
        sparing = replace(evicting, left=left).outcome(tokens)
        if sparing.plan and sparing.plan.objective_seconds < LEAST_GAIN * found.plan.objective_seconds:
            return sparing
    return found


def disk_pause(placed: PlacedModel, plan: Plan, topology: Topology, lost: Collection[NodeId], tokens: int) -> float:
    """The predicted pause for switching to `plan`, which reads experts from disk, once the `lost` nodes are gone."""
    failover = _unrepaired(placed, topology, lost, are_lost=True)
    failover = replace(failover, tokens=min(failover.tokens, tokens))
    return _predicted(failover, placed, plan.placement, topology, placed.remaining(topology, lost)).pause_seconds or 0.0


def _from_disk(placed: PlacedModel, topology: Topology, lost: Collection[NodeId], chunk_tokens: int) -> Failover | None:
    failover, search = _unrepaired(placed, topology, lost), placed.disk_repair(topology, lost, chunk_tokens)
    if not (longest := search.longest_tokens()):
        return None
    tokens = min(max(1, failover.tokens), longest)
    if (plan := repair_from_disk(placed, topology, lost, tokens, chunk_tokens).plan) is None:
        return None
    found = _predicted(
        replace(failover, tokens=min(failover.tokens, tokens)), placed, plan.placement, topology, search.left
    )
    spared = replace(placed, evictable=()).remaining(topology, lost)
    evicts = lacking_memory(placed.card, plan.placement, spared.nodes, chunk_tokens)
    holders = {seat.instance_id for node in evicts for seat in topology.by_id[node].seats}
    return replace(
        found,
        evicts=tuple(sorted({model_id for instance_id, model_id in placed.evictable if instance_id in holders})),
        from_disk=DiskFailover(longest),
    )


def _unrepaired(
    placed: PlacedModel, topology: Topology, lost: Collection[NodeId], *, are_lost: bool = False
) -> Failover:
    old, backup = placed.placement, _former_backup if are_lost else _seat_backup
    backups = (backup(placed, index, topology) for index, seat in enumerate(old.seats) if seat.node_id in lost)
    return Failover(
        placed.instance_id or "", old.model_id, min(lost), tuple(backups), conversation_tokens(old, topology)
    )


def _former_backup(placed: PlacedModel, index: int, topology: Topology) -> SeatBackup:
    """Return the backup state of a seat whose node is already lost.

    Nodes stop reporting a lost seat's replicas, so the replica's holder is inferred from their backup reports.
    """
    reports = announced_backups(placed.placement, placed.placement.seats[index], topology.nodes)
    holder = next((node for node, report in reports.items() if report.uses_blocks and not report.is_futile), None)
    return replace(_seat_backup(placed, index, topology), backup_node_id=holder, has_replica=holder is not None)


def _seat_backup(placed: PlacedModel, index: int, topology: Topology) -> SeatBackup:
    placement = placed.placement
    seat, node = placement.seats[index], backup_node(placement, index, topology.nodes)
    if node is None:
        return SeatBackup(index, (seat.start, seat.end))
    report, replica = backup_report(node, placement, seat), node.replica_of(placement.placement_id, index)
    return SeatBackup(
        index,
        (seat.start, seat.end),
        node.node_id,
        has_files=stores_seat(node, placed.card, seat),
        has_replica=replica is not None and uses_blocks(topology.by_id[seat.node_id], node),
        behind_tokens=replica.behind_tokens if replica else 0,
        standby="none" if not (report and report.standby) else "ready" if report.is_loaded else "loading",
    )


def conversation_tokens(placement: Placement, topology: Topology) -> int:
    """Number of tokens that a failover must restore: the running sessions or, if longer, the latest conversation."""
    own = placement.placement_id
    running = (seat.cached_tokens for card in topology.nodes for seat in card.seats if seat.placement_id == own)
    stored = (each.tokens for card in topology.nodes for each in card.replicas if each.placement_id == own)
    return max((0, *running, *stored))


def _without(
    placed: PlacedModel,
    lost: Collection[NodeId],
    evicted: Collection[InstanceId],
    topology: Topology,
    chunk_tokens: int,
) -> Topology:
    """The topology after the `lost` nodes fail, with the memory of this instance and the `evicted` ones free."""
    evictable = tuple(each for each in placed.evictable if each[0] in evicted)
    left = replace(placed, evictable=evictable).remaining(topology, lost)
    return with_warm_seats(placed.placement, (), left, placed.card, chunk_tokens)


def _repair(placed: PlacedModel, left: Topology, backups: Iterable[SeatBackup], chunk_tokens: int) -> Placement | None:
    old, card = placed.placement, placed.card
    near = {*old.node_ids, *(each.backup_node_id for each in backups)}
    others = sorted((node for node in left.nodes if node.node_id not in near), key=lambda n: -n.memory_free_bytes)
    near |= {node.node_id for node in others[:FURTHER_NODES]}
    few = left.without(left.by_id.keys() - near)
    lost = [index for index, seat in enumerate(old.seats) if seat.node_id not in left.by_id]
    if found := repairs(old, lost, few, card, prefill_chunk_tokens=chunk_tokens):
        return found[0].placement
    constraints = Constraints.like(old)
    # Searching for the fastest plan is slow in a large mesh, so do it only among a few nodes. Then try to fit one
    # session, as a request does when memory is short.
    searches = [(few, Workload(old.context_tokens, old.concurrency))] if len(few.nodes) <= 2 * FURTHER_NODES else []
    for among, workload in (*searches, (left, Workload(old.context_tokens, 1, objective="fit"))):
        if plans := plan(among, card, workload, constraints, may_fetch=True, prefill_chunk_tokens=chunk_tokens).plans:
            return plans[0].placement
    return None


def _predicted(failover: Failover, placed: PlacedModel, new: Placement, before: Topology, left: Topology) -> Failover:
    old, card, tokens = placed.placement, placed.card, failover.tokens
    changed = [seat for seat in new.seats if seat not in old.seats]
    backups = {each.seat_index: each for each in failover.seats}
    restore_seconds, recomputed = 0.0, 0
    for target in changed:
        seconds: list[float] = []
        for index, source in enumerate(old.seats):
            if not _overlap(source, target):
                continue
            backup = backups.get(index)
            holder = source.node_id if backup is None else backup.backup_node_id if backup.has_replica else None
            is_same_kind = (old.engine_of(source), old.kv_format, source.ranks) == (
                new.engine_of(target),
                new.kv_format,
                target.ranks,
            )
            own, taker = before.by_id[source.node_id], before.by_id[target.node_id]
            if holder in left.by_id and holder and is_same_kind and uses_blocks(own, taker):
                seconds.append(
                    _restore_seconds(with_kv_format(card, new.kv_format), source, target, holder, left, tokens)
                )
                recomputed = max(recomputed, min(tokens, UNSTORED_TOKENS + (backup.behind_tokens if backup else 0)))
            else:
                recomputed = tokens
        restore_seconds = max(restore_seconds, fsum(seconds))
    compute_seconds, speeds = prefill_seconds(new, left, card, tokens - recomputed, tokens), "measured"
    if recomputed and not is_measured(left, new):
        # Any GPU is far nearer to the present placement's speed than to the assumed one, which is an old CPU's.
        speeds = (
            "borrowed" if is_measured(before, old) and all(_is_on_gpu(new, it, left) for it in changed) else "assumed"
        )
        if speeds == "borrowed":
            compute_seconds = min(compute_seconds, prefill_seconds(old, before, card, tokens - recomputed, tokens))
    terms = PauseTerms(
        detect_seconds=DETECT_SECONDS,
        fetch_seconds=max((each.seconds for each in fetches(card, new, left)), default=0.0),
        load_seconds=max((_load_seconds(placed, seat, left) for seat in changed), default=0.0),
        restore_seconds=restore_seconds if recomputed < tokens else 0.0,
        compute_seconds=compute_seconds,
    )
    lost = [old.seats[index] for index in backups]
    takers = tuple(dict.fromkeys(seat.node_id for seat in changed if any(_overlap(each, seat) for each in lost)))
    workload = Workload(new.context_tokens, new.concurrency, cached_tokens=tokens)
    rate = predict_placement(new, left, card, workload).tokens_per_second_alone if is_measured(left, new) else 0.0
    failover = replace(failover, recomputed_tokens=recomputed, taken_by=takers, tokens_per_second=rate)
    return replace(failover, pause_seconds=fsum(astuple(terms)), terms=terms, speeds=speeds)


def _is_on_gpu(placement: Placement, seat: Seat, topology: Topology) -> bool:
    if placement.profile_of(seat).offloads:
        return seat.offload.uses_only_gpus(seat.layers)
    return not topology.by_id[seat.node_id].main_device.is_cpu


def _overlap(one: Seat, other: Seat) -> range:
    """The layers whose KV cache both seats need."""
    if one.ranks == other.ranks and one.rank != other.rank:
        return range(0)
    return range(max(one.start, other.start), min(one.end, other.end))


def _restore_seconds(
    card: ModelCard, source: Seat, target: Seat, holder: NodeId, topology: Topology, tokens: int
) -> float:
    """Time to load the KV blocks of the layers that `source` and `target` have in common.

    The blocks are read from the disk of `holder`, and sent to the target's node if that is another node.
    """
    layers, node = _overlap(source, target), topology.by_id[target.node_id]
    size_bytes = card.cache_bytes(layers.start, layers.stop, tokens, 1, node.main_device.arithmetic) // target.ranks
    transfer = transfer_seconds(topology, holder, node.node_id, size_bytes) if holder != node.node_id else 0.0
    return transfer + size_bytes / (node.disk_bytes_per_second or UNMEASURED_DISK)


def _load_seconds(placed: PlacedModel, seat: Seat, topology: Topology) -> float:
    node = topology.by_id[seat.node_id]
    reports = (each for each in node.backups if each.instance_id == placed.instance_id)
    if any(each.standby == seat and each.is_loaded for each in reports):
        return 0.0
    layers = placed.card.layers[seat.start : seat.start + seat.offload.disk_expert_layers]
    unread = sum(layer.experts * layer.expert.resident(node.main_device.arithmetic) for layer in layers)
    weight_bytes = (
        max(0, placed.card.weight_bytes(seat.start, seat.end, node.main_device.arithmetic) - unread) // seat.ranks
    )
    return START_SECONDS + weight_bytes / (node.disk_bytes_per_second or UNMEASURED_DISK)
