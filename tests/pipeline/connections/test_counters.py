"""How heartbeats report the duration of steps."""

import pytest

from meshinfer.pipeline.connections.counters import RunnerCounters


def test_computing_seconds_use_the_engine_s_clock() -> None:
    now = 0.0
    progress = RunnerCounters(timer=lambda: now)
    for seconds in (2.0, 2.0):
        progress.begin_step(0)
        now += seconds
        progress.end_step(decode=True)
    assert progress.heartbeat().computing_seconds == pytest.approx(2.0)
    progress.begin_step(100)
    now += 50.0
    progress.end_step(decode=False)
    assert progress.heartbeat().computing_seconds == pytest.approx(2.0), "a prefill step does not count"
    progress.begin_step(0)
    now += 3.0
    progress.end_step(decode=True)
    assert 2.0 < progress.heartbeat().computing_seconds < 3.0


def test_the_longest_prefill_step_is_reported_without_the_warm_up() -> None:
    now = 100.0
    progress = RunnerCounters(clock=lambda: now)
    reported: list[tuple[float, int]] = []
    for tokens, seconds in ((16, 30.0), (512, 4.0), (20, 1.0), (256, 3.0)):
        progress.begin_step(tokens)
        assert progress.heartbeat().busy_tokens == tokens
        now += seconds
        progress.end_step(decode=False)
        reported.append((progress.prompt_seconds, progress.prompt_tokens))
    assert reported[0] == (30.0, 16), "the warm-up, until there is another prefill step"
    heartbeat = progress.heartbeat()
    assert (heartbeat.prompt_seconds, heartbeat.prompt_tokens, heartbeat.busy_tokens) == (4.0, 512, 0)


def test_a_slow_first_step_weighs_no_more_than_later_ones() -> None:
    now = 100.0
    progress = RunnerCounters(clock=lambda: now)
    for seconds in (2.0, *[0.1] * 9):
        progress.begin_step(0)
        now += seconds
        progress.end_step(decode=True)
    assert progress.heartbeat().step_seconds == pytest.approx(0.29), "the mean of ten steps"
