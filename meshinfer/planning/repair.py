"""Placements for the next epoch of a broken instance: keep the warm seats, and replace the lost ones.

- A seat is lost: another node takes it, or the same node if it is alive.
- No seat is lost (a step was late, or a channel broke): the placement stays the same, and nothing is loaded. If one of
  the seats is faulty after all, it fails by itself and is lost in the next repair.
- A hop is broken: both its nodes live, but they do not see each other any more, or one of them cannot reach the runners
  of the other. One of the two nodes is replaced, preferably the one with more broken hops.

The next epoch always uses direct channels. A process can be in only one group of MLX in its life, so the warm seats could
not form another ring; and the ring may be what failed.

The layers of a warm seat are in memory. So a placement that keeps all warm seats serves again as soon as the lost seats
are loaded, and any other placement would load more. A lost seat goes to a node with the files of its layers if there is
one: first to the node that had it (after a crash of its runner, the files are in the page cache and a spare process is
waiting), else to the one with the least link time. Every candidate passes the planner's checks of memory and cut
points. A lost seat gets the engine and the devices that suit its new node, unless a user forced the engine.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace
from itertools import islice, product

from meshinfer.base.ids import NodeId
from meshinfer.planning.engines import cut_points, engines_on, on_engines
from meshinfer.planning.memory import PREFILL_CHUNK_TOKENS, beside, seat_memory
from meshinfer.planning.model_card import ModelCard, draft_of
from meshinfer.planning.plan import Plan
from meshinfer.planning.planner import validate_placement
from meshinfer.planning.problem import Problem
from meshinfer.planning.stored_layers import stores_seat
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.topology.graph import Topology
from meshinfer.topology.placement import DEFAULT_ENGINE, DIRECT, Placement, Seat
from meshinfer.topology.seat_channels import node_hops, seat_channels

MAX_TRIED = 256
"""Combinations of nodes for the lost seats that are tried: all of them for one seat and 256 nodes, or two seats and 16
nodes. Each takes about 0.1 ms. If more seats are lost, a new plan is better."""

MAX_SEAT_SETS = 64
"""Sets of seats to replace that are tried. At each broken hop, the node at one end or the other is replaced: 64 sets
are all for six broken hops."""
Hop = tuple[NodeId, NodeId]
"""(source, target): the source dials the channel."""


def repairs(
    old: Placement,
    lost: Collection[int],
    topology: Topology,
    card: ModelCard,
    *,
    prefill_chunk_tokens: int = PREFILL_CHUNK_TOKENS,
) -> tuple[Plan, ...]:
    """Placements like `old` with the `lost` seats (indices) on live nodes, best first.

    The memory of the warm seats must be free in `topology`, since the next epoch takes it over. The result is empty if
    no seat is warm, or if no live node can take a lost seat.
    """
    broken = broken_hops(old, topology)
    found: list[tuple[tuple[int, int, bool, int, int, float, tuple[NodeId, ...]], Plan]] = []
    for replaced in _replaced_seats(old, lost, broken):
        warm = {seat.node_id for index, seat in enumerate(old.seats) if index not in replaced}
        # Nodes with a warm seat come last, because a second runner needs its overhead a second time.
        seats_of = [old.seats[index] for index in replaced]

        def fetches_needed(node: NodeId, seats: Sequence[Seat] = seats_of) -> int:
            """For how many of the seats the node would have to fetch files."""
            return sum(not stores_seat(topology.by_id[node], card, seat) for seat in seats)

        order = sorted(topology.by_id, key=lambda node: (node in warm, fetches_needed(node), node))
        previous = [old.seats[index].node_id for index in replaced]
        still_blocked = sum({*previous}.isdisjoint(hop) for hop in topology.blocked)
        orders = [sorted(order, key=lambda node, had=had: node != had) for had in previous]
        for nodes in islice(product(*orders), MAX_TRIED):
            seats = list(old.seats)
            for index, node in zip(replaced, nodes, strict=True):
                seats[index] = replace(seats[index], node_id=node)
            if card.engines:
                seats = _with_engines(replace(old, seats=tuple(seats)), replaced, topology, card, prefill_chunk_tokens)
            placement = replace(old, seats=tuple(seats), channel=DIRECT, draft=draft_of(card))
            if uses_any(placement, broken):
                continue
            verdict = validate_placement(
                placement, topology, card, may_fetch=True, prefill_chunk_tokens=prefill_chunk_tokens
            )
            if isinstance(verdict, Plan):
                fetches = sum(fetches_needed(node, (seat,)) for node, seat in zip(nodes, seats_of, strict=True))
                moved = [node for node, had in zip(nodes, previous, strict=True) if node != had]
                used = [seat.node_id for seat in seats]
                doubled = any(used.count(node) > 1 for node in moved)
                hops = verdict.predicted_hop_seconds
                rank = (len(replaced), still_blocked, doubled, fetches, len(moved), hops, nodes)
                found.append((rank, verdict))
    found.sort(key=lambda scored: scored[0])
    return tuple(plan for _, plan in found)


def _with_engines(
    placement: Placement, replaced: Sequence[int], topology: Topology, card: ModelCard, chunk_tokens: int
) -> list[Seat]:
    """The placement's seats, with engine and devices chosen again for the `replaced` ones, where their new nodes allow any."""
    seats = list(placement.seats)
    if placement.strategy != "pipeline":
        return seats
    workload, constraints = Workload(placement.context_tokens, placement.concurrency), Constraints.like(placement)
    settled = [index for index in range(len(seats)) if index not in replaced]
    for index in replaced:
        seat, node = seats[index], topology.by_id[seats[index].node_id]
        so_far = replace(placement, seats=tuple(seats), snapshots=0)
        for other in settled:
            if seats[other].node_id == seat.node_id:
                node = beside(node, seat_memory(card, so_far, other, node, chunk_tokens))
        engines = tuple(
            engine
            for engine in engines_on(node, card)
            if placement.forced_engine in {"", engine}
            and (card.mixes_engines or all(so_far.engine_of(seats[other]) == engine for other in settled))
            and {seat.start, seat.end} <= {0, card.layer_count, *cut_points(card, (engine,))}
        )
        if engines:
            derived = on_engines(card, engines)
            problem = Problem(topology, derived, workload, constraints, [node], chunk_tokens, engines=engines)
            chosen = problem.seat(0, problem.bounds.index(seat.start), problem.bounds.index(seat.end))
            engine = chosen.engine or DEFAULT_ENGINE
            seats[index] = replace(chosen, engine="" if engine == placement.engine else engine)
        settled.append(index)
    return seats


def broken_hops(old: Placement, topology: Topology) -> frozenset[Hop]:
    """Hops of `old` that cannot be used between live nodes.

    If two nodes do not see each other, that is both directions. If a node cannot reach the runners of another, it is
    that direction only.
    """
    hops = node_hops(old)
    unseen = {hop for hop in hops if topology.by_id.keys() >= {*hop} and not _see_each_other(topology, hop)}
    return frozenset({*unseen, *((target, source) for source, target in unseen), *topology.blocked.intersection(hops)})


def uses_any(placement: Placement, broken: Collection[Hop]) -> bool:
    """Whether `placement` uses one of the `broken` hops, including the one that returns tokens to the first stage."""
    return any(hop in broken for hop in node_hops(placement))


def _replaced_seats(old: Placement, lost: Collection[int], broken: Collection[Hop]) -> Iterator[tuple[int, ...]]:
    """Sets of seats to replace: the lost ones, and either of the two seats at each broken hop."""
    channels = dict.fromkeys((channel.source, channel.target) for channel in seat_channels(old))
    at_broken_hops = [ends for ends in channels if tuple(old.seats[end].node_id for end in ends) in broken]
    undecided = [pair for pair in at_broken_hops if not {*pair} & {*lost}]
    choices = {tuple(sorted({*lost, *chosen})) for chosen in islice(product(*undecided), MAX_SEAT_SETS)}
    return (replaced for replaced in sorted(choices) if len(replaced) < len(old.seats))


def _see_each_other(topology: Topology, hop: Hop) -> bool:
    return hop in topology.link_between and hop[::-1] in topology.link_between
