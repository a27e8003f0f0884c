"""Tells whether this node is resuming: it was suspended, or its event loop was blocked, until a moment ago. Pure.

Other nodes may have declared it dead meanwhile. Its connections are stale, so live peers look dead, and instances
that look broken from here may have been repaired long ago. So a resuming node makes no decision that concerns other
nodes until it has lost the old connections, was dialled again and has heard what the others did.
"""

from __future__ import annotations

import math

from meshinfer.mesh.membership import FailureTimeouts

HELD_DEAD_SECONDS = FailureTimeouts().dead_min_seconds
"""A node that stood still for less was not declared dead by any other."""
RESUMING_SECONDS = 1.5
"""Minimum duration. On a busy machine, 0.5 s is not enough to hear of instances that others have placed meanwhile."""
ALONE_SECONDS = 10.0
"""Maximum duration, while no node answers although some did before: Wi-Fi returns two to five seconds after the lid
opens. Raising it delays a user who has carried the laptop elsewhere."""
STALE_SECONDS = 0.3
"""Messages received this soon after resuming may have been sent before the standstill and waited in a socket."""


class Resuming:
    """The resume state of one node. `now` is in seconds on any monotonic clock."""

    def __init__(self) -> None:
        self._resumed_at = -math.inf
        self._heard_at = -math.inf
        self._had_neighbours = False
        """There were neighbours before the standstill."""

    def stood_still(self, seconds: float, now: float, *, in_company: bool) -> None:
        """This node stood still for `seconds`, until `now`. `in_company`: it had neighbours when that began."""
        if seconds >= HELD_DEAD_SECONDS:
            was_resuming = self.is_on(now)
            self._had_neighbours = in_company or (was_resuming and self._had_neighbours)
            self._resumed_at = now

    def heard(self, now: float) -> None:
        """Another node has connected or answered."""
        self._heard_at = now

    def is_on(self, now: float) -> bool:
        since = now - self._resumed_at
        if since < RESUMING_SECONDS:
            return True
        has_heard = self._heard_at > self._resumed_at + STALE_SECONDS
        return self._had_neighbours and not has_heard and since < ALONE_SECONDS
