"""The planner: decides which nodes run which layers of a model.

    eligible nodes ─► cost and memory per stage ─► orders ────────────► cuts ─────────► plans, best first
    (alive, allowed,  (problem, stage_hosts)       (placement_search,   (fastest_cuts)
     has the files)                                 orders)

The diagram shows one search. `plan_for` runs several, on variants of a `PlanQuery` that differ in optional parts,
engines and formats. The module `fallbacks` chooses the variants.

A search minimises J, the time of a typical workload (`objective` has the formula), for the objectives `latency` (one
request) and `throughput` (all sessions at once). With `fit` it minimises the number of nodes, then link time, then the
use of memory. Further rules:

- A node takes part only if that lowers J. Otherwise it is declined, and the preview says how much slower it would be.
- A node gets only the layers that its disk has space for (`disk_limits`).
- Of equally fast cuts, those that leave the most memory free win.
- A running placement stays unless J falls by more than `cost.HYSTERESIS`.
- A plan with tensor groups needs a safety margin, because its nodes wait for the slowest link many times per token. It
  must lower J by more than `cost.HYSTERESIS`, or still win with all-reduces that are `SLOWER_SUMS` slower.
- An embedding model or reranker runs whole on the fastest device that holds it (`embedders`).
- Groups are compared over direct channels and, between nodes that allow it, over MLX's ring.
- Memory that a node's card reports as promised counts as used. To repair or replace an instance, the caller passes a
  topology in which the memory of its seats is free.

The result is bit-identical on every node with the same topology: nodes are sorted by id, measurements are quantised,
searches use integers, and there is no clock or randomness. So it does not matter for correctness which node plans.

`validate_placement` applies the same checks to placements that a user made. A node that is asked for a lease
recomputes the memory of its seat with the same `seat_memory`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from itertools import islice
from math import fsum
from operator import attrgetter

from meshinfer.planning.capacity.fallbacks import search_with_fallbacks
from meshinfer.planning.capacity.memory import PREFILL_CHUNK_TOKENS
from meshinfer.planning.costs.all_reduce import can_add_up
from meshinfer.planning.costs.cost import worth_moving
from meshinfer.planning.devices.engine_choice import with_advice
from meshinfer.planning.devices.engines import DEFAULT_ALONE, engines_of, engines_on, free_for, has_faults
from meshinfer.planning.embedders import plan_embedder
from meshinfer.planning.files.disk_limits import has_full_disk, has_small_disk, lacking_space, with_unlimited_disks
from meshinfer.planning.files.stored_layers import holds, missing_layers
from meshinfer.planning.model_card import ModelCard, draft_of
from meshinfer.planning.plan import MAX_PLANS, Plan, Preview, Refusal
from meshinfer.planning.problem import Problem
from meshinfer.planning.query import PlanQuery
from meshinfer.planning.reports import engine_texts, plan_texts, preview_texts
from meshinfer.planning.reports.unused_nodes import (
    MAX_REFUSALS_PER_NODE,
    declined,
    fitting_context,
    mesh_too_small,
    too_small_alone,
    too_small_nodes,
)
from meshinfer.planning.search.groups import groups
from meshinfer.planning.search.pipelines import best_together, fewest_nodes_first, quickest_pipelines
from meshinfer.planning.search.placement_check import (
    context_too_long,
    plan_of,
    unable_nodes,
    validate_placement,
)
from meshinfer.planning.search.placement_search import Pipeline, quickest_with_groups
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.topology.card import NodeCard
from meshinfer.topology.graph import Topology
from meshinfer.topology.placement import DIRECT, RING, Placement

SLOWER_SUMS = 0.5
"""Safety margin on a tensor group's predicted all-reduce time: 0.5 means 50 % longer.

Predictions use the links' median latency, which understates the wait for the slowest link.
"""


def plan(
    topology: Topology,
    card: ModelCard,
    workload: Workload,
    constraints: Constraints,
    *,
    may_fetch: bool = False,
    prefill_chunk_tokens: int = PREFILL_CHUNK_TOKENS,
    running: Placement | None = None,
) -> Preview:
    """Build a `PlanQuery` from these arguments and return the result of `plan_for`."""
    return plan_for(PlanQuery(topology, card, workload, constraints, may_fetch, prefill_chunk_tokens, running))


def plan_for(query: PlanQuery) -> Preview:
    """Plan a model's placement. Return the feasible plans, the chosen one first, and the refusals."""
    topology, card = query.topology, query.card
    if card.is_separate_head:
        return preview_texts.refused("model", preview_texts.only_a_head(card))
    if not card.embedder and (too_long := context_too_long(card, query.workload.context_tokens)):
        return Preview((), (preview_texts.beyond_the_model(too_long, _longest_context(query)),))
    if missing := missing_layers(topology.nodes, card):
        return preview_texts.refused("model", preview_texts.nobody_holds(card, topology, missing))
    query = query.within_memory_limits()
    preview = _for_embedder(query) if card.embedder else search_with_fallbacks(query, _search)
    return _blaming_gpus(query, _blaming_disks(query, preview))


def best_plan(query: PlanQuery) -> Plan | None:
    """Return only the best plan for a language model under the objective `latency`, or None.

    This is several times faster than `plan_for`, because it computes no alternatives or explanations.
    """
    return next(iter(search_with_fallbacks(query, _search_best).plans), None)


def _search_best(query: PlanQuery) -> Preview:
    lack_of_memory = preview_texts.refused("memory", "")
    nodes, card = _eligible(query)[0], query.card
    engine = "" if query.engines[1:] else query.engines[0]
    free_bytes = sum(free_for(node, card, engine) - node.runner_overhead_bytes for node in nodes)
    if not nodes or (query.constraints.disk_experts != "now" and free_bytes < card.least_weight_bytes):
        return lack_of_memory
    problem = query.problem_on(nodes)
    pipelines = (plan_of(problem, *each) for each in quickest_pipelines(problem))
    fitting = (each for each in pipelines if not any(seat.shortfall_bytes for seat in each.memory))
    plans = tuple(_best_first(list(islice(fitting, 1)), _with_groups(problem))[:1])
    # Reporting a lack of memory makes the caller search again without optional parts such as the MTP head. Skip that if
    # experts may stay on disk, because those parts then cost little speed.
    is_settled = plans and (problem.allows_disk or not too_small_nodes(problem))
    return Preview(plans, () if is_settled else lack_of_memory.refusals)


def _longest_context(query: PlanQuery) -> int:
    """The longest context that the model supports and that fits. 0: none."""
    limit = query.card.max_context_tokens
    found = plan_for(replace(query, workload=replace(query.workload, context_tokens=limit), running=None))
    return limit if found.plans else max((each.fitting_context_tokens for each in found.refusals), default=0)


def _for_embedder(query: PlanQuery) -> Preview:
    card, constraints = query.card, query.constraints
    engines = tuple(engine for engine in engines_of(card) if constraints.engine in {"", engine})
    if not engines:
        return preview_texts.refused("engine", engine_texts.no_engine(card, constraints.engine))
    nodes, refusals = _eligible(replace(query, engines=engines))
    return plan_embedder(query.topology, card, constraints, nodes, refusals, query.running)


def _search(query: PlanQuery) -> Preview:
    """Run one placement search for `query` as given, without trying the fallbacks for scarce memory."""
    nodes, left_out = _eligible(query)
    if not nodes:
        return Preview((), tuple(left_out))
    problem = query.problem_on(nodes)
    too_small = [too_small_alone(problem, node) for node in too_small_nodes(problem)[:MAX_REFUSALS_PER_NODE]]
    pipelines, with_groups = _pipelines(problem), _with_groups(problem)
    if not pipelines and not with_groups:
        return _without_plans(problem, left_out, too_small)
    plans = _best_first([each for _, each in pipelines], with_groups)
    if kept := _kept(query, plans[0]):
        plans = [kept, *(each for each in plans if each.placement != kept.placement)][:MAX_PLANS]
    reasons = plan_texts.reasons(query.topology, query.card, plans, too_small, query.constraints, is_running=bool(kept))
    return Preview(
        tuple(replace(each, reason=reason) for each, reason in zip(plans, reasons, strict=True)),
        (*too_small, *left_out, *_not_split(problem))[:64],
        () if query.workload.objective == "fit" else declined(pipelines[0][0] if pipelines else problem, plans[0]),
    )


# --- eligible nodes -----------------------------------------------------------------------------


def _eligible(query: PlanQuery) -> tuple[list[NodeCard], list[Refusal]]:
    """The nodes that may take part, sorted by id, and refusals that say why others may not."""
    topology, card, constraints, engines = query.topology, query.card, query.constraints, query.engines
    refusals: list[Refusal] = []

    def leave_out(unfit: Sequence[NodeCard], constraint: str, why: Callable[[Sequence[NodeCard]], str]) -> None:
        if unfit:
            refusals.append(preview_texts.refusal(constraint, why(unfit), [node.node_id for node in unfit]))

    wanted = [node_id for node_id, _ in constraints.layers]
    absent = [node_id for node_id in (*constraints.nodes, *wanted) if node_id not in topology.by_id]
    if absent:
        refusals.append(preview_texts.refusal("nodes", preview_texts.not_alive(topology, absent), absent))

    allowed = query.allowed_nodes
    able = [node for node in allowed if engines_on(node, card, engines)]
    staying = [node for node in able if not node.takes_nothing]
    without = [node for node in staying if not query.may_fetch and not holds(node, card)]
    if len(able) < len(allowed):
        refusals += unable_nodes(topology, card, engines, allowed)
    lacks_space = has_small_disk if card.embedder else has_full_disk
    full = [node for node in staying if query.may_fetch and lacks_space(node, card)]
    leave_out(full, "disk", partial(preview_texts.have_full_disks, topology, card))
    leave_out(without, "model", partial(preview_texts.without_files, topology, card))
    leave_out([node for node in able if node.takes_nothing], "nodes", partial(preview_texts.are_leaving, topology))

    eligible = [node for node in staying if (query.may_fetch or holds(node, card)) and node not in full]
    if not eligible and not refusals:
        refusals.append(preview_texts.refusal("nodes", preview_texts.none_allowed(topology, constraints)))
    if missing := set(wanted) - {node.node_id for node in eligible}:
        if not refusals:
            text = f"{preview_texts.names(topology, sorted(missing))} cannot take part, but --layers requires it."
            refusals.append(preview_texts.refusal("nodes", text, sorted(missing)))
        return [], refusals
    return eligible, refusals


# --- the chosen plan and its alternatives -------------------------------------------------------


def _pipelines(problem: Problem) -> list[tuple[Problem, Plan]]:
    """Find the best pure pipelines over TLS channels. Each is paired with the `Problem` whose search found it."""
    constraints, objective = problem.constraints, problem.workload.objective
    if _excludes_pipelines(constraints):
        return []
    if constraints.layers:  # Layer counts are fixed, so rank by time even for the objective `fit`.
        chosen = quickest_pipelines(problem)
    elif objective == "fit":
        chosen = fewest_nodes_first(problem)
    else:  # The fast search tries only groups of nearby nodes. If none holds the model, fall back to the whole mesh.
        chosen = quickest_pipelines(problem) or fewest_nodes_first(problem)
    pipelines = [(problem, plan_of(problem, *each)) for each in chosen]
    if objective == "throughput":
        pipelines = best_together(pipelines)
    # Check the memory again: on a node with several GPUs, a subset of layers that fit may itself not fit, because a
    # layer is never divided between GPUs.
    return [each for each in pipelines if not any(seat.shortfall_bytes for seat in each[1].memory)]


def _excludes_pipelines(constraints: Constraints) -> bool:
    """Whether the user has asked for tensor parallelism or an MLX channel, which rules out plain pipelines."""
    return constraints.strategy in {"tensor", "hybrid"} or constraints.channel not in {"", DIRECT}


def _with_groups(problem: Problem) -> list[Plan]:
    """The best tensor-parallel plan and the best hybrid with pipeline parallelism, for each permitted transport.

    A pipeline over MLX's ring is added only if the user requests the ring, because it is no faster than a direct
    pipeline.
    """
    if problem.engines != DEFAULT_ALONE:
        return []
    constraints = problem.constraints
    if constraints.channel:
        channels = (constraints.channel,)
    else:
        channels = (DIRECT, RING) if any(node.engine_channels for node in problem.nodes) else (DIRECT,)
    problems = [problem if channel == problem.channel else problem.over(channel) for channel in channels]
    found = [each for over in problems for each in _grouped(over)]
    if constraints.channel == RING and constraints.strategy in {"", "pipeline"}:
        over = problems[0]
        able = [over.host(index) for index, node in enumerate(over.nodes) if can_add_up(node, RING)]
        found += _best_plan(over, quickest_with_groups(over, (), able, least_stages=2))
    return found


def _best_plan(problem: Problem, found: Sequence[Pipeline]) -> list[Plan]:
    return [plan_of(problem, each.stages, each.cuts.positions) for each in found[:1]]


def _grouped(problem: Problem) -> list[Plan]:
    """The best purely tensor-parallel plan, and the best hybrid of tensor and pipeline parallelism."""
    wanted = problem.strategy
    if wanted == "pipeline" or (problem.workload.objective == "fit" and not wanted):
        return []
    if not (candidates := groups(problem)):
        return []
    singles = [problem.host(index) for index in sorted({i for group in candidates for i in group.nodes})]
    if len(problem.nodes) <= 8:
        singles = [problem.host(index) for index in range(len(problem.nodes))]
    least_stages = {"tensor": (1,), "hybrid": (2,)}.get(wanted, (1, 2))
    found = [quickest_with_groups(problem, candidates, singles, least) for least in least_stages]
    return [best for each in found for best in _best_plan(problem, each)]


def _best_first(pipelines: Sequence[Plan], with_groups: Sequence[Plan]) -> list[Plan]:
    """Merge both lists, best first. A tensor-parallel plan outranks the best pipeline only if it is clearly faster."""
    by_time = sorted(with_groups, key=attrgetter("objective_seconds"))
    clear = [each for each in by_time if not pipelines or _is_clear_gain(pipelines[0], each)]
    others = [*pipelines[1 : MAX_PLANS - len(with_groups)], *(each for each in by_time if each not in clear)]
    return [*clear, *pipelines[:1], *sorted(others, key=attrgetter("objective_seconds"))]


def _is_clear_gain(pipeline: Plan, grouped: Plan) -> bool:
    assert grouped.prediction is not None
    all_reduces = grouped.prediction.output_tokens * fsum(stage.link_seconds for stage in grouped.prediction.stages)
    without, with_groups = pipeline.objective_seconds, grouped.objective_seconds
    return with_groups + SLOWER_SUMS * all_reduces < without or worth_moving(without, with_groups)


def _kept(query: PlanQuery, best: Plan) -> Plan | None:
    """Return the running placement as a plan if it should be kept.

    Return None if it is no longer valid, does not satisfy the query, or is clearly slower than `best`.
    """
    running, workload, constraints = query.running, query.workload, query.constraints
    if running is None or constraints.kv_cache not in {"", running.kv_cache}:
        return None
    if constraints.engine and running.engines != (constraints.engine,):
        return None
    if running.context_tokens < workload.context_tokens or running.concurrency < workload.concurrency:
        return None
    verdict = validate_placement(
        replace(running, draft=draft_of(query.card)),
        query.topology,
        query.card,
        may_fetch=True,
        prefill_chunk_tokens=query.prefill_chunk_tokens,
        workload=workload,
    )
    if not isinstance(verdict, Plan):
        return None
    return None if worth_moving(verdict.objective_seconds, best.objective_seconds) else verdict


# --- refusals -----------------------------------------------------------------------------------


def _blaming_disks(query: PlanQuery, preview: Preview) -> Preview:
    """Return `preview`, or a refusal that names the full disks if disk space is the only obstacle."""
    topology, card = query.topology, query.card
    if preview.plans or not query.may_fetch or not any(has_small_disk(node, card) for node in query.allowed_nodes):
        return preview
    unlimited = plan_for(replace(query, topology=with_unlimited_disks(topology))).plans
    if not unlimited or not (lacking := lacking_space(card, unlimited[0].placement, topology)):
        return preview
    tokens = max(each.fitting_context_tokens for each in preview.refusals)
    return Preview(
        (), (replace(preview_texts.disks_too_small(topology, card, lacking), fitting_context_tokens=tokens),)
    )


def _blaming_gpus(query: PlanQuery, preview: Preview) -> Preview:
    """Return `preview`, or a refusal that names the faulty GPUs if the model would fit with them."""
    topology, card = query.topology, query.card
    faulty = [node.node_id for node in query.allowed_nodes if has_faults(node, card)]
    if preview.plans or not faulty:
        return preview
    trusted = Topology.of((node.trusting for node in topology.nodes), topology.links)
    if not plan_for(replace(query, topology=trusted)).plans:
        return preview
    tokens = max(each.fitting_context_tokens for each in preview.refusals)
    return Preview(
        (), (replace(engine_texts.needs_faulty_gpus(topology, card, faulty), fitting_context_tokens=tokens),)
    )


def _without_plans(problem: Problem, left_out: Sequence[Refusal], too_small: Sequence[Refusal]) -> Preview:
    """Build the refusals for a search that found no plan, with the main reason first."""
    topology, card, constraints = problem.topology, problem.card, problem.constraints
    if _excludes_pipelines(constraints):
        why = preview_texts.refusal("tensor", preview_texts.no_groups(topology, card, constraints, problem.nodes))
        asked = replace(why, strategy=constraints.strategy or "tensor", channel=constraints.channel or DIRECT)
        return Preview((), (asked, *left_out, *too_small))
    why_whole = _why_whole(problem)
    if constraints.layers:
        why = preview_texts.refusal("layers", preview_texts.layers_cannot_be(topology, card, constraints, why_whole))
    elif len(problem.bounds) == 2:
        alone = [seat for each in too_small for seat in each.memory]
        why = preview_texts.cannot_be_cut(topology, card, problem.workload, alone, fitting_context(problem), why_whole)
    else:
        why = mesh_too_small(problem)
    # Append the advice on engines to the first refusal, because an error shows only that refusal.
    of_engines = [each for each in left_out if each.constraint == "engine"]
    advice = " ".join(each.explanation for each in of_engines)
    extra = next((each.missing_extra for each in of_engines if each.missing_extra), "")
    return with_advice(Preview((), (why, *left_out, *too_small)), advice, missing_extra=extra)


def _not_split(problem: Problem) -> Iterator[Refusal]:
    """Yield a refusal that explains why the model cannot be split, if the mesh has several nodes."""
    if len(problem.topology.nodes) > 1 and (why := _why_whole(problem)):
        yield preview_texts.refusal("cut", engine_texts.runs_whole(problem.card, why))


def _why_whole(problem: Problem) -> str:
    """Why the engines cannot split the model. Empty if they can, or give no reason."""
    return engine_texts.why_whole(problem.card, problem.engines) if len(problem.bounds) == 2 else ""
