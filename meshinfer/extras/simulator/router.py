"""A simulated `transport.router`, with the real router's route choices and delays but without sockets."""

from __future__ import annotations

import trio
from trio import TaskStatus

from meshinfer.base.errors import PeerLost
from meshinfer.base.ids import NodeId
from meshinfer.extras.simulator.network import SimTransport
from meshinfer.transport.dialling import OWN_PORT_SECONDS, ROUTE_SECONDS
from meshinfer.transport.router import DIALLED_BACK, DIRECT, RELAY_AFTER_SECONDS, Directory, Route
from meshinfer.wire.routes import RouteTicket

SILENT_SECONDS = 3.5
"""The time after which the real transport closes a silent connection.

The simulation closes such a connection only if a relayed connection can replace it.
"""
_RETRY_SECONDS = 0.05


class SimRouter:
    """The simulated router of one node. Implements `mesh.routes.Routing`."""

    def __init__(self, transport: SimTransport) -> None:
        self._transport, self._network, self._own = transport, transport.network, transport.node_id
        self._routes: dict[NodeId, Route] = {}
        self._directory: Directory

    async def run(self, directory: Directory, *, task_status: TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        self._directory, self._network.routers[self._own] = directory, self
        task_status.started()
        async with trio.open_nursery() as nursery:
            while True:
                await self._network.silenced.park()
                nursery.start_soon(self._close_silent)

    def ticket(self, peer: NodeId, *, is_exact: bool = False) -> RouteTicket:
        return RouteTicket("simulated", bytes(32), peer, is_exact=is_exact)

    def control_relay(self, peer: NodeId) -> NodeId | None:
        return self._network.relay_of(self._own, peer)

    def channel_relay(self, peer: NodeId) -> NodeId | None:
        return self.control_relay(peer) or self._routes.get(peer, DIRECT).relay

    async def connect_through(self, relay: NodeId, peer: NodeId) -> None:
        await trio.sleep(2 * self._network.delay_seconds(relay))
        other = self._network.running(peer)
        if other is None or not self._can_relay(relay, peer):
            await trio.sleep(ROUTE_SECONDS if other else 0)
            raise PeerLost(f"{relay} cannot relay")
        if not self._transport.proves_membership_to(other):
            raise PeerLost(f"{peer} is of another mesh")
        self._network.connect(self._transport, other, "", relay)

    async def find(self, peer: NodeId) -> NodeId | None:
        """Wait until a channel to `peer` has a route, and return its relay. The caller sets the deadline."""
        began = trio.current_time()
        while (route := self._open_route(peer, trio.current_time() - began)) is None:  # noqa: ASYNC110 - virtual time
            await trio.sleep(_RETRY_SECONDS)
        self._routes[peer] = DIRECT if self.control_relay(peer) else route
        return route.relay

    def _open_route(self, peer: NodeId, waited_seconds: float) -> Route | None:
        known = self.channel_relay(peer)
        if self._opens(self._own, peer):
            if self._network.accepts(peer):
                return DIRECT
            is_due = self._routes.get(peer, DIRECT) != DIRECT or waited_seconds >= OWN_PORT_SECONDS
            return DIALLED_BACK if is_due else None
        due = (each for each in self._directory.relays(peer) if each == known or waited_seconds >= RELAY_AFTER_SECONDS)
        return next((Route("relayed", relay) for relay in due if self._can_relay(relay, peer)), None)

    def _passes(self, one: NodeId, other: NodeId, relay: NodeId | None = None) -> bool:
        return self._network.passes(one, other, relay=relay) and self._network.passes(other, one, relay=relay)

    def _opens(self, source: NodeId, target: NodeId) -> bool:
        """Whether `source` can dial `target`, or ask it to dial back."""
        network = self._network
        dials_back = network.accepts(source) and network.connection(source, target) is not None
        return self._passes(source, target) and (network.accepts(target) or dials_back)

    def _can_relay(self, relay: NodeId, peer: NodeId) -> bool:
        legs = ((self._own, relay), (relay, peer))
        return all(self._network.connection(*leg) and self._opens(*leg) for leg in legs)

    async def _close_silent(self) -> None:
        await trio.sleep(SILENT_SECONDS)
        for peer in sorted(self._transport.peers()):
            is_silent = not self._passes(self._own, peer, self.control_relay(peer))
            if is_silent and any(self._can_relay(relay, peer) for relay in self._directory.relays(peer)):
                self._network.disconnect(self._own, peer)
