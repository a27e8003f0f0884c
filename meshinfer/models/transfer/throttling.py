"""Decides when transfers of model files are throttled, so that they do not slow down inference."""

from __future__ import annotations

import math
from collections.abc import Iterable

from meshinfer.base.ids import ModelId, NodeId
from meshinfer.topology.card import NodeCard

LINGER_SECONDS = 10.0
"""A node counts as busy for this long after its last session. Its card may be 6 s old, or fall between two requests."""


class RightOfWay:
    """Remembers when nodes last had a session in any of their stages."""

    def __init__(self) -> None:
        self._last_session_at: dict[NodeId, float] = {}

    def note_session(self, node_id: NodeId, now: float) -> None:
        self._last_session_at[node_id] = now

    def is_answering(self, node_id: NodeId, now: float) -> bool:
        return now < self._last_session_at.get(node_id, -math.inf) + LINGER_SECONDS

    def gives_way(self, model_id: ModelId, own_card: NodeCard, senders: Iterable[NodeCard], now: float) -> bool:
        """Whether to throttle a fetch of the model's files, because this node or a sender is serving requests.

        A transfer runs at full speed if a seat here waits for its files, because requests then wait too.
        """
        cards = (own_card, *senders)
        for card in cards:
            if any(seat.sessions for seat in card.seats):
                self.note_session(card.node_id, now)
        placements = {placement.placement_id: placement for placement in own_card.placements}
        loading = (placements.get(seat.placement_id) for seat in own_card.seats if seat.loads)
        if any(placement and model_id in (placement.model_id, placement.draft) for placement in loading):
            return False
        return any(self.is_answering(card.node_id, now) for card in cards)
