"""The first stage's scheduler: it admits sessions and keeps the pipeline busy with steps.

    waiting ──new session──────► running ───────────► ended by the last stage
       ▲  └──resumed session──► resuming ──► running
       └───────preempted───────────┴────────────┘
    Any of them ends when it is cancelled or its origin is lost.

**Order.** Sessions are admitted first come, first served. After a repair they all reconnect at once, in any order, so
sessions that already produced tokens go first: their clients have read part of the answer. If no slot is free, such a
session preempts one that has produced no token yet, which then waits again. For a few seconds after a repair, new
sessions also leave slots free for interrupted ones (`pipeline.prefix_cache.HOLD_SECONDS`).
The queue is in `pipeline.waiting_sessions`.

**One KV pool.** A session also waits until it fits into the pool (`planning.kv_pool`). Before a step that would overfill
the pool, micro-batches give up their padding; then the youngest session is preempted. Its KV cache joins the prefix cache,
and it is resumed with the tokens that it has, as after a repair. Its origin only sees a pause.

**Steps.** `pipeline.batching` spreads the sessions over micro-batches, and `pipeline.fair_share` decides whose forward pass
is next. Each becomes a *step* with the next number, and the last stage answers every step, in order. Several steps are in
flight: one decode step of each micro-batch, and as many prefill steps as keep all stages at work on a long prompt.

**Prefix cache.** If this stage has a cache hit for a session, in memory or on disk, or its origin had it open before, every
stage first reports what it has (a cache lookup, or *recall*). Stages restore what pays from their disks. Missing parts are computed
(`pipeline.resume`), one chunk per turn while the others run on; then the session joins a micro-batch. Chunks end where the stages
take snapshots (`pipeline.snapshots`).

**Images.** A prompt that has reached an image spends its turns on the vision encoder until the features are there
(`pipeline.image_encoding`). Chunks end where `pipeline.image_positions` allows.

**Errors.** A session that fails ends alone. A lost neighbour ends every session: `PipelineBroken`.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace

from meshinfer.base.errors import EngineFault, MeshinferError, ProtocolError
from meshinfer.engine.interface import Array
from meshinfer.pipeline.batching import Forward, MicroBatches
from meshinfer.pipeline.channel import Channel, send_record
from meshinfer.pipeline.chunk_size import ChunkSize
from meshinfer.pipeline.errors import PipelineBroken
from meshinfer.pipeline.fair_share import FairShare, Turn
from meshinfer.pipeline.image_encoding import ImageEncoding
from meshinfer.pipeline.image_positions import hit_end, step_tokens
from meshinfer.pipeline.mtp import HeadDrafting
from meshinfer.pipeline.pending_steps import PendingStep, PendingSteps
from meshinfer.pipeline.resume import ResumedSession
from meshinfer.pipeline.rolling_snapshots import RollingSnapshots
from meshinfer.pipeline.snapshots import LEAST_SHARED_TOKENS, choose_snapshots, tokens_to_snapshot
from meshinfer.pipeline.speculative import Drafting
from meshinfer.pipeline.stage import PipelineStage
from meshinfer.pipeline.waiting_sessions import ScheduledSession, WaitingSessions
from meshinfer.planning.kv_pool import KvPool, PoolClaim
from meshinfer.planning.memory import PROMPTS_AT_ONCE
from meshinfer.wire.images import with_placeholders
from meshinfer.wire.records import AskLayout, OpenSession, Prefilled, SessionFailed
from meshinfer.wire.runner_control import LoadSeat, StepsInFlight
from meshinfer.wire.steps import MAX_STARTED, Kept, SessionStart, StepAnswer, StepControl

log = logging.getLogger(__name__)

REPORT_SECONDS = 1.0
"""While steps are answered, sessions that get no tokens hear this often that the instance makes progress."""
LEAST_WAIT_SECONDS = 0.1
"""If the time for a step is over before this stage begins to wait, its answer may still lie in the socket."""
HELD_UP_SECONDS = 0.5
"""A wait that ends so much later than it should means that this process was stopped: the other stages may have been, too, or
their answer lies in the socket. The time for the step then begins again."""
ENCODING_SECONDS = 0.1
"""A turn of the vision encoder has slices until this time is over: some take microseconds. Raising it delays others' tokens."""
LONG_PROMPT_TOKENS = 512
"""A first stage that has joined in a repair asks the others about prompts of this length, even without a hit of its own. That takes
one traversal of the pipeline: less than 1 % of their prefill."""


class FirstStage:
    """Schedules the sessions of an instance, at its first stage.

    Args:
        load: the seat and its instance.
        stepper: this stage's layers; only its limits and its kept sessions are read here.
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
        self._now = clock
        self._load = load
        self._stepper = stepper
        self._run_step = run_step
        self._wait = wait
        self._max_running = min(load.placement.concurrency, stepper.max_rows)
        self._stages = len(load.placement.stages)
        self._waiting = WaitingSessions(load, stepper.vocab_size, takes_images=stepper.vision is not None)
        self.images = ImageEncoding(stepper, encoding)
        self._running: dict[int, ScheduledSession] = {}
        """By number: exactly the sessions that are in a micro-batch, are being prefilled or are being resumed."""
        self._resuming: dict[int, ResumedSession] = {}
        """By number: those of the running sessions that are being resumed."""
        self._numbers = 0
        self._unsent_starts: list[SessionStart] = []
        """Starts that no step has carried to the other stages yet."""
        self._unsent_ends: list[int] = []
        """Ends that no step has carried to the other stages yet."""
        self._unsent_forgotten: list[int] = []
        """Ended sessions whose KV cache is discarded."""
        placement = load.placement
        self._pool = KvPool(placement.pool_tokens)
        self._shares = FairShare()
        self._in_flight = load.in_flight or StepsInFlight(self._stages, self._stages)
        later_layers = placement.layer_count / placement.seats[0].end - 1
        self._pending = PendingSteps(self._stages, later_layers, self._in_flight.compile_seconds)
        self._reported_at = 0.0
        self._is_newcomer = self._stages > 1 and load.epoch > 1 and not stepper.sessions.kept
        most_scores = 0 if self._in_flight.fuses_attention else load.prefill_chunk_tokens * placement.context_tokens
        self._rolling = RollingSnapshots(placement) if stepper.needs_snapshots else None
        self._chunks = ChunkSize(load.prefill_chunk_tokens, self._stages, self._in_flight.prefill_steps, most_scores)
        all_can_drop = stepper.is_truncatable or len(placement.seats) == 1 or self._in_flight.rolls_back
        speculates = stepper.can_speculate and all_can_drop
        if stepper.draft and not speculates:
            log.warning("the draft model is not used: some stage cannot drop rejected draft tokens; update all nodes")
        self._drafting = Drafting(stepper.draft, is_alone=self._stages == 1) if stepper.draft and speculates else None
        self._head = HeadDrafting(stepper.vocab_size) if placement.mtp and speculates else None
        self._batches = MicroBatches(
            self._in_flight.micro_batches,
            prompts_at_once=PROMPTS_AT_ONCE,
            guesses=speculates,
            rolls_back=not stepper.is_truncatable,
            draft=self._draft if self._drafting or self._head else None,
            spare_tokens=lambda: self._pool.spare_tokens(self._claims()),
        )

    @property
    def running(self) -> int:
        return len(self._running)

    @property
    def waiting(self) -> int:
        return len(self._waiting)

    @property
    def sessions(self) -> list[ScheduledSession]:
        """Sessions that wait or run."""
        return [*self._waiting, *self._running.values()]

    @property
    def micro_batches(self) -> int:
        """Number of micro-batches with sessions."""
        return self._batches.in_use

    @property
    def has_work(self) -> bool:
        """Whether `turn` would do anything."""
        if self._running or self._pending.awaits_answer or self._unsent_ends or self._batches.has_operations:
            return True
        return self._next_admitted() is not None

    def expect(self, seconds_per_token: float) -> None:
        """Set how long this stage takes per prompt token; the other stages are unknown until their first answer."""
        self._pending.timeout.expect(seconds_per_token)
        self._chunks.expect(seconds_per_token)

    # --- sessions -------------------------------------------------------------------------------

    def open(self, record: OpenSession, channel: Channel) -> None:
        """Queue a session for its origin, or tell the origin why it is refused."""
        if refusal := self._waiting.refusal(record, self._running.values()):
            send_record(channel, SessionFailed(record.session_id, *refusal))
            return
        self._numbers += 1
        has_begun = record.emitted > 0 or (record.resumed and self._is_kept(record))
        age = 0 if has_begun else 1, self._numbers
        self._waiting.add(ScheduledSession(self._numbers, record, channel, has_begun, age))

    def send_layout(self, ask: AskLayout, channel: Channel) -> None:
        send_record(channel, self.images.layout(ask))
        self._pending.overlook()

    def cancel(self, session_id: str, channel: Channel) -> None:
        """End a session at its origin's request; an unknown one has ended already."""
        self._end_where(lambda s: s.channel is channel and s.record.session_id == session_id)

    def origin_lost(self, channel: Channel) -> None:
        """End the sessions of a channel that is gone."""
        self._end_where(lambda session: session.channel is channel)

    def fail_all(self, code: str, what: str) -> None:
        """End every session and tell its origin."""
        for session in (*self._waiting, *self._running.values()):
            send_record(session.channel, SessionFailed(session.record.session_id, code, what))
            self.images.remove(session.number)
        self._waiting.clear()
        self._running.clear()

    def _end_where(self, matches: Callable[[ScheduledSession], bool]) -> None:
        self._waiting.remove_where(matches)
        self._end([session.number for session in self._running.values() if matches(session)])

    def _end(self, numbers: list[int], failed: Sequence[int] = ()) -> None:
        """End running sessions. The caches of those that `failed` must not be used again."""
        self._batches.remove(numbers)
        unannounced = {start.number for start in self._unsent_starts}
        self._unsent_starts = [start for start in self._unsent_starts if start.number not in numbers]
        for number in numbers:
            if number not in unannounced:
                self._unsent_ends.append(number)
                if number in failed or not self._running[number].record.shares_caches:
                    self._unsent_forgotten.append(number)
            if (resuming := self._resuming.pop(number, None)) and resuming.is_recalled:
                self._batches.free(resuming.cache)
            del self._running[number]
            self._shares.remove(number)
            self.images.remove(number)

    # --- steps ----------------------------------------------------------------------------------

    def turn(self) -> None:
        """Send one step, or wait for a message if none can be sent.

        Raises:
            PipelineBroken: no session can continue.
        """
        if self._unsent_ends and self._batches.prompts():
            self._restart_overtaken()
        self._admit_waiting()
        if self._send_next():
            return
        if not self._running and (self._unsent_ends or self._batches.has_operations):
            # No step will follow that could carry this, and the caches must not stay allocated until the next request.
            self._issue(StepControl())
        elif self._pending.awaits_answer and not self._prefill_draft():
            self._wait_for_answer()
        elif self.images and not self._pending.awaits_answer:
            self._wait(REPORT_SECONDS)  # for an image's file

    def _send_next(self) -> bool:
        """Send the next step, after making room for it in the KV pool. False if an answer has to come first."""
        while True:
            self._finish_resuming()
            self._batches.regroup()
            prompts = self._batches.prompts()
            if (turn := self._next_turn(prompts)) is None:
                return False
            number = turn[0]
            if self.images.is_due(number):
                self._encode(number)
                return True
            free = self._pool.tokens - sum(self._held_tokens().values()) - self._batches.padding_tokens
            least = self._chunk_tokens(number, prompts[number], 1) if number in prompts else len(turn)
            if free >= (0 if number in self._resuming else least):
                break
            youngest = max(self._running.values(), key=lambda session: session.age)
            if not (self._batches.reduce_padding() or self._preempt(youngest)):
                return False
        if number in self._resuming:
            self._send_resume_step(number)
        elif number in prompts:
            self._send(self._batches.prefill(number, self._chunk_tokens(number, prompts[number], free)))
        else:
            self._send(self._batches.decode(turn, min(free, max_step_tokens(self._load))))
        return True

    def _next_turn(self, prompts: Mapping[int, range]) -> Turn | None:
        """Whose step is next. Whatever their shares, micro-batches run between two chunks: no gap is longer than one."""
        batches = self._batches
        if (prompts or self._resuming) and (ahead := batches.ahead()):
            return ahead[0]  # the GPU computes it before any chunk, and a session that joins would make it useless
        prefills = [*(number for number, each in self._resuming.items() if each.has_step), *prompts]
        if self.images:
            starts = {number: at for number, each in self._resuming.items() if (at := each.computes_from) is not None}
            blocked = self.images.update(starts | {number: positions.start for number, positions in prompts.items()})
            prefills = [number for number in (*prefills, *self.images.encoding) if number not in blocked]
        turn = self._shares.choose(prefills, batches.ready(), batches.in_flight(), may_prefill=self._may_prefill)
        return next(iter(batches.ready(waited_for_prompt=True)), turn)

    def _chunk_tokens(self, number: int, positions: range, most: int, *, computes: bool = True) -> int:
        """The size of a session's next chunk. Only a bidirectional run may have more than `most` tokens."""
        session, start = self._running[number], positions.start
        left = tokens_to_snapshot(
            session.snapshots, start, self.images.most_tokens(number, positions, computes=computes)
        )
        wanted = self._chunks.tokens(start, left, is_shared=self._batches.decoding > 0)
        return step_tokens(session.record.images, start, min(wanted, most))

    def _encode(self, number: int) -> None:
        """Run the vision encoder in place of the session's chunk."""
        began = self._now()
        try:
            while self.images.is_due(number) and self._now() < began + ENCODING_SECONDS:
                self.images.encode(number)
        except EngineFault:
            raise  # the session continues on another device
        except MeshinferError as error:
            self._fail(number, error.code, str(error)[:2048])
            self._end([number])
        self._pending.overlook()
        self._batches.reads_prompt()
        self._shares.charge([number], self._now() - began)
        self._report_progress(self._now())

    def _send(self, forward: Forward) -> None:
        self._issue(StepControl(cache=forward.cache, rows=forward.rows, samples=forward.samples), forward.tokens)

    def run_ahead(self, control: StepControl, tokens: Array) -> None:
        """Submit the decode step after `control`, whose `tokens` are being sampled, if it is likely to be issued as it is."""
        only = self._only_text() if self._drafting else None
        if not (
            self._resuming or control.wanted_drafts or (self._drafting and only and self._drafting.is_wanted(*only))
        ):
            self._batches.run_ahead(control.cache, lambda: self._stepper.run_ahead(control, tokens))

    def _draft(self, number: int, tokens: Sequence[int]) -> Sequence[int]:
        """The tokens of the MTP head or the draft model for a session."""
        if self._head:
            return self._head.guess(number)
        assert self._drafting is not None
        record = self._running[number].record
        return self._drafting.guess(number, record, with_placeholders(tokens, record.images))

    def _only_text(self) -> tuple[int, Sequence[int]] | None:
        """`MicroBatches.only`, as a draft model reads it."""
        only = self._batches.only
        return only and (only[0], with_placeholders(only[1], self._running[only[0]].record.images))

    def _prefill_draft(self) -> bool:
        """Let the draft model prefill a part of the only session's text. Returns whether it did."""
        if self._drafting is None or (only := self._only_text()) is None or not self._drafting.read(*only):
            return False
        self._pending.may_be_noticed_late()
        return True

    @property
    def _may_prefill(self) -> bool:
        """Whether another prefill step may be in flight. Further ones would only wait in front of the slowest stage."""
        in_flight = sum(not pending.is_decode for pending in self._pending if pending.control.rows)
        return in_flight < (self._in_flight.prefill_steps if self._batches.decoding else self._stages + 1)

    def _admit_waiting(self) -> None:
        while self._waiting and len(self._unsent_starts) < MAX_STARTED:
            if self._preempt_for_begun():
                continue
            if (session := self._next_admitted()) is None:
                return
            if (
                self._unsent_ends
            ):  # the session may continue one of them, whose cache has to be in the prefix cache first
                self._issue(StepControl())
            self._waiting.remove(session)
            self._admit(session)

    def _restart_overtaken(self) -> None:
        """Restart prompts of which an ended session has computed more: a retry may arrive before the cancel."""
        self._issue(StepControl())
        for number, positions in self._batches.prompts().items():
            session = self._running[number]
            if (
                session.record.shares_caches
                and not session.was_preempted
                and self._is_kept(session.record, positions.start)
            ):
                self._preempt(session)

    def _next_admitted(self) -> ScheduledSession | None:
        """The waiting session that can be admitted now."""
        if not self._waiting or len(self._running) >= self._max_running:
            return None
        now, kept = self._now(), self._stepper.sessions
        has_slot = len(self._running) + kept.places_held(now) < self._max_running
        waiting = [one for one in self._waiting.in_order(self._running.values()) if has_slot or one.has_begun]
        index = self._pool.next_admitted((one.claim() for one in waiting), self._claims(), kept.tokens_held(now))
        return None if index is None else waiting[index]

    def _preempt_for_begun(self) -> bool:
        """Preempt a younger session that has not begun, if it is in the way of one that has. Returns whether it did."""
        if not next(iter(self._waiting)).has_begun:
            return False
        first = self._waiting.next(self._running.values())
        young = {one.age: one for one in self._running.values() if not one.has_begun and one.age > first.age}
        claim, running = first.claim(), self._claims()
        if len(running) < self._max_running and self._pool.fits(claim, running):
            return False
        would_fit = self._pool.fits(claim, [one for one in running if one.age not in young])
        return would_fit and any(self._preempt(young[age]) for age in sorted(young, reverse=True))

    def _preempt(self, session: ScheduledSession) -> bool:
        """Let a running session wait again. False if a token of it is in flight: its origin gets that token."""
        if any(pending.control.samples and session.number in pending.sessions for pending in self._pending):
            return False
        log.info("session %d is preempted at %d tokens", session.number, session.claim().tokens)
        self._end([session.number])
        self._numbers += 1  # to the stages it is a new session
        self._waiting.put_back(session.preempted(self._numbers))
        return True

    def _held_tokens(self) -> dict[int, int]:
        """Tokens in the KV cache of each running session. While one is resumed, some stage may have all of them."""
        resuming = {number: len(self._running[number].record.token_ids) for number in self._resuming}
        return self._batches.positions | resuming

    def _claims(self) -> list[PoolClaim]:
        return [self._running[number].claim(held) for number, held in self._held_tokens().items()]

    def answered(self, step: int, answer: StepAnswer) -> None:
        """Handle the last stage's answer.

        Raises:
            ProtocolError: it does not answer the oldest step in flight.
        """
        now = self._now()
        pending = self._pending.answered(step, now)
        control = pending.control
        if control.rows:
            self._shares.charge(pending.sessions, pending.seconds)
        if control.recalls or control.restore:
            self._reported(control, answer.kept)
        elif control.samples:
            self._sampled(pending, answer, now)
        elif control.rows:
            ((number, position, count),) = control.rows
            if not pending.is_overlooked:
                self._chunks.observe(position, count, pending.seconds)
            if session := self._running.get(number):
                session.prefilled_tokens = position + count
                _report(session)
        self._report_progress(now, pending.sessions)

    def _report_progress(self, now: float, informed: Collection[int] = ()) -> None:
        if now - self._reported_at >= REPORT_SECONDS:
            self._reported_at = now
            for session in self._waiting:
                _report(session, waiting=True)
            for session in self._running.values():
                if not session.generated and session.number not in informed:
                    _report(session)

    def _sampled(self, pending: PendingStep, answer: StepAnswer, now: float) -> None:
        rows = pending.control.rows
        sessions, drafts = [token.session for token in answer.tokens], rows[0][2] - 1
        if sessions[: len(rows)] != pending.sessions or (
            sessions[len(rows) :] != [rows[0][0]] * (len(sessions) - len(rows)) or len(sessions) - len(rows) > drafts
        ):
            raise ProtocolError(
                f"tokens of {len(answer.tokens)} sessions", expected=f"those of the {len(rows)} sessions in the step"
            )
        if max(token.token_id for token in answer.tokens) >= self._stepper.vocab_size:
            raise ProtocolError("a token that is not in the vocabulary", expected=f"below {self._stepper.vocab_size}")
        is_typical = pending.is_decode and pending.tells_time and self._batches.only
        seconds = max(0.0, now - pending.issued_at - answer.draft_seconds) if is_typical else None
        after_rollback = any(operation.kind == "trim" for operation in pending.control.operations)
        if seconds is not None:
            self._batches.lookup_budget.step_took(drafts, seconds, after_rollback=after_rollback)
        if self._head:
            self._head.answered(pending.control, answer, seconds, after_rollback=after_rollback)
        elif self._drafting and pending.is_decode:
            self._drafting.answered(drafts, len(sessions) - 1, seconds, after_rollback)
        running = [token for token in answer.tokens if token.session in self._running]
        for number in {token.session for token in running}:
            token_ids = [token.token_id for token in running if token.session == number]
            self._running[number].has_begun = True
            self._running[number].generated += token_ids
            if resuming := self._resuming.get(number):
                resuming.next_token = token_ids[0]
            else:
                self._batches.sampled(number, *token_ids)
        for token in running:
            if token.finish == "origin_lost":
                self._fail(token.session, "peer_lost", "the origin has no channel to the last stage")
        failed = [token.session for token in running if token.finish == "failed"]
        self._end([token.session for token in running if token.finish], failed)

    def _admit(self, session: ScheduledSession) -> None:
        record = session.record
        self._running[session.number] = session
        self._shares.add(session.number)
        self.images.add(session)
        cached = self._cached_length(record)
        session.snapshots = self._snapshots_for(session, cached)
        self._unsent_starts.append(
            SessionStart(
                number=session.number,
                session_id=record.session_id,
                origin=session.channel.peer,
                prompt_tokens=len(record.token_ids),
                emitted=record.emitted,
                max_new_tokens=record.max_new_tokens,
                stop_token_ids=record.stop_token_ids,
                sampling=record.sampling,
                resumed=record.resumed,
                has_grammar=record.has_grammar,
                snapshots=session.snapshots,
                stores_cache=record.stores_cache and record.shares_caches,
                images=record.images,
            )
        )
        others_may_have_it = self._is_newcomer and record.shares_caches and len(record.token_ids) >= LONG_PROMPT_TOKENS
        if record.resumed or cached >= LEAST_SHARED_TOKENS or others_may_have_it:
            self._resuming[session.number] = ResumedSession(self._batches.set_aside(), images=record.images)
        else:
            self._batches.insert(session.number, record.token_ids, guesses=record.guesses)

    def _cached_length(self, record: OpenSession) -> int:
        """The longest cache hit of this stage, in memory or on disk."""
        if not record.shares_caches:
            return 0
        tokens, reader = record.token_ids, self._stepper.reader
        stored = reader.positions(tokens, len(tokens) - 1) if reader else ()
        return max((self._stepper.sessions.usable_length(tokens), *stored))

    def _snapshots_for(self, session: ScheduledSession, cached: int) -> tuple[int, ...]:
        record, kept = session.record, self._stepper.sessions
        if not (self._stepper.needs_snapshots and record.shares_caches):
            return ()
        tokens = record.token_ids
        held, shared = kept.snapshot_positions(tokens), kept.shared_length(tokens)
        chosen = choose_snapshots(len(tokens) - record.emitted, record.outline, held, cached, shared)
        return tuple(dict.fromkeys(hit_end(record.images, position) for position in chosen))

    def _is_kept(self, record: OpenSession, position: int = 0) -> bool:
        """Whether this stage has a hit in memory that saves a session at `position` more time than a cache lookup takes."""
        return self._stepper.sessions.usable_length(record.token_ids) >= position + LEAST_SHARED_TOKENS

    def _reported(self, control: StepControl, kept: Sequence[Kept]) -> None:
        """The stages have answered a recall step, or one that restores from disk."""
        restore = control.restore
        number = restore.session if restore else control.rows[0][0]
        if (resuming := self._resuming.get(number)) is None or (restore and not restore.collects):
            return
        tokens, chunk_tokens = len(self._running[number].record.token_ids), self._chunks.most_shared_tokens
        if restore:
            resuming.restored(restore, kept, tokens, chunk_tokens)
        else:
            resuming.recalled(number, kept, self._stages, tokens, chunk_tokens)
        if resuming.plan:
            text = "session %d: the stages have or restore %d of %d tokens, the rest is prefilled"
            log.info(text, number, resuming.plan.position, tokens)

    def _finish_resuming(self) -> None:
        """Insert the sessions whose plans are carried out into the batches."""
        for number, resuming in list(self._resuming.items()):
            if resuming.plan is None or resuming.next_step or not resuming.can_continue:
                continue
            session = self._running[number]
            token_ids, speculates = (*session.record.token_ids, *session.generated), session.record.guesses
            self._batches.insert(number, token_ids, resuming.cache, resuming.plan.position, guesses=speculates)
            del self._resuming[number]

    def _send_resume_step(self, number: int) -> None:
        """Send the session's recall, the steps that restore it from disk, or the next step of its plan."""
        resuming, record = self._resuming[number], self._running[number].record
        token_ids, cache = record.token_ids, resuming.cache.number
        if restore := resuming.restore:
            resuming.restore = None
            log.info("session %d: the stages restore %s tokens from disk", number, restore.positions)
            self._batches.reads_prompt()
            self._issue(StepControl(restore=restore))
            self._issue(StepControl(restore=replace(restore, collects=True)))
            return
        if (step := resuming.next_step) is None:
            resuming.is_recalled = True
            rows = ((number, 0, len(token_ids)),)
            control = StepControl(cache=cache, rows=rows, recalls=True, looks_on_disk=record.shares_caches)
            self._issue(control, [token_ids])
            return
        positions, computes = range(step.start, step.end), step.parts[0] == "compute"
        step = resuming.take_step(self._chunk_tokens(number, positions, len(positions), computes=computes))
        row = (number, step.start, step.end - step.start)
        control = StepControl(cache=cache, rows=(row,), samples=step.samples, parts=step.parts)
        self._batches.reads_prompt()
        self._issue(control, [token_ids[step.start : step.end]])

    def _issue(self, control: StepControl, token_ids: Sequence[Sequence[int]] = ()) -> None:
        """Start the next step. It also carries all starts, ends and cache operations since the step before."""
        operations = self._batches.take_operations()
        started, self._unsent_starts = tuple(self._unsent_starts), []
        ended, self._unsent_ends = tuple(self._unsent_ends), []
        forgotten, self._unsent_forgotten = tuple(self._unsent_forgotten), []
        control = replace(control, operations=operations, started=started, ended=ended, forgotten=forgotten)
        if self._rolling:
            control = self._rolling.mark(control, self._stepper.cache_sizes, self._now())
        if self._head and len(self._running) == len(control.rows) == 1:
            (session,) = self._running.values()
            if session.record.guesses:
                control = self._head.prepare(control, len(session.record.token_ids) + len(session.generated))
        tokens = self._stepper.token_array(token_ids) if token_ids else None
        pending = self._pending.issue(control, self._now())
        self._run_step(pending.step, control, tokens)
        pending.sent_at = self._now()

    def _wait_for_answer(self) -> None:
        step, since, allowed = self._pending.oldest_due()
        now = self._now()
        left = max(since + allowed - now, LEAST_WAIT_SECONDS)
        if not self._wait(left):
            woke_at = self._now()
            if woke_at - now - left > HELD_UP_SECONDS:
                self._pending.wait_again(woke_at)
                return
            raise PipelineBroken("samples", self._stages - 1, f"step {step} was not answered within {allowed:.1f} s")

    def _fail(self, number: int, code: str, what: str) -> None:
        if session := self._running.get(number):
            send_record(session.channel, SessionFailed(session.record.session_id, code, what))


def max_step_tokens(load: LoadSeat) -> int:
    """Tokens of the largest step that a stage accepts. First stages of earlier releases prefill several prompts in one step."""
    concurrency = load.placement.concurrency
    return max(concurrency, min(PROMPTS_AT_ONCE, concurrency) * load.prefill_chunk_tokens)


def _report(session: ScheduledSession, *, waiting: bool = False) -> None:
    record = session.record
    send_record(session.channel, Prefilled(record.session_id, session.prefilled_tokens, len(record.token_ids), waiting))
