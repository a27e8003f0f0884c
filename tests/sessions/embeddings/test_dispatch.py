"""Batches go to lanes by speed, whatever the links, the losses and the mix of requests."""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence

import pytest

from meshinfer.base.ids import ModelId, SessionId
from meshinfer.extras.simulator.exact_embedder import DIMENSIONS, exact_vectors
from meshinfer.sessions.embeddings.dispatch import Dispatch, EmbedJob, Flight, Lane
from meshinfer.sessions.embeddings.scaling import RecentWork
from meshinfer.wire.embeddings import EmbedderInput, EmbedRequest


def job_of(lengths: Sequence[int], client: str = "", priority: int = 0) -> EmbedJob:
    inputs = tuple(EmbedderInput((number,) * length) for number, length in enumerate(lengths))
    return EmbedJob(EmbedRequest(SessionId("s"), ModelId("m"), inputs, client, priority))


class Nodes:
    """Lanes of these speeds, in tokens per second, behind links with this round trip."""

    def __init__(self, rates: Sequence[float], rtt_seconds: float = 0.0) -> None:
        self.dispatch, self.now = Dispatch(4 * DIMENSIONS), 0.0
        self._rates: dict[Lane, float] = {}
        self._free_at: dict[Lane, float] = {}
        self._ends: dict[Flight, float] = {}
        self._rtt_seconds = rtt_seconds
        for rate in rates:
            self.join(rate)

    def join(self, rate: float) -> None:
        lane = Lane()
        self.dispatch.lanes.append(lane)
        self._rates[lane], self._free_at[lane] = rate, 0.0

    def run(self, job: EmbedJob, meanwhile: Callable[[], None] = lambda: None) -> float:
        """Go on until the job is complete, and return how long that took."""
        began = self.now
        while job.missing:
            meanwhile()
            for flight in self.dispatch.take_abandoned():
                del self._ends[flight]
            for flight in self.dispatch.assign(self.now):
                start = max(self._free_at[flight.lane], self.now + self._rtt_seconds / 2)
                self._free_at[flight.lane] = start + flight.batch.tokens / self._rates[flight.lane]
                self._ends[flight] = self._free_at[flight.lane] + self._rtt_seconds / 2
            first = min(self._ends, key=self._ends.__getitem__)  # fails if no lane has taken the rest
            self.now = min(self._ends[first], self.now + 0.1)
            if self.now == self._ends[first]:
                del self._ends[first]
                vectors = exact_vectors(first.batch.job.request.inputs[index] for index in first.batch.indices)
                self.dispatch.finish(first, vectors, self.now)
        assert b"".join(job.vectors) == exact_vectors(job.request.inputs)
        return self.now - began


@pytest.mark.parametrize("rtt_seconds", [0.001, 0.2])
@pytest.mark.parametrize("rates", [(3000,), (3000, 3000), (8000, 2000, 500), (30, 5000), (5000,) + (100,) * 6])
def test_lanes_together_come_close_to_the_sum_of_their_speeds(rates: tuple[int, ...], rtt_seconds: float) -> None:
    nodes, chance = Nodes(rates, rtt_seconds), random.Random(1)
    job = job_of([chance.randint(20, 180) for _ in range(sum(rates) // 10)])
    nodes.dispatch.add(job)
    assert nodes.run(job) < 1.08 * sum(job.lengths) / sum(rates) + 3 * rtt_seconds


def test_a_more_urgent_job_gets_most_batches() -> None:
    nodes, flex, ordinary = Nodes([2000]), job_of([100] * 400, priority=100), job_of([100] * 400)
    nodes.dispatch.add(flex)
    nodes.dispatch.add(ordinary)
    nodes.run(ordinary)
    assert 300 < flex.missing < 380


@pytest.mark.parametrize("seed", range(20))
def test_all_vectors_arrive_in_order_while_lanes_and_jobs_come_and_go(seed: int) -> None:
    chance = random.Random(seed)
    nodes = Nodes([10 ** chance.uniform(2, 4) for _ in range(3)], 0.02)
    jobs = [job_of([chance.randint(1, 300) for _ in range(count)], str(count % 2)) for count in (1, 2, 9, 40, 41)]
    cancelled = job_of([100] * 50)
    for job in (*jobs, cancelled):
        nodes.dispatch.add(job)

    def churn() -> None:
        if chance.random() < 0.1:
            nodes.dispatch.lose(chance.choice(nodes.dispatch.lanes))
            nodes.join(10 ** chance.uniform(2, 4))
        if chance.random() < 0.1:
            nodes.dispatch.remove(cancelled)

    for job in jobs:
        nodes.run(job, churn)
    nodes.dispatch.remove(cancelled)
    assert nodes.dispatch.backlog_seconds == 0
    assert not any(lane.flights for lane in nodes.dispatch.lanes)


def test_a_client_with_many_requests_does_not_hold_up_another() -> None:
    nodes, late = Nodes([2000]), job_of([100] * 10, "another")
    for job in (*(job_of([100] * 10, "greedy") for _ in range(50)), late):
        nodes.dispatch.add(job)
    assert nodes.run(late) < 1.5


def test_occasional_queries_of_a_slow_model_leave_the_second_lane_idle() -> None:
    nodes = Nodes([50, 50])
    second = nodes.dispatch.lanes[1]
    for number in range(4):
        nodes.dispatch.add(job := job_of([20]))
        used_at = second.since
        nodes.run(job)
        assert second.since == used_at or number == 0
        nodes.now += 10


def test_vectors_of_another_size_fail_their_job() -> None:
    nodes, job = Nodes([2000]), job_of([5])
    nodes.dispatch.add(job)
    (flight,) = nodes.dispatch.assign(0.0)
    nodes.dispatch.finish(flight, b"short", 1.0)
    assert "5 bytes of vectors" in str(job.error)


@pytest.mark.parametrize(
    ("inputs", "backlog_seconds", "every", "is_high"),
    [(500, 20.0, 1, True), (16, 0.0, 1, True), (1, 0.0, 1, False), (16, 0.0, 20, False)],
    ids=["large request", "stream", "one input at a time", "now and then"],
)
def test_only_work_that_can_be_shared_asks_for_more_nodes(
    inputs: int, backlog_seconds: float, every: int, is_high: bool
) -> None:
    recent = RecentWork()
    assert any(recent.is_high(inputs, backlog_seconds, tick / 10) for tick in range(0, 600, every)) == is_high
