"""Sessions share an instance by time. The real scheduler runs in virtual time."""

from __future__ import annotations

from dataclasses import replace
from itertools import pairwise

import pytest

from meshinfer.pipeline.scheduling.fair_share import FairShare
from meshinfer.planning.costs.chunk_rule import ALONE_SECONDS, LONGEST_SECONDS
from tests.pipeline.timed_pipeline import LARGE_MODEL, SMALL_MODEL, TimedPipeline

LONG, SHORT = (0.0, 6000, 1), (3.0, 40, 30)
"""Time of arrival, prompt tokens, answer tokens."""


def seconds_alone(stages: int, request: tuple[float, int, int]) -> float:
    (times,) = TimedPipeline(SMALL_MODEL, stages, 4).run([request])
    return times[-1] - request[0]


@pytest.mark.parametrize("stages", [1, 3])
def test_a_short_question_passes_a_long_prompt(stages: int):
    long, short = TimedPipeline(SMALL_MODEL, stages, 4).run([LONG, SHORT])
    assert short[-1] - SHORT[0] < 2 * seconds_alone(stages, SHORT) + ALONE_SECONDS < long[0] / 2


@pytest.mark.parametrize("stages", [1, 3])
def test_a_short_question_passes_many_long_prompts(stages: int):
    *long, short = TimedPipeline(SMALL_MODEL, stages, 8).run([*[LONG] * 6, SHORT])
    assert short[-1] - SHORT[0] < min(times[0] for times in long) / 4


@pytest.mark.parametrize("stages", [1, 3])
def test_a_long_prompt_and_decoding_sessions_both_get_a_share(stages: int):
    (done,), decoded, _ = TimedPipeline(SMALL_MODEL, stages, 4).run([LONG, (0.0, 8, 1000), (0.0, 8, 1000)])
    assert done < 2 * seconds_alone(stages, LONG)
    assert sum(at < done for at in decoded) * SMALL_MODEL.decode_seconds(1) > done / 6


def test_a_lone_prompt_keeps_all_stages_busy():
    assert seconds_alone(3, (0.0, 20_000, 1)) < 1.1 * 20_000 * SMALL_MODEL.prompt_token_seconds / 3


def test_chunks_stay_short_where_attention_is_slow():
    """At the end of the prompt, a token takes 16 times as long as at its start."""
    pipeline = TimedPipeline(replace(LARGE_MODEL, doubling_tokens=2000), 2, 4)
    ((_, _),) = pipeline.run([(0.0, 30_000, 2)])
    assert max(b - a for (a, _), (b, _) in pairwise(pipeline.reports)) < 1.5 * LONGEST_SECONDS


@pytest.mark.parametrize("sessions", [1, 4], ids=["for a slot", "for the pool"])
def test_a_waiting_session_hears_that_the_instance_makes_progress(sessions: int):
    pipeline = TimedPipeline(SMALL_MODEL, 2, sessions)
    first, _ = pipeline.run([(0.0, 5000 * sessions, 100), (0.0, 5000 * sessions, 1)])
    heard = [at for at, report in pipeline.reports if report.waiting]
    assert max(b - a for a, b in pairwise([0.0, *heard, first[-1]])) < 2 * ALONE_SECONDS


def test_a_stream_of_new_sessions_starves_nobody():
    shares = FairShare()
    shares.add(1)
    shares.charge([1], 1.0)
    chosen: list[int] = []
    for new in range(2, 30):
        shares.add(new)
        chosen += shares.choose([new, 1], [], []) or ()
        shares.charge(chosen[-1:], 0.1)
        shares.remove(new)
    assert chosen[0] == 2, "a new session goes first"
    assert 1 in chosen


def test_a_prompt_that_arrives_during_a_step_is_not_charged_for_it():
    share = FairShare()
    share.add(1)
    share.charge([1], 1.7)
    share.add(2)
    share.charge([2], 1.5)
    assert share.choose([2], [(1,)], []) == (2,)
