"""A directed link: latency, bandwidth and loss from one node to another. Only the source measures and writes it.

Links that no node measures are estimated from network coordinates.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Annotated

from meshinfer.base.bounds import between, finite, sized
from meshinfer.base.wire_ids import WireNodeId
from meshinfer.topology.speed import LinkSpeed

CHANNEL_PROBE_BYTES = 4096
"""Size of the frame whose round trip is measured on a channel: a decode step with 2048 elements of 16 bits."""
LEAST_CHANNEL_RTT_SECONDS = 1e-6
"""Lower bound for a measured round trip, because 0 means "not measured". Clocks resolve no less than this."""


def off_the_wire(rtt_seconds: float, bandwidth_bytes_per_second: float) -> float:
    """Subtract a probe frame's transmission time from its measured round trip, if the bandwidth is known.

    The measuring node does this with its current bandwidth estimate, so that latency and bandwidth stay independent.
    """
    if rtt_seconds <= 0 or bandwidth_bytes_per_second <= 0:
        return rtt_seconds
    return max(LEAST_CHANNEL_RTT_SECONDS, rtt_seconds - CHANNEL_PROBE_BYTES / bandwidth_bytes_per_second)


@dataclass(frozen=True, slots=True)
class Link:
    """Measurements of the link from `source` to `target`."""

    source: WireNodeId
    target: WireNodeId
    rtt_seconds: Annotated[float, between(0, 3600)]
    """Smoothed round trip of a small message on an open stream."""
    jitter_seconds: Annotated[float, between(0, 3600)] = 0.0
    """Smoothed absolute deviation of the round trip."""
    bandwidth_bytes_per_second: Annotated[float, finite(0)] = 0.0
    """Measured bandwidth from `source` to `target`, or 0 if not measured."""
    loss: Annotated[float, between(0, 1)] = 0.0
    """Share of the last probes that had no reply within their deadline."""
    age_seconds: Annotated[float, finite(0)] = 0.0
    """Time since the last measurement, on the source's own clock, at the moment when the link was sent."""
    channel_rtt_seconds: Annotated[float, between(0, 3600)] = 0.0
    """The median round trip of a probe frame on an activation channel; 0 if not measured.

    It excludes the frame's transmission time (see `off_the_wire`).
    """
    message_seconds: Annotated[float, between(0, 3600)] = 0.0
    """Software overhead of one message on an activation channel, at both ends together. 0 if not measured."""
    estimated: bool = False
    """Whether this link was not measured, but estimated from the nodes' network coordinates and their other links."""
    degraded: bool = False
    """The link has been at less than half of its best quality for a minute or more."""
    relay: WireNodeId | None = None
    """The node that relays this link's traffic, or None if it is direct. The measurements cover the whole path."""
    interface: Annotated[str, sized(0, 64)] = ""
    """The source's network interface for this link, such as `eth0`. Empty if unknown, relayed or within a machine."""

    @property
    def latency_seconds(self) -> float:
        """The one-way latency, without the software overhead at both ends, which the planner adds separately.

        It is half the channel's round trip minus that overhead. If no channel was measured, it is half of
        `rtt_seconds`, which comes from a slower stream and is 1 to 2 ms too high. Transmission time is excluded, so at
        equal latency, more bandwidth is never worse for any message size.
        """
        if not self.channel_rtt_seconds:
            return self.rtt_seconds / 2
        return max(0.0, self.channel_rtt_seconds / 2 - self.message_seconds)

    @property
    def speed(self) -> LinkSpeed | None:
        """The link's latency, bandwidth and overhead for the planner's cost model. None until bandwidth is measured."""
        if self.bandwidth_bytes_per_second <= 0:
            return None
        return LinkSpeed(self.latency_seconds, self.bandwidth_bytes_per_second, self.message_seconds)


DIMENSIONS = 8
"""Dimensions of a network coordinate. Serf found 8 best by experiment. Each takes 9 bytes of a card."""

Offset = Annotated[float, between(-3600, 3600)]


@dataclass(frozen=True, slots=True)
class Coordinate:
    """Network coordinate (Vivaldi) of one node, which estimates round trips between nodes that have not measured each other.

        round trip(a, b) = ‖position a − position b‖ + height a + height b + adjustment a + adjustment b    in seconds

    The position, in a Euclidean space, models the core of the network. The height is the access link between node and core,
    which every path includes. `mesh.links.coordinates` computes the coordinates.
    """

    position: Annotated[tuple[Offset, ...], sized(DIMENSIONS, DIMENSIONS)]
    """The node's point in the Euclidean space, in which distances are seconds."""
    height_seconds: Annotated[float, between(0, 3600)]
    error: Annotated[float, between(0, 10)]
    """Relative error of this coordinate's estimates: 0.1 is good, above 1 they are worthless."""
    adjustment_seconds: Offset = 0.0
    """A correction for non-Euclidean effects: the mean of the node's measured minus estimated round trips."""


def core_distance_seconds(one: Coordinate, other: Coordinate) -> float:
    """The round trip estimated from two network coordinates, without their `adjustment_seconds`."""
    return math.dist(one.position, other.position) + one.height_seconds + other.height_seconds


def distance_seconds(one: Coordinate, other: Coordinate) -> float:
    """The round trip estimated from two network coordinates. Adjustments that would make it ≤ 0 are ignored."""
    distance = core_distance_seconds(one, other)
    adjusted = distance + one.adjustment_seconds + other.adjustment_seconds
    return adjusted if adjusted > 0 else distance
