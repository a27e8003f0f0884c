"""Publishes this node's network coordinate on its card, for planners that use links which no node measures.

In a mesh where every pair is measured it would only make cards longer, so it is published only in a larger one.
`coordinates` computes it from round trips.
"""

from __future__ import annotations

import random
from collections.abc import Iterable

from meshinfer.base.ids import NodeId
from meshinfer.mesh.links.coordinates import Coordinates
from meshinfer.mesh.own_card import OwnCard
from meshinfer.topology.graph import Topology

FROM_NODES = 12
"""Published a little before it is needed, so that it has converged by then; removed below half of this."""
PULLS_APART_SECONDS = 1.0
"""Minimum interval between updates, however often a probe ends. Each neighbour contributes one sample to an update."""
TOLD_APART_SECONDS = 5.0


class OwnCoordinate:
    """The only writer of the card's `coordinate`."""

    def __init__(self, own_card: OwnCard, rng: random.Random) -> None:
        """`rng` draws the direction in which two nodes at the same position move apart."""
        self._own_card = own_card
        self._coordinates = Coordinates(rng)
        self._next_update = self._next_publication = float("-inf")

    def update(self, topology: Topology, rtt_seconds: Iterable[tuple[NodeId, float]], now: float) -> None:
        """Update and publish the coordinate if that is due. `rtt_seconds`: by neighbour, 0 if unknown."""
        if len(topology.nodes) < FROM_NODES:
            if self._own_card.card.coordinate is not None and len(topology.nodes) < FROM_NODES // 2:
                self._own_card.update(coordinate=None)
            return
        if now < self._next_update:
            return
        self._next_update = now + PULLS_APART_SECONDS
        for peer, seconds in rtt_seconds:
            card = topology.by_id.get(peer)
            if card is not None and card.coordinate is not None and seconds > 0:
                self._coordinates.measured(peer, card.coordinate, seconds)
        if now >= self._next_publication:
            self._next_publication = now + TOLD_APART_SECONDS
            self._own_card.update(coordinate=self._coordinates.announced())

    def forget(self, peers: Iterable[NodeId]) -> None:
        """Drop the samples of peers that are gone."""
        self._coordinates.forget(peers)
