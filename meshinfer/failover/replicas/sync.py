"""Replicates the KV cache blocks of the seats that this node backs up into its own block store."""

from __future__ import annotations

from collections.abc import Callable

import trio

from meshinfer.base.ids import NodeId, PlacementId
from meshinfer.base.ticks import sleep_to_tick
from meshinfer.failover.replicas.exchange import BlockExchange
from meshinfer.failover.replicas.replica import Replica
from meshinfer.node.this_node import ThisNode
from meshinfer.planning.failover.replicas import backup_report, replica_node
from meshinfer.topology.card import ReplicaReport
from meshinfer.wire.blocks import CacheScope

LOOK_SECONDS = 1.0
"""How often replicas are started or stopped to match the placements, and their lag is published."""
MOST_REPLICAS = 64
"""Maximum number of KV cache replicas on one node, equal to the length limit of `NodeCard.replicas`."""

_Followed = tuple[NodeId, CacheScope]


class CacheSync:
    """Runs this node's cache replicas. `is_busy` returns whether local runners have sessions."""

    def __init__(self, this_node: ThisNode, is_busy: Callable[[], bool]) -> None:
        self._node = this_node
        self.exchange = BlockExchange(this_node, is_busy)

    async def run(self) -> None:
        """Replicate the KV blocks of each seat that this node backs up, until cancelled. Copied blocks are kept."""
        running: dict[_Followed, tuple[Replica, trio.CancelScope]] = {}
        announced: tuple[ReplicaReport, ...] = ()

        async def follow(replica: Replica, scope: trio.CancelScope) -> None:
            with scope:
                await replica.run()

        async with trio.open_nursery() as nursery:
            while True:
                seats = await self._replicated_seats()
                for followed in [each for each in running if each not in seats.values()]:
                    running.pop(followed)[1].cancel()
                for followed in seats.values():
                    if followed not in running:
                        running[followed] = Replica(self._node, self.exchange, *followed), trio.CancelScope()
                        nursery.start_soon(follow, *running[followed], name="replica")
                silent = self._node.mesh.doubtful() | self._node.mesh.out_of_reach()
                lags = ((seat, running[each][0].lag) for seat, each in seats.items() if each[0] not in silent)
                reports = tuple(ReplicaReport(*seat, *lag) for seat, lag in lags if lag is not None)
                if reports != announced:
                    announced = reports
                    self._node.announce(replicas=reports)
                self.exchange.drop_abandoned()
                await sleep_to_tick(LOOK_SECONDS)

    async def _replicated_seats(self) -> dict[tuple[PlacementId, int], _Followed]:
        """Return the source and scope of each seat that this node replicates, by placement id and seat index."""
        own_id, cards = self._node.node_id, self._node.mesh.topology().nodes
        own_card = self._node.own_card()
        candidates = [
            (instance.placement, index)
            for instance in self._node.instances()
            for index, seat in enumerate(instance.placement.seats)
            if backup_report(own_card, instance.placement, seat) and self.exchange.may_fetch_from(seat.node_id)
        ]

        def followed() -> dict[tuple[PlacementId, int], _Followed]:
            own = [(each, index) for each, index in candidates if replica_node(each, index, cards) == own_id]
            return {
                (each.placement_id, index): (each.seats[index].node_id, CacheScope.of_seat(each, index))
                for each, index in own[:MOST_REPLICAS]
            }

        # Use a thread: choosing a seat's backup node takes 7 ms in a mesh of 1,000 nodes.
        return await self._node.in_thread(followed) if candidates else {}
