"""Tracks the phase, speed and outcome of this node's running and recent requests. No prompt or output is stored."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import Any, Literal

import trio
from starlette.requests import Request

from meshinfer.api.security.client_keys import client_key_id
from meshinfer.base.errors import MeshinferError
from meshinfer.base.ids import NodeId, digest_hex
from meshinfer.base.units import LEAST_TIMED_SECONDS
from meshinfer.wire.record_facts import Tally
from meshinfer.wire.requests import Finished, Generated, GenerateEvent, Waiting

KEPT_REQUESTS = 50


@dataclass(slots=True)
class RequestProgress:
    """The progress of one request. Times are on this node's monotonic clock."""

    request_id: str
    model_id: str
    started: float
    route: str = ""
    client: str = ""
    """The client program, as named in its User-Agent header."""
    state: Literal["running", "complete", "failed", "cancelled"] = "running"
    error_code: str = ""
    phase: str = "planning"
    """The current phase: one from `wire.requests.Waiting`, `answering` once tokens arrive, or `embedding`."""
    phase_done: float = 0.0
    """Completed fraction of the phase."""
    prompt_tokens: int = 0
    output_tokens: int = 0
    first_token: float | None = None
    last_token: float | None = None
    ended: float | None = None
    repairs: int = 0
    """Number of failovers during the response. All attempts between two tokens count as one failover."""
    losses: int = 0
    """Number of those failovers at which a laptop was away. The others were moves of the model, or restarts of a runner."""
    _repaired_at_token: int = field(default=-1, init=False)
    _lost_at_token: int = field(default=-1, init=False)
    node_ids: tuple[NodeId, ...] = ()
    """The nodes that computed the latest token, in pipeline order."""
    waits_for: str = ""
    """What the request is waiting for, copied from the latest `wire.requests.Waiting` event."""
    helper_ids: tuple[NodeId, ...] = ()
    """The helper nodes that computed part of the request's prefill."""
    client_key_id: str = ""
    """The id of the request's client key. Empty if the request has the owner's rights."""
    goes_on_later: bool = False
    """Whether another node or the next agent continues the request, and then counts all its tokens."""

    def rising(self, event: GenerateEvent) -> GenerateEvent:
        """Return the event, clamped so that a phase's progress never decreases when several sources report it."""
        if isinstance(event, Waiting) and event.phase == self.phase and event.done < self.phase_done:
            return replace(event, done=self.phase_done)
        return event

    def note(self, event: GenerateEvent) -> None:
        match event:
            case Waiting():
                if event.phase == "repairing" and self._repaired_at_token != self.output_tokens:
                    self.repairs, self._repaired_at_token = self.repairs + 1, self.output_tokens
                is_loss = event.phase == "repairing" and (event.interruption or event.waits_for)
                if is_loss and self._lost_at_token != self.output_tokens:
                    self.losses, self._lost_at_token = self.losses + 1, self.output_tokens
                self.phase, self.phase_done, self.waits_for = event.phase, event.done, event.waits_for
            case Generated():
                self.phase, self.phase_done, self.waits_for = "answering", 0.0, ""
                self.output_tokens += 1
                self.node_ids, self.helper_ids = event.node_ids, event.helper_ids
                self.last_token = trio.current_time()
                self.first_token = self.first_token or self.last_token
            case Finished():
                self.node_ids = event.node_ids

    def end(self, result: object) -> None:
        """Mark the request as failed if `result` is a `MeshinferError`, and as complete otherwise."""
        if isinstance(result, MeshinferError):
            self.state, self.error_code = "failed", result.code
        else:
            self.state = "complete"

    def to_json(self, clock_offset: float) -> dict[str, Any]:
        """Return the request's progress as JSON. `clock_offset` is Unix time minus monotonic time."""
        speed = None
        if (
            self.first_token is not None
            and self.last_token is not None
            and self.last_token - self.first_token > LEAST_TIMED_SECONDS
        ):
            speed = round((self.output_tokens - 1) / (self.last_token - self.first_token), 2)
        return {
            "model_id": self.model_id,
            "route": self.route,
            "client": self.client,
            "started": round(self.started + clock_offset, 3),
            "state": self.state,
            "error_code": self.error_code,
            "phase": self.phase,
            "phase_done": round(self.phase_done, 2),
            "waits_for": self.waits_for,
            "prompt_tokens": self.prompt_tokens,
            "output_tokens": self.output_tokens,
            "first_token_seconds": None if self.first_token is None else round(self.first_token - self.started, 3),
            "tokens_per_second": speed,
            "seconds": None if self.ended is None else round(self.ended - self.started, 3),
            "repairs": self.repairs,
            "losses": self.losses,
            "node_ids": list(self.node_ids),
            "helper_ids": list(self.helper_ids),
        }


class RecentRequests:
    """The running requests, and the last KEPT_REQUESTS that ended.

    `count` is called with the key id, the model and the tokens of each ended request on which a model has worked.
    """

    def __init__(self, count: Callable[[str, str, Tally], None] = lambda _key, _model, _spent: None) -> None:
        self._count = count
        self._running: dict[str, RequestProgress] = {}
        self._ended: deque[RequestProgress] = deque(maxlen=KEPT_REQUESTS)

    def all(self) -> Iterator[RequestProgress]:
        yield from self._ended
        yield from self._running.values()

    @contextmanager
    def follow(self, progress: RequestProgress, spent: Callable[[], Tally | None]) -> Generator[None]:
        """List the request as running, and as ended on exit. It counts as cancelled unless `end` was called.

        `spent` then returns its tokens, or None if no model has worked on it.
        """
        self._running[progress.request_id] = progress
        try:
            yield
        finally:
            if progress.state == "running":
                progress.state = "cancelled"
            progress.ended = trio.current_time()
            self._ended.append(self._running.pop(progress.request_id))
            if not progress.goes_on_later and (tally := spent()):
                self._count(progress.client_key_id, progress.model_id, tally)


def client_name(user_agent: str) -> str:
    """A short name for the program with this User-Agent header."""
    return "browser" if user_agent.startswith("Mozilla/") else user_agent.partition(" ")[0][:40]


def client_key(request: Request) -> str:
    """Identifies the client, for fair queueing: by its key, or else by its address and program."""
    if key_id := client_key_id(request):
        return key_id
    address = request.client.host if request.client else ""
    return digest_hex(address.encode(), request.headers.get("user-agent", "").encode(), length_bytes=8)
