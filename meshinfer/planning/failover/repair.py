"""Placements for the next epoch of a broken instance: keep the warm (still loaded) seats, and replace the lost ones.

- A seat is lost: another node takes it, or the same node if it is alive.
- No seat is lost (a step was late, or a channel broke): the placement stays the same, and nothing is loaded. If one of
  the seats is faulty after all, it fails by itself and is lost in the next repair.
- A hop is broken: both its nodes live, but they do not see each other any more, or one of them cannot reach the runners
  of the other. One of the two nodes is replaced, preferably the one with more broken hops.

The next epoch always uses direct channels. A process can join an MLX distributed group only once, so the warm seats
could not form another ring. The ring may also have caused the failure.

The layers of a warm seat are in memory. So a placement that keeps all warm seats serves again as soon as the lost seats
are loaded, and any other placement would load more. A lost seat goes to the first of these that has the memory:

1. the node that had it. After a crash of its runner, its KV blocks are still on disk, and its files are in the page cache;
2. its backup (`planning.failover.replicas`), if that has the layers loaded as a standby;
3. a node with the files of its layers: preferably the backup, otherwise the node with the least link time;
4. a node without those files, again the backup first;
5. its neighbours, with new cuts.

Every candidate passes the planner's checks of memory and cut points. Nodes that keep the vision encoder come first. The
KV format does not change. A lost seat keeps its engine if that makes the backup's blocks usable, or a user forced it.
Otherwise it gets the engine that suits its new node.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import islice, product

from meshinfer.base.ids import NodeId
from meshinfer.planning.capacity.memory import (
    PREFILL_CHUNK_TOKENS,
    beside,
    seat_memory,
    with_draft_window,
    with_room_for,
)
from meshinfer.planning.capacity.snapshots import USUAL_SNAPSHOTS
from meshinfer.planning.costs.chunks import uploads_experts, with_usual_chunk
from meshinfer.planning.devices.engines import cut_points, engines_on, offers, on_engines
from meshinfer.planning.failover.replicas import announced_backups
from meshinfer.planning.files.stored_layers import stores_seat
from meshinfer.planning.model_card import ModelCard, draft_of, with_vision, without_mtp
from meshinfer.planning.plan import Plan
from meshinfer.planning.problem import Problem
from meshinfer.planning.search.cut_points import boundaries
from meshinfer.planning.search.placement_check import validate_placement
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.topology.card import BackupReport
from meshinfer.topology.engines import DEFAULT_ENGINE
from meshinfer.topology.graph import Topology
from meshinfer.topology.placement import DIRECT, Placement, Seat
from meshinfer.topology.seat_channels import node_hops, seat_channels

MAX_TRIED = 256
"""Maximum number of node assignments to try for the lost seats.

This covers all assignments for one seat and 256 nodes, or two seats and 16 nodes. Each takes about 0.1 ms. If more
seats are lost, a new plan is better.
"""

MAX_SEAT_SETS = 64
"""Maximum number of sets of seats to try replacing.

Either end of a broken connection can be replaced, so 64 sets cover six broken connections.
"""
Hop = tuple[NodeId, NodeId]
"""A (source, target) pair of nodes. The source opens the channel to the target."""


def repairs(
    old: Placement,
    lost: Collection[int],
    topology: Topology,
    card: ModelCard,
    *,
    prefill_chunk_tokens: int = PREFILL_CHUNK_TOKENS,
) -> tuple[Plan, ...]:
    """Placements like `old` with the `lost` seats (indices) on live nodes, best first.

    The memory of the surviving seats must be free in `topology`, since the next epoch takes it over. The result is
    empty if no live node can take a lost seat. If no seat survives, only the seats' backups are considered.
    """
    broken, chunk_tokens = broken_hops(old, topology), prefill_chunk_tokens
    found: list[tuple[tuple[object, ...], Plan]] = []
    for replaced in _replaced_seats(old, lost, broken):
        moves = [_Move.of(old, index, topology) for index in replaced]
        warm = {seat.node_id for index, seat in enumerate(old.seats) if index not in replaced}
        if not warm and any(move.seat.node_id in topology.by_id for move in moves):
            # With no seat still loaded, a new plan loads no more than a repair, and can choose among all nodes.
            continue

        def fetches_needed(node: NodeId, moves: Sequence[_Move] = moves) -> int:
            """For how many of the seats the node would have to fetch files."""
            return sum(not stores_seat(topology.by_id[node], card, move.seat) for move in moves)

        # Nodes that already run a seat come last, because a second runner there adds its own memory overhead.
        order = sorted(topology.by_id, key=lambda node: (node in warm, fetches_needed(node), node))
        previous = {move.seat.node_id for move in moves}
        still_blocked = sum(previous.isdisjoint(hop) for hop in topology.blocked)
        orders = [sorted(order, key=move.preference) if warm else sorted(move.backups) for move in moves]
        for nodes in islice(product(*orders), MAX_TRIED):
            targets = list(zip(moves, nodes, strict=True))
            verdict = _first_valid(
                _moved(old, targets, topology, card, chunk_tokens), broken, topology, card, chunk_tokens
            )
            if verdict is None:
                continue
            moved = [(move, node) for move, node in targets if node != move.seat.node_id]
            used = [seat.node_id for seat in verdict.placement.seats]
            cold = sum(
                fetches_needed(node, (move,))
                if node == move.seat.node_id
                else not move.is_loaded_on(node, verdict.placement)
                for move, node in targets
            )
            doubled = any(used.count(node) > 1 and node not in move.backups for move, node in moved)
            fetches = sum(fetches_needed(node, (move,)) for move, node in targets)
            without_blocks = sum(node not in move.backups for move, node in moved)
            costs = (
                not verdict.placement.vision,
                cold,
                doubled,
                fetches,
                without_blocks,
                len(moved),
                verdict.predicted_hop_seconds,
            )
            found.append(((len(replaced), still_blocked, *costs, nodes), verdict))
    if not found and len(lost) == 1:
        recut = _recut(old, _Move.of(old, min(lost), topology), topology, card, chunk_tokens)
        verdict = _first_valid([recut] if recut else [], broken, topology, card, chunk_tokens)
        return (verdict,) if verdict else ()
    found.sort(key=lambda scored: scored[0])
    return tuple(plan for _, plan in found)


def with_warm_seats(
    old: Placement, lost: Collection[int], topology: Topology, card: ModelCard, chunk_tokens: int
) -> Topology:
    """Return `topology` with usable memory raised so that the surviving seats fit.

    These seats are already loaded, so they stay even if their nodes' usable memory has dropped since.
    """
    cards = dict(topology.by_id)
    for index, seat in enumerate(old.seats):
        if index not in lost and (node := cards.get(seat.node_id)):
            cards[seat.node_id] = with_room_for(node, seat_memory(card, old, index, node, chunk_tokens))
    return Topology.of(cards.values(), topology.links)


def taken_over(
    old: Placement, index: int, node: NodeId, topology: Topology, card: ModelCard, chunk_tokens: int
) -> Plan | None:
    """Plan `old` with seat `index` moved to `node`, or return None. The memory of `old` must be free in `topology`."""
    targets = [(_Move.of(old, index, topology), node)]
    return _first_valid(_moved(old, targets, topology, card, chunk_tokens), (), topology, card, chunk_tokens)


@dataclass(frozen=True, slots=True)
class _Move:
    """A seat that a repair must reassign, with the nodes that are its backups."""

    index: int
    seat: Seat
    backups: Mapping[NodeId, BackupReport]

    @classmethod
    def of(cls, old: Placement, index: int, topology: Topology) -> _Move:
        return cls(index, old.seats[index], announced_backups(old, old.seats[index], topology.nodes))

    def preference(self, node: NodeId) -> tuple[bool, bool]:
        return node != self.seat.node_id, node not in self.backups

    def standby_on(self, node: NodeId) -> Seat | None:
        return self.backups[node].standby if node in self.backups else None

    def has_blocks_on(self, node: NodeId) -> bool:
        return node in self.backups and self.backups[node].uses_blocks

    def is_loaded_on(self, node: NodeId, placement: Placement) -> bool:
        return self.standby_on(node) == placement.seats[self.index]


def _first_valid(
    placements: Iterable[Placement], broken: Collection[Hop], topology: Topology, card: ModelCard, chunk_tokens: int
) -> Plan | None:
    for placement in placements:
        if not uses_any(placement, broken):
            verdict = validate_placement(placement, topology, card, may_fetch=True, prefill_chunk_tokens=chunk_tokens)
            if isinstance(verdict, Plan):
                return verdict
    return None


def _with_seats(old: Placement, seats: Iterable[Seat], card: ModelCard) -> Placement:
    return replace(old, seats=tuple(seats), channel=DIRECT, draft=draft_of(card), auto_draft=None, extra_slots=0)


def _moved(
    old: Placement, targets: Sequence[tuple[_Move, NodeId]], topology: Topology, card: ModelCard, chunk_tokens: int
) -> Iterator[Placement]:
    """Yield variants of `old` with seats moved to their target nodes.

    The variant that reuses standbys and keeps stored KV blocks usable comes first. The last variant chooses engines
    freely.
    """
    seats = list(old.seats)
    for move, node in targets:
        seats[move.index] = replace(move.seat, node_id=node)
    plain = _with_seats(old, seats, card)
    if not card.engines:
        yield plain
        return
    replaced = [move.index for move, _ in targets]
    standbys = {move.index: standby for move, node in targets if (standby := move.standby_on(node))}
    same_engine = [move.index for move, node in targets if move.has_blocks_on(node)]
    if standbys or same_engine:
        loaded = _with_seats(old, (standbys.get(index, seat) for index, seat in enumerate(seats)), card)
        others = [index for index in replaced if index not in standbys]
        yield _with_seats(old, with_engines(loaded, others, topology, card, chunk_tokens, same_engine), card)
    yield _with_seats(old, with_engines(plain, replaced, topology, card, chunk_tokens), card)


def _recut(old: Placement, lost: _Move, topology: Topology, card: ModelCard, chunk_tokens: int) -> Placement | None:
    """Give the lost seat's layers to a neighbour, preferably its backup, and shift layers until all stages fit.

    The node order is kept, so most layers stay with their stored KV cache. Returns None if the lost seat's KV cache has
    no replica, or memory is too small.
    """
    seats = [seat for index, seat in enumerate(old.seats) if index != lost.index]
    nodes = {seat.node_id for seat in seats}
    is_plain = old.strategy == "pipeline" and len(nodes) == len(seats) > 0 and nodes <= topology.by_id.keys()
    if not is_plain or not any(map(lost.has_blocks_on, lost.backups)):
        return None
    cuts = [seat.start for seat in seats] + [card.layer_count]
    if lost.index == 0 or (lost.index < len(seats) and seats[lost.index - 1].node_id not in lost.backups):
        cuts[lost.index] = lost.seat.start
    return with_fitted_cuts(_with_seats(old, seats, card), cuts, topology, card, chunk_tokens)


def with_fitted_cuts(
    pipeline: Placement, cuts: Sequence[int], topology: Topology, card: ModelCard, chunk_tokens: int
) -> Placement | None:
    """Split `pipeline` at the layers `cuts`, shifted only as memory requires. None if it cannot be split there.

    The first seat receives the layers that fit nowhere else, so the caller must validate the result. Seats keep their
    order and engine. A seat also keeps its devices if its layers are unchanged and still fit. A seat that ends up
    without layers is dropped.
    """
    bounds = (0, *cut_points(card, pipeline.engines), card.layer_count) if card.engines else boundaries(card)
    if not {*cuts} <= {*bounds}:
        return None
    pipeline, cuts = replace(pipeline, snapshots=min(pipeline.snapshots, USUAL_SNAPSHOTS)), list(cuts)

    def fits(seat: Seat) -> bool:
        alone = replace(with_usual_chunk(pipeline), seats=(seat,))
        return not seat_memory(card, alone, 0, topology.by_id[seat.node_id], chunk_tokens).shortfall_bytes

    def seat_at(index: int) -> Seat:
        seat = replace(pipeline.seats[index], start=cuts[index], end=cuts[index + 1])
        if not card.engines or (seat == pipeline.seats[index] and fits(seat)):
            return seat
        return with_engines(replace(pipeline, seats=(seat,)), [0], topology, card, chunk_tokens, [0])[0]

    def shrink(index: int, edge: int, step: int) -> None:
        """Give layers at one end of a seat's range to its neighbour, until the seat fits."""
        while cuts[index] < cuts[index + 1] and not fits(seat_at(index)):
            cuts[edge] = bounds[bounds.index(cuts[edge]) + step]

    count = len(pipeline.seats)
    for index in range(count - 1):
        shrink(index, index + 1, -1)
    for index in range(count - 1, 0, -1):
        shrink(index, index, 1)
    seats = tuple(seat_at(index) for index in range(count) if cuts[index] < cuts[index + 1])
    return replace(pipeline, seats=seats)


def with_engines(
    placement: Placement,
    replaced: Sequence[int],
    topology: Topology,
    card: ModelCard,
    chunk_tokens: int,
    same_engine: Collection[int] = (),
) -> list[Seat]:
    """The placement's seats, with engine and devices chosen again for the `replaced` indices where possible.

    The seats listed in `same_engine` keep their engine, and may only change devices.
    """
    seats = list(placement.seats)
    if placement.strategy != "pipeline":
        return seats
    workload, constraints = Workload(placement.context_tokens, placement.concurrency), Constraints.like(placement)
    chunks = [placement.chunk_tokens] if placement.chunk_tokens > chunk_tokens and uploads_experts(placement) else []
    chunks.append(chunk_tokens)
    settled = [index for index in range(len(seats)) if index not in replaced]
    for index in replaced:
        seat, node = seats[index], topology.by_id[seats[index].node_id]
        so_far = replace(placement, seats=tuple(seats), snapshots=0, chunk_tokens=0)
        for other in settled:
            if seats[other].node_id == seat.node_id:
                node = beside(node, seat_memory(card, so_far, other, node, chunk_tokens))
        engines = tuple(
            engine
            for engine in engines_on(node, card)
            if placement.forced_engine in {"", engine}
            and not (
                placement.vision and engine != placement.engine_of(seat) and offers(node, placement.engine_of(seat))
            )
            and (index not in same_engine or engine == placement.engine_of(seat))
            and (card.mixes_engines or all(so_far.engine_of(seats[other]) == engine for other in settled))
            and {seat.start, seat.end} <= {0, card.layer_count, *cut_points(card, (engine,))}
        )
        if engines:
            derived = on_engines(with_vision(with_draft_window(card), wanted=placement.vision), engines)
            # First try to reserve device memory for the MTP head and large chunks. Drop them if the seat does not fit.
            cards = (derived, without_mtp(derived)) if placement.mtp else (without_mtp(derived),)
            for each, tokens in product(cards, chunks):
                problem = Problem(topology, each, workload, constraints, [node], tokens, engines=engines)
                chosen = problem.seat(0, problem.bounds.index(seat.start), problem.bounds.index(seat.end))
                engine = chosen.engine or DEFAULT_ENGINE
                seats[index] = replace(chosen, engine="" if engine == placement.engine else engine)
                tried = replace(so_far, seats=tuple(seats))
                if not seat_memory(each, tried, index, node, tokens).shortfall_bytes:
                    break
        settled.append(index)
    return seats


def broken_hops(old: Placement, topology: Topology) -> frozenset[Hop]:
    """The (source, target) connections that `old` needs, and that are down although both nodes are alive.

    If two nodes have lost their link, both directions are broken. If a node cannot reach another node's runners, only
    that direction is broken.
    """
    hops = node_hops(old)
    unseen = {hop for hop in hops if topology.by_id.keys() >= {*hop} and not _see_each_other(topology, hop)}
    return frozenset({*unseen, *((target, source) for source, target in unseen), *topology.blocked.intersection(hops)})


def uses_any(placement: Placement, broken: Collection[Hop]) -> bool:
    """Whether `placement` uses one of the `broken` hops, including the one that returns tokens to the first stage."""
    return any(hop in broken for hop in node_hops(placement))


def _replaced_seats(old: Placement, lost: Collection[int], broken: Collection[Hop]) -> Iterator[tuple[int, ...]]:
    """Yield the sets of seats to replace: the lost seats, plus one of the two ends of each broken connection."""
    channels = dict.fromkeys((channel.source, channel.target) for channel in seat_channels(old))
    at_broken_hops = [ends for ends in channels if tuple(old.seats[end].node_id for end in ends) in broken]
    undecided = [pair for pair in at_broken_hops if not {*pair} & {*lost}]
    choices = {tuple(sorted({*lost, *chosen})) for chosen in islice(product(*undecided), MAX_SEAT_SETS)}
    return iter(sorted(choices))


def _see_each_other(topology: Topology, hop: Hop) -> bool:
    return hop in topology.link_between and hop[::-1] in topology.link_between
