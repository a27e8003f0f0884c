"""The best pipelines for one request, for many sessions at once, and on the fewest nodes.

All functions return candidates, best first.
"""

from __future__ import annotations

from collections.abc import Sequence

from meshinfer.base.ids import NodeId
from meshinfer.planning.costs.cost import IN_FLIGHT
from meshinfer.planning.costs.measured import link_rates
from meshinfer.planning.files.stored_layers import has_some
from meshinfer.planning.plan import MAX_PLANS, Plan
from meshinfer.planning.problem import Problem
from meshinfer.planning.search.balanced_cuts import balanced_cuts
from meshinfer.planning.search.exact_cuts import with_exact_cuts
from meshinfer.planning.search.fastest_cuts import with_headroom
from meshinfer.planning.search.fewest_nodes import cycles
from meshinfer.planning.search.objective import picoseconds
from meshinfer.planning.search.placement_check import plan_of
from meshinfer.planning.search.placement_search import EXACT_NODES, Pipeline, quickest, quickest_near
from meshinfer.planning.search.stage_hosts import StageHost
from meshinfer.topology.graph import Topology

LONG_PIPELINE_STAGES = 8
"""Pipelines with more stages than this count as long, and get fewer alternative plans."""
LONG_PIPELINE_PLANS = 4
"""Number of plans that are returned for a long pipeline.

It is low because the alternatives differ in only one node, and each takes a few milliseconds to compute.
"""
TOGETHER_PLANS = 3
"""Number of candidate plans taken from the throughput search, which assumes several micro-batches in flight."""
FETCH_PRICE = 10**15
"""Penalty for a node that lacks the model's files under the objective `fit`, in nanoseconds of link time.

It exceeds any sum of hop times. Among pipelines of equal length, those whose nodes have the files therefore always win.
"""


def quickest_pipelines(problem: Problem) -> list[tuple[tuple[StageHost, ...], tuple[int, ...]]]:
    """Return (stages, layer split) of the fastest pipelines, best first. Ties go to the one with more free memory."""
    return _ranked(problem, quickest(problem))


def best_together(alone: Sequence[tuple[Problem, Plan]]) -> list[tuple[Problem, Plan]]:
    """Find the plans with the best throughput, best first. Each is paired with the `Problem` whose search found it.

    `alone` holds the plans that were found for a single micro-batch in flight. With several, all stages decode at the
    same time, so further nodes can help. The second search starts from the best of `alone`, and uses that plan's
    predicted number of micro-batches. In a small mesh, a third search gives each session its own micro-batch, which
    hides the most transmission time on slow links.
    """
    if not alone:
        return []
    found = sorted(alone, key=_objective_picoseconds)
    problem, best = found[0]
    assert best.prediction is not None
    orders = [tuple(problem.index_of[node_id] for node_id in each.placement.node_ids) for _, each in found]

    def search(micro_batches: int, count: int, *, may_be_exact: bool) -> list[tuple[Problem, Plan]]:
        together = problem.with_in_flight(micro_batches)
        pipelines = _ranked(together, quickest_near(together, orders, may_be_exact=may_be_exact)[:count])
        return [(together, plan_of(together, *each)) for each in pipelines]

    usual, most = max(2, best.prediction.micro_batches), min(problem.workload.concurrency, IN_FLIGHT)
    if usual <= most and len(problem.nodes) > 1:
        found += search(usual, TOGETHER_PLANS, may_be_exact=True)
    if usual < most and 1 < len(problem.nodes) <= EXACT_NODES:
        least = min(map(_objective_picoseconds, found))
        found += [each for each in search(most, 1, may_be_exact=False) if _objective_picoseconds(each) < least]
    first: dict[str, tuple[Problem, Plan]] = {}
    for each in found:
        first.setdefault(each[1].placement.placement_id, each)
    return sorted(first.values(), key=_objective_picoseconds)[:MAX_PLANS]


def fewest_nodes_first(problem: Problem) -> list[tuple[tuple[StageHost, ...], tuple[int, ...]]]:
    """Find pipelines for the objective `fit`: fewest nodes first, then least link time, then balanced memory.

    Includes two candidates with one more node, for comparison.
    """
    nodes = range(len(problem.nodes))

    def hop(source: int, target: int) -> int:
        return hop_nanoseconds(problem.topology, problem.nodes[source].node_id, problem.nodes[target].node_id)

    price = [0 if has_some(node, problem.card) else FETCH_PRICE for node in problem.nodes]
    found = cycles([problem.host(index).latest for index in nodes], hop, price)
    found = [each for each in found if not problem.required & ~sum(1 << index for index in each.order)]
    best = [cycle for cycle in found if len(cycle.order) == len(found[0].order)]
    larger = found[len(best) :][:2]
    count = MAX_PLANS if not best or len(best[0].order) <= LONG_PIPELINE_STAGES else LONG_PIPELINE_PLANS
    if best and len(best[0].order) == 1:
        best.sort(key=lambda cycle: (cycle.cost, -problem.capacity(cycle.order[0]).free_bytes, cycle.order))
    chosen: list[tuple[tuple[StageHost, ...], tuple[int, ...]]] = []
    for cycle in best[: count - len(larger)] + larger:
        cuts = balanced_cuts([problem.capacity_within_disk(index) for index in cycle.order], problem.bounds)
        assert cuts is not None, "a cycle fits if every node is filled completely"
        chosen.append((tuple(problem.host(index) for index in cycle.order), cuts))
    return chosen


def hop_nanoseconds(topology: Topology, source: NodeId, target: NodeId) -> int:
    """Time of an empty message from `source` to `target`. An integer, so that sums do not depend on their order."""
    speed = link_rates(topology, source, target).speed
    return round((speed.latency_seconds + speed.message_seconds) * 1e9)


def _ranked(problem: Problem, found: Sequence[Pipeline]) -> list[tuple[tuple[StageHost, ...], tuple[int, ...]]]:
    """Return (stages, layer split) of the best pipelines and single nodes in `found`, by cost, then free memory."""
    if not (found := with_exact_cuts(problem, found)):
        return []
    count = LONG_PIPELINE_PLANS if len(found[0].stages) > LONG_PIPELINE_STAGES else MAX_PLANS
    alone = [pipeline for pipeline in found if len(pipeline.stages) == 1][:2]
    first = [pipeline for pipeline in found[: count + 2] if pipeline not in alone][: count - len(alone)]
    tied = [pipeline for pipeline in found if pipeline.cuts.cost == found[0].cuts.cost][:MAX_PLANS]
    improved = {pipeline.members: _with_headroom(problem, pipeline) for pipeline in tied}
    listed = [improved.get(pipeline.members, pipeline) for pipeline in (*first, *alone)]
    listed.sort(key=lambda pipeline: (pipeline.cuts.cost, _largest_share(problem, pipeline), pipeline.key))
    return [(pipeline.stages, pipeline.cuts.positions) for pipeline in listed]


def _with_headroom(problem: Problem, pipeline: Pipeline) -> Pipeline:
    """Among equally fast cuts for the pipeline's stages, choose those that leave the most memory free."""
    if len(pipeline.stages) == 1 or any(map(problem.has_levels, pipeline.stages)):
        return pipeline
    capacities = [problem.capacity(stage.nodes[0]) for stage in pipeline.stages]
    bounds = problem.bounds

    def share(place: int, start: int, end: int) -> int:
        return capacities[place].share(bounds[start], bounds[end])

    cuts = with_headroom(pipeline.stages, pipeline.cuts, share, problem.terms.bottleneck_weight)
    return Pipeline(pipeline.stages, cuts)


def _largest_share(problem: Problem, pipeline: Pipeline) -> int:
    """The fraction of free memory that the pipeline uses on its fullest node, in units of 1/FULL."""
    bounds, positions = problem.bounds, pipeline.cuts.positions
    return max(
        problem.capacity(stage.nodes[0]).share(bounds[start], bounds[end])
        for stage, start, end in zip(pipeline.stages, positions[:-1], positions[1:], strict=True)
    )


def _objective_picoseconds(found: tuple[Problem, Plan]) -> int:
    return picoseconds(found[1].objective_seconds)
