"""Refines the layer splits that the search found with approximate llama.cpp costs (`seat_choice`).

Blocks of layers move between stages as long as the exact objective J falls. Each additional block costs a node at least
as much as the previous one, so this local search ends at or near the best cuts for the node order.

The best pipelines are also tried with other nodes first and last. The approximate costs ignore that the LM head or a
draft model displaces layers from a GPU.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import cache
from itertools import accumulate, pairwise, permutations
from operator import attrgetter

from meshinfer.planning.problem import Problem
from meshinfer.planning.search.fastest_cuts import Cuts
from meshinfer.planning.search.placement_search import Pipeline
from meshinfer.planning.search.rows import IMPOSSIBLE

CORRECTED = 12
"""Number of best pipelines whose layer split is refined with exact costs. Users are shown fewer plans than this."""
REORDERED = 4
"""Number of best pipelines that are also tried with other first and last nodes after their cuts are refined."""
STEPS = (1, 2, 4, 8)
"""The numbers of layer blocks to try moving between two stages at once, when a split is refined.

Whole layers fill a GPU unevenly, so a single block may not show the gain.
"""
EVERY_PAIR_STAGES = 6
"""In pipelines with more stages than this, layers move only between neighbours, and the node order is fixed."""


def with_exact_cuts(problem: Problem, found: Sequence[Pipeline], reordered: int = REORDERED) -> list[Pipeline]:
    """Refine the layer splits of the best pipelines in `found`, and rank them and all single nodes by exact cost."""
    if not any(problem.has_levels(stage) for pipeline in found for stage in pipeline.stages):
        return list(found)
    best = [*found[:CORRECTED], *(each for each in found[CORRECTED:] if len(each.stages) == 1)]
    key = attrgetter("key")
    corrected = sorted((_corrected(problem, each) for each in best), key=key)
    for place, pipeline in enumerate(corrected[:reordered]):
        if any(map(problem.has_levels, pipeline.stages)):
            corrected[place] = min([pipeline, *(_corrected(problem, each) for each in _other_ends(pipeline))], key=key)
    return sorted((each for each in corrected if each.cuts.cost < IMPOSSIBLE), key=key)


def _other_ends(pipeline: Pipeline) -> Iterator[Pipeline]:
    """Yield the pipeline with every other choice of first and last node, keeping each node's block count.

    The costs of the results are not computed.
    """
    count, sizes = len(pipeline.stages), [end - start for start, end in pairwise(pipeline.cuts.positions)]
    for first, last in permutations(range(count), 2) if count <= EVERY_PAIR_STAGES else ():
        if (first, last) != (0, count - 1):
            order = (first, *(place for place in range(count) if place not in {first, last}), last)
            positions = tuple(accumulate((sizes[place] for place in order), initial=0))
            yield Pipeline(tuple(pipeline.stages[place] for place in order), Cuts(IMPOSSIBLE, positions, 0))


def _corrected(problem: Problem, pipeline: Pipeline) -> Pipeline:
    if not any(map(problem.has_levels, pipeline.stages)):
        return pipeline
    stages, weight = pipeline.stages, problem.terms.bottleneck_weight
    hops = sum(problem.hop(*pair) for pair in pairwise(stages))
    hops += problem.back(stages[-1], stages[0]) if hops else 0
    transfer = max((problem.transfer(*pair) for pair in pairwise(stages)), default=0)

    stage_cost, nodes = cache(problem.stage_cost), [each.nodes[0] for each in stages]

    def priced(positions: tuple[int, ...]) -> Cuts:
        costs, chunks = zip(*map(stage_cost, nodes, positions, positions[1:], strict=False), strict=True)
        bottleneck = max(transfer, *chunks)
        return Cuts(hops + sum(costs) + weight * bottleneck, positions, bottleneck)

    cuts = priced(pipeline.cuts.positions)
    while True:
        best = min(map(priced, _moves(cuts.positions)), key=lambda each: (each.cost, each.positions), default=cuts)
        if best.cost >= cuts.cost:
            return Pipeline(stages, cuts)
        cuts = best


def _moves(positions: tuple[int, ...]) -> Iterator[tuple[int, ...]]:
    """Yield the split positions that result from each possible move of layer blocks from one stage to another."""
    sizes = [end - start for start, end in pairwise(positions)]
    for giver, taker in permutations(range(len(sizes)), 2):
        if len(sizes) <= EVERY_PAIR_STAGES or abs(giver - taker) == 1:
            for step in (each for each in STEPS if each < sizes[giver]):
                low, high, shift = (giver + 1, taker + 1, -step) if giver < taker else (taker + 1, giver + 1, step)
                yield (*positions[:low], *(at + shift for at in positions[low:high]), *positions[high:])
