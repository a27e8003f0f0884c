"""What pulls record on the disk for other processes: their progress, and the rate of the last large download.

A pull may run in a process of the command line. Its progress file is in the directory of the unfinished model and is
rewritten each second, so a stale one belongs to a pull that was killed. Plans use the rate to predict download times.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from meshinfer.base.errors import ProtocolError
from meshinfer.base.ids import ModelId
from meshinfer.base.units import MIB
from meshinfer.models.disk import paths_like
from meshinfer.models.progress import Progress, TransferMeter
from meshinfer.system.files import write_atomically
from meshinfer.topology.card import TransferReport
from meshinfer.wire.codec import decode, encode

NOTE_SECONDS = 1.0
FRESH_SECONDS = 10.0
"""A pull also rewrites its progress file while it hashes or waits for the hub."""
_FILE = "progress"
_RATE_FILE = ".download-rate"
"""In the directory of the model store: bytes per second, as text."""
_LEAST_BYTES = 16 * MIB
"""A smaller download mostly measures connection setup."""


def noted(model_id: ModelId, root: Path, progress: Callable[[Progress], None]) -> Callable[[Progress], None]:
    """Wrap `progress` so that it also writes the progress to `root`, the directory of the unfinished model."""
    meter, next_at = TransferMeter(), 0.0

    def note(moment: Progress) -> None:
        nonlocal next_at
        progress(moment)
        now = time.monotonic()
        if now >= next_at:
            next_at = now + NOTE_SECONDS
            meter.measure(moment, now)
            with suppress(OSError):  # the disk may be full, and the pull reports that
                new = root / f"{_FILE}.new"
                new.write_bytes(encode(meter.report(model_id)))
                new.replace(root / _FILE)

    return note


def running_pulls(store: Path) -> tuple[TransferReport, ...]:
    """The pulls that any process runs into the model store at `store`."""
    found: list[TransferReport] = []
    for path in paths_like(store / ".partial", f"*/{_FILE}"):
        with suppress(OSError, ProtocolError):
            if time.time() - path.stat().st_mtime < FRESH_SECONDS:
                found.append(decode(TransferReport, path.read_bytes()))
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
    except (OSError, ValueError):
        return 0.0
