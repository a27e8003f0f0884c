"""The sizes of a model's recent requests, and the workload that plans assume because of them. Pure.

Each origin announces the means of its own. Means count, not medians: a plan should minimise the total wait.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from dataclasses import replace
from statistics import fmean

from meshinfer.base.ids import ModelId
from meshinfer.planning.plan import Preview
from meshinfer.planning.workload import Workload
from meshinfer.topology.card import MAX_REQUEST_SIZES, RequestSizes
from meshinfer.topology.graph import Topology

WINDOW_REQUESTS = 32
"""Raising it delays the move to another kind of work; lowering it lets one document change a chat's placement."""
_USUAL = Workload()


class RequestHistory:
    """The latest requests of one origin."""

    def __init__(self) -> None:
        self._sizes: dict[ModelId, deque[tuple[int, int]]] = {}
        """The model that was used last comes last."""

    def add(self, model_id: ModelId, prompt_tokens: int, output_tokens: int) -> None:
        """Record a complete response. `prompt_tokens` were not cached."""
        sizes = self._sizes.pop(model_id, None) or deque[tuple[int, int]](maxlen=WINDOW_REQUESTS)
        sizes.append((prompt_tokens, output_tokens))
        self._sizes = dict([*self._sizes.items(), (model_id, sizes)][-MAX_REQUEST_SIZES:])

    def announced(self) -> tuple[RequestSizes, ...]:
        """For this node's card. The numbers are coarse, so that they rarely change."""
        return tuple(
            RequestSizes(
                model_id,
                1 << (len(sizes).bit_length() - 1),
                *(_coarse(fmean(each)) for each in zip(*sizes, strict=True)),
            )
            for model_id, sizes in sorted(self._sizes.items())
        )


def typical_sizes(topology: Topology, model_id: ModelId, first_prompt_tokens: int = 0) -> tuple[int, int]:
    """The uncached prompt and the output of a typical request in the mesh. The default sizes count as one request."""
    found = [each for node in topology.nodes for each in node.request_sizes if each.model_id == model_id]
    found += [
        RequestSizes(model_id, 1, each, _USUAL.output_tokens)
        for each in (_USUAL.prompt_tokens, first_prompt_tokens)
        if each
    ]
    weights = [each.requests for each in found]
    prompt = fmean([each.prompt_tokens for each in found], weights)
    return _coarse(prompt), _coarse(fmean([each.output_tokens for each in found], weights))


def for_recent_requests(
    plan: Callable[[Workload], Preview], workload: Workload, topology: Topology, model_id: ModelId
) -> Preview:
    """`plan` for the sizes of recent requests, unless a user has named sizes.

    Long prompts never split a model that would run on one node: a shared prefill gains as much, and decode needs no hop.
    """
    usual = _USUAL.prompt_tokens, _USUAL.output_tokens
    prompt, output = typical_sizes(topology, model_id, workload.first_prompt_tokens)
    if (
        workload.has_chosen_sizes
        or usual != (workload.prompt_tokens, workload.output_tokens)
        or usual == (prompt, output)
    ):
        return plan(workload)
    scale = min(1.0, workload.context_tokens / (prompt + output))  # keeps the ratio, which decides the cuts
    recent = plan(
        replace(workload, prompt_tokens=max(1, int(prompt * scale)), output_tokens=max(1, int(output * scale)))
    )
    if _stage_count(recent) > 1 and _stage_count(whole := plan(workload)) == 1:
        return whole
    return replace(recent, follows_requests=True)


def _stage_count(preview: Preview) -> int:
    return len(preview.plans[0].placement.stages) if preview.plans else 0


def _coarse(tokens: float) -> int:
    """The nearest of 1, 2, 3, 4, 6, 8, 12, 16 and so on."""
    step = max(1, (1 << int(math.log2(max(1.0, tokens)))) // 2)
    return max(1, round(tokens / step) * step)
