"""Moves working instances when `gate` allows: from disk to memory, to a user's choice, to more memory, or for speed.

    the view changes, or a deadline ──▶ `next_move` ──▶ search for plans ──▶ guards again ──▶ load ahead, new epoch

`from_disk`, `to_chosen`, `restorations` and `to_faster` search for the plans. A move creates a new epoch,
as a hand-over does, so running responses continue.
"""

from __future__ import annotations

import logging
import math
from collections import defaultdict

import trio

from meshinfer.base.errors import MeshinferError
from meshinfer.base.ids import InstanceId
from meshinfer.base.ticks import next_tick, tick_seconds
from meshinfer.failover.to_disk import DiskFailovers
from meshinfer.node.dormancy import wake_mesh
from meshinfer.node.instances import Instance
from meshinfer.node.this_node import ThisNode
from meshinfer.placement.moves.from_disk import DiskReturns
from meshinfer.placement.moves.gate import (
    CALM_SECONDS,
    LOOK_SECONDS,
    MoveBackoff,
    MoveKind,
    MoveProposal,
    MoveReasons,
    MoveView,
    NextMove,
    blocked_until,
    next_move,
)
from meshinfer.placement.moves.restorations import Restorations
from meshinfer.placement.moves.to_chosen import ChosenReturns
from meshinfer.placement.moves.to_faster import SlowPlacements
from meshinfer.placement.planner_service import PlannerService
from meshinfer.planning.capacity.reductions import Merits
from meshinfer.wire.messages import ChosenPlacement

log = logging.getLogger(__name__)

_REFRESH_SECONDS = 900.0
"""Minimum interval at which retries of a move wake an idle mesh, whose nodes have stopped polling free GPU memory.

If every retry woke the mesh, it would stay awake for as long as the model does not fit.
"""


class VoluntaryMoves:
    """Moves working instances to better placements, where this node is responsible for that. `run` starts the service.

    `chosen`, `restore` and `speed` each search for one kind of move. `disks` gets the delay before a return to memory.
    """

    def __init__(
        self,
        this_node: ThisNode,
        planner: PlannerService,
        disks: DiskFailovers,
        chosen: ChosenReturns,
        restore: Restorations,
        speed: SlowPlacements,
    ) -> None:
        self._node, self._planner = this_node, planner
        self._disks, self._chosen, self._restore, self._speed = DiskReturns(this_node, planner), chosen, restore, speed
        self._backoffs = defaultdict[InstanceId, MoveBackoff](MoveBackoff)
        self._choices: dict[InstanceId, ChosenPlacement | None] = {}
        """For each instance, the placement that its user last chose. A new choice resets the back-off between moves."""
        self._busy: set[InstanceId] = set()
        """Instances for which a move is being planned or carried out."""
        self._moving: dict[InstanceId, MoveKind] = {}
        self._is_exchanging = False
        self._sleep = trio.CancelScope()
        disks.stay_seconds = lambda key: self._backoffs.get(key, MoveBackoff()).stay_seconds
        chosen.backoffs, chosen.choices.on_change = self._backoffs, self._wake

    async def run(self) -> None:
        """Move instances, and sync users' chosen placements with other nodes, until cancelled."""
        watch = self._node.mesh.changes()
        async with trio.open_nursery() as tasks:
            while True:
                now, instances = trio.current_time(), self._node.instances()
                deadline = min(self._start_exchange(tasks, now), self._start_moves(tasks, instances, now))
                with trio.move_on_at(deadline) as self._sleep:
                    await watch.changed()
                    self._speed.look_soon()

    def _wake(self) -> None:
        self._sleep.cancel()

    def _start_exchange(self, tasks: trio.Nursery, now: float) -> float:
        """Send users' chosen placements to the nodes that lack them, if that is due. Returns when to check again."""
        if self._is_exchanging:
            return math.inf
        choices = self._chosen.choices

        async def exchange() -> None:
            await choices.exchange()
            self._is_exchanging = False
            self._wake()

        if (due_at := choices.exchange_at()) > now:
            return due_at
        self._is_exchanging = True
        tasks.start_soon(exchange)
        return math.inf

    def _start_moves(self, tasks: trio.Nursery, instances: tuple[Instance, ...], now: float) -> float:
        """Start a task for each move that is due. Returns when the next one is due."""
        self._forget_unloaded(instances, now)
        self._speed.observe(instances)
        self._restore.observe(instances)
        deadline = math.inf
        for instance in instances:
            key, reasons = instance.instance_id, self._reasons(instance)
            backoff = self._observed(instance, reasons, now)
            is_wanted = instance.placement.stands_in_for or reasons != MoveReasons()
            if key in self._busy or not is_wanted:
                continue
            move = next_move(instance, reasons, self._view(), backoff, now)
            if move.at <= now:
                self._busy.add(key)
                tasks.start_soon(self._attempt, instance, move, backoff)
            elif self._node.dormancy.is_dormant and move.kind != "speed" and move.nodes == backoff.tried[0]:
                # Poll rarely: retrying the move helps only after free memory has changed, which wakes this loop.
                deadline = min(deadline, max(move.at, next_tick(tick_seconds(LOOK_SECONDS))))
            else:
                deadline = min(deadline, move.at)
        return deadline

    def _forget_unloaded(self, instances: tuple[Instance, ...], now: float) -> None:
        # Keep a vanished instance's move back-off until it expires: the instance's only node may just be away.
        for key in self._backoffs.keys() - {each.instance_id for each in instances}:
            if now >= self._backoffs[key].at + CALM_SECONDS:
                del self._backoffs[key]
                self._choices.pop(key, None)

    def _reasons(self, instance: Instance) -> MoveReasons:
        reasons = self._chosen.reasons(instance)
        return reasons._replace(speed_at=self._speed.look_at(instance), is_reduced=self._restore.is_wanted(instance))

    def _observed(self, instance: Instance, reasons: MoveReasons, now: float) -> MoveBackoff:
        """Update the instance's back-off between moves. Every node tracks it, to show it in status reports."""
        key, placement = instance.instance_id, instance.placement
        is_on_disk = placement.stands_in_for is not None
        choice = self._chosen.choices.latest.get(placement.model_id)
        if self._choices.setdefault(key, choice) != choice:
            # A user's new choice and its placement arrive in any order, so a mismatch must not raise the back-off.
            self._choices[key], self._backoffs[key] = choice, MoveBackoff(is_away=True, is_on_disk=is_on_disk)
        backoff = self._backoffs[key]
        if instance.state == "ready":
            backoff.observe(is_on_disk or bool(reasons.chosen), now, is_on_disk=is_on_disk, merits=Merits.of(placement))
        return backoff

    def _view(self) -> MoveView:
        mesh, arrived_at = self._node.mesh, self._planner.node_waits.absences().arrived_at
        return MoveView(
            own=self._node.node_id,
            topology=mesh.topology(),
            arrived_at=arrived_at,
            doubtful=mesh.doubtful(),
            out_of_reach=mesh.out_of_reach(),
            is_resuming=mesh.is_resuming(),
            moving=tuple(self._moving.values()),
        )

    async def _attempt(self, instance: Instance, move: NextMove, backoff: MoveBackoff) -> None:
        key = instance.instance_id
        try:
            if move.kind != "speed":  # searches for a faster placement have their own retry interval
                dormancy = self._node.dormancy
                is_stale = dormancy.is_dormant and trio.current_time() >= dormancy.woke_at + _REFRESH_SECONDS
                if move.kind == "restore":  # retried for days, so wake idle nodes only to refresh free GPU memory
                    is_stale &= any(
                        each.pools or each.main_device.is_discrete for each in self._node.mesh.topology().nodes
                    )
                if is_stale or move.nodes != backoff.tried[0]:
                    await wake_mesh(self._node)
                backoff.tried = move.nodes, trio.current_time()
            proposal = await self._search(instance, move, backoff)
            if proposal and self._node.dormancy.is_dormant:  # an idle mesh may have reported stale free memory
                await wake_mesh(self._node)
                proposal = await self._search(instance, move, backoff)
            # Check again that the instance may move, because planning may have taken seconds.
            current, now = self._node.instance(key, instance.epoch), trio.current_time()
            if proposal and current and blocked_until(current, move.kind, self._view(), now) <= now:
                self._moving[key] = move.kind
                await self._move(instance, move, proposal, backoff)
        except MeshinferError as error:
            log.info("%s stays where it is for now: %s", instance.placement.model_id, error)
        finally:
            self._busy.remove(key)
            self._moving.pop(key, None)
            self._wake()

    async def _search(self, instance: Instance, move: NextMove, backoff: MoveBackoff) -> MoveProposal | None:
        if move.kind == "speed":
            return await self._speed.proposal(instance, backoff)
        if move.kind == "restore":
            return await self._restore.proposal(instance, move.nodes, backoff)
        # A model that runs from disk moves straight to the user's chosen placement, which saves a second move. After a
        # failed load, any placement in memory is accepted instead.
        tries_chosen = move.kind == "chosen" or not backoff.failed_loads
        if tries_chosen and (proposal := await self._chosen.proposal(instance, move.nodes)):
            return proposal
        return await self._disks.proposal(instance, move.nodes) if move.kind == "disk" else None

    async def _move(self, instance: Instance, move: NextMove, proposal: MoveProposal, backoff: MoveBackoff) -> None:
        proposal.on_start()
        if move.kind == "speed":  # other moves undo a forced move, which has already raised the back-off
            backoff.add_move(trio.current_time())
        has_moved = False
        try:
            placed = await self._planner.move(
                instance, proposal.plans, proposal.transfer_seconds, proposal.is_still_due
            )
            if move.kind == "restore":
                await self._chosen.choices.follow_growth(instance.placement, placed.placement)
            where = ", ".join(map(self._node.called, placed.placement.node_ids))
            log.info("%s moves to %s: %s", instance.placement.model_id, where, proposal.reason)
            has_moved = await end_old_epoch(self._node, self._planner, instance, placed.epoch)
        finally:
            if has_moved:
                backoff.clear_attempts()
            else:  # restart the retry delay now, because the failed load may have outlasted it
                backoff.tried, backoff.failed_loads = (move.nodes, trio.current_time()), backoff.failed_loads + 1


async def end_old_epoch(this_node: ThisNode, planner: PlannerService, old: Instance, epoch: int) -> bool:
    """Once `epoch` is ready, free `old`. Its running responses would otherwise stay on the slow nodes until they end.

    Returns False if `epoch` breaks or disappears first.
    """
    watch = this_node.mesh.changes()
    while True:
        new = this_node.instance(old.instance_id)
        if new is None or new.epoch < epoch or new.state == "broken":
            return False
        if new.state == "ready":
            await planner.release(old)
            return True
        await watch.changed()
