"""Pings the neighbours: measures the round trip to each, and detects the ones that fall silent.

*Turns.* A received ping is as good a sign of life as a reply, so two neighbours alternate: the one that was pinged
last waits 50 ms less than the other before it pings. So each pair exchanges one ping every half second, and each end
measures once a second. Hearing from a neighbour delays the next ping to it by a second at most, and not at all while
a ping is unanswered: membership relies on replies alone, since a link can fail in one direction only.

*Batching.* A neighbour whose turn is almost due is pinged together with one that is due. Their replies then arrive
together, and so do their next pings, half a second later. Within some seconds the neighbours are synchronised. In a
simulation with four neighbours of equal latency, this cuts an idle node's wake-ups from seven to about five a second.
With Wi-Fi latencies of 2 to 30 ms, it cuts them from twelve to ten. The number of pings stays the same.

*Overlap.* Each ping waits two seconds for its reply while the next ones are sent. So a late reply still counts as a
sign of life, and three unanswered pings are noticed after 1.5 s. One pending ping per neighbour has a longer timeout,
because on a slow link all replies may queue behind large messages.

*Clock.* `trio.current_time()` is `perf_counter` plus a constant: it has nanosecond resolution, never goes back, and
is virtual in a simulation. It is read before the request goes to the transport and after the reply has come out, so
the result is the full latency of a control message.

Announced figures have hysteresis: a figure changes only when the estimate has moved by a fifth. So an idle mesh
repeats its announcements unchanged, and topologies keep their digest.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass

import trio
from trio import TaskStatus

from meshinfer.base.change_signal import ChangeSignal
from meshinfer.base.errors import MeshinferError
from meshinfer.base.ids import NodeId
from meshinfer.base.ticks import PULSE_SECONDS, own_dormancy, tick_seconds
from meshinfer.mesh.links.path_estimate import Figure
from meshinfer.mesh.membership_events import PingAnswered, PingSent
from meshinfer.topology.link import Link
from meshinfer.transport.base import Transport
from meshinfer.wire.messages import PING

SILENCE_SECONDS = 0.5
"""Silence after which a neighbour is pinged. Halving it doubles ping traffic and detects silence 0.25 s sooner."""
TURN_SECONDS = 0.05
"""Head start for the node whose turn it is to ping, which is the node that received the last ping.

It must exceed the network jitter, or both ends would ping at once.
"""
PING_AT_LEAST_SECONDS = 1.1
"""Maximum interval between pings to a neighbour, even if that neighbour's own pings keep arriving.

It must slightly exceed twice `SILENCE_SECONDS`, or the two nodes could not take turns at pinging.
"""
TOGETHER_SECONDS = 0.1
"""A ping that is due within this time is sent early, together with another ping, to save a wake-up."""
PING_DEADLINE_SECONDS = 2.0
"""Timeout of a normal ping.

Up to four pings can then be pending per neighbour. They count towards the limit of 16 concurrent calls.
"""
LONG_DEADLINE_SECONDS = 6.0
"""Longer timeout for one pending ping per neighbour, so that very late replies still count.

It equals the longest silence that the failure detector allows without patience.
"""
PINGS_PER_PATIENCE = 5
"""A neighbour that may be silent for long (`Membership.patience_seconds`) is pinged this often in that time.

Each ping then waits for the whole time. More pings would fill the limit of concurrent calls, and load a starved node.
"""
LOSS_WINDOW = 40
"""Number of recent pings over which the loss rate is computed. They span about 40 s."""
STEADY_SHARE = 0.2
FOR_ANOTHER = b"for another"
"""Payload that marks a ping sent on another node's behalf. It does not affect the ping schedule."""
WARM_UP_ANSWERS = 2
"""The round-trip estimate is reset at this reply (the second), which discards the first sample.

The first ping includes opening a stream (3 ms or more), often while a starting node is busy. It has taken 67 ms on a 2
ms link, so it is used only until the second reply arrives.
"""
WINDOW = 9
"""The round-trip estimate is the median of this many recent pings, which span about 9 s."""
MAX_RTT_SECONDS = 3600.0


@dataclass(slots=True)
class PingSchedule:
    """Decides when to ping one neighbour next. Pure."""

    heard: float
    """When the neighbour last pinged or replied."""
    goes_first: bool
    """Whether this node sends the next ping if it and the neighbour, which alternate, have pinged simultaneously.

    It is True at exactly one end. Without this tie-breaker, both ends would keep pinging simultaneously.
    """
    sent: float = -float("inf")
    unanswered: bool = False
    """Whether the last ping to this neighbour is still unanswered."""
    is_ours: bool = False
    """Whether this node should send the next ping. The two ends alternate, and the neighbour pinged last."""
    has_long_ping: bool = False
    """Whether a ping with the long timeout (`LONG_DEADLINE_SECONDS`) is pending. A neighbour has at most one."""
    slowdown: float = 1.0
    """Factor by which a dormant (idle) node lengthens ping intervals. It does not apply after an unanswered ping."""
    patience_seconds: float = 0.0

    def due(self) -> float:
        earliest = self.sent + self.patience_seconds / PINGS_PER_PATIENCE
        if self.unanswered:
            return max(earliest, self.sent + SILENCE_SECONDS)
        turn = self.heard + self.slowdown * (SILENCE_SECONDS - (TURN_SECONDS if self.is_ours else 0))
        return max(earliest, min(turn, self.sent + self.slowdown * PING_AT_LEAST_SECONDS))

    def joins(self, now: float) -> bool:
        """Whether to ping this neighbour at `now`, possibly slightly early so as to batch it with other pings.

        Early pings are allowed only on this node's turn. Otherwise both ends would ping at once, which doubles the
        traffic.
        """
        return self.due() <= now + (TOGETHER_SECONDS if self.is_ours and not self.unanswered else 0)

    def pinging(self, now: float) -> None:
        self.sent, self.unanswered, self.is_ours = now, True, False

    def answered(self, now: float) -> None:
        self.heard, self.unanswered = now, False

    def pinged(self, now: float) -> None:
        """Record a ping from the neighbour, which normally makes it this node's turn to ping next."""
        self.heard = now
        self.is_ours = self.goes_first or not self.unanswered


class PingEstimate:
    """Running estimate of one link's round trip, jitter and loss. Pure."""

    def __init__(self) -> None:
        self._rtt = Figure(WINDOW)
        self.measured_at: float | None = None
        """When the last reply arrived; None before the first."""
        self._answers = 0
        self._outcomes: deque[bool] = deque(maxlen=LOSS_WINDOW)
        self._announced = (0.0, 0.0)

    @property
    def rtt_seconds(self) -> float:
        return self._rtt.value

    @property
    def jitter_seconds(self) -> float:
        return self._rtt.deviation

    @property
    def loss(self) -> float:
        """Share of recent pings without a reply in time."""
        return self._outcomes.count(False) / len(self._outcomes) if self._outcomes else 0.0

    def answered(self, rtt_seconds: float, now: float) -> None:
        self._answers += 1
        if self._answers == WARM_UP_ANSWERS:
            self._rtt = Figure(WINDOW)
        self._rtt.add(rtt_seconds)
        self.measured_at = now
        self._outcomes.append(True)

    def lost(self) -> None:
        self._outcomes.append(False)

    def forget_losses(self) -> None:
        self._outcomes = deque([True] * len(self._outcomes), maxlen=LOSS_WINDOW)

    def link(self, source: NodeId, target: NodeId, now: float) -> Link | None:
        """The link to announce; None before the first reply."""
        if self.measured_at is None:
            return None
        announced_rtt, announced_jitter = self._announced
        if abs(self.rtt_seconds - announced_rtt) > STEADY_SHARE * announced_rtt:
            self._announced = announced_rtt, announced_jitter = self.rtt_seconds, self.jitter_seconds
        return Link(
            source,
            target,
            rtt_seconds=min(announced_rtt, MAX_RTT_SECONDS),
            jitter_seconds=min(announced_jitter, MAX_RTT_SECONDS),
            loss=round(self.loss, 2),
            age_seconds=round(max(0.0, now - self.measured_at), 1),
        )


@dataclass(frozen=True, slots=True)
class PingerStatistics:
    probed: int
    """Number of neighbours that are currently being pinged."""
    pings_sent: int
    pings_answered: int


class Pinger:
    """Pings the given neighbours, and keeps an estimate of each link."""

    def __init__(self, transport: Transport, on_event: Callable[[PingSent | PingAnswered], None]) -> None:
        self._transport = transport
        self._on_event = on_event
        self._nursery: trio.Nursery | None = None
        self._turns: dict[NodeId, PingSchedule] = {}
        """The ping schedule of each connected neighbour. A reconnection creates a new schedule."""
        self._peer_added = ChangeSignal()
        self._estimates: dict[NodeId, PingEstimate] = {}
        """The link estimate for each member. It survives a reconnection, which does not invalidate the measurements."""
        self._sent = self._answered = 0
        transport.serve(PING, self._echo)

    async def run(self, *, task_status: TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        async with trio.open_nursery() as self._nursery:
            task_status.started()
            while True:
                for turns in self._turns.values():
                    turns.slowdown = tick_seconds(SILENCE_SECONDS, PULSE_SECONDS) / SILENCE_SECONDS
                due = min((turns.due() for turns in self._turns.values()), default=float("inf"))
                if due > trio.current_time():
                    with own_dormancy().move_on_at(due):  # re-check afterwards: incoming traffic may postpone the ping
                        await self._peer_added.wait()
                    continue
                now = trio.current_time()
                for peer, turns in self._turns.items():
                    if turns.joins(now):
                        turns.pinging(now)
                        self._nursery.start_soon(self._ping, peer, self._sent.to_bytes(8, "big"))
                await trio.lowlevel.checkpoint()

    def start(self, peer: NodeId) -> None:
        """Ping `peer` regularly, while `run` is active."""
        if peer not in self._turns:
            self._turns[peer] = PingSchedule(trio.current_time() - SILENCE_SECONDS, self._transport.node_id < peer)
            self._peer_added.notify()

    def ping_now(self, peer: NodeId) -> None:
        """Ping `peer` at once, in addition to its regular pings, if it is a connected neighbour."""
        if peer in self._turns and self._nursery is not None:
            self._nursery.start_soon(self._ping, peer, b"now")

    def be_patient(self, peer: NodeId, seconds: float) -> None:
        """Ping `peer` rarely, and wait `seconds` longer for each reply. 0 restores the usual schedule."""
        if turns := self._turns.get(peer):
            turns.patience_seconds = seconds

    def stop(self, peer: NodeId) -> None:
        """Stop pinging `peer`, whose connection is gone, and ignore its pending pings."""
        self._turns.pop(peer, None)

    def forget(self, peer: NodeId) -> None:
        """`peer` is no longer a member: drop its measurements."""
        self._estimates.pop(peer, None)

    def forget_losses(self, peer: NodeId) -> None:
        """Reset the link's ping loss rate, because a stall of this node or of `peer` caused the losses."""
        if estimate := self._estimates.get(peer):
            estimate.forget_losses()

    def rtt_seconds(self, peer: NodeId) -> float:
        """Smoothed round trip to `peer`; 0 before its first reply."""
        estimate = self._estimates.get(peer)
        return estimate.rtt_seconds if estimate else 0.0

    def links(self, source: NodeId, targets: Iterable[NodeId], now: float) -> tuple[Link, ...]:
        """Return the links to announce, sorted by target. Targets without a measurement are omitted."""
        estimates = ((target, self._estimates.get(target)) for target in sorted(targets))
        links = (estimate.link(source, target, now) for target, estimate in estimates if estimate)
        return tuple(link for link in links if link is not None)

    def statistics(self) -> PingerStatistics:
        return PingerStatistics(len(self._turns), self._sent, self._answered)

    async def _ping(self, peer: NodeId, payload: bytes) -> None:
        turns, sent = self._turns.get(peer), trio.current_time()
        if turns is None:
            return
        self._sent += 1
        self._on_event(PingSent(peer))
        is_long, turns.has_long_ping = not turns.has_long_ping, True
        timeout_seconds = (LONG_DEADLINE_SECONDS if is_long else PING_DEADLINE_SECONDS) + turns.patience_seconds
        try:
            answer = await self._transport.call(peer, PING, payload, timeout_seconds)
        except MeshinferError:
            answer = b""  # lost, late or refused: in each case this ping has no reply
        if is_long:
            turns.has_long_ping = False
        if self._turns.get(peer) is not turns:
            return
        now = trio.current_time()
        estimate = self._estimates.setdefault(peer, PingEstimate())
        if answer != payload:
            estimate.lost()
            return
        self._answered += 1
        turns.answered(now)
        estimate.answered(now - sent, now)
        self._on_event(PingAnswered(peer, now - sent))

    async def _echo(self, caller: NodeId, payload: bytes) -> bytes:
        turns = self._turns.get(caller)
        if turns is not None and payload != FOR_ANOTHER:
            turns.pinged(trio.current_time())
        return payload[:64]
