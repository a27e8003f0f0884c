"""A scheduler that runs without a seat's loop: functions stand in for the stages and the mailbox."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext

from meshinfer.engine.interface.arrays import Array
from meshinfer.pipeline.scheduling.scheduler import Scheduler
from meshinfer.pipeline.scheduling.turns import run_ahead, take_turn
from meshinfer.pipeline.stage import PipelineStage
from meshinfer.pipeline.vision.image_encoding import ImageEncoding
from meshinfer.wire.runner_control import LoadSeat
from meshinfer.wire.steps import StepControl


class FirstStage(Scheduler):
    """A first stage's scheduler that carries out its own actions, as `pipeline.seat_loop` would.

    Args:
        load: the seat and its instance.
        stepper: this stage's layers.
        run_step: runs this stage's layers and sends the step on. With a single stage it calls `answered` before it
            returns.
        wait: handles one message, and may call any method except `turn`. Returns False on a timeout.
            Like `run_step`, it raises PipelineBroken.
        clock: the time in seconds.
        encoding: a context for each call of the vision encoder.
    """

    def __init__(
        self,
        load: LoadSeat,
        stepper: PipelineStage,
        run_step: Callable[[int, StepControl, Array | None], None],
        wait: Callable[[float], bool],
        clock: Callable[[], float] = lambda: time.monotonic(),  # noqa: PLW0108 - simulations replace `time`
        encoding: Callable[[], AbstractContextManager[object]] = nullcontext,
    ) -> None:
        super().__init__(load, stepper, ImageEncoding(stepper, encoding), clock)
        self._run_step, self._wait = run_step, wait

    def turn(self) -> None:
        """Carry out the next action. Raises PipelineBroken if no session can continue."""
        take_turn(self, self._stage, self._run_and_send, lambda: None, self._wait, self._now)

    def _run_and_send(self, step: int, control: StepControl, tokens: Array | None) -> None:
        self._run_step(step, control, tokens)
        self.sent()

    def run_ahead(self, control: StepControl) -> Callable[[Array], None] | None:
        return run_ahead(self, self._stage, control)
