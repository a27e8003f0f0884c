"""The sizes of a model's recent requests, and planning for those sizes. Pure.

Each origin announces the mean sizes of its own requests. Means are used instead of medians, because a plan should
minimise the total wait.
"""

from __future__ import annotations

import math
from collections import deque
from dataclasses import replace
from statistics import fmean

from meshinfer.base.ids import ModelId, NodeId
from meshinfer.planning.costs.chunks import expected_chunk_tokens
from meshinfer.planning.plan import Plan, Preview
from meshinfer.planning.planner import plan_for
from meshinfer.planning.query import PlanQuery
from meshinfer.planning.reports import plan_texts
from meshinfer.planning.search.placement_check import predict_placement
from meshinfer.planning.workload import Workload
from meshinfer.topology.card import MAX_REQUEST_SIZES, RequestSizes
from meshinfer.topology.graph import Topology

WINDOW_REQUESTS = 32
"""Number of recent requests that are averaged per model.

Raising it slows adaptation to a new workload; lowering it lets a single long prompt change the placement of a model
that mostly serves chats.
"""
STALE_SECONDS = 3600.0
"""Time after a model's last request at which an origin's statistics of request sizes become stale.

Stale statistics are dropped only if another origin publishes statistics for the same model.
"""
_USUAL = Workload()


class RequestWindow:
    """Tracks the token counts of one origin's latest requests, for each model."""

    def __init__(self) -> None:
        self._sizes: dict[ModelId, tuple[float, deque[tuple[int, int, int]]]] = {}
        """For each model, the time of its last request and its recent request sizes. Least recently used first."""

    def add(self, model_id: ModelId, prompt_tokens: int, output_tokens: int, cached_tokens: int, now: float) -> None:
        """Record a request's sizes. `prompt_tokens` counts only the tokens computed after the `cached_tokens`."""
        _, sizes = self._sizes.pop(model_id, (now, deque[tuple[int, int, int]](maxlen=WINDOW_REQUESTS)))
        sizes.append((max(1, prompt_tokens), max(1, output_tokens), cached_tokens))
        self._sizes = dict([*self._sizes.items(), (model_id, (now, sizes))][-MAX_REQUEST_SIZES:])

    def expire(self, topology: Topology, origin: NodeId, now: float) -> bool:
        """Drop a model's stale sizes if another origin announces sizes for it. Return whether any were dropped."""
        stale = {model_id for model_id, (at, _) in self._sizes.items() if now >= at + STALE_SECONDS}
        if stale:
            stale &= {each.model_id for node in topology.nodes if node.node_id != origin for each in node.request_sizes}
        for model_id in stale:
            del self._sizes[model_id]
        return bool(stale)

    def announced(self) -> tuple[RequestSizes, ...]:
        """The mean request sizes to publish on this node's card, rounded coarsely so that they rarely change."""
        return tuple(
            RequestSizes(model_id, _coarse(len(sizes)), *(_coarse(fmean(each)) for each in zip(*sizes, strict=True)))
            for model_id, (_, sizes) in sorted(self._sizes.items())
        )


def typical_sizes(topology: Topology, model_id: ModelId) -> tuple[int, int]:
    """Return (uncached prompt tokens, output tokens) of a typical request for this model across the mesh."""
    sizes = recent_sizes(topology, model_id) or _USUAL
    return sizes.prompt_tokens, sizes.output_tokens


def recent_sizes(topology: Topology, model_id: ModelId, first_prompt_tokens: int = 0) -> RequestSizes | None:
    """Return the model's mean request sizes over all origins, or None if there are no data.

    If no origin has published sizes, `first_prompt_tokens` is used, provided that it exceeds the default prompt length.
    The default sizes are included in the mean with the weight of one request.
    """
    usual = RequestSizes(model_id, 1, _USUAL.prompt_tokens, _USUAL.output_tokens)
    found = [each for node in topology.nodes for each in node.request_sizes if each.model_id == model_id]
    if not found and first_prompt_tokens > usual.prompt_tokens:
        found = [replace(usual, prompt_tokens=first_prompt_tokens)]
    if not found:
        return None
    rows = [(each.requests, each.prompt_tokens, each.output_tokens, each.cached_tokens) for each in (*found, usual)]
    weights, *columns = zip(*rows, strict=True)
    return RequestSizes(model_id, sum(weights) - 1, *(_coarse(fmean(each, weights)) for each in columns))


def for_recent_requests(query: PlanQuery, sizes: RequestSizes | None) -> Preview:
    """Plan for the recent request `sizes`, unless the user has specified sizes.

    A first plan uses the default sizes, at which decode dominates. If it puts the whole model on one node, the model
    stays there even for long prompts. A shared prefill speeds up those prompts as much as a split would, and adds no
    hop to decode.
    """
    usual, asked = plan_for(query), query.workload
    is_default = (asked.prompt_tokens, asked.output_tokens) == (_USUAL.prompt_tokens, _USUAL.output_tokens)
    if sizes is None or asked.has_chosen_sizes or not is_default or query.card.embedder or not usual.plans:
        return usual
    best = usual.plans[0]
    most_tokens = best.placement.chunk_tokens or query.prefill_chunk_tokens
    chunk_tokens = expected_chunk_tokens(
        query.card, best.placement, query.topology.nodes, most_tokens, sizes.prompt_tokens
    )
    query = replace(query, workload=replace(_with_sizes(asked, sizes), chunk_tokens=chunk_tokens))
    if len(best.placement.seats) == 1 and asked.objective == "latency":
        return _on_same_node(query, usual)
    recent = plan_for(query)
    if not recent.plans or (best.placement.strategy == "tensor" and len(recent.plans[0].placement.stages) > 1):
        return usual
    return replace(recent, recent_workload=query.workload)


def _on_same_node(query: PlanQuery, usual: Preview) -> Preview:
    """Recompute `usual` for `query`'s workload. The best plan keeps its node, but may change engine and devices."""
    first, *others = usual.plans
    running = query.running if query.running and query.running.node_ids == first.placement.node_ids else None
    there = plan_for(replace(query, running=running).constrained(nodes=first.placement.node_ids))
    if not there.plans:
        return usual
    best = there.plans[0]

    def predicted(plan: Plan) -> Plan:
        given = query.topology, query.card, query.workload, query.prefill_chunk_tokens
        plan = replace(plan, prediction=predict_placement(plan.placement, *given))
        return replace(
            plan, reason=plan_texts.reasons(query.topology, query.card, (best, plan), (), query.constraints)[1]
        )

    alternatives = (predicted(each) for each in others if each.placement != best.placement)
    return replace(usual, plans=(best, *alternatives), recent_workload=query.workload)


def _with_sizes(workload: Workload, sizes: RequestSizes) -> Workload:
    """Apply `sizes` to `workload`, scaled down to fit the KV pool.

    Scaling preserves the ratio of prompt tokens to output tokens, because that ratio determines the best split.
    """
    scale = min(1.0, workload.pool_tokens / (sizes.prompt_tokens + sizes.output_tokens))
    prompt, output = (max(1, int(scale * each)) for each in (sizes.prompt_tokens, sizes.output_tokens))
    cached = max(0, min(sizes.cached_tokens, workload.pool_tokens - prompt - output))
    return replace(workload, prompt_tokens=prompt, output_tokens=output, cached_tokens=cached, has_chosen_sizes=True)


def _coarse(tokens: float) -> int:
    """Round `tokens` to the nearest of 0, 1, 2, 3, 4, 6, 8, 12, 16 and so on."""
    step = max(1, (1 << int(math.log2(max(1.0, tokens)))) // 2)
    return round(tokens / step) * step
