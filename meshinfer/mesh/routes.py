"""Supplies the router with members' addresses and relays, and connects through a relay if dials fail.

A relayed connection between two agents behaves like a direct one, so membership, calls, gossip and probes all work over
it. The connector keeps dialling a relayed peer, and a direct connection replaces the relayed one. `transport.router`
opens the sockets.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import Protocol

import trio
from trio import TaskStatus

from meshinfer.base.errors import MeshinferError
from meshinfer.base.ids import NodeId
from meshinfer.base.node_names import called
from meshinfer.mesh.addresses import nearness, worth_dialling
from meshinfer.mesh.dial_plan import ADDRESSES_PER_NODE
from meshinfer.mesh.view import View
from meshinfer.topology.link import Link
from meshinfer.transport.addresses import format_address, port_of
from meshinfer.transport.base import Transport
from meshinfer.transport.router import RELAYS_TRIED, Directory
from meshinfer.wire.messages import ChannelOffer
from meshinfer.wire.routes import RouteTicket

log = logging.getLogger(__name__)

DIRECT_FIRST_SECONDS = 1.0
"""Delay before trying a relay, so that direct dials go first. It is skipped for a node that was relayed before.

With a lower value, nodes that are merely slow to connect would be relayed.
"""
COURTESY_SECONDS = 0.5
"""Extra delay before the node with the higher id tries a relay, so that both ends do not connect at once."""
MAX_RETRY_SECONDS = 8.0


class Routing(Protocol):
    """The router's interface. `transport.router.Router` implements and documents it; simulations have their own."""

    async def run(self, directory: Directory, *, task_status: TaskStatus[None] = ...) -> None: ...
    def ticket(self, peer: NodeId, *, is_exact: bool = False) -> RouteTicket | None: ...
    def control_relay(self, peer: NodeId) -> NodeId | None: ...
    def channel_relay(self, peer: NodeId) -> NodeId | None: ...
    async def connect_through(self, relay: NodeId, peer: NodeId) -> None: ...


class Routes:
    """This node's routes to other members. Without a `router`, all routes are direct.

    Args:
        proven: returns the address at which a node was last dialled successfully.
    """

    def __init__(
        self, transport: Transport, router: Routing | None, view: View, proven: Callable[[NodeId], str | None]
    ) -> None:
        self._transport, self._router, self._view, self._proven = transport, router, view, proven
        self._nursery: trio.Nursery | None = None
        self._connecting: set[NodeId] = set()
        self._relayed: set[NodeId] = set()
        """Nodes whose latest connection was relayed."""

    async def run(self, *, task_status: TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        async with trio.open_nursery() as nursery:
            if self._router:
                await nursery.start(self._router.run, self)
            self._nursery = nursery
            task_status.started()
            try:
                await trio.sleep_forever()
            finally:
                self._nursery = None

    # --- queries --------------------------------------------------------------------------------

    def with_route(self, peer: NodeId, offer: ChannelOffer, *, is_exact: bool = False) -> ChannelOffer:
        """Add a `RouteTicket` to the connection details (`offer`) for a data channel to `peer`.

        The ticket lets the connecting side fall back to a reverse connection or a relay if a direct dial fails.
        """
        router = self._router if self._is_present(peer) else None
        return replace(offer, ticket=router.ticket(peer, is_exact=is_exact) if router else None)

    def relay_of(self, peer: NodeId) -> NodeId | None:
        """The member that relays channels to `peer`, if any."""
        return self._router.channel_relay(peer) if self._router else None

    def with_relays(self, links: Iterable[Link]) -> tuple[Link, ...]:
        return tuple(replace(link, relay=relay) if (relay := self.relay_of(link.target)) else link for link in links)

    def direct_peers(self) -> frozenset[NodeId]:
        """The peers whose connection is not relayed."""
        router, peers = self._router, self._transport.peers()
        return frozenset(peer for peer in peers if not router.control_relay(peer)) if router else peers

    def addresses(self, peer: NodeId, near: str = "") -> list[str]:
        """Return the addresses at which `peer` may be listening, sorted by closeness to the host `near`.

        Discovery hints are excluded, because anybody can send them.
        """
        heard, host = self._view.get(peer), self._transport.peer_host(peer)
        own = self._transport.addresses()
        announced = worth_dialling(heard.card.addresses if heard else (), ADDRESSES_PER_NODE)
        seen = format_address(host, port_of(announced)) if host and announced else None
        in_order = sorted(announced, key=lambda each: nearness(each, own))
        found = [each for each in dict.fromkeys((self._proven(peer), seen, *in_order)) if each]
        if near:
            prefix = format_address(near, 0).removesuffix("0")
            found.sort(key=lambda each: (not each.startswith(prefix), nearness(each, [f"{prefix}1"])))
        return found

    def relays(self, peer: NodeId) -> list[NodeId]:
        """The members that have direct links with this node and with `peer`, the shortest path first."""
        if not self._is_present(peer):
            return []
        found = [
            (heard.card.draining, first.rtt_seconds + second.rtt_seconds, first.target)
            for first in self._view.own.links
            if not first.relay and self._is_present(first.target) and (heard := self._view.get(first.target))
            for second in heard.links
            if second.target == peer and not second.relay
        ]
        return [relay for _, _, relay in sorted(found)]

    def called(self, peer: NodeId) -> str:
        return called(peer)

    def _is_present(self, node: NodeId) -> bool:
        heard = self._view.get(node)
        return heard is not None and not heard.card.leaving

    # --- the agents' connections ----------------------------------------------------------------

    def connected(self, peer: NodeId) -> None:
        self._relayed.discard(peer)
        if self._router and (relay := self._router.control_relay(peer)):
            self._relayed.add(peer)
            log.info("no direct connection with %s: %s relays", self.called(peer), self.called(relay))

    def want(self, node: NodeId) -> None:
        """Connect to `node` through a relay, unless a direct dial succeeds first. Returns at once."""
        if self._nursery and self._router and node not in self._connecting and self._relays_to_try(node):
            self._connecting.add(node)
            self._nursery.start_soon(self._connect, self._router, node, name=f"relay to {node}")

    def _relays_to_try(self, node: NodeId) -> list[NodeId]:
        peers = self._transport.peers()
        return [] if node in peers else [relay for relay in self.relays(node) if relay in peers][:RELAYS_TRIED]

    async def _connect(self, router: Routing, node: NodeId) -> None:
        try:
            await trio.sleep(0.0 if node in self._relayed else DIRECT_FIRST_SECONDS)
            await trio.sleep(COURTESY_SECONDS if self._transport.node_id > node else 0.0)
            failures = 0
            while relays := self._relays_to_try(node):
                try:
                    await router.connect_through(relays[failures % len(relays)], node)
                except MeshinferError as error:
                    log.debug("no relayed connection to %s: %s", node, error)
                    failures += 1
                await trio.sleep(min(0.1 + 0.1 * failures**2, MAX_RETRY_SECONDS))
        finally:
            self._connecting.discard(node)
