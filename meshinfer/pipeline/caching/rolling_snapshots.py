"""Decides which state snapshots the stages write to disk. Pure.

Snapshots of recurrent states and sliding windows are large, so writes are rate-limited by compute time: a snapshot's
*price* in seconds is its size divided by `BYTES_PER_SECOND`. All sessions share that budget, and idle time adds nothing
to it.

| snapshot | is written |
|---|---|
| at the end of the prompt or of the system prompt | unless the budget is overdrawn by more than its price |
| at another planned position, or at the session's end | if the run time since the last planned snapshot covers its price |
| *rolling*: after a full block, for a failover or a node's restart | if the run time since the last snapshot covers its price |

The first stage decides, and lists the chosen sessions in the step's control message, so that all stages save the same
positions.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

from meshinfer.engine.interface.caches import CacheSize
from meshinfer.pipeline.caching.snapshots import LASTING_SNAPSHOTS
from meshinfer.prefix_cache.blocks import BLOCK_TOKENS, block_start
from meshinfer.topology.placement import Placement
from meshinfer.wire.steps import StepControl

BYTES_PER_SECOND = 4e6
"""Average rate at which snapshots may be written to disk: 14 GB in a busy hour, or 150 MB every 38 s.

The budget covers all stages together, because one disk may hold replicas of every stage. Raising it wears out SSDs;
lowering it lengthens a failover.
"""
_BURST_SECONDS = 1.0
"""Seconds of write budget that may be spent in advance, so that the small states of a batch are saved together."""


def saved_position(control: StepControl, position: int, count: int) -> int:
    """The token position at which a session's state is saved in this step.

    That is the end of the step, or its start if the step has draft tokens, which may be rejected.
    """
    return position if control.has_draft_tokens else position + count


@dataclass(slots=True)
class _Session:
    planned: Sequence[int]
    """The token positions at which the session takes state snapshots, the best first (`SessionStart.snapshots`)."""
    saved_at: float
    """When the session last wrote a snapshot, or else started, on a clock that runs only while sessions run."""
    kept_at: float
    """When the session last wrote a snapshot at a `planned` position, on a clock that runs only while sessions run.

    Periodic (rolling) snapshots do not update this time, because later ones soon replace them.
    """
    saved: int = 0
    """The position of the session's latest saved snapshot."""
    position: int = 0


class RollingSnapshots:
    """Rate-limits the snapshots that an instance writes to disk. It runs on the first stage."""

    def __init__(self, placement: Placement) -> None:
        first = placement.seats[0]
        self._all_stages = placement.layer_count * first.ranks / first.layers
        """Factor from the first seat's snapshot size to the total for all stages."""
        self._sessions: dict[int, _Session] = {}
        """The running sessions whose KV cache may be written to disk, by number."""
        self._busy_seconds = self._marked_at = 0.0
        self._paid_at = 0.0
        """When the rate limit will have covered all snapshots written so far, on the clock of `_busy_seconds`."""

    def mark(self, control: StepControl, sizes: Sequence[CacheSize], now: float) -> StepControl:
        """Mark in the step which sessions write a snapshot to disk, and which skip one.

        `sizes` holds the KV cache sizes of the first stage's layers.
        """
        sessions = self._sessions
        self._busy_seconds += now - self._marked_at if sessions else 0.0
        self._marked_at, busy = now, self._busy_seconds
        ended = {number: sessions.pop(number) for number in control.ended if number in sessions}
        skipped = [number for number, each in ended.items() if not self._pay(each, sizes, each.kept_at)]
        sessions |= {each.number: _Session(each.snapshots, busy, busy) for each in control.started if each.stores_cache}
        rows = [row for row in control.rows if row[0] in sessions and not control.recalls]
        rolling: list[int] = []
        # Offer the write budget first to the sessions that have run longest since their last saved snapshot.
        for number, *row in sorted(rows, key=lambda row: sessions[row[0]].saved_at):
            session = sessions[number]
            end = session.position = saved_position(control, *row)
            if end in session.planned and not control.has_draft_tokens:
                if self._pay(session, sizes, None if end in session.planned[:LASTING_SNAPSHOTS] else session.kept_at):
                    session.kept_at = busy
                else:
                    skipped.append(number)
            elif end // BLOCK_TOKENS > session.saved // BLOCK_TOKENS and self._pay(session, sizes, session.saved_at):
                rolling.append(number)
        if not (rolling or skipped):
            return control
        return replace(control, saves_states=tuple(rolling), skips_states=tuple(skipped))

    def _pay(self, session: _Session, sizes: Sequence[CacheSize], since: float | None) -> bool:
        """Charge a snapshot to the write budget if it is affordable. Returns whether it should be written.

        The snapshot's price in seconds is its size divided by BYTES_PER_SECOND. Sessions must have run for at least
        that long since the time `since`. If `since` is None, the budget may be overdrawn instead.
        """
        end = session.position
        # Count the last KV block's tokens too, because that block is rewritten together with the state.
        last_block = end - block_start(max(1, end))
        size_bytes = sum(
            each.state_bytes + each.token_bytes * min(each.window_tokens or last_block, end) for each in sizes
        )
        price, busy = size_bytes * self._all_stages / BYTES_PER_SECOND, self._busy_seconds
        due_at = self._paid_at - price if since is None else max(self._paid_at, since + price)
        if due_at > busy + _BURST_SECONDS:
            return False
        self._paid_at = max(self._paid_at + price, busy)
        session.saved, session.saved_at = session.position, busy
        return True
