"""The first stage's scheduler: it chooses the steps that keep the pipeline busy.

It neither computes nor waits. `pipeline.seat_loop` asks for the `next_action`, carries it out, and reports the result
(`pipeline.scheduling.actions`). The scheduler's only other output is records to origins, which their channels queue.
`pipeline.scheduling.admission` decides which sessions run.

**Steps.** `pipeline.scheduling.batching` spreads the sessions over micro-batches, and `pipeline.scheduling.fair_share`
decides whose forward pass is next. Each forward pass becomes a numbered *step*, and the last stage replies to every
step, in order. Several steps are in flight: one decode step of each micro-batch, and enough prefill steps to keep all
stages busy with a long prompt. Short prompts share a prefill step.

**Prefix cache.** If this stage has a cache hit for a session, in memory or on disk, or the session is being resumed,
every stage first reports how much it has cached (a cache lookup, or *recall*). Stages restore blocks from their disks
when reading beats recomputing. Missing parts are computed (`pipeline.caching.resume`), chunk by chunk, interleaved with
the other sessions' steps; then the session joins a micro-batch. Chunks end where the stages take snapshots
(`pipeline.caching.snapshots`).

**Images.** When a prefill reaches an image, its time share goes to the vision encoder until the image features are
ready (`pipeline.vision.image_encoding`). Chunks end where `pipeline.vision.image_positions` allows.

**Scores.** A prompt whose log-probabilities are wanted runs in short chunks, for which the last stage computes all
logits. Only the tokens before the scored part are looked up in the prefix cache.

**Errors.** A failure in one session does not affect the others. A lost neighbour ends every session: `PipelineBroken`.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from itertools import groupby

from meshinfer.base.errors import MeshinferError, ProtocolError
from meshinfer.pipeline.caching.resume import ResumedSession
from meshinfer.pipeline.caching.rolling_snapshots import RollingSnapshots
from meshinfer.pipeline.caching.snapshots import tokens_to_snapshot
from meshinfer.pipeline.connections.channel import Channel, send_record
from meshinfer.pipeline.errors import PipelineBroken
from meshinfer.pipeline.scheduling.actions import (
    AwaitMessage,
    CollectStep,
    EncodeImage,
    PrefillDraft,
    ProposeDraft,
    RunStep,
    SchedulerAction,
)
from meshinfer.pipeline.scheduling.admission import SessionAdmission
from meshinfer.pipeline.scheduling.batching import MIXED_ROWS, Forward, MicroBatches
from meshinfer.pipeline.scheduling.chunk_size import ChunkSize
from meshinfer.pipeline.scheduling.fair_share import FairShare, Precedence, Turn, decode_weight
from meshinfer.pipeline.scheduling.pending_steps import PendingStep, PendingSteps
from meshinfer.pipeline.scheduling.step_timeout import paging_seconds
from meshinfer.pipeline.scheduling.waiting_sessions import ScheduledSession
from meshinfer.pipeline.speculation.draft_policy import DraftPolicy, Proposal
from meshinfer.pipeline.speculation.mtp import HeadDrafting
from meshinfer.pipeline.speculation.speculative import Drafting, DraftSource
from meshinfer.pipeline.stage import PipelineStage
from meshinfer.pipeline.vision.image_encoding import ImageEncoding
from meshinfer.pipeline.vision.image_positions import step_tokens
from meshinfer.planning.capacity.memory import PROMPTS_AT_ONCE
from meshinfer.planning.costs.chunks import reserved_scores
from meshinfer.topology.speculation import (
    NO_ROLLBACK,
    NOT_FASTER,
    NOT_LOADED,
    SEVERAL_SESSIONS,
    SWITCHED_OFF,
    SpeculationReport,
)
from meshinfer.wire.images import with_placeholders
from meshinfer.wire.records import MAX_SCORED_TOKENS, OpenSession, Prefilled, SessionFailed
from meshinfer.wire.runner_control import LoadSeat, StepsInFlight
from meshinfer.wire.steps import DiskRestore, Kept, StepAnswer, StepControl

log = logging.getLogger(__name__)

REPORT_SECONDS = 1.0
"""Interval between progress reports to the origins of sessions that are still queued or prefilling."""
LEAST_WAIT_SECONDS = 0.1
"""Minimum wait for a step's reply, even past its timeout, because the reply may already be in the socket."""
HELD_UP_SECONDS = 0.5
"""If a wait for a step's reply overruns by this much, this process was suspended, and the timeout restarts."""
ENCODING_SECONDS = 0.1
"""How long the vision encoder runs before the scheduler chooses the next action.

It may run several slices of work in this time, because some take only microseconds. Raising it delays other sessions'
tokens.
"""


class Scheduler:
    """Schedules the sessions of an instance, at its first stage.

    Args:
        load: the seat and its instance.
        stage: this stage's layers; only its limits and its prefix cache are read here.
        images: the images of the running sessions.
        clock: the time in seconds.
    """

    def __init__(self, load: LoadSeat, stage: PipelineStage, images: ImageEncoding, clock: Callable[[], float]) -> None:
        placement = load.placement
        self._now = clock
        self._stage = stage
        self.images = images
        self._stages = len(placement.stages)
        self._max_step_tokens = max_step_tokens(load)
        self._shares, self._precedence = FairShare(), Precedence()
        self._in_flight = load.in_flight or StepsInFlight(self._stages, self._stages)
        later_layers = placement.layer_count / placement.seats[0].end - 1
        weight_bytes = self._in_flight.weight_bytes
        # To estimate the paging time after idling, assume a KV cache as large as the weights. Even a full KV pool is
        # seldom larger.
        cold_seconds = paging_seconds(weight_bytes, cache_bytes=weight_bytes)
        self.patience_seconds = 0.0
        """Added to each step's timeout (`BePatient`)."""
        self._pending = PendingSteps(
            self._stages, later_layers, self._in_flight.compile_seconds, cold_seconds, self._in_flight.first_use_seconds
        )
        self._reported_at = 0.0
        most_scores = 0 if self._in_flight.fuses_attention else reserved_scores(placement, load.chunk_tokens)
        self._rolling = RollingSnapshots(placement) if stage.needs_snapshots else None
        self._chunks = ChunkSize(
            load.chunk_tokens,
            self._stages,
            self._in_flight.prefill_steps,
            most_scores,
            self._in_flight.chunk_halvings,
            self._in_flight.chunk_cost,
        )
        speculates = self._in_flight.speculates and stage.can_speculate
        self._batches = MicroBatches(
            self._in_flight.micro_batches,
            prompts_at_once=PROMPTS_AT_ONCE,
            guesses=speculates,
            rolls_back=not stage.is_truncatable,
            uses_gpus=any(seat.offload.gpus for seat in placement.seats),
            spare_tokens=lambda: self._admission.spare_tokens(),  # noqa: PLW0108 - created later, from `_batches`
        )
        self.drafts = _draft_source(load, stage, self._batches.policy) if speculates else DraftSource()
        if speculates:
            self._obstacle = NOT_LOADED if placement.draft and not self.drafts.has_model else ""
        else:
            self._obstacle = NO_ROLLBACK if self._in_flight.speculates else SWITCHED_OFF
        self._admission: SessionAdmission = SessionAdmission(
            load, stage, self._batches, self._shares, images, self._pending, self._chunks
        )
        self._running: Mapping[int, ScheduledSession] = self._admission.running
        self._uncollected: DiskRestore | None = None
        """The read of KV blocks from disk that the latest step started, if any. The next step collects its results."""
        self._has_new_hits = False
        """Whether the latest step added ended sessions to the prefix cache, which running prefills may then reuse."""

    @property
    def running(self) -> int:
        return len(self._running)

    @property
    def waiting(self) -> int:
        return len(self._admission.waiting)

    @property
    def sessions(self) -> list[ScheduledSession]:
        return [*self._admission.waiting, *self._running.values()]

    @property
    def micro_batches(self) -> int:
        return self._batches.in_use

    @property
    def speculation(self) -> SpeculationReport:
        lookup, model, obstacle = self._batches.looked_up, self._batches.drafted, self._obstacle
        if self.drafts.has_model:
            is_crowded = self.running > 1 and not self._drafts_together
            obstacle = SEVERAL_SESSIONS if is_crowded else NOT_FASTER if self.drafts.is_pausing else ""
        return SpeculationReport(lookup.proposed, lookup.accepted, model.proposed, model.accepted, obstacle)

    @property
    def _drafts_together(self) -> bool:
        return 1 < self.running <= self.drafts.most_sessions

    @property
    def has_work(self) -> bool:
        """Whether `next_action` may have something to do: sessions to run or admit, replies due, or changes to send."""
        if self._running or self._pending.awaits_answer or self._has_unsent_changes:
            return True
        return bool(self._admission.waiting) and self._admission.next_admitted(self._now()) is not None

    @property
    def _has_unsent_changes(self) -> bool:
        return self._admission.has_unsent_ends or self._batches.has_operations

    def expect(self, seconds_per_token: float) -> None:
        """Set this stage's time per prompt token, as the estimate to use until the other stages have been measured."""
        self._pending.timeout.expect(seconds_per_token)
        self._chunks.expect(seconds_per_token)

    # --- sessions -------------------------------------------------------------------------------

    def open(self, record: OpenSession, channel: Channel) -> None:
        """Queue a session for its origin, or send the origin the reason for its refusal."""
        self._admission.open(record, channel)

    def cancel(self, session_id: str, channel: Channel) -> None:
        """End a session at its origin's request. An unknown id is ignored, because that session has already ended."""
        self._admission.end_where(lambda s: s.channel is channel and s.record.session_id == session_id)

    def origin_lost(self, channel: Channel) -> None:
        """End the sessions of a channel that is gone."""
        self._admission.end_where(lambda session: session.channel is channel)

    def fail_all(self, code: str, what: str) -> None:
        """End every session, and report that to its origin."""
        self._admission.fail_all(code, what)

    # --- decisions ------------------------------------------------------------------------------

    def next_action(self) -> SchedulerAction | None:
        """The next action for the runner's main loop, or None if there is nothing to do."""
        if ahead := self._batches.ahead():
            step = self._decode_step(ahead, self._admission.free_tokens())
            self._pending.ran_ahead()
            return step
        if restore := self._uncollected:
            self._uncollected = None
            # Collect the results of the disk reads first, because any other step could end their session.
            return self._number(StepControl(restore=replace(restore, collects=True)))
        if not self._admit():
            return self._issue(StepControl())
        action = self._next_work()
        if self._pending.has_unsent and not isinstance(action, RunStep):
            return CollectStep()
        if action:
            return action
        if not self._running and self._has_unsent_changes:
            # Announce the ended sessions in an empty step. Otherwise the stages would hold their KV caches until the
            # next request.
            return self._issue(StepControl())
        if self._pending.awaits_answer:
            return self._while_in_flight()
        # A session with images may be blocked until its origin sends an image file, so wait for that message.
        return AwaitMessage(REPORT_SECONDS, self._now()) if self.images else None

    def _admit(self) -> bool:
        """Admit waiting sessions. Returns False if a step must first move ended sessions to the prefix cache."""
        if self._admission.has_unsent_ends and self._batches.prompts():
            self._has_new_hits = True
            return False
        if self._has_new_hits:
            self._has_new_hits = False
            self._admission.restart_overtaken()
        return not self._admission.waiting or self._admission.admit_waiting(self._now())

    def _next_work(self) -> SchedulerAction | None:
        """Choose the next work and free KV pool space for it. Returns None if a step in flight must finish first."""
        while True:
            self._admission.advance_phases()
            prompts = self._batches.prompts()
            if (turn := self._next_turn(prompts)) is None:
                return None
            number, free = turn[0], self._admission.free_tokens()
            if self.images.is_due(number):
                now = self._now()
                return EncodeImage(number, now, now + ENCODING_SECONDS)
            match self._running[number].phase:
                case ResumedSession() as resuming if free >= 0:
                    return self._resume_step(number, resuming)
                case "prefilling" if step := self._prefill_step(number, free):
                    return step
                case "decoding" if free >= len(turn):
                    speedup = self.drafts.speedup()
                    if speedup and (only := self._only_text()) and self._batches.needs_draft(speedup):
                        return ProposeDraft(number, self._running[number].record, only[1])
                    may_draft = self.running == 1 or (self._drafts_together and self._batches.may_draft_together(turn))
                    return self._decode_step(turn, free, self.drafts.proposed(turn) if may_draft else ())
                case _:
                    if not self._admission.make_room():
                        return None

    def _next_turn(self, prompts: Mapping[int, range]) -> Turn | None:
        """Choose the next step's sessions.

        Every micro-batch decodes once between two prefill chunks, so a token is delayed by at most one chunk.
        """
        batches, resuming = self._batches, self._admission.resuming()
        prefills = [*(number for number, each in resuming.items() if each.has_step), *prompts]
        if self.images:
            starts = {number: at for number, each in resuming.items() if (at := each.computes_from) is not None}
            blocked = self.images.update(starts | {number: positions.start for number, positions in prompts.items()})
            prefills = [number for number in (*prefills, *self.images.encoding) if number not in blocked]
        ready, in_flight, waited = batches.ready(), batches.in_flight(), batches.ready(waited_for_prompt=True)
        priorities = {number: session.record.priority for number, session in self._running.items()}
        if favoured := self._precedence.favoured(priorities, self._now()):
            favoured |= {number for number, session in self._running.items() if session.safe_until > self._now()}
            # Less urgent prompts and large micro-batches always wait for the urgent sessions. Small micro-batches have
            # short steps, so they wait only for an urgent prefill.
            prefills = [number for number in prefills if number in favoured]
            most_rows = 0 if prefills or not favoured.isdisjoint(resuming) else MIXED_ROWS
            ready, in_flight, waited = (
                [turn for turn in each if len(turn) <= most_rows or not favoured.isdisjoint(turn)]
                for each in (ready, in_flight, waited)
            )
        turn = self._shares.choose(prefills, ready, in_flight, may_prefill=self._may_prefill)
        return next(iter(waited), turn)

    @property
    def _may_prefill(self) -> bool:
        """Whether another prefill step may be issued. Beyond the limit, steps would only queue at the slowest stage."""
        in_flight = sum(not pending.is_decode for pending in self._pending if pending.control.rows)
        return in_flight < (self._in_flight.prefill_steps if self._batches.decoding else self._stages + 1)

    def _chunk_tokens(self, number: int, positions: range, most: int, *, computes: bool = True) -> int:
        """The size of a session's next chunk. Only image tokens with bidirectional attention may exceed `most`."""
        session, start = self._running[number], positions.start
        left = tokens_to_snapshot(
            session.snapshots, start, self.images.most_tokens(number, positions, computes=computes)
        )
        session.new_tokens = max(session.new_tokens, len(session.record.token_ids) - start)
        wanted = self._chunks.tokens(start, left, is_shared=self._is_shared(session), prompt_tokens=session.new_tokens)
        if scores_from := session.record.scores_from:
            unscored = scores_from - 1 - start
            wanted = min(wanted, unscored if unscored > 0 else MAX_SCORED_TOKENS)
        return step_tokens(session.record.images, start, min(wanted, most))

    def _is_shared(self, session: ScheduledSession) -> bool:
        """Whether a session must use short prefill chunks, because others are decoding or it has a low priority."""
        return self._batches.decoding > 0 or session.record.yields or session.record.priority > 0

    def _with_short_prompts(self, number: int, positions: range, count: int, free_tokens: int) -> dict[int, int]:
        """Add other prompts to a prompt's first chunk of `count` tokens. Returns each session's number of tokens.

        The whole of each prompt must fit into its part of one chunk, so a group never holds up a long prompt. A prompt
        is added only if the padding that this needs takes less time than a step of its own.
        """
        session, counts, sharing = self._running[number], {number: count}, self._in_flight.prompt_padding
        if sharing is None or not _is_plain(session):
            return counts
        most = self._chunks.largest_tokens(positions.start, is_shared=self._is_shared(session))
        starts, longest = [positions.start], len(positions)
        for other, own in self._batches.groupable(number).items():
            rows, length = len(counts) + 1, max(longest, len(own))
            tokens = tokens_to_snapshot(self._running[other].snapshots, own.start, len(own))
            padding = rows * max(tokens, *counts.values()) - (rows - 1) * max(counts.values()) - tokens
            # If padding is not allowed, the prompts need equal lengths and snapshot offsets, so that all chunks match.
            is_like = len(own) == longest and self._stops(other, own) == self._stops(number, positions)
            held = rows * (max(own.start, *starts) + length) - own.start - sum(starts)
            fits = rows * length <= most and held <= free_tokens
            if fits and (padding <= sharing if sharing else is_like) and _is_plain(self._running[other]):
                counts[other], longest = tokens, length
                starts.append(own.start)
        return counts

    def _stops(self, number: int, positions: range) -> set[int]:
        """The offsets within `positions` at which a prefill chunk must end, so that a state snapshot can be taken."""
        return {each - positions.start for each in self._running[number].snapshots if each in positions[1:]}

    def _while_in_flight(self) -> PrefillDraft | AwaitMessage:
        if self.drafts.drafts_ahead and (only := self._only_text()):
            # While the step is in flight, let the draft model draft further tokens. If that delays reading the reply,
            # the delay is counted as a cost of speculative decoding.
            return PrefillDraft(*only)
        # While the step is in flight, let the draft model prefill the tokens that it lacks. Skip that if the step
        # verifies draft tokens from prompt lookup.
        is_verifying = any(pending.control.has_draft_tokens for pending in self._pending)
        if not is_verifying and (only := self._only_text()) and self.drafts.is_behind(*only):
            self._pending.may_be_noticed_late()
            return PrefillDraft(*only)
        _, since, allowed = self._pending.oldest_due()
        now = self._now()
        return AwaitMessage(max(since + allowed + self.patience_seconds - now, LEAST_WAIT_SECONDS), now)

    def may_run_ahead(self, control: StepControl) -> bool:
        """Whether the next step will be the plain decode step after `control`, which is the only one in flight.

        After `ran_ahead`, that step is the next action. No session may be opened or cancelled before.
        """
        sessions, admission = [number for number, _, _ in control.rows], self._admission
        if not control.samples or control.has_draft_tokens or control.wanted_drafts or control.saves_states:
            return False
        if self._has_unsent_changes or len([*self._pending]) > 1:
            return False
        if len(sessions) < self.running or admission.free_tokens() < len(sessions):
            return False
        if (only := self._only_text()) and self.drafts.is_wanted(*only):
            return False
        return self._batches.may_run_ahead(sessions)

    @property
    def is_ahead(self) -> bool:
        return bool(self._batches.ahead())

    def _only_text(self) -> tuple[int, Sequence[int]] | None:
        """The number and tokens of the only running session, as input for drafting. Images become placeholder tokens.

        None without a draft model or MTP head, or unless exactly one sequence is running and may speculate.
        """
        only = self._batches.only if self.drafts.has_model else None
        return only and (only[0], with_placeholders(only[1], self._running[only[0]].record.images))

    # --- steps ----------------------------------------------------------------------------------

    def _decode_step(self, turn: Turn, free_tokens: int, drafted: Sequence[Proposal] = ()) -> RunStep:
        first = self._running[turn[0]]
        is_last = len(turn) == 1 and len(first.generated) + 1 == first.record.max_new_tokens
        most_tokens = 1 if is_last else min(free_tokens, self._max_step_tokens)
        return self._forward(self._batches.decode(turn, most_tokens, drafted))

    def _prefill_step(self, number: int, free_tokens: int) -> RunStep | None:
        """Build the next prefill step of a session and any prompts batched with it. None if the KV pool is full."""
        group = self._batches.group(number)
        positions = group[number]
        if len(group) > 1:
            running = self._running
            counts = {one: tokens_to_snapshot(running[one].snapshots, at.start, len(at)) for one, at in group.items()}
        else:
            count = self._chunk_tokens(number, positions, max(1, free_tokens))
            counts = self._with_short_prompts(number, positions, count, free_tokens)
        if len(counts) * max(counts.values()) > free_tokens:
            return None
        record, first = self._running[number].record, positions.start + 1
        scored_ids = record.token_ids[first : first + counts[number]] if 0 < record.scores_from <= first else ()
        return self._forward(self._batches.prefill_group(counts), scored_ids)

    def _forward(self, forward: Forward, scored_ids: tuple[int, ...] = ()) -> RunStep:
        cache, rows, samples = forward.cache, forward.rows, forward.samples
        control = StepControl(
            cache=cache, rows=rows, samples=samples, scored_ids=scored_ids, copied_id=forward.copied_id
        )
        return self._issue(control, forward.tokens)

    def _resume_step(self, number: int, resuming: ResumedSession) -> RunStep:
        """Build a resuming session's next step: its cache lookup, its restore from disk, or a step of its plan."""
        record = self._running[number].record
        token_ids, cache = record.token_ids, resuming.cache.number
        if restore := resuming.restore:
            resuming.restore, self._uncollected = None, restore
            log.info("session %d: the stages restore %s tokens from disk", number, restore.positions)
            self._batches.reads_prompt()
            return self._issue(StepControl(restore=restore))
        if (step := resuming.next_step) is None:
            resuming.is_recalled = True
            rows = ((number, 0, len(record.reusable_ids)),)
            control = StepControl(cache=cache, rows=rows, recalls=True, looks_on_disk=record.shares_caches)
            return self._issue(control, [record.reusable_ids])
        positions, computes = range(step.start, step.end), step.parts[0] == "compute"
        step = resuming.take_step(self._chunk_tokens(number, positions, len(positions), computes=computes))
        row = (number, step.start, step.end - step.start)
        control = StepControl(cache=cache, rows=(row,), samples=step.samples, parts=step.parts)
        self._batches.reads_prompt()
        return self._issue(control, [token_ids[step.start : step.end]])

    def _issue(self, control: StepControl, token_ids: Sequence[Sequence[int]] = ()) -> RunStep:
        """Issue a step, attaching session changes, cache operations, snapshot marks and draft requests."""
        control = self._admission.with_changes(control)
        if self._rolling:
            control = self._rolling.mark(control, self._stage.cache_sizes, self._now())
        sessions = [self._running.get(number) for number, _, _ in control.rows]
        if (
            sessions
            and self.running <= self.drafts.most_sessions
            and all(each and each.record.guesses for each in sessions)
        ):
            known_tokens = min(len(each.record.token_ids) + len(each.generated) for each in sessions if each)
            control = self.drafts.prepare(control, known_tokens, self.running)
        return self._number(control, token_ids)

    def _number(self, control: StepControl, token_ids: Sequence[Sequence[int]] = ()) -> RunStep:
        return RunStep(self._pending.issue(control, self._now()).step, control, token_ids)

    # --- results --------------------------------------------------------------------------------

    def sent(self) -> None:
        """Record that this stage has finished its part of a step."""
        self._pending.sent(self._now())

    def drafted(self, session: int, proposal: Proposal) -> RunStep:
        """Build the decode step after a `ProposeDraft` action."""
        return self._decode_step((session,), self._admission.free_tokens(), [proposal])

    def ran_ahead(self) -> None:
        """Record that the engine has submitted the next decode step (`may_run_ahead`)."""
        self._batches.ran_ahead()

    def encoded(self, action: EncodeImage, error: MeshinferError | None) -> None:
        """Record a run of the vision encoder, which counts like a prefill chunk. An `error` ends the session."""
        if error:
            self._fail(action.session, error.code, str(error)[:2048])
            self._admission.end([action.session])
        self.was_busy()
        self._batches.reads_prompt()
        self._shares.charge([action.session], self._now() - action.began_at)
        self._report_progress(self._now())

    def was_busy(self) -> None:
        """Exclude the steps in flight from timing, because the vision encoder has delayed reading their replies."""
        self._pending.overlook()

    def timed_out(self, wait: AwaitMessage) -> None:
        """Handle a wait that expired without a message.

        Raises:
            PipelineBroken: the reply to a step is overdue.
        """
        if not self._pending.awaits_answer:
            return
        now = self._now()
        if now - wait.began_at - wait.seconds > HELD_UP_SECONDS:
            self._pending.wait_again(now)
            return
        step, _, allowed = self._pending.oldest_due()
        allowed += self.patience_seconds
        raise PipelineBroken("samples", self._stages - 1, f"step {step} was not answered within {allowed:.1f} s")

    def answered(self, step: int, answer: StepAnswer) -> None:
        """Handle the last stage's reply to a step.

        Raises:
            ProtocolError: the reply is not for the oldest step in flight.
        """
        now = self._now()
        pending = self._pending.answered(step, now)
        control = pending.control
        if control.rows:
            generated = (len(self._running[each].generated) for each in pending.sessions if each in self._running)
            weight = decode_weight(min(generated, default=0), self._stages) if pending.is_decode else 1
            self._shares.charge(pending.sessions, weight * pending.seconds)
        if control.recalls or control.restore:
            self._reported(control, answer.kept)
        elif control.samples:
            self._sampled(pending, answer, now)
        elif control.rows:
            if not pending.is_overlooked:
                self._chunks.observe(control.rows[0][1], pending.chunk_tokens, pending.seconds)
                self._pending.timeout.fixed_seconds = self._chunks.fixed_seconds
            for number, position, count in control.rows:
                if session := self._running.get(number):
                    session.prefilled_tokens = position + count
                    _report(session)
        self._report_progress(now, pending.sessions)

    def _sampled(self, pending: PendingStep, answer: StepAnswer, now: float) -> None:
        rows = pending.control.rows
        runs = [(number, len([*own])) for number, own in groupby(token.session for token in answer.tokens)]
        drafts = rows[0][2] - 1
        if [number for number, _ in runs] != pending.sessions or max(count for _, count in runs) > 1 + drafts:
            raise ProtocolError(
                f"tokens of {len(answer.tokens)} sessions", expected=f"those of the {len(rows)} sessions in the step"
            )
        if max(token.token_id for token in answer.tokens) >= self._stage.vocab_size:
            raise ProtocolError("a token that is not in the vocabulary", expected=f"below {self._stage.vocab_size}")
        is_typical = pending.is_decode and pending.tells_time
        is_alone = self._batches.only is not None
        seconds = max(0.0, now - pending.issued_at - answer.draft_seconds) if is_typical else None
        if is_alone:
            after_rollback = any(operation.kind == "trim" for operation in pending.control.operations)
            self._batches.policy.times.observe(drafts, seconds, after_rollback=after_rollback)
        self.drafts.verified(pending, answer, seconds if is_alone or self._drafts_together else None)
        running = [token for token in answer.tokens if token.session in self._running]
        for number in {token.session for token in running}:
            token_ids = [token.token_id for token in running if token.session == number]
            session = self._running[number]
            session.has_begun = True
            session.generated += token_ids
            if isinstance(session.phase, ResumedSession):
                session.phase.next_token = token_ids[0]
            else:
                self._batches.sampled(number, *token_ids)
        for token in running:
            if token.finish == "origin_lost":
                self._fail(token.session, "peer_lost", "the origin has no channel to the last stage")
        failed = [token.session for token in running if token.finish == "failed"]
        self._admission.end([token.session for token in running if token.finish], failed)

    def _reported(self, control: StepControl, kept: Sequence[Kept]) -> None:
        """Handle the stages' reports from a cache lookup or from a restore from disk."""
        restore = control.restore
        number = restore.session if restore else control.rows[0][0]
        if (resuming := self._admission.resuming().get(number)) is None or (restore and not restore.collects):
            return
        tokens, chunk_tokens = len(self._running[number].record.token_ids), self._chunks.most_resumed_tokens
        if restore:
            resuming.restored(restore, kept, tokens, chunk_tokens)
        else:
            resuming.recalled(number, kept, self._stages, tokens, chunk_tokens)
        if resuming.plan:
            text = "session %d: the stages have or restore %d of %d tokens, the rest is prefilled"
            log.info(text, number, resuming.plan.position, tokens)

    def _report_progress(self, now: float, informed: Collection[int] = ()) -> None:
        if now - self._reported_at >= REPORT_SECONDS:
            self._reported_at = now
            for session in self._admission.waiting:
                _report(session, waiting=True)
            for session in self._running.values():
                if not session.generated and session.number not in informed:
                    _report(session)

    def _fail(self, number: int, code: str, what: str) -> None:
        if session := self._running.get(number):
            send_record(session.channel, SessionFailed(session.record.session_id, code, what))


def _draft_source(load: LoadSeat, stage: PipelineStage, policy: DraftPolicy) -> DraftSource:
    if load.placement.mtp:
        return HeadDrafting(stage.vocab_size, policy, stage.parallel_drafts)
    return (
        Drafting(
            stage.draft,
            is_alone=len(load.placement.stages) == 1,
            policy=policy,
            stops_early=not stage.sampler.waits_for_device,
        )
        if stage.draft
        else DraftSource()
    )


def max_step_tokens(load: LoadSeat) -> int:
    """The maximum number of tokens in a step that a stage accepts.

    The limit is several prefill chunks, because each node may have its own chunk size setting, and the first stage's
    chunks may be larger than this stage's.
    """
    slots = load.placement.slots
    return max(slots, min(PROMPTS_AT_ONCE, slots) * load.chunk_tokens)


def _is_plain(session: ScheduledSession) -> bool:
    """Whether a prompt may be prefilled in one batch with others: it has no images and needs no log-probabilities."""
    return not (session.record.images or session.record.scores_from)


def _report(session: ScheduledSession, *, waiting: bool = False) -> None:
    record = session.record
    send_record(session.channel, Prefilled(record.session_id, session.prefilled_tokens, len(record.token_ids), waiting))
