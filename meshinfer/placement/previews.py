"""Plans a model without placing it, for `meshinfer plan`, eviction and the choice of a KV pool size."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from meshinfer.base.errors import NoRoom
from meshinfer.base.ids import ModelId
from meshinfer.failover.next_placements import (
    NextPlacements,
    with_memory_of,
)
from meshinfer.node.dormancy import wake_mesh
from meshinfer.node.instances import Instance
from meshinfer.node.this_node import ThisNode
from meshinfer.placement.auto_drafts import AutoDrafts
from meshinfer.placement.known_instances import KnownInstances
from meshinfer.placement.request_cards import card_for, with_wanted_draft
from meshinfer.planning.changes import Change, with_changes
from meshinfer.planning.files.downloads import as_if_everywhere, fetches_in
from meshinfer.planning.files.stored_layers import missing_layers
from meshinfer.planning.model_card import ModelCard, with_draft
from meshinfer.planning.plan import Plan, Preview
from meshinfer.planning.search.settling import Settling
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.wire.messages import (
    Place,
)


class Previews:
    """Shows where a model would be placed. Any node can do so, and nothing is leased."""

    def __init__(
        self, this_node: ThisNode, known: KnownInstances, candidates: NextPlacements, drafts: AutoDrafts
    ) -> None:
        self._this_node, self._known, self._candidates, self._drafts = this_node, known, candidates, drafts

    async def preview(
        self,
        model_id: ModelId,
        workload: Workload,
        constraints: Constraints,
        *,
        replaces: bool = False,
        pulls: bool = False,
        evicted: Sequence[Instance] = (),
        assumed: Sequence[Change] = (),
    ) -> Preview:
        """All plans and refusals for a model now, or after the `assumed` changes.

        The memory of a matching instance counts as free. So does that of the `evicted` instances and, with `replaces`,
        of all instances that `Place.replaces` would replace.

        If no node has the model, the plans are those that will be possible when it has been pulled from the hub. With
        `pulls`, such a download is also assumed if the mesh lacks only some layers.
        """
        await wake_mesh(self._this_node)
        card, on_hub = await self._this_node.card_for_plan(model_id, estimates=not pulls)
        request = Place(model_id, workload, constraints, replaces=replaces)
        running = self._known.usable_for(request)
        topology = with_changes(self._this_node.mesh.topology(), assumed)
        draft = ModelId(workload.draft)
        if draft and not self._this_node.model_cards.holders(draft) and (found := await self._found_card(draft)):
            card, topology = with_draft(card, found), as_if_everywhere(topology, found)
        else:
            card = await with_wanted_draft(self._this_node, card, draft, running)
        own = (running,) if running else self._known.replaceable(model_id) if replaces else ()
        for instance in (*own, *evicted):
            topology = with_memory_of(topology, instance.instance_id)
        is_in_other_store = not on_hub and not self._this_node.model_cards.holders(model_id)
        comes_from_hub = on_hub or (pulls and missing_layers(topology.nodes, card))
        held = as_if_everywhere(topology, card) if comes_from_hub or is_in_other_store else topology
        settling = Settling(self._known.previous_placement(request, own[0] if own else None), leaves_room=True)
        preview = await self._candidates.preview(held, card, workload, constraints, running, topology, settling)
        drafting = await self._drafts.added_to(
            preview.plans, card, held, request, has_cut=settling.previous is not None
        )
        puller = on_hub.node_id if on_hub else self._this_node.node_id if is_in_other_store else None

        def with_fetches() -> tuple[Plan, ...]:
            of = fetches_in(card, topology, puller)
            return tuple(replace(each, fetches=of(each.placement)) for each in drafting)

        plans: tuple[Plan, ...] = await self._this_node.in_thread(with_fetches)
        return replace(preview, plans=plans, download=on_hub.model.download if on_hub else None)

    async def _found_card(self, model_id: ModelId) -> ModelCard | None:
        """The model card of a model that another program, such as Ollama, stores on this machine."""
        describe = self._this_node.describe_found
        return found.card if describe and (found := await describe(model_id)) else None

    async def fits(
        self,
        request: Place,
        evicted: Sequence[Instance],
        undrafted: Sequence[Instance] = (),
        assumed: Sequence[Change] = (),
    ) -> bool:
        """Whether `request` fits without the `evicted` instances, and `undrafted`'s draft models and added slots."""
        card = await card_for(self._this_node, request)
        replaced = self._known.replaceable(request.model_id) if request.replaces else []
        instance_id = replaced[0].instance_id if replaced else self._known.unused_instance_id(request)[0]
        freed = [each.instance_id for each in (*replaced, *evicted)]
        silent = self._this_node.mesh.doubtful()
        previous = replaced[0].placement if replaced and request.keeps_order else None
        try:
            plans, _ = await self._candidates.best_first(
                request,
                card,
                instance_id,
                old=None,
                silent=silent,
                freed=freed,
                previous=previous,
                undrafted=undrafted,
                assumed=assumed,
            )
        except NoRoom:  # the model fits only with nodes that are in back-off after runner failures
            return False
        return bool(plans)
