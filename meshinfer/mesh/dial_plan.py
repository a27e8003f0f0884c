"""Decides when to dial which address. Pure: the driver reports outcomes and asks what is due.

Each address has its own back-off. The retry delay is a quarter of the time since the address began to fail, clamped to
between 0.25 and 3 s. A briefly absent node is thus retried almost at once, and a repaired link reconnects within three
seconds. An address that has failed for ten minutes is tried once a minute, because the address book also remembers
laptops that have left the network. All waits have ±25 % jitter, so that the nodes of a mesh do not all dial at once
after a power cut.

When two nodes discover each other at the same time, the one with the lower id dials at once and the other waits 0.3 s.
Two connections would be harmless, but cost two handshakes.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass

from meshinfer.base.ids import NodeId
from meshinfer.mesh.addresses import nearness, worth_dialling
from meshinfer.mesh.neighbours import Wanted

MIN_WAIT_SECONDS = 0.25
MAX_WAIT_SECONDS = 3.0
OLD_AFTER_SECONDS = 600.0
OLD_WAIT_SECONDS = 60.0
COURTESY_SECONDS = 0.3
ADDRESSES_PER_NODE = 16
MAX_NODES = 2048
MAX_FAILING = 8192
"""Maximum number of addresses whose failures are remembered."""
FAILING_AFTER_SECONDS = 5.0
"""A node whose addresses have all failed for this long does not count as a neighbour."""


@dataclass(frozen=True, slots=True)
class Dial:
    """One attempt to connect: the addresses are tried in order until one works."""

    node: NodeId | None
    """The node that must answer the dial. None accepts any node, for an address that the user supplied."""
    addresses: tuple[str, ...]
    is_invitation: bool = False


@dataclass(slots=True)
class _FailingAddress:
    failing_since: float
    not_before: float


class DialPlan:
    """Schedules dials to other nodes, from all their known addresses and each address's recent failures."""

    def __init__(
        self,
        own: NodeId,
        own_addresses: Callable[[], Iterable[str]],
        rng: random.Random,
        seeds: Iterable[str] = (),
    ) -> None:
        self._own, self._own_addresses, self._rng = own, own_addresses, rng
        self._seeds: dict[str, NodeId | None] = dict.fromkeys(seeds)
        """User-supplied addresses, each with the node that last answered there."""
        self._invited: tuple[str, ...] = ()
        """The inviting node's addresses, from an invitation. Most usually fail, and only one needs to work."""
        self._addresses: dict[NodeId, dict[str, None]] = {}
        """Addresses by node; the one that worked last comes first. The most recently learnt node is at the end."""
        self._back_offs: dict[str, _FailingAddress] = {}
        """Back-off state of each address that failed its last attempt or must wait, oldest first."""
        self._busy: set[NodeId | str] = set()
        """The nodes and user-supplied addresses that are currently being dialled."""
        self._proven: dict[NodeId, str] = {}
        """The address at which each node last answered, unless it has failed since."""

    # --- known addresses ------------------------------------------------------------------------

    def learn(self, node: NodeId, addresses: Iterable[str], now: float, *, fresh: bool = False) -> None:
        """Add `addresses` for `node`, as announced by the node itself or by another.

        Set `fresh` if the addresses have just come from `node` itself. They are then retried at once despite earlier
        failures.
        """
        if node == self._own:
            return
        known = self._addresses.pop(node, {})
        added = [address for address in worth_dialling(addresses, ADDRESSES_PER_NODE) if address not in known]
        # Keep the first known address in front: it may have worked last, whereas new hints are unverified.
        merged = dict.fromkeys([*[*known][:1], *added, *known], None)
        self._addresses[node] = dict.fromkeys([*merged][:ADDRESSES_PER_NODE], None)
        if len(self._addresses) > MAX_NODES:
            del self._addresses[next(iter(self._addresses))]
        for address in self._addresses[node] if fresh else added:
            self._back_offs.pop(address, None)
            if self._own > node:
                self._back_offs[address] = _FailingAddress(now, now + COURTESY_SECONDS)

    def forget(self, node: NodeId) -> None:
        self._addresses.pop(node, None)

    def invite(self, addresses: Iterable[str]) -> None:
        """Set an invitation's addresses. They are dialled in turn whenever no connected node has any of them."""
        own_addresses = set(self._own_addresses())
        self._invited = tuple(address for address in addresses if address not in own_addresses)
        for address in self._invited:
            self._back_offs.pop(address, None)

    def unreached_invitation(self, connected: Collection[NodeId]) -> tuple[str, ...]:
        is_reached = any(address in self._addresses.get(node, ()) for address in self._invited for node in connected)
        return () if is_reached else self._invited

    def proven(self, node: NodeId) -> str | None:
        """Return the address at which `node` was last dialled successfully, if any.

        This may differ from the addresses that the node announces, for example with port forwarding.
        """
        return self._proven.get(node)

    def nodes(self) -> frozenset[NodeId]:
        return frozenset(self._addresses)

    def addresses(self, nodes: Collection[NodeId]) -> list[str]:
        """The known addresses of `nodes`. The most recently learnt node comes first."""
        return [address for node in reversed(self._addresses) if node in nodes for address in self._addresses[node]]

    def unreached_seeds(self, connected: Collection[NodeId]) -> list[str]:
        return [address for address, node in self._seeds.items() if node not in connected]

    def forget_failures(self) -> None:
        """Clear all back-offs, so that every address is retried at once. Call this when connectivity returns."""
        self._back_offs.clear()

    def failing(self, now: float) -> frozenset[NodeId]:
        """Nodes whose addresses have all been failing for `FAILING_AFTER_SECONDS`."""
        return frozenset(
            node
            for node, addresses in self._addresses.items()
            if all(
                address in self._back_offs and now - self._back_offs[address].failing_since >= FAILING_AFTER_SECONDS
                for address in addresses
            )
        )

    # --- scheduling -----------------------------------------------------------------------------

    def due(self, wanted: Wanted, connected: Collection[NodeId], now: float) -> list[Dial]:
        """The attempts to start now. Call `ended` for every `Dial` that this method or `redial` returns."""
        dials: list[Dial] = []
        for seed in self.unreached_seeds(connected):
            if seed not in self._busy and self._may_try(seed, now):
                self._busy.add(seed)
                dials.append(Dial(None, (seed,)))
        invited = self.unreached_invitation(connected)
        if self._busy.isdisjoint(invited) and (ready := tuple(each for each in invited if self._may_try(each, now))):
            self._busy.add(ready[0])
            dials.append(Dial(None, ready, is_invitation=True))
        dials += self._due_among(wanted.neighbours, connected, now, len(wanted.neighbours))
        strangers_busy = sum(node in self._busy for node in wanted.strangers)
        free_slots = max(0, wanted.strangers_at_once - strangers_busy)
        return dials + self._due_among(wanted.strangers, connected, now, free_slots)

    def is_busy(self, node: NodeId) -> bool:
        """True while an attempt to reach `node` is in progress."""
        return node in self._busy

    def redial(self, node: NodeId) -> Dial | None:
        """The connection to `node` was just lost: try all its addresses at once.

        None if no address is known or an attempt is already in progress.
        """
        known = self._addresses.get(node)
        if not known or node in self._busy:
            return None
        for address in known:
            self._back_offs.pop(address, None)
        self._busy.add(node)
        return Dial(node, self._nearest_first(known))

    def next_wakeup(self, wanted: Wanted, connected: Collection[NodeId], now: float) -> float:
        """When to call `due` again if nothing else happens; infinite if no address is waiting."""
        waiting = [
            address
            for node in (*wanted.neighbours, *wanted.strangers)
            if node not in connected and node not in self._busy
            for address in self._addresses.get(node, ())
        ]
        waiting += [seed for seed in self.unreached_seeds(connected) if seed not in self._busy]
        waiting += self.unreached_invitation(connected)
        times = (self._back_offs[address].not_before for address in waiting if address in self._back_offs)
        return min((time for time in times if time > now), default=float("inf"))

    def worked(self, address: str, node: NodeId) -> None:
        """Record a successful dial of `node` at `address`."""
        self._back_offs.pop(address, None)
        if address in self._seeds:
            self._seeds[address] = node
        self._proven.pop(node, None)
        self._proven[node] = address
        if len(self._proven) > MAX_NODES:
            del self._proven[next(iter(self._proven))]
        known = self._addresses.pop(node, {})
        self._addresses[node] = dict.fromkeys([*dict.fromkeys([address, *known])][:ADDRESSES_PER_NODE])

    def failed(self, address: str, now: float) -> None:
        """Record a failed dial of `address` (no reply, or the wrong node), and schedule its retry."""
        for node in [node for node, proven in self._proven.items() if proven == address]:
            del self._proven[node]
        since = self._back_offs[address].failing_since if address in self._back_offs else now
        age = now - since
        wait = OLD_WAIT_SECONDS if age >= OLD_AFTER_SECONDS else min(max(age / 4, MIN_WAIT_SECONDS), MAX_WAIT_SECONDS)
        self._back_offs.pop(address, None)
        self._back_offs[address] = _FailingAddress(since, now + wait * self._rng.uniform(0.75, 1.25))
        if len(self._back_offs) > MAX_FAILING:
            del self._back_offs[next(iter(self._back_offs))]

    def ended(self, dial: Dial) -> None:
        """Record that an attempt has finished, successfully or not, so that another may start."""
        self._busy.discard(dial.node if dial.node is not None else dial.addresses[0])

    # --- internals ------------------------------------------------------------------------------

    def _may_try(self, address: str, now: float) -> bool:
        return address not in self._back_offs or self._back_offs[address].not_before <= now

    def _due_among(self, nodes: Iterable[NodeId], connected: Collection[NodeId], now: float, limit: int) -> list[Dial]:
        dials: list[Dial] = []
        for node in nodes:
            if len(dials) >= limit:
                break
            if node in connected or node in self._busy:
                continue
            ready = [address for address in self._addresses.get(node, ()) if self._may_try(address, now)]
            if ready:
                self._busy.add(node)
                dials.append(Dial(node, self._nearest_first(ready)))
        return dials

    def _nearest_first(self, addresses: Iterable[str]) -> tuple[str, ...]:
        own_addresses = tuple(self._own_addresses())
        # The sort is stable: among equally near addresses, the one that worked last stays first.
        return tuple(sorted(addresses, key=lambda address: nearness(address, own_addresses)))
