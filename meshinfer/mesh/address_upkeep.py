"""Keeps addresses current: this node's on its card (the state that it gossips), and its peers' in the address book."""

from __future__ import annotations

from collections.abc import Callable, Iterable

import trio

from meshinfer.base.ids import NodeId
from meshinfer.base.ticks import sleep_to_tick
from meshinfer.mesh.address_book import AddressBook
from meshinfer.mesh.addresses import ip_of
from meshinfer.mesh.dial_plan import DialPlan
from meshinfer.mesh.key_copies import KeyCopies
from meshinfer.mesh.own_card import OwnCard
from meshinfer.mesh.view import View
from meshinfer.transport.addresses import format_address, parse_address
from meshinfer.transport.base import Transport

UPKEEP_SECONDS = 5.0
"""Interval at which this node's addresses are refreshed and the address book is written."""


class AddressUpkeep:
    """Periodically refreshes this node's addresses on its card, and the peers' addresses in the address book.

    `redial` is called when this node gains an address, because failed dials may succeed over the new network.
    """

    def __init__(
        self,
        transport: Transport,
        own_card: OwnCard,
        view: View,
        dial_plan: DialPlan,
        address_book: AddressBook,
        key_copies: KeyCopies,
        redial: Callable[[], None],
    ) -> None:
        self._transport, self._own_card, self._view = transport, own_card, view
        self._dial_plan, self._address_book = dial_plan, address_book
        self._key_copies, self._redial = key_copies, redial

    def start(self) -> None:
        """Put this node's addresses on its card, and plan to dial the peers of the last run."""
        self._own_card.update(addresses=self._transport.addresses())
        now = trio.current_time()
        for node, addresses in self._address_book.entries().items():
            self._dial_plan.learn(node, addresses, now)

    async def run(self) -> None:
        while True:
            await sleep_to_tick(UPKEEP_SECONDS)
            addresses = self._transport.addresses()
            # This node has a new address. Retry all failed dials, which may succeed over the new network.
            if not set(addresses) <= set(self._own_card.card.addresses):
                self._dial_plan.forget_failures()
                self._redial()
            self._own_card.update(addresses=addresses)
            self._key_copies.check(trio.current_time())
            # Update the address book here as well as on connection: the connection event is handled before the dialled
            # address has been recorded as working.
            for peer in self._transport.peers():
                if (heard := self._view.get(peer)) is not None:
                    self.remember(peer, heard.card.addresses)
            if not self._address_book.is_saved:
                await trio.to_thread.run_sync(self._address_book.save)

    def remember(self, peer: NodeId, announced: Iterable[str]) -> None:
        """Store the last working address of `peer` and its announced addresses, for dialling after a restart."""
        reached, host = self._dial_plan.proven(peer), self._transport.peer_host(peer)
        # The user supplied a host name, but the address book holds only IP addresses.
        if reached and host and ip_of(reached) is None:
            reached = format_address(host, parse_address(reached)[1])
        self._address_book.remember(peer, [*([reached] if reached else []), *announced])
