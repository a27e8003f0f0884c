"""Bandwidth measured from the arrival of one frame: the receiver times its second half.

- The receiver measures, because a sender only sees how fast the kernel accepts its data.
- Only the second half counts, because TCP slow start, a token bucket's saved tokens and empty buffers distort the first.
- A frame counts only if the reader had to wait for its first byte. Otherwise the frame was already in the socket
  buffer, and reading it measures memory speed.

Pure: times are arguments.
"""

from __future__ import annotations

from dataclasses import dataclass

WAITED_SECONDS = 200e-6
"""A socket read that takes this long counts as having waited for the network. Reading buffered data takes 10 µs."""
MAX_MARKS = 512
"""The maximum number of read timestamps recorded per frame.

At one TLS record (16 KiB) per read, this covers 8 MiB. For a larger frame, every second timestamp is dropped.
"""

MAX_SPEED_UP = 2
"""The throughput measured over a frame's second half is clamped to this multiple of the whole frame's throughput."""


@dataclass(frozen=True, slots=True)
class Arrival:
    """Timing of one received frame."""

    total_bytes: int
    whole_seconds: float
    """Time from the frame's first read to its last."""
    half_bytes: int
    half_seconds: float
    """Time to receive the frame's second half, starting at the end of a read. 0 if one read returned everything."""
    waited: bool
    """Whether the reader waited for the frame's first byte. If not, the timing may reflect only the socket buffer."""

    def tells(self, least_bytes: int) -> bool:
        """Whether this frame is a valid bandwidth sample.

        It must have at least `least_bytes` and span several reads, and the reader must have waited for its first byte.
        """
        return self.waited and self.total_bytes >= least_bytes and self.half_seconds > 0 and self.half_bytes > 0


class Arrivals:
    """Turns the reads of one connection into one `Arrival` per frame."""

    def __init__(self, now: float) -> None:
        self._ready = now
        """When the reader began to wait for the frame's first byte."""
        self._marks: list[tuple[int, float]] = []
        """For each read: bytes of this frame received so far, and the time."""

    def came(self, count: int, now: float) -> None:
        """Record that a read returned `count` bytes."""
        total = self._marks[-1][0] if self._marks else 0
        self._marks.append((total + count, now))
        if len(self._marks) > MAX_MARKS:
            # Drop every second timestamp, but keep the first (the start time) and the last (the total byte count).
            self._marks = [self._marks[0], *self._marks[1:-1:2], self._marks[-1]]

    def end(self) -> Arrival:
        """Finish the current frame and return its timing."""
        total, end = self._marks[-1]
        first = self._marks[0][1]
        half, reached = next(mark for mark in self._marks if 2 * mark[0] >= total)
        whole_seconds, half_bytes = end - first, total - half
        # Clamp the speed measured for the frame's second half. A reader that stalls mid-frame then drains a full
        # buffer, which has shown 8 Gbit/s on a 1 Gbit/s link. Even with TCP slow start, a real second half is at most
        # twice as fast as the whole frame.
        half_seconds = max(end - reached, whole_seconds * half_bytes / total / MAX_SPEED_UP)
        self._marks = []
        return Arrival(total, whole_seconds, half_bytes, half_seconds, first - self._ready >= WAITED_SECONDS)

    def ready(self, now: float) -> None:
        """Record that the reader begins to wait for the next frame."""
        self._ready = now
