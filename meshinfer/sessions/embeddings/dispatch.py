"""Decides which model instance computes which inputs of this node's embedding requests. Pure.

    job (a request) ──split into──▶ batches ──sent to──▶ lanes (instances), each with a few in flight

- A lane gets its next batch when it returns one. So lanes share a job by their measured speed.
- Batches shrink towards the end (guided self-scheduling). A lane is skipped if the other lanes would finish all
  remaining work before it finished the batch.
- An idle lane repeats a batch that it would finish much sooner than the batch's current lane. The first result to arrive is used
  (MapReduce's backup tasks).
- Short jobs have a separate limit on batches in flight, so they overtake bulk work.
- More urgent jobs go first. Within a priority class, clients and their jobs run round-robin.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field

from meshinfer.base.errors import MeshinferError
from meshinfer.wire.embeddings import EmbedRequest
from meshinfer.wire.records import MAX_BATCH_INPUTS, MAX_OPEN_BATCHES, MAX_VECTOR_BYTES, priority_class

SHORT_TOKENS = 512
"""An embedding request of up to this many tokens counts as an interactive query, which overtakes bulk requests."""
BATCH_SECONDS = 0.25
"""Target compute time of one batch. Smaller batches raise the origin's overhead per input."""
LEAST_BATCH_SECONDS = 0.05
MOST_BATCH_TOKENS = 16_384
"""Maximum tokens per batch. Serialising such a batch blocks the event loop for less than a millisecond."""
WINDOW_SECONDS = 0.6
"""Seconds of work to keep in flight on each instance, which hides a round trip of up to 0.35 s.

With a higher value, more work is stuck on an instance that slows down.
"""
ASSUMED_TOKENS_PER_SECOND = 2000.0
"""Throughput assumed for an instance until it is measured: that of MiniLM on one slow core."""
MEMORY_SECONDS = 1.5
"""Averaging window for an instance's measured throughput, in seconds of its working time."""
FORGET_SECONDS = 5.0
"""An instance's measured speed is discarded after this much idle time, since a chat that slowed it may have ended."""
REPEAT_GAIN = 1.5
REPEAT_SECONDS = 0.1
"""Margin for duplicating a straggling batch on an idle instance.

The batch is duplicated if its remaining time exceeds `REPEAT_GAIN` × the idle instance's time + this margin. Lower
values duplicate work because of timing noise.
"""
_FAIR_BATCHES = 8
"""One in this many bulk batches goes to the client that has waited longest, whatever its priority."""


class EmbedJob:
    """The progress of one embedding request: its unsent inputs and the vectors received so far."""

    def __init__(self, request: EmbedRequest) -> None:
        self.request = request
        self.lengths = [len(each.token_ids) for each in request.inputs]
        self.is_bulk = sum(self.lengths) > SHORT_TOKENS
        self.unsent = deque[int]()
        """Indices of the inputs that have not been sent, longest first.

        This order minimises padding within a batch, and leaves the smallest inputs for the end.
        """
        self.vectors: list[bytes] = [b""] * len(self.lengths)
        self.missing = len(self.lengths)
        self.error: MeshinferError | None = None
        self.model_digest = ""
        """The digest of the model weights that computed the vectors received so far."""
        self.restart()

    @property
    def queue_key(self) -> tuple[int, str]:
        return priority_class(self.request.priority), self.request.client

    def restart(self) -> None:
        """Mark all inputs without a vector as unsent. The job must not be in a `Dispatch`."""
        missing = (index for index, vector in enumerate(self.vectors) if not vector)
        self.unsent = deque(sorted(missing, key=self.lengths.__getitem__, reverse=True))


@dataclass(eq=False, slots=True)
class InputBatch:
    """A subset of one request's inputs that is sent to an instance as a unit."""

    job: EmbedJob
    indices: list[int]
    tokens: int
    flights: list[Flight] = field(default_factory=list["Flight"])


@dataclass(eq=False, slots=True)
class Flight:
    """A batch that was sent to one lane (instance) and awaits its result."""

    batch: InputBatch
    lane: Lane


@dataclass(eq=False, slots=True)
class Lane:
    """One instance of an embedder as this origin sees it: its batches in flight and its measured speed."""

    flights: list[Flight] = field(default_factory=list[Flight])
    """The batches in flight, in the order in which they were sent."""
    since: float = -math.inf
    """When the instance last returned a batch, or received one while idle."""
    tokens: float = 0.0
    seconds: float = 0.0
    """`tokens` and `seconds` are exponentially decayed sums, whose ratio is the instance's speed. 0 if unmeasured."""

    @property
    def rate(self) -> float:
        """The instance's throughput in tokens per second, or a default if it is not measured."""
        return self.tokens / self.seconds if self.seconds else ASSUMED_TOKENS_PER_SECOND

    def queued_tokens(self, *, is_bulk: bool) -> int:
        """Count the tokens in flight ahead of a new batch.

        Bulk batches are ignored for a short job, which overtakes them.
        """
        return sum(each.batch.tokens for each in self.flights if is_bulk or not each.batch.job.is_bulk)

    def measure(self, tokens: int, now: float) -> None:
        seconds = max(now - self.since, 1e-6)
        kept = math.exp(-seconds / MEMORY_SECONDS)
        self.tokens, self.seconds, self.since = kept * self.tokens + tokens, kept * self.seconds + seconds, now


class Dispatch:
    """Schedules one model version's embedding requests on its instances. `vector_bytes` is the size of one vector."""

    def __init__(self, vector_bytes: int) -> None:
        self.lanes: list[Lane] = []
        """The available instances.

        Among equally fast instances the first is preferred, so that the others can become idle.
        """
        self._vector_bytes = vector_bytes
        self._waiting: dict[bool, dict[tuple[int, str], deque[EmbedJob]]] = {False: {}, True: {}}
        """Jobs with unsent inputs, in round-robin order, keyed by `is_bulk` and then by priority class and client."""
        self._batches = 0
        self._unsent_tokens = {False: 0, True: 0}
        self._abandoned: list[Flight] = []
        self._best_rate = ASSUMED_TOKENS_PER_SECOND
        """Tokens per second of the fastest measured instance.

        The last value is retained while no instance has a measurement.
        """

    @property
    def backlog_seconds(self) -> float:
        """How long the unsent inputs would take on the available instances."""
        rate = sum(lane.rate for lane in self.lanes)
        return sum(self._unsent_tokens.values()) / rate if rate else 0.0

    def add(self, job: EmbedJob) -> None:
        self._queue(job, job.unsent)

    def remove(self, job: EmbedJob) -> None:
        """Drop a job's unsent inputs, and abandon its batches in flight."""
        clients, client = self._waiting[job.is_bulk], job.queue_key
        if job.unsent:
            self._unsent_tokens[job.is_bulk] -= sum(job.lengths[index] for index in job.unsent)
            job.unsent.clear()
            clients[client].remove(job)
            if not clients[client]:
                del clients[client]
        for flight in [each for lane in self.lanes for each in lane.flights if each.batch.job is job]:
            self._abandon(flight)

    def lose(self, lane: Lane) -> None:
        """Remove a lost instance, and requeue its batches unless another instance is also computing them."""
        self.lanes.remove(lane)
        for flight in reversed(lane.flights[:]):
            self._abandon(flight)
            batch = flight.batch
            if not batch.flights:
                self._queue(batch.job, batch.indices)
                batch.job.unsent.extendleft(reversed(batch.indices))

    def finish(self, flight: Flight, vectors: bytes, now: float) -> None:
        """Store the vectors of a finished batch, and abandon its duplicates. `flight` must not be abandoned."""
        batch, size = flight.batch, self._vector_bytes
        if len(vectors) != size * len(batch.indices):
            self.fail(batch.job, MeshinferError(f"{len(vectors)} bytes of vectors for {len(batch.indices)} inputs"))
            return
        for row, index in enumerate(batch.indices):
            batch.job.vectors[index] = vectors[row * size : (row + 1) * size]
        batch.job.missing -= len(batch.indices)
        flight.lane.measure(batch.tokens, now)
        flight.lane.flights.remove(flight)
        batch.flights.remove(flight)
        for other in batch.flights[:]:
            # If another instance is overdue with a duplicate of this batch, lower that instance's speed estimate.
            if batch.tokens < other.lane.rate * (now - other.lane.since):
                other.lane.measure(batch.tokens, now)
            self._abandon(other)

    def fail(self, job: EmbedJob, error: MeshinferError) -> None:
        job.error = error
        self.remove(job)

    def take_abandoned(self) -> list[Flight]:
        """Return and clear the list of sent batches whose results are no longer needed."""
        abandoned, self._abandoned = self._abandoned, []
        return abandoned

    def assign(self, now: float) -> list[Flight]:
        """Assign batches to instances, and return the new assignments for the caller to send."""
        self._best_rate = max((lane.rate for lane in self.lanes if lane.seconds), default=self._best_rate)
        for lane in self.lanes:
            if not lane.flights and now > lane.since + FORGET_SECONDS:
                lane.tokens = lane.seconds = 0.0
        started: list[Flight] = []
        for is_bulk in (False, True):
            takers = self.lanes
            while takers and self._waiting[is_bulk]:
                asked, takers = takers, []
                for lane in asked:
                    if batch := self._next_batch(lane, is_bulk=is_bulk):
                        started.append(_start(batch, lane, now))
                        takers.append(lane)
        idle = (lane for lane in self.lanes if not lane.flights)
        return started + [_start(batch, lane, now) for lane in idle if (batch := self._straggler(lane, now))]

    def _queue(self, job: EmbedJob, indices: Iterable[int]) -> None:
        self._unsent_tokens[job.is_bulk] += sum(job.lengths[index] for index in indices)
        jobs = self._waiting[job.is_bulk].setdefault(job.queue_key, deque())
        if job not in jobs:
            jobs.append(job)

    def _abandon(self, flight: Flight) -> None:
        flight.lane.flights.remove(flight)
        flight.batch.flights.remove(flight)
        self._abandoned.append(flight)

    def _rates(self) -> dict[Lane, float]:
        """Return each instance's speed. An unmeasured one counts as the fastest, so it gets work and is measured."""
        return {lane: lane.rate if lane.seconds else self._best_rate for lane in self.lanes}

    def _next_batch(self, lane: Lane, *, is_bulk: bool) -> InputBatch | None:
        """Build an instance's next batch from the next job in round-robin order. None if the instance should wait."""
        clients = self._waiting[is_bulk]
        if not clients or not _has_room(lane, is_bulk=is_bulk):
            return None
        is_fair_turn = is_bulk and self._batches % _FAIR_BATCHES == _FAIR_BATCHES - 1
        client, jobs = min(clients.items(), key=lambda each: 0 if is_fair_turn else each[0][0])
        job, rates, unsent = jobs[0], self._rates(), self._unsent_tokens[is_bulk]
        queued = {each: each.queued_tokens(is_bulk=is_bulk) for each in self.lanes}
        own, rate = queued.pop(lane), rates.pop(lane)
        sure_rate = min(lane.rate, rate)
        wanted = min(sure_rate * BATCH_SECONDS, MOST_BATCH_TOKENS)
        if rates:
            share = (unsent + own + sum(queued.values())) * rate / (rate + sum(rates.values())) - own
            wanted = min(wanted, max(share / 2, sure_rate * LEAST_BATCH_SECONDS))
        count, tokens = _first_inputs(job, wanted, min(MAX_BATCH_INPUTS, MAX_VECTOR_BYTES // self._vector_bytes))
        if rates:
            all_elsewhere = (unsent + sum(queued.values())) / sum(rates.values())
            this_elsewhere = min((queued[each] + tokens) / rates[each] for each in rates)
            if (own + tokens) / rate > max(all_elsewhere, this_elsewhere):
                return None
        batch = InputBatch(job, [job.unsent.popleft() for _ in range(count)], tokens)
        self._unsent_tokens[is_bulk] -= tokens
        self._batches += is_bulk
        if job.unsent:
            jobs.rotate(-1)
        else:
            jobs.popleft()
        del clients[client]
        if jobs:
            clients[client] = jobs
        return batch

    def _straggler(self, idle: Lane, now: float) -> InputBatch | None:
        """Choose the batch in flight whose duplication on the `idle` instance saves most time.

        None if none saves enough.
        """
        rates, left = self._rates(), dict[InputBatch, float]()
        for lane in self.lanes:
            tokens = 0
            for flight in sorted(lane.flights, key=lambda each: each.batch.job.is_bulk):
                tokens += flight.batch.tokens
                # A batch that is t seconds overdue is expected to need another t seconds.
                seconds = abs(lane.since + tokens / rates[lane] - now)
                left[flight.batch] = min(seconds, left.get(flight.batch, math.inf))
        gains = {batch: seconds - REPEAT_GAIN * batch.tokens / rates[idle] for batch, seconds in left.items()}
        best = max(gains, key=gains.__getitem__, default=None)
        return best if best and gains[best] > REPEAT_SECONDS else None


def _has_room(lane: Lane, *, is_bulk: bool) -> bool:
    same = [each for each in lane.flights if each.batch.job.is_bulk == is_bulk]
    is_short_of_work = len(same) < 2 or sum(each.batch.tokens for each in same) < lane.rate * WINDOW_SECONDS
    return is_short_of_work and len(same) < MAX_OPEN_BATCHES // 2


def _first_inputs(job: EmbedJob, wanted_tokens: float, most: int) -> tuple[int, int]:
    """Size the job's next batch to about `wanted_tokens`, with 1 to `most` inputs. Return (inputs, tokens)."""
    count = tokens = 0
    for index in job.unsent:
        if count and (count == most or tokens + job.lengths[index] / 2 > wanted_tokens):
            break
        count, tokens = count + 1, tokens + job.lengths[index]
    return count, tokens


def _start(batch: InputBatch, lane: Lane, now: float) -> Flight:
    flight = Flight(batch, lane)
    if not lane.flights:
        lane.since = now
    lane.flights.append(flight)
    batch.flights.append(flight)
    return flight
