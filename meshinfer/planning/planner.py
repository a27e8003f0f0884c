"""The planner: decides which nodes run which layers of a model.

    eligible nodes ─► cost and memory per stage ─► orders ────────────► cuts ─────────► plans, best first
    (alive, allowed,  (problem, stage_hosts)       (placement_search,   (fastest_cuts)
     has the files)                                 orders)

`plan` minimises J, the time of a typical workload (`objective` has the formula), for the objectives `latency` (one
request) and `throughput` (all sessions at once). With `fit` it minimises the number of nodes, then link time, then the
use of memory. Further rules:

- A node takes part only if that lowers J. Otherwise it is declined, and the preview says how much slower it would be.
- Of equally fast cuts, those that leave the most memory free win.
- A running placement stays unless J falls by more than `cost.HYSTERESIS`.
- A tensor group or a hybrid is chosen only if J falls even when its all-reduces take `SLOWER_SUMS` longer, or by more than
  `cost.HYSTERESIS`: all its nodes wait for the slowest link of the moment, many times per token.
- Activations are exact unless the operator allows more. With `auto`, they are encoded only if J falls by more than
  `cost.HYSTERESIS`.
- With `kv_cache="auto"`, the KV cache has 8 bits only if there is no plan with the default format.
- Stages leave room for snapshots, unless the model then does not fit, or J falls by more than `cost.HYSTERESIS` without them.
- The last stage leaves room for the model's MTP head under the same conditions, if that takes no further node.
- The same holds for the vision encoder on the first stage, unless the workload has images (`vision`).
- MLX runs every seat, unless J falls by more than `cost.HYSTERESIS` with llama.cpp (`engine_choice`, `seat_choice`).
- An embedding model or reranker runs whole on the fastest device that holds it (`embedders`).
- Experts stay on the disk only if the operator allows it and the model does not fit otherwise.
- Groups are compared over direct channels and, between nodes that allow it, over MLX's ring.
- Memory that a node's card reports as promised counts as used. To repair or replace an instance, the caller passes a
  topology in which the memory of its seats is free.

The result is bit-identical on every node with the same topology: nodes are sorted by id, measurements are quantised,
searches use integers, and there is no clock or randomness. So it does not matter for correctness which node plans.

`validate_placement` applies the same checks to placements that a user made. A node that is asked for a lease
recomputes the memory of its seat with the same `seat_memory`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from math import fsum
from operator import attrgetter
from typing import get_args

from meshinfer.planning import engine_texts, plan_texts, preview_texts, vision
from meshinfer.planning.all_reduce import can_add_up
from meshinfer.planning.cost import worth_moving
from meshinfer.planning.embedders import plan_embedder
from meshinfer.planning.engine_choice import best_engines, with_advice, with_disk_advice
from meshinfer.planning.engines import MLX_ALONE, Engines, combinations, engines_of, engines_on, on_engines
from meshinfer.planning.groups import groups
from meshinfer.planning.memory import PREFILL_CHUNK_TOKENS, seat_memory, with_usable
from meshinfer.planning.model_card import ModelCard, draft_of, with_vision
from meshinfer.planning.mtp import is_head_worth_it
from meshinfer.planning.pipelines import MAX_PLANS, best_together, fewest_nodes_first, quickest_pipelines
from meshinfer.planning.placement_check import (
    context_too_long,
    exact_only_nodes,
    plan_of,
    predict_placement,
    unable_nodes,
    validate_placement,
)
from meshinfer.planning.placement_search import Pipeline, quickest_with_groups
from meshinfer.planning.plan import Plan, Preview, Refusal
from meshinfer.planning.problem import Problem
from meshinfer.planning.snapshots import USUAL_SNAPSHOTS
from meshinfer.planning.stored_layers import holds, missing_layers
from meshinfer.planning.unused_nodes import (
    MAX_REFUSALS_PER_NODE,
    declined,
    fitting_context,
    mesh_too_small,
    too_small_alone,
    too_small_nodes,
)
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.topology.activation_encoding import ActivationEncoding
from meshinfer.topology.card import NodeCard
from meshinfer.topology.graph import Topology
from meshinfer.topology.placement import DIRECT, LLAMA_ENGINE, RING, Placement

__all__ = ["plan", "predict_placement", "seat_memory", "validate_placement"]

SLOWER_SUMS = 0.5
"""Share by which the all-reduces of a tensor group may take longer than predicted. Links are measured by their median."""
_SearchTerms = tuple[Workload, Constraints, bool, int, Placement | None, Engines]
"""The arguments of `_search` between the card and the snapshots."""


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
    """All candidates for a model, the chosen plan first.

    Args:
        topology: the live nodes and their links.
        card: the model. Only nodes that have its files with this digest take part.
        workload: the memory to reserve and the requests to optimise for.
        constraints: restrictions by the operator.
        may_fetch: also use nodes that have to fetch the files from a peer first.
        prefill_chunk_tokens: as in the nodes' settings. The activation peak depends on it.
        running: the loaded placement of this model, if any. It is chosen again unless another one is better by more
            than `cost.HYSTERESIS`. Its memory must be free in `topology`.
    """
    if card.is_separate_head:
        return Preview((), (preview_texts.refusal("model", preview_texts.only_a_head(card)),))
    if not card.embedder and (too_long := context_too_long(card, workload.context_tokens)):
        longest = replace(workload, context_tokens=card.max_context_tokens)
        instead = plan(
            topology, card, longest, constraints, may_fetch=may_fetch, prefill_chunk_tokens=prefill_chunk_tokens
        )
        shorter = max((each.fitting_context_tokens for each in instead.refusals), default=0)
        return Preview(
            (), (preview_texts.beyond_the_model(too_long, longest.context_tokens if instead.plans else shorter),)
        )
    if missing := missing_layers(topology.nodes, card):
        return Preview((), (preview_texts.refusal("model", preview_texts.nobody_holds(card, topology, missing)),))
    if card.embedder:
        return _for_embedder(_limited(topology, constraints), card, constraints, may_fetch, running)
    if constraints.activations in {"auto", "bf16", "int8"} and (exact_only := exact_only_nodes(topology)):
        if constraints.activations != "auto":
            return Preview((), (preview_texts.refusal("build", exact_only),))
        constraints = replace(constraints, activations="exact")
    plan_with = partial(plan, may_fetch=may_fetch, prefill_chunk_tokens=prefill_chunk_tokens, running=running)
    if constraints.kv_cache == "auto":
        usual = plan_with(topology, card, workload, replace(constraints, kv_cache=""))
        if usual.plans or not any(node.kv_formats for node in topology.nodes):
            return usual
        return _for_lack_of_memory(plan_with(topology, card, workload, replace(constraints, kv_cache="q8")), workload)
    if constraints.activations == "auto":
        variants = (replace(constraints, activations=encoding) for encoding in get_args(ActivationEncoding))
        return _best_encoding([plan_with(topology, card, workload, each) for each in variants])
    topology = _limited(topology, constraints)
    search = partial(_with_encoder_if_worth_it, topology, card, workload, may_fetch, prefill_chunk_tokens, running)
    in_memory = search(replace(constraints, disk_experts=constraints.disk_experts and "last"))
    if in_memory.plans or LLAMA_ENGINE not in engines_of(card) or not any(layer.experts for layer in card.layers):
        return in_memory
    if constraints.disk_experts == "now" and (on_disk := search(constraints)).plans:
        return on_disk
    allowed = _allowed(topology, constraints)
    return with_disk_advice(in_memory, topology, allowed, card, workload, constraints, prefill_chunk_tokens)


def _for_embedder(
    topology: Topology, card: ModelCard, constraints: Constraints, may_fetch: bool, running: Placement | None
) -> Preview:
    engines = tuple(engine for engine in engines_of(card) if constraints.engine in {"", engine})
    if not engines:
        return Preview((), (preview_texts.refusal("engine", engine_texts.no_engine(card, constraints.engine)),))
    nodes, refusals = _eligible(topology, card, constraints, may_fetch, engines)
    return plan_embedder(topology, card, constraints, nodes, refusals, running)


def _with_encoder_if_worth_it(
    topology: Topology,
    card: ModelCard,
    workload: Workload,
    may_fetch: bool,
    prefill_chunk_tokens: int,
    running: Placement | None,
    constraints: Constraints,
) -> Preview:
    """`plan` for one KV format and one encoding of activations."""

    def search(*, with_encoder: bool) -> Preview:
        placed = with_vision(card, wanted=with_encoder)
        kept = running if running and (running.vision or not workload.images) else None
        return _with_best_engines(topology, placed, workload, may_fetch, prefill_chunk_tokens, kept, constraints)

    if card.vision is None and not workload.images:
        return search(with_encoder=False)
    allowed = _allowed(topology, constraints)
    current = [node for node in allowed if node.reads_images] or allowed
    if why := vision.why_impossible(
        topology, card, current, current, (constraints.engine,) if constraints.engine else ()
    ):
        refusal = preview_texts.refusal("build", why)
        return Preview((), (refusal,)) if workload.images else vision.for_text_only(search(with_encoder=False), why)
    seeing = search(with_encoder=True)
    if workload.images or (running and running.vision and seeing.plans):
        return seeing
    text_only = search(with_encoder=False)
    if seeing.plans and (not text_only.plans or vision.is_worth_it(seeing.plans[0], text_only.plans[0], workload)):
        return seeing
    return vision.for_text_only(text_only, vision.PLACED_ON_DEMAND if seeing.plans else vision.NO_ROOM)


def _with_best_engines(
    topology: Topology,
    card: ModelCard,
    workload: Workload,
    may_fetch: bool,
    prefill_chunk_tokens: int,
    running: Placement | None,
    constraints: Constraints,
) -> Preview:
    if not (tried := combinations(card, topology.nodes, card.vision.engine if card.vision else constraints.engine)):
        return Preview((), (preview_texts.refusal("engine", engine_texts.no_engine(card, constraints.engine)),))
    if tried != [MLX_ALONE] and (
        why := engine_texts.beyond_llama(card, workload.concurrency, constraints.strategy, constraints.channel)
    ):
        if MLX_ALONE not in tried:
            return Preview((), (preview_texts.refusal("engine", why),))
        tried = [MLX_ALONE]
    terms = workload, constraints, may_fetch, prefill_chunk_tokens, running
    previews = [_with_head_if_worth_it(topology, on_engines(card, each), (*terms, each)) for each in tried]
    return best_engines(topology, previews)


def _with_head_if_worth_it(topology: Topology, card: ModelCard, terms: _SearchTerms) -> Preview:
    headless = replace(card, mtp=None)
    if card.mtp is None or not any(node.uses_mtp for node in topology.nodes):
        return _with_snapshots_if_possible(partial(_search, topology, headless, *terms), card)
    roomy = _with_snapshots_if_possible(partial(_search, topology, card, *terms), card)
    if _fits_every_node(roomy):
        return roomy
    tight = _with_snapshots_if_possible(partial(_search, topology, headless, *terms), card)
    return roomy if roomy.plans and (not tight.plans or is_head_worth_it(roomy.plans[0], tight.plans[0])) else tight


def _fits_every_node(preview: Preview) -> bool:
    return bool(preview.plans) and all(each.constraint != "memory" for each in preview.refusals)


def _with_snapshots_if_possible(search: Callable[[int], Preview], card: ModelCard) -> Preview:
    if not card.needs_snapshots:
        return search(0)
    roomy = search(USUAL_SNAPSHOTS)
    if _fits_every_node(roomy):
        return roomy
    tight = search(0)
    if not roomy.plans or not tight.plans:
        return roomy if roomy.plans else tight
    return tight if worth_moving(roomy.plans[0].objective_seconds, tight.plans[0].objective_seconds) else roomy


def _search(
    topology: Topology,
    card: ModelCard,
    workload: Workload,
    constraints: Constraints,
    may_fetch: bool,
    prefill_chunk_tokens: int,
    running: Placement | None,
    engines: Engines,
    snapshots: int,
) -> Preview:
    """`plan` for one encoding of activations and one set of engines, with room for this number of snapshots in every stage."""
    nodes, refusals = _eligible(topology, card, constraints, may_fetch, engines)
    if not nodes:
        return Preview((), tuple(refusals))
    problem = Problem(
        topology, card, workload, constraints, nodes, prefill_chunk_tokens, snapshots=snapshots, engines=engines
    )
    too_small = [too_small_alone(problem, node) for node in too_small_nodes(problem)[:MAX_REFUSALS_PER_NODE]]
    # If the operator has set the layers, `fit` has nothing left to choose, so J decides.
    # A pipeline is not faster over MLX's ring, so only a user chooses that (`_with_groups`).
    only_groups = constraints.strategy in {"tensor", "hybrid"} or constraints.channel not in {"", DIRECT}
    chosen = (
        [] if (workload.objective == "fit" and not constraints.layers) or only_groups else quickest_pipelines(problem)
    )
    if not chosen and not constraints.layers and not only_groups:
        # For `fit`, and for a large mesh that holds the model although none of its neighbourhoods does.
        chosen = fewest_nodes_first(problem)
    pipelines = [(problem, plan_of(problem, *each)) for each in chosen]
    if workload.objective == "throughput":
        pipelines = best_together(pipelines)
    # With several pools, a range within one that fits may itself not fit, since layers are not divided between GPUs.
    pipelines = [each for each in pipelines if not any(seat.shortfall_bytes for seat in each[1].memory)]
    with_groups = _with_groups(problem, constraints) if engines == MLX_ALONE else []
    if not with_groups and only_groups:
        why = preview_texts.refusal("tensor", preview_texts.no_groups(topology, card, constraints, nodes))
        asked = replace(why, strategy=constraints.strategy or "tensor", channel=constraints.channel or DIRECT)
        return Preview((), (asked, *refusals, *too_small))
    if not pipelines and not with_groups:
        if constraints.layers:
            why_whole = engine_texts.why_whole(card, engines) if len(problem.bounds) == 2 else ""
            why = preview_texts.refusal(
                "layers", preview_texts.layers_cannot_be(topology, card, constraints, why_whole)
            )
        elif len(problem.bounds) == 2:
            fitting = fitting_context(problem)
            alone = [seat for each in too_small for seat in each.memory]
            why = preview_texts.cannot_be_cut(topology, card, alone, fitting, engine_texts.why_whole(card, engines))
        else:
            why = mesh_too_small(problem)
        # An error shows only the first refusal.
        advice = " ".join(each.explanation for each in refusals if each.constraint == "engine")
        return with_advice(Preview((), (why, *refusals, *too_small)), advice)
    may_group = not with_groups and engines == MLX_ALONE
    if may_group and (why_none := preview_texts.unasked_groups(topology, card, constraints, workload, nodes)):
        refusals.append(replace(preview_texts.refusal("tensor", why_none), strategy="tensor"))
    plans = _best_first([each for _, each in pipelines], with_groups)
    if running and constraints.kv_cache not in {"", running.kv_cache}:
        running = None
    if running and constraints.engine and running.engines != (constraints.engine,):
        running = None
    if len(problem.bounds) == 2 and len(topology.nodes) > 1 and (why_whole := engine_texts.why_whole(card, engines)):
        refusals.append(preview_texts.refusal("cut", engine_texts.runs_whole(card, why_whole)))
    kept = running and _kept(running, plans, topology, card, workload, prefill_chunk_tokens)
    if kept:
        plans = [kept, *(each for each in plans if each.placement != kept.placement)][:MAX_PLANS]
    reasons = plan_texts.reasons(topology, card, plans, too_small, constraints, is_running=bool(kept))
    return Preview(
        tuple(replace(each, reason=reason) for each, reason in zip(plans, reasons, strict=True)),
        tuple(too_small + refusals)[:64],
        () if workload.objective == "fit" else declined(pipelines[0][0] if pipelines else problem, plans[0]),
    )


# --- eligible nodes -----------------------------------------------------------------------------


def _limited(topology: Topology, constraints: Constraints) -> Topology:
    """`topology` with each pool of the nodes reduced to the operator's limits."""
    limits = dict(constraints.memory_limits)
    if not limits:
        return topology

    def limited(node: NodeCard) -> NodeCard:
        return with_usable(node, lambda _, usable: min(usable, limits.get(node.node_id, usable)))

    return Topology.of(map(limited, topology.nodes), topology.links)


def _allowed(topology: Topology, constraints: Constraints) -> list[NodeCard]:
    return [
        node
        for node in topology.nodes
        if (not constraints.nodes or node.node_id in constraints.nodes) and node.node_id not in constraints.exclude
    ]


def _eligible(
    topology: Topology, card: ModelCard, constraints: Constraints, may_fetch: bool, engines: Engines
) -> tuple[list[NodeCard], list[Refusal]]:
    """The nodes that may take part, sorted by id, and refusals that say why others may not."""
    refusals: list[Refusal] = []

    def leave_out(unfit: Sequence[NodeCard], constraint: str, why: Callable[[Sequence[NodeCard]], str]) -> None:
        if unfit:
            refusals.append(preview_texts.refusal(constraint, why(unfit), [node.node_id for node in unfit]))

    wanted = [node_id for node_id, _ in constraints.layers]
    absent = [node_id for node_id in (*constraints.nodes, *wanted) if node_id not in topology.by_id]
    if absent:
        refusals.append(preview_texts.refusal("nodes", preview_texts.not_alive(topology, absent), absent))

    allowed = _allowed(topology, constraints)
    able = [node for node in allowed if engines_on(node, card, engines)]
    outdated = [node for node in able if card.vision and not node.reads_images]
    staying = [node for node in able if not node.takes_nothing and (node.reads_images or not card.vision)]
    without = [node for node in staying if not may_fetch and not holds(node, card)]
    if len(able) < len(allowed):
        refusals += unable_nodes(topology, card, engines, allowed)
    leave_out(outdated, "build", partial(vision.are_outdated, topology))
    leave_out(without, "model", partial(preview_texts.without_files, topology, card))
    leave_out([node for node in able if node.takes_nothing], "nodes", partial(preview_texts.are_leaving, topology))

    eligible = [node for node in staying if may_fetch or holds(node, card)]
    if not eligible and not refusals:
        refusals.append(preview_texts.refusal("nodes", preview_texts.none_allowed(topology, constraints)))
    if missing := set(wanted) - {node.node_id for node in eligible}:
        if not refusals:
            text = f"{preview_texts.names(topology, sorted(missing))} cannot take part, but --layers requires it."
            refusals.append(preview_texts.refusal("nodes", text, sorted(missing)))
        return [], refusals
    return eligible, refusals


# --- the chosen plan and its alternatives -------------------------------------------------------


def _for_lack_of_memory(in_8_bits: Preview, workload: Workload) -> Preview:
    """The preview with the reason for its 8-bit KV cache, or with the note that this is not enough either."""
    if in_8_bits.plans:
        best, *others = in_8_bits.plans
        why = f"the KV cache has 8 bits, because the model and {workload.pool_tokens:,} tokens do not fit with 16"
        return replace(in_8_bits, plans=(replace(best, reason=f"{best.reason}; {why}"), *others))
    first, *rest = in_8_bits.refusals
    if any(seat.kv_format == "q8" for seat in first.memory):
        first = replace(first, explanation=f"{first.explanation} The sizes are counted with the KV cache in 8 bits.")
    return replace(in_8_bits, refusals=(first, *rest))


def _best_encoding(previews: Sequence[Preview]) -> Preview:
    """The first of `previews` that no later one clearly beats, with the best plans of the others as alternatives."""
    found = [each for each in previews if each.plans]
    if not found:
        return previews[0]
    chosen = found[0]
    for each in found[1:]:
        if worth_moving(chosen.plans[0].objective_seconds, each.plans[0].objective_seconds):
            chosen = each
    best = chosen.plans[0]
    others = [
        replace(each.plans[0], reason=plan_texts.other_encoding(best, each.plans[0]))
        for each in found
        if each.plans[0].placement.activations != best.placement.activations
    ]
    return replace(chosen, plans=(*chosen.plans[: MAX_PLANS - len(others)], *others))


def _with_groups(problem: Problem, constraints: Constraints) -> list[Plan]:
    """The best tensor group and the best hybrid, over each channel that may be chosen, and the best pipeline over MLX's ring if
    a user asks for the ring.
    """
    if constraints.channel:
        channels = (constraints.channel,)
    else:
        channels = (DIRECT, RING) if any(node.mlx_channels for node in problem.nodes) else (DIRECT,)
    problems = [problem if channel == problem.channel else problem.over(channel) for channel in channels]
    found = [each for over in problems for each in _grouped(over)]
    if constraints.channel == RING and constraints.strategy in {"", "pipeline"}:
        over = problems[0]
        able = [over.host(index) for index, node in enumerate(over.nodes) if can_add_up(node, RING)]
        found += _best_plan(over, quickest_with_groups(over, (), able, least_stages=2))
    return found


def _best_plan(problem: Problem, found: Sequence[Pipeline]) -> list[Plan]:
    """The first of `found`, if there is one."""
    return [plan_of(problem, each.stages, each.cuts.positions) for each in found[:1]]


def _grouped(problem: Problem) -> list[Plan]:
    """The best tensor group and the best hybrid."""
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
    """All plans, best first. Those with tensor groups come before the best pipeline only for a clear gain."""
    by_time = sorted(with_groups, key=attrgetter("objective_seconds"))
    clear = [each for each in by_time if not pipelines or _is_clear_gain(pipelines[0], each)]
    others = [*pipelines[1 : MAX_PLANS - len(with_groups)], *(each for each in by_time if each not in clear)]
    return [*clear, *pipelines[:1], *sorted(others, key=attrgetter("objective_seconds"))]


def _is_clear_gain(pipeline: Plan, grouped: Plan) -> bool:
    assert grouped.prediction is not None
    all_reduces = grouped.prediction.output_tokens * fsum(stage.link_seconds for stage in grouped.prediction.stages)
    without, with_groups = pipeline.objective_seconds, grouped.objective_seconds
    return with_groups + SLOWER_SUMS * all_reduces < without or worth_moving(without, with_groups)


def _kept(
    running: Placement,
    plans: Sequence[Plan],
    topology: Topology,
    card: ModelCard,
    workload: Workload,
    prefill_chunk_tokens: int,
) -> Plan | None:
    """The running placement as a plan. None if it is impossible, reserves too little, or is clearly slower."""
    if running.context_tokens < workload.context_tokens or running.concurrency < workload.concurrency:
        return None
    verdict = validate_placement(
        replace(running, draft=draft_of(card)),
        topology,
        card,
        may_fetch=True,
        prefill_chunk_tokens=prefill_chunk_tokens,
        workload=workload,
    )
    if not isinstance(verdict, Plan):
        return None
    return None if worth_moving(verdict.objective_seconds, plans[0].objective_seconds) else verdict
