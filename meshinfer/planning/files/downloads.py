"""What has to be downloaded before a placement can run.

One node downloads the whole model from Hugging Face. The others fetch their layers' files from that node, over the
mesh's links.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Annotated

from meshinfer.base.bounds import between, finite, sized
from meshinfer.base.ids import NodeId
from meshinfer.base.wire_ids import WireNodeId
from meshinfer.planning.costs.measured import UNMEASURED_BANDWIDTH, UNMEASURED_DISK
from meshinfer.planning.files.stored_layers import missing_ranges, stored_for, stored_layers
from meshinfer.planning.model_card import ModelCard
from meshinfer.topology.arithmetic import Arithmetic
from meshinfer.topology.card import HeldModel
from meshinfer.topology.graph import Topology, quantise
from meshinfer.topology.placement import Placement, Seat

if TYPE_CHECKING:
    from meshinfer.planning.plan import Plan


@dataclass(frozen=True, slots=True)
class HubDownload:
    """A download from Hugging Face that is needed because no node has the model."""

    address: Annotated[str, sized(1, 512)]
    """URL of the model's repository on Hugging Face or its mirror."""
    revision: Annotated[str, sized(1, 128)]
    file_bytes: Annotated[int, between(0, 2**53)]
    bytes_per_second: Annotated[float, finite(0)] = 0.0
    """Speed of the last large Hugging Face download on the node that would pull the model. 0 if unmeasured."""
    is_offline: bool = False
    """Whether no node reaches Hugging Face. The size and the model card are then estimates from the catalogue."""


@dataclass(frozen=True, slots=True)
class Fetch:
    """Files that a node has to fetch from another node of the mesh before it can load its layers."""

    node_id: WireNodeId
    file_bytes: Annotated[int, between(0, 2**53)]
    seconds: Annotated[float, finite(0)]


def fetch_rates(topology: Topology, sources: Collection[NodeId]) -> dict[NodeId, float]:
    """Each node's fetch rate in bytes per second, over its fastest link from any of `sources`.

    The rate is capped at the assumed speed of a disk.
    """
    rates = dict.fromkeys(topology.by_id, 0.0)
    for link in topology.links:
        if link.source in sources and link.bandwidth_bytes_per_second:
            rates[link.target] = max(rates[link.target], quantise(link.bandwidth_bytes_per_second))
    return {node_id: min(rate or UNMEASURED_BANDWIDTH, UNMEASURED_DISK) for node_id, rate in rates.items()}


def fetches(
    card: ModelCard, placement: Placement, topology: Topology, puller: NodeId | None = None
) -> tuple[Fetch, ...]:
    """What the nodes of `placement` have to fetch. `puller` is a node that will pull the whole model first."""
    return fetches_in(card, topology, puller)(placement)


def fetches_in(
    card: ModelCard, topology: Topology, puller: NodeId | None = None
) -> Callable[[Placement], tuple[Fetch, ...]]:
    """Return a function that computes the required fetches of any placement in this topology."""
    stored = {node.node_id: stored_layers(node, card) for node in topology.nodes}
    if puller:
        stored[puller] = ((0, card.layer_count),)
    rates = fetch_rates(topology, {node_id for node_id, ranges in stored.items() if ranges})

    def of(placement: Placement) -> tuple[Fetch, ...]:
        needed: dict[NodeId, int] = {}
        for seat in placement.seats:
            here = stored[seat.node_id]
            if seat.ranks > 1:
                here += stored_for(topology.by_id[seat.node_id], card, seat)
            for start, end in missing_ranges(sorted(here), seat.start, seat.end):
                needed[seat.node_id] = needed.get(seat.node_id, 0) + file_bytes(card, start, end, seat)
        return tuple(Fetch(node_id, count, count / rates[node_id]) for node_id, count in needed.items())

    return of


def load_seconds(plan: Plan, topology: Topology) -> float:
    """The time until all seats have fetched their layers from peers and read them. Excludes any internet download."""
    fetching = {each.node_id for each in plan.fetches}
    # Fetch times add up, because the fetches share the sender's link or the Wi-Fi.
    fetch_seconds = sum(each.seconds for each in plan.fetches)
    ends = [fetch_seconds]
    for seat, memory in zip(plan.placement.seats, plan.memory, strict=True):
        node = topology.by_id.get(seat.node_id)
        read_seconds = memory.weight_bytes / ((node.disk_bytes_per_second if node else 0) or UNMEASURED_DISK)
        waits = seat.node_id in fetching and not plan.placement.profile_of(seat).loads_while_fetching
        ends.append(read_seconds + waits * fetch_seconds)
    return max(ends)


def file_bytes(card: ModelCard, start: int, end: int, seat: Seat) -> int:
    """Bytes of model files that `seat` needs for layers `[start, end)`, before any conversion by its engine."""
    whole = card.weight_bytes(start, end, Arithmetic.FLOAT32_OVER_STORED)
    whole += sum(layer.mapped_bytes for layer in card.layers[start:end])
    of_other_ranks = card.row_divided_bytes * (end - start) // card.layer_count * (seat.ranks - 1) // seat.ranks
    has_head = end < card.layer_count or seat.rank == 0
    return whole - of_other_ranks - (0 if has_head else card.head.resident(Arithmetic.FLOAT32_OVER_STORED))


def as_if_everywhere(topology: Topology, card: ModelCard) -> Topology:
    """`topology` as if every node had the files of `card`."""
    held = HeldModel(card.model_id, card.digest, 0)
    return Topology.of((replace(node, models=(*node.models, held)) for node in topology.nodes), topology.links)
