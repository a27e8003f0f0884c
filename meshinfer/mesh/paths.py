"""Keeps the traffic with each neighbour on the path that `mesh.links` has chosen.

When the chosen path changes, the agents' control connection switches to it first, and open data channels switch
afterwards (`transport.router`). The failure detector's pings therefore test the same path that inference uses. If the
pings get no reply, the neighbour's other addresses are tried before it counts as lost.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Collection, Iterable
from dataclasses import dataclass, replace
from functools import partial

import trio

from meshinfer.base.errors import MeshinferError
from meshinfer.base.ids import NodeId
from meshinfer.base.ticks import sleep_to_tick
from meshinfer.mesh.links.prober import LinkProber
from meshinfer.system.network.adapters import network_adapters
from meshinfer.system.network.sockets import has_lost_address, own_host_towards
from meshinfer.topology.link import Link
from meshinfer.transport.base import Transport
from meshinfer.transport.router import MOVE_RETRY_SECONDS, Router

log = logging.getLogger(__name__)

POLL_SECONDS = 1.0
COURTESY_SECONDS = 2.0
"""Delay before the node with the higher id reconnects over a better path, so both ends do not dial at once."""
SEARCH_SECONDS = 0.6
"""Time allowed for trying a silent peer's other addresses before requests and seats treat it as suspect.

Raising it delays failovers.
"""
FOUND_SECONDS = 1.5
"""Extra time before a silent peer is treated as suspect, once it has replied at another address.

It covers the handshake and a ping on the new path.
"""


@dataclass(slots=True)
class _Neighbour:
    reached: str | None = None
    """The peer's host to which this node last switched the control connection.

    It is cleared once the connection is seen on the chosen path. If it stays set, the connection has switched away
    again, so the two ends disagree on the path.
    """
    not_before: float = 0.0
    is_moving: bool = False
    own_host: str = ""
    """The local IP address of the agent's control connection to this neighbour."""


class PathFollower:
    """Switches each control connection to the best measured path, or away from a path that falls silent.

    It also supplies the router with the peer address that open channels should use.

    Args:
        silent: returns the members that currently do not reply.
        ping: pings a neighbour at once.
    """

    def __init__(
        self,
        transport: Transport,
        router: Router,
        prober: LinkProber,
        *,
        silent: Callable[[], Collection[NodeId]],
        ping: Callable[[NodeId], None],
    ) -> None:
        self._transport, self._router, self._prober = transport, router, prober
        self._silent, self._ping = silent, ping
        self._neighbours: dict[NodeId, _Neighbour] = {}
        self._searches_until: dict[NodeId, float] = {}
        self._nursery: trio.Nursery | None = None
        router.host_in_use = self.host_in_use

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            try:
                while True:
                    await sleep_to_tick(POLL_SECONDS)
                    known = self._neighbours
                    self._neighbours = {peer: known.get(peer) or _Neighbour() for peer in self._transport.peers()}
                    for peer, neighbour in self._neighbours.items():
                        self._follow(peer, neighbour)
            finally:
                self._nursery = None

    def host_in_use(self, peer: NodeId) -> str | None:
        """Return the host at which channels should reach `peer`.

        None if there is no direct control connection, or if that connection has not yet switched to the chosen path.
        """
        chosen, connected = self._prober.best_host(peer), self._transport.peer_host(peer)
        if not connected or chosen in {None, connected}:
            return connected
        return chosen if self._neighbours.get(peer, _Neighbour()).reached == chosen else None

    def with_interfaces(self, links: Iterable[Link]) -> tuple[Link, ...]:
        """`links`, each with the name of the adapter that carries it."""
        names = {str(address.ip): each.name[:64] for each in network_adapters() for address in each.addresses}

        def interface(peer: NodeId) -> str:
            host = self.host_in_use(peer) or self._transport.peer_host(peer)
            return names.get(own, "") if host and (own := own_host_towards(host)) != host else ""

        return tuple(link if link.relay else replace(link, interface=interface(link.target)) for link in links)

    def connected(self, peer: NodeId) -> None:
        """Start tracking the network path to `peer`, which has just connected, possibly not over the best path."""
        self._neighbours[peer] = _Neighbour(not_before=trio.current_time() + COURTESY_SECONDS)

    def suspected(self, peer: NodeId) -> None:
        """Try the other addresses of a `peer` that has stopped replying, in case a cable was pulled."""
        self._searches_until = {each: self._searches_until[each] for each in self.searching()}
        if self._search(peer):
            self._searches_until[peer] = trio.current_time() + SEARCH_SECONDS
        elif (own := self._neighbours.get(peer, _Neighbour()).own_host) and has_lost_address(own):
            # Windows closes a pulled cable's connections, so wait for the re-dial, which tries the other addresses.
            self._searches_until[peer] = trio.current_time() + FOUND_SECONDS

    def searching(self) -> set[NodeId]:
        """The suspected nodes whose other addresses are still being tried."""
        return {peer for peer, until in self._searches_until.items() if trio.current_time() < until}

    def _search(self, peer: NodeId) -> bool:
        if (host := self._transport.peer_host(peer)) and own_host_towards(host) != host:
            self._start(peer, partial(self._leave, peer, host))
            return True
        return False

    def reconsider(self, peer: NodeId) -> None:
        """Re-route the channels to `peer`, whose control connection may have switched to another path.

        This happens at once, because a step may be blocked on the old path.
        """
        self._prober.note_connection(peer)
        self._router.reconsider()

    def _follow(self, peer: NodeId, neighbour: _Neighbour) -> None:
        self._prober.note_connection(peer)
        chosen, connected, now = self._prober.best_host(peer), self._transport.peer_host(peer), trio.current_time()
        neighbour.own_host = (connected and own_host_towards(connected)) or neighbour.own_host
        if peer in self._silent():
            self._search(peer)
        elif connected and chosen in {None, connected}:
            neighbour.reached, neighbour.not_before = None, 0.0
        elif now < neighbour.not_before:
            return
        elif self._router.control_relay(peer):
            # Retry a direct connection to the relayed peer here, because the connector backs off to one dial a minute.
            neighbour.not_before = now + MOVE_RETRY_SECONDS
            self._start(peer, partial(self._router.leave, peer, "", lambda: bool(self._router.control_relay(peer))))
        elif chosen and chosen not in {neighbour.reached, own_host_towards(chosen)}:
            if self._transport.node_id > peer and not neighbour.not_before:
                neighbour.not_before = now + COURTESY_SECONDS
            else:
                neighbour.not_before = now + MOVE_RETRY_SECONDS
                self._start(peer, partial(self._move, peer, neighbour, chosen))

    async def _move(self, peer: NodeId, neighbour: _Neighbour, host: str) -> None:
        await self._router.move(peer, host)
        neighbour.reached = host

    async def _leave(self, peer: NodeId, host: str) -> None:
        def on_answer() -> bool:
            self._searches_until[peer] = trio.current_time() + FOUND_SECONDS
            return peer in self._silent() and self._transport.peer_host(peer) == host

        await self._router.leave(peer, host, on_answer)
        if self._transport.peer_host(peer) != host:
            self._neighbours[peer] = _Neighbour()
            self._ping(peer)
        else:
            self._searches_until.pop(peer, None)

    def _start(self, peer: NodeId, move: Callable[[], Awaitable[None]]) -> None:
        neighbour = self._neighbours.setdefault(peer, _Neighbour())

        async def run() -> None:
            try:
                await move()
                self.reconsider(peer)
            except MeshinferError as error:
                log.debug("the connection to %s stays on its path: %s", peer, error)
            finally:
                neighbour.is_moving = False

        if self._nursery and not neighbour.is_moving:
            neighbour.is_moving = True
            self._nursery.start_soon(run, name=f"move the connection to {peer}")
