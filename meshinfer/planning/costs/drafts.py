"""Predicts the time per token with an MTP head's drafts. Pure.

A step with k draft tokens pays for the links once, so slow links gain most. The acceptance rate depends on the text, and
is assumed. Prompt lookup is left out, because every placement has it.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import fsum

from meshinfer.planning.costs.cost import ModelWork, StageSpeed, decode_hops, decode_time, head_seconds
from meshinfer.topology.speed import LinkSpeed

ACCEPTANCE = 0.7
"""Published rates of heads on code range from 0.65 to 0.9."""
_MOST_DRAFTED = 4
LEAST_SHARE = 1 / fsum(ACCEPTANCE**depth for depth in range(_MOST_DRAFTED + 1))
"""No head brings the time per token below this share of a plain step."""


def drafted_seconds(work: ModelWork, stages: Sequence[StageSpeed], hops: Sequence[LinkSpeed], context: float) -> float:
    """The time per token of one session, with the best number of draft tokens, which may be 0."""
    last = stages[-1]
    logits = head_seconds(last.work or work, last, 1)
    # The head is one more layer, and the LM head.
    drafting = logits + (decode_time(work, last, 1, 0).compute_seconds - logits) / (last.end - last.start)
    times: list[float] = []
    tokens, reached = 0.0, 1.0
    for count in range(1, _MOST_DRAFTED + 2):
        tokens, reached = tokens + reached, reached * ACCEPTANCE
        # The tokens of a step share one KV cache.
        verifying = (decode_time(work, stage, count, context / count).seconds for stage in stages)
        times.append(fsum((*verifying, *decode_hops(work, stages, hops, count), (count - 1) * drafting)) / tokens)
    return min(times)
