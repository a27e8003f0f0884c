"""Notes of running pulls on the disk, by which the agent and other commands of this machine show them.

A pull may run in a process of the command line. Its note is in the directory of the unfinished model and is renewed each
second, so an old note is that of a pull that was killed.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from meshinfer.base.errors import ProtocolError
from meshinfer.base.ids import ModelId
from meshinfer.models.disk import paths_like
from meshinfer.models.progress import Progress
from meshinfer.models.transfer_meter import TransferMeter
from meshinfer.topology.card import TransferReport
from meshinfer.wire.codec import decode, encode

NOTE_SECONDS = 1.0
FRESH_SECONDS = 10.0
"""A pull also rewrites its progress file while it hashes or waits for the hub."""
_FILE = "progress"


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
