"""Measures links that a planner needs and no node measures yet, by connecting their two nodes.

In a large mesh not every pair is measured. Each node publishes a network coordinate (`mesh.links.coordinates`), from
which the link of any pair can be estimated (`Topology.link_or_estimate`); a planner then requests measurements of the
few links that its candidates use. So the cost per node does not grow with the mesh.

Only the two nodes of a link can measure it, so a request for a link between other nodes is sent to that link's source
node. Each node remembers the links that it was recently asked to measure. These have priority if its announcement
cannot hold all its links.
"""

from __future__ import annotations

import logging
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable

import trio

from meshinfer.base.errors import MeshinferError
from meshinfer.base.ids import NodeId
from meshinfer.base.nurseries import TaskHost
from meshinfer.mesh.neighbours import FULL_MESH_NODES
from meshinfer.topology.graph import Topology
from meshinfer.transport.base import Transport
from meshinfer.wire.codec import decode, encode
from meshinfer.wire.messages import LINKS_WANTED, Done, LinksWanted

log = logging.getLogger(__name__)

CALL_SECONDS = 3.0
MAX_WANTED = 16
"""Maximum extra nodes to connect to at planners' requests, beyond the usual dozen connections in a large mesh."""
WANTED_APART_SECONDS = 30.0
CONNECT_SECONDS = 1.0
"""Time allowed for connecting to a node before asking it a second time to measure its links."""


class FarLinks(TaskHost):
    """Requests measurements of links between unconnected nodes, at this node and at others."""

    def __init__(
        self,
        transport: Transport,
        *,
        topology: Callable[[], Topology],
        dial: Callable[[NodeId], None],
        on_more_to_tell: Callable[[], None],
    ) -> None:
        """Args:
        transport: for calls between agents.
        topology: all live nodes.
        dial: starts connecting to a node.
        on_more_to_tell: called when a planner requests an existing link, which gives it priority in announcements.
        """
        self._transport, self._topology, self._dial = transport, topology, dial
        self._own = transport.node_id
        self._on_priority_change = on_more_to_tell
        self._wanted: OrderedDict[NodeId, None] = OrderedDict()
        """The nodes to which planners want links measured, oldest request first. At most `MAX_WANTED` are kept."""
        self._asked_at: dict[NodeId, float] = {}
        """When this node last sent a link measurement request to each other node."""
        transport.serve(LINKS_WANTED, self._on_wanted)

    def want(self, pairs: Iterable[tuple[NodeId, NodeId]]) -> None:
        """Request measurements of the links between these node `pairs`, except for links that are already announced."""
        known, now = self._topology().link_between, trio.current_time()
        by_source: dict[NodeId, set[NodeId]] = {}
        for one, other in pairs:
            for source, target in ((one, other), (other, one)):  # each end publishes its own direction
                if source != target and (source, target) not in known:
                    by_source.setdefault(source, set()).add(target)
        for source, targets in sorted(by_source.items()):
            if source == self._own:
                self._connect_to(targets)
            elif self._nursery is not None and now - self._asked_at.get(source, float("-inf")) >= WANTED_APART_SECONDS:
                self._asked_at = {node: at for node, at in self._asked_at.items() if now - at < WANTED_APART_SECONDS}
                self._asked_at[source] = now
                self._nursery.start_soon(self._ask_to_measure, source, tuple(sorted(targets)[:MAX_WANTED]))

    def asked_for(self) -> Collection[NodeId]:
        """Return the nodes to which planners recently asked this node to measure links, at most `MAX_WANTED`."""
        return self._wanted.keys()

    def _connect_to(self, targets: Iterable[NodeId]) -> None:
        """Connect to `targets`, so that the links to them are measured like those to any neighbour.

        The node with the lower id probes each link, and both nodes publish it.
        """
        connected = self._transport.peers()
        for target in sorted(targets):
            is_new = target not in self._wanted
            self._wanted[target] = None
            self._wanted.move_to_end(target)
            has_capacity = len(connected) < FULL_MESH_NODES + MAX_WANTED
            if is_new and target in connected:
                self._on_priority_change()
            elif is_new and has_capacity and target in self._topology().by_id:
                self._dial(target)
        while len(self._wanted) > MAX_WANTED:
            self._wanted.popitem(last=False)

    async def _ask_to_measure(self, source: NodeId, targets: tuple[NodeId, ...]) -> None:
        for attempt in range(2):
            try:
                await self._transport.call(source, LINKS_WANTED, encode(LinksWanted(targets)), CALL_SECONDS)
            except MeshinferError as error:
                log.debug("cannot ask %s to measure: %s", source, error)
                if attempt == 0 and source not in self._transport.peers():
                    self._connect_to((source,))
                    await trio.sleep(CONNECT_SECONDS)
            else:
                return

    async def _on_wanted(self, _caller: NodeId, payload: bytes) -> bytes:
        targets = decode(LinksWanted, payload).targets
        self._connect_to(target for target in targets if target != self._own)
        return encode(Done())
