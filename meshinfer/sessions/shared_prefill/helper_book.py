"""Records the speeds and failures of the helpers in an instance's shared prefills. Pure."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping

from meshinfer.base.backoff import Backoff
from meshinfer.base.ids import NodeId

REST_SECONDS = 4.0
"""How long a helper is excluded from shared prefills after it reported being busy.

After a failure the back-off is twice as long, and it quadruples with each further failure.
"""
MEMORY_SECONDS = 600.0
"""How long a prefill helper's measured speed stays valid, and its longest back-off after failures.

Raising it excludes a temporarily slow laptop for longer after it has recovered.
"""
LOAD_SECONDS = 60.0
"""Minimum interval between asking prefill helpers to load layers, so that noisy speeds cause no constant reloads."""


class HelperBook:
    """Tracks the measured speeds of prefill helpers, and which of them are in back-off."""

    def __init__(self) -> None:
        self._slowdowns: dict[NodeId, tuple[float, float]] = {}
        """Each prefill helper's slowdown relative to the decode node, with the time of its measurement."""
        self._failures: Counter[NodeId] = Counter()
        self._rests_until: dict[NodeId, float] = {}
        self._loaded_at = -math.inf
        self._refused_at: dict[NodeId, float] = {}

    def slowdowns(self, now: float) -> dict[NodeId, float]:
        """Return each prefill helper's slowdown relative to the decode node, if measured within `MEMORY_SECONDS`."""
        return {node: slowdown for node, (slowdown, at) in self._slowdowns.items() if now < at + MEMORY_SECONDS}

    def resting(self, now: float) -> set[NodeId]:
        return {node for node, until in self._rests_until.items() if now < until}

    def measured(self, slowdowns: Mapping[NodeId, float], now: float) -> None:
        before = self.slowdowns(now)
        self._slowdowns |= {node: (math.sqrt(new * before.get(node, new)), now) for node, new in slowdowns.items()}

    def succeeded(self, node_id: NodeId) -> None:
        del self._failures[node_id]

    def was_busy(self, node_id: NodeId, now: float) -> None:
        self._rests_until[node_id] = now + REST_SECONDS

    def failed(self, node_id: NodeId, now: float) -> None:
        backoff = Backoff(2 * REST_SECONDS, MEMORY_SECONDS, factor=4)
        self._rests_until[node_id] = now + backoff.seconds(self._failures[node_id])
        self._failures[node_id] += 1

    def may_load(self, now: float) -> bool:
        return now >= self._loaded_at + LOAD_SECONDS

    def asked_to_load(self, now: float) -> None:
        self._loaded_at = now

    def refused_to_load(self, node_id: NodeId, now: float) -> None:
        self._refused_at[node_id] = now

    def not_loading(self, now: float) -> set[NodeId]:
        return {node for node, at in self._refused_at.items() if now < at + MEMORY_SECONDS}
