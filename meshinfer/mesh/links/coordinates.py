"""This node's network coordinate, computed from round trips to its few neighbours, and published on its card.

The algorithm is Vivaldi (Dabek, Cox, Kaashoek, Morris, "Vivaldi: A Decentralized Network Coordinate System", SIGCOMM
2004). Every measured pair is a spring whose rest length is the round trip. Each measurement moves the node a little
along its spring, and further if the peer's error estimate is low compared with this node's. The refinements are those
of Ledlie, Gardner and Seltzer, "Network Coordinates in the Wild", NSDI 2007, which serf also uses:

- a *median* over the last three round trips to each node: a single late reply would throw the node far off;
- an *adjustment* by the model's mean recent error;
- *gravity*, a weak pull towards the origin: without it all coordinates drift away together;
- a *height* for the delay of the access link, which Euclidean distance cannot express. Between laptops, that delay is mostly
  software delay.

The announced coordinate has hysteresis: it changes only after the node has moved by a fifth of its typical round trip,
or when its error has halved.
"""

from __future__ import annotations

import math
import random
import statistics
from collections import deque
from collections.abc import Iterable
from dataclasses import replace

from meshinfer.base.ids import NodeId
from meshinfer.mesh.own_card import OwnCard
from meshinfer.topology.graph import Topology
from meshinfer.topology.link import DIMENSIONS, Coordinate, core_distance_seconds

MAX_ERROR = 1.5
"""Initial and maximum value of a coordinate's error estimate. It means that the position is unknown."""
ERROR_STEP = 0.25
"""Weight of one measurement in the error estimate. Vivaldi's c_e; 0.25 is the best value in the paper and serf's
default."""
FORCE_STEP = 0.25
"""Fraction of the gap between measured and predicted RTT by which one sample moves the network coordinate.

This is Vivaldi's c_c, with the value of the paper and serf.
"""
MIN_HEIGHT_SECONDS = 10e-6
ADJUSTMENT_WINDOW = 20
FILTER_WINDOW = 3
GRAVITY_SECONDS = 150.0
"""Scale of the pull towards the coordinate origin, which is (distance / this value)² seconds per update.

The pull is negligible at a distance of 100 ms.
"""
MAX_ROUND_TRIP_SECONDS = 10.0
MAX_PLACE_SECONDS = 3600.0
MAX_FILTERED = 256
"""Maximum number of nodes whose recent round trips are kept."""
MOVED_SHARE = 0.2
_EPSILON = 1e-6


def at_origin() -> Coordinate:
    return Coordinate((0.0,) * DIMENSIONS, MIN_HEIGHT_SECONDS, MAX_ERROR)


class Coordinates:
    """Computes this node's Vivaldi network coordinate from the round-trip times to its neighbours."""

    def __init__(self, rng: random.Random) -> None:
        """`rng` draws the direction in which two nodes at the same position move apart."""
        self._rng = rng
        self._own = at_origin()
        self._announced = self._own
        self._recent: dict[NodeId, deque[float]] = {}
        self._recent_errors: deque[float] = deque(maxlen=ADJUSTMENT_WINDOW)
        """Recent prediction errors of the network coordinate: measured minus predicted round-trip time."""
        self._typical_seconds = 0.0
        """Smoothed RTT over all peers. The coordinate is republished after it moves by `MOVED_SHARE` of this time."""

    @property
    def own(self) -> Coordinate:
        return self._own

    def measured(self, peer: NodeId, place: Coordinate, rtt_seconds: float) -> None:
        """Update from a round trip to `peer`, whose coordinate is `place`. Implausible values are ignored."""
        if not 0 < rtt_seconds <= MAX_ROUND_TRIP_SECONDS or not _is_plausible(place):
            return
        rtt = self._filtered(peer, rtt_seconds)
        self._typical_seconds += (rtt - self._typical_seconds) / 8 if self._typical_seconds else rtt
        moved = self._pulled(place, rtt)
        if not _is_plausible(moved):
            moved = at_origin()
            self._recent_errors.clear()
        self._recent_errors.append(rtt - core_distance_seconds(moved, place))
        adjustment = math.fsum(self._recent_errors) / (2 * ADJUSTMENT_WINDOW)
        self._own = _towards_origin(replace(moved, adjustment_seconds=adjustment), self._rng)

    def forget(self, peers: Iterable[NodeId]) -> None:
        """Drop the samples of peers that are gone."""
        for peer in peers:
            self._recent.pop(peer, None)

    def announced(self) -> Coordinate:
        """Return the coordinate to publish. It changes only after a large move, or when the error has halved."""
        moved = math.dist(self._own.position, self._announced.position) + abs(
            self._own.height_seconds - self._announced.height_seconds
        )
        surer = self._own.error < self._announced.error / 2
        if moved > MOVED_SHARE * self._typical_seconds or surer:
            self._announced = Coordinate(
                tuple(round(x, 7) for x in self._own.position),
                round(self._own.height_seconds, 7),
                round(self._own.error, 3),
                round(self._own.adjustment_seconds, 7),
            )
        return self._announced

    # --- internals ------------------------------------------------------------------------------

    def _filtered(self, peer: NodeId, rtt_seconds: float) -> float:
        recent = self._recent.pop(peer, None) or deque(maxlen=FILTER_WINDOW)
        recent.append(rtt_seconds)
        self._recent[peer] = recent
        if len(self._recent) > MAX_FILTERED:
            del self._recent[next(iter(self._recent))]  # evict the least recently measured peer
        return statistics.median(recent)

    def _pulled(self, place: Coordinate, rtt: float) -> Coordinate:
        """Return this node's coordinate after one Vivaldi update with the `rtt` to a peer at `place`."""
        own = self._own
        distance = core_distance_seconds(own, place)
        weight = own.error / max(own.error + place.error, _EPSILON)
        relative_error = abs(distance - rtt) / max(rtt, _EPSILON)
        error = min(MAX_ERROR, ERROR_STEP * weight * relative_error + own.error * (1 - ERROR_STEP * weight))
        return replace(_pushed(own, place, FORCE_STEP * weight * (rtt - distance), self._rng), error=error)


def _pushed(own: Coordinate, other: Coordinate, force: float, rng: random.Random) -> Coordinate:
    """`own` after a push of `force` seconds away from `other`; a negative force pulls towards it."""
    apart = math.dist(own.position, other.position)
    if apart > _EPSILON:
        direction = [(mine - theirs) / apart for mine, theirs in zip(own.position, other.position, strict=True)]
        # Change the height too, by the force scaled by the ratio of both heights to the Euclidean distance.
        height = own.height_seconds + (own.height_seconds + other.height_seconds) * force / apart
    else:
        drawn = [rng.gauss(0, 1) for _ in range(DIMENSIONS)]
        length = math.hypot(*drawn) or 1.0
        direction, height = [x / length for x in drawn], own.height_seconds
    position = tuple(mine + force * component for mine, component in zip(own.position, direction, strict=True))
    return replace(own, position=position, height_seconds=max(height, MIN_HEIGHT_SECONDS))


def _towards_origin(own: Coordinate, rng: random.Random) -> Coordinate:
    origin = replace(at_origin(), height_seconds=0.0)
    distance = math.dist(own.position, origin.position)
    pulled = _pushed(own, origin, -((distance / GRAVITY_SECONDS) ** 2), rng)
    return replace(pulled, height_seconds=own.height_seconds)


def _is_plausible(place: Coordinate) -> bool:
    numbers = (*place.position, place.height_seconds, place.error, place.adjustment_seconds)
    return len(place.position) == DIMENSIONS and all(
        math.isfinite(number) and abs(number) <= MAX_PLACE_SECONDS for number in numbers
    )


FROM_NODES = 12
"""Mesh size from which a node publishes its network coordinate on its card. It is withdrawn below half this size.

Publishing starts a little before coordinates are needed, so that they have converged by then.
"""
PULLS_APART_SECONDS = 1.0
"""Minimum interval between updates of the network coordinate. Each uses one RTT sample per neighbour."""
TOLD_APART_SECONDS = 5.0


class OwnCoordinate:
    """Publishes this node's network coordinate on its card, so that planners can estimate unmeasured links.

    Only large meshes need it. In a small mesh every link is measured, and the coordinate would only enlarge the card.
    `Coordinates` computes the coordinate from round-trip times.
    """

    def __init__(self, own_card: OwnCard, rng: random.Random) -> None:
        """`rng` draws the direction in which two nodes at the same position move apart."""
        self._own_card = own_card
        self._coordinates = Coordinates(rng)
        self._next_update = self._next_publication = float("-inf")

    def update(self, topology: Topology, rtt_seconds: Iterable[tuple[NodeId, float]], now: float) -> None:
        """Update and publish the coordinate, if an update is due.

        `rtt_seconds` holds (neighbour, round-trip time) pairs, with 0 for an unknown time.
        """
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
