"""Says in one sentence whether a model allows tensor parallelism on a mesh, and whether it is faster. Pure."""

from __future__ import annotations

from meshinfer.planning.costs.all_reduce import machine_of
from meshinfer.planning.devices.engines import DEFAULT_ALONE, engines_of, engines_on
from meshinfer.planning.plan import Preview
from meshinfer.planning.query import PlanQuery
from meshinfer.planning.reports.plan_texts import takes
from meshinfer.planning.reports.preview_texts import group_sizes, names
from meshinfer.topology.engines import DEFAULT_ENGINE


def tensor_verdict(query: PlanQuery, preview: Preview) -> str:
    """Say whether tensor parallelism is used, or why not, as the clause after "Tensor parallelism: "."""
    card, asked = query.card, query.constraints
    if card.embedder or not card.tensor_degrees or DEFAULT_ENGINE not in engines_of(card):
        return "this model does not allow it"
    if grouped := next((each for each in preview.plans if each.placement.strategy != "pipeline"), None):
        who = names(query.topology, list(dict.fromkeys(it.node_id for it in grouped.placement.seats if it.ranks > 1)))
        if grouped is (chosen := preview.plans[0]):
            return f"used on {who}"
        return f"possible on {who}, where {takes(grouped.prediction, chosen.prediction)}"
    able = [each for each in query.allowed_nodes if not each.takes_nothing and engines_on(each, card, DEFAULT_ALONE)]
    least = min(card.tensor_degrees)
    if len(able) < least:
        return f"not possible here; this model needs {group_sizes(card)} laptops with MLX for it"
    if max(sum(each.main_device.is_cpu == kind for each in able) for kind in (True, False)) < least:
        return "not possible here, because laptops with a GPU and without one cannot share a layer"
    if asked.strategy == "pipeline" or asked.layers or asked.engine not in {"", DEFAULT_ENGINE}:
        return "this model allows it, but your options rule it out"
    if preview.plans and len(set(map(machine_of, able))) < least and not asked.strategy:
        return "possible with --strategy tensor, but it gains nothing within one machine"
    if query.workload.objective == "fit" and not asked.strategy:
        return "this model allows it; --strategy tensor plans it"
    if preview.plans and preview.plans[0].placement.engines != DEFAULT_ALONE:
        return "this model allows it, but only with --engine mlx"
    return f"this model allows it on {group_sizes(card)} laptops, but these lack the memory for equal shares"
