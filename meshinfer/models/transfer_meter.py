"""Measures the rate of a transfer."""

from __future__ import annotations

from collections import deque

from meshinfer.base.ids import ModelId
from meshinfer.models.progress import Progress
from meshinfer.topology.card import TransferReport

RATE_SECONDS = 5.0
"""The time over which the rate is measured. Raising it shows changes of the network later."""


class TransferMeter:
    """The progress of one job, and its rate in the last seconds."""

    def __init__(self) -> None:
        self.progress = Progress("starting", 0, 0)
        self._points: deque[tuple[float, int]] = deque()
        """Times and bytes of the current step, over RATE_SECONDS."""

    def measure(self, progress: Progress, now: float) -> None:
        """`now` is in seconds, on any monotonic clock."""
        points = self._points
        if progress.total_bytes != self.progress.total_bytes or progress.done_bytes < self.progress.done_bytes:
            points.clear()
        points.append((now, progress.done_bytes))
        while len(points) > 2 and points[1][0] < now - RATE_SECONDS:
            points.popleft()
        self.progress = progress

    @property
    def bytes_per_second(self) -> float:
        """0 if the rate is not known yet."""
        if len(self._points) < 2:
            return 0.0
        (start, before), (end, after) = self._points[0], self._points[-1]
        return (after - before) / (end - start) if end > start else 0.0

    def report(self, model_id: ModelId) -> TransferReport:
        """The progress as it is announced to other nodes."""
        now = self.progress
        return TransferReport(model_id, now.what[:128], now.done_bytes, now.total_bytes, round(self.bytes_per_second))
