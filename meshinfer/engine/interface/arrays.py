"""The arrays that pass through an engine's callers, and the memory that it reports."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

Array = Any
"""An engine's opaque array type.

Code outside the engine uses only `shape`, `tolist()` on token ids, and `len()` and row slices on logits.
"""

Features = Any
"""A vision encoder's output, as an engine array [tokens, width]. Code outside the engine uses only `nbytes`."""


@dataclass(frozen=True, slots=True)
class MemoryReading:
    """Memory of this process, in bytes."""

    active: int
    """Memory of live arrays: weights and KV caches."""
    cached: int
    """Freed buffers that the engine keeps for reuse."""
    resident: int
    """Resident memory of the whole process, as counted by the operating system."""
    peak: int
    """The highest memory use of live arrays (`active`) since the process started."""


@dataclass(frozen=True, slots=True)
class Activations:
    """The shape of an array passed between stages. Most models pass only one, of ("batch", "length", hidden size)."""

    axes: tuple[int | str, ...]
    """The size of each axis: an integer, or one of "batch", "length" and "batch*length"."""

    def shape(self, rows: int, length: int) -> tuple[int, ...]:
        sizes: dict[int | str, int] = {"batch": rows, "length": length, "batch*length": rows * length}
        return tuple(sizes.get(axis) or int(axis) for axis in self.axes)
