"""Speculative decoding: a small model on the first stage's node drafts tokens, which the pipeline verifies in one step.

A placement names its draft model. To plan with one, add its card to that of the model (`with_draft`): the memory of the first
stage then includes it.
"""

from __future__ import annotations

from dataclasses import replace

from meshinfer.base.errors import BadInput
from meshinfer.planning.model_card import ModelCard


def draft_of(card: ModelCard) -> str:
    """The id of the draft model with which `card` is to be placed; empty if there is none."""
    return card.draft.model_id if card.draft else ""


def with_draft(card: ModelCard, draft: ModelCard) -> ModelCard:
    """`card`, to be placed with this draft model.

    Whether both have the same vocabulary is not checked here: that needs their tokenizers.

    Raises:
        BadInput: `draft` cannot be this model's draft model.
    """
    if draft.digest == card.digest:
        raise BadInput(f"{draft.model_id} as its own draft model", expected="a smaller model with the same vocabulary")
    for each in (card, draft):
        if any(layer.kv_tokens_limit or layer.state_elements for layer in each.layers):
            raise BadInput(
                f"{draft.model_id} cannot be the draft model of {card.model_id}: rejected draft tokens must be removed from the "
                f"KV cache, and that of {each.model_id} cannot be truncated",
                expected="two models without sliding windows and recurrent layers",
            )
    return replace(card, draft=draft)
