"""Sessions share one KV pool: preemption changes no token, memory stays within the pool, and computed work is kept."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import cast

import pytest

from meshinfer.pipeline.connections.channel import Channel
from meshinfer.pipeline.scheduling.batching import MOST_PADDING_TOKENS, MicroBatches
from meshinfer.pipeline.scheduling.scheduler import max_step_tokens
from meshinfer.wire.records import OpenSession
from meshinfer.wire.steps import StepControl
from tests.pipeline.caching.test_prefix_cache import GREEDY, PENALISED, prompt
from tests.pipeline.resume_kit import FragilePipeline, Loss, Origin, wanted
from tests.pipeline.scheduling.test_micro_batches import StaggeredPipeline

pytestmark = pytest.mark.ci

KINDS_OF_CACHE = ("llama", "gemma3_text", "falcon_h1")
"""Plain keys and values, sliding windows, recurrent states."""
CROWD = (
    wanted(1, prompt(40), 30, GREEDY),
    wanted(2, prompt(36, 5), 30, PENALISED),
    wanted(3, prompt(5, 3), 30, replace(PENALISED, seed=9)),
    wanted(4, [1, 2, 3, 4] * 2, 12, GREEDY),
)
"""Each is admitted into a pool of 112 tokens, and together they outgrow it."""


def resize(pipeline: FragilePipeline, context_tokens: int, concurrency: int = 4) -> None:
    """Give the pipeline another pool, as a new epoch does."""
    placement = replace(pipeline.load.placement, context_tokens=context_tokens, concurrency=concurrency)
    pipeline.load = replace(pipeline.load, placement=placement)
    for stage in pipeline.stages:
        stage.keep_sessions()
        stage.set_limits(max_rows=concurrency, max_tokens=max_step_tokens(pipeline.load), context_tokens=context_tokens)


def most_held(log: Sequence[StepControl]) -> int:
    """The largest size of all caches together that the steps show, with padding."""
    batches: dict[int, dict[int, int]] = {}
    most = 0
    for control in log:
        moved = {*control.ended, *(number for number, _, _ in control.rows)}
        batches = {cache: {n: at for n, at in rows.items() if n not in moved} for cache, rows in batches.items()}
        if any(operation.kind == "copy" for operation in control.operations):  # until their next steps tell more
            batches = {-n: {n: at} for rows in batches.values() for n, at in rows.items()}
        batches[control.cache] = {number: position + count for number, position, count in control.rows}
        most = max(most, sum(len(rows) * max(rows.values(), default=0) for rows in batches.values()))
    return most


def first_computed(log: Sequence[StepControl]) -> int:
    """The position at which the first step with layers to run begins."""
    return next(control.rows[0][1] for control in log if control.rows and not control.recalls)


@pytest.mark.parametrize("name", KINDS_OF_CACHE)
def test_preempted_sessions_continue_with_the_same_tokens(name: str):
    pipeline = StaggeredPipeline(name, seed=1)
    resize(pipeline, 28)
    assert pipeline.run(CROWD) == FragilePipeline(name).run(CROWD)
    starts = [start for control in pipeline.log for start in control.started]
    assert any(start.emitted for start in starts), "a session was preempted in the middle of its answer"
    assert [start.session_id for start in starts].count(CROWD[0].session_id) == 1, "but never the oldest"
    assert 100 < most_held(pipeline.log) <= 112
    pipeline.assert_free()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(12))
def test_preempted_sessions_survive_losses(seed: int):
    name = KINDS_OF_CACHE[seed % 3]
    pipeline = StaggeredPipeline(name, seed, [Loss(20 + 7 * seed, -1, 0), Loss(45 + 7 * seed, seed // 4, 0)])
    resize(pipeline, 28)
    assert pipeline.run(CROWD) == FragilePipeline(name).run(CROWD)
    pipeline.assert_free()


def test_the_prefix_cache_and_running_sessions_fit_into_the_pool_together():
    pipeline = FragilePipeline("llama")
    resize(pipeline, 40)
    sessions, first = pipeline.stages[0].sessions, prompt(140)

    def check(control: StepControl) -> StepControl:
        assert sessions.size_bytes <= (160 - sum(sessions.positions().values())) * sessions.token_bytes
        return control

    pipeline.meddle = check
    (answer,) = pipeline.run([wanted(1, first, 4, GREEDY)])
    pipeline.run([wanted(2, prompt(36, 5), 4, GREEDY)])
    assert pipeline.run([wanted(3, first, 4, GREEDY)]) == [answer]
    assert 70 < pipeline.origin.cached[f"{3:032x}"] <= 160 - 39, "the long conversation has lost only its end"


@pytest.mark.parametrize("concurrency", [1, 4])
@pytest.mark.parametrize("name", KINDS_OF_CACHE)
def test_a_session_that_filled_the_pool_continues_in_a_larger_one(name: str, concurrency: int):
    pipeline, first = FragilePipeline(name), prompt(58)
    resize(pipeline, 64 // concurrency, concurrency)
    (begun,) = pipeline.run([wanted(1, first, 6, GREEDY)])
    resize(pipeline, 128 // concurrency, concurrency)
    pipeline.log.clear()
    (rest,) = pipeline.run([replace(wanted(1, [*first, *begun], 3, GREEDY), emitted=6, resumed=True)])
    assert [begun + rest] == FragilePipeline(name).run([wanted(1, first, 9, GREEDY)])
    assert first_computed(pipeline.log) == 63


def test_a_smaller_pool_truncates_the_prefix_cache():
    pipeline = FragilePipeline("llama")
    pipeline.run([wanted(1, prompt(100), 1, GREEDY)])
    resize(pipeline, 16)
    assert [stage.sessions.usable_length(prompt(100)) for stage in pipeline.stages] == [64] * 3


# --- cancelled prompts ----------------------------------------------------------------------------


def begin(pipeline: FragilePipeline, records: Sequence[OpenSession], position: int) -> tuple[Origin, Channel]:
    """Open the first of `records`, and prefill it up to `position`."""
    pipeline._link(origin := Origin(records))
    channel = cast("Channel", origin)
    pipeline.head.open(records[0], channel)
    while max(pipeline.stages[-1].sessions.positions().values(), default=0) < position:
        pipeline.head.turn()
    return origin, channel


@pytest.mark.parametrize("retry_comes_first", [False, True])
@pytest.mark.parametrize("name", KINDS_OF_CACHE)
def test_a_retry_continues_a_cancelled_prompt(name: str, retry_comes_first: bool):
    pipeline = FragilePipeline(name)
    first, retry = (wanted(number, prompt(80), 3, GREEDY) for number in (1, 2))
    origin, channel = begin(pipeline, [first, retry], 48)
    if retry_comes_first:
        pipeline.head.open(retry, channel)
        pipeline.head.turn()
    pipeline.head.cancel(first.session_id, channel)
    if not retry_comes_first:
        pipeline.head.open(retry, channel)
    while pipeline.head.has_work:
        pipeline.head.turn()
    assert origin.cached[retry.session_id] >= 48
    assert [origin.emitted[retry.session_id]] == FragilePipeline(name).run([retry])
    pipeline.assert_free()


@pytest.mark.parametrize("name", KINDS_OF_CACHE)
def test_a_retry_continues_a_cancelled_resume(name: str):
    pipeline, record = FragilePipeline(name), wanted(1, prompt(80), 3, GREEDY)
    begin(pipeline, [record], 72)
    pipeline.repair(2)
    record = replace(record, epoch=2, resumed=True)
    _, channel = begin(pipeline, [record], 40)
    pipeline.head.origin_lost(channel)
    pipeline.head.turn()
    pipeline.log.clear()
    answers = pipeline.run([replace(record, resumed=False)])
    assert first_computed(pipeline.log) == 40
    assert answers == FragilePipeline(name).run([wanted(1, prompt(80), 3, GREEDY)])


@pytest.mark.parametrize("name", KINDS_OF_CACHE)
def test_a_prompt_that_nearly_fills_the_pool_continues_in_the_next_epoch(name: str):
    """The first stage is a chunk ahead of the others, and the pool has no room for all of its outputs."""
    pipeline, record = FragilePipeline(name, [Loss(19, victim=-1, reach=1)]), wanted(1, prompt(120), 3, GREEDY)
    resize(pipeline, 72, concurrency=2)
    assert pipeline.run([record]) == FragilePipeline(name).run([record])
    assert first_computed(pipeline.log[19:]) == pipeline.log[18].rows[0][1] > 100


# --- padding --------------------------------------------------------------------------------------


def decoding(batches: MicroBatches, lengths: Sequence[int]) -> MicroBatches:
    for session, length in enumerate(lengths, 1):
        batches.insert(session, [1] * (length + 1), batches.set_aside(), length)
    batches.regroup()
    return batches


def test_very_unequal_sessions_have_separate_micro_batches():
    batches = decoding(MicroBatches(1, prompts_at_once=4), [10, 30_000, 10 + MOST_PADDING_TOKENS])
    assert batches.ready() == [(1, 3), (2,)]


def test_padding_takes_only_spare_memory():
    spare = [0]
    batches = decoding(MicroBatches(1, prompts_at_once=4, spare_tokens=lambda: spare[0]), [10, 110])
    assert (batches.in_use, batches.padding_tokens) == (2, 0)
    spare[0] = 100
    batches.regroup()
    assert (batches.in_use, batches.padding_tokens) == (1, 100)
    assert batches.reduce_padding()
    assert (batches.in_use, batches.padding_tokens, batches.reduce_padding()) == (2, 0, False)


def test_padding_stays_reduced_if_several_sessions_are_the_longest():
    """Otherwise the first stage would split and merge them forever when the pool is full."""
    spare = [100]
    batches = MicroBatches(1, prompts_at_once=4, spare_tokens=lambda: spare[0])
    for session, length in enumerate((21, 22, 22), 1):
        batches.insert(session, [1] * length)
        batches.prefill(session, 64)
    batches.regroup()
    assert (batches.in_use, batches.padding_tokens) == (1, 1)
    spare[0] = 0
    assert batches.reduce_padding()
    batches.regroup()
    assert (batches.ready(), batches.padding_tokens) == ([(1,), (2, 3)], 0)
