"""Decides how transfers are throttled, so that they do not slow down inference.

A model's background streams (spare copies of weights, and KV cache replicas) share one network budget, because Wi-Fi is
a shared medium. Each stream divides the budget by the number of streams on the nodes' cards.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence

from meshinfer.base.ids import ModelId, NodeId
from meshinfer.models.transfer.exchange import SMALL_NETWORK_SHARE
from meshinfer.topology.card import NodeCard

LINGER_SECONDS = 10.0
"""A node is considered busy for this long after its last session.

The margin is needed because its card may be 6 s old, or may have been published between two requests.
"""
TRICKLE_SHARE = 0.03
"""Share of network time for background copies under full load. It is above 0 so that they finish in a busy mesh."""


def background_share(model_id: ModelId, cards: Sequence[NodeCard], *, gives_way: bool) -> float:
    """The share of network time that each of a model's background transfers may use."""
    budget = TRICKLE_SHARE if gives_way else SMALL_NETWORK_SHARE
    placed = {each.placement_id for card in cards for each in card.placements if each.model_id == model_id}
    replicas = (each for card in cards for each in card.replicas if each.placement_id in placed)
    # Under load, count every KV replica as an active stream, because each request makes all replicas fall behind.
    streams = sum(gives_way or each.behind_tokens > 0 for each in replicas)
    streams += sum(each.model_id == model_id for card in cards for each in card.transfers)
    return budget / max(1, streams)


class RightOfWay:
    """Tracks when each node last served a session, to decide whether transfers must yield to inference."""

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
        is_busy = self._is_any_answering(cards, now)
        placements = {placement.placement_id: placement for placement in own_card.placements}
        loading = (placements.get(seat.placement_id) for seat in own_card.seats if seat.loads)
        if any(placement and model_id in (placement.model_id, placement.as_run.draft) for placement in loading):
            return False
        return is_busy

    def spare_share(self, model_id: ModelId, cards: Sequence[NodeCard], now: float) -> float:
        """The share of network time for a background copy of weights.

        It drops to the minimum while any node serves requests, because unlike a KV replica this copy need not keep up
        with them.
        """
        return background_share(model_id, cards, gives_way=self._is_any_answering(cards, now))

    def _is_any_answering(self, cards: Sequence[NodeCard], now: float) -> bool:
        for card in cards:
            if any(seat.sessions for seat in card.seats):
                self.note_session(card.node_id, now)
        return any(self.is_answering(card.node_id, now) for card in cards)
