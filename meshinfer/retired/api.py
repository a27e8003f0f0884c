"""Retired parts of `api`."""

from __future__ import annotations

from meshinfer.api.generation import usual_context
from meshinfer.config import Settings
from meshinfer.planning.model_card import ModelCard
from meshinfer.serving.instances import Instance


def reserved_context(instances: tuple[Instance, ...], card: ModelCard, settings: Settings, prompt_tokens: int) -> int:
    """Number of tokens for prompt and completion together: the reserved context, or the one that would be reserved.

    Broken instances only count if the prompt needs their context, because after a repair it may be smaller.
    """
    ours = [found for found in instances if found.placement.model_id == card.model_id]
    usable = [found for found in ours if found.state != "broken"]
    ready = [found for found in usable if found.state == "ready"]
    reserved = max((one.placement.context_tokens for one in ready or usable), default=usual_context(card, settings))
    if prompt_tokens < reserved:
        return reserved
    return max((one.placement.context_tokens for one in ours), default=reserved)
