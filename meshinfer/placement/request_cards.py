"""The model card with which a request for a placement is planned."""

from __future__ import annotations

import logging

from meshinfer.base.errors import PeerLost, UnknownModel
from meshinfer.node.instances import Instance
from meshinfer.node.this_node import ThisNode
from meshinfer.planning.model_card import ModelCard
from meshinfer.wire.messages import (
    Place,
)

log = logging.getLogger(__name__)


async def card_for(this_node: ThisNode, request: Place, old: Instance | None = None) -> ModelCard:
    """Return the model's card with a draft model attached: the one in `request`, or by default the one of `old`."""
    card = (await this_node.model_cards.get(request.model_id)).card
    return await with_wanted_draft(
        this_node, card, (request.placement or request.workload).draft, None if request.placement else old
    )


async def with_wanted_draft(this_node: ThisNode, card: ModelCard, wanted: str, present: Instance | None) -> ModelCard:
    """Attach the `wanted` draft model to `card`. The default is the draft of `present`, if it is still stored.

    Raises:
        UnknownModel, PeerLost: no reachable node has the wanted draft model. BadInput: it cannot be this model's
        draft model.
    """
    had = present.placement.draft if present else ""
    try:
        return await this_node.with_draft(card, wanted or had)
    except (UnknownModel, PeerLost) as error:
        if wanted not in {"", had}:
            raise
        log.warning("%s continues without its draft model: %s", card.model_id, error)
        return card
