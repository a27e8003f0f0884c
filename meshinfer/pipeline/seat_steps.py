"""Takes a seat's steps from the engine to their receivers: the next stage, or the sampler and the first stage.

On a CPU, a step is finished at once. On a GPU, a decode step takes a few milliseconds, so only what the next step
depends on may lie between two steps. A step is *submitted*, and *collected* when the seat has nothing better to do:

    host   │ wait for n, sample │ submit n+1 │ send token n, schedule, copy blocks, read messages │ wait for n+1, sample │
    GPU    ── step n ───┤                 ├── step n+1 ─────────────────────────────────────────────────────┤

Step n+1 is one that has already been issued, such as another micro-batch's or the prompt's next chunk. Otherwise a seat
with the whole model *runs ahead*: it submits the same sessions' next decode step, which the scheduler issues right after.
A stage of a pipeline prepares that step while the others compute, and submits it first thing when its input arrives.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from meshinfer.engine.interface import Array, SubmitAhead
from meshinfer.pipeline.connections.channel import Channel, send_record
from meshinfer.pipeline.connections.counters import RunnerCounters
from meshinfer.pipeline.connections.neighbours import Neighbours
from meshinfer.pipeline.last_stage import LastStage, PrepareNext
from meshinfer.pipeline.nan_watch import NanWatch
from meshinfer.pipeline.scheduling.scheduler import Scheduler
from meshinfer.pipeline.scheduling.turns import prepare_ahead
from meshinfer.pipeline.speculation.mtp import with_draft_tokens
from meshinfer.pipeline.stage import PipelineStage
from meshinfer.wire.codec import decode, encode
from meshinfer.wire.frames import MAX_CONTROL_BYTES, Frame, FrameKind, Tensor
from meshinfer.wire.records import RunnerRecord
from meshinfer.wire.runner_control import LoadSeat
from meshinfer.wire.steps import DiskRestore, StepAnswer, StepControl


@dataclass(slots=True, eq=False)
class SeatStep:
    """A step on its way through this seat."""

    number: int
    control: StepControl
    tokens: Array | None
    carried: Sequence[Array] = ()
    encoded: bytes = b""
    """The control part as it is sent on. Empty if the seat is the whole instance."""
    token_tensor: tuple[Tensor, ...] = ()
    results: tuple[StepControl, Any] | None = None
    """What `PipelineStage.step` has returned, once the step is submitted."""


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
        self._held: list[tuple[Channel, RunnerRecord]] | None = None
        """Tokens and other records for origins, held back so that the step's reply to the first stage is sent first."""
        self._timed: StepControl | None = None
        """The step that `progress` is timing."""
        self._latest: SeatStep | None = None
        """The latest step, if it was a plain decode step in a pipeline of asynchronous stages."""

    def run(self, step: SeatStep) -> None:
        """Submit a step. Unless a GPU computes it, also collect it."""
        earlier, control = self.submitted, step.control
        self._collect(step if earlier and self._may_follow(earlier.control, control) else None)
        self._submit(step)
        stage = self._stage
        is_queued = stage.is_asynchronous and (not control.parts or (stage.queues_chunks and not control.samples))
        if not (is_queued and control.rows and stage.computes(control)):
            self._collect(None)

    def collect(self, *, may_run_ahead: bool = False) -> None:
        """Finish the submitted step, if there is one. After `may_run_ahead`, the scheduler must act before any message."""
        self._collect(None, may_run_ahead=may_run_ahead)

    def prepare_next(self) -> Callable[[Frame], None] | None:
        """Prepare the expected decode step while other seats compute. The result is offered the very next frame.

        It submits the step if that frame has its input. The frame must then be handled as usual, without any delay.
        """
        self._stage.build_ahead()
        if (latest := self._latest) is None or self.submitted:
            return None
        if self.scheduler:
            go_on = prepare_ahead(self.scheduler, self._stage, latest.control)
            return go_on and partial(self._start_from_answer, latest, go_on)
        rows = tuple((number, position + 1, 1) for number, position, _ in latest.control.rows)
        expected = StepControl(cache=latest.control.cache, rows=rows, samples=True)
        submit = self._stage.prepare_ahead(latest.control)
        return submit and partial(self._start_from_step, latest, expected, encode(expected), submit)

    def _start_from_answer(self, latest: SeatStep, go_on: Callable[[Array], None], frame: Frame) -> None:
        if (frame.kind, frame.epoch, frame.step) != (FrameKind.ANSWER, self._load.epoch, latest.number):
            return
        tokens, rows = decode(StepAnswer, frame.control, MAX_CONTROL_BYTES[frame.kind]).tokens, latest.control.rows
        going_on = [each for each in tokens if not each.finish and each.token_id < self._stage.vocab_size]
        if len(tokens) == len(rows) and [each.session for each in going_on] == [number for number, _, _ in rows]:
            go_on([each.token_id for each in tokens])

    def _start_from_step(
        self, latest: SeatStep, expected: StepControl, encoded: bytes, submit: SubmitAhead, frame: Frame
    ) -> None:
        header = frame.kind, frame.epoch, frame.step
        if header == (FrameKind.STEP, self._load.epoch, latest.number + 1) and frame.control == encoded:
            tokens, carried = self._stage.accept(expected, frame.tensors)
            assert tokens is not None
            submit([row[0] for row in tokens.tolist()], carried)

    def send_record(self, channel: Channel, record: RunnerRecord) -> bool:
        """Send a record of the sampler to an origin. Returns False if the channel has ended."""
        if self._held is None:
            return send_record(channel, record)
        self._held.append((channel, record))
        return channel.is_open

    def drop(self) -> None:
        """Forget the submitted step, because the pipeline is broken."""
        self.submitted = self._timed = self._latest = None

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
        self._timed = control
        with self._neighbours.step():
            step.results = stage.step(control, step.tokens, step.carried)
        self.submitted, stage.delays_record = step, True
        is_plain = control.samples and not (control.has_draft_tokens or control.parts or control.wanted_drafts)
        self._latest = step if is_plain and stage.is_asynchronous and (stage.inputs or stage.outputs) else None

    def _end_timing(self) -> None:
        if control := self._timed:
            is_decode = control.samples and not control.has_draft_tokens and self._stage.computes(control)
            self._progress.end_step(decode=is_decode, reads_all_weights=control.samples)
            self._timed = None

    def _collect(self, following: SeatStep | None, *, may_run_ahead: bool = False) -> None:
        """Finish the submitted step. `following` is submitted as soon as this step's results are safe."""
        if (step := self.submitted) is None:
            return
        stage, scheduler, control = self._stage, self.scheduler, step.control
        self.submitted, stage.delays_record = None, False
        prepare: PrepareNext | None = None
        if following:
            prepare = lambda: lambda _tokens: self._submit(following)  # noqa: E731
        elif may_run_ahead and scheduler:
            prepare = partial(prepare_ahead, scheduler, stage, control)
        if self._following:
            self._send_on(step)
        elif self._last_stage:
            if not control.needs_logits:
                if following:  # the engine prepares it, and then waits for this step
                    self._submit(following)
                else:
                    stage.wait()
            self._answer(self._last_stage, step, prepare)
        if following:
            self._submit(following)
        else:
            stage.record()
            self._end_timing()
        if control.restore and not control.restore.collects:
            self._read_from_disk(control.restore)
        if stage.writer:
            stage.writer.after_step(control)

    def _send_on(self, step: SeatStep) -> None:
        assert step.results
        stage, (forwarded, outputs) = self._stage, step.results
        activations = stage.to_tensors(outputs, self._load.placement.activations)
        # Check for NaN only if the batch has no padding, because padded positions may legitimately be NaN.
        if self._watch and len({count for _, _, count in step.control.rows}) == 1:
            self._watch.check(activations, lambda: stage.to_tensors(step.carried))
        encoded = step.encoded if forwarded is step.control else encode(forwarded)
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

        def finish() -> StepAnswer:
            ids = [] if step.tokens is None else step.tokens.tolist()
            answer = last_stage.finish_step(control, ids, outputs, prepare, check_logits)
            self._progress.tokens = last_stage.tokens
            return with_draft_tokens(answer, control, stage, last_stage)

        if self.scheduler:
            self.scheduler.answered(step.number, finish())
            return
        self._held = []
        try:
            self._neighbours.send_answer(Frame(FrameKind.ANSWER, self._load.epoch, step.number, encode(finish())))
        finally:
            held, self._held = self._held, None
            for channel, record in held:
                send_record(channel, record)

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
