"""Carries out the scheduler's actions for the runner's main loop.

Each action runs after `Scheduler.next_action` has returned, never inside a scheduler method.
"""

from __future__ import annotations

from collections.abc import Callable

from meshinfer.engine.interface.arrays import Array
from meshinfer.engine.interface.stage import EngineStage
from meshinfer.pipeline.connections.channel import Channel, send_record
from meshinfer.pipeline.scheduling.actions import (
    AwaitMessage,
    CollectStep,
    EncodeImage,
    PrefillDraft,
    ProposeDraft,
    RunStep,
)
from meshinfer.pipeline.scheduling.scheduler import Scheduler
from meshinfer.wire.records import AskLayout
from meshinfer.wire.steps import StepControl


def take_turn(
    scheduler: Scheduler,
    stage: EngineStage,
    run_step: Callable[[int, StepControl, Array | None], None],
    collect: Callable[[], None],
    wait: Callable[[float], bool],
    clock: Callable[[], float],
) -> None:
    """Carry out the next action, and report its result.

    `run_step` and `collect` carry out `RunStep` and `CollectStep`. `wait` handles one message, and returns False if none
    came in time.

    Raises:
        PipelineBroken: no session can continue.
    """

    def run(step: RunStep) -> None:
        run_step(step.step, step.control, stage.token_array(step.token_ids) if step.token_ids else None)

    match scheduler.next_action():
        case RunStep() as step:
            run(step)
        case CollectStep():
            collect()
            if scheduler.is_ahead:
                take_turn(scheduler, stage, run_step, collect, wait, clock)
        case ProposeDraft(session, record, token_ids):
            run(scheduler.drafted(session, scheduler.drafts.guess(session, record, token_ids)))
        case PrefillDraft(session, token_ids):
            scheduler.drafts.read(session, token_ids)
        case EncodeImage() as image:
            scheduler.encoded(image, scheduler.images.encode_until(image.session, image.until, clock))
        case AwaitMessage() as awaited:
            if not wait(awaited.seconds):
                scheduler.timed_out(awaited)
        case None:
            pass


def run_ahead(scheduler: Scheduler, stage: EngineStage, control: StepControl) -> Callable[[Array], None] | None:
    """A function that submits the decode step after `control` with its sampled tokens, if scheduler and engine agree."""
    if not (stage.is_asynchronous and scheduler.may_run_ahead(control) and (submit := stage.prepare_ahead(control))):
        return None

    def go_on(tokens: Array) -> None:
        submit(tokens)
        scheduler.ran_ahead()

    return go_on


def reply_with_layout(scheduler: Scheduler, request: AskLayout, channel: Channel) -> None:
    """Reply to an origin's query for an image's token layout. This may have to load the vision encoder."""
    send_record(channel, scheduler.images.layout(request))
    scheduler.was_busy()
