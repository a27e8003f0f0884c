"""Compares meshinfer's planner with the placement rules of other programs and the optimum, on simulated networks
(phantoms).

All planners get the same measurements. Their placements are evaluated with the phantom's true speeds and links, with
meshinfer's cost model and memory estimate. If a rule of another program gives a node more layers than it can hold, its
next best choice is used. If a rule cuts the model where it has no cut point, the nearest one is used.

| planner | rule |
|---|---|
| ours | `planning.planner.plan` |
| optimum | all orders of all sets of nodes, each with its fastest cuts, using the true properties |
| memory | exo: the fewest nodes that can hold the model, largest first; layers in proportion to free memory |
| even | mlx-lm: all nodes, with equal numbers of layers |
| flops | cake: all nodes, layers in proportion to FLOPS; layers that do not fit move to other nodes |
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import accumulate, pairwise, permutations

from meshinfer.base.ids import NodeId
from meshinfer.extras.simulator.phantoms import Phantom
from meshinfer.planning.capacity.memory import PREFILL_CHUNK_TOKENS, seat_memory
from meshinfer.planning.costs import cost
from meshinfer.planning.costs.work import model_work
from meshinfer.planning.model_card import ModelCard
from meshinfer.planning.planner import plan
from meshinfer.planning.problem import Problem
from meshinfer.planning.search.cut_points import boundaries
from meshinfer.planning.search.fastest_cuts import quickest_cuts
from meshinfer.planning.search.placement_check import predict_placement
from meshinfer.planning.search.placement_search import Pipeline
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.topology.arithmetic import Arithmetic
from meshinfer.topology.card import NodeCard
from meshinfer.topology.graph import Topology
from meshinfer.topology.placement import DIRECT, Placement, Seat

OPTIMUM_NODES = 6
"""The most nodes for which the optimum is found by exhaustive search. Six have 1,957 orders, and seven 13,700."""


@dataclass(frozen=True, slots=True)
class PlannerOutcome:
    """The true performance of one planner's placement."""

    planner: str
    placement: Placement
    request_seconds: float
    """Duration of a typical request that runs alone."""
    all_requests_seconds: float
    """Time to finish all the workload's sessions when they run concurrently."""
    ttft_seconds: float
    tokens_per_second: float
    """Decode speed of a single session."""


Rival = Callable[[Topology, ModelCard, Workload], Placement | None]


def compare(
    phantom: Phantom, measured: Topology, card: ModelCard, workload: Workload, *, optimum: bool = True
) -> list[PlannerOutcome]:
    """Run each planner on the `measured` topology, and evaluate its placement with the true speeds of `phantom`.

    Planners that find no placement are omitted.
    """
    outcomes: list[PlannerOutcome] = []
    for name, rival in PLANNERS.items():
        placement = rival(measured, card, workload)
        if placement is not None:
            outcomes.append(judge(name, phantom, card, workload, placement))
    if optimum and len(phantom.nodes) <= OPTIMUM_NODES:
        best = by_all_orders(phantom.topology, card, workload)
        if best is not None:
            outcomes.append(judge("optimum", phantom, card, workload, best))
    return outcomes


def judge(name: str, phantom: Phantom, card: ModelCard, workload: Workload, placement: Placement) -> PlannerOutcome:
    """Predict a pipeline's performance from the simulated mesh's exact node and link speeds."""
    prompt, output = workload.typical
    order = [seat.node_id for seat in placement.seats]
    hops = [phantom.link(*pair) for pair in pairwise((*order, order[0]))] if len(order) > 1 else []
    predicted = cost.predict(
        model_work(card, Arithmetic.AS_STORED),
        [cost.StageSpeed(seat.start, seat.end, (phantom.speeds[seat.node_id],)) for seat in placement.seats],
        hops,
        prompt_tokens=prompt,
        output_tokens=output,
        concurrency=workload.concurrency,
        chunk_tokens=PREFILL_CHUNK_TOKENS,
    )
    return PlannerOutcome(
        name,
        placement,
        predicted.request_seconds,
        predicted.all_requests_seconds,
        predicted.ttft_seconds,
        1 / predicted.tpot_seconds,
    )


# --- planners -------------------------------------------------------------------------------------


def ours(topology: Topology, card: ModelCard, workload: Workload) -> Placement | None:
    preview = plan(topology, card, workload, Constraints())
    return preview.plans[0].placement if preview.plans else None


def by_all_orders(topology: Topology, card: ModelCard, workload: Workload) -> Placement | None:
    """The optimum: tries every order of every set of nodes, with the fastest cuts for each order."""
    problem = Problem(topology, card, workload, Constraints(), topology.nodes, PREFILL_CHUNK_TOKENS)
    counts = [count for count in (2, 4, 8) if workload.objective == "throughput" and count <= workload.concurrency]
    found = [_best_order(each) for each in (problem, *map(problem.with_in_flight, counts))]
    return min(
        (placement for placement in found if placement),
        key=lambda placement: predict_placement(placement, topology, card, workload).objective_seconds,
        default=None,
    )


def _best_order(problem: Problem) -> Placement | None:
    further = problem.terms.bottleneck_weight
    best: Pipeline | None = None
    for size in range(1, len(problem.nodes) + 1):
        for order in permutations(range(len(problem.nodes)), size):
            stages = [problem.host(index) for index in order]
            pairs = list(pairwise(stages))
            hops = sum(problem.hop(*pair) for pair in pairs)
            hops += problem.back(stages[-1], stages[0]) if pairs else 0
            slowest = max((problem.transfer(*pair) for pair in pairs), default=0) if further else 0
            cuts = quickest_cuts(stages, hops, slowest, further)
            if cuts is not None and (best is None or cuts.cost < best.cuts.cost):
                best = Pipeline(tuple(stages), cuts)
    return problem.placement(best.stages, best.cuts.positions) if best else None


def by_memory(topology: Topology, card: ModelCard, workload: Workload) -> Placement | None:
    """The rule of exo: use the fewest nodes, largest first, with layers in proportion to their free memory."""
    largest = sorted(topology.nodes, key=lambda node: (-node.memory_free_bytes, node.node_id))
    for count in range(1, min(len(largest), card.layer_count) + 1):
        nodes = sorted(largest[:count], key=lambda node: node.node_id)
        layers = in_proportion(card.layer_count, [node.memory_free_bytes for node in nodes])
        if fits(placement := _placement(card, workload, nodes, layers), topology, card):
            return placement
    return None


def evenly(topology: Topology, card: ModelCard, workload: Workload) -> Placement | None:
    """The rule of mlx-lm: give all nodes equal numbers of layers. Drop the smallest node until the placement fits."""
    largest = sorted(topology.nodes, key=lambda node: (-node.memory_free_bytes, node.node_id))
    for count in range(min(len(largest), card.layer_count), 0, -1):
        nodes = sorted(largest[:count], key=lambda node: node.node_id)
        layers = in_proportion(card.layer_count, [1] * count)
        if fits(placement := _placement(card, workload, nodes, layers), topology, card):
            return placement
    return None


def by_flops(topology: Topology, card: ModelCard, workload: Workload) -> Placement | None:
    """The rule of cake: use all nodes, with layers in proportion to their FLOPS.

    Layers that do not fit move to nodes with free memory.
    """
    nodes = list(topology.nodes)
    while nodes:
        flops = [
            int(max((each.speed.flops_per_second for each in node.main_device.speeds), default=1.0)) for node in nodes
        ]
        layers = in_proportion(card.layer_count, flops)
        for _ in range(card.layer_count):
            placement = _placement(card, workload, nodes, layers)
            if fits(placement, topology, card):
                return placement
            if len(placement.seats) < len(nodes):
                break
            over = _shortfalls(placement, topology, card)
            full = max(range(len(nodes)), key=lambda index: (over[index], index))
            room = min(range(len(nodes)), key=lambda index: (over[index], index))
            if over[full] <= 0 or over[room] >= 0 or layers[full] <= 1:
                break
            layers[full], layers[room] = layers[full] - 1, layers[room] + 1
        nodes.remove(min(nodes, key=lambda node: (node.memory_free_bytes, node.node_id)))
    return None


PLANNERS: dict[str, Rival] = {"ours": ours, "memory": by_memory, "even": evenly, "flops": by_flops}


def in_proportion(count: int, weights: Sequence[int]) -> list[int]:
    """Distribute `count` layers in proportion to `weights`: at least one each, largest remainders first."""
    total = max(1, sum(weights))
    shares = [max(1, count * weight // total) for weight in weights]
    by_remainder = sorted(range(len(weights)), key=lambda index: (-(count * weights[index] % total), index))
    place = 0
    while sum(shares) < count:
        shares[by_remainder[place % len(shares)]] += 1
        place += 1
    while sum(shares) > count:
        shares[max(range(len(shares)), key=lambda index: (shares[index], index))] -= 1
    return shares


def fits(placement: Placement, topology: Topology, card: ModelCard) -> bool:
    return max(_shortfalls(placement, topology, card)) <= 0


def _shortfalls(placement: Placement, topology: Topology, card: ModelCard) -> list[int]:
    """For each seat, the needed minus the free memory, in bytes."""
    memories = (
        seat_memory(card, placement, index, topology.by_id[seat.node_id], PREFILL_CHUNK_TOKENS)
        for index, seat in enumerate(placement.seats)
    )
    return [memory.need_bytes - memory.free_bytes for memory in memories]


def _placement(card: ModelCard, workload: Workload, nodes: Sequence[NodeCard], layers: Sequence[int]) -> Placement:
    cuts = _legal(boundaries(card), list(accumulate(layers)))
    seats = [
        Seat(NodeId(node.node_id), start, end)
        for node, (start, end) in zip(nodes, pairwise((0, *cuts)), strict=True)
        if end > start
    ]
    return Placement(
        card.model_id, card.digest, card.layer_count, "pipeline", DIRECT,
        workload.context_tokens, workload.concurrency, tuple(seats),
    )  # fmt: skip


def _legal(bounds: Sequence[int], ends: Sequence[int]) -> list[int]:
    """Move the end of each stage to the nearest cut point. A stage may lose all its layers."""
    return [min(bounds, key=lambda bound: (abs(bound - end), bound)) for end in ends]
