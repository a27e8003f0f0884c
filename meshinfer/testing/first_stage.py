"""A scheduler that runs without a seat's loop: functions stand in for the stages and the mailbox."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext

from meshinfer.engine.interface import Array
from meshinfer.pipeline.actions import AwaitMessage, EncodeImage, PrefillDraft, ProposeDraft, RunStep
from meshinfer.pipeline.channel import Channel, send_record
from meshinfer.pipeline.image_encoding import ImageEncoding
from meshinfer.pipeline.scheduler import Scheduler
from meshinfer.pipeline.stage import PipelineStage
from meshinfer.wire.records import AskLayout
from meshinfer.wire.runner_control import LoadSeat
from meshinfer.wire.steps import StepControl


class FirstStage(Scheduler):
    """Carries out its own actions, as `pipeline.seat_loop` would.

    Args:
        load: the seat and its instance.
        stepper: this stage's layers.
        run_step: runs this stage's layers and sends the step on. With a single stage it calls `answered` before it
            returns.
        wait: handles one message, which may call any method but `turn`; False if none came within that many seconds.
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
        match self.next_action():
            case RunStep() as step:
                self._run(step)
            case ProposeDraft(session, record, token_ids):
                self._run(self.drafted(session, self.drafts.guess(session, record, token_ids)))
            case PrefillDraft(session, token_ids):
                self.drafts.read(session, token_ids)
            case EncodeImage() as image:
                self.encoded(image, self.images.encode_until(image.session, image.until, self._now))
            case AwaitMessage() as wait:
                if not self._wait(wait.seconds):
                    self.timed_out(wait)
            case None:
                pass

    def send_layout(self, ask: AskLayout, channel: Channel) -> None:
        send_record(channel, self.images.layout(ask))
        self.was_busy()

    def run_ahead(self, control: StepControl, tokens: Array) -> None:
        """Submit the decode step after `control`, whose `tokens` are being sampled."""
        if self.may_run_ahead(control) and self._stepper.run_ahead(control, tokens):
            self.ran_ahead(control)

    def _run(self, step: RunStep) -> None:
        self._run_step(step.step, step.control, self._stepper.token_array(step.token_ids) if step.token_ids else None)
        self.sent()
