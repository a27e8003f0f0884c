"""Brings blocks from other nodes' stores into this one: continuously for replicas, and at once for a seat that moves here."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable, Collection
from dataclasses import dataclass

import trio

from meshinfer.base.errors import MeshinferError
from meshinfer.base.ids import NodeId, PlacementId
from meshinfer.base.ticks import sleep_to_tick
from meshinfer.models.transfer.exchange import SMALL_NETWORK_SHARE
from meshinfer.planning.replicas import replica_node
from meshinfer.planning.restore import transfer_seconds
from meshinfer.serving.caches.catalogue import RECENT_SECONDS, Want
from meshinfer.serving.caches.exchange import BlockExchange
from meshinfer.serving.caches.pulling import Pull
from meshinfer.serving.caches.replica import Replica
from meshinfer.serving.this_node import ThisNode
from meshinfer.topology.card import NodeCard, ReplicaReport
from meshinfer.topology.placement import Placement
from meshinfer.wire.blocks import CacheScope, Cursor

log = logging.getLogger(__name__)

LOOK_SECONDS = 1.0
"""How often the replicas are matched with the placements, and reported on the card."""
MOST_REPLICAS = 64
"""The limit of `NodeCard.replicas`."""
MOST_ASKED = 12
"""Nodes that `plan` asks. In a larger mesh, those that run or replicate the model go first."""
LIST_SECONDS = 1.0
"""`plan` leaves out a node that takes longer for one page of its list. Raising it lets a frozen node prolong a failover."""

_Followed = tuple[NodeId, CacheScope]


@dataclass(frozen=True, slots=True)
class FetchPlan:
    """What other nodes have of the recent conversations for a seat, and this node lacks. False if that is nothing."""

    scope: CacheScope
    wants: tuple[Want, ...] = ()
    """The most recently used conversation first, and in each one parents before children. A caller may fetch only some."""
    tokens: int = 0
    """Positions that would be computed again without them."""
    seconds: float = 0.0
    """The predicted time of the transfer."""
    cleared_at: float = 0.0
    """See `Batch.cleared_at`."""

    def __bool__(self) -> bool:
        return bool(self.wants)

    @property
    def size_bytes(self) -> int:
        return sum(want.size_bytes for want in self.wants)


class CacheSync:
    """This node's replicas and urgent pulls. `is_busy` says whether its runners have sessions."""

    def __init__(self, this_node: ThisNode, is_busy: Callable[[], bool]) -> None:
        self._node = this_node
        self.exchange = BlockExchange(this_node, is_busy)

    # --- urgent pulls ---------------------------------------------------------------------------

    async def plan(
        self,
        placement: Placement,
        seat_index: int,
        sources: Collection[NodeId] | None = None,
        recent_seconds: float = RECENT_SECONDS,
    ) -> FetchPlan:
        """Ask other nodes what they have for a seat: `sources`, or by default those that may have the model. Never raises.

        A conversation counts if it was used at most `recent_seconds` before the latest one.
        """
        scope = CacheScope.of_seat(placement, seat_index)
        if not self._node.own_card().stores_cache:
            return FetchPlan(scope)
        pull = await Pull.begin(self._node, self.exchange, scope)

        async def ask(node_id: NodeId) -> None:
            try:
                await pull.list_from(node_id, Cursor(), 0.0, LIST_SECONDS)
            except MeshinferError as error:
                log.info("%s lists no blocks of %s: %s", self._node.called(node_id), placement.model_id, error)

        async with trio.open_nursery() as nursery:
            for node_id in self._sources(placement, sources):
                nursery.start_soon(ask, node_id)
        await pull.compare(since=pull.catalogue.used_at - recent_seconds)
        sizes, topology = Counter[NodeId](), self._node.mesh.topology()
        for want in pull.wants:
            sizes[want.node_id] += want.size_bytes
        live = sizes.keys() & topology.by_id.keys()
        seconds = sum(
            transfer_seconds(topology, node_id, self._node.node_id, sizes[node_id]) for node_id in sorted(live)
        )
        return FetchPlan(scope, tuple(pull.wants), pull.catalogue.behind_tokens(pull.wants), seconds, pull.cleared_at)

    async def fetch(self, plan: FetchPlan, deadline: float, *, urgent: bool = True) -> bool:
        """Fetch until `deadline`, on trio's clock. Returns whether all has arrived; what has, stays. Never raises.

        An `urgent` transfer runs at full speed. Any other one gives way to inference, as a replica does.
        """
        pull, has = Pull(self._node, self.exchange, plan.scope, plan.cleared_at), self._node.block_store.has
        pull.wants = await self._node.in_thread(lambda: [w for w in plan.wants if not has(*w.key, w.block.part.layers)])

        async def fetch_from(node_id: NodeId) -> None:
            try:
                while pull.wants_from(node_id):
                    await pull.fetch_batch(node_id, 1.0 if urgent else SMALL_NETWORK_SHARE)
            except MeshinferError as error:
                log.info("%s sends no blocks of %s: %s", self._node.called(node_id), pull.scope.model_id, error)

        with trio.move_on_at(deadline):
            async with trio.open_nursery() as nursery:
                for node_id in sorted({want.node_id for want in pull.wants}):
                    nursery.start_soon(fetch_from, node_id)
        return not (pull.wants or pull.unmet or pull.has_missed)

    def _sources(self, placement: Placement, only: Collection[NodeId] | None) -> list[NodeId]:
        def rank(card: NodeCard) -> tuple[bool, bool]:
            runs = any(each.model_id == placement.model_id for each in (*card.placements, *(card.backups or ())))
            stores = any(each.model_id == placement.model_id for each in (*card.models, *card.parts, *card.rank_parts))
            return not runs, not stores

        silent = self._node.mesh.doubtful() | self._node.mesh.out_of_reach() | {self._node.node_id}
        cards = sorted(self._node.mesh.topology().nodes, key=rank)
        nodes = (
            card.node_id for card in cards if card.node_id not in silent and (only is None or card.node_id in only)
        )
        return list(filter(self.exchange.may_fetch_from, nodes))[:MOST_ASKED]

    # --- replicas -------------------------------------------------------------------------------

    async def run(self) -> None:
        """Keep a replica of each seat whose backup this node is, until cancelled. Its blocks stay when a replica ends."""
        running: dict[_Followed, tuple[Replica, trio.CancelScope]] = {}
        announced: tuple[ReplicaReport, ...] = ()

        async def follow(replica: Replica, scope: trio.CancelScope) -> None:
            with scope:
                await replica.run()

        async with trio.open_nursery() as nursery:
            while True:
                seats = self._replicated_seats()
                for followed in [each for each in running if each not in seats.values()]:
                    running.pop(followed)[1].cancel()
                for followed in seats.values():
                    if followed not in running:
                        running[followed] = Replica(self._node, self.exchange, *followed), trio.CancelScope()
                        nursery.start_soon(follow, *running[followed], name="replica")
                lags = ((seat, running[followed][0].lag) for seat, followed in seats.items())
                reports = tuple(ReplicaReport(*seat, *lag) for seat, lag in lags if lag is not None)
                if reports != announced:
                    announced = reports
                    self._node.announce(replicas=reports)
                await sleep_to_tick(LOOK_SECONDS)

    def _replicated_seats(self) -> dict[tuple[PlacementId, int], _Followed]:
        """The sources and scopes that this node follows, by placement id and seat index."""
        if not self._node.own_card().stores_cache:
            return {}
        cards = self._node.mesh.topology().nodes
        seats = [
            ((placement.placement_id, index), (seat.node_id, CacheScope.of_seat(placement, index)))
            for placement in (instance.placement for instance in self._node.instances())
            for index, seat in enumerate(placement.seats)
            if seat.node_id != self._node.node_id
            and self.exchange.may_fetch_from(seat.node_id)
            and replica_node(placement, index, cards) == self._node.node_id
        ]
        return dict(seats[:MOST_REPLICAS])
