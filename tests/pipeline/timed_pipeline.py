"""A pipeline in virtual time: the real scheduler of the first stage, and stages that only take time.

It tells what the scheduling gains on stages and links of given speeds, without measuring this machine.

Not modelled: bandwidth, time that Python takes between two steps, sampling.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from types import SimpleNamespace
from typing import Any, cast

from meshinfer.base.ids import InstanceId, ModelId, NodeId, SessionId
from meshinfer.extras.simulator.first_stage import FirstStage
from meshinfer.pipeline.caching.prefix_cache import SessionTable
from meshinfer.pipeline.connections.channel import Channel
from meshinfer.topology.placement import DIRECT, Placement, Seat
from meshinfer.wire.frames import Frame
from meshinfer.wire.records import RUNNER_RECORDS, OpenSession, Prefilled, Sampling
from meshinfer.wire.runner_control import LoadSeat, StepsInFlight
from meshinfer.wire.steps import Kept, SampledToken, StepAnswer, StepControl

INSTANCE = InstanceId("0123456789abcdef")
CONTEXT_TOKENS = 8192


@dataclass(frozen=True)
class StepTimes:
    """How long a whole model takes for one step. Each stage takes an equal share."""

    decode_seconds: Callable[[int], float]
    """By the number of sessions."""
    prompt_token_seconds: float
    doubling_tokens: float = math.inf
    """The context at which a step takes twice as long."""

    def of(self, control: StepControl) -> float:
        factor = 1 + control.context_tokens / self.doubling_tokens
        if control.samples:
            return factor * self.decode_seconds(len(control.rows))
        return factor * self.prompt_token_seconds * sum(count for _, _, count in control.rows)


SMALL_MODEL = StepTimes(lambda sessions: 0.002 + 0.031 * -(-sessions // 4), 0.004)
"""SmolLM2-135M on one core of an AMD EPYC: its kernels compute four sessions at once."""
LARGE_MODEL = StepTimes(lambda sessions: 0.01 + 0.3 * -(-sessions // 4), 0.05)
"""A model of 1.1 billion weights there."""


class TimedPipeline:
    """An instance with equal stages, and the same latency of every hop.

    Args:
        times: of the whole model.
        stages: number of stages.
        sessions: number of sessions that can run at once.
        hop_seconds: latency from each stage to the next, and back to the first.
        in_flight: as the planner would give it.
        chunk_tokens: tokens of a prefill chunk.
    """

    def __init__(
        self,
        times: StepTimes,
        stages: int,
        sessions: int,
        *,
        hop_seconds: float = 0.0,
        in_flight: StepsInFlight | None = None,
        chunk_tokens: int = 512,
    ) -> None:
        seats = tuple(Seat(NodeId(f"node{index}"), index, index + 1) for index in range(stages))
        placement = Placement(
            ModelId("timed/model"), "digest", stages, "pipeline", DIRECT, CONTEXT_TOKENS, sessions, seats
        )
        load = LoadSeat("", INSTANCE, 1, placement, 0, "127.0.0.1", chunk_tokens, 0, in_flight=in_flight)
        self._times, self._stages, self._hop_seconds = times, stages, hop_seconds
        self.now = 0.0
        self.token_times: dict[SessionId, list[float]] = {}
        """When the last stage sampled each token."""
        self.reports: list[tuple[float, Prefilled]] = []
        """What the first stage told the origins, and when."""
        self._left: dict[int, tuple[SessionId, int]] = {}
        """By number: the session's id, and how many tokens it still wants."""
        self._free_at = [0.0] * stages
        self._answers: list[tuple[float, int, StepAnswer]] = []
        stepper: Any = SimpleNamespace(
            max_rows=sessions,
            vocab_size=100,
            sessions=SessionTable(sessions, CONTEXT_TOKENS),
            can_speculate=False,
            is_truncatable=True,
            needs_snapshots=False,
            draft=None,
            reader=None,
            vision=None,
            feature_cache=None,
            token_array=list,
        )
        self._first_stage = FirstStage(load, stepper, self._run_step, self._wait, lambda: self.now)
        self._first_stage.expect(times.prompt_token_seconds / stages)

    def run(
        self, requests: Sequence[tuple[float, int, int]], priorities: Sequence[int] = (), keys: Sequence[str] = ()
    ) -> list[list[float]]:
        """Answer requests of (time of arrival, prompt tokens, answer tokens). Returns the times of each one's tokens."""
        waiting = sorted(enumerate(requests), key=lambda numbered: numbered[1][0])
        while waiting or self._first_stage.has_work:
            if not self._first_stage.has_work:
                self.now = max(self.now, waiting[0][1][0])
            while waiting and waiting[0][1][0] <= self.now:
                number, (_, prompt, answer) = waiting.pop(0)
                priority, key = priorities[number] if priorities else 0, keys[number] if keys else ""
                self._open(SessionId(f"{number:032x}"), prompt, answer, priority, key)
            self._deliver(self.now)
            if self._first_stage.has_work:
                self._first_stage.turn()
        return [self.token_times[SessionId(f"{number:032x}")] for number in range(len(requests))]

    def _open(self, session_id: SessionId, prompt: int, answer: int, priority: int, key: str) -> None:
        self.token_times[session_id] = []
        record = OpenSession(session_id, INSTANCE, 1, (1,) * prompt, 0, answer, (), Sampling(seed=0), priority=priority)
        self._first_stage.open(replace(record, cache_salt=key), cast("Channel", _Origin(self)))

    def _run_step(self, step: int, control: StepControl, _tokens: Any) -> None:
        for start in control.started:
            self._left[start.number] = start.session_id, start.max_new_tokens
        seconds = self._times.of(control) / self._stages
        self.now += seconds
        at = self.now
        for stage in range(1, self._stages):
            at = self._free_at[stage] = max(at + self._hop_seconds, self._free_at[stage]) + seconds
        answer = StepAnswer(tuple(self._sample(number, at) for number, _, _ in control.rows if control.samples))
        if control.recalls:
            answer = StepAnswer(kept=(Kept(0),) * self._stages)
        if self._stages == 1:
            self._first_stage.answered(step, answer)
        else:
            heapq.heappush(self._answers, (at + self._hop_seconds, step, answer))

    def _sample(self, number: int, at: float) -> SampledToken:
        session_id, left = self._left[number]
        self.token_times[session_id].append(at)
        self._left[number] = session_id, left - 1
        return SampledToken(number, 1, "length" if left == 1 else "")

    def _wait(self, seconds: float) -> bool:
        if not self._answers or self._answers[0][0] > self.now + seconds:
            self.now += seconds
            return False
        self.now = max(self.now, self._answers[0][0])
        self._deliver(self.now)
        return True

    def _deliver(self, until: float) -> None:
        while self._answers and self._answers[0][0] <= until:
            _, step, answer = heapq.heappop(self._answers)
            self._first_stage.answered(step, answer)


class _Origin:
    peer = "origin"

    def __init__(self, pipeline: TimedPipeline) -> None:
        self._pipeline = pipeline

    def send(self, frame: Frame) -> bool:
        record = RUNNER_RECORDS.decode(frame.control, 1 << 20)
        assert isinstance(record, Prefilled), record
        self._pipeline.reports.append((self._pipeline.now, record))
        return True


def tokens_per_second(
    times: StepTimes, stages: int, sessions: int, micro_batches: int, *, hop_seconds: float = 0.0
) -> float:
    """Rate of all sessions together, once each has its first token."""
    in_flight = StepsInFlight(micro_batches, stages)
    pipeline = TimedPipeline(times, stages, sessions, hop_seconds=hop_seconds, in_flight=in_flight)
    found = pipeline.run([(0.0, 32, 100)] * sessions)
    start, end = max(each[0] for each in found), min(each[-1] for each in found)
    return sum(start < at <= end for each in found for at in each) / (end - start)


def longest_wait(times: StepTimes, stages: int, sessions: int, *, prompt_tokens: int) -> float:
    """Longest time between two tokens of all but one session, while that one's prompt is read."""
    began = 3.0
    pipeline = TimedPipeline(times, stages, sessions)
    *others, (first_token, *_) = pipeline.run([*[(0.0, 32, 400)] * (sessions - 1), (began, prompt_tokens, 2)])
    return max(b - a for each in others for a, b in pairwise(each) if began < b < first_token)
