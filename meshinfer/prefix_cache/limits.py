"""How much a node's prefix cache may keep on disk, and for how long. Pure."""

from __future__ import annotations

from dataclasses import dataclass

from meshinfer.base.units import GIB

MAX_AGE_SECONDS = 7 * 24 * 3600.0
"""Default lifetime of an unused block, long enough for a conversation to survive a weekend or a short trip.

Raising it keeps data that can confirm a guessed prompt on disk for longer.
"""


@dataclass(frozen=True, slots=True)
class CacheLimits:
    enabled: bool = True
    max_bytes: int = 0
    """Maximum size of the cache. 0 selects `default_max_bytes`."""
    max_age_seconds: float = MAX_AGE_SECONDS
    """How long a block is kept after its last use. 0 means no limit."""


def default_max_bytes(disk_bytes: int) -> int:
    """The default size limit: a tenth of the disk, up to 50 GiB (400,000 tokens of a whole 8B model)."""
    return min(disk_bytes // 10, 50 * GIB)


def reserve_bytes(disk_bytes: int) -> int:
    """The free disk space that the prefix cache always leaves for other programs."""
    return min(max(disk_bytes // 50, GIB), 10 * GIB)
