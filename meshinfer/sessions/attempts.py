"""Decides what a request does after an attempt has failed. Pure.

This is a request's only retry logic. Planners and runners reply once, and the error's class gives the reason for the
failure.

    reason of the failure                 a new request               an interrupted response
    ────────────────────────────────────  ──────────────────────────  ─────────────────────────────────
    a node that it needs is away          waits for 3 s               waits for `node_wait_seconds`
    the repair is deferred for that node  waits for node or repair    waits for node or repair
    no memory, or no node with the files  fails                       waits for 8 s
    another model's leases took it first  waits for 8 s               waits for 8 s
    a busy model has the memory           waits for it                waits for it
    the queue of the instance is full     fails                       waits for a slot
    the instance did not become ready     has it placed again; the third time, the underlying error decides
    a back-off follows its first crash    waits for the back-off
    an engine refused the model           has it placed again; the second time, the underlying error decides
    a node, runner or channel was lost    continues in the next epoch, or on another instance
    another instance has a free slot      moves there
    anything else                         fails

A request also fails at its time limits (`service`), or after at least seven consecutive attempts and ten seconds
without a token. Overloaded nodes may wrongly consider each other lost. The request then retries despite a lack of
nodes, memory or files (`stalled`).
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Literal

from meshinfer.base.errors import BadInput, CorruptModel, MeshinferError, NoRoom, PeerLost, QueueFull, UnknownModel
from meshinfer.failover.absences import LONGEST_STALL_SECONDS, NodeAway
from meshinfer.failover.failed_runners import LONGEST_REST_SECONDS
from meshinfer.failover.waiting import BRIEF_SECONDS
from meshinfer.models.engine_crashes import START_TRIES
from meshinfer.node.instances import Instance
from meshinfer.placement.eviction import MemoryInUse
from meshinfer.planning.capacity.pool_sizes import HEADROOM_TOKENS
from meshinfer.topology.placement import Placement
from meshinfer.wire.records import PromptScores, Token
from meshinfer.wire.requests import Generated, GenerateRequest, GenerationFailed, NotReady, PackedLogprobs


@dataclass(slots=True)
class TokenLog:
    """The tokens of a response so far: enough to resume it on any nodes."""

    emitted: list[int] = field(default_factory=list[int])
    model_digest: str = ""
    """Digest of the weights that generated the tokens."""
    instance: Instance | None = None
    """The instance that the response ran on last."""
    scores: list[Generated] = field(default_factory=list[Generated])
    """The log-probabilities of the prompt tokens received so far, starting with the second token."""
    sources: set[Placement] = field(default_factory=set[Placement])
    """The placements that have computed this response's tokens and prompt log-probabilities."""

    def continue_on(self, placement: Placement) -> None:
        """Continue on `placement`. Raises GenerationFailed if the tokens so far came from other weights."""
        model_digest = placement.model_digest
        if self.emitted and self.model_digest not in ("", model_digest):
            raise GenerationFailed(
                f"the first {len(self.emitted)} tokens of the response come from version {self.model_digest[:12]} "
                f"of the model, and only version {model_digest[:12]} is available now",
                do="remove one of the two versions with `meshinfer models rm`, then try again",
            )
        if self.model_digest != model_digest:
            self.scores.clear()
        self.model_digest = model_digest

    def add_scores(self, record: PromptScores, prompt_ids: Sequence[int]) -> None:
        """Append the prompt log-probabilities that are new to the log. Raises PeerLost if earlier ones are missing."""
        wanted = len(self.scores) + 1
        if record.position > wanted:
            raise PeerLost(f"the log-probability of token {wanted} of the prompt is missing")
        new = record.scores[wanted - record.position :]
        for index, (logprob, top) in zip(range(wanted - len(prompt_ids), 0), new, strict=False):
            self.scores.append(Generated(index, prompt_ids[index], logprob, PackedLogprobs(top)))

    def accept(self, token: Token) -> bool:
        """Append `token` and return True, or return False if it is in the log already.

        Raises:
            PeerLost: a token before it is missing, so its channel has lost data.
        """
        if token.index < len(self.emitted):
            return False
        if token.index > len(self.emitted):
            raise PeerLost(f"token {len(self.emitted)} of the response is missing: token {token.index} came next")
        self.emitted.append(token.token_id)
        return True


PLACING_TRIES = 3
"""Maximum consecutive placements that may fail to become ready before the request receives the underlying error.

A retry helps because it may use another node, whose files are undamaged. Raising the limit delays errors that occur on
every node.
"""
GOSSIP_SECONDS = 3.0
"""Time for gossip to spread an instance's failure. Until then, a planner may return the broken epoch again.

Such an attempt does not count towards `PLACING_TRIES`.
"""
NO_ROOM_SECONDS = 8.0
"""How long a response in progress waits for free memory, with keep-alives to its client, if no node is away. A new
request fails at once."""
RETURNED_SECONDS = 60.0
"""How long a response waits for free memory after it has waited for an absent node.

A node that has just booted offers its GPUs and its memory only gradually.
"""
AWAY_POLL_SECONDS = 0.25, 5.0
"""Lower and upper bound of the retry interval while a node is away.

The interval is a tenth of the time that the node has been absent. The node's return triggers a retry at once.
"""
KEEP_ALIVE_SECONDS = 1.0
"""Interval between keep-alives to the client while a request waits for free memory.

The request retries after each keep-alive, and whenever the mesh changes. This is also the retry interval at a full
queue, where every finished response frees a slot.
"""
MAX_FAILURES = 6
"""Maximum consecutive attempts that may fail without producing a token.

One more failure ends the request, provided that `FAILING_SECONDS` have passed.
"""
FAILING_SECONDS = 10.0
"""Minimum time from the first attempt without a token until the request fails.

Counting attempts is not enough. If a link stalls, six repairs can fail within two seconds, whereas the nodes' views
need up to seven seconds to converge (`mesh.view`).
"""
RETRY_SECONDS = 0.15
"""Base delay before a retry, which is multiplied by the number of failures.

The delay lets the failure appear in the view. That takes milliseconds, or up to three seconds if a machine has stopped.
"""


class FreePlaceElsewhere(MeshinferError):
    """The request waits in a queue, and another instance has a free slot."""


@dataclass(frozen=True, slots=True)
class Pause:
    """The wait between two attempts: a sleep of `seconds`, then up to `news_seconds` for a change in the mesh."""

    phase: Literal["queued", "repairing"]
    """The phase that is reported to the client."""
    seconds: float
    news_seconds: float = 0.0
    waits_for: str = ""
    """The names of the nodes that are away."""


class Retries:
    """Tracks one request's failed attempts, and decides whether and when to retry."""

    def __init__(self, wait_seconds: float = 0.0) -> None:
        """`wait_seconds` limits the wait for an absent node (`Settings.node_wait_seconds`)."""
        self._wait_seconds = wait_seconds
        self._waited_seconds = 0.0
        """Time spent waiting for absent nodes since the last token.

        It accumulates, so that a node that crashes at each return cannot hold the request forever.
        """
        self._waiting_at = math.inf
        """When the previous attempt failed because a needed node was absent; infinite after any other failure."""
        self._first_failure_at = math.inf
        self.has_begun = False
        """Whether work on the request has begun: its model has started to load, or its session was opened."""
        self.done = 0
        """Number of tokens or embedding vectors that the request has received."""
        self.is_interrupted = False
        """A node, runner or channel was lost since the request arrived."""
        self.has_yielded = False
        """Whether more urgent work for another model has preempted the request."""
        self.is_at_pool_end = False
        """Whether the response has filled the KV cache pool and is waiting for the pool to grow."""
        self.failures = 0
        """The number of consecutive attempts that lost a node, runner or channel before producing a token."""
        self._unready = self._refusals = self._start_crashes = 0
        self._broken = 0, -math.inf
        """The epoch of the last placement that never became ready, and the time of that failure."""
        self._failing_since = 0.0
        self._no_room_since = math.inf
        self._done_before = 0
        """The number of tokens or vectors received at the latest interruption, to detect progress since then."""
        self._stalled_since = math.inf
        """When the request began to retry fatal errors that may stem from overloaded nodes. New tokens reset it."""

    def failed(self, error: MeshinferError, now: float, *, had_instance: bool) -> Pause | None:
        """Record a failed attempt, and return the pause before the next one, or None to retry at once.

        The error is raised if it is final. `had_instance` says whether the attempt had a ready instance.
        """
        waiting_at, self._waiting_at = self._waiting_at, math.inf
        self._first_failure_at = min(self._first_failure_at, now)
        if isinstance(error, NotReady):
            if error.epoch and error.epoch == self._broken[0] and now < self._broken[1] + GOSSIP_SECONDS:
                return Pause("repairing", RETRY_SECONDS)
            self._broken = error.epoch, now
            if error.reason == "start_crash" and self._start_crashes < START_TRIES:
                self._start_crashes += 1
                return None
            self._unready += 1
            self._refusals += error.epoch > 0 and isinstance(error.cause, CorruptModel | BadInput)
            if self._unready < PLACING_TRIES and self._refusals < 2:
                return None
            error = error.cause
        is_under_way = self.is_interrupted or self.is_at_pool_end or self.has_yielded
        match error:
            case NodeAway():
                self._waited_seconds += max(0.0, now - waiting_at)
                self._waiting_at, self._no_room_since, self._unready, self.failures = now, math.inf, 0, 0
                is_patient = self.has_begun or error.defers_repair or now < self._first_failure_at + BRIEF_SECONDS
                if is_patient and max(error.seconds, self._waited_seconds) < self._wait_seconds:
                    self.is_interrupted |= self.has_begun
                    least, most = AWAY_POLL_SECONDS
                    poll_seconds = min(max(error.seconds / 10, least), most if self.has_begun else KEEP_ALIVE_SECONDS)
                    return Pause("repairing", RETRY_SECONDS, poll_seconds, error.names)
            case MemoryInUse():
                self._unready, self._no_room_since = 0, math.inf
                return Pause("queued", RETRY_SECONDS, KEEP_ALIVE_SECONDS)
            # If this request saw only one failed load, wait out the runners' back-off: earlier crashes also raised it.
            case NoRoom(reason="load_failed") if self._unready == 1:
                if now < self._broken[1] + LONGEST_REST_SECONDS + GOSSIP_SECONDS:
                    return Pause("repairing", RETRY_SECONDS, KEEP_ALIVE_SECONDS)
            case NoRoom() | UnknownModel() if is_under_way or error.reason == "busy":
                self._no_room_since = min(self._no_room_since, now)
                if now < self._no_room_since + (RETURNED_SECONDS if self._waited_seconds else NO_ROOM_SECONDS):
                    is_repair = self.is_interrupted and not self.is_at_pool_end
                    return Pause("repairing" if is_repair else "queued", RETRY_SECONDS, KEEP_ALIVE_SECONDS)
            # Wait instead of failing: the client may have read part of the response.
            case QueueFull() if is_under_way:
                return Pause("queued", KEEP_ALIVE_SECONDS)
            case PeerLost():
                self._interrupted(now, had_instance=had_instance)
                if self.failures <= MAX_FAILURES or now <= self._failing_since + FAILING_SECONDS:
                    return Pause("repairing", RETRY_SECONDS * min(self.failures, MAX_FAILURES))
            case _:
                pass
        raise error

    def stalled(self, error: MeshinferError, now: float) -> Pause:
        """Return the pause before retrying a fatal `error` that may stem from overloaded nodes missing their pings.

        Raises `error` if such retries have continued for too long.
        """
        self._stalled_since, self._unready = min(self._stalled_since, now), 0
        if now >= self._stalled_since + min(LONGEST_STALL_SECONDS, self._wait_seconds):
            raise error
        # Retry at a fixed interval, not at each mesh change: every attempt runs the planner on overloaded cores.
        return Pause("repairing", KEEP_ALIVE_SECONDS, waits_for=error.names if isinstance(error, NodeAway) else "")

    def _interrupted(self, now: float, *, had_instance: bool) -> None:
        self.is_interrupted = True
        if had_instance:  # the instance had enough memory, so a later shortage gets the full waiting time again
            self._no_room_since, self._unready = math.inf, 0
        if self.done > self._done_before:
            self.failures, self._done_before, self._waited_seconds = 0, self.done, 0.0
            self._stalled_since = math.inf
        if not self.failures:
            self._failing_since = now
        self.failures += 1


class Attempts(Retries):
    """The retry state of one generation request, with the tokens generated so far."""

    def __init__(self, request: GenerateRequest, wait_seconds: float = 0.0) -> None:
        super().__init__(wait_seconds)
        self.log = TokenLog(list(request.emitted_ids))
        self._request = request
        if request.takeover:
            self.has_begun = self.is_interrupted = True
            if ran_on := request.takeover.ran_on:
                placement, unknown = ran_on.placement, (None,) * len(ran_on.placement.seats)
                self.log.model_digest = placement.model_digest
                self.log.sources.add(placement)
                self.log.instance = Instance(ran_on.instance_id, ran_on.epoch, placement, "broken", 1.0, unknown)

    @property
    def tokens(self) -> int:
        """The context length that the prompt and the longest allowed response need."""
        return len(self._request.prompt_ids) + self._request.max_new_tokens

    @property
    def least_tokens(self) -> int:
        """The smallest KV pool, in tokens, with which the response can continue.

        Most clients allow far more tokens than they get, so the pool grows with the response. A benchmark request must
        not pause, so it needs its full context from the start.
        """
        request = self._request
        return len(request.prompt_ids) + len(self.log.emitted) + 1 if request.shares_caches else self.tokens

    @property
    def wanted_tokens(self) -> int:
        """The preferred KV cache pool size: `least_tokens` plus headroom for a typical response."""
        return min(self.tokens, self.least_tokens + HEADROOM_TOKENS)

    def filled_pool(self) -> None:
        """Record that the session filled the KV cache pool before the response reached its own limit."""
        self.is_at_pool_end, self._waited_seconds = True, 0.0
        self._no_room_since, self._unready = math.inf, 0

    def failed(self, error: MeshinferError, now: float, *, had_instance: bool) -> Pause | None:
        if isinstance(error, FreePlaceElsewhere):
            self.log = TokenLog()  # a queued request has no tokens yet; a new log unbinds it from the old instance
            return None
        self.done = len(self.log.emitted) + len(self.log.scores)
        return super().failed(error, now, had_instance=had_instance)
