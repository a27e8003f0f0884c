"""What the mesh would lose with one of its nodes: the only copy of a model, and instances that would not fit any more."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from functools import reduce

from meshinfer.base.ids import InstanceId, ModelId, NodeId
from meshinfer.base.units import format_bytes
from meshinfer.planning.capacity.fallbacks import with_last_resorts
from meshinfer.planning.capacity.memory import PREFILL_CHUNK_TOKENS
from meshinfer.planning.capacity.pool_sizes import CONTEXT_STEP, fits_in_order
from meshinfer.planning.devices.engines import free_for
from meshinfer.planning.failover.disk_repair import DiskRepair
from meshinfer.planning.files.downloads import as_if_everywhere
from meshinfer.planning.files.stored_layers import has_some, missing_layers, missing_ranges, stores
from meshinfer.planning.model_card import ModelCard
from meshinfer.planning.plan import LostInstance, ModelLayers, NodeLoss
from meshinfer.planning.planner import plan
from meshinfer.planning.reports.preview_texts import for_context
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.topology.card import NodeCard
from meshinfer.topology.graph import Topology
from meshinfer.topology.placement import Placement


@dataclass(frozen=True, slots=True)
class PlacedModel:
    """A model with its placement, either running as an instance or only planned."""

    card: ModelCard
    placement: Placement
    instance_id: InstanceId | None = None
    """The instance's id, or None for a plan, which takes no memory yet."""
    evictable: tuple[tuple[InstanceId, ModelId], ...] = ()
    """Instances of other models that may be evicted to free memory for this model."""

    @property
    def last_resort(self) -> tuple[Workload, Constraints]:
        """The least demanding way to place the model: one short session, with every permitted way to save memory."""
        old = self.placement
        context_tokens = old.context_tokens if old.embedder else min(old.context_tokens, CONTEXT_STEP)
        disk_experts = "last" if old.allows_disk_experts else ""
        constraints = Constraints(kv_cache=old.kv_cache, engine=old.forced_engine, disk_experts=disk_experts)
        return Workload(context_tokens, 1, objective="fit"), with_last_resorts(constraints)

    def remaining(self, topology: Topology, lost: Collection[NodeId]) -> Topology:
        """The topology without the `lost` nodes, with the memory of this instance and of `evictable` freed.

        Nodes that represent a machine's additional GPUs are lost together with its main node.
        """
        freed = [self.instance_id or "", *(other for other, _ in self.evictable)]
        cards = (
            reduce(NodeCard.with_freed, freed, card)
            for card in topology.nodes
            if {card.node_id, card.main_node_id}.isdisjoint(lost) and not card.takes_nothing
        )
        return Topology.of(cards, topology.links)

    def disk_repair(self, topology: Topology, lost: Collection[NodeId], chunk_tokens: int) -> DiskRepair:
        """Set up the search for a failover in which a remaining node reads the `lost` nodes' experts from disk."""
        return DiskRepair(self.placement, replace(self.card, draft=None), self.remaining(topology, lost), chunk_tokens)


def losses(
    topology: Topology,
    placed: tuple[PlacedModel, ...],
    cards: tuple[ModelCard, ...] = (),
    prefill_chunk_tokens: int = PREFILL_CHUNK_TOKENS,
) -> tuple[NodeLoss, ...]:
    """List the nodes whose failure would lose model files or an instance, in the order of `topology`.

    Args:
        topology: all live nodes.
        placed: instances and plans that should survive.
        cards: further models that should survive.
        prefill_chunk_tokens: as in the nodes' settings.
    """
    copies = only_copies(topology, {card.model_id: card for card in (*cards, *(each.card for each in placed))})
    # An embedding model with several instances survives the loss of any one of them.
    counts = Counter(each.card.model_id for each in placed)
    placed = tuple(each for each in placed if not each.card.embedder or counts[each.card.model_id] == 1)
    found: list[NodeLoss] = []
    for node in topology.nodes:
        layers = copies.get(node.node_id, ())
        models = tuple(each.model_id for each in layers)
        instances = tuple(
            lost
            for each in placed
            if node.node_id in each.placement.node_ids
            and (lost := _lost(each, node.node_id, topology, models, prefill_chunk_tokens))
        )
        if models or instances:
            found.append(NodeLoss(node.node_id, layers, instances))
    return tuple(found)


def only_copies(topology: Topology, cards: Mapping[ModelId, ModelCard]) -> Mapping[NodeId, tuple[ModelLayers, ...]]:
    """Map each node to the layers whose files no other machine has. One node represents each machine."""
    found: dict[NodeId, tuple[ModelLayers, ...]] = {}
    for model_id, card in sorted(cards.items()):
        holders = [node for node in topology.nodes if has_some(node, card)]
        if len({node.machine_id for node in holders if stores(node, card, 0, card.layer_count)}) > 1:
            continue
        missing = missing_layers(holders, card)
        main_last = sorted(holders, key=lambda node: not node.main_node_id)
        for node in {node.machine_id: node for node in main_last}.values():
            without_it = missing_layers([other for other in holders if other.machine_id != node.machine_id], card)
            if lost := tuple(span for start, end in without_it for span in missing_ranges(missing, start, end)):
                found[node.node_id] = (*found.get(node.node_id, ()), ModelLayers(model_id, lost))
    return found


def lost_layers(topology: Topology, cards: Mapping[ModelId, ModelCard]) -> tuple[ModelLayers, ...]:
    """The layers of these models whose files no node has. Models that are being fetched are left out."""
    arriving = {transfer.model_id for node in topology.nodes for transfer in node.transfers}
    missing = ((model_id, missing_layers(topology.nodes, card)) for model_id, card in sorted(cards.items()))
    return tuple(ModelLayers(model_id, ranges) for model_id, ranges in missing if ranges and model_id not in arriving)


def _lost(
    placed: PlacedModel, without: NodeId, topology: Topology, only_there: tuple[ModelId, ...], chunk: int
) -> LostInstance | None:
    """Why an instance could not be placed again without a node; None if it could."""
    card, placement = placed.card, placed.placement
    instance_id = placed.instance_id or ""
    left = placed.remaining(topology, [without])
    free = sum(free_for(node, card, placement.forced_engine) for node in left.nodes)
    if card.model_id in only_there:
        return LostInstance(instance_id, card.model_id, 0, free, "no other node has all its files")
    nodes = sorted(left.nodes, key=lambda node: (-node.memory_free_bytes, node.node_id))
    workload, constraints = placed.last_resort
    if not card.embedder and fits_in_order(
        card, workload.context_tokens, 1, nodes, chunk, placement.kv_format, constraints
    ):
        return None
    preview = plan(
        as_if_everywhere(left, card), card, workload, constraints, may_fetch=True, prefill_chunk_tokens=chunk
    )
    if preview.plans:
        return None
    refusal = preview.refusals[0]
    if not left.nodes or (refusal.constraint == "nodes" and not free):
        return LostInstance(instance_id, card.model_id, 0, free, "no other node takes layers")
    if refusal.constraint == "engine":
        return LostInstance(instance_id, card.model_id, 0, free, "no other node has an engine for it")
    if refusal.constraint == "gpu":
        return LostInstance(instance_id, card.model_id, 0, free, "it would need a GPU that computes it wrongly")
    why = "" if card.embedder else placed.disk_repair(topology, [without], chunk).why_not(workload.context_tokens)
    if not (why or card.embedder):
        return None
    # The model cannot be split, so compare with one node's memory.
    if refusal.constraint == "cut" or (card.embedder and refusal.memory):
        need, free = refusal.memory[0].need_bytes, refusal.memory[0].free_bytes
    else:
        need = sum(seat.need_bytes for seat in refusal.memory)
    context = "" if card.embedder else f" even {for_context(workload)}"
    text = f"it needs {format_bytes(need)}{context}, and {format_bytes(free)} would be free"
    if need <= free:
        text += ", but on no node or split of its layers that fits"
    return LostInstance(instance_id, card.model_id, need, free, text, why[:512])
