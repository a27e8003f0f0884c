"""Predicts when a request would finish on each instance of a model, and chooses an instance for it. Pure.

An instance shares its time equally between its prompts and its batch of decoding sessions
(`pipeline.scheduling.fair_share`). Each other prompt therefore delays a new request by that prompt's prefill time,
capped at the new request's own compute time.

An instance is a candidate only if the request would finish there no later than on the model's first instance.
Candidates are ranked by finish time plus the delay to other requests. Using that ranking alone would send the last
request of a burst to a slow node, although the client waits for the whole burst.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

from meshinfer.planning.model_card import ModelCard
from meshinfer.planning.search.placement_check import predict_placement
from meshinfer.planning.workload import Workload
from meshinfer.topology.graph import Topology
from meshinfer.topology.placement import Placement

SWITCH_SHARE = 0.05
"""Minimum relative gain for routing a request away from the instance with its cached prefix.

A lower value lets conversations bounce between equally fast nodes.
"""
SLOWER_MARGIN = 0.25
"""Penalty for routing to a slower instance, as a fraction of the extra time that the request takes there.

It allows for a response that is longer than expected.
"""


@dataclass(frozen=True, slots=True)
class RemainingWork:
    """What an instance still has to compute for a request."""

    prompt_tokens: int
    output_tokens: int
    context_tokens: int
    """The tokens that the request occupies in the KV pool."""
    awaited_tokens: int = 0
    """Length of a shared prefix that this request waits for another request to prefill. Not part of `prompt_tokens`."""


@dataclass(frozen=True, slots=True)
class RequestForecast:
    """The predicted times of a new request at one instance."""

    end_seconds: float
    """Time until the request's last token."""
    delay_seconds: float
    """Total delay that the request adds to the instance's other requests."""
    alone_seconds: float
    """Time that the request would take if it ran alone."""

    def after(self, seconds: float) -> RequestForecast:
        """The forecast if the request first waits `seconds` for a load or a transfer."""
        return replace(self, end_seconds=self.end_seconds + seconds)


def forecast(
    placement: Placement, topology: Topology, card: ModelCard, own: RemainingWork, others: Sequence[RemainingWork]
) -> RequestForecast:
    """Predict the times of the new request `own` on an instance that is already serving `others`."""
    tokens = sum(each.context_tokens for each in (own, *others))
    slots = max(1, min(placement.slots, placement.pool_tokens * (len(others) + 1) // tokens))
    batch = min(slots, len(others) + 1)
    workload = Workload(own.context_tokens + own.output_tokens, batch, own.context_tokens, own.output_tokens)
    speeds = predict_placement(placement, topology, card, workload)
    token_seconds, step_seconds = speeds.ttft_seconds / speeds.prompt_tokens, batch / speeds.tokens_per_second

    def seconds(work: RemainingWork) -> float:
        return (work.awaited_tokens + work.prompt_tokens) * token_seconds + work.output_tokens * step_seconds

    ordered, prefill = sorted(others, key=seconds), own.prompt_tokens * token_seconds
    before, beside = ordered[: len(others) + 1 - batch], ordered[len(others) + 1 - batch :]
    queue = sum(each.prompt_tokens * token_seconds for each in before)
    # Queued requests decode in batches, so count only the longest request of each batch.
    queue += sum(each.output_tokens * step_seconds for each in before[::-batch])
    prompts = sum(min(each.prompt_tokens * token_seconds, seconds(own)) for each in beside)
    decoding = max((each.output_tokens * speeds.tpot_seconds for each in beside if not each.prompt_tokens), default=0.0)
    row_seconds = max(0.0, step_seconds - speeds.tpot_seconds) / max(1, len(beside))
    batching = row_seconds * sum(min(each.output_tokens, own.output_tokens) for each in beside)
    alone = prefill + own.output_tokens * speeds.tpot_seconds
    return RequestForecast(
        end_seconds=queue + prompts + min(decoding, prefill) + batching + alone,
        delay_seconds=batching + sum(min(prefill, seconds(each)) for each in beside),
        alone_seconds=alone + own.awaited_tokens * token_seconds,
    )


def best_forecast(forecasts: Sequence[RequestForecast], warmest: int = 0) -> int:
    """Choose an instance by index. Index 0 is the model's first instance; `warmest` has the longest cache hit."""
    first = forecasts[0]

    def rank(index: int) -> tuple[bool, float]:
        each = forecasts[index]
        end_seconds = each.end_seconds + SLOWER_MARGIN * max(0.0, each.alone_seconds - first.alone_seconds)
        cost = (end_seconds + each.delay_seconds) * (1 if index == warmest else 1 + SWITCH_SHARE)
        return end_seconds > first.end_seconds, cost

    return min(range(len(forecasts)), key=rank)
