"""Decides with which steps the stages write *rolling* snapshots to disk, from which a failover continues. Pure.

A session is due when it has passed the end of a block. But states are large, so all sessions share a budget of bytes per
second. Where tokens come faster than that, snapshots are skipped: a failover then computes more tokens, but no more seconds.

The first stage decides, and names the sessions in the step. So all stages save the same positions.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from meshinfer.caches.blocks import BLOCK_TOKENS
from meshinfer.engine.interface import CacheSize
from meshinfer.topology.placement import Placement
from meshinfer.wire.steps import StepControl

BYTES_PER_SECOND = 16e6
"""For the largest stage: a 150 MB state every 9 s. Copying that takes about 1 % of the time. Raising it wears out SSDs."""
_BURST_SECONDS = 1.0
"""So much of the budget may be spent in advance, so that the small states of a batch are saved together."""


def saved_position(control: StepControl, position: int, count: int) -> int:
    """Where a row's state is saved: after the step, but before one with draft tokens, which may be rejected."""
    return position if control.has_draft_tokens else position + count


class RollingSnapshots:
    """The rolling snapshots of an instance, at its first stage."""

    def __init__(self, placement: Placement) -> None:
        layers = [seat.end - seat.start for seat in placement.seats]
        self._largest_stage = max(layers) / layers[0]
        """Its size in relation to the first stage."""
        self._saved: dict[int, int] = {}
        """For each session that may be stored, the position of its latest snapshot."""
        self._paid_at = 0.0
        """When the budget has covered all snapshots so far."""

    def mark(self, control: StepControl, sizes: Sequence[CacheSize], now: float) -> StepControl:
        """The next step with its `saves_states`. `sizes` describes the first stage's layers."""
        for number in control.ended:
            self._saved.pop(number, None)
        self._saved.update({start.number: 0 for start in control.started if start.stores_cache})
        ends = {number: saved_position(control, *row) for number, *row in control.rows if number in self._saved}
        due = [number for number, end in ends.items() if end // BLOCK_TOKENS > self._saved[number] // BLOCK_TOKENS]
        chosen: list[int] = []
        for number in sorted(due, key=lambda number: self._saved[number] - ends[number]):  # the most to lose first
            if control.recalls or self._paid_at > now + _BURST_SECONDS:
                break
            size_bytes = sum(
                size.state_bytes + size.token_bytes * min(size.window_tokens, ends[number]) for size in sizes
            )
            self._paid_at = max(self._paid_at, now) + size_bytes * self._largest_stage / BYTES_PER_SECOND
            self._saved[number] = ends[number]
            chosen.append(number)
        return replace(control, saves_states=tuple(chosen)) if chosen else control
