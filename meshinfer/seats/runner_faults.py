"""Diagnoses this machine from a runner's failure: a device is faulty, or less memory is usable than was offered."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable

from meshinfer.seats.device_faults import RunnerFault
from meshinfer.seats.held_runner import HeldRunner
from meshinfer.seats.held_seat import SeatKey
from meshinfer.system.hardware.power import suspended_seconds
from meshinfer.topology.card import SeatReport
from meshinfer.topology.devices import MAIN_POOL, RAM_POOL
from meshinfer.wire.runner_control import ILLEGAL_INSTRUCTION_REASON, Heartbeat

_SUSPEND_SECONDS = 10.0
SHARE_AFTER_OUT_OF_MEMORY = 0.8
"""Fraction of a runner's peak memory that the node still offers after the runner ran out of memory.

The memory of successfully loaded weights is exempt from this reduction. On Metal, the peak includes the step that
failed. A higher fraction risks further failures.
"""


class DeviceHistory:
    """Counts successful steps and suspends, which `seats.device_faults` needs to judge a runner's fault."""

    def __init__(self) -> None:
        self._checked_at, self._overslept_seconds = math.inf, 0.0
        self.period_seconds = 0.0
        """The planned time until the next liveness check of the runners. It is long on a dormant (idle) node."""
        self._good_steps = Counter[tuple[str, ...]]()
        """Successful steps since the last fault, for each set of devices (`HeldRunner.devices`)."""

    def count_steps(self, held: HeldRunner, beat: Heartbeat) -> None:
        """Add the steps that the runner has completed since its previous heartbeat to its devices' success count."""
        self._good_steps[held.devices] += beat.steps - (held.heartbeat.steps if held.heartbeat else 0)

    def checked(self, now: float) -> None:
        """Record the time of a periodic runner check. A long gap between checks indicates a suspend."""
        self._overslept_seconds, self._checked_at = self.slept_seconds(now) - suspended_seconds(), now

    def slept_seconds(self, now: float) -> float:
        """Return the machine's total time in suspend.

        On Windows the monotonic clock keeps running in suspend, so a long gap between runner checks counts as a
        suspend.
        """
        late_seconds = now - self._checked_at - self.period_seconds
        return suspended_seconds() + self._overslept_seconds + (late_seconds if late_seconds > _SUSPEND_SECONDS else 0)

    def fault(self, held: HeldRunner, what: str, now: float, reason: str = "") -> RunnerFault:
        """Build the report of a runner's fault, and reset its devices' count of successful steps."""
        steps = self._good_steps.pop(held.devices, 0)
        has_slept = self.slept_seconds(now) > held.slept_seconds + _SUSPEND_SECONDS
        return RunnerFault(
            held.placement, held.seat, what, steps, has_slept, reason == ILLEGAL_INSTRUCTION_REASON, reason
        )


def memory_to_expect(
    reports: Iterable[SeatReport], failed: HeldRunner, peak_engine_bytes: int, overhead_bytes: int
) -> dict[str, int]:
    """Estimate the usable memory of each pool in which an allocation has failed.

    The estimate is what the other seats have reserved, plus somewhat less than the failed runner had.

    A GPU refuses allocations long before the RAM does, so a seat that uses both is assumed to have run out of GPU
    memory.
    """
    others = {SeatKey(each.instance_id, each.epoch, each.seat_index): each for each in reports}
    own = others.pop(failed.key, None)
    on_gpus = {
        pool: sum(dict(each.pool_bytes).get(pool, 0) for each in others.values())
        + int(SHARE_AFTER_OUT_OF_MEMORY * size)
        for pool, size in (own.pool_bytes if own else ())
        if pool != RAM_POOL
    }
    if on_gpus:
        return on_gpus
    got = min((own and own.promised_bytes) or math.inf, overhead_bytes + peak_engine_bytes)
    certain = min(got, overhead_bytes + failed.weight_bytes)
    promised = sum(each.promised_bytes for each in others.values())
    return {MAIN_POOL: promised + int(certain + SHARE_AFTER_OUT_OF_MEMORY * (got - certain))}
