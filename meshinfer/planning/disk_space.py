"""Leaves out nodes whose disks are too full for the files that a plan would have them fetch."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from meshinfer.base.ids import NodeId
from meshinfer.base.units import format_bytes
from meshinfer.planning.downloads import Fetch, fetches
from meshinfer.planning.model_card import ModelCard
from meshinfer.planning.plan import Preview, Refusal
from meshinfer.planning.preview_texts import name, refusal
from meshinfer.topology.graph import Topology
from meshinfer.topology.placement import Placement


def plan_within_disks(
    plan: Callable[[Topology], Preview], topology: Topology, card: ModelCard, stored: Topology
) -> Preview:
    """What `plan` finds without nodes that lack disk space. If it then finds nothing, they stay, and are refused as well.

    Args:
        plan: plans the model on those nodes of a topology that are in its argument.
        topology: the nodes.
        card: the model.
        stored: the same nodes, with the files that they have. In `topology` they may seem to have others.
    """
    preview, left = plan(topology), topology
    refusals: list[Refusal] = []
    while preview.plans and (lacking := _lacking(card, preview.plans[0].placement, stored)):
        refusals += [_refusal(topology, card, fetch) for fetch in lacking.values()]
        left = left.without(lacking)
        without = plan(left)
        if not without.plans:
            break
        preview = without
    return replace(preview, refusals=(*refusals, *preview.refusals)[:64]) if refusals else preview


def _lacking(card: ModelCard, placement: Placement, topology: Topology) -> dict[NodeId, Fetch]:
    """What nodes would have to fetch, if their disk has no space for it."""
    found: dict[NodeId, Fetch] = {}
    for fetch in fetches(card, placement, topology):
        free_bytes = topology.by_id[fetch.node_id].disk_free_bytes
        if free_bytes is not None and free_bytes < fetch.file_bytes:
            found[fetch.node_id] = fetch
    return found


def _refusal(topology: Topology, card: ModelCard, fetch: Fetch) -> Refusal:
    free_bytes = topology.by_id[fetch.node_id].disk_free_bytes or 0
    return refusal(
        "disk",
        f"{name(topology, fetch.node_id)}: its layers of {card.model_id} take {format_bytes(fetch.file_bytes)} on its disk, "
        f"which has {format_bytes(free_bytes)} free.",
        (fetch.node_id,),
    )
