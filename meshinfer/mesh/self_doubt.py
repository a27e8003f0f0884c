"""How far a node distrusts its own clock and links: if all others look silent, the cause is often the node itself.
Pure.

Doubt is counted in units. They come from an event loop that stalled and from other nodes that suspect this one.
Each unit stretches all timeouts by half, and units fade with time. The periods in which the loop stalled are
kept, so that they can be subtracted from the round trips of pending pings.
"""

from __future__ import annotations

import math
from collections import deque

MAX_STOPS = 8
"""Number of stalls kept: while a ping is pending (two seconds), a loop reports `Late` at most six times."""


class SelfDoubt:
    """The self-doubt of one node. `now` is in seconds on any monotonic clock."""

    def __init__(self, most: float, fades_seconds: float) -> None:
        """`most`: the maximum number of units; `fades_seconds`: the time in which one unit fades."""
        self._max_units, self._fades_seconds = most, fades_seconds
        self._units = 0.0
        """Doubt at `_since`; it fades from then on."""
        self._since = 0.0
        self._standstills: deque[tuple[float, float]] = deque(maxlen=MAX_STOPS)
        """(start, end) of the most recent stalls."""

    def units(self, now: float) -> float:
        """Current doubt; 0 if this node trusts itself."""
        return max(0.0, self._units - (now - self._since) / self._fades_seconds)

    def stretch(self, now: float) -> float:
        """Factor for all timeouts."""
        return 1 + self.units(now) / 2

    def add(self, units: float, now: float) -> None:
        self._units = min(self._max_units, self.units(now) + units)
        self._since = now

    def stood_still(self, seconds: float, now: float) -> None:
        """The event loop stalled for `seconds`, until `now`."""
        self._standstills.append((now - seconds, now))

    def without_stops(self, seconds: float, now: float) -> float:
        """The part of the last `seconds` in which this node's event loop ran."""
        since = now - seconds
        return seconds - math.fsum(end - max(begun, since) for begun, end in self._standstills if end > since)
