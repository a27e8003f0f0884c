"""Decides whether a speed probe has room beside this node's runners. Pure."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass

from meshinfer.base.units import MIB
from meshinfer.wire.runner_control import Heartbeat

PROBE_BYTES = 300 * MIB
"""A probe waits until this much memory is available. With less, it would measure swapping, or be killed."""
BESIDE_RUNNERS_BYTES = 768 * MIB
"""The same beside runners, whose weights it must not push out. MLX's probe for a 4-bit model with 8 billion weights
takes 560 MiB. Raising it leaves more full laptops unmeasured."""
LEFT_BYTES = 128 * MIB
"""A probe beside runners ends when less memory is available."""


@dataclass(frozen=True, slots=True)
class ProbeRoom:
    """This node's present use, as the probe of one device sees it."""

    available_bytes: int
    has_runners: bool = False
    """Seats, standbys or helping runners, or memory that is promised to one."""
    has_work: bool = False
    """A runner loads, has a session, or computes. Or the node is paused."""
    is_device_taken: bool = False
    """The device is a discrete GPU that holds layers. Its memory cannot swap, so a probe could make their runner fail."""

    @property
    def may_start(self) -> bool:
        needed_bytes = BESIDE_RUNNERS_BYTES if self.has_runners else PROBE_BYTES
        return not self.must_give_way and self.available_bytes >= needed_bytes

    @property
    def must_give_way(self) -> bool:
        return self.has_work or self.is_device_taken or (self.has_runners and self.available_bytes < LEFT_BYTES)


class RunnerWork:
    """Notices work in the heartbeats of runners."""

    def __init__(self) -> None:
        self._steps: int | None = None

    def observe(self, heartbeats: Collection[Heartbeat]) -> bool:
        """Whether a runner has work, or has had some since the last call."""
        # A shared prefill is no session. Between two of its chunks, only the count of steps shows it.
        steps = sum(each.steps for each in heartbeats)
        has_stepped = self._steps is not None and steps > self._steps
        self._steps = steps
        return has_stepped or any(each.sessions or each.waiting or each.busy_seconds for each in heartbeats)
