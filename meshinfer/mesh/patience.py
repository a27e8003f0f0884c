"""How long a neighbour may be silent after false alarms, or under overload. Pure.

A suspicion already starts a fast repair, and the node's return may undo it. So each false alarm can cost two epochs,
and the next one must be less likely. Patience applies only to silence: a killed agent closes its connection, and is
noticed as quickly as ever.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

MOST_SECONDS = 20.0
"""The upper limit of patience. Silence is timed from the next ping, up to 4 s later, so a lost node may go unnoticed for 24 s."""
_FALSE_ALARM_SECONDS = 1.0, 10.0
"""A silence in this range raises a node's patience. Shorter ones are routine on weak Wi-Fi, and longer ones are mostly sleep."""
_SILENCE_FACTOR = 4
"""Patience as a multiple of the silence that earned it. A node becomes suspect after half of its patience."""
_HALVES_SECONDS = 120.0
_LEAST_SECONDS = 2.0
"""The failure detector allows this much silence anyway."""
_OVERLOAD_SECONDS = 20.0
"""How long the most patience lasts after a card's last sign of overload. A starting agent gives such a sign too."""


@dataclass(slots=True)
class Patience:
    """One neighbour's patience. `now` is in seconds on any monotonic clock."""

    _earned_seconds: float = 0.0
    _earned_at: float = 0.0
    _overloaded_until: float = -math.inf

    def seconds(self, now: float) -> float:
        """The silence that the neighbour is allowed. 0 if the usual timeouts apply."""
        return MOST_SECONDS if now < self._overloaded_until else self._earned(now)

    def came_back(self, silence_seconds: float, now: float) -> None:
        """Record that the neighbour was suspected or declared dead, and has answered after this silence."""
        if _FALSE_ALARM_SECONDS[0] <= silence_seconds <= _FALSE_ALARM_SECONDS[1]:
            earned = max(_SILENCE_FACTOR * silence_seconds, self._earned(now))
            self._earned_seconds, self._earned_at = min(earned, MOST_SECONDS), now

    def overloaded(self, now: float) -> None:
        """Record that other programs leave the neighbour or this node hardly any processor time."""
        self._overloaded_until = now + _OVERLOAD_SECONDS

    def _earned(self, now: float) -> float:
        # Decay in steps, so that a timer that is set for the remaining patience does not move.
        seconds = self._earned_seconds * 0.5 ** ((now - self._earned_at) // _HALVES_SECONDS)
        return seconds if seconds > _LEAST_SECONDS else 0.0
