"""The planner's prediction for many sessions at once, against the real scheduler in virtual time."""

from __future__ import annotations

import pytest

from meshinfer.planning.costs.cost import LayerWork, ModelWork, StageSpeed, best_micro_batches
from meshinfer.topology.speed import LinkSpeed, NodeSpeed
from tests.pipeline.timed_pipeline import StepTimes, tokens_per_second

LAYERS, BYTES = 12, 1e9
MODEL = ModelWork((LayerWork(BYTES / LAYERS, 0.0),) * LAYERS, 0.0, 0.0, 0.0, 1.0)
NODE = NodeSpeed(BYTES / 0.04, 1e15, 0.0, row_bytes_per_second=BYTES / 0.01)
TIMES = StepTimes(lambda sessions: 0.03 + 0.01 * sessions, 0.001)
"""The same times: 40 ms for one session, and 10 ms for each further one."""


@pytest.mark.parametrize(
    ("stages", "sessions", "hop_seconds"),
    [(1, 4, 0.0), (2, 4, 0.0), (2, 12, 0.0), (3, 6, 0.0), (3, 12, 0.02), (4, 8, 0.001), (2, 2, 0.05)],
)
def test_prediction_follows_the_scheduler(stages: int, sessions: int, hop_seconds: float):
    size = LAYERS // stages
    speeds = [StageSpeed(size * stage, size * (stage + 1), (NODE,)) for stage in range(stages)]
    hops = [LinkSpeed(hop_seconds, 1e15)] * stages if stages > 1 else []
    micro_batches, predicted = best_micro_batches(MODEL, speeds, hops, sessions, 0.0)
    measured = tokens_per_second(TIMES, stages, sessions, micro_batches, hop_seconds=hop_seconds)
    assert measured == pytest.approx(predicted, rel=0.1)
