"""Adds an automatic draft model to a plan (`planning.companions.auto_draft`), just before it is leased or shown.

    the seat that would run the draft  draft model
    ─────────────────────────────────  ─────────────────────────────────────────────────────
    is loaded, or has a standby        only the one that its runner has already loaded
    loads for a repair or as a copy    none, until `restorations` adds it
    loads otherwise                    the best one that fits, if its files arrive in time

If the draft's files would arrive too late, they are copied in the background for the target model's next load. After
`speculative_decoding` was switched on, a model's next placement may add a draft model, even if a runner has to reload.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial

import msgspec
import trio

from meshinfer.base.errors import MeshinferError
from meshinfer.base.ids import InstanceId, ModelId, NodeId
from meshinfer.base.ticks import sleep_to_tick
from meshinfer.failover.next_placements import with_memory_of
from meshinfer.node.instances import Instance
from meshinfer.node.model_files.stored_drafts import CARDS_SECONDS, StoredDrafts
from meshinfer.node.this_node import ThisNode
from meshinfer.planning.capacity.pool_sizes import HEADROOM_TOKENS
from meshinfer.planning.capacity.room import checked
from meshinfer.planning.companions.auto_draft import (
    arrives_in_time,
    copy_seconds,
    priced,
    takes_auto_draft,
    with_auto_draft,
)
from meshinfer.planning.companions.mtp import can_run_head
from meshinfer.planning.files.downloads import as_if_everywhere
from meshinfer.planning.model_card import ModelCard, with_draft
from meshinfer.planning.plan import Plan
from meshinfer.planning.problem import memory_in_turn
from meshinfer.planning.query import PlanQuery
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.system.files import read_state, write_atomically
from meshinfer.topology.graph import Topology
from meshinfer.topology.placement import AutoDraft, Placement, Seat
from meshinfer.wire.messages import Place

log = logging.getLogger(__name__)

LOOK_SECONDS = 5.0
FILE_NAME = "models-without-drafts.json"
"""The file that lists the models that last ran with `speculative_decoding` off.

The list must be saved on disk, because changing that setting requires a restart.
"""


class AutoDrafts:
    """Chooses draft models for plans automatically. `run` prepares the candidates in the background."""

    def __init__(self, this_node: ThisNode) -> None:
        self._node = this_node
        self._stored: StoredDrafts | None = None
        self._path = this_node.settings.home / FILE_NAME
        self._were_off: dict[ModelId, set[NodeId]] = read_state(self._path, dict[ModelId, set[NodeId]]) or {}
        """Maps each model to the nodes that had `speculative_decoding` off when the model last ran."""

    async def to_lease(
        self, instance_id: InstanceId, plans: Sequence[Plan], request: Place | None, *, has_cut: bool
    ) -> list[Plan]:
        """Return the plans to lease, in order: the best plan with a draft model if possible, then all without one.

        If a node refuses the additional memory, the model thus still loads without the draft model. Without a
        `request`, no runner loads a new draft model, unless `speculative_decoding` was just switched on.
        """
        plain, topology = list(map(_plain, plans)), with_memory_of(self._node.mesh.topology(), instance_id)
        card: ModelCard | None = None
        if takes_auto_draft(plain[0].placement, topology):
            with suppress(MeshinferError), trio.move_on_after(CARDS_SECONDS):
                card = (await self._node.model_cards.get(plain[0].placement.model_id)).card
        first = await self.added_to(plain[:1], card, topology, request, has_cut=has_cut) if card else []
        best, nodes = (first or plain)[0].placement, [topology.by_id.get(it) for it in plain[0].placement.node_ids]
        lacks_head = card is not None and not best.is_fixed and can_run_head(card, best, [*filter(None, nodes)])
        has_drafts = (best.has_drafts or best.asked.has_drafts or lacks_head) and all(
            node and node.speculates for node in nodes
        )
        return [_wanting(each, has_drafts) for each in (*(it for it in first if it.placement.auto_draft), *plain)]

    async def added_to(
        self,
        plans: Sequence[Plan],
        card: ModelCard,
        topology: Topology,
        request: Place | None,
        *,
        has_cut: bool,
        may_reload: bool = False,
    ) -> list[Plan]:
        """Add a draft model to each plan where possible. With `has_cut`, an earlier layer split must be kept.

        With `may_reload`, a runner that is already loaded may get a draft model too, although it must then reload.
        """
        if not any(takes_auto_draft(each.placement, topology) for each in plans):
            return list(map(_plain, plans))
        first = plans[0].placement
        # Count `speculative_decoding` as newly switched on only if a node that had it off is still in the plan. If that
        # node was lost, the plan is a failover, which must not reload the surviving runners to add a draft model.
        if is_switched_on := any(node in first.node_ids for node in self._were_off.get(card.model_id, ())):
            request = request or Place(
                card.model_id, Workload(first.context_tokens, first.concurrency), Constraints.like(first)
            )
            # Assume that all nodes have the files: a node may fetch layers if a stage boundary moves.
            topology, has_cut = as_if_everywhere(topology, card), first.is_fixed
        drafts = await self._stored.of(card) if request and self._stored else []
        query = self._query(topology, card, request)
        may_shift = request is not None and not (has_cut or request.placement or request.constraints.layers)
        with_best = partial(_with_best, may_shift=may_shift, may_reload=may_reload or is_switched_on)
        return await self._node.in_thread(
            lambda: [
                with_best(query, _plain(each), drafts, self._least_pool(each.placement, request)) for each in plans
            ]
        )

    def _query(self, topology: Topology, card: ModelCard, request: Place | None) -> PlanQuery:
        options = (request.workload, request.constraints) if request else (Workload(), Constraints())
        return PlanQuery(
            topology, card, *options, True, self._node.settings.prefill_chunk_tokens
        ).within_memory_limits()

    def _least_pool(self, placement: Placement, request: Place | None) -> int:
        """Return the minimum KV pool size, in tokens, that must remain after a draft model is added.

        The minimum covers what conversations need, and any size that the user chose.
        """
        if request is None or not request.least_pool_tokens or (request.placement and not request.replaces):
            return placement.pool_tokens
        usual = self._node.settings.context_tokens
        chosen = request.workload.pool_tokens if request.workload.context_tokens > usual else usual
        return max(request.least_pool_tokens if request.replaces else chosen, placement.needed_tokens + HEADROOM_TOKENS)

    async def run(self) -> None:
        """Find stored draft models with a matching vocabulary, and copy them before the next load, until cancelled."""
        node, known, tried = self._node, set[tuple[ModelId, str]](), set[InstanceId]()
        async with trio.open_nursery() as nursery:
            self._stored = stored = StoredDrafts(node, nursery)
            nursery.start_soon(self._note_settings)
            watch = node.mesh.changes()
            while True:
                cards = node.mesh.topology().nodes if node.own_card().speculates else ()
                held = {(each.model_id, each.digest) for card in cards for each in (*card.models, *card.parts)}
                if held - known:
                    tried.clear()
                    for model_id, _ in sorted(held):
                        if node.plans_for(model_id):
                            with suppress(MeshinferError, OSError):
                                await stored.of((await node.model_cards.get(model_id)).card)
                own = [each for each in node.instances() if node.node_id in each.placement.node_ids] if held else []
                for instance in own:
                    if instance.state == "ready" and not instance.sessions and instance.instance_id not in tried:
                        tried.add(instance.instance_id)
                        nursery.start_soon(self._copy_ahead, stored, instance)
                known, tried = held, tried & {each.instance_id for each in own}
                if not own:  # poll while this node has seats, because no event signals the end of a session
                    await watch.changed()
                await sleep_to_tick(LOOK_SECONDS)

    async def _note_settings(self) -> None:
        """Record which models run with speculative decoding off.

        Every node keeps this record, because any node may become the planner.
        """
        watch = self._node.mesh.changes()
        while True:
            off = {card.node_id for card in self._node.mesh.topology().nodes if not card.speculates}
            ready = (each.placement for each in self._node.instances() if each.state == "ready")
            known = self._were_off | {each.model_id: off.intersection(each.node_ids) for each in ready}
            if (were_off := {model_id: nodes for model_id, nodes in known.items() if nodes}) != self._were_off:
                self._were_off = were_off
                with suppress(OSError):  # if saving fails, the model gets its draft model at a later load
                    await self._node.in_thread(partial(write_atomically, self._path, msgspec.json.encode(were_off)))
            await watch.changed()

    async def _copy_ahead(self, stored: StoredDrafts, instance: Instance) -> None:
        """Fetch the files of the draft model that this node's seat could run at the model's next load."""
        node, placement = self._node, instance.placement
        topology = with_memory_of(node.mesh.topology(), instance.instance_id)
        if placement.auto_draft or not takes_auto_draft(placement, topology):
            return
        try:
            query = self._query(topology, (await node.model_cards.get(placement.model_id)).card, None)
            drafts = await stored.of(query.card)
            auto: AutoDraft | None = await node.in_thread(partial(_first_that_fits, query, placement, drafts))
            is_own = auto and auto.seat_in(placement).node_id == node.node_id
            if auto and is_own and copy_seconds(auto.model_id, node.node_id, topology):
                await node.model_path(auto.model_id, lambda _done, _total: None)
        except (MeshinferError, OSError) as error:
            log.info("no draft model is copied for %s: %s", placement.model_id, error)


def _first_that_fits(query: PlanQuery, placement: Placement, drafts: Sequence[ModelCard]) -> AutoDraft | None:
    for draft in drafts:
        auto, plan = priced(query, placement, draft), checked(query, placement)
        if auto and plan and with_auto_draft(query, plan, auto, placement.needed_tokens + 1, may_shift=False):
            return auto
    return None


def _with_best(
    query: PlanQuery,
    plan: Plan,
    drafts: Sequence[ModelCard],
    least_pool_tokens: int,
    *,
    may_shift: bool,
    may_reload: bool,
) -> Plan:
    placement, topology = plan.placement, query.topology
    if not takes_auto_draft(placement, topology):
        return plan
    loaded = {
        seat: [] if may_reload else _loaded(placement, seat, topology)
        for seat in (placement.leads[0], placement.leads[-1])
    }
    kept = [auto for seat, autos in loaded.items() for auto in autos if auto and auto.seat_in(placement) == seat]
    possible = filter(None, (priced(query, placement, each) for each in drafts))
    new = [auto for auto in possible if not loaded[auto.seat_in(placement)] and arrives_in_time(query, plan, auto)]
    may_shift = may_shift and not any(loaded.values())
    for auto in (*kept, *new):
        if found := with_auto_draft(query, plan, auto, least_pool_tokens, may_shift=may_shift):
            card = next((with_draft(query.card, it) for it in drafts if it.model_id == auto.model_id), query.card)
            memory = memory_in_turn(card, found.placement.as_run, topology.nodes, query.prefill_chunk_tokens)
            name = f"the MTP head {auto.model_id}" if auto.is_head else auto.model_id
            return replace(found, memory=memory, reason=f"{found.reason}; {name} proposes draft tokens"[:512])
    return _wanting(plan, True) if new else plan


def _loaded(placement: Placement, seat: Seat, topology: Topology) -> list[AutoDraft | None]:
    """For each runner that has already loaded the layers of `seat`: its automatic draft model, or None."""
    node = topology.by_id[seat.node_id]
    running = {(each.placement_id, each.seat_index) for each in node.seats if each.state not in {"leased", "failed"}}
    same = (each for each in node.placements if each.model_digest == placement.model_digest and seat in each.seats)
    standbys = (*node.backups, *(node.helps or ()))
    return [
        *(each.auto_draft for each in same if (each.placement_id, each.seats.index(seat)) in running),
        *(None for each in standbys if (each.model_id, each.standby) == (placement.model_id, seat)),
    ]


def _wanting(plan: Plan, has_drafts: bool) -> Plan:
    wanted = replace(plan.placement.asked, has_drafts=has_drafts)
    return replace(plan, placement=replace(plan.placement, wanted=wanted))


def _plain(plan: Plan) -> Plan:
    return replace(plan, placement=replace(plan.placement, auto_draft=None)) if plan.placement.auto_draft else plan
