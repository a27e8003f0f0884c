"""Prepares the next placement of an instance while its present epoch still serves: first the layers, then the KV caches."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import trio

from meshinfer.base.errors import Refused
from meshinfer.base.ids import NodeId
from meshinfer.failover.next_placements import WARM_STATES
from meshinfer.failover.replicas.awaiting import BlockWaits
from meshinfer.node.instances import AHEAD, Instance, report_of
from meshinfer.node.this_node import ThisNode
from meshinfer.planning.plan import Plan
from meshinfer.seats.calls import SeatCalls, Tried
from meshinfer.topology.placement import Placement
from meshinfer.wire.messages import RELEASE, Placed, SeatRef

RENEW_SECONDS = 10.0
"""Renewal interval for the memory leases of seats that are preloaded for a move. A lease expires after 30 s."""


class LoadingAhead:
    """Preloads the new seats of an instance's next placement while the current one serves. Runs on the planner."""

    def __init__(self, this_node: ThisNode, calls: SeatCalls, waits: BlockWaits | None) -> None:
        self._this_node, self._calls, self._waits = this_node, calls, waits

    async def prepare(
        self,
        old: Instance,
        epoch: int,
        candidate: Plan,
        begun_epoch: int,
        seconds: float,
        *,
        is_voluntary: bool = False,
    ) -> Tried:
        """Load the new seats of `candidate`, and let them fetch the active KV caches, for at most `seconds`.

        A node that already has a seat in `old` fetches only KV blocks. It cannot load its new layers yet, because it
        has no memory for both seats.

        A voluntary move fails as soon as one of its nodes pauses or leaves. A hand-over continues, because its own node
        has little time left.

        Raises:
            Refused: `old` broke or was replaced meanwhile. The layers loaded so far are kept for its repair.
        """
        placement, tried = candidate.placement, Tried("", epoch)
        seats = [index for index, seat in enumerate(placement.seats) if seat.node_id not in old.placement.node_ids]
        nodes = {placement.seats[index].node_id for index in seats}
        if seats:
            _, tried = await self._calls.lease_all(old.instance_id, AHEAD, candidate, begun_epoch, seats)
        if seats and tried.succeeded:
            tried = await self._calls.commit_all(Placed(old.instance_id, AHEAD, placement), nodes)

        async def renew() -> None:
            while seats:
                await trio.sleep(RENEW_SECONDS)
                await self._calls.lease_all(old.instance_id, AHEAD, candidate, begun_epoch, seats)

        async def wait(scope: trio.CancelScope) -> None:
            watch = self._this_node.mesh.changes()
            while not self._are_loaded(old, placement, seats):
                await watch.changed()
            if self._waits is not None:
                await self._waits.for_move(old.placement, placement)
            scope.cancel()

        if tried.succeeded:
            with trio.move_on_after(seconds) as waiting:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(renew)
                    nursery.start_soon(wait, waiting)
                    failure = await self._failure(old, placement, seats, placement.node_ids if is_voluntary else ())
                    nursery.cancel_scope.cancel()
                if failure is None:
                    raise Refused(
                        f"instance {old.instance_id} broke, or was replaced or deleted, while its seats were handed over",
                        do="nothing: a repair leaves this node out",
                    )
                tried = failure
        if not tried.succeeded:
            ref = SeatRef(old.instance_id, AHEAD, placement.placement_id, "its loading failed")
            await self._calls.tell_all(nodes - tried.silent, RELEASE, ref)
        return replace(tried, epoch=epoch, is_committed=False, deletion=None)

    def _are_loaded(self, old: Instance, placement: Placement, seats: Sequence[int]) -> bool:
        topology = self._this_node.mesh.topology()
        reports = (report_of(topology, old.instance_id, AHEAD, placement, index) for index in seats)
        return all(report is not None and report.state in WARM_STATES for report in reports)

    async def _failure(
        self, old: Instance, placement: Placement, seats: Sequence[int], needed: Sequence[NodeId]
    ) -> Tried | None:
        """Wait until one of `seats` fails to load, or a `needed` node pauses or leaves, and return the cause.

        Returns None if `old` breaks or disappears first.
        """
        watch = self._this_node.mesh.changes()
        while True:
            topology = self._this_node.mesh.topology()
            for index in seats:
                node, report = (
                    placement.seats[index].node_id,
                    report_of(topology, old.instance_id, AHEAD, placement, index),
                )
                if node not in topology.by_id:
                    return Tried(f"{self._this_node.called(node)} is gone", AHEAD, frozenset((node,)))
                if report is not None and report.state == "failed":
                    return Tried(f"{self._this_node.called(node)}: {report.error}", AHEAD)
            for node in needed:
                if node in topology.by_id and topology.by_id[node].takes_nothing:
                    return Tried(f"{self._this_node.called(node)} takes no layers now", AHEAD)
            same = self._this_node.instance(old.instance_id, old.epoch)
            if not same or same.state == "broken":
                return None
            await watch.changed()
