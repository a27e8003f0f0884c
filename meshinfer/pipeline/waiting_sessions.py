"""The queue of the first stage: sessions that wait for a place, and which of them is next.

Sessions that have begun come first: their clients have read part of the answer. Then come other resumed sessions, then
new ones. Among equals, the client with the fewest running sessions goes first.
"""

from __future__ import annotations

import itertools
from bisect import insort_left, insort_right
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass

from meshinfer.pipeline.channel import Channel
from meshinfer.pipeline.completing import NoOrigin
from meshinfer.wire.records import OpenSession
from meshinfer.wire.runner_control import LoadSeat

MAX_WAITING = 64
"""New sessions that may wait for a place: as many as requests may wait at an origin. Further ones get `queue_full`."""
MAX_WAITING_RESUMED = 4 * MAX_WAITING
"""The same limit for resumed sessions: all that ran and waited here, and those of three lost instances of the model. Their
origins retry until their deadline, so this only bounds memory: some 40 bytes per token."""


@dataclass(slots=True)
class ScheduledSession:
    """A session that waits or runs at the first stage."""

    number: int
    record: OpenSession
    channel: Channel
    """The channel to its origin."""
    has_begun: bool
    """It has produced tokens, or this stage kept caches of it."""

    @property
    def client(self) -> tuple[str, str]:
        """The program that asked, and the origin that it asked."""
        return self.channel.peer, self.record.client

    @property
    def only_completes(self) -> bool:
        """This stage has opened it to complete kept caches."""
        return isinstance(self.channel, NoOrigin)

    @property
    def rank(self) -> int:
        """0 goes first."""
        return 0 if self.has_begun else 1 if self.record.resumed else 2


class WaitingSessions:
    """The sessions of an instance that wait for a place."""

    def __init__(self, load: LoadSeat, vocab_size: int) -> None:
        self._load = load
        self._vocab_size = vocab_size
        self._queue: deque[ScheduledSession] = deque()
        """Sorted by rank, then by arrival."""

    def __len__(self) -> int:
        return len(self._queue)

    def __iter__(self) -> Iterator[ScheduledSession]:
        return iter(self._queue)

    def refusal(self, record: OpenSession, running: Iterable[ScheduledSession]) -> tuple[str, str] | None:
        """(code, text) if this session cannot wait or run here."""
        placement = self._load.placement
        if (record.instance_id, record.epoch) != (self._load.instance_id, self._load.epoch):
            return "refused", (
                f"instance {record.instance_id} epoch {record.epoch} was asked for; "
                f"here is {self._load.instance_id} epoch {self._load.epoch}"
            )
        prompt, asked = len(record.token_ids), record.max_new_tokens
        if prompt + asked > placement.pool_tokens:
            return "bad_input", (
                f"a prompt of {prompt} tokens and {asked} new ones are {prompt + asked}; "
                f"expected at most {placement.pool_tokens}, the size of this instance's KV cache"
            )
        greatest = max((*record.token_ids, *(token for token, _ in record.sampling.logit_bias)))
        if greatest >= self._vocab_size:
            return "bad_input", f"token id {greatest}; expected ids of the vocabulary, below {self._vocab_size}"
        if record.emitted > prompt:
            return (
                "bad_input",
                f"{record.emitted} of {prompt} tokens are said to be generated already; expected at most {prompt}",
            )
        open_here = [session.record.session_id for session in (*self._queue, *running)]
        if record.session_id in open_here:
            # Not the client's fault: the origin lost its channel, and this side has not noticed yet.
            return (
                "refused",
                f"session {record.session_id} is still open here; open it again after the old one has ended",
            )
        if len(self._queue) >= (MAX_WAITING_RESUMED if record.resumed else MAX_WAITING):
            return "queue_full", f"{len(open_here) - len(self._queue)} sessions run and {len(self._queue)} wait"
        return None

    def add(self, session: ScheduledSession) -> None:
        insort_right(self._queue, session, key=lambda each: each.rank)

    def put_back(self, session: ScheduledSession) -> None:
        """Let a preempted session wait again, before those of the same rank."""
        insort_left(self._queue, session, key=lambda each: each.rank)

    def next(self, running: Iterable[ScheduledSession]) -> ScheduledSession:
        """The session that is admitted next; it stays in the queue until `remove`."""
        of_client = Counter(session.client for session in running)
        rank = self._queue[0].rank
        equals = itertools.takewhile(lambda session: session.rank == rank, self._queue)
        return min(equals, key=lambda session: of_client[session.client])

    def remove(self, session: ScheduledSession) -> None:
        self._queue.remove(session)

    def remove_where(self, matches: Callable[[ScheduledSession], bool]) -> None:
        self._queue = deque(session for session in self._queue if not matches(session))

    def clear(self) -> None:
        self._queue.clear()
