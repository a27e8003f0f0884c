"""Takes a seat's steps from the engine to their receivers: the next stage, or the sampler and the first stage.

On a CPU, a step is finished at once. On a GPU, a decode step takes a few milliseconds, so only what the next step
depends on may lie between two steps. A step is *submitted*, and *collected* when the seat has nothing better to do:

    host   │ wait for n, sample │ submit n+1 │ send token n, schedule, copy blocks, read messages │ wait for n+1, sample │
    GPU    ── step n ───┤                 ├── step n+1 ─────────────────────────────────────────────────────┤

Step n+1 is submitted *early*, as soon as the tokens of step n are known (`EarlyStep`). It is one that has already been
issued, such as another micro-batch's or the prompt's next chunk. Otherwise a seat with the whole model *runs ahead*: it
submits the same sessions' next decode step, which the scheduler issues right after.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from meshinfer.engine.interface.arrays import Array
from meshinfer.pipeline.connections.channel import Channel, send_records
from meshinfer.pipeline.connections.counters import RunnerCounters
from meshinfer.pipeline.connections.neighbours import Neighbours
from meshinfer.pipeline.last_stage import LastStage, PrepareNext
from meshinfer.pipeline.nan_watch import NanWatch
from meshinfer.pipeline.scheduling.scheduler import Scheduler
from meshinfer.pipeline.speculation.mtp import with_draft_tokens
from meshinfer.pipeline.stage import PipelineStage
from meshinfer.wire.codec import encode
from meshinfer.wire.frames import Frame, FrameKind, Tensor
from meshinfer.wire.records import RunnerRecord, StageReport, StageReports
from meshinfer.wire.runner_control import LoadSeat
from meshinfer.wire.steps import MAX_STAGES, DiskRestore, StepControl

EarlyStep = Callable[[StepControl], Callable[[Array], None] | None]
"""Prepares the step after this one. Returns a function that submits it, given this step's tokens; or None if it cannot."""


@dataclass(slots=True, eq=False)
class SeatStep:
    """A step on its way through this seat."""

    number: int
    control: StepControl
    tokens: Array | None
    carried: Sequence[Array] = ()
    token_tensor: tuple[Tensor, ...] = ()
    results: tuple[StepControl, Any] | None = None
    """What `PipelineStage.step` has returned, once the step is submitted."""
    arrived_at: float = 0.0
    submitted_at: float = 0.0


class SeatSteps:
    """Runs the steps of one seat, in order.

    Args:
        load: the seat and its instance.
        stage: the loaded layers.
        neighbours: the channels to other seats.
        progress: the counters that heartbeats report.
        last_stage: the sampler, if this seat samples.
        watch: checks the results for NaN.
    """

    def __init__(
        self,
        load: LoadSeat,
        stage: PipelineStage,
        neighbours: Neighbours,
        progress: RunnerCounters,
        last_stage: LastStage | None,
        watch: NanWatch | None,
    ) -> None:
        self._load, self._stage, self._neighbours, self._progress = load, stage, neighbours, progress
        self._last_stage, self._watch = last_stage, watch
        stages, index = load.placement.stages, load.placement.stage_of(load.seat_index)
        leads = load.seat_index == stages[index][0]
        self._following = stages[index + 1] if leads and index + 1 < len(stages) else ()
        """The seats of the next stage, if this seat sends to them. In a tensor group, only the first rank does."""
        self.scheduler: Scheduler | None = None
        """Set on the first seat."""
        self.submitted: SeatStep | None = None
        """The step that is not collected yet."""
        self.arrived_at = 0.0
        """When the latest frame came from a neighbour. Without neighbours, when the latest step was finished."""
        self._held: dict[Channel, list[RunnerRecord]] | None = None
        """A step's tokens and other records for each origin, which are sent in one write."""
        self._timed: StepControl | None = None
        """The step that `progress` is timing."""

    def run(self, step: SeatStep) -> None:
        """Submit a step. Unless a GPU computes it, also collect it."""
        earlier, control = self.submitted, step.control
        step.arrived_at = self.arrived_at
        is_early = earlier and self._may_follow(earlier.control, control)
        self.collect(partial(self._issued, step) if is_early else None)
        self._submit(step)
        stage = self._stage
        is_queued = stage.is_asynchronous and (not control.parts or (stage.queues_chunks and not control.samples))
        if not (is_queued and control.rows and stage.computes(control)):
            self.collect()

    def collect(self, early: EarlyStep | None = None) -> None:
        """Finish the submitted step, if there is one. The `early` step is submitted as soon as these results are safe."""
        if (step := self.submitted) is None:
            return
        stage, control = self._stage, step.control
        self.submitted, stage.delays_record = None, False
        if self._following:
            self._send_on(step)
        if early and not (self._last_stage and control.needs_logits) and (submit := early(control)):
            submit([])  # the engine prepares it, and then waits for this step
        if self._last_stage:
            if not (control.needs_logits or self.submitted):
                stage.wait()
            self._answer(self._last_stage, step, early and partial(early, control))
        if not self.submitted:
            stage.record()
            self._end_timing()
        if control.restore and not control.restore.collects:
            self._read_from_disk(control.restore)
        if stage.writer:
            stage.writer.after_step(control)

    def _issued(self, step: SeatStep, _earlier: StepControl) -> Callable[[Array], None]:
        """The `EarlyStep` for a step that has its tokens already."""
        return lambda _tokens: self._submit(step)

    def send_record(self, channel: Channel, record: RunnerRecord) -> bool:
        """Send a record of the sampler to an origin. Returns False if the channel has ended."""
        if self._held is None:
            return send_records(channel, [record])
        self._held.setdefault(channel, []).append(record)
        return channel.is_open

    def drop(self) -> None:
        """Forget the submitted step, because the pipeline is broken."""
        self.submitted = self._timed = None

    def _may_follow(self, earlier: StepControl, later: StepControl) -> bool:
        """Whether `later` may be submitted before `earlier` is finished: both are plain, and of one kind and size."""
        if later.operations or later.started or later.ended or later.recalls or not later.rows:
            return False
        if later.parts != earlier.parts:
            return False
        if earlier.feeds_head or earlier.scored_ids or self._stage.needs_state_after(earlier):
            return False
        if earlier.samples:
            return later.samples and not (earlier.has_draft_tokens or later.has_draft_tokens)
        return self._stage.queues_chunks and not later.samples and _tokens_of(earlier) == _tokens_of(later)

    def _submit(self, step: SeatStep) -> None:
        if step.results:
            return
        stage, progress, control = self._stage, self._progress, step.control
        self._end_timing()
        if control.recalls or control.restore:
            stage.token_seconds = progress.prompt_seconds / max(1, progress.prompt_tokens)
        if stage.computes(control):
            progress.begin_step(_tokens_of(control), control.context_tokens, control)
        else:
            progress.begin_step(0, control.context_tokens)
        self._timed, step.submitted_at = control, progress.clock()
        with self._neighbours.step():
            step.results = stage.step(control, step.tokens, step.carried)
        self.submitted, stage.delays_record = step, True

    def _end_timing(self) -> None:
        if control := self._timed:
            is_decode = control.samples and not control.has_draft_tokens and self._stage.computes(control)
            self._progress.end_step(decode=is_decode, reads_all_weights=control.samples)
            self._timed = None

    def _send_on(self, step: SeatStep) -> None:
        assert step.results
        stage, (forwarded, outputs) = self._stage, step.results
        activations = stage.to_tensors(outputs, self._load.placement.activations)
        # Check for NaN only if the batch has no padding, because padded positions may legitimately be NaN.
        if self._watch and len({count for _, _, count in step.control.rows}) == 1:
            self._watch.check(activations, lambda: stage.to_tensors(step.carried))
        encoded = encode(replace(forwarded, times=times) if (times := self._times(step)) else forwarded)
        frame = Frame(FrameKind.STEP, self._load.epoch, step.number, encoded, (*step.token_tensor, *activations))
        self._neighbours.send_step(self._following, frame)
        if self.scheduler:
            self.scheduler.sent()

    def _answer(self, last_stage: LastStage, step: SeatStep, prepare: PrepareNext | None) -> None:
        assert step.results
        stage, (control, outputs) = self._stage, step.results

        def check_logits() -> None:
            if self._watch:
                self._watch.check(stage.to_tensors([outputs]), lambda: stage.to_tensors(step.carried))

        self._held = {}
        try:
            ids = [] if step.tokens is None else step.tokens.tolist()
            answer = last_stage.finish_step(control, ids, outputs, prepare, check_logits)
            self._progress.tokens, times = last_stage.tokens, self._times(step)
            if self.scheduler:  # otherwise the reply to the first stage is more urgent
                self._send_held()
            answer = with_draft_tokens(answer, control, stage, last_stage)
            if times:
                drafting = times[-1].draft_seconds + answer.draft_seconds
                own = replace(times[-1], sent_at=self._progress.clock(), draft_seconds=drafting)
                last_stage.timed(control, (*times[:-1], own))
            if self.scheduler:
                self.arrived_at = self._progress.clock()
                self.scheduler.answered(step.number, answer)
            else:
                self._neighbours.send_answer(Frame(FrameKind.ANSWER, self._load.epoch, step.number, encode(answer)))
        finally:
            self._send_held()

    def _send_held(self) -> None:
        held, self._held = self._held or {}, None
        for channel, records in held.items():
            send_records(channel, records)

    def _times(self, step: SeatStep) -> StageReports:
        """The times of all stages up to this one, whose results are ready. Empty unless it is a decode step."""
        seconds, now = self._stage.take_device_seconds(), self._progress.clock()
        if not step.control.samples or step.control.parts:
            return ()
        drafting = self.scheduler.drafts.seconds if self.scheduler else 0.0
        own = StageReport(step.arrived_at, now, now - step.submitted_at if seconds is None else seconds, drafting)
        return *step.control.times[: MAX_STAGES - 1], own

    def _read_from_disk(self, restore: DiskRestore) -> None:
        """Restore a session's KV cache from disk. Each block counts as progress, so that this is not taken for a hang."""
        progress = self._progress
        deadline = progress.clock() + restore.most_seconds

        def goes_on() -> bool:
            progress.begin_step(0)
            return progress.clock() < deadline and self._neighbours.end_of_epoch() is None

        progress.begin_step(0)
        progress.restoring_bytes = max(1, self._stage.sessions.cache_bytes(max(restore.positions)))
        self._stage.read_from_disk(restore, goes_on, progress.clock)
        progress.be_idle()


def _tokens_of(control: StepControl) -> int:
    """The number of tokens in a prefill or speculative step, or 0 for a plain decode step.

    Draft tokens count because, without fast kernels, each takes as long as a decode step.
    """
    reads = control.has_draft_tokens or not control.samples
    return sum(count for _, _, count in control.rows) if reads else 0
