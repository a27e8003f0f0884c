"""Single points of failure in this node's view of the mesh. Computed in a thread: a large mesh takes seconds."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import replace

import trio

from meshinfer.base.errors import MeshinferError
from meshinfer.base.ids import InstanceId, ModelId
from meshinfer.failover.absences import Absences
from meshinfer.failover.next_placements import with_memory_of
from meshinfer.node.this_node import ThisNode
from meshinfer.planning.changes import Change, with_changes
from meshinfer.planning.failover.failovers import failovers
from meshinfer.planning.failover.losses import PlacedModel, losses, lost_layers
from meshinfer.planning.model_card import ModelCard
from meshinfer.planning.plan import Failover, MeshLosses, Preview
from meshinfer.topology.graph import Topology
from meshinfer.topology.placement import Placement


def placed_model(
    this_node: ThisNode, card: ModelCard, placement: Placement, instance_id: InstanceId | None = None
) -> PlacedModel:
    """Describe a placed model for failover analysis, including the other instances that could be evicted for it."""
    kept = this_node.pinned() | {placement.model_id}
    others = (each for each in this_node.instances() if each.placement.model_id not in kept)
    return PlacedModel(
        card, placement, instance_id, tuple((each.instance_id, each.placement.model_id) for each in others)
    )


async def losses_now(this_node: ThisNode, absences: Absences | None = None) -> MeshLosses:
    """The single points of failure, the layers that are lost already, and the expected pauses of failovers."""
    topology, instances = this_node.mesh.topology(), this_node.instances()
    cards: dict[ModelId, ModelCard] = {}
    stored = (held for node in topology.nodes for held in (*node.models, *node.parts, *node.rank_parts))
    for model_id in sorted({held.model_id for held in stored}):
        with suppress(MeshinferError):  # skip a model if no node that stores it replies
            cards[model_id] = (await this_node.model_cards.get(model_id)).card
    placed = tuple(
        placed_model(this_node, cards[instance.placement.model_id], instance.placement, instance.instance_id)
        for instance in instances
        if instance.placement.model_id in cards
    )
    chunk = this_node.settings.prefill_chunk_tokens
    ready = {instance.instance_id for instance in instances if instance.state == "ready"}

    def compute() -> MeshLosses:
        of_nodes = losses(topology, placed, tuple(cards.values()), chunk)
        serving = (each for each in placed if each.instance_id in ready)
        pauses = tuple(failover for each in serving for failover in failovers(each, topology, of_nodes, chunk))
        return MeshLosses(of_nodes, lost_layers(topology, cards), pauses)

    found: MeshLosses = await this_node.in_thread(compute)
    return replace(found, failovers=_with_waits(found.failovers, this_node, topology, absences))


async def with_losses(this_node: ThisNode, preview: Preview, absences: Absences, assumed: Sequence[Change]) -> Preview:
    """Add a failover analysis of the best plan to `preview`.

    The analysis lists the nodes whose loss would make the model wait or fail over to disk.
    """
    if not preview.plans:
        return preview
    placement = preview.plans[0].placement
    card, _ = await this_node.card_for_plan(placement.model_id)
    topology = with_changes(this_node.mesh.topology(), assumed)
    for instance in this_node.instances_of(placement.model_id):
        topology = with_memory_of(topology, instance.instance_id)
    placed, chunk = placed_model(this_node, card, placement), this_node.settings.prefill_chunk_tokens

    def compute() -> Preview:
        found = tuple(loss for loss in losses(topology, (placed,), prefill_chunk_tokens=chunk) if loss.instances)
        has_experts = any(layer.experts for layer in card.layers)
        pauses = failovers(placed, topology, found, chunk) if has_experts else ()
        return replace(preview, losses=found, disk_failovers=tuple(each for each in pauses if each.from_disk))

    found: Preview = await this_node.in_thread(compute)
    return replace(found, disk_failovers=_with_waits(found.disk_failovers, this_node, topology, absences))


def _with_waits(
    predicted: Iterable[Failover], this_node: ThisNode, topology: Topology, absences: Absences | None
) -> tuple[Failover, ...]:
    """Add to each failover how long responses would wait if its node fell silent now.

    The wait depends on the node's earlier outages in `absences`. If that is None, no earlier outages are assumed.
    """
    absences, found = absences or Absences(this_node.settings.node_wait_seconds), list[Failover]()
    for each in predicted:
        seconds = absences.delay(each, [absences.if_lost(topology.by_id[each.node_id], trio.current_time())])
        from_disk = each.from_disk and replace(each.from_disk, wait_seconds=seconds)
        found.append(replace(each, wait_seconds=seconds, from_disk=from_disk))
    return tuple(found)
