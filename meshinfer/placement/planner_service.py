"""Places, repairs and deletes the instances of a model, on the node that is elected to plan for it (`election`).

It computes candidates (`next_placements`), and leases and commits the best one that its nodes accept (`leasing`).

If nodes refuse their leases, the planner plans again for a few rounds. After that, the caller decides from the reply
whether to retry:

    Placed                  the instance exists, or is being loaded
    NoRoom                  there is no memory for it now
    UnknownModel, BadInput  it cannot be placed
    Refused                 it was deleted while it was being placed
    PeerLost                this node cannot plan now: ask the next node

A broken instance is placed again as its next epoch. Seats whose layers are still in memory stay where they are, and
nodes whose runner failed repeatedly are left out. If an instance is deleted while it is being placed, the placement is
aborted.

After a resume from suspend, a node waits before planning: its connections are stale, so live peers look dead. Otherwise
it would load models on itself alone, although the other nodes have already repaired them.

If an instance's epoch counter reaches its maximum, the model is placed under its next instance id. That only happens if
a member has announced a wrong epoch.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

import trio

from meshinfer.base.errors import NoRoom, PeerLost
from meshinfer.base.ids import InstanceId, ModelId, NodeId
from meshinfer.base.locks import Locks
from meshinfer.base.polling import wait_until
from meshinfer.failover.loading_ahead import LoadingAhead
from meshinfer.failover.next_placements import (
    Candidates,
    NextPlacements,
    satisfies,
    with_memory_of,
)
from meshinfer.failover.replicas.awaiting import BlockWaits
from meshinfer.failover.waiting import NodeWaits
from meshinfer.node.election import elect
from meshinfer.node.instances import Instance
from meshinfer.node.this_node import ThisNode
from meshinfer.node.view_waits import wait_for_view
from meshinfer.placement.auto_drafts import AutoDrafts
from meshinfer.placement.known_instances import KnownInstances
from meshinfer.placement.leasing import LOAD_AHEAD_SECONDS, NEWS_SECONDS, CandidateSearch, Leasing, OldEpochLost
from meshinfer.placement.previews import Previews
from meshinfer.placement.request_cards import card_for, with_wanted_draft
from meshinfer.planning.capacity.reductions import reductions
from meshinfer.planning.failover.repair import uses_any
from meshinfer.planning.plan import Plan
from meshinfer.planning.search.settling import Settling
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.seats.calls import SeatCalls
from meshinfer.seats.service import LEAVING, SeatService
from meshinfer.topology.card import LAST_EPOCH
from meshinfer.topology.placement import Placement
from meshinfer.wire.codec import decode, encode
from meshinfer.wire.messages import (
    DELETE,
    PLACE,
    RELEASE,
    Deletion,
    Place,
    Placed,
    SeatRef,
)

log = logging.getLogger(__name__)

RESUME_POLL_SECONDS = 0.1
"""Interval at which a resuming node checks whether it may plan again."""


class PlannerService:
    """Places, repairs and deletes instances at the request of any node."""

    def __init__(self, this_node: ThisNode, seats: SeatService, waits: BlockWaits | None = None) -> None:
        self._this_node = this_node
        self._seats = seats
        self._calls = SeatCalls(this_node, seats)
        self._candidates = NextPlacements(this_node)
        self._planning = Locks[ModelId]()
        """Serialises the requests to place each model. Moves and hand-overs do not take these locks."""
        self.drafts = AutoDrafts(this_node)
        self._leasing = Leasing(this_node, seats, self._calls, LoadingAhead(this_node, self._calls, waits), self.drafts)
        self.node_waits = NodeWaits(this_node)
        self.known = KnownInstances(this_node, seats, self.node_waits)
        self.previews = Previews(this_node, self.known, self._candidates, self.drafts)
        self.substitutes: dict[InstanceId, tuple[int, Instance]] = {}
        """Repairs that replaced an absent node, recorded so that they can be abandoned if the node returns.

        Each value holds the repair's epoch and the instance as it was before the loss.
        """
        self.missed_deletions: dict[InstanceId, tuple[Instance, bool]] = {}
        """Deleted instances whose deletion some node has not acknowledged, each with its `is_automatic` flag."""
        this_node.transport.serve(PLACE, self._on_place)

    async def place(self, request: Place) -> Placed:
        """Return an instance that satisfies `request`; place one if there is none.

        Raises:
            UnknownModel, BadInput, NoRoom: it cannot be placed; the message has the numbers.
            Refused: the instance was deleted while it was being placed.
        """
        await self._await_resumed()
        await self._await_link_reports(request.model_id)  # before taking the lock, so that requests wait in parallel
        async with self._planning.hold(request.model_id):
            if (existing := self.known.usable_for(request)) is not None:
                return await self._with_wishes(existing, request)
            if request.replaces and (running := self.known.replaceable(request.model_id)):
                return await self._replace(request, running)
            instance_id, old, epoch = self.known.unused_instance_id(request)
            try:
                return await self._plan_and_place(request, instance_id, epoch, old)
            except OldEpochLost:
                raise
            except NoRoom:
                current = self._this_node.instance(old.instance_id, old.epoch) if old else None
                if current and self._this_node.is_usable(current, request.constraints.exclude):
                    # Keep the old instance: it serves other origins, and the requester's link to it may recover.
                    return _placed(current)
                raise

    async def _with_wishes(self, existing: Instance, request: Place) -> Placed:
        """Return `existing`. If memory has cut its capacity, first record a user's new load as the size to regain."""
        old, is_users_load = existing.placement, request.wanted and not request.least_pool_tokens
        if not (is_users_load and existing.state == "ready" and reductions(old) and request.wanted != old.wanted):
            return _placed(existing)
        card = await card_for(self._this_node, Place(old.model_id, Workload(), Constraints()), existing)

        async def candidates(silent: frozenset[NodeId]) -> Candidates:
            return await self._candidates.same_seats(card, existing.instance_id, old, silent), ()

        try:
            return await self._leasing.place_best(
                existing.instance_id, existing.epoch + 1, candidates, is_repair=True, wanted=request.wanted
            )
        except NoRoom:  # the instance satisfies the load even if the size to regain could not be recorded
            return _placed(existing)

    async def place_copy(self, source: Instance, plan: Plan) -> Placed:
        """Place `plan` as an additional replica of `source`, or as its next epoch if the seats are the same.

        The origin calls this locally, since it has the plan already. It raises the same errors as `place`.
        """
        placement = plan.placement

        async def candidates(silent: frozenset[NodeId]) -> Candidates:
            await trio.lowlevel.checkpoint()
            return [plan] if silent.isdisjoint(placement.node_ids) and not self.known.is_deleted(source) else [], ()

        if placement.seats == source.placement.seats:
            return await self._leasing.place_best(source.instance_id, source.epoch + 1, candidates, is_repair=True)
        async with self._planning.hold(placement.model_id):
            for each in self.known.not_deleted(placement.model_id):
                if each.placement.node_ids == placement.node_ids:  # another origin has already placed this copy
                    return _placed(each)
            instance_id, _, epoch = self.known.unused_instance_id(Place(placement.model_id, Workload(), Constraints()))
            return await self._leasing.place_best(instance_id, epoch, candidates, is_repair=False)

    def remember_failures(self, instance: Instance) -> None:
        """Record failures that the seats of an instance report. Call this even if no repair follows."""
        self._candidates.remember_failures(instance)

    def failing_nodes(self, instance_id: InstanceId) -> frozenset[NodeId]:
        """Return the nodes on which the instance's seats have failed repeatedly or with a permanent error."""
        return self._candidates.troubled(instance_id)

    async def repair(self, instance: Instance) -> None:
        """Place the next epoch of `instance`, if it is still broken and has not been replaced or deleted.

        Raises:
            NoRoom: it cannot be placed; the message has the numbers.
            Refused: it was deleted meanwhile.
        """
        await self._await_resumed()
        await self._await_link_reports(instance.placement.model_id)
        async with self._planning.hold(instance.placement.model_id):
            old = self._this_node.instance(instance.instance_id, instance.epoch)
            if old is None or old.state != "broken":
                return
            is_needless = self.known.stand_ins(old) and (old.placement.embedder or self.known.is_extra(old))
            if is_needless and len(old.placement.seats) > 1:
                await self.delete(old, is_automatic=True)  # otherwise its surviving seats would wait for a repair
            elif not is_needless:
                workload = Workload(old.placement.context_tokens, old.placement.concurrency)
                request = Place(old.placement.model_id, workload, Constraints.like(old.placement))
                await self._plan_and_place(request, old.instance_id, old.epoch + 1, old, is_requested=False)

    async def go_back(self, repair: Instance, before: Placement) -> None:
        """Abandon a repair and restore the placement `before`. Raises the same errors as the `repair` method."""
        await self.node_waits.settle(replace(repair, placement=before))
        card = await card_for(self._this_node, Place(before.model_id, Workload(draft=before.draft), Constraints()))

        async def candidates(silent: frozenset[NodeId]) -> Candidates:
            plans = await self._candidates.same_seats(card, repair.instance_id, before, silent)
            current = self._this_node.instance(repair.instance_id)
            return plans if current and current.state != "ready" else (), ()

        async with self._planning.hold(before.model_id):
            if self._this_node.instance(repair.instance_id, repair.epoch):
                await self._leasing.place_best(repair.instance_id, repair.epoch + 1, candidates, is_repair=True)

    async def give_away(self, instance: Instance, leaving: NodeId) -> Placed:
        """Move the seats that `leaving` holds of `instance` to other nodes.

        Raises:
            NoRoom: no other node can take them; the message has the numbers.
        """
        if self._this_node.mesh.topology().by_id.keys() == {leaving}:
            raise NoRoom("there is no other node")
        info = await self._this_node.model_cards.get(instance.placement.model_id)
        card = await with_wanted_draft(self._this_node, info.card, "", instance)
        workload = Workload(instance.placement.context_tokens, instance.placement.concurrency)

        async def candidates(silent: frozenset[NodeId]) -> Candidates:
            staying = self._this_node.staying() - {leaving}
            # Other nodes may be leaving at the same time: their seats must move, too.
            to_move = [index for index, seat in enumerate(instance.placement.seats) if seat.node_id not in staying]
            others = with_memory_of(self._this_node.mesh.topology(), instance.instance_id).without(silent | {leaving})
            plans = await self._candidates.repairs(instance.placement, to_move, others, card)
            constraints, settling = Constraints.like(instance.placement), Settling(instance.placement)
            preview = await self._candidates.preview(others, card, workload, constraints, settling=settling)
            in_order = sorted([*plans, *preview.plans], key=lambda each: uses_any(each.placement, others.blocked))
            return in_order, preview.refusals

        epoch = instance.epoch + 1
        fixed = _fixed_if(instance.placement.is_fixed, candidates)
        return await self._leasing.place_best(
            instance.instance_id, epoch, fixed, is_repair=True, still_serving=instance
        )

    async def move(
        self,
        instance: Instance,
        plans: Sequence[Plan],
        transfer_seconds: float = 0.0,
        is_still_due: Callable[[], bool] = lambda: True,
    ) -> Placed:
        """Move a working instance to the first of `plans` whose nodes grant the leases.

        The old epoch keeps serving while the new seats load. The time limit for that loading grows by twice
        `transfer_seconds`, the predicted time to move files and KV caches. A plan with an automatic draft model keeps it.

        Raises:
            NoRoom: no plan is accepted, or the instance has changed meanwhile. Refused: it was deleted or broke.
        """

        async def candidates(silent: frozenset[NodeId]) -> Candidates:
            await trio.lowlevel.checkpoint()
            is_same = self._this_node.instance(instance.instance_id, instance.epoch) and not self.known.is_deleted(
                instance
            )
            able = self._this_node.staying() - silent
            return [each for each in plans if is_same and able.issuperset(each.placement.node_ids)], ()

        epoch, seconds = instance.epoch + 1, LOAD_AHEAD_SECONDS + 2 * transfer_seconds
        request = Place(instance.placement.model_id, Workload(), Constraints())
        return await self._leasing.place_best(
            instance.instance_id,
            epoch,
            candidates,
            is_repair=True,
            still_serving=instance,
            ahead_seconds=seconds,
            request=request,
            drafts=not any(each.placement.auto_draft for each in plans),
            is_voluntary=True,
            is_still_due=is_still_due,
        )

    async def drop_draft_and_slots(self, instance: Instance) -> None:
        """Free an instance's automatic draft model and autoscaled slots, in a new epoch on the same runners.

        It raises the same errors as `repair`.
        """
        card = (await self._this_node.model_cards.get(instance.placement.model_id)).card

        async def candidates(silent: frozenset[NodeId]) -> Candidates:
            plans = await self._candidates.same_seats(card, instance.instance_id, instance.placement, silent)
            return plans if self._this_node.instance(instance.instance_id, instance.epoch) else (), ()

        async with self._planning.hold(card.model_id):
            await self._leasing.place_best(
                instance.instance_id, instance.epoch + 1, candidates, is_repair=True, drafts=False
            )

    async def set_extra_slots(self, instance: Instance, plan: Plan) -> None:
        """Change only the slot count of `instance`, by placing `plan` as its next epoch on the same runners.

        It raises the same errors as `repair`.
        """

        async def candidates(silent: frozenset[NodeId]) -> Candidates:
            await trio.lowlevel.checkpoint()
            current = self._this_node.instance(instance.instance_id, instance.epoch)
            is_same = current and current.state == "ready" and not self.known.is_deleted(instance)
            return [plan] if is_same and not silent else [], ()

        async with self._planning.hold(instance.placement.model_id):
            await self._leasing.place_best(
                instance.instance_id, instance.epoch + 1, candidates, is_repair=True, drafts=False
            )

    async def release(self, superseded: Instance) -> None:
        """Free the seats of an epoch that a newer one has replaced. Its responses then continue in the newer one."""
        placement = superseded.placement
        ref = SeatRef(superseded.instance_id, superseded.epoch, placement.placement_id, "a newer epoch took its place")
        await self._calls.tell_all(placement.node_ids, RELEASE, ref)

    async def delete(
        self, instance: Instance, *, is_automatic: bool = False
    ) -> tuple[dict[NodeId, int], tuple[NodeId, ...]]:
        """Free an instance on every node.

        Returns the bytes that each node freed, and its nodes that did not confirm.

        All nodes with an open connection are notified, since a repair that is under way may have leases on any of them.
        Connecting to all other nodes would cost too much in a mesh of a thousand. Instead, the elected planner is
        notified, and releases any leases on them.
        """
        deletion = Deletion(instance.instance_id, instance.epoch, is_automatic)
        holders = set(instance.placement.node_ids)
        live = self._this_node.mesh.topology().by_id.keys()
        connected = live & {self._this_node.node_id, *self._this_node.transport.peers()}
        planner = elect(instance.placement.model_id, self._this_node.staying())[:1]
        freed, unconfirmed = await self._calls.tell_all(holders.union(connected, planner), DELETE, deletion)
        if not holders.isdisjoint(unconfirmed):
            self.missed_deletions[instance.instance_id] = instance, is_automatic
        reported = {node: size for node, size in freed.items() if size or node in holders}
        return reported, tuple(node for node in unconfirmed if node in holders)

    async def wait_until_in_view(self, placed: Placed) -> Instance | None:
        """Wait until gossip shows the placed instance. Returns None if it is deleted first, or on a timeout."""
        return await self._leasing.wait_until_in_view(placed)

    async def _await_resumed(self) -> None:
        """Wait until this node is no longer resuming from suspend: some time has passed, or another node was heard."""
        await wait_until(lambda: not self._this_node.mesh.is_resuming(), RESUME_POLL_SECONDS)

    async def _await_link_reports(self, model_id: ModelId) -> None:
        """Delay a repair until returning nodes have reported their links and all reports of blocked paths are in.

        A single report of a blocked path does not show which of its two nodes to replace. If two seats fail to connect
        to the same node, both report it within 0.1 s, and the second report ends the wait.
        """
        blocked = self._this_node.mesh.topology().blocked
        broken = [each for each in self.known.not_deleted(model_id) if each.state == "broken"]
        for instance in broken:
            await self.node_waits.settle(instance)
        mesh, cut_off = self._this_node.mesh, [each.placement for each in broken if uses_any(each.placement, blocked)]

        def has_culprit(placement: Placement) -> bool:
            targets = [hop[1] for hop in mesh.topology().blocked if uses_any(placement, {hop})]
            return len(set(targets)) < len(targets)

        await wait_for_view(mesh, lambda: all(map(has_culprit, cut_off)), NEWS_SECONDS)

    async def _replace(self, request: Place, running: Sequence[Instance]) -> Placed:
        """Move the first `running` instance to a placement that satisfies `request`, and delete the other instances.

        They are deleted only once a plan has been found. The first instance stays loaded until all nodes have promised
        the memory, and its responses continue in the new epoch.

        Raises:
            NoRoom, BadInput: it cannot be placed, even without `running`. Running instances are unaffected.
        """
        first, *others = running
        is_resize = request.placement and request.placement.seats == first.placement.seats and not request.is_fixed
        if is_resize:  # resizing the KV pool on the same seats keeps the model's additional replicas
            others = [each for each in others if not self.known.is_extra(each)]
        card = await card_for(self._this_node, request)
        freed = tuple(each.instance_id for each in (first, *others))

        async def candidates(silent: frozenset[NodeId]) -> Candidates:
            return await self._candidates.best_first(
                request,
                card,
                first.instance_id,
                None,
                silent,
                freed,
                self.known.previous_placement(request, first),
                leaves_room=True,
            )

        if others and (await candidates(frozenset()))[0]:
            for instance in others:
                await self.delete(instance, is_automatic=True)
        epoch = first.epoch + 1
        return await self._leasing.place_best(
            first.instance_id,
            epoch,
            _fixed_if(request.is_fixed, candidates),
            is_repair=True,
            request=request,
            wanted=request.wanted,
        )

    async def _plan_and_place(
        self, request: Place, instance_id: InstanceId, epoch: int, old: Instance | None, *, is_requested: bool = True
    ) -> Placed:
        card = await card_for(self._this_node, request, old)
        # Leave room for KV pool growth only in a new placement. In a repair, moving layers for that would delay waiting
        # responses.
        best_first = partial(
            self._candidates.best_first,
            previous=self.known.previous_placement(request, old),
            leaves_room=old is None,
            is_requested=is_requested,
        )

        async def candidates(silent: frozenset[NodeId]) -> Candidates:
            found = await best_first(request, card, instance_id, old, silent)
            if found[0] or old is None or card.draft is None:
                return found
            # Drop the draft model if that makes the repair fit. Speculative decoding affects only speed.
            return await best_first(request, replace(card, draft=None), instance_id, old, silent)

        fixed = _fixed_if(
            request.is_fixed or (old is not None and old.placement.is_fixed), candidates, request.copy_depth
        )
        before = next(
            (each for each in self.node_waits.absences().interrupted() if each.instance_id == instance_id), None
        )
        # Start above the interrupted instance's epoch. If its only node is absent, the instance is missing from the
        # view, but that node still holds the epoch.
        if before:
            epoch = max(epoch, min(before.epoch + 1, LAST_EPOCH))
        load = None if old or before or request.copy_depth else request
        has_cut = load is None or self.known.previous_placement(load, None) is not None
        # An inference request that repairs an instance does not override the options of its load.
        repaired = (old or before) if request.least_pool_tokens or not request.wanted else None
        wanted = repaired.placement.wanted if repaired else request.wanted

        def ends_repair(newer: Instance) -> bool:
            is_usable = self._this_node.is_usable(newer, request.out_of_reach)
            return is_usable and (not is_requested or satisfies(newer.placement, request))

        placed = await self._leasing.place_best(
            instance_id,
            epoch,
            fixed,
            is_repair=old is not None,
            request=load,
            has_cut=has_cut,
            wanted=wanted,
            yields_to=ends_repair if old else None,
        )
        if before and satisfies(before.placement, request) and not placed.placement.stands_in_for:
            self.substitutes[instance_id] = placed.epoch, before
        return placed

    async def _on_place(self, peer: NodeId, payload: bytes) -> bytes:
        del peer
        if self._this_node.is_draining:  # the caller treats this node as lost and asks the next one
            raise PeerLost(LEAVING, do="ask another node to plan")
        if self._this_node.mesh.is_resuming():
            raise PeerLost("this node has just resumed from suspend", do="ask another node to plan")
        return encode(await self.place(decode(Place, payload)))


def _fixed_if(is_fixed: bool, search: CandidateSearch, copy_depth: int = 0) -> CandidateSearch:
    """Wrap `search` so that every candidate placement has the given `is_fixed` and `copy_depth`."""

    async def marked(silent: frozenset[NodeId]) -> Candidates:
        plans, refusals = await search(silent)
        return [
            replace(each, placement=replace(each.placement, is_fixed=is_fixed, copy_depth=copy_depth)) for each in plans
        ], refusals

    return marked


def _placed(instance: Instance) -> Placed:
    return Placed(instance.instance_id, instance.epoch, instance.placement)
