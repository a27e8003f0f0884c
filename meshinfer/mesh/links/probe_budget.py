"""Limits the bytes spent on link probes in any sliding hour. Pure."""

from __future__ import annotations

from collections import deque

WINDOW_SECONDS = 3600.0


class ProbeBudget:
    """The bytes that probes used in the last hour, and those still available."""

    def __init__(self, bytes_per_hour: int) -> None:
        self._limit = bytes_per_hour
        self._spent: deque[tuple[float, int]] = deque()
        """(time, bytes), the oldest first; `available` drops entries older than an hour."""
        self._total = 0
        self._reserved = 0

    def available(self, now: float) -> int:
        while self._spent and self._spent[0][0] <= now - WINDOW_SECONDS:
            self._total -= self._spent.popleft()[1]
        return max(0, self._limit - self._total - self._reserved)

    def reserve(self, wanted_bytes: int, now: float) -> int:
        """Reserve up to `wanted_bytes`, as far as available. Must be followed by `settle`."""
        granted = min(wanted_bytes, self.available(now))
        self._reserved += granted
        return granted

    def settle(self, reserved_bytes: int, used_bytes: int, now: float) -> None:
        """End a reservation of which `used_bytes` were spent. Round-trip probes are counted too, but never refused."""
        self._reserved -= reserved_bytes
        self._total += used_bytes
        if used_bytes:
            self._spent.append((now, used_bytes))

    def spent(self, now: float) -> int:
        """Bytes used in the last hour."""
        self.available(now)
        return self._total
