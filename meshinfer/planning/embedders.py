"""Plans for embedding models and rerankers: the whole model on one device, the fastest first. Pure.

Such a model has no KV cache and is never cut. It gets faster with further instances (`sessions.embeddings`).
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from meshinfer.base.units import format_bytes, format_rate
from meshinfer.planning.capacity.embedder_room import embedder_placements
from meshinfer.planning.capacity.memory import PREFILL_CHUNK_TOKENS, seat_memory
from meshinfer.planning.costs.cost import worth_moving
from meshinfer.planning.files.downloads import fetches_in
from meshinfer.planning.model_card import ModelCard
from meshinfer.planning.plan import MAX_PLANS, Plan, Preview, Refusal, SeatMemory
from meshinfer.planning.reports.preview_texts import embedder_too_large, name, refusal
from meshinfer.planning.search.placement_check import embedder_plan
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.topology.card import NodeCard
from meshinfer.topology.graph import Topology
from meshinfer.topology.placement import DIRECT, Placement

EMBEDDER_WORKLOAD = Workload(1, 1)
"""Placeholder workload for requests to place an embedding model or reranker.

The planner ignores it. It has the minimum size, so a refused request is not retried with a smaller KV pool.
"""
EXPECTED_INPUTS = 1000
"""Number of inputs over which the time to fetch a model's files is amortised when nodes are compared.

Raising it favours a faster node that lacks the files, which delays the first request.
"""


def plan_embedder(
    topology: Topology,
    card: ModelCard,
    constraints: Constraints,
    nodes: Sequence[NodeCard],
    refusals: Sequence[Refusal],
    running: Placement | None = None,
) -> Preview:
    """Plan an embedding model or reranker on the eligible `nodes`. `refusals` explain the excluded nodes."""
    is_split = constraints.strategy not in {"", "pipeline"} or constraints.channel not in {"", DIRECT}
    if constraints.layers or is_split or card.draft:
        why = f"{card.model_id} runs whole on one node. Leave out --layers, --strategy, --channel and --draft."
        return Preview((), (refusal("cut", why),))
    fitting: list[Plan] = []
    too_small: list[SeatMemory] = []
    for node in nodes:
        options = list(embedder_placements(node, card, constraints.engine))
        memory = [seat_memory(card, each, 0, node, PREFILL_CHUNK_TOKENS) for each in options]
        fits = (each for each in zip(options, memory, strict=True) if not each[1].shortfall_bytes)
        if plans := [embedder_plan(topology, card, *each) for each in fits]:
            fitting.append(_best_of_node(plans))
        elif memory:
            too_small.append(min(memory, key=lambda each: each.shortfall_bytes))
    if not fitting:
        too_small.sort(key=lambda each: each.shortfall_bytes)
        short = [embedder_too_large(topology, card, too_small)] if too_small else []
        return Preview((), (*short, *refusals)[:64])
    fetches = fetches_in(card, topology)

    def seconds(plan: Plan) -> float:
        return plan.objective_seconds + sum(each.seconds for each in fetches(plan.placement)) / EXPECTED_INPUTS

    fitting.sort(key=lambda each: (seconds(each), -each.memory[0].free_bytes))
    kept = next((each for each in fitting if each.placement == running), None)
    if kept and not worth_moving(seconds(kept), seconds(fitting[0])):
        fitting.sort(key=lambda each: each is not kept)
    best = fitting[:MAX_PLANS]
    return Preview(tuple(replace(each, reason=_reason(topology, each, best[0])) for each in best), tuple(refusals)[:64])


def _best_of_node(plans: Sequence[Plan]) -> Plan:
    """Return the first plan, unless another plan is clearly faster."""
    fastest = min(plans, key=lambda each: each.objective_seconds)
    return fastest if worth_moving(plans[0].objective_seconds, fastest.objective_seconds) else plans[0]


def _reason(topology: Topology, plan: Plan, chosen: Plan) -> str:
    seat, rate = plan.memory[0], format_rate(1 / plan.objective_seconds)
    if plan is not chosen:
        return f"{rate} inputs/s; it is loaded there too when there is much to index"
    return (
        f"{name(topology, seat.node_id)} holds the whole model, in {format_bytes(seat.need_bytes)} of "
        f"{format_bytes(seat.free_bytes)} free"
    )
