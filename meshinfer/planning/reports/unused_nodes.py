"""Why nodes are not in a plan: they are too small alone, would slow it down, lack disk space, or the whole mesh is too small."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import pairwise

from meshinfer.planning.capacity.pool_sizes import context_that_fits
from meshinfer.planning.files.disk_limits import lacking_space
from meshinfer.planning.model_card import ModelCard
from meshinfer.planning.plan import Declined, Plan, Preview, Refusal, SeatMemory
from meshinfer.planning.problem import Problem, memory_in_turn
from meshinfer.planning.reports import plan_texts, preview_texts
from meshinfer.planning.search.balanced_cuts import balanced_cuts
from meshinfer.planning.search.exact_cuts import with_exact_cuts
from meshinfer.planning.search.fastest_cuts import cuts_near
from meshinfer.planning.search.placement_check import predict_placement
from meshinfer.planning.search.placement_search import Pipeline
from meshinfer.planning.search.stage_hosts import StageHost
from meshinfer.topology.card import NodeCard
from meshinfer.topology.graph import Topology
from meshinfer.topology.placement import DIRECT

MAX_REFUSALS_PER_NODE = 16
"""Maximum number of nodes, largest first, for which the planner explains why they cannot hold the model alone."""
MAX_DECLINED = 8
"""Maximum number of unused nodes, fastest first, for which the planner reports how they would slow down the plan."""
PLACES_TRIED = 2
"""Number of pipeline positions at which an unused node is tried. Those with the least link time are chosen."""


def declined(problem: Problem, chosen: Plan) -> tuple[Declined, ...]:
    """Unused nodes that would slow down the chosen plan, each tried at its best position in the pipeline."""
    # Skip plans over MLX's ring or RDMA: `problem` does not model them, and unused nodes may not support them.
    if chosen.placement.channel != DIRECT:
        return ()
    used = set(chosen.placement.node_ids)
    index_of = problem.index_of
    order = [problem.host(index_of[node_id]) for node_id in chosen.placement.node_ids if node_id in index_of]
    if len(order) != len(chosen.placement.seats) or chosen.placement.strategy != "pipeline":
        return ()
    idle = [index for index, node in enumerate(problem.nodes) if node.node_id not in used]
    idle.sort(key=lambda index: (problem.host(index).run[-1], index))
    out: list[Declined] = []
    assert chosen.prediction is not None
    # Start the search for cuts from the chosen plan's bottleneck time (`level`). An added node cannot raise the best
    # bottleneck, and a node that does not help barely changes it.
    position = {bound: place for place, bound in enumerate(problem.bounds)}
    # Skip the comparison if `problem` cannot split at the plan's layers, as for a plan that runs on another engine.
    if any(seat.start not in position for seat in chosen.placement.seats):
        return ()
    ends = [(position[seat.start], position[seat.end]) for seat in chosen.placement.seats]
    level = float(max(host.chunk_cost(*each) for host, each in zip(order, ends, strict=True)))
    weight = problem.terms.bottleneck_weight
    for index in idle[:MAX_DECLINED]:
        best: Pipeline | None = None
        orders = [(*order[:place], problem.host(index), *order[place:]) for place in range(len(order) + 1)]
        ranked = sorted((_hops(problem, stages), place) for place, stages in enumerate(orders))
        for hops, place in ranked[:PLACES_TRIED]:
            slowest = max(problem.transfer(*pair) for pair in pairwise(orders[place])) if weight else 0
            cuts = cuts_near(orders[place], hops, slowest, weight, level)
            if cuts is not None and (best is None or cuts.cost < best.cuts.cost):
                best = Pipeline(orders[place], cuts)
        for each in with_exact_cuts(problem, [best] if best else [], reordered=0):
            placement = problem.placement(each.stages, each.cuts.positions)
            with_it = predict_placement(
                placement, problem.topology, problem.card, problem.workload, problem.prefill_chunk_tokens
            )
            out.append(plan_texts.declined(problem.topology, problem.nodes[index], chosen.prediction, with_it))
    return tuple(out)


def too_small_alone(problem: Problem, node: NodeCard) -> Refusal:
    memory = _memory_of(problem, [node], (0, len(problem.bounds) - 1))
    return preview_texts.too_small(problem.topology, problem.card, problem.workload, node, memory)


def mesh_too_small(problem: Problem) -> Refusal:
    """Build the refusal for a mesh with too little memory.

    It shows each node's shortfall with the model split over all nodes that can hold at least one block of layers.
    """
    nodes = _by_free_memory(problem, problem.nodes)
    chosen = [node for node in nodes if problem.host(problem.index_of[node.node_id]).most_blocks] or nodes[:1]
    chosen = chosen[: min(len(problem.bounds) - 1, MAX_REFUSALS_PER_NODE)]
    capacities = [problem.capacity(problem.index_of[node.node_id]) for node in chosen]
    cuts = balanced_cuts(capacities, problem.bounds, must_fit=False)
    assert cuts is not None, "there are at most as many nodes as blocks"
    memory = _memory_of(problem, chosen, cuts)
    fitting = fitting_context(problem)
    free = [_free_bytes(problem, node) for node in nodes]
    text = preview_texts.mesh_too_small(problem.topology, problem.card, problem.workload, memory, nodes, fitting, free)
    refused = preview_texts.refusal("memory", text, [node.node_id for node in chosen], memory)
    summary = preview_texts.mesh_too_small_summary(problem.card, problem.workload, memory, sum(free))
    refused = preview_texts.with_summary(refused, summary, preview_texts.more_memory(problem.workload, fitting))
    return replace(refused, fitting_context_tokens=fitting)


def fitting_context(problem: Problem) -> int:
    # Include the nodes that cannot hold any layers at the requested context, because they may at a shorter one.
    nodes = _by_free_memory(problem, problem.nodes)[:MAX_REFUSALS_PER_NODE]
    return context_that_fits(
        problem.card, problem.workload, nodes, problem.prefill_chunk_tokens, problem.kv_format, problem.constraints
    )


def too_small_nodes(problem: Problem) -> list[NodeCard]:
    """Nodes that cannot hold the whole model, most free memory first."""
    layers = problem.card.layer_count
    small = [node for index, node in enumerate(problem.nodes) if not problem.capacity(index).fits(0, layers)]
    return _by_free_memory(problem, small)


def _hops(problem: Problem, stages: Sequence[StageHost]) -> int:
    """The cost of all hops in the objective J, including the return to the first stage."""
    return sum(problem.hop(*pair) for pair in pairwise(stages)) + problem.back(stages[-1], stages[0])


def _memory_of(problem: Problem, nodes: Sequence[NodeCard], cuts: Sequence[int]) -> tuple[SeatMemory, ...]:
    """Memory that each of `nodes` needs if the model is split over them at `cuts`."""
    placement = problem.placement([problem.host(problem.index_of[node.node_id]) for node in nodes], cuts)
    return memory_in_turn(problem.card, placement, nodes, problem.prefill_chunk_tokens)


def _free_bytes(problem: Problem, node: NodeCard) -> int:
    """The node's free memory in all pools that the problem's engines can use."""
    return problem.capacity(problem.index_of[node.node_id]).free_bytes


def _by_free_memory(problem: Problem, nodes: Sequence[NodeCard]) -> list[NodeCard]:
    """Sort the nodes by free memory, largest first, then by id."""
    return sorted(nodes, key=lambda node: (-_free_bytes(problem, node), node.node_id))


# --- disk space -----------------------------------------------------------------------------------


def plan_within_disks(
    plan: Callable[[Topology], Preview], topology: Topology, card: ModelCard, stored: Topology
) -> Preview:
    """Run `plan` without the nodes that lack disk space, if possible, and add refusals for those nodes.

    Normally the search checks disk space itself. Before a download it cannot, because `topology` pretends that all
    nodes have the files.

    Args:
        plan: plans the model on the topology passed to it.
        topology: the nodes.
        card: the model.
        stored: the same nodes, with the files that they actually store.
    """
    preview, left = plan(topology), topology
    refusals: list[Refusal] = []
    while preview.plans and (lacking := lacking_space(card, preview.plans[0].placement, stored)):
        refusals.append(preview_texts.disks_too_small(stored, card, lacking))
        left = left.without(lacking)
        without = plan(left)
        if not without.plans:
            break
        preview = without
    return replace(preview, refusals=(*refusals, *preview.refusals)[:64]) if refusals else preview
