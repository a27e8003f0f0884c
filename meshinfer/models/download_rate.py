"""Remembers how fast the last large download from the hub was, so that plans can tell how long the next one takes."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from meshinfer.base.units import MIB
from meshinfer.system.files import write_atomically

_FILE = ".download-rate"
"""In the directory of the model store: bytes per second, as text."""
_LEAST_BYTES = 16 * MIB
"""A smaller download mostly measures connection setup."""


@dataclass(frozen=True, slots=True)
class MeasuredDownload:
    """How much was downloaded, and how long it took."""

    byte_count: int = 0
    seconds: float = 0.0


def remember_rate(store: Path, transfer: MeasuredDownload) -> None:
    """Record a download, if it was large enough to measure the rate."""
    if transfer.byte_count >= _LEAST_BYTES and transfer.seconds > 0:
        with suppress(OSError):
            write_atomically(store / _FILE, f"{transfer.byte_count / transfer.seconds:.0f}".encode())


def remembered_rate(store: Path) -> float:
    """Bytes per second of the last large download to the model store; 0 if there was none."""
    try:
        return float(int((store / _FILE).read_text(encoding="ascii")))
    except (OSError, ValueError):
        return 0.0
