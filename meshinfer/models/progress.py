"""Progress, rate and cancellation of long jobs.

A pull runs for minutes in its own thread. After each chunk it calls its `ProgressObserver`, which reports the progress
and raises `Stopped` if the job should end. The files on disk are then in the same state as after a kill, and the next
pull continues from them.

A pull may run in a CLI process, so each second it also writes its progress to a file in the staging directory, where
the agent can read it. A stale file means that the pull was killed. The rate of the last large download is saved, so
that plans can estimate download times.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import IO, ClassVar, Literal

from meshinfer.base.errors import MeshinferError, ProtocolError
from meshinfer.base.ids import ModelId
from meshinfer.base.units import MIB
from meshinfer.models.disk import paths_like
from meshinfer.system.files import move, read_file, remove, write_atomically
from meshinfer.topology.card import TransferReport
from meshinfer.wire.codec import decode, encode

CHUNK_BYTES = 1024 * 1024
"""Bytes that are read, hashed or copied between two calls of the `ProgressObserver`: less than 2 ms if cached, 20 ms on a slow disk."""
RATE_SECONDS = 5.0
"""Averaging window for the download rate. A longer window reacts more slowly to changes in the network."""
NOTE_SECONDS = 1.0
FRESH_SECONDS = 10.0
"""Age at which a progress file counts as stale. A live pull rewrites it even while hashing or waiting for the hub."""
OUTAGE_SECONDS = 24 * 3600.0
"""How long a started download keeps retrying an unreachable server.

Only the pauses between retries are counted, so time in system suspend is excluded.
"""
_FILE = "progress"
_RATE_FILE = ".download-rate"
"""The file in the model store that holds the last download rate, in bytes per second as text."""
_LEAST_BYTES = 16 * MIB
"""Smallest download whose rate is recorded. A smaller one mostly measures connection setup."""
_LEAST_RATE_SECONDS = 1.0
"""Minimum time before a rate is reported, to get past TCP slow start.

Raising it delays the estimate of the time left.
"""

PullPhase = Literal[
    "preparing",
    "downloading",
    "waiting",
    "copying",
    "unpacking",
    "verifying",
    "reading",
    "indexing",
    "storing",
]
"""The phase of a pull.

Only in `downloading` and `waiting` do the byte counts refer to the download, from the hub or from other nodes.
"""


@dataclass(frozen=True, slots=True)
class Progress:
    """The state of a job at one moment."""

    what: str
    """The current step, for display: `downloading model.safetensors`."""
    done_bytes: int
    total_bytes: int
    """Size of the current step, or 0 if unknown."""
    phase: PullPhase = "downloading"

    @property
    def is_download(self) -> bool:
        return self.total_bytes > 0 and self.phase in {"downloading", "waiting"}


class Stopped(MeshinferError):
    """The job was cancelled by its caller. What it has done so far is kept."""

    code: ClassVar[str] = "stopped"


@dataclass(frozen=True, slots=True)
class ProgressObserver:
    """Receives the progress of a job, and can stop it. A job calls it after each chunk."""

    progress: Callable[[Progress], None] = lambda _: None
    should_stop: Callable[[], bool] = lambda: False

    def __call__(self, what: str, done_bytes: int = 0, total_bytes: int = 0, phase: PullPhase | None = None) -> None:
        """Report the progress. By default, a step is `downloading` if it counts bytes, and else `preparing`.

        Raises:
            Stopped: the job should end.
        """
        if self.should_stop():
            raise Stopped(f"stopped while {what}", do="pull again to continue from here")
        self.progress(Progress(what, done_bytes, total_bytes, phase or ("downloading" if total_bytes else "preparing")))


def read_chunks(
    file: IO[bytes], what: str, total_bytes: int, watch: ProgressObserver, phase: PullPhase = "copying"
) -> Iterator[bytes]:
    """Yield the rest of an open file in chunks. Calls `watch` after each chunk, which may raise `Stopped`."""
    done_bytes = 0
    while chunk := file.read(CHUNK_BYTES):
        yield chunk
        done_bytes += len(chunk)
        watch(what, done_bytes, total_bytes, phase)


class TransferMeter:
    """Combines a job's steps into one progress value that never decreases, and measures the download rate.

    Each step counts its own bytes from 0. The meter keeps reporting the download's byte count during later steps, such
    as verifying and indexing.
    """

    def __init__(self) -> None:
        self.step = Progress("starting", 0, 0, "preparing")
        """The current step, with the byte counts of that step alone."""
        self.progress = self.step
        """The current step, with the byte counts of the whole download. They are 0 if nothing is downloaded."""
        self.share: float | None = None
        """The completed fraction of the job, which never decreases, even if another download is added.

        It is capped at 0.99, because steps of unknown length follow the download.
        """
        self._earlier_bytes = 0
        """Bytes that this job downloaded before the current download began."""
        self._points: deque[tuple[float, int]] = deque()
        """Samples of (time, bytes done) for the current step, covering the last RATE_SECONDS."""

    def measure(self, progress: Progress, now: float) -> None:
        """Record a progress report made at `now`, in seconds on any monotonic clock."""
        points = self._points
        is_other_step = (progress.phase, progress.total_bytes) != (self.step.phase, self.step.total_bytes)
        if is_other_step or progress.done_bytes < self.step.done_bytes:
            points.clear()
        points.append((now, progress.done_bytes))
        while len(points) > 2 and points[1][0] < now - RATE_SECONDS:
            points.popleft()
        done, total = self.progress.done_bytes, self.progress.total_bytes
        if progress.is_download:
            if self._earlier_bytes + progress.total_bytes != total:
                self._earlier_bytes, total = done, done + progress.total_bytes
            done = max(done, min(total, self._earlier_bytes + progress.done_bytes))
            self.share = max(self.share or 0.0, min(0.99, done / total))
        self.step, self.progress = progress, replace(progress, done_bytes=done, total_bytes=total)

    @property
    def bytes_per_second(self) -> float:
        """The recent download rate. 0 if it is not known yet, or if the current step is not a download."""
        if len(self._points) < 2 or self.step.phase != "downloading":
            return 0.0
        (start, before), (end, after) = self._points[0], self._points[-1]
        return (after - before) / (end - start) if end - start >= _LEAST_RATE_SECONDS else 0.0

    def report(self, model_id: ModelId) -> TransferReport:
        """The progress as it is announced to other nodes."""
        now = self.progress
        return TransferReport(
            model_id, now.what[:128], now.done_bytes, now.total_bytes, round(self.bytes_per_second), now.phase
        )


# --- records for other processes -------------------------------------------------------------------


def noted(model_id: ModelId, root: Path, progress: Callable[[Progress], None]) -> Callable[[Progress], None]:
    """Wrap `progress` so that it also writes the progress to `root`, the directory of the unfinished model."""
    meter, next_at = TransferMeter(), 0.0

    def note(moment: Progress) -> None:
        nonlocal next_at
        progress(moment)
        now = time.monotonic()
        meter.measure(moment, now)
        if now >= next_at:
            next_at = now + NOTE_SECONDS
            with suppress(OSError):  # Ignore write errors: if the disk is full, the pull itself reports that.
                new = root / f"{_FILE}.new"
                new.write_bytes(encode(meter.report(model_id)))
                move(new, root / _FILE)

    return note


def forget_progress(root: Path) -> None:
    """Stop listing the pull into the directory `root` as running. A pull that still runs notes its progress again."""
    with suppress(OSError):
        remove(root / _FILE)


def running_pulls(store: Path) -> tuple[TransferReport, ...]:
    """The progress of all running pulls into the model store at `store`, in any process."""
    found: list[TransferReport] = []
    for path in paths_like(store / ".partial", f"*/{_FILE}"):
        with suppress(OSError, ProtocolError):
            if time.time() - path.stat().st_mtime < FRESH_SECONDS:
                found.append(decode(TransferReport, read_file(path)))
    return tuple(found)


@dataclass(frozen=True, slots=True)
class MeasuredDownload:
    """How much was downloaded, and how long it took."""

    byte_count: int = 0
    seconds: float = 0.0


def remember_rate(store: Path, transfer: MeasuredDownload) -> None:
    """Record a download, if it was large enough to measure the rate."""
    if transfer.byte_count >= _LEAST_BYTES and transfer.seconds > 0:
        with suppress(OSError):
            write_atomically(store / _RATE_FILE, f"{transfer.byte_count / transfer.seconds:.0f}".encode())


def remembered_rate(store: Path) -> float:
    """Bytes per second of the last large download to the model store; 0 if there was none."""
    try:
        return float(int((store / _RATE_FILE).read_text(encoding="ascii")))
    except OSError, ValueError:
        return 0.0
