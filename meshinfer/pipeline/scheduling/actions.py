"""The actions that the scheduler returns to the runner's main loop.

The loop performs each action and reports its result before it requests the next action.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from meshinfer.wire.records import OpenSession
from meshinfer.wire.steps import StepControl


@dataclass(frozen=True, slots=True)
class RunStep:
    """Action: run this stage's layers, and forward the step to the next stage. On a GPU, only submit them.

    Once the step is forwarded, call `Scheduler.sent`, or `Scheduler.answered` if there is no other stage.
    """

    step: int
    control: StepControl
    token_ids: Sequence[Sequence[int]] = ()


@dataclass(frozen=True, slots=True)
class CollectStep:
    """Action: wait for the step that was submitted to the GPU, and forward it."""


@dataclass(frozen=True, slots=True)
class ProposeDraft:
    """Action: get draft tokens from the draft model, and pass them to `Scheduler.drafted`."""

    session: int
    record: OpenSession
    token_ids: Sequence[int]


@dataclass(frozen=True, slots=True)
class PrefillDraft:
    """Action: let the draft model prefill or draft ahead while the other stages compute. No result is reported."""

    session: int
    token_ids: Sequence[int]


@dataclass(frozen=True, slots=True)
class EncodeImage:
    """Action: run the vision encoder on a session's next image, and then call `Scheduler.encoded`."""

    session: int
    began_at: float
    until: float


@dataclass(frozen=True, slots=True)
class AwaitMessage:
    """Action: wait up to `seconds` for a message and handle it. If none arrives, call `Scheduler.timed_out`."""

    seconds: float
    began_at: float


SchedulerAction = RunStep | CollectStep | ProposeDraft | PrefillDraft | EncodeImage | AwaitMessage
