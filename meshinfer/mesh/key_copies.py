"""Detects another agent that runs with a copy of this node's key, and warns the user.

The cause is a copied home directory or a cloned disk. Other nodes see the two agents as one node: calls reach either
agent, and their cards alternate. Each agent would keep raising its incarnation above the other's ("outbidding")
forever. No rule can decide which agent is the original. So both log an error with the remedy, stop outbidding after a
few times (`own_card`), and continue to serve the nodes that reach them.

A copy is *suspected* when this node receives a card with its own id that it did not publish, or an mDNS record with its
own id and a foreign address. An earlier run of this node can cause both. To *prove* the copy, this node dials the
address. If the handshake finds a different process with the same identity, both sides detect it (`KeyCopied`). If the
address is unreachable, being outbid repeatedly counts as proof.

A known copy's address is redialled periodically. The warning is cleared after `GONE_SECONDS` without a sign of the
copy.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from pathlib import Path

from meshinfer.mesh.addresses import worth_dialling
from meshinfer.mesh.own_card import MAX_OUTBIDS, OwnCard
from meshinfer.system.terminal import command_line
from meshinfer.topology.card import NodeCard
from meshinfer.transport.secret_files import IDENTITY_FILE, OWNER_FILE
from meshinfer.wire.warning_topics import WarningTopic

log = logging.getLogger(__name__)

ADDRESSES_TRIED = 4
TRY_AGAIN_SECONDS = 60.0
CHECK_SECONDS = 20.0
GONE_SECONDS = 70.0
"""The duplicate-key warning is cleared after this long without a sign of the other agent.

The time spans three checks. If that agent was only suspended, the warning returns when it resumes.
"""
MAX_REMEMBERED = 64
MAX_WARNING = 256


class KeyCopies:
    """Tracks other agents that use a copy of this node's key, and maintains the warning about them."""

    def __init__(
        self, own_card: OwnCard, home: Path, own_addresses: Callable[[], Iterable[str]], dial: Callable[[str], None]
    ) -> None:
        """`dial` starts a handshake with whatever listens at an address, and returns at once."""
        self._own_card, self._home, self._own_addresses, self._dial = own_card, home, own_addresses, dial
        self._checked_at: dict[str, float] = {}
        """When this node last dialled each address at which a copy of its key may be running; oldest first."""
        self._found: dict[str, float] = {}
        """When each agent with a copy of this node's key was last seen, by address.

        For an unreachable agent, the address comes from its card and is unverified.
        """
        self._redialled_at = 0.0
        self._highest = (0, 0)
        """(incarnation, version) of the newest card that another process published under this node's id.

        Peers keep forwarding that card after the process has exited, so only a newer card shows that it still runs.
        """

    def claimed(self, addresses: Iterable[str], now: float) -> None:
        """Check `addresses` that were announced under this node's id, by dialling any that are not its own."""
        for address in worth_dialling(set(addresses) - {*self._own_addresses()}, ADDRESSES_TRIED):
            if now - self._checked_at.get(address, -TRY_AGAIN_SECONDS) < TRY_AGAIN_SECONDS:
                continue
            self._dial(address)
            self._checked_at.pop(address, None)  # reinsert the address, so that the oldest stays first
            self._checked_at[address] = now
            if len(self._checked_at) > MAX_REMEMBERED:
                del self._checked_at[next(iter(self._checked_at))]

    def proved(self, address: str, now: float) -> None:
        """Warn that a handshake found another process with this node's key at `address`."""
        self._warn(address, now)

    def outbid(self, card: NodeCard, now: float) -> None:
        """Handle a card that another process published under this node's id.

        Dials the card's addresses to look for a copy of the key, and warns if newer such cards keep arriving.
        """
        is_new, self._highest = card.order > self._highest, max(card.order, self._highest)
        self.claimed(card.addresses, now)
        if not is_new or self._own_card.outbids < MAX_OUTBIDS:
            return
        if self._found:
            self._found = dict.fromkeys(self._found, now)
        else:
            claimed = worth_dialling(card.addresses, 1)
            self._warn(claimed[0] if claimed else "an unknown address", now)

    def check(self, now: float) -> None:
        """Check whether the agents with a copy of this node's key still run. Call this every few seconds."""
        if not self._found:
            return
        self._found = {address: seen_at for address, seen_at in self._found.items() if now - seen_at < GONE_SECONDS}
        if not self._found:
            log.info("the other agent with this node's key is gone")
            self._own_card.warn(WarningTopic.KEY_COPY, "")
            self._own_card.outbids = 0
            self._own_card.outbid(self._highest[0])  # supersede the copy's last card, which other nodes still hold
        elif now - self._redialled_at >= CHECK_SECONDS:
            self._redialled_at = now
            for address in worth_dialling(self._found, ADDRESSES_TRIED):
                self._dial(address)

    def _warn(self, address: str, now: float) -> None:
        is_known = address in self._found
        if is_known or len(self._found) < ADDRESSES_TRIED:
            self._found[address] = now
        if is_known:
            return
        files = command_line(*(str(self._home / name) for name in (IDENTITY_FILE, OWNER_FILE)))
        message = (
            f"another agent runs with this node's key at {address}; other nodes see the two as one. "
            f"Stop one of them, run `rm {files}` on its machine, and start it again"
        )
        log.error("%s", message)
        self._own_card.warn(WarningTopic.KEY_COPY, message[:MAX_WARNING])
