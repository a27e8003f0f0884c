"""A planner's calls to the nodes of a placement: lease, commit, release and delete, all nodes in parallel.

Refusals and nodes that do not answer are returned as values, not raised.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass

import trio

from meshinfer.base.errors import DeadlineExceeded, MeshinferError, PeerLost
from meshinfer.base.ids import InstanceId, NodeId
from meshinfer.node.this_node import ThisNode
from meshinfer.planning.plan import Plan
from meshinfer.seats.service import SeatService
from meshinfer.wire.codec import decode, encode
from meshinfer.wire.messages import (
    COMMIT,
    LEASE,
    Deletion,
    Done,
    Lease,
    LeaseAnswer,
    Placed,
    SeatRef,
)

log = logging.getLogger(__name__)

SILENCE = (PeerLost, DeadlineExceeded)
"""Errors which mean that the node did not answer."""
_ORDERED_SECONDS = 0.5
"""Time limit for leasing a placement's seats one node at a time, which prevents deadlock between planners.

The remaining nodes are then asked in parallel. With a higher limit, the first lease could expire before it is
committed.
"""


@dataclass(frozen=True, slots=True)
class Tried:
    """The result of an attempt to lease or commit all seats of a candidate plan."""

    why: str
    """Why leasing or committing the placement failed; empty if it succeeded."""
    epoch: int
    """The epoch that was tried last, or a newer one that a seat has seen."""
    silent: frozenset[NodeId] = frozenset()
    """The nodes that did not reply to the lease or commit call."""
    is_committed: bool = False
    """Whether commits were sent. If so, the older epoch's seats have ended, even if gossip still shows them."""
    deletion: Deletion | None = None
    """A deletion of the instance that a node reported. It happened after this attempt began, and voids the attempt."""
    is_stale: bool = False
    """Whether a node has seen a newer epoch than the one tried."""

    @property
    def succeeded(self) -> bool:
        return not self.why


class SeatCalls:
    """Sends lease, commit, release and delete calls to a placement's nodes. Calls to this node bypass the network."""

    def __init__(self, this_node: ThisNode, seats: SeatService) -> None:
        self._this_node = this_node
        self._seats = seats

    async def lease_all(
        self,
        instance_id: InstanceId,
        epoch: int,
        candidate: Plan,
        begun_epoch: int,
        seats: Sequence[int] = (),
        *,
        in_order: bool = False,
    ) -> tuple[int, Tried]:
        """Lease all seats of `candidate`, or only `seats`.

        With `in_order`, the nodes are asked one after another by id, until one refuses. Two planners that do so cannot
        each hold a lease that the other needs.

        Returns the highest epoch that a refusing node reported (0 if none did), and the result of the attempt.
        """
        silent: set[NodeId] = set()
        answers: dict[int, LeaseAnswer] = {}
        placement = candidate.placement

        async def lease(index: int, done: trio.Event) -> None:
            need_bytes = candidate.memory[index].need_bytes
            request = Lease(instance_id, epoch, placement, index, need_bytes, begun_epoch)
            try:
                answers[index] = await self._call_seat(placement.seats[index].node_id, LEASE, request, LeaseAnswer)
            except MeshinferError as error:
                answers[index] = LeaseAnswer(granted=False, why=str(error)[:2048])
                if isinstance(error, SILENCE):
                    silent.add(placement.seats[index].node_id)
            done.set()

        indices, deadline = seats or range(len(placement.seats)), trio.current_time() + _ORDERED_SECONDS
        async with trio.open_nursery() as nursery:
            for index in sorted(indices, key=lambda each: placement.seats[each].node_id) if in_order else indices:
                nursery.start_soon(lease, index, done := trio.Event())
                if in_order:
                    with trio.move_on_at(deadline):
                        await done.wait()
                    if not all(each.granted for each in answers.values()):
                        break
        refused = [(index, answer) for index, answer in sorted(answers.items()) if not answer.granted]
        why = "; ".join(f"{self._this_node.called(placement.seats[index].node_id)}: {a.why}" for index, a in refused)
        newest = max((answer.newest_epoch for answer in answers.values()), default=0)
        deleted = [(answer.newest_epoch, answer.is_automatic) for _, answer in refused if answer.is_deleted]
        deletion = Deletion(instance_id, *max(deleted)) if deleted else None
        return newest, Tried(why, epoch, frozenset(silent), deletion=deletion, is_stale=newest > 0)

    async def commit_all(self, placed: Placed, nodes: Collection[NodeId] = ()) -> Tried:
        """Commit on all nodes of the placement, or only on `nodes`."""
        ref = SeatRef(placed.instance_id, placed.epoch, placed.placement.placement_id)
        _, failures = await self.tell_all(nodes or placed.placement.node_ids, COMMIT, ref)
        silent = frozenset(node for node, error in failures.items() if isinstance(error, SILENCE))
        why = "; ".join(f"{self._this_node.called(node)}: {error}" for node, error in failures.items())
        return Tried(why, placed.epoch, silent, is_committed=True)

    async def tell_all(
        self, nodes: Iterable[NodeId], method: str, message: SeatRef | Deletion
    ) -> tuple[dict[NodeId, int], dict[NodeId, MeshinferError]]:
        """Send `message` to all `nodes` in parallel.

        Returns the bytes that each node has freed, and the errors of those that failed.
        """
        freed: dict[NodeId, int] = {}
        failures: dict[NodeId, MeshinferError] = {}

        async def notify(node: NodeId) -> None:
            try:
                freed[node] = (await self._call_seat(node, method, message, Done)).freed_bytes
            except MeshinferError as error:
                log.info("%s did not %s %s: %s", self._this_node.called(node), method, message.instance_id, error)
                failures[node] = error

        async with trio.open_nursery() as nursery:
            for node in nodes:
                nursery.start_soon(notify, node)
        return freed, dict(sorted(failures.items()))

    async def _call_seat[A: (LeaseAnswer, Done)](
        self, node: NodeId, method: str, message: Lease | SeatRef | Deletion, answer: type[A]
    ) -> A:
        """Send `message` to the seat service of `node`: over the network, or by a direct call if it is this node."""
        if node == self._this_node.node_id:
            local: object
            if isinstance(message, Lease):
                local = await self._seats.lease(message, node)
            elif isinstance(message, Deletion):
                local = await self._seats.delete(message)
            elif method == COMMIT:
                local = await self._seats.commit(message)
            else:
                local = await self._seats.release(message)
            assert isinstance(local, answer)
            return local
        timeout = self._this_node.settings.call_timeout_seconds
        return decode(answer, await self._this_node.mesh.call(node, method, encode(message), timeout))
