"""Waits until the seats' nodes have fetched their KV cache blocks (`failover.replicas.seat_blocks`).

The wait happens before an origin opens a session, before a planner replaces a working placement, and before a node
leaves. `planning.failover.restore.CacheWait` decides how long it lasts. A failure only ends the wait: missing blocks
are recomputed.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence

import trio

from meshinfer.base.errors import MeshinferError
from meshinfer.base.ids import InstanceId, NodeId
from meshinfer.failover.replicas.exchange import unless_silent
from meshinfer.failover.replicas.seat_blocks import POLL_SECONDS, REFRESH_SECONDS, SeatBlocks
from meshinfer.node.instances import Instance
from meshinfer.node.this_node import ThisNode
from meshinfer.planning.failover.restore import CacheLag, CacheWait
from meshinfer.prefix_cache.blocks import BLOCK_TOKENS
from meshinfer.topology.placement import Placement
from meshinfer.wire.blocks import AWAIT_BLOCKS, AwaitBlocks, Awaited, ConversationDigests
from meshinfer.wire.codec import decode, encode

log = logging.getLogger(__name__)

CALL_SECONDS = REFRESH_SECONDS + POLL_SECONDS + 1.0
CALLS_AT_ONCE = 4
"""Maximum concurrent long polls to one node, which accepts only 16 concurrent calls from each peer."""


class BlockWaits:
    """Waits for seats to fetch their cache blocks. `own` handles the waits for this node's own seats."""

    def __init__(self, this_node: ThisNode, own: SeatBlocks) -> None:
        self._node, self.own = this_node, own
        self._slots = defaultdict[NodeId, trio.Semaphore](lambda: trio.Semaphore(CALLS_AT_ONCE))
        self._settled: dict[InstanceId, tuple[int, set[int]]] = {}
        """For each instance: an epoch, and the seats that have fetched all their KV blocks in that epoch."""

    async def for_session(
        self,
        instance: Instance,
        token_ids: Sequence[int],
        before: Instance | None,
        waiting: Callable[[], None],
        *,
        has_moved: bool = False,
        salt: str = "",
    ) -> None:
        """Wait until the seats have fetched the KV blocks of a session that is about to open.

        `before` is the instance on which the session ran previously, if any. `has_moved` means that another instance
        has cached more of the conversation. Even seats that had finished fetching must then fetch again.
        """
        if len(token_ids) <= BLOCK_TOKENS:
            return
        epoch, settled = self._settled.get(instance.instance_id, (None, set[int]()))
        if epoch != instance.epoch:
            present = {each.instance_id for each in self._node.instances()}
            self._settled = {key: each for key, each in self._settled.items() if key in present}
            _, settled = self._settled[instance.instance_id] = instance.epoch, set[int]()
        placement = instance.placement
        fetching = {index for index in range(len(placement.seats)) if has_moved or index not in settled}
        seats = _new_seats(before.placement, placement) if before else fetching
        if seats:
            awaited: Awaited = "resumed" if before or has_moved else "prompt"
            settled |= await self._wait(placement, seats, awaited, ConversationDigests.of(token_ids, salt), waiting)

    async def for_move(self, old: Placement, new: Placement) -> None:
        """Wait, while `old` serves, until the seats that `new` adds have the active conversations' KV blocks."""
        await self._wait(new, _new_seats(old, new), "running")

    async def for_leaving(self, old: Placement, new: Placement) -> None:
        """Wait until the seats that take over this node's layers have fetched the KV blocks of all conversations."""
        own = [seat for seat in old.seats if seat.node_id == self._node.node_id]
        heirs = (i for i, seat in enumerate(new.seats) if any(seat.start < s.end and s.start < seat.end for s in own))
        if self._node.own_card().stores_cache:
            await self._wait(new, heirs, "all")

    async def _wait(
        self,
        placement: Placement,
        seats: Iterable[int],
        awaited: Awaited,
        conversation: ConversationDigests | None = None,
        waiting: Callable[[], None] = lambda: None,
    ) -> set[int]:
        """Wait for `seats` to fetch the `awaited` KV blocks. Return the seats that have nothing left to fetch."""
        settled, cards = set[int](), self._node.mesh.topology().by_id

        async def wait_for(index: int) -> None:
            request, wait = AwaitBlocks(placement, index, awaited, conversation), CacheWait()
            while wait.goes_on(lag := await self._ask(request), trio.current_time()):
                waiting()
            if lag.is_settled:
                settled.add(index)

        async with trio.open_nursery() as nursery:
            for index in sorted(seats):
                if (card := cards.get(placement.seats[index].node_id)) and card.stores_cache:
                    nursery.start_soon(wait_for, index)
        return settled

    async def _ask(self, request: AwaitBlocks) -> CacheLag:
        """Long-poll a seat's node for the KV blocks that it still lacks. Stop if the node becomes unresponsive."""
        node_id, mesh, lag = request.placement.seats[request.seat_index].node_id, self._node.mesh, CacheLag()

        async def call() -> None:
            nonlocal lag
            try:
                if node_id == self._node.node_id:
                    lag = await self.own.hurry(request)
                else:
                    async with self._slots[node_id]:
                        lag = decode(CacheLag, await mesh.call(node_id, AWAIT_BLOCKS, encode(request), CALL_SECONDS))
            except MeshinferError as error:
                log.info("not waiting for the cached blocks of %s: %s", self._node.called(node_id), error)

        await unless_silent(self._node, node_id, call)
        return lag


def _new_seats(old: Placement, new: Placement) -> set[int]:
    return {index for index, seat in enumerate(new.seats) if seat not in old.seats}
