"""Predicts when a request would end at an instance, beside the others there. Pure.

An instance shares its time equally between its prompts and its batch of decoding sessions (`pipeline.fair_share`). So another
request delays this one by its own prefill, but by no more than this one's work.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from meshinfer.planning.model_card import ModelCard
from meshinfer.planning.placement_check import predict_placement
from meshinfer.planning.workload import Workload
from meshinfer.topology.graph import Topology
from meshinfer.topology.placement import Placement


@dataclass(frozen=True, slots=True)
class RemainingWork:
    """What an instance still has to compute for a request."""

    prompt_tokens: int
    output_tokens: int
    context_tokens: int
    """Its share of the KV pool."""


def end_seconds(
    placement: Placement, topology: Topology, card: ModelCard, own: RemainingWork, others: Sequence[RemainingWork]
) -> float:
    """The time until the last token of a new request."""
    tokens = sum(each.context_tokens for each in (own, *others))
    slots = max(1, min(placement.concurrency, placement.pool_tokens * (len(others) + 1) // tokens))
    batch = min(slots, len(others) + 1)
    workload = Workload(own.context_tokens + own.output_tokens, batch, own.context_tokens, own.output_tokens)
    speeds = predict_placement(placement, topology, card, workload)
    token_seconds, step_seconds = speeds.ttft_seconds / speeds.prompt_tokens, batch / speeds.tokens_per_second

    def seconds(work: RemainingWork) -> float:
        return work.prompt_tokens * token_seconds + work.output_tokens * step_seconds

    ordered = sorted(others, key=seconds)
    before, beside = ordered[: len(others) + 1 - batch], ordered[len(others) + 1 - batch :]
    queue = sum(each.prompt_tokens * token_seconds for each in before)
    queue += sum(each.output_tokens * step_seconds for each in before[::-batch])  # one wait for each full batch
    prompts = sum(min(each.prompt_tokens * token_seconds, seconds(own)) for each in beside)
    decoding = max((each.output_tokens * speeds.tpot_seconds for each in beside if not each.prompt_tokens), default=0.0)
    return queue + prompts + min(decoding, own.prompt_tokens * token_seconds) + seconds(own)
