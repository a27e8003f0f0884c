"""Derives a device's speed from a runner's real steps, for a node that has been too busy for a probe. Pure.

The assumed speed of an unmeasured node is a thousandth of a GPU's. With it, a failover of seconds is predicted to take
minutes, and Wi-Fi seems idle while activations fill it.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from meshinfer.machine.calibration import PREFILL_RATES
from meshinfer.planning.costs.cost import ModelWork, StageSpeed, decode_time, prefill_time
from meshinfer.topology.placement import Seat
from meshinfer.topology.speed import NodeSpeed
from meshinfer.wire.runner_control import Heartbeat

_LEAST_STEPS = 4
"""A runner's first decode steps are slow."""
_ROUNDS = 6
"""Each kind of step depends a little on the other kind's rates, so the two are fitted in turn."""


def observed_speed(
    work: ModelWork, seat: Seat, heartbeat: Heartbeat, start: NodeSpeed, completed: Callable[[NodeSpeed], NodeSpeed]
) -> NodeSpeed | None:
    """Scale the speed `start` until the cost model gives the runner's step times. None if it has timed too few steps.

    `completed` adds the speeds of recurrent layers, as a planner does.
    """
    chunks, has_decoded = heartbeat.chunks, heartbeat.timed_steps >= _LEAST_STEPS and heartbeat.step_seconds > 0
    if not (chunks.seconds or has_decoded):
        return None

    def stage(speed: NodeSpeed) -> StageSpeed:
        return StageSpeed(seat.start, seat.end, (completed(speed),))

    speed = start
    for _ in range(_ROUNDS):
        if has_decoded:
            step = decode_time(work, stage(speed), round(heartbeat.step_sessions), heartbeat.step_context_tokens)
            speed = speed.slower(heartbeat.step_seconds / step.seconds)
        if chunks.seconds:
            chunk = prefill_time(work, stage(speed), round(chunks.tokens), chunks.context_tokens)
            scaled = speed.slower(chunks.seconds / chunk.seconds)
            speed = with_prefill_of(scaled, speed) if has_decoded else scaled
    return speed


def with_prefill_of(other: NodeSpeed, speed: NodeSpeed) -> NodeSpeed:
    return replace(speed, **{name: getattr(other, name) for name in PREFILL_RATES})
