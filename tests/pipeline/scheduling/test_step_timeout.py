"""The first stage waits long enough for slow pipelines and gives up stopped ones."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from meshinfer.pipeline.connections.counters import RunnerCounters
from meshinfer.pipeline.scheduling.pending_steps import PendingSteps
from meshinfer.pipeline.scheduling.step_timeout import FIRST_FLOOR_SECONDS, FLOOR_SECONDS, UNKNOWN_SECONDS, StepTimeout
from meshinfer.wire.steps import StepControl

STAGE_SECONDS = st.lists(st.floats(0.001, 10), min_size=1, max_size=8)


@given(STAGE_SECONDS, st.booleans(), st.integers(1, 2048))
def test_steps_of_constant_duration_never_time_out(stages: list[float], streaming: bool, chunk: int):
    patience = StepTimeout(len(stages))
    alone, behind_others = chunk * sum(stages), chunk * max(stages)
    for number in range(30):
        was_idle = number == 0 or not streaming
        seconds = alone if was_idle else behind_others
        if number > 3:
            assert seconds <= patience.allowance(chunk)
        patience.observe(chunk, seconds, was_idle=was_idle)
    # After any mixture, neither a step in an idle pipeline nor one behind others exceeds the timeout.
    assert alone <= patience.allowance(chunk)
    assert behind_others <= patience.allowance(chunk)


@given(STAGE_SECONDS)
def test_a_decode_step_behind_a_prefill_step_does_not_change_the_mean(stages: list[float]):
    patience = StepTimeout(len(stages))
    for _ in range(5):
        patience.observe(0, sum(stages), was_idle=True)
        patience.observe(0, min(stages), was_idle=False)
    assert sum(stages) <= patience.allowance(0) <= max(2 * FLOOR_SECONDS, 5 * sum(stages) + 1e-6)


def test_short_steps_on_distant_nodes_have_time_for_retransmissions():
    patience = StepTimeout(3)
    for _ in range(5):
        patience.observe(512, 2.0, was_idle=True)
        patience.observe(0, 0.3, was_idle=True)
    assert patience.allowance(4) == patience.allowance(0) > 3


def test_the_first_timeout_depends_on_the_speed_of_the_first_stage():
    patience = StepTimeout(3)
    patience.expect(0.007)  # ten layers of the small model on one core
    assert UNKNOWN_SECONDS + 512 * 0.007 * 3 < patience.allowance(512) < 60
    slow = StepTimeout(3)
    slow.expect(0.042)  # MLX's own BLAS: 8 tokens a second through all layers
    assert slow.allowance(512) > 512 * 0.042 * 3 * 2


def test_after_one_prefill_step_the_timeout_is_ten_times_its_duration_and_at_least_five_seconds():
    patience = StepTimeout(3)
    patience.observe(512, 0.3, was_idle=True)
    assert patience.allowance(0) == FIRST_FLOOR_SECONDS
    assert patience.allowance(512) == FIRST_FLOOR_SECONDS
    patience.observe(512, 1.0, was_idle=False)  # behind another step, so this is the time of the slowest stage
    assert 29 < patience.allowance(0) <= 30


def test_the_timeout_is_at_least_two_seconds_and_longer_for_first_steps():
    patience = StepTimeout(3)
    assert patience.allowance(0) == UNKNOWN_SECONDS
    patience.observe(0, 0.002, was_idle=True)
    assert patience.allowance(0) == FIRST_FLOOR_SECONDS
    for _ in range(2):
        patience.observe(0, 0.002, was_idle=True)
    assert patience.allowance(0) == FLOOR_SECONDS
    for _ in range(50):
        patience.observe(0, 3.0, was_idle=True)
    assert 14 < patience.allowance(0) <= 15


def test_a_step_with_a_long_context_is_not_taken_for_a_hang():
    """Attention doubles the time of a step at 2,000 tokens."""
    patience, counters = StepTimeout(1), RunnerCounters()
    for _ in range(5):
        patience.observe(0, 0.5, was_idle=True, context_tokens=50)
        patience.observe(64, 2.0, was_idle=True, context_tokens=64)
    assert patience.allowance(0, 1000) == patience.allowance(0, 50)
    assert patience.allowance(0, 30_000) > 4 * 0.5 * 16
    assert patience.allowance(64, 30_000) > 4 * 2.0 * 16
    counters.begin_step(0, 30_000)
    assert counters.heartbeat().decode_factor > 16
    counters.end_step(decode=True)
    assert counters.heartbeat().decode_factor == 1, "once it is measured there"


def test_a_stage_on_cuda_may_compile_in_any_step() -> None:
    pending = PendingSteps(2, 1.0, compile_seconds=60.0)
    for _ in range(10):
        pending.timeout.observe(0, 0.01, was_idle=True)
    pending.issue(StepControl(rows=((1, 9, 1),), samples=True), 0.0)
    assert pending.oldest_due()[2] == FLOOR_SECONDS + 60.0
