"""Runs the membership state machine in real time: passes events to it and wakes it when a timer expires.

After a suspension or on an overloaded CPU, every neighbour appears silent, although it was this node that stalled.
Before each event, the driver therefore checks that the event loop has run within the last tick. Suspension time is
measured separately, because trio's clock does not include it.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable

import trio

from meshinfer.base.change_signal import ChangeSignal
from meshinfer.base.ticks import PULSE_SECONDS, move_on_at_tick, tick_seconds
from meshinfer.mesh.membership import FailureTimeouts, Membership
from meshinfer.mesh.membership_events import Connected, Effect, Event, Late, PingAnswered, TimePassed
from meshinfer.mesh.standstills import Standstills, sleepless_time
from meshinfer.system.hardware.power import suspended_seconds

log = logging.getLogger(__name__)

HELD_DEAD_SECONDS = FailureTimeouts().dead_min_seconds
"""Shortest stall after which other nodes may have declared this node dead."""
RESUMING_SECONDS = 1.5
"""Minimum time after a stall or suspension for which this node treats its knowledge of the mesh as stale.

The node needs this time to learn of instances that others have placed meanwhile. On a busy machine, 0.5 s is too short.
"""
ALONE_SECONDS = 10.0
"""Maximum time that a node waits, after a stall or suspension, to hear from its former neighbours.

The wait must cover the two to five seconds that Wi-Fi needs after the lid opens. A higher value delays a user who has
moved the laptop to another network.
"""
STALE_SECONDS = 0.3
"""Messages received this soon after a stall do not count as contact with other nodes.

They may be old messages that were buffered in a socket.
"""


class Resuming:
    """Tracks whether this node is *resuming*: a suspension or a stall of its event loop has only just ended. Pure.

    Other nodes may have declared it dead meanwhile. Its connections are stale, so live peers look dead, and instances
    that look broken from here may have been repaired long ago. So a resuming node makes no decision that concerns other
    nodes until it has reconnected and received their current state.

    `now` is in seconds on any monotonic clock.
    """

    def __init__(self) -> None:
        self._resumed_at = -math.inf
        self._heard_at = -math.inf
        self._had_neighbours = False
        """Whether this node had neighbours before its last stall or suspension."""

    def stood_still(self, seconds: float, now: float, *, in_company: bool) -> None:
        """Record a stall of `seconds` that ended at `now`.

        `in_company` says whether this node had neighbours before it.
        """
        if seconds >= HELD_DEAD_SECONDS:
            was_resuming = self.is_on(now)
            self._had_neighbours = in_company or (was_resuming and self._had_neighbours)
            self._resumed_at = now

    def heard(self, now: float) -> None:
        """Record that another node has connected or replied to a ping."""
        self._heard_at = now

    def is_on(self, now: float) -> bool:
        since = now - self._resumed_at
        if since < RESUMING_SECONDS:
            return True
        has_heard = self._heard_at > self._resumed_at + STALE_SECONDS
        return self._had_neighbours and not has_heard and since < ALONE_SECONDS


TICK_SECONDS = 0.25
"""Interval at which the event loop is checked for stalls, in addition to a check at every ping.

Each check costs 0.1 ms. A stall shorter than this interval plus `LATE_SECONDS` may go unnoticed.
"""
LATE_SECONDS = 0.1
"""Shortest event-loop delay that counts as a stall.

Routine delays, such as a garbage collection or a signature, take a quarter of this. An overloaded CPU causes delays
many times longer.
"""
LATE_TO_TELL_SECONDS = 1.0
"""Shortest event-loop delay that is logged for the user.

Shorter delays are frequent on a busy laptop, and nothing can be done about them.
"""


class MembershipDriver:
    """Feeds events and timers to the failure detector. This is the only caller of `Membership.handle`."""

    def __init__(
        self, membership: Membership, perform: Callable[[Effect], None], is_asleep: Callable[[], bool] = lambda: False
    ) -> None:
        """Create a driver that calls `perform` synchronously for each effect of the state machine.

        While `is_asleep` returns True, this node stays in the resuming state.
        """
        self._membership, self._perform, self._is_asleep = membership, perform, is_asleep
        self._wakeup_changed = ChangeSignal()
        """Notified when the next wake-up time has changed."""
        self._last_run = math.inf
        """When the event loop was last seen running; infinite before `run`."""
        self._tick_seconds = TICK_SECONDS
        """The interval of the stall check when `run` last went to sleep. It is longer on a dormant (idle) node."""
        self._suspended_seconds = suspended_seconds()
        """Total suspension time of the machine at `_last_run`."""
        self._resuming = Resuming()
        self.standstills = Standstills()

    async def run(self) -> None:
        """Send timer events to the failure detector, and check for event-loop stalls, until cancelled."""
        watch = self._wakeup_changed.watch()
        self._last_run, self.standstills.started_at = trio.current_time(), sleepless_time()
        while True:
            wakeup = self._membership.next_wakeup()
            self._tick_seconds = tick_seconds(TICK_SECONDS, PULSE_SECONDS)
            with move_on_at_tick(TICK_SECONDS, PULSE_SECONDS, deadline=math.inf if wakeup is None else wakeup):
                await watch.changed()
                continue
            self.tell(TimePassed())

    def tell(self, event: Event) -> None:
        """Pass `event` to the state machine and perform the effects."""
        before = self._membership.next_wakeup()
        now = trio.current_time()
        # Report a stall (`Late`) before any other event. Otherwise this node's own stall would make its neighbours time
        # out.
        late, slept = self._stalled_seconds(now)
        if late >= LATE_SECONDS:
            level = logging.INFO if late >= LATE_TO_TELL_SECONDS else logging.DEBUG
            log.log(level, "this node was suspended or blocked for %.1f s", late)
            self._resuming.stood_still(late, now, in_company=bool(self._membership.alive_or_suspect()))
            self.standstills.stood_still(late, sleepless_time(), was_asleep=slept >= LATE_SECONDS)
            self._handle(Late(late), now)
        if self._is_asleep():
            self.standstills.stood_still(self._tick_seconds * 2, sleepless_time(), was_asleep=True)
            self._resuming.stood_still(math.inf, now, in_company=bool(self._membership.alive_or_suspect()))
        if isinstance(event, Connected | PingAnswered):
            self._resuming.heard(now)
        self._handle(event, now)
        if self._membership.next_wakeup() != before:
            self._wakeup_changed.notify()

    def was_declared_dead(self) -> None:
        """Assume a stall if a peer declared this node dead while it was idle, when stalls are rarely checked for."""
        if self._tick_seconds > TICK_SECONDS:
            self._resuming.stood_still(HELD_DEAD_SECONDS, trio.current_time(), in_company=True)

    def is_resuming(self) -> bool:
        """Whether this node has just resumed from a stall or suspension, so its view of the mesh may be stale."""
        self.tell(TimePassed())  # detect a stall first: the caller may wake before the periodic check
        return self._resuming.is_on(trio.current_time())

    def _handle(self, event: Event, now: float) -> None:
        for effect in self._membership.handle(event, now):
            self._perform(effect)

    def _stalled_seconds(self, now: float) -> tuple[float, float]:
        """How long this node stalled since the last call, and for how much of that time it was suspended."""
        suspended = suspended_seconds()
        slept = max(0.0, suspended - self._suspended_seconds)
        late = max(0.0, now - self._last_run - self._tick_seconds) + slept
        if self._last_run < math.inf:
            self._last_run, self._suspended_seconds = now, suspended
        return late, slept
