"""The queue of the first stage: sessions that wait for a slot, and which of them is next.

More urgent sessions come first, unless another is *starved*. Within a priority, sessions that have begun come first:
their clients have read part of the response. Then come other resumed sessions, then new ones. Among equals, the client
with the fewest running sessions goes first. `planning.capacity.kv_pool` decides when a session may overtake an earlier
session that does not fit into the KV pool.
"""

from __future__ import annotations

import math
from bisect import insort_left, insort_right
from collections import Counter, deque
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass, field, replace
from typing import Literal

from meshinfer.base.errors import ProtocolError
from meshinfer.pipeline.caching.resume import ResumedSession
from meshinfer.pipeline.connections.channel import Channel
from meshinfer.pipeline.vision.image_positions import check_prompt
from meshinfer.planning.capacity.kv_pool import Age, PoolClaim
from meshinfer.prefix_cache.blocks import key_id_of
from meshinfer.wire.records import OpenSession, priority_class
from meshinfer.wire.runner_control import LoadSeat

MAX_WAITING = 64
"""Queue limit for new sessions, which equals an origin's own queue limit. Further sessions get `queue_full`."""
MAX_WAITING_RESUMED = 4 * MAX_WAITING
"""Queue limit for resumed sessions.

It is large enough for this instance's own sessions plus those of three lost instances of the model. The limit only
bounds memory (some 40 bytes per token), because an origin retries a refused session until its deadline.
"""

_STARVED_SECONDS = 30.0
"""A waiting session is starved after only higher-priority sessions have run this long. It gets the next free slot."""
_OWED_SECONDS = 5.0
"""How long the laptop owner's session waits before it preempts a session of equal priority sent with a client key.

If the client keys' sessions have a higher priority, the owner's session waits for `_STARVED_SECONDS` instead.
"""

SessionPhase = Literal["waiting", "prefilling", "decoding"] | ResumedSession
"""The phase of a session, which only `pipeline.scheduling.admission` changes. A `ResumedSession` means resuming."""


@dataclass(eq=False, slots=True)
class ScheduledSession:
    """A session that waits or runs at the first stage."""

    number: int
    record: OpenSession
    channel: Channel
    """The channel to the session's origin, the node that serves the client."""
    has_begun: bool
    """Whether the session has produced tokens, or is resumed with a hit in this stage's prefix cache."""
    age: Age = (1, 0)
    """The session's seniority: the youngest is preempted first. Preemption does not change it."""
    was_preempted: bool = False
    generated: list[int] = field(default_factory=list[int])
    """The tokens generated after `record.token_ids`."""
    new_tokens: int = 0
    """Number of prompt tokens that have to be computed. Set at the session's first chunk."""
    prefilled_tokens: int = 0
    """The prefill progress that was last reported to the session's origin."""
    snapshots: tuple[int, ...] = ()
    """The positions at which the stages take snapshots for this session. Set at admission."""
    phase: SessionPhase = "waiting"
    leaders: dict[int, int] = field(default_factory=dict[int, int])
    """The older sessions that are computing a prefix of this prompt: session number to shared length."""
    starves_at: float = math.inf
    """The time from which this session has waited too long behind higher priorities, and gets the next free slot."""
    safe_until: float = -math.inf
    """Until this time, higher-priority sessions may not preempt or delay this one, because it was starved before."""

    owed_since: float = math.inf
    """For a session of the laptop's owner: the time since which only sessions with client keys have been running."""

    def claim(self, held_tokens: int = 0) -> PoolClaim:
        """The session's demand on the KV pool, given that its cache holds `held_tokens`."""
        record, count = self.record, len(self.generated)
        tokens, left_tokens = len(record.token_ids) + count, record.max_new_tokens - count
        return PoolClaim(self.age, tokens, left_tokens, held_tokens, self.was_preempted)

    def preempted(self, number: int) -> ScheduledSession:
        """The session that continues this one under a new number, as if its origin had reopened it."""
        record, count = self.record, len(self.generated)
        record = replace(
            record,
            token_ids=(*record.token_ids, *self.generated),
            emitted=record.emitted + count,
            max_new_tokens=record.max_new_tokens - count,
            resumed=record.resumed or count > 0,
            scores_from=max(record.scores_from, self.prefilled_tokens + 1) if record.scores_from and not count else 0,
        )
        return ScheduledSession(number, record, self.channel, self.has_begun, self.age, was_preempted=True)

    @property
    def client(self) -> tuple[str, str]:
        """The session's (origin, client) pair for fair queueing. A client key counts as one client on all origins."""
        return "" if key_id_of(self.record.cache_salt) else self.channel.peer, self.record.client

    @property
    def rank(self) -> int:
        """The queue order within one priority: 0 if the session `has_begun`, 1 if it is otherwise resumed, 2 if new."""
        return 0 if self.has_begun else 1 if self.record.resumed else 2


class WaitingSessions:
    """The sessions of an instance that wait for a slot."""

    def __init__(self, load: LoadSeat, vocab_size: int, *, takes_images: bool) -> None:
        self._takes_images = takes_images
        self._load = load
        self._vocab_size = vocab_size
        self._queue: deque[ScheduledSession] = deque()
        """The waiting sessions, sorted by `rank`, then by arrival."""

    def __len__(self) -> int:
        return len(self._queue)

    def __iter__(self) -> Iterator[ScheduledSession]:
        return iter(self._queue)

    def refusal(self, record: OpenSession, running: Iterable[ScheduledSession]) -> tuple[str, str] | None:
        """The error code and message if this session cannot wait or run here, otherwise None."""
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
        if record.images and (why := self._why_no_images(record)):
            return "bad_input", why
        text = () if record.images else record.token_ids
        greatest = max((0, *text, *(token for token, _ in record.sampling.logit_bias)))
        if greatest >= self._vocab_size:
            return "bad_input", f"token id {greatest}; expected ids of the vocabulary, below {self._vocab_size}"
        if record.emitted > prompt:
            return (
                "bad_input",
                f"{record.emitted} of {prompt} tokens are said to be generated already; expected at most {prompt}",
            )
        open_here = [session.record.session_id for session in (*self._queue, *running)]
        if record.session_id in open_here:
            # The origin has lost its channel and reopened the session before this runner noticed. That is not the
            # client's fault, so the error is retryable.
            return (
                "refused",
                f"session {record.session_id} is still open here; open it again after the old one has ended",
            )
        ahead = sum(priority_class(each.record.priority) <= priority_class(record.priority) for each in self._queue)
        if ahead >= (MAX_WAITING_RESUMED if record.resumed else MAX_WAITING):
            return "queue_full", f"{len(open_here) - len(self._queue)} sessions run and {len(self._queue)} wait"
        return None

    def _why_no_images(self, record: OpenSession) -> str:
        if record.scores_from:
            return "a prompt with images has no log-probabilities"
        try:
            check_prompt(record.token_ids, self._vocab_size, record.images)
        except ProtocolError as error:
            return str(error)
        return "" if self._takes_images else "this instance has no vision encoder"

    def add(self, session: ScheduledSession) -> None:
        insort_right(self._queue, session, key=lambda each: each.rank)

    def put_back(self, session: ScheduledSession) -> None:
        """Requeue a preempted session ahead of the other waiting sessions with the same `rank`."""
        insort_left(self._queue, session, key=lambda each: each.rank)

    def in_order(self, running: Iterable[ScheduledSession]) -> list[ScheduledSession]:
        """All waiting sessions, the one with the highest priority first."""
        of_client = Counter(session.client for session in running)
        return sorted(self._queue, key=lambda each: (each.record.priority, each.rank, of_client[each.client]))

    def starved(self, running: Iterable[ScheduledSession], now: float) -> ScheduledSession | None:
        """The session that has waited longest behind higher priorities, if it has waited `_STARVED_SECONDS` or more."""
        least_urgent = max((each.record.priority for each in running), default=None)
        for session in self._queue:
            if least_urgent is not None:
                is_passed_over = session.record.priority > least_urgent
                session.starves_at = min(session.starves_at, now + _STARVED_SECONDS) if is_passed_over else math.inf
        first = min(self._queue, key=lambda each: each.starves_at, default=None)
        return first if first and first.starves_at <= now else None

    def promote_owner(self, running: Collection[ScheduledSession], now: float) -> None:
        """Raise the priority of one waiting session of the laptop's owner if client keys have held all slots too long.

        The promoted session then preempts a client key's session. Moving it to the front of the queue would not be
        enough, because responses can last for hours.
        """
        own = [each for each in self._queue if not key_id_of(each.record.cache_salt) and each.record.priority <= 0]
        is_shut_out = running and all(key_id_of(each.record.cache_salt) for each in running)
        for session in own:
            session.owed_since = min(session.owed_since, now) if is_shut_out else math.inf
        if own and is_shut_out:
            first = min(own, key=lambda each: each.record.priority)
            least = max(each.record.priority for each in running)
            seconds = _OWED_SECONDS if least == first.record.priority else _STARVED_SECONDS
            if least <= first.record.priority and now >= first.owed_since + seconds:
                first.record = replace(first.record, priority=least - 1)

    def next(self, running: Iterable[ScheduledSession]) -> ScheduledSession:
        """The session with the highest priority; it stays in the queue until `remove`."""
        return self.in_order(running)[0]

    def remove(self, session: ScheduledSession) -> None:
        self._queue.remove(session)

    def remove_where(self, matches: Callable[[ScheduledSession], bool]) -> None:
        self._queue = deque(session for session in self._queue if not matches(session))

    def clear(self) -> None:
        self._queue.clear()
