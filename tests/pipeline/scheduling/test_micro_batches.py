"""Several micro-batches in flight: stages that are at different steps give the same answers, also after a loss."""

from __future__ import annotations

import itertools
import random
from collections import deque
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, cast

import pytest

from meshinfer.engine.mlx.stepping import as_tensors
from meshinfer.extras.simulator.first_stage import FirstStage
from meshinfer.pipeline.connections.channel import Channel
from meshinfer.pipeline.errors import PipelineBroken
from meshinfer.pipeline.last_stage import LastStage
from meshinfer.pipeline.scheduling.batching import MicroBatches
from meshinfer.wire.steps import StepControl
from tests.engine.mlx.tiny_models import VOCABULARY
from tests.pipeline.caching.test_resume import GREEDY, SESSIONS, without_loss
from tests.pipeline.resume_kit import CONCURRENCY, FragilePipeline, Loss, Origin, wanted
from tests.pipeline.timed_pipeline import LARGE_MODEL, SMALL_MODEL, TimedPipeline, longest_wait, tokens_per_second


class StaggeredPipeline(FragilePipeline):
    """Each stage has a queue of steps, and a random one goes on when the first stage waits."""

    def __init__(self, name: str, seed: int, losses: Sequence[Loss] = ()) -> None:
        super().__init__(name, losses)
        self.rng = random.Random(seed)
        self.queues: list[deque[tuple[int, StepControl, Any]]] = []
        self.most_in_flight = 0

    def _epoch(self, origin: Origin) -> int | None:
        self.queues = [deque() for _ in self.stages]
        self.tail = LastStage(origin.hear, VOCABULARY, CONCURRENCY, self.stages[-1].sampler)
        self.head = FirstStage(self.load, self.stages[0], self._run_step, self._wait, self.clock)
        for stepper in self.stages:
            stepper.sessions.count_down(0.0)
        for record in origin.unfinished(self.load.epoch):
            self.head.open(record, cast("Channel", origin))
        try:
            while self.head.has_work:
                self.head.turn()
        except PipelineBroken as broken:
            return broken.seat
        return None

    def _run_step(self, step: int, control: StepControl, tokens: Any) -> None:
        self.steps += 1
        self.log.append(control)
        if loss := self.losses.get(self.steps):
            raise PipelineBroken("activations", loss.victim, "lost")
        ids = () if tokens is None else as_tensors([tokens])
        forwarded, outputs = self.stages[0].step(control, tokens, ())
        self.queues[1].append((step, forwarded, (*ids, *as_tensors(outputs))))
        self.most_in_flight = max(self.most_in_flight, sum(len(queue) for queue in self.queues))
        while self.rng.random() < 0.5 and self._wait(0):
            pass

    def _wait(self, _seconds: float) -> bool:
        waiting = [seat for seat, queue in enumerate(self.queues) if queue]
        if not waiting:
            return False
        seat = self.rng.choice(waiting)
        step, control, tensors = self.queues[seat].popleft()
        tokens, carried = self.stages[seat].accept(control, tensors)
        forwarded, outputs = self.stages[seat].step(control, tokens, carried)
        self.stages[seat].build_ahead()
        if seat < len(self.stages) - 1:
            self.queues[seat + 1].append((step, forwarded, (*tensors[:1], *as_tensors(outputs))))
        else:
            given: Any = [] if tokens is None else tokens.tolist()
            self.head.answered(step, self.tail.finish_step(forwarded, given, outputs))
        return True


@pytest.mark.parametrize("name", ["llama", "falcon_h1"])
def test_answers_are_the_same_with_several_steps_in_flight(name: str):
    answers, _ = without_loss(name)
    pipeline = StaggeredPipeline(name, 1)
    assert pipeline.run(SESSIONS) == answers
    assert pipeline.most_in_flight >= 3
    pipeline.assert_free()


@pytest.mark.parametrize(
    "name",
    ["llama", pytest.param("gemma3n", marks=pytest.mark.slow), pytest.param("falcon_h1", marks=pytest.mark.slow)],
)
def test_answers_survive_losses_with_several_steps_in_flight(name: str):
    answers, _ = without_loss(name)
    for seed in range(2 if name == "llama" else 1):
        rng = random.Random(seed)
        losses = [Loss(step, rng.randrange(3), 0) for step in rng.sample(range(2, 60), 3)]
        pipeline = StaggeredPipeline(name, seed, losses)
        assert pipeline.run(SESSIONS) == answers, (seed, losses)
        pipeline.assert_free()


def test_a_prompt_adds_at_most_one_step_between_two_tokens_of_others():
    """While a prompt of 200 tokens is read, three other sessions continue."""
    pipeline = FragilePipeline("llama")
    short = [wanted(number, [number], 60, GREEDY) for number in (1, 2, 3)]
    pipeline.run([*short, wanted(4, [9] * 200, 1, GREEDY)])
    kinds = [control.samples for control in pipeline.log if control.rows]
    assert kinds.count(False) == 25
    chunks = [number for number, control in enumerate(pipeline.log) if control.rows and not control.samples]
    between = [pipeline.log[a + 1 : b] for a, b in itertools.pairwise(chunks)]
    for steps in between[1:]:
        assert {number for control in steps for number, _, _ in control.rows} == {1, 2, 3}


def test_clients_take_turns_for_places():
    pipeline = FragilePipeline("llama")
    greedy = [replace(wanted(number, [number], 3, GREEDY), client="greedy") for number in range(1, 8)]
    modest = replace(wanted(8, [8], 3, GREEDY), client="modest")
    pipeline.run([*greedy, modest])
    started = [start.session_id for control in pipeline.log for start in control.started]
    assert started.index(modest.session_id) == 1


# --- the scheduler alone --------------------------------------------------------------------------


def decode_all(batches: MicroBatches) -> list[list[int]]:
    batches.regroup()
    return [[session for session, _, _ in batches.decode(sessions).rows] for sessions in batches.ready()]


def test_sessions_are_spread_over_micro_batches_and_stay_so():
    batches = MicroBatches(3, prompts_at_once=4)
    for session in range(1, 10):
        batches.insert(session, [session])
    flying = decode_all(batches)
    assert sorted(map(len, flying)) == [3, 3, 3]
    assert not decode_all(batches), "all are on their way"
    ended = [session for group in flying[:2] for session in group]
    batches.remove(ended)
    for session in range(1, 10):
        batches.sampled(session, 5)
    assert [len(group) for group in decode_all(batches)] == [1, 1, 1]
    assert not decode_all(batches)


# --- in virtual time ------------------------------------------------------------------------------


def test_two_stages_give_nearly_twice_the_tokens():
    alone, one, two = (tokens_per_second(SMALL_MODEL, stages, 8, m) for stages, m in ((1, 1), (2, 1), (2, 2)))
    assert two > 1.8 * alone
    assert one == pytest.approx(alone, rel=0.05)


def test_micro_batches_hide_the_latency_of_links():
    """Three stages with 20 ms between them."""
    one, three = (tokens_per_second(LARGE_MODEL, 3, 12, m, hop_seconds=0.02) for m in (1, 3))
    assert three > 2.5 * one


@pytest.mark.parametrize("stages", [1, 2, 3])
def test_nobody_waits_longer_for_a_token_than_a_chunk_takes(stages: int):
    """Three sessions continue while a prompt of 2,000 tokens is read."""
    assert 0.1 < longest_wait(SMALL_MODEL, stages, 4, prompt_tokens=2000) < 512 * SMALL_MODEL.prompt_token_seconds


class _StoppedOnce(TimedPipeline):
    """All its processes are stopped for a minute while the first stage waits for an answer."""

    was_stopped = False

    def _wait(self, seconds: float) -> bool:
        if self.was_stopped or self.now < 1.0:
            return super()._wait(seconds)
        self.was_stopped = True
        self.now += 60.0
        self._answers = [(at + 60.0, step, answer) for at, step, answer in self._answers]
        return False


def test_answers_continue_after_their_processes_were_stopped():
    pipeline = _StoppedOnce(SMALL_MODEL, 2, 1)
    (times,) = pipeline.run([(0.0, 32, 100)])
    assert pipeline.was_stopped
    assert len(times) == 100
