"""Resuming after the loss of a stage: answers are the same as without the loss, and little is computed again."""

from __future__ import annotations

import itertools
import math
import random
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import cache, partial
from typing import cast

import pytest

from meshinfer.base.errors import ProtocolError
from meshinfer.base.ids import SessionId
from meshinfer.engine.interface.arrays import Activations
from meshinfer.engine.mlx import stepping
from meshinfer.engine.mlx.caches.cache_entry import Entry
from meshinfer.extras.simulator.first_stage import FirstStage
from meshinfer.pipeline.caching.prefix_cache import SessionTable, Trace
from meshinfer.pipeline.caching.replay_log import ReplayLog, StepTensors
from meshinfer.pipeline.caching.resume import plan_resuming
from meshinfer.pipeline.connections.channel import Channel as PipelineChannel
from meshinfer.pipeline.last_stage import LastStage
from meshinfer.pipeline.scheduling.waiting_sessions import MAX_WAITING, MAX_WAITING_RESUMED
from meshinfer.wire.frames import Frame, Tensor, TensorSpec
from meshinfer.wire.records import RUNNER_RECORDS, OpenSession, RunnerRecord, Sampling, SessionFailed
from meshinfer.wire.steps import Kept, SessionStart, StepControl
from tests import slow_except
from tests.engine.mlx.tiny_models import VOCABULARY
from tests.pipeline.resume_kit import CONCURRENCY, CONTEXT, FragilePipeline, Loss, Origin, wanted

pytestmark = pytest.mark.ci

GREEDY = Sampling(seed=0, temperature=0)
SEEDED = Sampling(seed=7, temperature=0.9, top_p=0.95, repetition_penalty=1.2, frequency_penalty=0.4)
SESSIONS = (
    wanted(1, [5, 6, 7], 14, GREEDY),
    wanted(2, list(range(1, 30)), 12, SEEDED),
    wanted(3, [9] * 17, 10, replace(SEEDED, seed=8)),
    wanted(4, [90], 13, GREEDY),
    wanted(5, list(range(60, 40, -1)), 9, GREEDY),
)
"""One session more than can run at once."""
FAMILIES = (
    "llama", "gemma3_text", "gpt_oss", "deepseek_v3", "qwen3_moe", "gemma3n", "falcon_h1", "lfm2", "rwkv7", "nemotron_h",
    "qwen3_next",
)  # fmt: skip
RECURRENT = ("falcon_h1", "lfm2", "rwkv7", "nemotron_h", "qwen3_next")


@cache
def without_loss(name: str, records: Sequence[OpenSession] = SESSIONS) -> tuple[list[list[int]], FragilePipeline]:
    pipeline = FragilePipeline(name)
    return pipeline.run(records), pipeline


def first_steps(name: str) -> dict[str, int]:
    """Step numbers of some events in a run without losses."""
    log = without_loss(name)[1].log
    sampling = [number for number, control in enumerate(log, 1) if control.samples]
    return {"prefill": 2, "first token": sampling[0], "token k": sampling[len(sampling) // 2], "late": sampling[-3]}


LOSSES = list(itertools.product(FAMILIES, range(3)))
USUAL_LOSSES = [("llama", 0), ("llama", 1), ("gemma3_text", 2), ("qwen3_next", 1)]


@pytest.mark.parametrize("loss", slow_except(LOSSES, USUAL_LOSSES), ids=str)
def test_answers_survive_the_loss_of_any_stage(loss: tuple[str, int]):
    name, victim = loss
    answers, whole = without_loss(name)
    cases = list(itertools.product(first_steps(name).values(), (victim, 3)))
    for when, reach in cases if name == "llama" else random.Random(name + str(victim)).sample(cases, 2):
        pipeline = FragilePipeline(name, [Loss(when, victim, reach)])
        assert pipeline.run(SESSIONS) == answers, f"lost at step {when} of {len(whole.log)} after {reach} seats"
        pipeline.assert_free()


def test_answers_survive_repeated_losses():
    answers, _ = without_loss("llama")
    rng = random.Random(5)
    for _ in range(6):
        # Some losses happen during the steps that resume sessions.
        steps = [1, 2, 3]
        while len(steps) < 7:
            steps.append(steps[-1] + rng.choice([1, 2, 3, 9]))
        losses = [Loss(step, rng.randrange(3), rng.randrange(4)) for step in steps]
        pipeline = FragilePipeline("llama", losses)
        assert pipeline.run(SESSIONS) == answers, losses
        pipeline.assert_free()


# --- recomputation --------------------------------------------------------------------------------


def recomputed(pipeline: FragilePipeline) -> list[int]:
    return [stage.recomputed_tokens for stage in pipeline.stages]


@pytest.mark.parametrize("victim", [0, 1, 2])
def test_only_the_replaced_stage_computes_again(victim: int):
    """For a session of 100 tokens, the other stages replay their outputs or do nothing."""
    long = (wanted(1, [(7 * n) % VOCABULARY for n in range(100)], 6, GREEDY),)
    answers = FragilePipeline("llama").run(long)
    pipeline = FragilePipeline("llama", [Loss(16, victim, victim)])
    assert pipeline.run(long) == answers
    costs = recomputed(pipeline)
    assert costs.pop(victim) >= 100
    assert costs == [0, 0]
    forgetful = FragilePipeline("llama", [Loss(16, victim, victim)])
    forgetful.keeps = False
    assert forgetful.run(long) == answers
    assert min(recomputed(forgetful)) >= 100


def test_broken_channel_causes_no_recomputation():
    answers, _ = without_loss("llama")
    pipeline = FragilePipeline("llama", [Loss(first_steps("llama")["late"], victim=-1, reach=1)])
    assert pipeline.run(SESSIONS) == answers
    assert recomputed(pipeline) == [0, 0, 0]


@pytest.mark.parametrize(
    "name", slow_except(["gemma3_text", "gpt_oss", "gemma3n", *RECURRENT], ["gemma3_text", "falcon_h1"])
)
@pytest.mark.parametrize("reach", [0, 1, 2])
def test_caches_that_cannot_be_truncated_are_reused(name: str, reach: int):
    """Wrapped windows and recurrent states cannot be truncated, and stages before the lost one are one token ahead."""
    answers, _ = without_loss(name)
    pipeline = FragilePipeline(name, [Loss(first_steps(name)["late"], reach, reach)])
    assert pipeline.run(SESSIONS) == answers
    costs = recomputed(pipeline)
    # Stages after the lost one compute nothing again.
    assert costs[reach + 1 :] == [0] * (2 - reach)
    assert costs[reach] > 0


def no_logs(sessions: SessionTable, *_: int) -> None:
    for trace in sessions._running.values():
        trace.log = None


def test_without_a_log_the_previous_stage_computes_again():
    """Replay logs use the free part of the reserved contexts. Here that is nothing."""
    answers, _ = without_loss("llama")
    pipeline = FragilePipeline("llama", [Loss(first_steps("llama")["late"], 2, 2)])
    for stage in pipeline.stages:
        stage.sessions.evict_to_fit = partial(no_logs, stage.sessions)  # type: ignore[method-assign]
    assert pipeline.run(SESSIONS) == answers
    assert min(recomputed(pipeline)) == max(recomputed(pipeline)) > 0


# --- kept sessions --------------------------------------------------------------------------------


def broken(loss: Loss) -> FragilePipeline:
    """A pipeline whose sessions have just been lost."""
    pipeline = FragilePipeline("llama", [loss])
    pipeline.new_stage = lambda _seat: (_ for _ in ()).throw(InterruptedError)  # type: ignore[method-assign]
    with pytest.raises(InterruptedError):
        pipeline.run(SESSIONS)
    for stage in pipeline.stages:
        stage.keep_sessions()
    return pipeline


def test_logs_stay_within_the_reserved_memory():
    pipeline = FragilePipeline("llama")
    sessions = pipeline.stages[0].sessions
    token_bytes = (
        2 * 2 * 8 * 4
    )  # keys and values of a layer with two heads of width eight; a token in the log has the same size
    most = 0

    def look(control: StepControl) -> StepControl:
        nonlocal most
        most = max(most, sessions.size_bytes)
        assert sessions.size_bytes <= (CONCURRENCY * CONTEXT - sum(sessions.positions().values())) * token_bytes
        return control

    pipeline.meddle = look
    pipeline.run([wanted(number, [number] * (CONTEXT - 20), 10, GREEDY) for number in range(1, 5)])
    assert most > 100 * token_bytes


@pytest.mark.parametrize(
    ("lengths", "counts", "step"),
    [((178, 197, 186, 200), (16, 15, 7, 15), 27), ((198, 190, 199, 176), (19, 13, 19, 10), 36)],
)
def test_promised_logs_are_kept_when_memory_is_full(lengths: Sequence[int], counts: Sequence[int], step: int):
    """Promised logs stay while other sessions fill the memory. The first case is a regression test."""
    records = [
        wanted(number, [(number + 7 * k) % 90 + 1 for k in range(length)], count, GREEDY)
        for number, (length, count) in enumerate(zip(lengths, counts, strict=True), 1)
    ]
    pipeline = FragilePipeline("llama", [Loss(step, 1, 1)])
    assert pipeline.run(records) == FragilePipeline("llama").run(records)
    assert any("replay" in control.parts for control in pipeline.log)
    pipeline.assert_free()


def log_of(tokens: int) -> ReplayLog:
    """With four bytes for each token."""
    arrays = [Activations(("batch", "length"))]
    log, outputs = ReplayLog(arrays), Tensor(TensorSpec("int32", (1, tokens)), memoryview(bytes(4 * tokens)))
    log.append(StepTensors(arrays, [outputs], tokens), 0, tokens)
    return log


def test_longest_logs_lose_their_beginnings_first_except_promised_ones():
    keeper = SessionTable(4, 9)
    keeper.begin([SessionStart(n, SessionId(f"{n:032x}"), "origin", 9, 0, 1, (), GREEDY) for n in (1, 2, 3)])
    traces = [trace for n in (1, 2, 3) if (trace := keeper.running(n))]
    for trace, length in zip(traces, (9, 4, 6), strict=True):
        trace.tokens, trace.log, trace.batch = [1] * length, log_of(length), 1
    traces[0].promised = True

    def starts(token_bytes: int) -> list[int]:
        keeper.token_bytes = token_bytes
        keeper.evict_to_fit()  # 9 of 36 tokens are left: in a micro-batch, all are as long as the longest
        return [trace.log.start for trace in traces if trace.log]

    assert starts(9) == [0, 0, 0]  # 76 of 81 bytes
    assert starts(7) == [0, 0, 4]  # 60 of 63
    assert starts(0) == [0, 4, 6]
    traces[0].promised = False
    assert starts(0) == [9, 4, 6]


def test_only_interrupted_sessions_keep_their_logs():
    keeper = SessionTable(2, 10)
    for number in (1, 2):
        trace = Trace(SessionId(f"{number:032x}"), tokens=[number] * 8, log=log_of(8))
        keeper.keep_one(trace, Entry([], []), is_interrupted=number == 2)
    assert [entry.log is not None for entry in keeper.entries] == [False, True]


def test_dropped_sessions_free_their_logs_once():
    """Regression test: logs of dropped sessions counted twice, so that too many others stayed."""
    keeper = SessionTable(1, 10)
    keeper.token_bytes = 2
    for number in (1, 2):
        trace = Trace(SessionId(f"{number:032x}"), tokens=[number] * 8, log=log_of(8))
        keeper.keep_one(trace, Entry([], []), is_interrupted=True)
    keeper.evict_to_fit()
    assert (keeper.kept, keeper.size_bytes) == (1, 20)


def listener(heard: list[RunnerRecord]) -> PipelineChannel:
    """A channel to an origin that records messages in `heard`."""

    class Channel(Origin):
        def send(self, frame: Frame) -> bool:
            heard.append(RUNNER_RECORDS.decode(frame.control, 1 << 20))
            return True

    return cast("PipelineChannel", Channel([]))


def test_reopening_an_open_session_is_refused_until_it_ends():
    """The origin lost its channel before the first stage noticed. The error allows a retry."""
    heard: list[RunnerRecord] = []
    pipeline, record = FragilePipeline("llama"), SESSIONS[0]
    head = FirstStage(pipeline.load, pipeline.stages[0], pipeline._run_step, lambda _seconds: False)
    old, new = listener(heard), listener(heard)
    head.open(record, old)
    head.open(replace(record, resumed=True), new)
    assert [(r.session_id, r.code) for r in heard if isinstance(r, SessionFailed)] == [(record.session_id, "refused")]
    head.origin_lost(old)
    head.open(replace(record, resumed=True), new)
    assert (len(heard), head.waiting) == (1, 1)


# --- order after a repair -------------------------------------------------------------------------


class Crowd(FragilePipeline):
    """Eight sessions, of which four can run. After a loss they reconnect in the order of `first`."""

    def __init__(self, lost: int, first: Callable[[OpenSession], int]) -> None:
        super().__init__("llama", [Loss(24, lost, 2)])
        self.first = first
        self.begun: dict[str, int] = {}
        """Tokens that each session had produced before the loss."""
        self.next_token_after: dict[str, int] = {}
        """Number of steps from the repair to each session's next token."""

    def _epoch(self, origin: Origin) -> int | None:
        if self.load.epoch == 1:
            return super()._epoch(origin)
        records = sorted(origin.unfinished(self.load.epoch), key=self.first)
        self.begun = {record.session_id: record.emitted for record in records if record.emitted}
        before, steps = {key: len(tokens) for key, tokens in origin.emitted.items()}, self.steps
        self.tail = LastStage(origin.hear, VOCABULARY, CONCURRENCY, self.stages[-1].sampler)
        self.head = FirstStage(self.load, self.stages[0], self._run_step, lambda _seconds: False, self.clock)
        for stepper in self.stages:
            stepper.sessions.count_down(math.inf)
        while records or self.head.has_work:
            if records:  # one per turn, as if they arrived over channels
                self.head.open(records.pop(0), cast("PipelineChannel", origin))
            self.head.turn()
            for key, tokens in origin.emitted.items():
                if len(tokens) > before[key]:
                    self.next_token_after.setdefault(key, self.steps - steps)
        return None


CROWD = tuple(wanted(number, [number] * (20 if number <= CONCURRENCY else 100), 30, GREEDY) for number in range(1, 9))
"""The waiting sessions have long prompts, so that none of them produces a token before all have reconnected."""


@pytest.mark.parametrize("lost", [0, 1], ids=["head", "middle"])
@pytest.mark.parametrize("first", ["running", "waiting"])
def test_sessions_that_have_begun_resume_first(lost: int, first: str):
    answers, _ = without_loss("llama", CROWD)
    pipeline = Crowd(lost, lambda record: (record.emitted == 0) == (first == "running"))
    assert pipeline.run(CROWD) == answers
    assert len(pipeline.begun) == CONCURRENCY
    last_begun = max(pipeline.next_token_after[key] for key in pipeline.begun)
    assert last_begun < min(after for key, after in pipeline.next_token_after.items() if key not in pipeline.begun)
    costs = recomputed(pipeline)
    assert costs.pop(lost) > 0
    if lost == 1:
        assert costs == [0, 0], "a stage computes again what it kept"
    pipeline.assert_free()


def test_places_are_reserved_for_kept_sessions():
    pipeline = broken(Loss(12, 0, 3))
    stepper = pipeline.stages[1]  # has kept four sessions, and becomes the first stage
    stepper.set_stage(0, 3)
    head = FirstStage(pipeline.load, stepper, pipeline._run_step, lambda _seconds: False)
    origin = cast("PipelineChannel", Origin([]))
    stepper.sessions.count_down(math.inf)
    head.open(wanted(10, [1, 2], 5, GREEDY), origin)
    assert (head.waiting, head.has_work) == (1, False)
    head.open(replace(SESSIONS[1], emitted=1, resumed=True), origin)
    assert head.has_work
    head.cancel(SESSIONS[1].session_id, origin)
    assert not head.has_work
    stepper.sessions.count_down(-math.inf)
    assert head.has_work


def test_full_queue_still_accepts_resumed_sessions():
    heard: list[RunnerRecord] = []
    pipeline, channel = FragilePipeline("llama"), listener(heard)
    head = FirstStage(pipeline.load, pipeline.stages[0], pipeline._run_step, lambda _seconds: False)
    crowd = [wanted(number, [1, 2], 5, GREEDY) for number in range(MAX_WAITING + 1)]
    for record in crowd:
        head.open(record, channel)
    assert [(r.session_id, r.code) for r in heard if isinstance(r, SessionFailed)] == [
        (crowd[-1].session_id, "queue_full")
    ]
    begun = wanted(1000, [1, 2, 3], 5, GREEDY)
    for number in range(MAX_WAITING_RESUMED):
        head.open(replace(begun, session_id=SessionId(f"{1000 + number:032x}"), emitted=1, resumed=True), channel)
    assert head.waiting == MAX_WAITING_RESUMED, "also what has begun is bounded"
    assert len(heard) == 1 + MAX_WAITING
    assert [session.record.emitted for session in head.sessions][: CONCURRENCY + 1] == [1] * (CONCURRENCY + 1)


# --- invalid steps and mutations ------------------------------------------------------------------


def test_kept_caches_are_not_used_for_other_tokens():
    """Kept caches are matched by tokens, not only by the session's id."""
    other = wanted(1, [5, 6, 8, 9], 6, GREEDY)
    expected = FragilePipeline("llama").run([other])
    pipeline = broken(Loss(12, 0, 3))
    pipeline.load = replace(pipeline.load, epoch=2)
    assert pipeline.run([replace(other, epoch=2, resumed=True)]) == expected
    assert any(
        control.rows and control.rows[0][1] == 2 for control in pipeline.log[12:]
    )  # the first two tokens are the same


def tampered(change: str) -> FragilePipeline:
    """A pipeline that changes the first matching step after a loss, between the first stage and the next one."""
    pipeline = FragilePipeline("llama", [Loss(first_steps("llama")["late"], 1, 1)])
    done: list[str] = []

    def meddle(control: StepControl) -> StepControl:
        if done or not (control.parts or control.recalls):
            return control
        ((number, position, count),) = control.rows
        if change == "kept" and control.recalls:
            control = replace(control, kept=())
        elif change == "position" and control.parts:
            control = replace(control, rows=((number, position + 1, count),))
        elif change == "session" and control.parts:
            control = replace(control, rows=((number + 1, position, count),))
        elif change == "parts" and control.parts:
            control = replace(control, parts=control.parts[:2])
        elif change == "skip" and control.parts:
            control = replace(control, parts=("skip", "skip", "skip"))
        elif change == "cache" and control.parts:
            control = replace(control, cache=control.cache + 100)
        else:
            return control
        done.append(change)
        return control

    pipeline.meddle = meddle
    return pipeline


@pytest.mark.parametrize("change", ["kept", "position", "session", "parts", "skip", "cache"])
def test_inconsistent_steps_are_refused(change: str):
    with pytest.raises(ProtocolError):
        tampered(change).run(SESSIONS)


@pytest.mark.parametrize("name", ["llama", "gemma3_text", "deepseek_v3", "gemma3n"])
def test_mutation_with_wrong_position_changes_answers(name: str, monkeypatch: pytest.MonkeyPatch):
    """A mutation test: caches lose one token too many, and the stage does not notice."""
    real = stepping.cut_entry

    def one_short(entry: Entry, length: int, fresh: Callable[[], Entry]) -> None:
        real(entry, max(0, length - 1), fresh)
        entry.length = length

    answers, _ = without_loss(name)
    monkeypatch.setattr(stepping, "cut_entry", one_short)
    losses = (Loss(step, 1, 3) for step in (30, 20, 40, 50))
    assert any(FragilePipeline(name, [loss]).run(SESSIONS) != answers for loss in losses)


# --- the plan -------------------------------------------------------------------------------------


def kept_cases() -> list[tuple[list[Kept], int, int]]:
    rng = random.Random(3)
    cases: list[tuple[list[Kept], int, int]] = []
    for _ in range(3000):
        tokens = rng.randrange(1, 40)
        stages: list[Kept] = []
        for _ in range(rng.randrange(1, 6)):
            position = rng.choice([0, rng.randint(0, tokens), tokens - 1, tokens])
            stages.append(Kept(position, rng.choice([0, position]), rng.random() < 0.6))
        cases.append((stages, tokens, rng.randrange(1, 12)))
    return cases


def test_plan_brings_all_stages_to_the_same_position():
    """Simulates random plans: each computing stage gets its input, truncations are possible, and chunks are limited."""
    for kept, tokens, chunk in kept_cases():
        plan = plan_resuming(kept, len(kept), tokens, chunk)
        assert plan.position <= tokens
        held = [stage.position for stage in kept]
        logs = [stage.position if stage.replays else 0 for stage in kept]
        for step in plan.steps:
            assert 0 < step.end - step.start <= chunk
            for index, part in enumerate(step.parts):
                if part == "compute":
                    assert held[index] == step.start or kept[index].lowest <= step.start or step.start == 0
                    assert held[index] >= step.start
                    assert index == 0 or step.parts[index - 1] in ("compute", "replay")
                    held[index] = step.end
                else:
                    assert held[index] >= step.end
                if part == "replay":
                    assert logs[index] >= step.end
                    assert step.parts[index + 1] == "compute"
            assert step.samples == (step.end == tokens)
            assert not step.samples or (step.parts[-1] == "compute" and step.end - step.start == 1)
        assert any(step.samples for step in plan.steps) == (plan.position == tokens)
        for index, stage in enumerate(kept):
            assert held[index] >= plan.position
            assert held[index] == plan.position or stage.lowest <= plan.position or plan.position == 0


def test_plan_computes_nothing_that_all_stages_have():
    assert plan_resuming([Kept(9, 0, True)] * 3, 3, 9, 4).steps == ()
    assert plan_resuming([Kept(8, 8), Kept(9, 0, True), Kept(9, 3)], 3, 9, 4).steps == ()
    plan = plan_resuming([Kept(10, 0, True), Kept(0), Kept(8)], 3, 10, 100)
    assert [step.parts for step in plan.steps] == [("replay", "compute", "skip"), ("replay", "compute", "compute")]


@pytest.mark.parametrize("kept", [[Kept(3)], [Kept(11), Kept(0)], [Kept(3, 4), Kept(0)]])
def test_impossible_reports_of_kept_tokens_are_refused(kept: list[Kept]):
    with pytest.raises(ProtocolError):
        plan_resuming(kept, 2, 10, 4)
