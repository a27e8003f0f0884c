"""Decides when a shared prefill's next chunk starts, and when the helper nodes cost more time than they save. Pure."""

from __future__ import annotations

from collections.abc import Collection

from meshinfer.base.ids import NodeId, SessionId
from meshinfer.planning.costs.chunk_rule import within_scores
from meshinfer.planning.shared_prefill import PrefillPlan
from meshinfer.wire.prefill import PrefillChunk, SnapshotUse

LAG_SECONDS = 3.0
"""How far copying KV blocks from a prefill helper to the decode node may lag behind computing them.

At most this much work is lost if a helper fails.
"""
DROP_HELPER_SECONDS = 3.0
"""How far a shared prefill may lag behind what the decode node would achieve alone before a helper node is dropped.

A lower value would drop helpers during brief Wi-Fi stalls.
"""
ROLLING_SECONDS = 5.0
"""Minimum interval between periodic snapshots of recurrent state, from which a prefill resumes if a helper is lost."""
_ROLLING_SHARE = 0.1
"""Maximum share of the link's time spent on sending periodic snapshots of recurrent state."""
_LEAST_MEASURED_CHUNKS = 2


class PrefillFlow:
    """Tracks each stage's progress through a shared prefill, in chunks. The last stage is the decode node.

    Args:
        snapshots: the positions of planned snapshots. None for a model that needs none.
        restore_seconds: extra time allowed for the stages to restore the cached prefix.
    """

    def __init__(
        self,
        session_id: SessionId,
        plan: PrefillPlan,
        positions: range,
        snapshots: Collection[int] | None,
        now: float,
        restore_seconds: float = 0.0,
    ) -> None:
        self._session_id, self._plan, self._snapshots = session_id, plan, snapshots
        self._start, self._end = positions.start, positions.stop
        self.chunks: list[PrefillChunk] = []
        self._seconds: list[list[float]] = [[] for _ in plan.shares]
        """For each stage, the compute time of every chunk that it has finished."""
        self.delivered = [0] * len(plan.shares)
        """For each stage, the number of chunks whose KV blocks have reached the decode node's disk."""
        self._alone_chunk_seconds = plan.alone_seconds * plan.chunk_tokens / len(positions)
        self._snapshot_at = now
        self._deadline = now + self._allowed_lag_seconds + restore_seconds

    @property
    def position(self) -> int:
        """The length of the prompt prefix that the decode node can restore from its disk cache."""
        done = self.chunks[: min(self.delivered)]
        return next((each.end for each in reversed(done) if each.snapshot or self._snapshots is None), self._start)

    @property
    def is_issued(self) -> bool:
        """Whether the final chunk has been sent to the first stage."""
        return self._issued_end == self._end

    @property
    def is_done(self) -> bool:
        return self.is_issued and min(self.delivered) == len(self.chunks)

    @property
    def deadline(self) -> float:
        """The time at which the shared prefill is abandoned as too slow.

        Each finished chunk extends the deadline by the time that the decode node would have needed for it alone.
        """
        return self._deadline

    @property
    def slowest_stage(self) -> int:
        """The index of the helper stage that is the bottleneck."""
        helpers, issued = range(len(self._plan.helpers)), len(self.chunks)
        if len(self._seconds[-1]) == issued:
            return min(helpers, key=lambda stage: self.delivered[stage])
        counts = [issued, *map(len, self._seconds)]
        return max(helpers, key=lambda stage: counts[stage] - counts[stage + 1])

    def next_chunk(self, now: float) -> PrefillChunk | None:
        """Return the next chunk to send to the first stage, or None if none is left or enough are in flight."""
        start, computed = self._issued_end, self._seconds[-1]
        size = within_scores(self._plan.chunk_tokens, start, self._plan.most_scores)
        is_full = len(self.chunks) - len(computed) >= len(self._seconds) + 2
        is_ahead = sum(computed[min(self.delivered) : -1]) > LAG_SECONDS + 2 * self._plan.snapshot_seconds
        if start == self._end or is_full or is_ahead:
            return None
        end = min(start - start % size + size, self._end, *(each for each in self._snapshots or () if each > start))
        self.chunks.append(PrefillChunk(self._session_id, start, end - start, self._snapshot_use(end, now)))
        return self.chunks[-1]

    def stop(self) -> None:
        """Finish after the chunks in flight. A recurrent model may need one more token, to take a snapshot."""
        needs_snapshot = self._snapshots is not None and bool(self.chunks) and not self.chunks[-1].snapshot
        self._end = min(self._end, self._issued_end + needs_snapshot)

    def pending(self, stage: int) -> PrefillChunk | None:
        """The oldest chunk that a stage has received and not computed."""
        received, index = len(self._seconds[stage - 1] if stage else self.chunks), len(self._seconds[stage])
        return self.chunks[index] if index < received else None

    def computed(self, stage: int, seconds: float, now: float) -> None:
        self._seconds[stage].append(seconds)
        if stage == len(self._seconds) - 1:
            alone_seconds = seconds / self._plan.shares[-1]
            self._alone_chunk_seconds = max(self._alone_chunk_seconds, alone_seconds)
            self._deadline = min(self._deadline + alone_seconds, now + self._allowed_lag_seconds)

    def slowdowns(self) -> dict[NodeId, float]:
        """Return each helper node's time for equal work relative to the decode node's. Empty if too few chunks ran."""
        count = len(self._seconds[-1])
        *helpers, decoder = (
            sum(own[:count]) / share for own, share in zip(self._seconds, self._plan.shares, strict=True)
        )
        if count < _LEAST_MEASURED_CHUNKS or not decoder:
            return {}
        return {seat.node_id: seconds / decoder for seat, seconds in zip(self._plan.helpers, helpers, strict=True)}

    @property
    def _issued_end(self) -> int:
        return self.chunks[-1].end if self.chunks else self._start

    @property
    def _allowed_lag_seconds(self) -> float:
        return DROP_HELPER_SECONDS + 2 * self._alone_chunk_seconds + 3 * self._plan.snapshot_seconds

    def _snapshot_use(self, end: int, now: float) -> SnapshotUse:
        if self._snapshots is None:
            return ""
        is_due = now - self._snapshot_at >= max(ROLLING_SECONDS, self._plan.snapshot_seconds / _ROLLING_SHARE)
        if not (is_due or end == self._end or end in self._snapshots):
            return ""
        self._snapshot_at = now
        return "planned" if end in self._snapshots else "rolling"
