"""Which channels the seats of a placement open to each other.

    stage 0: one node              stage 1: a tensor group
                      ┌─activations─▶ seat 1, rank 0 ─┐
        seat 0 ───────┤                      │ sums   │
           ▲          └─activations─▶ seat 2, rank 1  │
           └───────────────────samples────────────────┘      (the arrow points to the seat that is dialled)

The first rank of a stage sends its activations to every rank of the next stage. The last stage's first rank returns the
sampled tokens. Within a group, every two ranks exchange their partial results for the all-reduce. If the first stage is
a group, its first rank announces each step to the others. The stages of a pipeline over MLX's ring are a group, too:
they exchange their addresses, and agree on using the ring.
"""

from __future__ import annotations

from dataclasses import dataclass
from itertools import combinations, pairwise
from typing import Literal

from meshinfer.base.ids import NodeId
from meshinfer.topology.placement import RING, Placement

ChannelRole = Literal["activations", "samples", "origin", "sums"]
"""Purpose of a channel.

activations: stage → next stage. samples: last stage → first stage. sums: all-reduce between the members of a group,
both ways.
origin: an origin's agent → first or last stage.
"""


@dataclass(frozen=True, slots=True)
class SeatChannel:
    """A connection between two seats, which are given by their indexes in the placement."""

    role: ChannelRole
    source: int
    """The index of the seat that opens the connection."""
    target: int


def seat_channels(placement: Placement) -> tuple[SeatChannel, ...]:
    """All connections that the seats of a placement need to each other."""
    stages = placement.stages
    found = [SeatChannel("activations", before[0], rank) for before, after in pairwise(stages) for rank in after]
    if len(stages) > 1:
        found.append(SeatChannel("samples", stages[-1][0], 0))
    found += [SeatChannel("activations", 0, rank) for stage in stages[:1] for rank in stage if rank]
    groups = [range(len(placement.seats))] if is_ring_pipeline(placement) else stages
    return (*found, *(SeatChannel("sums", *pair) for group in groups for pair in combinations(group, 2)))


def is_ring_pipeline(placement: Placement) -> bool:
    """Whether the activations pass from stage to stage over MLX's ring."""
    return placement.channel == RING and placement.strategy == "pipeline"


def dialled_by(placement: Placement, seat_index: int) -> tuple[SeatChannel, ...]:
    """The channels that this seat dials."""
    return tuple(channel for channel in seat_channels(placement) if channel.source == seat_index)


def node_hops(placement: Placement) -> tuple[tuple[NodeId, NodeId], ...]:
    """The distinct (dialling node, dialled node) pairs of all the placement's channels between different nodes."""
    seats = placement.seats
    hops = ((seats[each.source].node_id, seats[each.target].node_id) for each in seat_channels(placement))
    return tuple(dict.fromkeys(hop for hop in hops if hop[0] != hop[1]))
