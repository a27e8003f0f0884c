"""This node's current topology: the cards of all live nodes and the links between them.

It is derived on demand and cached until an input changes. Readers are woken only by significant changes, not when a
measurement drifts by a few per cent.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

import trio

from meshinfer.base.change_signal import ChangeSignal
from meshinfer.base.node_names import called
from meshinfer.mesh.membership import Membership
from meshinfer.mesh.own_card import OwnCard
from meshinfer.mesh.view import View
from meshinfer.topology.graph import Topology

log = logging.getLogger(__name__)

CHANGES_APART_SECONDS = 0.05
"""Minimum interval between two wake-ups of readers; changes in between are combined."""


class LiveTopology:
    """Caches the topology (the live nodes' cards and the links between them), and signals its significant changes."""

    def __init__(self, view: View, membership: Membership, own_card: OwnCard, on_others: Callable[[], None]) -> None:
        """
        Args:
            view: the last announcement of every node.
            membership: which neighbours are alive.
            own_card: this node's card, which may be newer than its last announcement.
            on_others: called when the set of live nodes has changed.
        """
        self._view, self._membership, self._own_card, self._on_others = view, membership, own_card, on_others
        self._live = frozenset((own_card.card.node_id,))
        """The live nodes at the last check."""
        self._topology = view.topology(self._live, own_card.card)
        self._is_stale = False
        """Whether an announcement, a member's state or this node's card may have changed since the last rebuild."""
        self._substance_changed = False
        """Whether a significant change has yet to be signalled on `changes`."""
        self._input_changes = ChangeSignal()
        self.changes = ChangeSignal()
        """Signals significant changes of the topology, but not drifting measurements."""

    def now(self) -> Topology:
        if self._is_stale:
            self._is_stale = False
            self._update_live()
            self._topology = self._view.topology(self._live, self._own_card.card)
        return self._topology

    def input_changed(self, *, substance: bool = False) -> None:
        """Mark the cached topology as stale. With `substance`, the change is significant and readers are woken."""
        self._is_stale = True
        self._substance_changed |= substance
        self._input_changes.notify()

    async def run(self) -> None:
        """Notify `changes` after each significant topology change, until cancelled."""
        async for _ in self._input_changes.watch():
            self._update_live()
            if self._substance_changed:
                self._substance_changed = False
                self.changes.notify()
                await trio.sleep(CHANGES_APART_SECONDS)

    def _update_live(self) -> None:
        """Recompute which nodes are alive. If that has changed, log the new nodes and call `_on_others`."""
        live = self._view.live(self._membership.alive_or_suspect(), self._membership.dead(), trio.current_time())
        if live != self._live:
            for node in sorted(live - self._live):
                log.info("%s joined", called(node))
            self._live = live
            self._substance_changed = True
            self._on_others()
