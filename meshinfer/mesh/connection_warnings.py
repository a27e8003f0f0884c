"""Warns the user of what keeps nodes from working together: missing routes and a blocked network."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping

import trio

from meshinfer.base.ids import NodeId
from meshinfer.mesh.dial_plan import DialPlan
from meshinfer.mesh.lan_access import LanAccess, watch_firewall
from meshinfer.mesh.neighbours import FULL_MESH_NODES
from meshinfer.mesh.own_card import OwnCard
from meshinfer.mesh.roster_keeper import RosterKeeper
from meshinfer.mesh.unreached import UnreachedNodes
from meshinfer.system.network.local_network import no_path
from meshinfer.topology.card import NodeCard
from meshinfer.transport.addresses import port_of
from meshinfer.transport.base import Transport
from meshinfer.wire.warning_topics import WarningTopic

log = logging.getLogger(__name__)


class ConnectionWarnings:
    """Logs each warning once. Network warnings are also published on this node's card while they apply."""

    def __init__(
        self,
        transport: Transport,
        own_card: OwnCard,
        unreached: UnreachedNodes,
        roster: RosterKeeper | None,
        is_asleep: Callable[[], bool],
    ) -> None:
        self._transport, self._own_card = transport, own_card
        self._unreached, self._roster, self._is_asleep = unreached, roster, is_asleep
        self._own = transport.node_id
        self._no_path = ""

    def check_unreached(self, members: Mapping[NodeId, NodeCard], now: float, interval_seconds: float) -> None:
        """Warn about a node that is running but unreachable. Call this every `interval_seconds`."""
        own, peers = self._own_card.card, self._transport.peers()
        if len(members) > FULL_MESH_NODES:  # in a large mesh, most members are never dialled
            self._unreached.forget(members)
        else:
            for node in sorted(members.keys() - peers - {self._own}):
                self._unreached.runs(node, members[node].name, members[node].platform, now, interval_seconds)
        refused = self._roster.removed | self._roster.of_other_protocols if self._roster else frozenset[NodeId]()
        self._unreached.forget(peers | refused)
        other, warning = self._unreached.oldest(now), ""
        is_outcast = self._roster is not None and self._roster.is_outcast
        is_explained = own.warning_topic in {WarningTopic.LAN_ACCESS, WarningTopic.FIREWALL, WarningTopic.STALLED_LINK}
        if other and not (is_outcast or self._is_asleep() or is_explained):
            warning = no_path(own.name, other.name, own.platform, other.platform)
        if warning != self._no_path:
            self._no_path = warning
            self._own_card.warn(WarningTopic.NO_PATH, warning)
            if warning:
                log.warning("%s", warning, extra={"topic": WarningTopic.NO_PATH})

    async def watch_firewall(self, uses_discovery: bool) -> None:
        await watch_firewall(
            port=lambda: port_of(self._transport.addresses()),
            needs_discovery=lambda: uses_discovery and not self._transport.peers(),
            on_change=lambda warning: self._own_card.warn(WarningTopic.FIREWALL, warning),
        )

    async def watch_lan_access(
        self, plan: DialPlan, doubtful: Callable[[], frozenset[NodeId]], redial: Callable[[], None]
    ) -> None:
        """Warn while the system blocks the local network, and call `redial` when that ends."""

        def missing_addresses() -> list[str]:
            """The addresses of the nodes whose agent or runners this node cannot reach."""
            connected = self._transport.peers()
            failing = plan.failing(trio.current_time()) - connected
            missing = failing.union(doubtful(), self._own_card.card.blocked)
            return [*plan.unreached_seeds(connected), *plan.unreached_invitation(connected), *plan.addresses(missing)]

        def on_change(warning: str) -> None:
            self._own_card.warn(WarningTopic.LAN_ACCESS, warning)
            if not warning:
                plan.forget_failures()
                redial()

        await LanAccess(missing_addresses, lambda: plan.addresses(self._transport.peers()), on_change).run()
