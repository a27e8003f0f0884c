"""Dials the nodes that this node wants as neighbours, and reports those that cannot be reached."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass

import trio
from trio import TaskStatus

from meshinfer.base.change_signal import ChangeSignal, Watch
from meshinfer.base.errors import MeshinferError
from meshinfer.base.ids import NodeId
from meshinfer.mesh.dial_plan import Dial, DialPlan
from meshinfer.mesh.neighbours import Wanted
from meshinfer.mesh.routes import Routes
from meshinfer.transport.base import Transport
from meshinfer.transport.invitation import UNANSWERED_ADVICE

log = logging.getLogger(__name__)

DIAL_TIMEOUT_SECONDS = 2.0
"""Timeout for dialling one address. A handshake takes 10 ms on a LAN; a dead address does not answer at all."""
DIALS_AT_ONCE = 8


@dataclass(frozen=True, slots=True)
class ConnectorStatistics:
    dials: int
    dials_failed: int
    dialling: int


class Connector:
    """Makes the dials that a `DialPlan` schedules, and reports their outcomes to it."""

    def __init__(
        self,
        transport: Transport,
        plan: DialPlan,
        *,
        wanted: Callable[[], Wanted],
        on_unreachable: Callable[[NodeId], None],
        routes: Routes | None = None,
    ) -> None:
        self._routes = routes
        self._direct_peers = routes.direct_peers if routes else transport.peers
        self._transport, self.plan = transport, plan
        self._wanted, self._on_unreachable = wanted, on_unreachable
        self._changes = ChangeSignal()
        self._nursery: trio.Nursery | None = None
        self._limit = trio.CapacityLimiter(DIALS_AT_ONCE)
        self._dials = self._dials_failed = 0
        self._reported: set[str] = set()
        """User-supplied addresses whose failure was already logged; each is logged once."""

    async def run(self, *, task_status: TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        watch = self._changes.watch()
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            task_status.started()
            try:
                await self._keep_connected(nursery, watch)
            finally:
                self._nursery = None  # shutting down: connections lost from now on are not re-dialled

    async def _keep_connected(self, nursery: trio.Nursery, watch: Watch) -> None:
        while True:
            now = trio.current_time()
            wanted, connected = self._wanted(), self._direct_peers()
            self._want_relays(node for node in (*wanted.neighbours, *wanted.strangers) if node not in connected)
            for dial in self.plan.due(wanted, connected, now):
                nursery.start_soon(self._dial, dial, name=f"dial {dial.node or dial.addresses[0]}")
            with trio.move_on_at(self.plan.next_wakeup(wanted, connected, now)):
                await watch.changed()

    def reconsider(self) -> None:
        """Wake the dial loop to re-evaluate which nodes to dial, after members, addresses or connections changed."""
        self._changes.notify()

    def redial(self, node: NodeId) -> None:
        """The connection to `node` was lost: try all its addresses now, even if it is not a wanted neighbour."""
        self._want_relays((node,))
        dial = self.plan.redial(node)
        if dial is not None and self._nursery is not None:
            self._nursery.start_soon(self._dial, dial, name=f"redial {node}")

    async def connect(self, node: NodeId) -> None:
        """Dial `node` and wait until it connects or all addresses and relays have failed. Has no timeout of its own."""
        watch = self._changes.watch()
        self.redial(node)
        while node not in self._transport.peers() and (
            self.plan.is_busy(node) or (self._routes and self._routes.relays(node))
        ):
            await watch.changed()

    async def seek(self, node: NodeId) -> None:
        """Dial the best address of `node`, in parallel with any other attempt. A failure causes no back-off."""
        for address in self.plan.addresses({node})[:1]:
            with suppress(MeshinferError):
                await self._transport.dial(address, node, DIAL_TIMEOUT_SECONDS)

    def try_once(self, address: str) -> None:
        """Dial `address` once, and accept any node there. The outcome arrives as a transport event."""
        if self._nursery is not None:
            self._nursery.start_soon(self._dial_address, address, None, name=f"dial {address}")

    def statistics(self) -> ConnectorStatistics:
        return ConnectorStatistics(self._dials, self._dials_failed, self._limit.borrowed_tokens)

    def _want_relays(self, nodes: Iterable[NodeId]) -> None:
        if self._routes:
            for node in nodes:
                self._routes.want(node)

    async def _dial(self, dial: Dial) -> None:
        reached = False
        try:
            async with self._limit:
                for address in dial.addresses:
                    # The node may have connected to us in the meantime.
                    reached = dial.node in self._direct_peers() or await self._dial_address(
                        address, dial.node, named=dial.node is None and not dial.is_invitation
                    )
                    if reached:
                        break
        finally:
            self.plan.ended(dial)
            self.reconsider()
        if not reached and dial.node is not None:
            self._on_unreachable(dial.node)
        elif not reached and dial.is_invitation:
            self._report_unanswered(dial.addresses)

    def _report_unanswered(self, invited: tuple[str, ...]) -> None:
        if not self._transport.peers() and not self._reported.issuperset(invited):
            self._reported.update(invited)
            log.warning("no laptop of this mesh answers at %s yet. %s", ", ".join(invited), UNANSWERED_ADVICE)

    async def _dial_address(self, address: str, expected: NodeId | None, *, named: bool = False) -> bool:
        """Dial one address and return whether it connected.

        `named` marks an address that the user supplied. Its first failure is logged as a warning.
        """
        self._dials += 1
        try:
            node = await self._transport.dial(address, expected, DIAL_TIMEOUT_SECONDS)
        except MeshinferError as error:
            self._dials_failed += 1
            if named and address not in self._reported:
                self._reported.add(address)
                log.warning(
                    "cannot connect to %s (--peer): %s. If nothing answers, check that the address and port are those that "
                    "`meshinfer up` shows there, and that no firewall blocks them; retrying",
                    address,
                    str(error).rstrip("."),
                )
            log.debug("dialling %s: %s", address, error)
            self.plan.failed(address, trio.current_time())
            return False
        self.plan.worked(address, node)
        return True
