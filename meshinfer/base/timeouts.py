"""Extends timeouts by the mesh's patience with slow nodes (`mesh.patience`). Pure.

An agent has one `Timeouts`. Its mesh updates it, and every part that waits for another node asks it.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass


@dataclass(slots=True)
class Timeouts:
    patience_seconds: float = 0.0
    """The longest silence that a live neighbour is allowed. Normally 0."""
    _returning_seconds: float = 0.0

    def update(self, of_live: Iterable[float], of_dead: Iterable[float]) -> None:
        """Set the patience from that of each neighbour. Nothing waits for a dead one, except its handshake."""
        self.patience_seconds = max(of_live, default=0.0)
        self._returning_seconds = max(of_dead, default=0.0)

    def extended(self, seconds: float, *, waits: int = 1) -> float:
        """The timeout for something that usually gets `seconds`, and waits for `waits` replies in turn."""
        return seconds + waits * self.patience_seconds

    def of_handshake(self, seconds: float) -> float:
        """The timeout for a new connection, which may come from an overloaded node that was taken for dead."""
        return max(self.extended(seconds), seconds + self._returning_seconds)
