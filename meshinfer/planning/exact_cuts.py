"""Corrects pipelines that the searches have found with the approximate hosts of `seat_choice`.

Blocks move from one stage to another as long as the exact J falls. A further block never costs a node less than the one before,
so this ends at the best cuts of the order, or near them.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import pairwise, permutations

from meshinfer.planning.fastest_cuts import Cuts
from meshinfer.planning.placement_search import Pipeline
from meshinfer.planning.problem import Problem
from meshinfer.planning.rows import IMPOSSIBLE

CORRECTED = 12
"""Number of pipelines, the best first, that are corrected. Previews show fewer."""
STEPS = (1, 2, 4, 8)
"""Blocks that move at once. Whole layers fill a GPU unevenly, so a single block may not show the gain."""
EVERY_PAIR_STAGES = 6
"""In longer pipelines, blocks move only between neighbours."""


def with_exact_cuts(problem: Problem, found: Sequence[Pipeline]) -> list[Pipeline]:
    """The best of `found` and its single nodes, by their exact J."""
    if not any(problem.has_levels(stage) for pipeline in found for stage in pipeline.stages):
        return list(found)
    best = [*found[:CORRECTED], *(each for each in found[CORRECTED:] if len(each.stages) == 1)]
    corrected = (_corrected(problem, each) for each in best)
    return sorted((each for each in corrected if each.cuts.cost < IMPOSSIBLE), key=lambda each: each.key)


def _corrected(problem: Problem, pipeline: Pipeline) -> Pipeline:
    if not any(map(problem.has_levels, pipeline.stages)):
        return pipeline
    stages, weight = pipeline.stages, problem.terms.bottleneck_weight
    hops = sum(problem.hop(*pair) for pair in pairwise(stages))
    hops += problem.back(stages[-1], stages[0]) if hops else 0
    transfer = max((problem.transfer(*pair) for pair in pairwise(stages)), default=0)

    def priced(positions: tuple[int, ...]) -> Cuts:
        costs = [
            problem.stage_cost(each.nodes[0], *ends) for each, ends in zip(stages, pairwise(positions), strict=True)
        ]
        bottleneck = max(transfer, *(chunk for _, chunk in costs))
        return Cuts(hops + sum(cost for cost, _ in costs) + weight * bottleneck, positions, bottleneck)

    cuts = priced(pipeline.cuts.positions)
    while True:
        best = min(map(priced, _moves(cuts.positions)), key=lambda each: (each.cost, each.positions), default=cuts)
        if best.cost >= cuts.cost:
            return Pipeline(stages, cuts)
        cuts = best


def _moves(positions: tuple[int, ...]) -> Iterator[tuple[int, ...]]:
    """Positions after one stage has given blocks to another."""
    sizes = [end - start for start, end in pairwise(positions)]
    for giver, taker in permutations(range(len(sizes)), 2):
        if len(sizes) <= EVERY_PAIR_STAGES or abs(giver - taker) == 1:
            for step in (each for each in STEPS if each < sizes[giver]):
                yield tuple(at + step * ((taker < place) - (giver < place)) for place, at in enumerate(positions))
