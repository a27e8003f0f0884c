"""Restores the context, slots or features that an instance lost for lack of memory (`planning.capacity.reductions`).

    the instance                             what may change
    ───────────────────────────────────────  ──────────────────────────────────────────────────────────
    has a conversation in use                slots and the pool, on the same runners
    and also a queue, or experts on a disk   the seats too, with the same engines, so that blocks follow
    has none                                 everything, including the KV format and the drafts

The first stage's node decides, because it sees every conversation. The move takes only free memory, and only after that
has stayed free for as long as a returning node must stay. `gate` has the guards and the back-off.
"""

from __future__ import annotations

import math
from collections.abc import Hashable, Sequence
from dataclasses import dataclass, replace
from functools import partial

import trio

from meshinfer.base.errors import BadInput, PeerLost, UnknownModel
from meshinfer.base.ids import InstanceId, ModelId, NodeId
from meshinfer.failover.next_placements import NextPlacements, with_memory_of
from meshinfer.node.instances import Instance
from meshinfer.node.this_node import ThisNode
from meshinfer.placement.moves.gate import MoveBackoff, MoveProposal
from meshinfer.placement.planner_service import PlannerService
from meshinfer.placement.remembered_placements import ChosenPlacements
from meshinfer.planning.capacity.pool_sizes import context_limit
from meshinfer.planning.capacity.reductions import Merits, fuller_variants, in_use_seconds, reductions
from meshinfer.planning.capacity.room import checked
from meshinfer.planning.costs.cost import worth_moving
from meshinfer.planning.devices.engines import free_for
from meshinfer.planning.failover.failovers import conversation_tokens
from meshinfer.planning.failover.repair import uses_any
from meshinfer.planning.model_card import ModelCard
from meshinfer.planning.plan import Plan
from meshinfer.planning.query import PlanQuery
from meshinfer.planning.search.placement_check import predict_placement
from meshinfer.planning.search.settling import LEAST_GAIN, Settling, move_seconds
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.topology.graph import Topology
from meshinfer.topology.placement import DIRECT, Placement
from meshinfer.wire.messages import Place

_SEARCH_SECONDS = 600.0
"""Interval for repeating a failed search for a larger placement, unless the nodes change. It costs a dozen plans."""
_PAUSE_FACTOR = 50
"""Minimum pause after a failed search for a larger placement, as a multiple of the search's duration.

It bounds CPU use while free memory varies.
"""
_QUEUE_SECONDS = 120.0
"""How long an instance counts as having a queue after one was seen. It bridges the gaps between a batch's rows."""
_MEMORY_STEPS = 64
"""Steps per doubling to which free memory is rounded, so that only a change of about 1 % triggers a new search."""


@dataclass(slots=True)
class _Searches:
    """The results of earlier searches for a placement that restores one instance's lost capacity."""

    fruitless: tuple[Hashable, float] = None, -math.inf
    """The inputs (`_facts`) and the time of the last search, if it found no better placement."""
    next_at: float = -math.inf
    queued_until: float = -math.inf
    found: tuple[object, float] = None, math.inf
    """The best plan's nodes, expert offload and KV precision, and since when every search has had that result."""


class Restorations:
    """Finds placements that restore capacity lost for lack of memory, for instances whose first stage is here."""

    def __init__(self, this_node: ThisNode, planner: PlannerService, choices: ChosenPlacements) -> None:
        self._node, self._planner, self._choices = this_node, planner, choices
        self._candidates = NextPlacements(this_node)
        self._led: dict[InstanceId, _Searches] = {}
        self._in_use_until: dict[ModelId, float] = {}

    def note_conversation(self, model_id: ModelId, tokens: int) -> None:
        """Mark the model as having an active conversation, for a time that depends on the conversation's `tokens`."""
        until = trio.current_time() + in_use_seconds(tokens)
        self._in_use_until[model_id] = max(until, self._in_use_until.get(model_id, until))

    def observe(self, instances: Sequence[Instance]) -> None:
        """Track the instances whose first stage is here. A new one counts as in use if its model had requests."""
        led = [each for each in instances if each.placement.seats[0].node_id == self._node.node_id]
        for placement in (each.placement for each in led if each.instance_id not in self._led):
            absent = (each.card for each in self._planner.node_waits.absences().absent.values())
            sizes = (each for card in (*self._node.mesh.topology().nodes, *absent) for each in card.request_sizes)
            if any(each.model_id == placement.model_id for each in sizes):
                self.note_conversation(placement.model_id, placement.pool_tokens)
        self._led = {each.instance_id: self._led.get(each.instance_id) or _Searches() for each in led}

    def is_wanted(self, instance: Instance) -> bool:
        """Whether this node should restore the instance's lost capacity. A redundant replica is freed instead."""
        is_led = instance.instance_id in self._led and instance.state == "ready"
        return is_led and bool(reductions(instance.placement)) and not self._planner.known.is_extra(instance)

    def _is_in_use(self, instance: Instance) -> bool:
        is_busy = self._planner.known.idle_seconds(instance.instance_id) is None
        return is_busy or trio.current_time() < self._in_use_until.get(instance.placement.model_id, -math.inf)

    async def proposal(
        self, instance: Instance, steady: frozenset[NodeId], backoff: MoveBackoff
    ) -> MoveProposal | None:
        """Plan the move to `steady` nodes that restores most capacity. None until one has been possible for a while."""
        node, running, now = self._node, instance.placement, trio.current_time()
        card = (await node.model_cards.get(running.model_id)).card
        everyone = with_memory_of(node.mesh.topology(), instance.instance_id)
        searches = self._led.get(instance.instance_id)
        if not searches or card.digest != running.model_digest or not everyone.by_id.keys() >= {*running.node_ids}:
            return None
        usable = steady - self._planner.failing_nodes(instance.instance_id)
        among = everyone.without(everyone.by_id.keys() - usable - {*running.node_ids})
        is_in_use = self._is_in_use(instance)
        if instance.sessions > running.slots:
            searches.queued_until = now + _QUEUE_SECONDS
        has_queue = now < searches.queued_until
        facts = instance.epoch, is_in_use, has_queue, _facts(among, card)
        if now < searches.next_at or (facts == searches.fruitless[0] and now < searches.fruitless[1] + _SEARCH_SECONDS):
            return None
        if not (plan := await self._fullest(running, card, among, is_in_use=is_in_use, has_queue=has_queue)):
            searches.fruitless, searches.found = (facts, now), _Searches().found
            searches.next_at = now + min(_PAUSE_FACTOR * (trio.current_time() - now), _SEARCH_SECONDS)
            return None
        searches.fruitless = _Searches().fruitless
        if (kind := ({*plan.placement.node_ids}, Merits.of(plan.placement).major)) != searches.found[0]:
            searches.found = kind, now
        if now < searches.found[1] + backoff.stay_seconds:
            node.dormancy.note_activity()  # keep polling at the full rate, to see whether the memory stays free
            return None

        def start() -> None:
            searches.found = _Searches().found

        seconds = move_seconds(running, plan.placement, everyone, card, conversation_tokens(running, everyone))
        before, after = reductions(running), reductions(plan.placement)
        reason = f"it had only {', '.join(text for name, text in before.items() if after.get(name) != text)}"
        # Abandon a move planned for an idle model if a conversation begins during the minutes of loading.
        return MoveProposal([plan], seconds, reason, start, lambda: is_in_use or not self._is_in_use(instance))

    async def _fullest(
        self, running: Placement, card: ModelCard, among: Topology, *, is_in_use: bool, has_queue: bool
    ) -> Plan | None:
        node, constraints = self._node, self._constraints(running)
        may_move = constraints and (not is_in_use or running.has_disk_experts or has_queue)
        for variant in fuller_variants(running, context_limit(card), is_in_use=is_in_use):
            try:
                drafted = await node.with_draft(card, variant.draft)
            except UnknownModel, PeerLost, BadInput:  # the draft model that the user named is no longer available
                continue
            workload = Workload(variant.context_tokens, variant.concurrency, draft=variant.draft, images=running.vision)
            asked = replace(constraints or Constraints(), kv_cache=variant.kv_cache)
            query = PlanQuery(among, drafted, workload, asked, True, node.settings.prefill_chunk_tokens)
            improved = partial(self._improved, query.within_memory_limits(), running, may_reload=not is_in_use)
            # Use direct channels, because a runner that has been in one MLX distributed group cannot join another.
            if plan := await improved([replace(variant, channel=DIRECT)]):
                return plan
            if may_move and (plan := await improved(await self._elsewhere(query, running, is_in_use, has_queue))):
                return plan
        return None

    def _constraints(self, running: Placement) -> Constraints | None:
        """The constraints for moving to other seats, with all experts in memory. None if a user fixed the seats."""
        like = replace(Constraints.like(running), disk_experts="last" if running.allows_disk_experts else "")
        if not running.is_fixed:
            return like
        choice = self._choices.latest.get(running.model_id)
        if not (asked := choice and choice.constraints):
            return None
        of_nodes = {name: getattr(asked, name) for name in ("nodes", "exclude", "layers", "memory_limits")}
        return replace(like, **of_nodes, strategy=running.strategy)

    async def _elsewhere(
        self, query: PlanQuery, running: Placement, is_in_use: bool, has_queue: bool
    ) -> list[Placement]:
        """Search for placements on other seats, and omit those that are too slow or unsuitable for a move."""
        among, settling = query.topology, Settling(running, leaves_room=True)
        preview = await self._candidates.preview(
            among, query.card, query.workload, query.constraints, settling=settling
        )
        present = predict_placement(running, among, query.card, preview.recent_workload or query.workload)

        def total_rate(placement: Placement) -> float:
            full = replace(preview.recent_workload or query.workload, concurrency=placement.slots)
            return predict_placement(placement, among, query.card, full).tokens_per_second

        def is_worth_it(plan: Plan) -> bool:
            new, nodes = plan.placement, {*plan.placement.node_ids}
            if uses_any(new, among.blocked) or worth_moving(plan.objective_seconds, preview.plans[0].objective_seconds):
                return False
            if is_in_use and (new.engines, new.strategy) != (running.engines, running.strategy):
                return False
            if running.is_fixed and nodes < {*running.node_ids}:  # the model would move back to the user's nodes
                return False
            if nodes <= {*running.node_ids} or running.pool_tokens < running.asked.context_tokens:
                return True
            if has_queue and total_rate(new) > total_rate(
                running
            ):  # a further hop delays each token, but not the queue
                return True
            # Like a first load (`without_slow_asks`), prefer a lower KV precision to adding a slow node.
            if new.kv_format != running.kv_format:
                return plan.objective_seconds <= LEAST_GAIN * present.objective_seconds
            return not worth_moving(plan.objective_seconds, present.objective_seconds)

        return [each.placement for each in preview.plans if is_worth_it(each)]

    async def _improved(
        self, query: PlanQuery, running: Placement, placements: Sequence[Placement], *, may_reload: bool
    ) -> Plan | None:
        """The first of `placements` that fits and improves on `running`, with any drafts that fit beside it."""
        inherited = {name: getattr(running, name) for name in ("wanted", "is_fixed", "needed_tokens", "copy_depth")}
        request, old = Place(running.model_id, query.workload, query.constraints), Merits.of(running)
        for placement in placements:
            has_head = placement.mtp or (may_reload and not old.drafts)  # `checked` drops an unusable MTP head
            new = replace(placement, **inherited, auto_draft=None, mtp=has_head)
            if (plan := await self._node.in_thread(partial(checked, query, new))) is None:
                continue
            (plan,) = await self._planner.drafts.added_to(
                [plan], query.card, query.topology, request, has_cut=True, may_reload=may_reload and not old.drafts
            )
            if Merits.of(plan.placement).improves_on(old):
                return plan
        return None


def _facts(among: Topology, card: ModelCard) -> Hashable:
    """Summarise the nodes' rounded free memory, speeds and models. A failed search is repeated when these change."""
    return tuple(
        (
            node.node_id,
            round(_MEMORY_STEPS * math.log2(1 + free_for(node, card))),
            node.main_device.speeds,
            len(node.models),
        )
        for node in among.nodes
    )
