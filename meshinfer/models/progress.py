"""Progress, rate and cancellation of long jobs.

A pull runs for minutes in its own thread. After each chunk it calls its `ProgressObserver`, which reports the progress and raises
`Stopped` if the job should end. The files on disk are then in the same state as after a kill, and the next pull
continues from them.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import ClassVar

from meshinfer.base.errors import MeshinferError
from meshinfer.base.ids import ModelId
from meshinfer.topology.card import TransferReport

CHUNK_BYTES = 1024 * 1024
"""Bytes that are read, hashed or copied between two calls of the `ProgressObserver`: less than 2 ms if cached, 20 ms on a slow disk."""
RATE_SECONDS = 5.0
"""The time over which the rate is measured. Raising it shows changes of the network later."""


@dataclass(frozen=True, slots=True)
class Progress:
    """The state of a job at one moment."""

    what: str
    """The current step, for display: `downloading model.safetensors`."""
    done_bytes: int
    total_bytes: int
    """0: unknown."""


class Stopped(MeshinferError):
    """The job was cancelled by its caller. What it has done so far is kept."""

    code: ClassVar[str] = "stopped"


def _ignore(progress: Progress) -> None:
    """The default: do not report progress."""


def _never() -> bool:
    return False


@dataclass(frozen=True, slots=True)
class ProgressObserver:
    """Receives the progress of a job, and can stop it. A job calls it after each chunk."""

    progress: Callable[[Progress], None] = field(default=_ignore)
    should_stop: Callable[[], bool] = field(default=_never)

    def __call__(self, what: str, done_bytes: int = 0, total_bytes: int = 0) -> None:
        """Report the progress.

        Raises:
            Stopped: the job should end.
        """
        if self.should_stop():
            raise Stopped(f"stopped while {what}", do="pull again to continue from here")
        self.progress(Progress(what, done_bytes, total_bytes))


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
