"""Chooses between the planner's results for different engines (`engines.combinations`). Pure.

The default engine alone is preferred. Another engine is chosen if that has no plan, or if measurements show a clear gain.
Measurement noise and assumed speeds therefore do not change the engine. Assumed speeds are enough in only two cases: a
node has a discrete GPU that the default engine cannot use well (`wastes_gpu`), or that engine lacks the CPU kernels.

Times include an MTP head's drafts. Some files have a head that only one engine runs. A plan with it is preferred unless it
is clearly slower or needs another node.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from meshinfer.planning.capacity.pool_sizes import fits_in_order
from meshinfer.planning.companions.mtp import is_head_worth_it
from meshinfer.planning.costs.cost import worth_moving
from meshinfer.planning.costs.measured import has_speeds, wastes_gpu
from meshinfer.planning.costs.stage_speeds import layer_runs
from meshinfer.planning.devices.engines import free_for, lacking_extra, offloading
from meshinfer.planning.model_card import ModelCard
from meshinfer.planning.plan import MAX_PLANS, Plan, Preview
from meshinfer.planning.reports import engine_texts
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.topology.card import NodeCard
from meshinfer.topology.engines import DEFAULT_ENGINE, PROFILES
from meshinfer.topology.graph import Topology
from meshinfer.topology.kv_format import DEFAULT_KV_FORMAT
from meshinfer.topology.placement import Placement


def best_engines(topology: Topology, card: ModelCard, previews: Sequence[Preview]) -> Preview:
    """Choose the best of `previews`, and add the best plans of other engines as alternatives.

    A later preview replaces an earlier one only if it is clearly better or gains the MTP head.
    """
    found = [each for each in previews if each.plans]
    if len(previews) == 1:
        return previews[0]
    if not found:  # No engine has a plan, so report the most informative refusal. The last search wins ties.
        return max(reversed(previews), key=lambda each: _refusal_rank(each.refusals[0].constraint))
    chosen = found[0]
    for each in found[1:]:
        other, default = each.plans[0], chosen.plans[0]
        gains_head = other.placement.mtp > default.placement.mtp and is_head_worth_it(other, default)
        if gains_head or is_clearly_better(topology, card, other, default):
            chosen = each
    best = chosen.plans[0]
    others = {frozenset(each.plans[0].placement.engines): each.plans[0] for each in found}
    del others[frozenset(best.placement.engines)]
    alternatives = [
        replace(each, reason=engine_texts.other_engines(best, each, is_measured=_are_measured(topology, best, each)))
        for each in others.values()
        if all(each.placement != listed.placement for listed in chosen.plans)
    ]
    # Report that a node lacks an engine only from the last search, because later searches allow other engines.
    refusals = tuple(each for each in chosen.refusals if each.constraint != "engine" or chosen is previews[-1])
    # The first search underrates a node that lacks the CPU kernels but has another engine. Omit that search's reason for
    # leaving such a node out.
    misrated = {
        node.node_id
        for node in topology.nodes
        if node.main_device.arithmetic.converts_weights and offloading(node.engines)
    }
    declined = tuple(each for each in chosen.declined if each.node_id not in misrated or chosen is not previews[0])
    plans = (*chosen.plans[: MAX_PLANS - len(alternatives)], *alternatives)
    return replace(chosen, plans=plans, refusals=refusals, declined=declined)


def _refusal_rank(constraint: str) -> int:
    return {"memory": 2, "layers": 2, "cut": 1}.get(constraint, 0)


def is_clearly_better(topology: Topology, card: ModelCard, other: Plan, default: Plan) -> bool:
    """Whether `other` is clearly better than `default`, the plan with the preferred engines."""
    assert other.prediction is not None
    if other.prediction.objective == "fit" and len(other.memory) != len(default.memory):
        return len(other.memory) < len(default.memory)
    nodes, new, old = topology.by_id, other.placement, default.placement
    wasting = (seat for seat in new.seats if wastes_gpu(nodes[seat.node_id], card))
    gains_gpu = any(gpu.is_discrete for seat in wasting for gpu in nodes[seat.node_id].gpus_of(new, seat))
    on_main = (nodes[seat.node_id].main_device for seat in old.seats if not old.profile_of(seat).offloads)
    is_known = (
        _are_measured(topology, other, default) or gains_gpu or any(it.arithmetic.converts_weights for it in on_main)
    )
    return is_known and worth_moving(default.drafted_seconds, other.drafted_seconds)


def _are_measured(topology: Topology, *plans: Plan) -> bool:
    return all(is_measured(topology, each.placement) for each in plans)


def is_measured(topology: Topology, placement: Placement) -> bool:
    """Whether every seat's node has measured its engine's speed, on all devices that run the seat's layers."""
    for seat in placement.seats:
        node = topology.by_id[seat.node_id]
        if not placement.profile_of(seat).offloads:
            checks = [has_speeds(node)]
        else:
            devices = (
                node.device(placement.engine_of(seat), run.device_id)
                for run in layer_runs(seat.start, seat.end, seat.offload)
            )
            checks = [each is not None and has_speeds(node, each) for each in devices]
        if not all(checks):
            return False
    return True


def with_disk_advice(
    refused: Preview,
    topology: Topology,
    nodes: Sequence[NodeCard],
    card: ModelCard,
    workload: Workload,
    constraints: Constraints,
    prefill_chunk_tokens: int,
) -> Preview:
    """Add the advice to leave experts on disk to a refusal, if the model would then fit on `nodes`."""
    if refused.refusals[0].constraint not in {"memory", "cut"}:
        return refused
    kv_format = DEFAULT_KV_FORMAT if constraints.kv_cache in ("", "auto") else constraints.kv_cache
    from_disk = replace(constraints, disk_experts="now")

    def fits_on(among: Sequence[NodeCard]) -> bool:
        return fits_in_order(
            card, workload.context_tokens, workload.concurrency, among, prefill_chunk_tokens, kv_format, from_disk
        )

    staying = sorted((node for node in nodes if not node.takes_nothing), key=lambda node: -free_for(node, card))
    if fits_on(staying):
        if constraints.disk_experts:
            return refused
        return with_advice(refused, engine_texts.disk_would_help(card), fits_from_disk=True)
    for each in (it for it in PROFILES.values() if it.extra and constraints.engine in {"", it.name}):
        lacking = lacking_extra(staying, (each.name,))
        installed = [
            replace(node, engines=(DEFAULT_ENGINE, *node.engines, each.name), extras=(*node.extras, each.extra))
            if node.node_id in lacking
            else node
            for node in staying
        ]
        if lacking and fits_on(installed):
            advice = engine_texts.disk_needs_engine(topology, lacking)
            return with_advice(refused, advice, fits_from_disk=True, missing_extra=each.extra)
    return refused


def with_advice(refused: Preview, advice: str, *, fits_from_disk: bool = False, missing_extra: str = "") -> Preview:
    """Return the preview with `advice` appended to its first refusal."""
    first, *rest = refused.refusals
    text = f"{first.explanation[: 2047 - len(advice)]} {advice}" if advice else first.explanation
    remedy = f"{first.remedy} {advice}".strip()[:1024] if first.remedy else ""
    first = replace(
        first,
        explanation=text[:2048],
        remedy=remedy,
        fits_from_disk=fits_from_disk or first.fits_from_disk,
        missing_extra=first.missing_extra or missing_extra,
    )
    return replace(refused, refusals=(first, *rest))
