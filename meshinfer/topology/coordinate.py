"""Network coordinates (Vivaldi), which estimate the round trip between nodes that have not measured each other.

    round trip(a, b) = ‖position a − position b‖ + height a + height b + adjustment a + adjustment b    in seconds

The position, in a Euclidean space, models the core of the network. The height is the access link between node and core,
which every path includes. `mesh.links.coordinates` computes the coordinates.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Annotated

from meshinfer.base.bounds import between, sized

DIMENSIONS = 8
"""As in serf, which found 8 best by experiment. Each dimension takes 9 bytes of a card."""

Offset = Annotated[float, between(-3600, 3600)]


@dataclass(frozen=True, slots=True)
class Coordinate:
    """Network coordinate of one node."""

    position: Annotated[tuple[Offset, ...], sized(DIMENSIONS, DIMENSIONS)]
    """Seconds."""
    height_seconds: Annotated[float, between(0, 3600)]
    error: Annotated[float, between(0, 10)]
    """Relative error of its estimates: 0.1 is good, above 1 they are worthless."""
    adjustment_seconds: Offset = 0.0
    """Mean difference between its measured round trips and the model, which a Euclidean space cannot represent."""


def core_distance_seconds(one: Coordinate, other: Coordinate) -> float:
    """The estimated round trip without adjustments."""
    return math.dist(one.position, other.position) + one.height_seconds + other.height_seconds


def distance_seconds(one: Coordinate, other: Coordinate) -> float:
    """The estimated round trip. Symmetric, and positive unless the distance without adjustments is 0."""
    distance = core_distance_seconds(one, other)
    adjusted = distance + one.adjustment_seconds + other.adjustment_seconds
    return adjusted if adjusted > 0 else distance
