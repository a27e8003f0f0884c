"""Tries candidate plans in order, and commits the first one whose nodes all grant their memory leases.

    planner ── lease ──▶ every seat, which checks its node's free memory
            ◀─ granted ─
            ── commit ─▶ every seat, which loads, links and announces `ready`

If one seat refuses, the others are released and the next candidate is tried. Any node may be elected at any time, and
two nodes may both consider themselves elected for a moment: leases make that safe.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace

import trio

from meshinfer.base.errors import NoRoom, PeerLost, Refused
from meshinfer.base.ids import InstanceId, NodeId
from meshinfer.failover.loading_ahead import LoadingAhead
from meshinfer.failover.next_placements import Candidates
from meshinfer.models.formats.extras import install_command
from meshinfer.node.instances import Instance, instances
from meshinfer.node.this_node import ThisNode
from meshinfer.node.view_waits import wait_for_view
from meshinfer.placement.auto_drafts import AutoDrafts
from meshinfer.planning.plan import Plan, Refusal
from meshinfer.seats.calls import SeatCalls, Tried
from meshinfer.seats.service import SeatService
from meshinfer.topology.card import LAST_EPOCH
from meshinfer.topology.graph import Topology
from meshinfer.topology.placement import Reservation
from meshinfer.wire.messages import RELEASE, Place, Placed, SeatRef

log = logging.getLogger(__name__)

MAX_PLANNINGS = 4
"""Maximum planning rounds for one placement. Each round takes the previous round's failures into account.

Two rounds are needed if two laptops are suspended at the same time, or if two models are requested within 0.1 s.
Reaching the limit means that this node's view of the mesh is too stale to plan with.
"""
LOAD_AHEAD_SECONDS = 15.0
"""How long the old placement keeps serving while other nodes load a leaving node's layers. If loading takes longer,
the new placement takes over anyway, and running responses pause until it is ready."""
NEWS_SECONDS = 0.3
"""Longest wait for other nodes' recent changes to arrive by gossip, which takes from milliseconds to 0.25 s."""
ANNOUNCE_SECONDS = 5.0
"""How long a new placement may take to appear in the view. Gossip of a change takes milliseconds."""


CandidateSearch = Callable[[frozenset[NodeId]], Awaitable[Candidates]]
"""A function that searches for candidate plans, excluding the given unresponsive nodes."""


class OldEpochLost(NoRoom):
    """No candidate could be placed, and a failed attempt has already replaced seats of the old epoch."""


def refusal_error(refusal: Refusal | None, silent_names: str = "", kind: type[NoRoom] = NoRoom) -> NoRoom:
    """Convert a planner's refusal into an error. `silent_names` lists the nodes excluded as unresponsive."""
    why = refusal.explanation if refusal else "no live node can hold the model"
    do = (
        ""
        if refusal and refusal.constraint == "engine"
        else "`meshinfer plan MODEL --verbose` shows every candidate with its numbers"
    )
    command = install_command(refusal.missing_extra) if refusal and refusal.missing_extra else ""
    if silent_names:
        what = f"{why.removesuffix('.')}. Left out, since they do not answer: {silent_names}"
        summary = f"there is no response from {silent_names}"
        return kind(what, do=do, reason="node_away", node=silent_names, summary=summary, command=command)
    if refusal and refusal.summary:
        what, remedy = str(kind(why, do=do)), refusal.remedy.removesuffix(".")
        return kind(what, do=remedy, reason=refusal.reason, summary=refusal.summary, command=command)
    return kind(why, do=do, reason=refusal.reason if refusal else "no_plan", command=command)


def _wanting(plan: Plan, wanted: Reservation | None) -> Plan:
    return replace(plan, placement=replace(plan.placement, wanted=wanted or plan.placement.asked))


def _keeping_extra_slots(plans: Sequence[Plan], running: Instance | None) -> list[Plan]:
    """Remove the plans' autoscaled slots, but first try to keep them if the best plan only resizes `running`."""
    plain = [replace(each, placement=replace(each.placement, extra_slots=0)) for each in plans]
    best, old = plans[0].placement, running and running.placement
    is_resize = old and best.extra_slots and (best.seats, best.slots) == (old.seats, old.slots)
    return [plans[0], *plain] if is_resize else plain


class Leasing:
    """Creates an instance by leasing memory for a candidate plan and then committing it."""

    def __init__(
        self, this_node: ThisNode, seats: SeatService, calls: SeatCalls, ahead: LoadingAhead, drafts: AutoDrafts
    ) -> None:
        self._this_node, self._seats = this_node, seats
        self._calls, self._ahead, self._drafts = calls, ahead, drafts

    async def place_best(
        self,
        instance_id: InstanceId,
        epoch: int,
        candidates: CandidateSearch,
        *,
        is_repair: bool,
        still_serving: Instance | None = None,
        ahead_seconds: float = LOAD_AHEAD_SECONDS,
        request: Place | None = None,
        drafts: bool = True,
        has_cut: bool = True,
        is_voluntary: bool = False,
        wanted: Reservation | None = None,
        is_still_due: Callable[[], bool] = lambda: True,
        yields_to: Callable[[Instance], bool] | None = None,
    ) -> Placed:
        """Lease and commit the first candidate that all its nodes accept.

        The cause of a failed attempt determines what is tried next:

            a node does not answer                  new plans without it
            a node has seen a newer epoch           the same plans, in a higher epoch, unless it `yields_to` that
            a node has promised its memory          the next plan; after the last one, new plans once gossip has arrived
            a node knows of an earlier deletion     the same plans, in a later epoch; a repair is aborted

        If a node is unresponsive, replanning is better than trying the next candidate. That candidate might assign
        different layers to the live nodes, which would discard the layers that they have loaded.

        Args:
            instance_id: the instance to place.
            epoch: the first epoch to try.
            candidates: returns candidates and refusals without the given silent nodes.
            is_repair: if a repair fails, the layers that it has loaded or taken over are kept for the next one.
            still_serving: the present epoch, if it still works. New seats are loaded before it is replaced.
            ahead_seconds: time limit for loading the new seats ahead.
            request: the placement request. Without it, seats load no new automatic draft model.
            drafts: whether the automatic draft model and the extra slots are chosen here. Otherwise the candidates
                are leased as they are.
            has_cut: whether the model has an earlier layer split, which adding a draft model must not change.
            is_voluntary: whether loading ahead ends when a node of the candidate pauses or leaves.
            wanted: the reservation that the user's load requested, recorded so that a reduced placement can regain
                it. By default, a repair copies it from the previous epoch, and other placements from the candidate.
            is_still_due: asked after loading ahead. If it returns False, the seats that were loaded lapse.
            yields_to: tests a newer epoch that another planner has placed. If true, that epoch is returned instead.

        Raises:
            NoRoom: there is no candidate, or none could be leased; the message has the reason of the best candidate.
            PeerLost: a node does not answer, and this node has only just resumed from suspend.
            Refused: the instance was deleted meanwhile, or the move is no longer due.
        """
        begun_epoch = epoch
        if not wanted and is_repair and (previous := self._this_node.instance(instance_id)):
            wanted = previous.placement.wanted
        silent: frozenset[NodeId] = frozenset()
        failures: list[str] = []
        error: type[NoRoom] = NoRoom
        was_refused = False
        for _ in range(MAX_PLANNINGS):
            planned_in = self._this_node.mesh.topology()
            plans, refusals = await candidates(silent)
            if not plans:
                names = ", ".join(sorted(self._this_node.called(node) for node in silent))
                raise refusal_error(refusals[0] if refusals else None, names[:500], error)
            plans = [_wanting(each, wanted) for each in plans]
            if drafts:
                plans = await self._drafts.to_lease(instance_id, plans, request, has_cut=has_cut)
                plans = _keeping_extra_slots(plans, self._this_node.instance(instance_id))
            for candidate in plans:
                tried = Tried("", epoch)
                if still_serving:
                    tried = await self._ahead.prepare(
                        still_serving, epoch, candidate, begun_epoch, ahead_seconds, is_voluntary=is_voluntary
                    )
                if tried.succeeded and not is_still_due():
                    raise Refused("a conversation has begun, whose KV cache the move would discard")
                if tried.succeeded:
                    tried = await self._try(instance_id, epoch, candidate, begun_epoch, is_repair, was_refused)
                if tried.succeeded:
                    placed = Placed(instance_id, epoch, candidate.placement, tuple(refusals[:64]))
                    await self.wait_until_in_view(placed)  # so that the next request for this model finds it
                    return placed
                if tried.silent and self._this_node.mesh.is_resuming():
                    raise PeerLost(f"this node has just resumed from suspend: {tried.why}", do="try again in a moment")
                if tried.is_stale and yields_to and (newer := await self._newer(instance_id, begun_epoch, yields_to)):
                    return Placed(instance_id, newer.epoch, newer.placement)
                failures.append(tried.why)
                error = OldEpochLost if tried.is_committed else error
                silent |= tried.silent
                epoch = tried.epoch + 1
                if tried.deletion is not None:
                    # A peer reported that the instance was deleted before this request, which this node may have
                    # forgotten in a restart. Continue with an epoch after the deleted one.
                    begun_epoch = epoch = self._seats.next_epoch(instance_id)
                if tried.silent or tried.is_stale:
                    break
            else:
                was_refused = True
                await self._await_rival(instance_id, plans, planned_in)
        for why in failures:
            log.debug("instance %s: a candidate could not be leased: %s", instance_id, why)
        more = f" ({len(failures) - 1} other placements failed too)" if failures[1:] else ""
        summary = "the laptops do not accept their layers"
        what = f"the nodes do not accept their layers: {failures[0][:500]}{more}"
        raise error(what, do="try again in a moment", reason="busy", summary=summary)

    async def _newer(self, instance_id: InstanceId, epoch: int, suits: Callable[[Instance], bool]) -> Instance | None:
        """Wait briefly for gossip of a placement that another node has committed in `epoch` or later, and return it.

        A move closes the old epoch's channels before gossip shows the new one. A repair would undo that move.
        """

        def newer() -> Instance | None:
            found = self._this_node.instance(instance_id)
            return (
                found if found and found.epoch >= epoch and not found.has_uncommitted_seats and suits(found) else None
            )

        await wait_for_view(self._this_node.mesh, lambda: newer() is not None, NEWS_SECONDS)
        return newer()

    async def _await_rival(self, instance_id: InstanceId, refused: Sequence[Plan], planned_in: Topology) -> None:
        """Wait until the view shows the other instance that has taken the memory of the `refused` plans.

        Seeing its leases is not enough: this planner's leases may have blocked it, and it then releases its own.
        """
        mesh, nodes = self._this_node.mesh, {node for each in refused for node in each.placement.node_ids}

        def committed(topology: Topology) -> set[tuple[InstanceId, int]]:
            return {
                (each.instance_id, each.epoch)
                for each in instances(topology)
                if each.instance_id != instance_id and not each.has_uncommitted_seats
                if nodes.intersection(each.placement.node_ids)
            }

        known = committed(planned_in)
        await wait_for_view(mesh, lambda: not committed(mesh.topology()) <= known, NEWS_SECONDS)

    async def _try(
        self, instance_id: InstanceId, epoch: int, candidate: Plan, begun_epoch: int, is_repair: bool, was_refused: bool
    ) -> Tried:
        """Lease and commit all seats of `candidate`. If one refuses, release all of them.

        `was_refused`: every plan of an earlier round was refused. The seats are then leased in order, because in parallel
        two planners would each lease their own node first, and block each other in every round.

        Raises:
            Refused: the instance was deleted after this attempt began, or has no epoch left.
        """
        if epoch > LAST_EPOCH:
            self._seats.saw_epoch(instance_id, LAST_EPOCH)
            raise Refused(
                f"instance {instance_id} has no epoch left",
                do="try again to get another instance",
                summary="the model could not be loaded again",
            )
        placement = candidate.placement
        newest, tried = await self._calls.lease_all(instance_id, epoch, candidate, begun_epoch, in_order=was_refused)
        if tried.succeeded:
            tried = await self._calls.commit_all(Placed(instance_id, epoch, placement))
        is_void = self._seats.is_deleted(instance_id, begun_epoch)
        if tried.succeeded and not is_void:
            where = ", ".join(self._this_node.called(node) for node in placement.node_ids)
            log.info("instance %s epoch %d is placed on %s", instance_id, epoch, where)
            return tried
        keeps = is_repair and not is_void and tried.deletion is None
        ref = SeatRef(instance_id, epoch, placement.placement_id, "its placing failed", keeps)
        # If a node misses the release call, its memory lease expires by itself.
        await self._calls.tell_all(set(placement.node_ids) - tried.silent, RELEASE, ref)
        if keeps and self._seats.is_deleted(instance_id, begun_epoch):  # the instance was deleted during the release
            free = replace(ref, keeps_layers=False)
            await self._calls.tell_all(set(placement.node_ids) - tried.silent, RELEASE, free)
        is_void = self._seats.is_deleted(instance_id, begun_epoch)
        if tried.deletion is not None:
            await self._seats.delete(tried.deletion)  # record the deletion on this node too
        if is_void or (is_repair and tried.deletion is not None):
            raise Refused(
                f"instance {instance_id} was deleted while it was being placed",
                do="ask again",
                summary="the model was unloaded meanwhile",
            )
        return replace(tried, epoch=max(epoch, newest))

    async def wait_until_in_view(self, placed: Placed) -> Instance | None:
        """Wait until the placed instance appears in this node's view, and return it.

        Returns None if the instance is deleted first, or after `ANNOUNCE_SECONDS`.
        """
        watch = self._this_node.mesh.changes()
        with trio.move_on_after(ANNOUNCE_SECONDS):
            while not self._seats.is_deleted(placed.instance_id, placed.epoch):
                if (instance := self._this_node.instance(placed.instance_id)) and instance.epoch >= placed.epoch:
                    return instance
                await watch.changed()
        return None
