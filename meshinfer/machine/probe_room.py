"""Decides whether a speed probe can run without disturbing this node's runners. Pure."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass

from meshinfer.base.units import MIB
from meshinfer.wire.runner_control import Heartbeat

PROBE_BYTES = 300 * MIB
"""A speed probe waits until this much memory is available. With less, it would measure swapping, or be killed."""
BESIDE_RUNNERS_BYTES = 768 * MIB
"""Available memory that a speed probe needs on a node with runners, whose weights it must not page out.

MLX's probe for a 4-bit model with 8 billion weights takes 560 MiB. A higher threshold leaves more laptops with little
free memory unmeasured.
"""
LEFT_BYTES = 128 * MIB
"""On a node with runners, a speed probe is cancelled when available memory falls below this."""


@dataclass(frozen=True, slots=True)
class ProbeRoom:
    """This node's free memory and activity, which decide whether a device's speed probe may run."""

    available_bytes: int
    has_runners: bool = False
    """Whether the node has any runner, including standbys and prefill helpers, or has reserved memory for one."""
    has_work: bool = False
    """Whether a runner is loading, has a session or is computing, or the node is paused."""
    is_device_taken: bool = False
    """Whether the device is a discrete GPU that holds a runner's layers.

    GPU memory cannot swap, so a probe's allocations could make that runner fail.
    """

    @property
    def may_start(self) -> bool:
        needed_bytes = BESIDE_RUNNERS_BYTES if self.has_runners else PROBE_BYTES
        return not self.must_give_way and self.available_bytes >= needed_bytes

    @property
    def must_give_way(self) -> bool:
        return self.has_work or self.is_device_taken or (self.has_runners and self.available_bytes < LEFT_BYTES)


class RunnerWork:
    """Detects from heartbeats whether any runner is active."""

    def __init__(self) -> None:
        self._steps: int | None = None

    def observe(self, heartbeats: Collection[Heartbeat]) -> bool:
        """Whether a runner has work, or has had some since the last call."""
        # A shared prefill does not count as a session, so between its chunks only the step count reveals it.
        steps = sum(each.steps for each in heartbeats)
        has_stepped = self._steps is not None and steps > self._steps
        self._steps = steps
        return has_stepped or any(each.sessions or each.waiting or each.busy_seconds for each in heartbeats)
